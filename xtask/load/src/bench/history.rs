//! Measures the overhead of pod usage history by running the same server alternately with and without `--history`.
//! Without it, an idle node collects no metrics.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;

use super::idle::{self, Idle};
use super::pods;
use super::report::{self, Report};
use super::start;
use super::subject::Subject;

const PODS: usize = 50;
const TURNS: usize = 3;
/// The flags with history enabled and disabled.
const VARIANTS: [&str; 2] = ["--history=true", "--history=false"];
/// Settling time after startup.
const STARTUP_SETTLE_TIME: Duration = Duration::from_secs(20);

pub(super) fn run(rk: &Path, dir: &Path, seconds: u64, report: &mut Report) -> anyhow::Result<()> {
    super::progress("usage history overhead");
    // A node samples once a minute, so each window has the same number of samples.
    let window = Duration::from_secs(seconds.max(1).next_multiple_of(60));
    let mut subject = start::ready(rk, dir)?;
    subject.inside(pods::one_by_one(&subject, PODS))?;
    let mut seen = [Vec::new(), Vec::new()];
    for _ in 0..TURNS {
        for (way, seen) in VARIANTS.into_iter().zip(&mut seen) {
            subject.stop()?;
            subject.flags = vec![way];
            start::measure(&mut subject)?;
            seen.push(idle::after(&subject, STARTUP_SETTLE_TIME, window)?);
        }
    }
    subject.stop()?;
    let of = format!("{PODS} pods, median of {TURNS} times {} s", window.as_secs());
    let [with, without] = seen.each_ref().map(|all| median(all, |idle| idle.cpu_percent));
    report.add(&format!("CPU with history, {of}"), with, "% of a core", None);
    report.add("… more than without", with - without, "% of a core", Some(0.2));
    let [with, without] = seen.each_ref().map(|all| median(all, |idle| report::mib(idle.memory.total_kib())));
    report.add("memory with history, PSS", with, "MiB", None);
    report.add("… more than without", with - without, "MiB", None);
    let kilobytes = f64::from(u32::try_from(size(&subject)?)?) / 1e3;
    report.add(
        &format!("history's files after {TURNS} times {} s", (STARTUP_SETTLE_TIME + window).as_secs()),
        kilobytes,
        "KB",
        None,
    );
    Ok(())
}

fn median(all: &[Idle], figure: impl Fn(&Idle) -> f64) -> f64 {
    let mut figures: Vec<_> = all.iter().map(figure).collect();
    figures.sort_by(f64::total_cmp);
    figures.get(figures.len() / 2).copied().unwrap_or_default()
}

fn size(subject: &Subject) -> anyhow::Result<u64> {
    let folder = subject.data_dir().join("agent/history");
    let files = fs::read_dir(&folder).with_context(|| format!("cannot read {}", folder.display()))?;
    files.map(|file| Ok(file?.metadata()?.len())).sum()
}
