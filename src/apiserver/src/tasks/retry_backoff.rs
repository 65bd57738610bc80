//! Exponential back-off for failed background work. Tasks retry on a timer as well as on changes, because a failure may
//! clear without any change.

use std::{collections::HashSet, time::Duration};

use storage::Revision;
use tokio::time::Instant;

const INITIAL_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(60);

/// The next retry delay.
pub(super) struct Backoff(Duration);

impl Backoff {
    pub(super) fn new() -> Backoff {
        Backoff(INITIAL_DELAY)
    }

    /// How long to wait before the retry; `None` after a success.
    pub(super) fn after<T, E>(&mut self, outcome: &Result<T, E>) -> Option<Duration> {
        if outcome.is_ok() {
            self.0 = INITIAL_DELAY;
            return None;
        }
        let pause = self.0;
        self.0 = (pause * 2).min(MAX_DELAY);
        Some(pause)
    }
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
        FailedObjects { revisions: HashSet::new(), backoff: Backoff::new(), retry_at: None }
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
        if self.retry_at.is_none() {
            let outcome = if self.revisions.is_empty() { Ok(()) } else { Err(()) };
            self.retry_at = self.backoff.after(&outcome).map(|pause| now + pause);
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
        let (mut patience, failed) = (Backoff::new(), Err::<(), ()>(()));
        let seconds = |pause: Option<Duration>| pause.map(|pause| pause.as_secs());
        assert_eq!([0; 3].map(|_| seconds(patience.after(&failed))), [Some(1), Some(2), Some(4)]);
        assert_eq!((0..20).filter_map(|_| patience.after(&failed)).max(), Some(MAX_DELAY));
        assert_eq!(patience.after(&Ok::<(), ()>(())), None);
        assert_eq!(seconds(patience.after(&failed)), Some(1));
    }
}
