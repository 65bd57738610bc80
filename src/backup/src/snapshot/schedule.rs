//! Scheduled snapshots, by interval or cron expression, with retention. A snapshot is skipped if nothing changed.
//!
//! Every server takes its own, so that any surviving host has them. At startup, the newest file gives the time of the
//! last snapshot. After that one monotonic timer is used, so clock jumps have no effect.

use super::catalog::{self, SnapshotEntry, SnapshotInfo};
use super::s3::S3Bucket;
use super::settings::S3Settings;
use super::snapshotter::{BASE, SavedSnapshot, Snapshotter};
use super::status;
use anyhow::Context;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use kube::Client;
use objects::cron::Schedule;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The minimum delay after startup.
const STARTUP_DELAY: Duration = Duration::from_secs(60);
/// The delay before retrying after a failure, such as a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(3600);

impl Snapshotter {
    /// Takes snapshots until `stop`. `client` reads the S3 settings Secret and records failures.
    pub async fn run_schedule(self, client: Client, stop: CancellationToken) {
        let Some(has_failed) = stop.run_until_cancelled(Box::pin(status::has_failed(&client, self.node()))).await
        else {
            return;
        };
        let Some(schedule) = self.settings().schedule else {
            if has_failed {
                stop.run_until_cancelled(Box::pin(status::record(&client, self.node(), None))).await;
            }
            return;
        };
        let next = |age: Duration| wait(&schedule, age, Timestamp::now(), &TimeZone::system());
        // The restart may have fixed the cause of a failure.
        let left = if has_failed { Some(Duration::ZERO) } else { self.age().await.map(next) };
        let mut timer = Timer::at(Instant::now() + first_wait(next(Duration::ZERO), left));
        let mut pending = None;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep_until(timer.due) => {}
            }
            let result = self.run_once(&client, &mut pending, timer.is_retry()).await;
            let failure = result.err().map(|error| format!("{error:#}"));
            if let Some(error) = &failure {
                tracing::error!(error, "the scheduled datastore snapshot failed");
            }
            timer.advance(Instant::now(), next(Duration::ZERO), failure.is_some());
            stop.run_until_cancelled(Box::pin(status::record(&client, self.node(), failure.as_deref()))).await;
        }
    }

    /// The time since the last scheduled snapshot, or since the cluster was created.
    async fn age(&self) -> Option<Duration> {
        let last = self.last().await.map(|facts| facts.created);
        let began = || modified(&self.data_dir().join("server/tls/ca.crt"));
        let elapsed = Timestamp::now().as_second() - last.or_else(began)?;
        u64::try_from(elapsed).ok().map(Duration::from_secs)
    }

    async fn last(&self) -> Option<SnapshotInfo> {
        let (dir, node) = (self.settings().dir.clone(), self.node().to_owned());
        let newest = tokio::task::spawn_blocking(move || newest(&catalog::list_headers(&dir)?, &node)).await;
        match newest {
            Ok(Ok(newest)) => newest,
            Ok(Err(error)) => {
                tracing::warn!(error = format!("{error:#}"), "cannot read the snapshot directory");
                None
            }
            Err(error) => {
                tracing::error!(%error, "internal error: the task that lists the snapshot directory panicked or was \
                    cancelled");
                None
            }
        }
    }

    /// `pending` is a snapshot that has not been uploaded yet.
    async fn run_once(&self, client: &Client, pending: &mut Option<PathBuf>, is_retry: bool) -> anyhow::Result<()> {
        let store = self.store();
        let unchanged =
            |last: &SnapshotInfo| last.changed == store.changed() && last.cluster == store.cluster().to_string();
        if is_retry && pending.is_some() {
            // A new snapshot for each retry would soon push all older ones out of the retention.
            self.prune().await?;
        } else if self.last().await.is_some_and(|last| unchanged(&last)) {
            tracing::debug!("skipping the scheduled snapshot: nothing has changed");
        } else {
            *pending = None;
            let SavedSnapshot { path, revision, size, .. } = self.save(BASE, None).await?;
            tracing::info!(path = %path.display(), revision, size, "datastore snapshot taken");
            *pending = Some(path);
            self.prune().await?;
        }
        let (Some(path), Some(bucket)) = (pending.as_deref(), &self.settings().s3) else { return Ok(()) };
        self.upload(path, &bucket.settings(client).await?).await?;
        *pending = None;
        Ok(())
    }

    async fn upload(&self, path: &Path, bucket: &S3Settings) -> anyhow::Result<()> {
        let bucket = S3Bucket::new(bucket)?;
        let uploaded = bucket.upload(path).await;
        uploaded.with_context(|| format!("{} was saved locally, but the upload to S3 failed", path.display()))?;
        bucket.prune(BASE, self.node(), self.settings().retention).await.map(drop)
    }

    async fn prune(&self) -> anyhow::Result<()> {
        let (dir, node, keep) = (self.settings().dir.clone(), self.node().to_owned(), self.settings().retention);
        for name in tokio::task::spawn_blocking(move || catalog::prune(&dir, BASE, &node, keep)).await?? {
            tracing::debug!(name, "pruned an old snapshot");
        }
        Ok(())
    }
}

