//! Per-key concurrency limits, for routes that limit the concurrent requests of each client.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// In-flight counts by key hash.
#[derive(Default)]
pub(crate) struct ConcurrencyLimiter(Mutex<BTreeMap<u64, u32>>);

/// Counts as in flight until dropped.
pub(crate) struct ConcurrencyPermit {
    limiter: Arc<ConcurrencyLimiter>,
    key: u64,
}

impl ConcurrencyLimiter {
    fn all(&self) -> MutexGuard<'_, BTreeMap<u64, u32>> {
        self.0.lock()
    }

    /// Returns `None` if the key has reached its limit.
    pub(crate) fn try_acquire(self: &Arc<Self>, who: impl Hash, limit: u32) -> Option<ConcurrencyPermit> {
        let mut hasher = DefaultHasher::new();
        who.hash(&mut hasher);
        let key = hasher.finish();
        let mut all = self.all();
        let count = all.get(&key).copied().unwrap_or_default();
        if count >= limit {
            return None;
        }
        all.insert(key, count + 1);
        Some(ConcurrencyPermit { limiter: Arc::clone(self), key })
    }
}

impl Drop for ConcurrencyPermit {
    fn drop(&mut self) {
        let mut all = self.limiter.all();
        match all.get(&self.key).copied() {
            Some(count) if count > 1 => drop(all.insert(self.key, count - 1)),
            _ => drop(all.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_each_key_separately() {
        let queues = Arc::new(ConcurrencyLimiter::default());
        let (one, _two) = (queues.try_acquire("anna", 2), queues.try_acquire("anna", 2));
        assert!(queues.try_acquire("anna", 2).is_none() && queues.try_acquire("bert", 2).is_some());
        drop(one);
        assert!(queues.try_acquire("anna", 2).is_some());
        assert_eq!(queues.all().len(), 1, "who has nothing under way is forgotten");
    }
}
