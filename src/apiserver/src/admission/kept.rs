//! What admission makes of stored objects that configure it: policies compiled, webhooks ready to be asked. Requests find it as it
//! is, and only a change of an object has that one made anew, so that the others keep what they have, connections among it.

use std::sync::{Arc, Mutex, PoisonError};

use objects::status::Status;
use storage::Revision;

use crate::{state::State, stored::cache::Entry};

/// What is made of the objects of one kind.
pub(crate) struct Kept<T> {
    prefix: &'static str,
    known: Mutex<Known<T>>,
}

/// A stored object, and what was made of it.
type Made<T> = (Arc<Entry>, Vec<Arc<T>>);

struct Known<T> {
    /// That of the cache which this shows; `None` before the first look.
    revision: Option<Revision>,
    made: Vec<Made<T>>,
    all: Arc<[Arc<T>]>,
}

impl<T> Default for Known<T> {
    fn default() -> Known<T> {
        Known { revision: None, made: Vec::new(), all: Arc::default() }
    }
}

impl<T> Kept<T> {
    pub(super) fn new(prefix: &'static str) -> Kept<T> {
        Kept { prefix, known: Mutex::default() }
    }

    /// All that there is now, in the order of the objects' names.
    pub(super) fn made_by(&self, state: &State, make: impl Fn(&Entry) -> Vec<T>) -> Result<Arc<[Arc<T>]>, Status> {
        let cache = state.hub.kind(self.prefix)?;
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if known.revision != Some(cache.revision()) {
            let listing = cache.list("", |entry| !entry.lost);
            known.take_in(listing.entries, make);
            known.revision = Some(listing.revision);
        }
        Ok(known.all.clone())
    }
}

impl<T> Known<T> {
    /// Makes what `entries` need that were not there before. Both come in the order of their names.
    fn take_in(&mut self, entries: Vec<Arc<Entry>>, make: impl Fn(&Entry) -> Vec<T>) {
        let mut before = std::mem::take(&mut self.made).into_iter().peekable();
        let made = entries.into_iter().map(|entry| {
            while before.next_if(|(known, _)| known.key < entry.key).is_some() {}
            let same = before.next_if(|(known, _)| Arc::ptr_eq(known, &entry));
            same.unwrap_or_else(|| {
                let made = make(&entry).into_iter().map(Arc::new).collect();
                (entry, made)
            })
        });
        self.made = made.collect();
        self.all = self.made.iter().flat_map(|(_, made)| made.iter().cloned()).collect();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use storage::KeyValue;

    use super::*;
    use crate::stored::{
        cache::{KindCache, Projector},
        encryption::Encryption,
    };

    #[test]
    fn only_what_has_changed_is_made_anew() {
        let cache = KindCache::new(Projector::default(), Arc::new(Encryption::none()));
        let entry = |key: &str| {
            let value = Bytes::from_static(br#"{"apiVersion":"v1","kind":"K","metadata":{}}"#);
            cache.entry(
                key,
                &KeyValue { key: Bytes::new(), value, create_revision: 1, mod_revision: 1, version: 1, lease: 0 },
            )
        };
        let make = |entry: &Entry| match entry.name() {
            "empty" => Vec::new(),
            name => vec![format!("{name}/1"), format!("{name}/2")],
        };
        let names = |known: &Known<String>| known.all.iter().map(|one| one.to_string()).collect::<Vec<_>>();
        let mut known = Known::default();
        let (b, d) = (entry("b"), entry("d"));
        known.take_in(vec![entry("a"), b.clone(), entry("c"), d.clone(), entry("empty")], make);
        let before = known.all.clone();
        assert_eq!(names(&known), ["a/1", "a/2", "b/1", "b/2", "c/1", "c/2", "d/1", "d/2"]);
        // One is gone, one is new, one has changed.
        known.take_in(vec![entry("aa"), b, entry("c"), d], make);
        assert_eq!(names(&known), ["aa/1", "aa/2", "b/1", "b/2", "c/1", "c/2", "d/1", "d/2"]);
        let is_same: Vec<bool> =
            known.all.iter().zip(before.iter()).map(|(now, then)| Arc::ptr_eq(now, then)).collect();
        assert_eq!(is_same, [false, false, true, true, false, false, true, true]);
    }
}
