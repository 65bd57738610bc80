//! A fair lock for each key, such as a namespace. A lock exists only while a request holds it or waits for it.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::{Arc, Weak};

use parking_lot::Mutex as Lock;
use tokio::sync::Mutex;

#[derive(Default)]
pub(crate) struct KeyedLocks {
    hasher: RandomState,
    by_hash: Lock<HashMap<u64, Weak<Mutex<()>>>>,
}

impl KeyedLocks {
    pub(crate) fn lock_for(&self, key: impl Hash) -> Arc<Mutex<()>> {
        let mut locks = self.by_hash.lock();
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
        }
        let entry = locks.entry(self.hasher.hash_one(key)).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let lock = Arc::default();
            *entry = Arc::downgrade(&lock);
            lock
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_busy_key_does_not_block_others() {
        let all = KeyedLocks::default();
        let turn = all.lock_for("shop").lock_owned().await;
        assert!(all.lock_for("shop").try_lock().is_err());
        for number in 0..4096 {
            assert!(all.lock_for(number).try_lock().is_ok());
        }
        drop(turn);
        assert!(all.lock_for("shop").try_lock().is_ok());
        assert!(all.by_hash.lock().capacity() < 64, "unused locks are removed");
    }
}
