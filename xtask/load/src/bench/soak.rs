//! Replaces real pods for eight simulated hours, and reports whether the anonymous memory levels off. An hour takes a
//! minute: the churn is 60 times as fast, and Events and old revisions expire 60 times as soon.

use std::path::Path;
use std::time::{Duration, Instant};

use super::report::Report;
use super::subject::Subject;
use super::{pods, processes, start};

const HOURS: u32 = 8;
const ROUNDS_PER_HOUR: u32 = 30;
const PODS_PER_ROUND: usize = 10;
const ROUND: Duration = Duration::from_secs(2);

pub(super) fn run(rk: &Path, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    super::progress("eight hours of pod churn");
    let mut subject = Subject::prepare(rk, dir)?;
    subject.flags = vec!["--event-ttl=1m", "--test-timing=compaction=5", "--test-timing=usage-sample=1"];
    start::measure(&mut subject)?;
    subject.import_busybox()?;
    let mut medians = Vec::new();
    for hour in 1..=HOURS {
        let mut samples = Vec::new();
        for round in 0..ROUNDS_PER_HOUR {
            let end = Instant::now() + ROUND;
            subject.inside(async {
                pods::all_at_once(&subject, &format!("soak-{hour}-{round}"), PODS_PER_ROUND).await?;
                pods::remove_all(&subject).await?;
                tokio::time::sleep_until(end.into()).await;
                Ok(())
            })?;
            samples.push(processes::memory(&subject)?.anonymous_kib);
        }
        samples.sort_unstable();
        let median = samples[samples.len() / 2];
        report.add_size(&format!("anonymous memory in hour {hour} of pod churn, median"), median);
        medians.push(f64::from(u32::try_from(median)?));
    }
    let growth = medians[medians.len() - 1] / medians[medians.len() / 2 - 1];
    report.add("anonymous memory in hour 8, of that in hour 4", growth, "times", Some(1.05));
    subject.stop()
}
