//! The results of the scale step, their table and their targets. A result that depends on a phase that timed out never
//! meets its target.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};

use serde::Serialize;

use super::{Phase, Size};
use crate::bench::report::{Report, figure};
use crate::bench::server::{RK, UPSTREAM};

/// The targets for rk's CPU time divided by upstream's, below and from [`LARGE_CLUSTER_NODES`] nodes.
const CPU_RATIO: f64 = 0.125;
const LARGE_CLUSTER_CPU_RATIO: f64 = 0.067;
const LARGE_CLUSTER_NODES: u32 = 500;
/// The memory target, which applies to one cluster size.
const MEMORY_MIB: f64 = 300.0;
const MEMORY_TARGET_SIZE: Size = Size { nodes: 500, pods: 10_000 };
/// The target for the CPU time per pod, relative to the smallest cluster.
const CPU_PER_POD_GROWTH: f64 = 1.3;

/// What one phase cost one control plane.
#[derive(Debug, Clone, Serialize)]
pub(in crate::bench) struct PhaseResult {
    #[serde(flatten)]
    pub(super) size: Size,
    pub(super) server: &'static str,
    /// Whether the hollow nodes held the cluster-wide watches of an agent.
    pub(super) cluster_watches: bool,
    pub(super) phase: Phase,
    pub(super) timed_out: bool,
    pub(super) wall_seconds: f64,
    pub(super) cpu_seconds: f64,
    pub(super) generator_cpu_seconds: f64,
    /// At the end of the phase.
    pub(super) pss_mib: f64,
    /// The part of the PSS that is not resident code or another mapped file.
    pub(super) anonymous_mib: f64,
    pub(super) written_mib: f64,
    /// The failed requests and watches of the load generator, by cause.
    pub(super) errors: BTreeMap<String, u64>,
    /// The increase of the store's revision. `None` if the server did not respond after the phase.
    pub(super) revisions: Option<u32>,
}

impl PhaseResult {
    fn cpu_seconds_per_pod(&self) -> f64 {
        self.cpu_seconds / f64::from(self.size.pods)
    }
}

/// The result's row in the table.
impl fmt::Display for PhaseResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { size, server, phase, pss_mib, anonymous_mib, .. } = self;
        let timed_out = if self.timed_out { ", **timed out**" } else { "" };
        let [wall, cpu, generator, written] =
            [self.wall_seconds, self.cpu_seconds, self.generator_cpu_seconds, self.written_mib].map(figure);
        let revisions = self.revisions.map(|revisions| revisions.to_string()).unwrap_or_default();
        let per_pod = self.revisions.map(|revisions| figure(f64::from(revisions) / f64::from(size.pods)));
        let errors: Vec<_> = self.errors.iter().map(|(cause, count)| format!("{cause}: {count}")).collect();
        write!(f, "| {size} | {server} | {phase}{timed_out} | {wall} | {cpu} | {pss_mib:.0} | {anonymous_mib:.0} ")?;
        write!(f, "| {written} | {revisions} | {} | {generator} | {} |", per_pod.unwrap_or_default(), errors.join(", "))
    }
}

fn find<'a>(results: &'a [PhaseResult], size: Size, server: &str, phase: Phase) -> Option<&'a PhaseResult> {
    results.iter().find(|result| result.size == size && result.server == server && result.phase == phase)
}

pub(in crate::bench) fn write_table(results: &[PhaseResult], out: &mut String) -> fmt::Result {
    let Some(first) = results.first() else { return Ok(()) };
    let watches = if first.cluster_watches { "hold the watches of an agent" } else { "watch only their own pods" };
    writeln!(out, "\nThe hollow nodes {watches}.\n")?;
    write!(out, "| cluster | server | phase | wall s | CPU-s | PSS MiB | anonymous MiB | disk MiB | revisions ")?;
    write!(out, "| revisions per pod | generator CPU-s | errors ")?;
    writeln!(out, "| rk's wall ÷ its | rk's CPU-s ÷ its | rk's PSS ÷ its |")?;
    writeln!(out, "|{}", "---|".repeat(15))?;
    for result in results {
        let own = find(results, result.size, RK, result.phase);
        let own = own.filter(|own| result.server != RK && !own.timed_out && !result.timed_out);
        let values = |of: &PhaseResult| [of.wall_seconds, of.cpu_seconds, of.pss_mib];
        write!(out, "{result}")?;
        for (column, other) in values(result).into_iter().enumerate() {
            let ratio = own.filter(|_| other > 0.0).map(|own| figure(values(own)[column] / other));
            write!(out, " {} |", ratio.unwrap_or_default())?;
        }
        writeln!(out)?;
    }
    Ok(())
}

