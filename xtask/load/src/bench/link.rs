//! Measures the network traffic of idle agents, with and without `--metered-link`, in one cluster.
//!
//! It counts the bytes of each agent's interface in both directions, with all headers from Ethernet up.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::api::Connection;
use super::report::Report;
use super::subject::Subject;
use super::{progress, start};

/// The traffic of joining ends within this time.
const SETTLE_TIME: Duration = Duration::from_secs(60);
const METERED_BUDGET_MB: f64 = 30.0;
const SECONDS_PER_DAY: f64 = 86_400.0;
const INTERFACE: &str = "eth0";
/// The columns of the byte counters in /proc/net/dev, after the interface's name.
const RECEIVED_COLUMN: usize = 0;
const SENT_COLUMN: usize = 8;

pub(super) fn run(rk: &Path, dir: &Path, minutes: u64, report: &mut Report) -> anyhow::Result<()> {
    progress("the traffic of idle agents");
    let mut subject = Subject::prepare(rk, dir)?;
    start::measure(&mut subject)?;
    let unmetered = join(&mut subject, "unmetered", &[])?;
    let metered = join(&mut subject, "metered", &["--metered-link"])?;
    wait(&subject, SETTLE_TIME)?;

    let window = Duration::from_secs(minutes * 60);
    let unmetered_before = bytes_of(unmetered)?;
    let metered_before = bytes_of(metered)?;
    wait(&subject, window)?;
    let unmetered_mb = mb_per_day(bytes_of(unmetered)? - unmetered_before, window);
    let metered_mb = mb_per_day(bytes_of(metered)? - metered_before, window);

    let what = format!("traffic of an idle agent that probes one peer, over {minutes} min");
    report.add(&what, unmetered_mb, "MB/day", None);
    report.add("… of an idle agent with --metered-link", metered_mb, "MB/day", Some(METERED_BUDGET_MB));

    subject.stop()
}

/// Returns the agent's process ID once its node is Ready.
fn join(subject: &mut Subject, name: &str, flags: &[&str]) -> anyhow::Result<u32> {
    subject.join_with(name, flags)?;
    let kubeconfig = subject.kubeconfig()?;
    subject
        .inside(async { start::node_ready(&mut Connection::open(&kubeconfig).await?, name, Instant::now()).await })?;
    let (pid, ..) = subject.last_agent().context("there is no agent")?;

    Ok(pid)
}

fn wait(subject: &Subject, time: Duration) -> anyhow::Result<()> {
    subject.inside(async move {
        tokio::time::sleep(time).await;
        Ok(())
    })
}

/// The bytes that the host of this process has received and sent.
fn bytes_of(pid: u32) -> anyhow::Result<f64> {
    let path = format!("/proc/{pid}/net/dev");
    let table = fs::read_to_string(&path).with_context(|| format!("cannot read {path}; has the agent exited?"))?;

    parse_bytes(&table).with_context(|| format!("{path} has no counters for {INTERFACE}"))
}

fn parse_bytes(table: &str) -> Option<f64> {
    let (_, counters) =
        table.lines().filter_map(|line| line.split_once(':')).find(|(name, _)| name.trim() == INTERFACE)?;
    let column = |index: usize| counters.split_whitespace().nth(index)?.parse::<f64>().ok();

    Some(column(RECEIVED_COLUMN)? + column(SENT_COLUMN)?)
}

fn mb_per_day(bytes: f64, window: Duration) -> f64 {
    bytes / window.as_secs_f64() * SECONDS_PER_DAY / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_both_directions_of_only_the_uplink() {
        let table = "    lo: 7 1 0 0 0 0 0 0 7 1 0 0 0 0 0 0\n  eth0: 600 5 0 0 0 0 0 0 400 4 0 0 0 0 0 0\n";

        let bytes = parse_bytes(table).unwrap();

        assert!((mb_per_day(bytes, Duration::from_secs(1)) - 86.4).abs() < 1e-9);
    }
}
