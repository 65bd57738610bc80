//! The server's own snapshots: one each interval, or at the times of a cron expression, as long as anything changes, and the newest
//! few of them kept.
//!
//! Every server takes its own: the files are of use on the box that is left. The time since the last one is told by the
//! file itself when the server starts; from then on the monotonic clock counts, so that a clock which jumps moves
//! nothing. There is one timer, for the next snapshot.

use super::folder::{self, Entry, Facts};
use super::maker::{BASE, Saved, Snapshots};
use super::s3::S3;
use super::settings::S3Settings;
use anyhow::Context;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use kube::Client;
use objects::cron::Schedule;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A server that has just started has better things to do.
const SETTLE: Duration = Duration::from_secs(60);
/// After a failure, such as a full disk.
const RETRY: Duration = Duration::from_secs(3600);

impl Snapshots {
    /// Takes snapshots until `stop`. `client` may read the Secret that describes a bucket.
    pub async fn keep_taking(self, client: Client, stop: CancellationToken) {
        let Some(schedule) = self.settings().schedule else { return };
        let next = |age: Duration| wait(&schedule, age, Timestamp::now(), &TimeZone::system());
        let mut due = Instant::now() + first_wait(next(Duration::ZERO), self.age().await.map(next));
        let mut pending = None;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep_until(due) => {}
            }
            let wait = match self.take_turn(&client, &mut pending).await {
                Ok(()) => next(Duration::ZERO),
                Err(error) => {
                    tracing::error!(error = format!("{error:#}"), "the scheduled snapshot failed");
                    next(Duration::ZERO).min(RETRY)
                }
            };
            due = Instant::now() + wait;
        }
    }

    /// Time since the last scheduled snapshot, or since there could have been one.
    async fn age(&self) -> Option<Duration> {
        let last = self.last().await.map(|facts| facts.created);
        let began = || modified(&self.data_dir().join("server/tls/ca.crt"));
        let elapsed = Timestamp::now().as_second() - last.or_else(began)?;
        u64::try_from(elapsed).ok().map(Duration::from_secs)
    }

    async fn last(&self) -> Option<Facts> {
        let (dir, node) = (self.settings().dir.clone(), self.node().to_owned());
        let newest = tokio::task::spawn_blocking(move || newest(&folder::glance(&dir)?, &node)).await;
        match newest {
            Ok(Ok(newest)) => newest,
            Ok(Err(error)) => {
                tracing::warn!(error = format!("{error:#}"), "the folder of snapshots cannot be read");
                None
            }
            Err(error) => {
                tracing::error!(%error, "the look into the folder of snapshots failed");
                None
            }
        }
    }

    /// `pending` is what has not come into the bucket yet.
    async fn take_turn(&self, client: &Client, pending: &mut Option<PathBuf>) -> anyhow::Result<()> {
        let store = self.store();
        let unchanged = |last: &Facts| last.changed == store.changed() && last.cluster == store.cluster().to_string();
        if self.last().await.is_some_and(|last| unchanged(&last)) {
            tracing::debug!("nothing has changed since the last snapshot");
        } else {
            let Saved { path, revision, size, .. } = self.save(BASE, None).await?;
            tracing::info!(path = %path.display(), revision, size, "snapshot taken");
            *pending = Some(path);
            self.prune().await?;
        }
        let (Some(path), Some(bucket)) = (pending.as_deref(), &self.settings().s3) else { return Ok(()) };
        self.upload(path, &bucket.settings(client).await?).await?;
        *pending = None;
        Ok(())
    }

    async fn upload(&self, path: &Path, bucket: &S3Settings) -> anyhow::Result<()> {
        let bucket = S3::new(bucket)?;
        let uploaded = bucket.upload(path).await;
        uploaded.with_context(|| format!("{} is kept here, but did not get into the bucket", path.display()))?;
        bucket.prune(BASE, self.node(), self.settings().retention).await.map(drop)
    }

    async fn prune(&self) -> anyhow::Result<()> {
        let (dir, node, keep) = (self.settings().dir.clone(), self.node().to_owned(), self.settings().retention);
        for name in tokio::task::spawn_blocking(move || folder::prune(&dir, BASE, &node, keep)).await?? {
            tracing::debug!(name, "an old snapshot removed");
        }
        Ok(())
    }
}

/// How long it is until the one that follows a snapshot of that age; nothing where it has been missed.
fn wait(schedule: &Schedule, age: Duration, now: Timestamp, zone: &TimeZone) -> Duration {
    let age = SignedDuration::try_from(age).unwrap_or_default();
    let left = match schedule {
        Schedule::Every(interval) => interval.saturating_sub(age),
        Schedule::At(_) => {
            let next = now.checked_sub(age).ok().and_then(|last| schedule.next(last, zone));
            // One that comes at all comes within some years: this is for clocks at the end of time.
            next.map_or(SignedDuration::from_hours(24), |next| next.duration_since(now))
        }
    };
    Duration::try_from(left).unwrap_or_default()
}

/// Until the first one after a start: `left` since the last one, if there was any. A missed one is made up for; a time in the future says
/// nothing.
fn first_wait(usual: Duration, left: Option<Duration>) -> Duration {
    left.unwrap_or(usual).max(SETTLE.min(usual))
}

fn newest(entries: &[Entry], node: &str) -> anyhow::Result<Option<Facts>> {
    let own = entries.iter().filter_map(Entry::facts).filter(|facts| facts.base == BASE && facts.node == node);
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
    fn a_missed_snapshot_is_made_up_for_soon_after_the_start() {
        assert_eq!(first("@every 12h", Some(2 * HOUR)), 10 * HOUR);
        assert_eq!(first("@every 12h", Some(13 * HOUR)), SETTLE);
        assert_eq!(first("@every 12h", Some(12 * HOUR - Duration::from_secs(1))), SETTLE);
        assert_eq!(first("@every 2s", Some(HOUR)), Duration::from_secs(2));
    }

    #[test]
    fn a_last_one_from_the_future_makes_no_haste() {
        assert_eq!(first("@every 12h", None), 12 * HOUR);
    }

    #[test]
    fn cron_expressions_keep_their_hours() {
        assert_eq!(first("0 */5 * * *", Some(HOUR)), HOUR / 2, "at ten");
        assert_eq!(first("0 */5 * * *", Some(5 * HOUR)), SETTLE, "that of five was missed");
        assert_eq!(first("0 */5 * * *", None), HOUR / 2);
    }
}
