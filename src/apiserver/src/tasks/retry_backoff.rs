//! Exponential back-off for failed background work. Tasks retry on a timer as well as on changes, because a failure may
//! clear without any change.

use std::{collections::HashSet, time::Duration};

use egress::backoff::Backoff;
use storage::Revision;
use tokio::time::Instant;

const INITIAL_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(60);

pub(super) fn backoff() -> Backoff {
    Backoff::without_jitter(INITIAL_DELAY, MAX_DELAY)
}

/// The revisions of objects whose sync failed. They are skipped until the back-off ends, because any user may have
/// created them, and other objects change constantly.
pub(super) struct FailedObjects {
    revisions: HashSet<Revision>,
    backoff: Backoff,
    retry_at: Option<Instant>,
}

impl FailedObjects {
    pub(super) fn new() -> FailedObjects {
        FailedObjects { revisions: HashSet::new(), backoff: backoff(), retry_at: None }
    }

    /// Call before a pass over all objects.
    pub(super) fn begin(&mut self, now: Instant) {
        if self.retry_at.is_some_and(|again| again <= now) {
            self.revisions.clear();
            self.retry_at = None;
        }
    }

    pub(super) fn has(&self, revision: Revision) -> bool {
        self.revisions.contains(&revision)
    }

    pub(super) fn add(&mut self, revision: Revision) {
        self.revisions.insert(revision);
    }

    /// Call after a pass. Returns when to retry if nothing changes earlier.
    pub(super) fn end(&mut self, now: Instant) -> Option<Instant> {
        if self.retry_at.is_none() && self.revisions.is_empty() {
            self.backoff.reset();
        } else if self.retry_at.is_none() {
            self.retry_at = Some(now + self.backoff.next_delay());
        }
        self.retry_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_object_waits_for_its_backoff_despite_changes() {
        let (mut refused, start) = (FailedObjects::new(), Instant::now());
        refused.begin(start);
        assert_eq!(refused.end(start), None);
        refused.add(7);
        let again = start + INITIAL_DELAY;
        assert_eq!(refused.end(start), Some(again));
        refused.begin(start);
        assert!(refused.has(7) && !refused.has(8));
        assert_eq!(refused.end(start + INITIAL_DELAY / 2), Some(again));
        refused.begin(again);
        assert!(!refused.has(7));
        refused.add(7);
        assert_eq!(refused.end(again), Some(again + 2 * INITIAL_DELAY));
    }

    #[test]
    fn backoff_grows_on_failure_and_resets_on_success() {
        let (mut failed, now) = (FailedObjects::new(), Instant::now());
        let mut pass = |fails: bool| {
            failed.begin(now + MAX_DELAY);
            if fails {
                failed.add(7);
            }
            failed.end(now).map(|retry_at| (retry_at - now).as_secs())
        };
        assert_eq!([true; 3].map(&mut pass), [Some(1), Some(2), Some(4)]);
        assert_eq!((0..20).filter_map(|_| pass(true)).max(), Some(MAX_DELAY.as_secs()));
        assert_eq!([false, true].map(pass), [None, Some(1)]);
    }
}
