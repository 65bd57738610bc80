//! The watches that a node has for single objects, shared out among namespaces: none gets so many that the next one finds none.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A namespace has at most so many times what is free: four fifths where it is alone.
const SHARE: usize = 4;

#[derive(Clone)]
pub(super) struct Watches(Arc<Mutex<Counts>>);

struct Counts {
    free: usize,
    taken: HashMap<String, usize>,
}

/// The right to one watch, until it is dropped.
pub(super) struct Watch {
    from: Watches,
    namespace: String,
}

impl Watches {
    pub(super) fn new(count: usize) -> Self {
        Self(Arc::new(Mutex::new(Counts { free: count, taken: HashMap::new() })))
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn take(&self, namespace: &str) -> Option<Watch> {
        let mut counts = self.counts();
        if counts.taken.get(namespace).copied().unwrap_or(0) >= counts.free * SHARE {
            return None;
        }
        counts.free -= 1;
        *counts.taken.entry(namespace.to_owned()).or_default() += 1;
        Some(Watch { from: self.clone(), namespace: namespace.to_owned() })
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut counts = self.from.counts();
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
    fn who_takes_all_that_he_gets_leaves_some_for_the_next() {
        let watches = Watches::new(500);
        let all = |namespace| std::iter::from_fn(|| watches.take(namespace)).collect::<Vec<_>>();
        let (first, second) = (all("first"), all("second"));
        assert_eq!((first.len(), second.len()), (400, 80));
        drop((first, second));
        assert!(watches.counts().taken.is_empty());
        assert_eq!(all("first").len(), 400);
    }
}
