//! The standard `process_*` metrics, read from /proc on each scrape.

use std::{fmt, fs};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{counter::ConstCounter, gauge::ConstGauge},
};

/// The clock ticks per second that /proc uses, on all Linux architectures.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Debug)]
pub(super) struct Process;

/// Times in seconds and memory in bytes.
#[derive(Debug, Default, PartialEq)]
struct ProcessStats {
    cpu: f64,
    started: f64,
    resident: f64,
    virtual_memory: f64,
}

/// Parses `/proc/self/stat`, `/proc/self/status` and `/proc/stat`.
fn parse_stats(stat: &str, status: &str, machine: &str) -> Option<ProcessStats> {
    // Skip the command name, which may contain any character.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let number = |at: usize| fields.get(at)?.parse::<f64>().ok();
    let line = |text: &str, name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse::<f64>().ok()
    };
    Some(ProcessStats {
        cpu: (number(11)? + number(12)?) / TICKS_PER_SECOND,
        started: line(machine, "btime ")? + number(19)? / TICKS_PER_SECOND,
        resident: line(status, "VmRSS:")? * 1024.0,
        virtual_memory: line(status, "VmSize:")? * 1024.0,
    })
}

/// The number of open files and its limit.
#[expect(clippy::cast_precision_loss, reason = "samples are floating point in this format")]
fn files() -> Option<(f64, f64)> {
    let limits = fs::read_to_string("/proc/self/limits").ok()?;
    let max = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    let max = max.split_whitespace().next()?.parse().unwrap_or(f64::INFINITY);
    Some((fs::read_dir("/proc/self/fd").ok()?.count() as f64, max))
}

impl Collector for Process {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let found = parse_stats(&read("/proc/self/stat"), &read("/proc/self/status"), &read("/proc/stat"));
        let Some(found) = found else { return Ok(()) };
        let cpu = ConstCounter::new(found.cpu);
        let help = "Total user and system CPU time spent in seconds";
        cpu.encode(encoder.encode_descriptor("process_cpu_seconds", help, None, cpu.metric_type())?)?;
        let (open, max) = files().unwrap_or_default();
        for (name, help, value) in [
            ("process_start_time_seconds", "Start time of the process since unix epoch in seconds", found.started),
            ("process_resident_memory_bytes", "Resident memory size in bytes", found.resident),
            ("process_virtual_memory_bytes", "Virtual memory size in bytes", found.virtual_memory),
            ("process_open_fds", "Number of open file descriptors", open),
            ("process_max_fds", "Maximum number of open file descriptors", max),
        ] {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_stats_with_any_command_name() {
        let stat =
            "7 (a) b (c) S 1 7 7 0 -1 4194560 100 0 0 0 150 50 0 0 20 0 9 0 1000 2000000 300 18446744073709551615";
        let status = "Name:\ta\nVmSize:\t    2000 kB\nVmRSS:\t     10 kB\n";
        let found = parse_stats(stat, status, "cpu 1 2\nbtime 1700000000\n").unwrap();
        let expected =
            ProcessStats { cpu: 2.0, started: 1_700_000_010.0, resident: 10_240.0, virtual_memory: 2_048_000.0 };
        assert_eq!(found, expected);
    }
}
