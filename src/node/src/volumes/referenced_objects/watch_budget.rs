//! Divides the node's single-object watches among namespaces, so that no namespace can take all of them.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// A namespace may hold at most this multiple of the free watches: four fifths of all if it is alone.
const MAX_TAKEN_PER_FREE: usize = 4;

#[derive(Clone)]
pub(super) struct WatchBudget(Arc<Mutex<Counts>>);

struct Counts {
    free: usize,
    taken: HashMap<String, usize>,
}

/// The permit for one watch, released on drop.
pub(super) struct WatchPermit {
    budget: WatchBudget,
    namespace: String,
}

impl WatchBudget {
    pub(super) fn new(count: usize) -> Self {
        Self(Arc::new(Mutex::new(Counts { free: count, taken: HashMap::new() })))
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock()
    }

    pub(super) fn try_acquire(&self, namespace: &str) -> Option<WatchPermit> {
        let mut counts = self.counts();
        if counts.taken.get(namespace).copied().unwrap_or(0) >= counts.free * MAX_TAKEN_PER_FREE {
            return None;
        }
        counts.free -= 1;
        *counts.taken.entry(namespace.to_owned()).or_default() += 1;
        Some(WatchPermit { budget: self.clone(), namespace: namespace.to_owned() })
    }
}

impl Drop for WatchPermit {
    fn drop(&mut self) {
        let mut counts = self.budget.counts();
        counts.free += 1;
        match counts.taken.get_mut(&self.namespace) {
            Some(taken) if *taken > 1 => *taken -= 1,
            _ => drop(counts.taken.remove(&self.namespace)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_namespace_leaves_watches_for_others() {
        let watches = WatchBudget::new(500);
        let all = |namespace| std::iter::from_fn(|| watches.try_acquire(namespace)).collect::<Vec<_>>();
        let (first, second) = (all("first"), all("second"));
        assert_eq!((first.len(), second.len()), (400, 80));
        drop((first, second));
        assert!(watches.counts().taken.is_empty());
        assert_eq!(all("first").len(), 400);
    }
}
