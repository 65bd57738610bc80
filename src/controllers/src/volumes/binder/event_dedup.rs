//! Deduplicates events on pending PVCs, which are reconciled often. An event is recorded once, and again shortly before
//! it expires.

use std::collections::HashMap;
use std::time::Duration;

use client::ObjectKey;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Events are kept for an hour.
pub(super) const REPEAT_INTERVAL: Duration = Duration::from_secs(45 * 60);

#[derive(Default)]
pub(super) struct EventDedup(Mutex<HashMap<ObjectKey, (String, Instant)>>);

impl EventDedup {
    /// Whether to record `text` for the PVC now. If so, it counts as recorded.
    pub(super) fn should_record(&self, claim: &ObjectKey, text: &str) -> bool {
        let mut recorded = self.0.lock();
        let known = recorded.get(claim).is_some_and(|(last, at)| last == text && at.elapsed() < REPEAT_INTERVAL);
        if !known {
            recorded.insert(claim.clone(), (text.to_owned(), Instant::now()));
        }
        !known
    }

    pub(super) fn forget(&self, claim: &ObjectKey) {
        self.0.lock().remove(claim);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repeats_event_only_shortly_before_expiry() {
        let (recorded, claim) = (EventDedup::default(), ObjectKey::new("ns", "data"));
        assert!(recorded.should_record(&claim, "a") && !recorded.should_record(&claim, "a"));
        assert!(recorded.should_record(&claim, "b"));
        tokio::time::advance(REPEAT_INTERVAL).await;
        assert!(recorded.should_record(&claim, "b"));
        recorded.forget(&claim);
        assert!(recorded.should_record(&claim, "b"));
    }
}
