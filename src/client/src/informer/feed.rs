//! An informer that the process itself writes to, with objects derived from other objects. Readers cannot distinguish
//! it from an informer that watches a server.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use super::store::{Store, Update};
use super::{Informer, Observed};
use crate::key::ObjectKey;

/// The writing end of a local informer. Dropping it ends all subscriptions.
pub struct Feed<K: Observed> {
    store: Arc<Store>,
    kind: PhantomData<fn() -> K>,
}

impl<K: Observed> fmt::Debug for Feed<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").field("objects", &self.store.len()).finish()
    }
}

impl<K: Observed> Feed<K> {
    /// Returns the writer and the informer that it feeds.
    #[must_use]
    pub fn open() -> (Self, Informer<K>) {
        let store = Arc::new(Store::new());
        (Self { store: store.clone(), kind: PhantomData }, Informer::from_store(store))
    }

    pub fn put(&self, object: Arc<K>) {
        self.store.apply(vec![Update::Put(object)], 0);
    }

    pub fn remove(&self, key: &ObjectKey) {
        self.store.apply(vec![Update::Delete(key)], 0);
    }

    /// Marks the informer as synced. `from_server` is false if the objects derive from the offline cache.
    pub fn complete(&self, from_server: bool) {
        self.store.complete(from_server);
    }
}

impl<K: Observed> Drop for Feed<K> {
    fn drop(&mut self) {
        self.store.close();
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;
    use crate::informer::Change;

    #[tokio::test]
    async fn readers_see_puts_removals_and_sync() {
        let (feed, informer) = Feed::<ConfigMap>::open();
        let mut map = ConfigMap::default();
        (map.metadata.namespace, map.metadata.name) = (Some("n".to_owned()), Some("a".to_owned()));
        let (map, key) = (Arc::new(map), ObjectKey::new("n", "a"));
        let mut changes = informer.subscribe();
        feed.put(map);
        assert!(!informer.is_synced() && informer.get_key(&key).is_some());
        assert!(matches!(changes.next().await, Some(Change::Added(_))));
        feed.complete(false);
        assert!(informer.is_synced() && !informer.is_synced_from_server());
        feed.complete(true);
        informer.synced_from_server().await;
        feed.remove(&key);
        assert!(matches!(changes.next().await, Some(Change::Deleted(_))));
        drop(feed);
        assert!(changes.next().await.is_none());
    }
}
