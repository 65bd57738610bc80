//! How much is under way at once for somebody: whoever is slow holds no more than his part of what all share.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// By the hashes of those for whom something is under way.
#[derive(Default)]
pub(crate) struct Queues(Mutex<HashMap<u64, u32>>);

/// Something under way, until it is dropped.
pub(crate) struct Ticket {
    queues: Arc<Queues>,
    key: u64,
}

impl Queues {
    fn all(&self) -> MutexGuard<'_, HashMap<u64, u32>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None`: there is as much as may be.
    pub(crate) fn enter(self: &Arc<Self>, who: impl Hash, most: u32) -> Option<Ticket> {
        let mut hasher = DefaultHasher::new();
        who.hash(&mut hasher);
        let key = hasher.finish();
        let mut all = self.all();
        let count = all.get(&key).copied().unwrap_or_default();
        if count >= most {
            return None;
        }
        all.insert(key, count + 1);
        Some(Ticket { queues: Arc::clone(self), key })
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut all = self.queues.all();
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
    fn everybody_has_a_part() {
        let queues = Arc::new(Queues::default());
        let (one, _two) = (queues.enter("anna", 2), queues.enter("anna", 2));
        assert!(queues.enter("anna", 2).is_none() && queues.enter("bert", 2).is_some());
        drop(one);
        assert!(queues.enter("anna", 2).is_some());
        assert_eq!(queues.all().len(), 1, "who has nothing under way is forgotten");
    }
}
