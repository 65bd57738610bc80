//! Flushes the log and tracks flush latency.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::Vote;
use tokio::time::Instant;

use super::LogFiles;
use crate::disk;
use crate::log::Flush;

/// Small flushes run inline if the average flush is at most this slow.
const QUICK_FLUSH: Duration = Duration::from_millis(1);
const QUICK_BYTES: u64 = 32 << 10;
/// etcd warns at the same duration.
const WARN_FLUSH: Duration = Duration::from_secs(1);

/// Flush latency statistics.
#[derive(Debug)]
pub(super) struct FlushStats {
    /// When the current flush started.
    began: Option<Instant>,
    /// When the slowest recent flush ended, and its duration.
    slowest: Option<(Instant, Duration)>,
    /// The duration of the latest finished flush.
    last: Duration,
    /// When a slow flush was last logged.
    warned: Option<Instant>,
    /// An exponential moving average with weight 1/8.
    average: Duration,
}

impl Default for FlushStats {
    fn default() -> Self {
        // Assume a slow disk until it is measured.
        Self { began: None, slowest: None, last: Duration::ZERO, warned: None, average: QUICK_FLUSH * 2 }
    }
}

/// How long a slow flush is remembered.
const SLOWEST_FLUSH_WINDOW: Duration = Duration::from_secs(120);

impl FlushStats {
    fn end(&mut self) {
        let Some(began) = self.began.take() else { return };
        let (now, took) = (Instant::now(), began.elapsed());
        self.last = took;
        if took >= WARN_FLUSH && self.warned.is_none_or(|at| now - at > SLOWEST_FLUSH_WINDOW) {
            self.warned = Some(now);
            tracing::warn!(?took, "the datastore's disk is slow to flush, which delays every write");
        }
        self.average = (self.average * 7 + took) / 8;
        if self.slowest.is_none_or(|(at, slowest)| took >= slowest || now - at > SLOWEST_FLUSH_WINDOW) {
            self.slowest = Some((now, took));
        }
    }
}

impl LogFiles {
    /// Waits until a flush fails.
    pub(crate) async fn failed(&self) {
        self.syncs.failed().await;
    }

    /// Returns an error if any flush has failed.
    pub(in crate::raft) fn usable(&self) -> io::Result<()> {
        self.syncs.usable()
    }

    /// Starts a flush, if there is unsynced data. Fails if an earlier flush failed.
    pub(in crate::raft) fn begin_flush(&self) -> io::Result<Option<Flush>> {
        self.usable()?;
        let flush = self.log().flush();
        if flush.is_some() {
            self.flushes.lock().began = Some(Instant::now());
        }
        Ok(flush)
    }

    pub(in crate::raft) fn end_flush(&self, flush: &Flush, synced: io::Result<()>) -> io::Result<()> {
        self.flushes.lock().end();
        synced?;
        self.log().synced(flush);
        Ok(())
    }

    /// Fails the log after an error while flushing or applying entries.
    pub(in crate::raft) fn fail(&self) {
        self.syncs.fail();
    }

    /// How long flushes take.
    pub(in crate::raft) fn flush_time(&self) -> Duration {
        self.flushes.lock().average
    }

    /// Whether flushes are about as fast as waking a thread.
    pub(in crate::raft) fn is_quick(&self) -> bool {
        !self.disk.is_instant() && self.flush_time() <= QUICK_FLUSH
    }

    /// Whether to run a flush inline. On a fast disk, handing it to a thread takes as long as the flush.
    pub(in crate::raft) fn is_small(&self, flush: &Flush) -> bool {
        self.is_quick() && flush.bytes() <= QUICK_BYTES
    }

    /// Makes everything appended so far durable. A failure is permanent.
    pub(crate) async fn flush(&self) -> io::Result<()> {
        let Some(flush) = self.begin_flush()? else { return Ok(()) };
        let synced = if self.is_small(&flush) {
            flush.sync()
        } else {
            let flush = flush.clone();
            disk::blocking(&*self.disk, move || flush.sync()).await.map_err(io::Error::from).flatten()
        };
        self.end_flush(&flush, synced)
    }

    /// Persists this member's vote. It counts as a flush in the latency statistics.
    pub(in crate::raft) async fn save_vote(self: &Arc<Self>, vote: Vote<u64>) -> io::Result<()> {
        let files = self.clone();
        let write = move || files.hard_state().update(|state| state.vote = Some(vote));
        self.flushes.lock().began = Some(Instant::now());
        let written = disk::blocking(&*self.disk, write).await.map_err(io::Error::from).flatten();
        self.flushes.lock().end();
        written
    }

    /// How long the current flush has been running. The Raft core is blocked until it ends.
    pub(crate) fn flushing_for(&self) -> Option<Duration> {
        self.flushes.lock().began.map(|began| began.elapsed())
    }

    pub(crate) fn last_flush(&self) -> Duration {
        self.flushes.lock().last
    }

    /// The duration of the slowest recent flush, including one in progress.
    pub(crate) fn slowest_flush(&self) -> Duration {
        let flushes = self.flushes.lock();
        let now = flushes.began.map_or(Duration::ZERO, |began| began.elapsed());
        flushes.slowest.map_or(now, |(_, took)| took.max(now))
    }
}
