//! State that a controller keeps between the syncs of a key, with the names of the inputs that changed since. A sync
//! reads only those inputs from the informers. Without a state, it reads all of them.
//!
//! Invariant: an event handler marks a change before it enqueues the key. It marks every change, even one that needs no
//! sync, because changes are coalesced and a sync may have read a state that is never delivered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::ObjectKey;
use parking_lot::{Mutex, MutexGuard};

/// After more changes without a sync, the next sync reads all inputs. This bounds the memory of a key that needs no sync.
const MAX_CHANGED: usize = 1024;

struct Entry<S> {
    /// `None` during a sync, and after a sync that did not commit.
    state: Option<S>,
    /// `None` after more than [`MAX_CHANGED`] changes.
    changed: Option<BTreeSet<String>>,
}

impl<S> Entry<S> {
    fn mark(&mut self, input: &str) {
        if let Some(changed) = &mut self.changed {
            changed.insert(input.to_owned());
        }
        self.changed.take_if(|changed| changed.len() > MAX_CHANGED);
    }
}

/// Cheap to clone; all clones share the states.
pub(crate) struct Incremental<S>(Arc<Mutex<BTreeMap<ObjectKey, Entry<S>>>>);

impl<S> Clone for Incremental<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S> Incremental<S> {
    pub(crate) fn new() -> Self {
        Self(Arc::default())
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<ObjectKey, Entry<S>>> {
        self.0.lock()
    }

    /// Takes the key's state and its changed inputs. Call it before reading any input.
    pub(crate) fn begin(&self, key: &ObjectKey) -> Option<(S, BTreeSet<String>)> {
        let Entry { state, changed } =
            self.entries().insert(key.clone(), Entry { state: None, changed: Some(BTreeSet::new()) })?;
        state.zip(changed)
    }

    /// Stores the state, unless the key was forgotten since [`Self::begin`].
    pub(crate) fn commit(&self, key: &ObjectKey, state: S) {
        if let Some(entry) = self.entries().get_mut(key) {
            entry.state = Some(state);
        }
    }

    /// Drops the state, so that the next sync reads all inputs.
    pub(crate) fn forget(&self, key: &ObjectKey) {
        self.entries().remove(key);
    }

    pub(crate) fn mark(&self, key: &ObjectKey, input: &str) {
        if let Some(entry) = self.entries().get_mut(key) {
            entry.mark(input);
        }
    }

    /// Marks the input for all keys in `namespace`.
    pub(crate) fn mark_in(&self, namespace: &str, input: &str) {
        let mut entries = self.entries();
        if entries.is_empty() {
            return;
        }
        let from = ObjectKey::new(namespace, "");
        for (_, entry) in entries.range_mut(from..).take_while(|(key, _)| key.namespace == namespace) {
            entry.mark(input);
        }
    }

    /// Marks the input for all keys.
    pub(crate) fn mark_all(&self, input: &str) {
        for entry in self.entries().values_mut() {
            entry.mark(input);
        }
    }
}

/// A seeded generator for property tests. It returns a number below its argument.
#[cfg(test)]
pub(crate) fn random(mut seed: u64) -> impl FnMut(usize) -> usize {
    move |bound| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(seed >> 33).unwrap() % bound
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_changes_during_a_sync_and_drops_a_forgotten_state() {
        let (states, key) = (Incremental::<u8>::new(), ObjectKey::new("ns", "a"));
        assert_eq!(states.begin(&key), None);
        states.mark_in("ns", "ours");
        states.mark_in("n", "foreign");
        states.commit(&key, 1);
        assert_eq!(states.begin(&key), Some((1, BTreeSet::from(["ours".to_owned()]))));
        states.forget(&key);
        states.commit(&key, 2);
        assert_eq!(states.begin(&key), None);
    }

    #[test]
    fn too_many_changes_need_a_full_sync() {
        let (states, key) = (Incremental::<u8>::new(), ObjectKey::new("ns", "a"));
        assert_eq!(states.begin(&key), None);
        for (changes, expected) in [(MAX_CHANGED, Some(MAX_CHANGED)), (MAX_CHANGED + 2, None), (1, Some(1))] {
            (0..changes).for_each(|number| states.mark_all(&number.to_string()));
            states.commit(&key, 1);
            assert_eq!(states.begin(&key).map(|(_, changed)| changed.len()), expected);
        }
    }
}
