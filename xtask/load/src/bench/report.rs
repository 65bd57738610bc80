//! Reports the results and their budgets as Markdown tables and as JSON.

use std::fmt::Write as _;

use serde::Serialize;

use super::executable::Executable;
use super::idle::Idle;
use super::latency::Latencies;
use super::load::Phase;
use super::machine::Machine;
use super::processes::Memory;
use super::scale::results::{self, PhaseResult};
use super::server::RK;
use super::start::Start;

#[derive(Debug, Serialize)]
struct Row {
    what: String,
    value: f64,
    unit: &'static str,
    /// The maximum acceptable value.
    budget: Option<f64>,
    /// The minimum acceptable value.
    minimum: Option<f64>,
    met: Option<bool>,
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    machine: Machine,
    executable: Executable,
    results: Vec<Row>,
    api: Vec<Phase>,
    scale: Vec<PhaseResult>,
}

const MIB: f64 = 1024.0;

impl Report {
    pub(super) fn new(machine: Machine, executable: Executable) -> Self {
        let megabytes = u32::try_from(executable.bytes / 1_000).map_or(f64::INFINITY, |kb| f64::from(kb) / 1e3);
        let mut report = Self { machine, executable, results: Vec::new(), api: Vec::new(), scale: Vec::new() };
        report.add("executable", megabytes, "MB", Some(100.0));
        report
    }

    pub(super) fn add(&mut self, what: &str, value: f64, unit: &'static str, budget: Option<f64>) {
        let met = budget.map(|most| value <= most);
        self.results.push(Row { what: what.to_owned(), value, unit, budget, minimum: None, met });
    }

    /// Adds a value that must reach `minimum`.
    pub(super) fn add_at_least(&mut self, what: &str, value: f64, unit: &'static str, minimum: f64) {
        let met = Some(value >= minimum);
        self.results.push(Row { what: what.to_owned(), value, unit, budget: None, minimum: Some(minimum), met });
    }

    /// Adds a value of work that did not finish. It misses its budget, however low it is.
    pub(super) fn add_timed_out(&mut self, what: &str, value: f64, unit: &'static str, budget: Option<f64>) {
        let met = budget.map(|_| false);
        self.results.push(Row { what: format!("{what}, timed out"), value, unit, budget, minimum: None, met });
    }

    pub(super) fn add_starts(&mut self, starts: &[Start]) {
        let median = |figure: fn(&Start) -> f64| {
            let mut figures: Vec<_> = starts.iter().map(figure).collect();
            figures.sort_by(f64::total_cmp);
            figures.get(figures.len() / 2).copied().unwrap_or_default()
        };
        let of = format!("median of {}", starts.len());
        self.add(&format!("start → API ready, fresh data dir, {of}"), median(|start| start.api_ready_ms), "ms", None);
        let budget = Some(500.0);
        let ready = median(|start| start.node_ready_ms);
        self.add(&format!("start → node Ready, fresh data dir, {of}"), ready, "ms", budget);
    }

    pub(super) fn add_idle(&mut self, idle: &Idle, seconds: u64) {
        self.add_memory(&format!("memory idle at {seconds} s, PSS"), &idle.memory, Some(24.0));
        self.add(&format!("CPU idle over {seconds} s"), idle.cpu_percent, "% of a core", Some(0.5));
        let budget = Some(1000.0);
        self.add(&format!("disk writes idle over {seconds} s"), idle.written_bytes_per_second, "B/s", budget);
    }

    /// The budget is that of the anonymous memory.
    pub(super) fn add_memory(&mut self, what: &str, memory: &Memory, budget: Option<f64>) {
        self.add_size(what, memory.total_kib());
        self.add("… of it anonymous", mib(memory.anonymous_kib), "MiB", budget);
        self.add_size("… of it resident code and files", memory.total_kib().saturating_sub(memory.anonymous_kib));
        self.add_size("… of it the data plane processes", memory.data_plane_kib);
        if let Some(each) = memory.shims_kib.checked_div(memory.shims) {
            self.add(&format!("… of it each of {} shims", memory.shims), mib(each), "MiB", Some(3.0));
        }
    }

    /// Adds the memory usage of a server without pods, or of a peer.
    pub(super) fn add_size(&mut self, what: &str, kib: u64) {
        self.add(what, mib(kib), "MiB", None);
    }