pub(super) fn add_targets(results: &[PhaseResult], report: &mut Report) {
    let sizes: BTreeSet<Size> = results.iter().map(|result| result.size).collect();
    let Some(&smallest) = sizes.first() else { return };
    for size in sizes {
        let own = || results.iter().filter(|result| result.size == size && result.server == RK);
        let timed_out = own().any(|result| result.timed_out);
        report.add(&format!("{size}: rk's timeouts"), f64::from(u8::from(timed_out)), "phases", Some(0.0));

        let target = if size.nodes < LARGE_CLUSTER_NODES { CPU_RATIO } else { LARGE_CLUSTER_CPU_RATIO };
        for phase in [Phase::PodsRunning, Phase::RollingUpdate] {
            if let Some(pair) = find(results, size, RK, phase).zip(find(results, size, UPSTREAM, phase)) {
                let what = format!("{size}: {phase}, rk's CPU time ÷ upstream's");
                add_cpu_ratio(report, &what, pair, target);
            }
        }

        let Some(running) = find(results, size, RK, Phase::PodsRunning) else { continue };
        let what = format!("{size}: rk's highest PSS at the end of a phase");
        let memory = own().map(|result| result.pss_mib).fold(0.0, f64::max);
        let target = (size == MEMORY_TARGET_SIZE).then_some(MEMORY_MIB);
        add(report, timed_out, &what, memory, "MiB", target);

        let what = format!("{size}: {}, rk's CPU time per pod", running.phase);
        add(report, running.timed_out, &what, running.cpu_seconds_per_pod() * 1e3, "ms", None);
        if let Some(baseline) = find(results, smallest, RK, Phase::PodsRunning).filter(|_| size != smallest) {
            add_cpu_ratio(report, &format!("… relative to {smallest}"), (running, baseline), CPU_PER_POD_GROWTH);
        }
    }
}

/// Adds the ratio of two CPU times per pod. If only the baseline timed out, the target cannot be checked.
fn add_cpu_ratio(report: &mut Report, what: &str, (own, baseline): (&PhaseResult, &PhaseResult), target: f64) {
    let ratio = own.cpu_seconds_per_pod() / baseline.cpu_seconds_per_pod();
    if baseline.timed_out && !own.timed_out {
        report.add(&format!("{what}, which timed out"), ratio, "×", None);
    } else {
        add(report, own.timed_out, what, ratio, "×", Some(target));
    }
}

fn add(report: &mut Report, timed_out: bool, what: &str, value: f64, unit: &'static str, target: Option<f64>) {
    if timed_out {
        report.add_timed_out(what, value, unit, target);
    } else {
        report.add(what, value, unit, target);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running(size: &str, server: &'static str, cpu_seconds: f64, timed_out: bool) -> PhaseResult {
        PhaseResult {
            size: size.parse().unwrap(),
            server,
            cluster_watches: true,
            phase: Phase::PodsRunning,
            timed_out,
            wall_seconds: 10.0,
            cpu_seconds,
            generator_cpu_seconds: 1.0,
            pss_mib: 300.0,
            anonymous_mib: 250.0,
            written_mib: 20.0,
            errors: BTreeMap::from([("HTTP 429".to_owned(), 3)]),
            revisions: Some(4500),
        }
    }

    fn report(results: Vec<PhaseResult>) -> Report {
        let mut report = Report::for_tests();
        add_targets(&results, &mut report);
        report.add_scale(results);
        report
    }

    #[test]
    fn compares_rk_with_upstream_and_with_the_smallest_cluster() {
        let report = report(vec![
            running("50/1000", RK, 3.0, false),
            running("50/1000", UPSTREAM, 30.0, false),
            running("500/10000", RK, 45.0, false),
            running("500/10000", UPSTREAM, 300.0, false),
        ]);
        let text = report.text();
        for expected in [
            "| 50 nodes, 1000 pods: pods running, rk's CPU time ÷ upstream's | 0.10 × | ≤ 0.125 × | met |",
            "| 500 nodes, 10000 pods: pods running, rk's CPU time ÷ upstream's | 0.15 × | ≤ 0.067 × | missed |",
            "| 300 MiB | ≤ 300 MiB | met |",
            "| … relative to 50 nodes, 1000 pods | 1.50 × | ≤ 1.3 × | missed |",
            "| 10.0 | 30.0 | 300 | 250 | 20.0 | 4500 | 4.50 | 1.00 | HTTP 429: 3 | 1.00 | 0.10 | 1.00 |",
        ] {
            assert!(text.contains(expected), "{expected} is not in {text}");
        }
        let json: serde_json::Value = serde_json::from_str(&report.json().unwrap()).unwrap();
        assert_eq!(json["scale"][2]["nodes"], 500);
        assert_eq!(json["scale"][2]["phase"], "pods-running");
    }

    #[test]
    fn timeout_of_rk_misses_every_target_of_that_size() {
        let text = report(vec![
            running("50/1000", RK, 3.0, false),
            running("500/10000", RK, 1.0, true),
            running("500/10000", UPSTREAM, 300.0, false),
        ])
        .text();
        let targets =
            text.lines().skip_while(|line| !line.starts_with("| 500 nodes")).filter(|line| line.contains('≤'));
        assert_eq!(targets.map(|line| line.ends_with("| missed |")).collect::<Vec<_>>(), [true; 4], "{text}");
    }

    #[test]
    fn timeout_of_upstream_leaves_the_ratio_without_a_verdict() {
        let text = report(vec![running("50/1000", RK, 1.0, false), running("50/1000", UPSTREAM, 20.0, true)]).text();
        assert!(text.contains("÷ upstream's, which timed out | 0.05 × |  |  |"), "{text}");
    }
}
