//! Replaces real pods for eight simulated hours, and reports whether the anonymous memory levels off. An hour takes a
//! minute: the churn is 60 times as fast, and Events and old revisions expire 60 times as soon.

use std::path::Path;
use std::time::{Duration, Instant};

use super::report::{Report, mib};
use super::subject::Subject;
use super::{pods, processes, start};

const HOURS: u32 = 8;
pub(super) const ROUNDS_PER_HOUR: u32 = 30;
const PODS_PER_ROUND: usize = 10;
pub(super) const ROUND: Duration = Duration::from_secs(2);
/// The server's flags that make a minute stand for an hour.
pub(super) const FLAGS: [&str; 3] = ["--event-ttl=1m", "--test-timing=compaction=5", "--test-timing=usage-sample=1"];

pub(super) fn run(rk: &Path, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    super::progress("eight hours of pod churn");
    let mut subject = Subject::prepare(rk, dir)?;
    subject.flags = FLAGS.to_vec();
    start::measure(&mut subject)?;
    subject.import_busybox()?;
    let mut medians = Vec::new();
    for hour in 1..=HOURS {
        let mut samples = Vec::new();
        for round in 0..ROUNDS_PER_HOUR {
            let end = Instant::now() + ROUND;
            subject.inside(async {
                replace_pods(&subject, &format!("soak-{hour}-{round}")).await?;
                tokio::time::sleep_until(end.into()).await;
                Ok(())
            })?;
            samples.push(processes::memory(&subject)?.anonymous_kib);
        }
        samples.sort_unstable();
        let median = samples[samples.len() / 2];
        let budget = (hour == HOURS).then_some(55.0);
        report.add(&format!("anonymous memory in hour {hour} of pod churn, median"), mib(median), "MiB", budget);
        medians.push(f64::from(u32::try_from(median)?));
    }
    let growth = medians[medians.len() - 1] / medians[medians.len() / 2 - 1];
    report.add("anonymous memory in hour 8, of that in hour 4", growth, "times", Some(1.05));

    let cpu_seconds = processes::totals(&subject)?.cpu_seconds;
    report.add("CPU time of the server during the pod churn", cpu_seconds, "s", None);

    subject.stop()
}

/// The work of one round: starts the pods, and deletes them when all are running.
pub(super) async fn replace_pods(subject: &Subject, prefix: &str) -> anyhow::Result<()> {
    pods::all_at_once(subject, prefix, PODS_PER_ROUND).await?;
    pods::remove_all(subject).await
}
