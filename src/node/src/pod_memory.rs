//! Limits the memory that rk holds on behalf of pods: the ConfigMaps and Secrets that they refer to, the files of their
//! memory-backed volumes, and their containers' environments. No limit of a pod covers it, and a small pod spec can
//! repeat a large value many times.
//!
//! As with the storage quota, a namespace can hold three times the memory that remains free. An item that does not
//! grow is never refused, so running pods keep what they have.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// The budget is the node's memory divided by this.
const MEMORY_DIVISOR: u64 = 8;
const MAX_HELD_PER_FREE: usize = 3;
/// Every namespace can hold this much, which is enough for the service account tokens of many pods.
const GUARANTEED_BYTES: usize = 2 << 20;

#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "namespace {namespace} would need {} MiB of this node's memory for ConfigMaps, Secrets, memory-backed volumes and \
     environment variables, which exceeds its share of {} MiB: make them smaller, or run fewer of its pods on this node",
    .needed >> 20,
    .share >> 20
)]
pub(crate) struct PodMemoryError {
    namespace: String,
    needed: usize,
    share: usize,
}

#[derive(Clone)]
pub(crate) struct PodMemory(Arc<Mutex<Usage>>);

struct Usage {
    limit: usize,
    total: usize,
    namespaces: HashMap<String, usize>,
}

/// The memory of one item, which is released on drop.
pub(crate) struct Reservation {
    memory: PodMemory,
    namespace: String,
    bytes: usize,
}

impl PodMemory {
    pub(crate) fn new(node_memory: u64) -> Self {
        let limit = usize::try_from(node_memory / MEMORY_DIVISOR).unwrap_or(usize::MAX);
        Self(Arc::new(Mutex::new(Usage { limit, total: 0, namespaces: HashMap::new() })))
    }

    /// An empty reservation.
    pub(crate) fn reservation(&self, namespace: &str) -> Reservation {
        Reservation { memory: self.clone(), namespace: namespace.to_owned(), bytes: 0 }
    }
}

impl Usage {
    fn held_by(&self, namespace: &str) -> usize {
        self.namespaces.get(namespace).copied().unwrap_or(0)
    }

    fn replace(&mut self, namespace: &str, old: usize, new: usize) {
        self.total = self.total - old + new;
        match self.held_by(namespace) - old + new {
            0 => self.namespaces.remove(namespace),
            held => self.namespaces.insert(namespace.to_owned(), held),
        };
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the size, unless the namespace would exceed its share.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), PodMemoryError> {
        let mut usage = self.memory.0.lock();
        let held = usage.held_by(&self.namespace);
        let left_by_others = usage.limit.saturating_sub(usage.total - held);
        let share = (left_by_others / (MAX_HELD_PER_FREE + 1) * MAX_HELD_PER_FREE).max(GUARANTEED_BYTES);
        let needed = held - self.bytes + bytes;
        if bytes > self.bytes && needed > share {
            return Err(PodMemoryError { namespace: self.namespace.clone(), needed, share });
        }

        usage.replace(&self.namespace, self.bytes, bytes);
        self.bytes = bytes;
        Ok(())
    }

    /// Records memory that is in use already.
    pub(crate) fn adopt(&mut self, bytes: usize) {
        self.memory.0.lock().replace(&self.namespace, self.bytes, bytes);
        self.bytes = bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.adopt(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_namespace_leaves_memory_for_others() {
        let memory = PodMemory::new(1 << 30);
        let fill = |namespace| {
            let one_mebibyte = || {
                let mut reservation = memory.reservation(namespace);
                reservation.resize(1 << 20).ok().map(|()| reservation)
            };
            Vec::from_iter(std::iter::from_fn(one_mebibyte))
        };
        let mut all = ["a", "b", "c", "d", "e"].map(fill);
        assert_eq!(all.each_ref().map(Vec::len), [96, 24, 6, 2, 2]);
        all[0][0].resize(1 << 20).expect("an item can keep its size");
        assert!(all[0][0].resize(2 << 20).unwrap_err().to_string().contains("namespace a would need 97 MiB"));

        drop(all);
        assert!(memory.0.lock().namespaces.is_empty());
        assert_eq!(fill("e").len(), 96);
    }
}