    /// The budgets are those of the 50th and the 99th percentile.
    pub(super) fn add_latencies(&mut self, what: &str, latencies: &Latencies, budgets: [f64; 2]) {
        for (percent, budget) in [50, 99].into_iter().zip(budgets) {
            let what = format!("{what}, p{percent} of {}", latencies.len());
            self.add(&what, latencies.percentile(percent), "ms", Some(budget));
        }
    }

    pub(super) fn add_phases(&mut self, phases: Vec<Phase>) {
        self.api.extend(phases);
    }

    /// Adds rk's throughput in a phase divided by a peer's, if the peer was measured.
    pub(super) fn add_rate_ratio(&mut self, phase: &str, peer: &str, minimum: f64) {
        let Some(value) = self.ratio(phase, peer, |phase| phase.per_second) else { return };
        let (what, met) = (format!("{phase}, rk's rate ÷ {peer}'s"), Some(value >= minimum));
        self.results.push(Row { what, value, unit: "×", budget: None, minimum: Some(minimum), met });
    }

    /// Adds rk's p99 latency in a phase divided by a peer's, if the peer was measured.
    pub(super) fn add_p99_ratio(&mut self, phase: &str, peer: &str, budget: f64) {
        let Some(value) = self.ratio(phase, peer, |phase| phase.p99_ms) else { return };
        self.add(&format!("{phase}, rk's p99 latency ÷ {peer}'s"), value, "×", Some(budget));
    }

    fn ratio(&self, what: &str, peer: &str, value: fn(&Phase) -> f64) -> Option<f64> {
        let other = self.api.iter().find(|phase| phase.server == peer && phase.what == what)?;
        Some(value(self.same_phase_of_rk(other)?) / value(other))
    }

    fn same_phase_of_rk(&self, phase: &Phase) -> Option<&Phase> {
        self.api.iter().find(|own| own.server == RK && own.what == phase.what && own.clients == phase.clients)
    }

    pub(super) fn add_scale(&mut self, results: Vec<PhaseResult>) {
        self.scale.extend(results);
    }

    pub(super) fn json(&self) -> anyhow::Result<String> {
        Ok(serde_json::to_string_pretty(self)? + "\n")
    }

    pub(super) fn text(&self) -> String {
        let mut out = String::new();
        // Writing to a String cannot fail.
        self.write(&mut out).unwrap_or_default();
        out
    }

    fn write(&self, out: &mut String) -> std::fmt::Result {
        let Machine { cpu, cores, memory_mib, kernel, fdatasync_p50_ms, load } = &self.machine;
        writeln!(
            out,
            "Machine: {cpu}, {cores} cores, {memory_mib} MiB, Linux {kernel}, fdatasync p50 {fdatasync_p50_ms:.2} ms, load {load}"
        )?;
        let linkage = if self.executable.is_static { "static" } else { "dynamic" };
        writeln!(out, "Executable: {}, {linkage}\n", self.executable.version)?;
        writeln!(out, "| what | measured | budget | |\n|---|---|---|---|")?;
        for row in &self.results {
            let limit = row.budget.map(|most| ('≤', most)).or(row.minimum.map(|least| ('≥', least)));
            let budget = limit.map(|(sign, limit)| format!("{sign} {limit} {}", row.unit)).unwrap_or_default();
            let verdict = match row.met {
                Some(true) => "met",
                Some(false) => "missed",
                None => "",
            };
            writeln!(out, "| {} | {} {} | {budget} | {verdict} |", row.what, figure(row.value), row.unit)?;
        }
        self.write_phases(out)?;
        results::write_table(&self.scale, out)
    }

    /// For a peer, the last two columns give rk's throughput divided by the peer's, and the peer's CPU time divided by
    /// rk's.
    fn write_phases(&self, out: &mut String) -> std::fmt::Result {
        if self.api.is_empty() {
            return Ok(());
        }
        let columns = "requests | server | clients | number | /s | p50 ms | p99 ms | server CPU-s | answer KB";
        writeln!(out, "\n| {columns} | rk's /s ÷ its | its CPU-s ÷ rk's |")?;
        writeln!(out, "|---|---|---|---|---|---|---|---|---|---|---|")?;
        for phase in &self.api {
            let Phase { server, what, clients, requests, per_second, p50_ms, p99_ms, server_cpu_seconds, .. } = phase;
            let kilobytes = phase.answer_bytes.map(|bytes| bytes.div_ceil(1000).to_string()).unwrap_or_default();
            let [speed, cost] = self.beside_rk(phase).unwrap_or_default();
            writeln!(
                out,
                "| {what} | {server} | {clients} | {requests} | {per_second:.0} | {p50_ms:.1} | {p99_ms:.1} | {server_cpu_seconds:.1} | {kilobytes} | {speed} | {cost} |"
            )?;
        }
        Ok(())
    }