/// When the next attempt and the next regular snapshot are due.
struct Timer {
    due: Instant,
    scheduled: Instant,
}

impl Timer {
    fn at(due: Instant) -> Self {
        Self { due, scheduled: due }
    }

    fn is_retry(&self) -> bool {
        self.due < self.scheduled
    }

    /// Call it after an attempt. A retry does not move the next regular snapshot.
    fn advance(&mut self, now: Instant, interval: Duration, has_failed: bool) {
        *self = Self::at(if self.is_retry() { self.scheduled } else { now + interval });
        if has_failed {
            self.due = self.due.min(now + RETRY_DELAY);
        }
    }
}

/// The time until the next snapshot, given the age of the last. Zero if it is overdue.
fn wait(schedule: &Schedule, age: Duration, now: Timestamp, zone: &TimeZone) -> Duration {
    let age = SignedDuration::try_from(age).unwrap_or_default();
    let left = match schedule {
        Schedule::Every(interval) => interval.saturating_sub(age),
        Schedule::At(_) => {
            let next = now.checked_sub(age).ok().and_then(|last| schedule.next(last, zone));
            // A valid schedule fires within a few years, so this only handles an extreme clock value.
            next.map_or(SignedDuration::from_hours(24), |next| next.duration_since(now))
        }
    };
    Duration::try_from(left).unwrap_or_default()
}

/// The delay until the first snapshot after startup. An overdue one is taken soon. `left` is `None` if the last
/// snapshot's time is unknown or in the future.
fn first_wait(usual: Duration, left: Option<Duration>) -> Duration {
    left.unwrap_or(usual).max(STARTUP_DELAY.min(usual))
}

fn newest(entries: &[SnapshotEntry], node: &str) -> anyhow::Result<Option<SnapshotInfo>> {
    let own = entries.iter().filter_map(SnapshotEntry::info).filter(|facts| facts.base == BASE && facts.node == node);
    Ok(own.max_by_key(|facts| facts.created).cloned())
}

fn modified(path: &Path) -> Option<i64> {
    let time = path.metadata().ok()?.modified().ok()?;
    Timestamp::try_from(time).ok().map(|time| time.as_second())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn first(schedule: &str, age: Option<Duration>) -> Duration {
        let (schedule, now) = (Schedule::parse(schedule).unwrap(), "2026-01-31T09:30:00Z".parse().unwrap());
        let next = |age| wait(&schedule, age, now, &TimeZone::UTC);
        first_wait(next(Duration::ZERO), age.map(next))
    }

    #[test]
    fn overdue_snapshot_is_taken_soon_after_startup() {
        assert_eq!(first("@every 12h", Some(2 * HOUR)), 10 * HOUR);
        assert_eq!(first("@every 12h", Some(13 * HOUR)), STARTUP_DELAY);
        assert_eq!(first("@every 12h", Some(12 * HOUR - Duration::from_secs(1))), STARTUP_DELAY);
        assert_eq!(first("@every 2s", Some(HOUR)), Duration::from_secs(2));
    }

    #[test]
    fn hourly_retries_do_not_replace_the_regular_snapshots() {
        let began = Instant::now();
        let mut timer = Timer::at(began);
        let attempts = [true, true, true, true, false, false].map(|has_failed| {
            let attempt = ((timer.due - began).as_secs() / 3600, timer.is_retry());
            timer.advance(timer.due, 3 * HOUR, has_failed);
            attempt
        });
        assert_eq!(attempts, [(0, false), (1, true), (2, true), (3, false), (4, true), (6, false)]);
    }

    #[test]
    fn ignores_a_last_snapshot_in_the_future() {
        assert_eq!(first("@every 12h", None), 12 * HOUR);
    }

    #[test]
    fn cron_schedule_runs_at_specified_hours() {
        assert_eq!(first("0 */5 * * *", Some(HOUR)), HOUR / 2, "at ten");
        assert_eq!(first("0 */5 * * *", Some(5 * HOUR)), STARTUP_DELAY, "that of five was missed");
        assert_eq!(first("0 */5 * * *", None), HOUR / 2);
    }
}
