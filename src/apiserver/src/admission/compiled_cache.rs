//! A cache of compiled admission configuration, such as policies and webhooks. Only an object that changed is compiled
//! again, so the others keep their state, including open connections.

use std::sync::Arc;

use objects::status::Status;
use parking_lot::Mutex;
use storage::Revision;

use crate::{persistence::cache::CacheEntry, state::ServerState};

/// The compiled form of all objects of one kind.
pub(crate) struct CompiledCache<T> {
    prefix: &'static str,
    state: Mutex<CacheState<T>>,
}

/// A stored object and its compiled form.
type CompiledEntry<T> = (Arc<CacheEntry>, Vec<Arc<T>>);

struct CacheState<T> {
    /// The watch cache revision that this reflects; `None` before the first use.
    revision: Option<Revision>,
    compiled: Vec<CompiledEntry<T>>,
    all: Arc<[Arc<T>]>,
}

impl<T> Default for CacheState<T> {
    fn default() -> CacheState<T> {
        CacheState { revision: None, compiled: Vec::new(), all: Arc::default() }
    }
}

impl<T> CompiledCache<T> {
    pub(super) fn new(prefix: &'static str) -> CompiledCache<T> {
        CompiledCache { prefix, state: Mutex::default() }
    }

    /// The current compiled objects, sorted by name.
    pub(super) fn get_with(
        &self,
        state: &ServerState,
        compile: impl Fn(&CacheEntry) -> Vec<T>,
    ) -> Result<Arc<[Arc<T>]>, Status> {
        let cache = state.watch_cache.kind(self.prefix)?;
        let mut known = self.state.lock();
        if known.revision != Some(cache.revision()) {
            let listing = cache.list("", |entry| !entry.undecryptable);
            known.update(listing.entries, compile);
            known.revision = Some(listing.revision);
        }
        Ok(known.all.clone())
    }
}

impl<T> CacheState<T> {
    /// Compiles the entries that are new or changed. Both lists are sorted by name.
    fn update(&mut self, entries: Vec<Arc<CacheEntry>>, compile: impl Fn(&CacheEntry) -> Vec<T>) {
        let mut before = std::mem::take(&mut self.compiled).into_iter().peekable();
        let compiled = entries.into_iter().map(|entry| {
            while before.next_if(|(known, _)| known.key < entry.key).is_some() {}
            let same = before.next_if(|(known, _)| Arc::ptr_eq(known, &entry));
            same.unwrap_or_else(|| {
                let compiled = compile(&entry).into_iter().map(Arc::new).collect();
                (entry, compiled)
            })
        });
        self.compiled = compiled.collect();
        self.all = self.compiled.iter().flat_map(|(_, compiled)| compiled.iter().cloned()).collect();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use storage::KeyValue;

    use super::*;
    use crate::persistence::{
        cache::{KindCache, Projector},
        encryption::Encryption,
    };

    #[test]
    fn recompiles_only_changed_objects() {
        let cache = KindCache::new(Projector::default(), Arc::new(Encryption::none()));
        let entry = |key: &str| {
            let value = Bytes::from_static(br#"{"apiVersion":"v1","kind":"K","metadata":{}}"#);
            cache.entry(
                key,
                &KeyValue { key: Bytes::new(), value, create_revision: 1, mod_revision: 1, version: 1, lease: 0 },
            )
        };
        let compile = |entry: &CacheEntry| match entry.name() {
            "empty" => Vec::new(),
            name => vec![format!("{name}/1"), format!("{name}/2")],
        };
        let names = |known: &CacheState<String>| known.all.iter().map(|one| one.to_string()).collect::<Vec<_>>();
        let mut known = CacheState::default();
        let (b, d) = (entry("b"), entry("d"));
        known.update(vec![entry("a"), b.clone(), entry("c"), d.clone(), entry("empty")], compile);
        let before = known.all.clone();
        assert_eq!(names(&known), ["a/1", "a/2", "b/1", "b/2", "c/1", "c/2", "d/1", "d/2"]);
        // One entry is deleted, one is added and one is modified.
        known.update(vec![entry("aa"), b, entry("c"), d], compile);
        assert_eq!(names(&known), ["aa/1", "aa/2", "b/1", "b/2", "c/1", "c/2", "d/1", "d/2"]);
        let is_same: Vec<bool> =
            known.all.iter().zip(before.iter()).map(|(now, then)| Arc::ptr_eq(now, then)).collect();
        assert_eq!(is_same, [false, false, true, true, false, false, true, true]);
    }
}