    /// Compares a peer's phase with rk's.
    fn beside_rk(&self, phase: &Phase) -> Option<[String; 2]> {
        let own = self.same_phase_of_rk(phase).filter(|_| phase.server != RK)?;
        let pairs = [(own.per_second, phase.per_second), (phase.server_cpu_seconds, own.server_cpu_seconds)];
        Some(pairs.map(|(one, other)| if other > 0.0 { format!("{:.1}", one / other) } else { String::new() }))
    }
}

pub(super) fn mib(kib: u64) -> f64 {
    f64::from(u32::try_from(kib).unwrap_or(u32::MAX)) / MIB
}

/// Formats a value with about three significant digits.
pub(super) fn figure(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Report {
        pub(in crate::bench) fn for_tests() -> Self {
            let machine = Machine {
                cpu: "Test CPU".into(),
                cores: 2,
                memory_mib: 1024,
                kernel: "6.1".into(),
                fdatasync_p50_ms: 0.5,
                load: "0.10".into(),
            };
            let executable =
                Executable { path: "/rk".into(), version: "rk 0.1.0".into(), bytes: 105_000_000, is_static: true };
            Self::new(machine, executable)
        }
    }

    #[test]
    fn result_over_budget_is_missed_in_table_and_json() {
        let mut report = Report::for_tests();
        let start = |node_ready_ms| Start { api_ready_ms: 100.0, node_ready_ms };
        report.add_starts(&[start(9000.0), start(300.0), start(400.0)]);
        let text = report.text();
        assert!(text.contains("| executable | 105 MB | ≤ 100 MB | missed |"), "{text}");
        assert!(
            text.contains("| start → node Ready, fresh data dir, median of 3 | 400 ms | ≤ 500 ms | met |"),
            "{text}"
        );
        let json: serde_json::Value = serde_json::from_str(&report.json().unwrap()).unwrap();
        assert_eq!(json["results"][0]["met"], false);
        assert_eq!(json["executable"]["static"], true);
    }

    #[test]
    fn peer_is_compared_with_rk_in_the_same_phase() {
        let phase = |server, clients, per_second, server_cpu_seconds| Phase {
            server,
            what: "get".into(),
            clients,
            requests: 10,
            per_second,
            p50_ms: 1.0,
            p99_ms: 2.0,
            server_cpu_seconds,
            answer_bytes: None,
        };
        let mut report = Report::for_tests();
        assert!(!report.text().contains("CPU-s"));
        report.add_phases(vec![
            phase(RK, 1, 100.0, 1.0),
            phase(RK, 16, 900.0, 0.5),
            phase("peer", 16, 300.0, 2.0),
            phase("peer", 64, 300.0, 2.0),
        ]);
        let text = report.text();
        let lines: Vec<_> = text.lines().filter(|line| line.starts_with("| get")).collect();
        assert!(lines[2].ends_with("| 2.0 |  | 3.0 | 4.0 |"), "{text}");
        assert!([0, 1, 3].iter().all(|&line| lines[line].ends_with("|  |  |  |")), "{text}");

        report.add_rate_ratio("get", "peer", 5.0);
        report.add_rate_ratio("get", "peer", 3.0);
        report.add_p99_ratio("get", "peer", 1.0);
        report.add_rate_ratio("get", "absent", 1.0);
        let text = report.text();
        assert!(text.contains("| get, rk's rate ÷ peer's | 3.00 × | ≥ 5 × | missed |"), "{text}");
        assert!(text.contains("| get, rk's rate ÷ peer's | 3.00 × | ≥ 3 × | met |"), "{text}");
        assert!(text.contains("| get, rk's p99 latency ÷ peer's | 1.00 × | ≤ 1 × | met |"), "{text}");
        assert!(!text.contains("absent"), "{text}");
    }

    #[test]
    fn shims_are_shown_per_pod() {
        let mut report = Report::for_tests();
        report.add_memory(
            "memory",
            &Memory { server_kib: 10 * 1024, data_plane_kib: 1024, shims_kib: 4 * 1024, shims: 2, ..Memory::default() },
            None,
        );
        assert!(report.text().contains("| … of it each of 2 shims | 2.00 MiB | ≤ 3 MiB | met |"));
    }
}
