//! Group commit: decides whether an entry waits for more requests before it is written.
//!
//! Sequential clients send their next requests together, right after a flush has completed their previous ones. An
//! entry written immediately would miss them. It therefore waits for the expected number of requests: those that the
//! last flush completed, plus those that were queued at its end. This takes a fraction of a millisecond, and pays off
//! when flushes are slower than that or small. The wait is measured from the end of the last flush, so there is no
//! delay under light load. Each wait that times out makes more of the following entries skip the wait.

use std::sync::LazyLock;
use std::thread::available_parallelism;
use std::time::Duration;

use tokio::time::Instant;

use crate::proposal::RequestQueue;

/// The wait is half the flush time, but at most this long.
const MAX_WAIT: Duration = Duration::from_millis(5);
/// Groups up to this size wait at least `MIN_SMALL_GROUP_WAIT`, because one flush uses less CPU than two. Larger groups
/// keep the CPU busy while a fast disk works.
const SMALL_GROUP: usize = 32;
const MIN_SMALL_GROUP_WAIT: Duration = Duration::from_millis(1);
static MULTIPLE_CPUS: LazyLock<bool> = LazyLock::new(|| available_parallelism().is_ok_and(|all| all.get() > 1));
/// After missed waits, up to two to this power of flushes skip the wait.
const MAX_BACKOFF_EXPONENT: u32 = 10;
/// Requests that arrive during an inline flush are not counted, so after this many, one flush runs on another thread.
const MAX_INLINE_FLUSHES: u32 = 128;

/// Predicts how many requests the next entry should wait for.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    known: usize,
    /// When the last flush ended.
    since: Option<Instant>,
    /// The number of consecutive inline flushes.
    inline_flushes: u32,
    missed_waits: u32,
    skip: u32,
}

impl GroupCommit {
    /// Records a finished flush. `known` is the number of requests to expect next, or 0 for no wait.
    pub(super) fn flushed(&mut self, known: usize, in_place: bool) {
        self.known = known;
        self.since = Some(Instant::now());
        self.inline_flushes = if in_place { self.inline_flushes + 1 } else { 0 };
        self.skip = self.skip.saturating_sub(1);
    }

    /// How many requests to wait for and until when, given the average flush time.
    pub(super) fn expected(&self, flush: Duration) -> Option<(usize, Instant)> {
        let least = if self.known <= SMALL_GROUP { MIN_SMALL_GROUP_WAIT } else { Duration::ZERO };
        let until = self.since? + (flush / 2).clamp(least, MAX_WAIT);
        (self.known > 0 && self.skip == 0 && Instant::now() < until).then_some((self.known, until))
    }

    /// Records whether all expected requests arrived in time. Returns how many requests may be flushed inline.
    pub(super) fn record_wait(&mut self, all: bool) -> usize {
        if !all {
            self.missed_waits = (self.missed_waits + 2).min(MAX_BACKOFF_EXPONENT);
            self.skip = 1 << self.missed_waits;
            return 0;
        }
        self.missed_waits = self.missed_waits.saturating_sub(1);
        if self.inline_flushes < MAX_INLINE_FLUSHES { self.known } else { 0 }
    }
}

/// Waits until `known` requests are queued. Returns whether they arrived in time.
pub(super) async fn wait_for_group(lane: &RequestQueue, known: usize, until: Instant, quick_disk: bool) -> bool {
    if quick_disk && known <= SMALL_GROUP && *MULTIPLE_CPUS {
        // Spin, because sleeping and waking would take as long as the wait. Use the real clock, because tokio's may be
        // paused in tests.
        let (began, time) = (std::time::Instant::now(), until - Instant::now());
        while lane.waiting() < known {
            if began.elapsed() >= time {
                return false;
            }
            tokio::task::yield_now().await;
        }
        return true;
    }
    let gathered = tokio::time::timeout_at(until, lane.gathered(known)).await;
    // The timer may fire up to two milliseconds late.
    gathered.is_ok() && Instant::now() < until
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLUSH: Duration = Duration::from_millis(4);

    #[tokio::test(start_paused = true)]
    async fn waits_only_while_it_can_pay_off() {
        let mut company = GroupCommit::default();
        assert_eq!(company.expected(FLUSH), None);
        company.flushed(16, false);
        let began = Instant::now();
        assert_eq!(company.expected(FLUSH), Some((16, began + FLUSH / 2)));
        assert_eq!(company.expected(Duration::ZERO), Some((16, began + MIN_SMALL_GROUP_WAIT)));
        assert_eq!(company.expected(FLUSH * 1000), Some((16, began + MAX_WAIT)));
        company.flushed(100, false);
        assert_eq!(company.expected(FLUSH), Some((100, began + FLUSH / 2)));
        assert_eq!(company.expected(Duration::ZERO), None);
        tokio::time::advance(FLUSH / 2).await;
        assert_eq!(company.expected(FLUSH), None);
    }

    #[tokio::test(start_paused = true)]
    async fn backs_off_after_missed_waits() {
        let mut company = GroupCommit::default();
        let mut waits = |flushes: usize, come: bool| {
            let mut waits = 0;
            for _ in 0..flushes {
                company.flushed(2, false);
                if company.expected(FLUSH).is_some() {
                    company.record_wait(come);
                    waits += 1;
                }
            }
            waits
        };
        assert_eq!(waits(10_000, false), 14);
        // Once the clients return, entries soon wait for them every time.
        assert!(waits(5_000, true) > 2_500);
        assert_eq!(waits(100, true), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn inline_flushes_are_interrupted_to_count_requests() {
        let mut company = GroupCommit::default();
        company.flushed(1, false);
        let mut in_place = 0;
        while company.record_wait(true) == 1 {
            company.flushed(1, true);
            in_place += 1;
        }
        assert_eq!(in_place, MAX_INLINE_FLUSHES);
        company.flushed(2, false);
        assert_eq!(company.record_wait(true), 2);
    }
}
