//! A queue that is fair between namespaces. Namespaces are served round-robin and none can occupy all workers, so many
//! or slow objects in one namespace cannot starve the others. Cluster-scoped keys may use all workers.

use std::collections::{HashMap, VecDeque};

use client::ObjectKey;

/// Out of a controller's eight workers.
const MAX_WORKERS_PER_NAMESPACE: usize = 6;

#[derive(Default)]
pub(crate) struct FairQueue {
    waiting: HashMap<String, VecDeque<ObjectKey>>,
    /// Namespaces with waiting keys, in round-robin order.
    turns: VecDeque<String>,
    /// How many workers each namespace has.
    busy: HashMap<String, usize>,
    count: usize,
}

impl FairQueue {
    pub(crate) fn push(&mut self, key: ObjectKey) {
        let line = self.waiting.entry(key.namespace.clone()).or_default();
        if line.is_empty() {
            self.turns.push_back(key.namespace.clone());
        }
        line.push_back(key);
        self.count += 1;
    }

    /// Returns the next key, which occupies a worker until [`FairQueue::done`].
    pub(crate) fn take(&mut self) -> Option<ObjectKey> {
        let has_capacity = |namespace: &String| {
            namespace.is_empty() || self.busy.get(namespace).is_none_or(|workers| *workers < MAX_WORKERS_PER_NAMESPACE)
        };
        let place = self.turns.iter().position(has_capacity)?;
        let namespace = self.turns.remove(place)?;
        let line = self.waiting.get_mut(&namespace)?;
        let key = line.pop_front()?;
        self.count -= 1;
        *self.busy.entry(namespace.clone()).or_default() += 1;
        if line.is_empty() {
            self.waiting.remove(&namespace);
        } else {
            self.turns.push_back(namespace);
        }
        Some(key)
    }

    pub(crate) fn done(&mut self, key: &ObjectKey) {
        let Some(workers) = self.busy.get_mut(&key.namespace) else { return };
        *workers -= 1;
        if *workers == 0 {
            self.busy.remove(&key.namespace);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(queue: &mut FairQueue, count: usize) -> Vec<String> {
        std::iter::from_fn(|| queue.take()).take(count).map(|key| key.to_string()).collect()
    }

    #[test]
    fn namespaces_take_turns() {
        let mut queue = FairQueue::default();
        (0..1_000).for_each(|n| queue.push(ObjectKey::new("many", n.to_string())));
        queue.push(ObjectKey::new("few", "a"));
        assert_eq!(names(&mut queue, 3), ["many/0", "few/a", "many/1"]);
        assert_eq!(queue.len(), 998);
    }

    #[test]
    fn one_namespace_never_has_all_workers() {
        let mut queue = FairQueue::default();
        (0..20).for_each(|n| queue.push(ObjectKey::new("slow", n.to_string())));
        assert_eq!(names(&mut queue, 20).len(), MAX_WORKERS_PER_NAMESPACE);
        queue.push(ObjectKey::new("other", "a"));
        (0..10).for_each(|n| queue.push(ObjectKey::cluster(n.to_string())));
        assert_eq!(names(&mut queue, 20).len(), 11);
        queue.done(&ObjectKey::new("slow", "3"));
        assert_eq!(names(&mut queue, 20), ["slow/6"]);
    }
}
