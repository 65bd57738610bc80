//! The informers' offline cache: objects persisted by an [`ObjectCacheBackend`] in an earlier run, served while no API
//! server has responded since startup.
//!
//! The reflector writes every stored object to the cache and reads the cache once, when the servers are unreachable. A
//! timeout decides that, because requests wait for a connection indefinitely. The first list from a server replaces the
//! cached objects.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;

use super::event::Event;
use crate::api::{Header, Page};
use crate::key::ObjectKey;

/// The servers count as unreachable after this long without any response. This tolerates a server that boots slightly
/// later than this node.
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(5);

/// Persists objects across restarts. A collection is identified by its path and selectors. Only the `recall` methods
/// and `wipe` may block on disk I/O.
pub trait ObjectCacheBackend: Send + Sync {
    /// The encoded objects of a collection, or `None` if it was never cached.
    fn recall(&self, collection: &str) -> Option<Vec<Vec<u8>>>;

    fn recall_one(&self, collection: &str, key: &ObjectKey) -> Option<Vec<u8>>;

    fn keep(&self, collection: &str, key: &ObjectKey, object: &[u8]);

    fn forget(&self, collection: &str, key: &ObjectKey);

    /// Records that the collection consists of exactly these keys.
    fn complete(&self, collection: &str, keys: &BTreeSet<ObjectKey>);

    /// Drops all namespaced collections except these.
    fn retain(&self, collections: &BTreeSet<String>);

    /// Deletes everything and disables further caching.
    fn wipe(&self);

    /// Resolves when the backend has lost or dropped objects after this call. The caller must then write its whole
    /// collection again.
    fn refill_requested(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
}

/// When an API server last responded.
#[derive(Clone, Copy, Debug)]
struct Reachability {
    last_response: Instant,
    silent: bool,
}

/// A cache backend and the reachability of the API servers. Cheap to clone.
#[derive(Clone)]
pub struct OfflineCache {
    keeper: Arc<dyn ObjectCacheBackend>,
    servers: watch::Sender<Reachability>,
}

impl fmt::Debug for OfflineCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kept").field("servers", &*self.servers.borrow()).finish_non_exhaustive()
    }
}

impl OfflineCache {
    /// Starts the offline timeout.
    pub fn new(keeper: Arc<dyn ObjectCacheBackend>) -> Self {
        Self { keeper, servers: watch::Sender::new(Reachability { last_response: Instant::now(), silent: false }) }
    }

    pub fn keeper(&self) -> &Arc<dyn ObjectCacheBackend> {
        &self.keeper
    }

    /// Records a response. The next request will not be sent for `delay`.
    fn record_response(&self, delay: Duration) {
        self.servers.send_if_modified(|servers| {
            servers.last_response = servers.last_response.max(Instant::now() + delay);
            std::mem::take(&mut servers.silent)
        });
    }

    /// Waits until no server has responded for the offline timeout, to this caller or to any other.
    async fn wait_until_offline(&self) {
        let own = Instant::now() + OFFLINE_TIMEOUT;
        let mut servers = self.servers.subscribe();
        loop {
            let Reachability { last_response, silent } = *servers.borrow_and_update();
            if silent {
                return;
            }
            tokio::select! {
                () = tokio::time::sleep_until(own.max(last_response + OFFLINE_TIMEOUT)) => {}
                Ok(()) = servers.changed() => continue,
            }
            self.servers.send_if_modified(|servers| {
                servers.silent |= servers.last_response.elapsed() >= OFFLINE_TIMEOUT;
                servers.silent
            });
        }
    }
}

/// The cached copy of one informer's collection.
pub(super) struct CachedCollection {
    kept: OfflineCache,
    name: String,
}

impl CachedCollection {
    pub(super) fn new(kept: OfflineCache, name: String) -> Self {
        Self { kept, name }
    }

    /// Caches the objects of a list page and adds their keys to `listed`.
    pub(super) fn page(&self, page: &[u8], listed: &mut BTreeSet<ObjectKey>) -> kube::Result<()> {
        self.record_response(Duration::ZERO);
        for item in Page::parse(page)?.items() {
            let key = Header::parse(item)?.key();
            self.kept.keeper.keep(&self.name, &key, item);
            listed.insert(key);
        }
        Ok(())
    }

    pub(super) fn complete(&self, listed: &BTreeSet<ObjectKey>) {
        self.kept.keeper.complete(&self.name, listed);
    }

    pub(super) fn apply(&self, events: &[Event<'_>]) {
        if events.iter().any(|event| matches!(event, Event::Present(_) | Event::Deleted(_))) {
            self.record_response(Duration::ZERO);
        }
        for event in events {
            match event {
                Event::Present(object) => self.kept.keeper.keep(&self.name, &object.key, object.json),
                Event::Deleted(object) => self.kept.keeper.forget(&self.name, &object.key),
                Event::Bookmark(_) | Event::Error(_) => {}
            }
        }
    }

    /// Records a response. The next request will not be sent for `delay`.
    pub(super) fn record_response(&self, delay: Duration) {
        self.kept.record_response(delay);
    }

    pub(super) async fn wait_until_offline(&self) {
        self.kept.wait_until_offline().await;
    }

    pub(super) fn refill_requested(&self) -> BoxFuture<'static, ()> {
        self.kept.keeper.refill_requested()
    }

    /// Loads the objects cached by an earlier run.
    pub(super) async fn recall(&self) -> Option<Vec<Vec<u8>>> {
        let (keeper, name) = (self.kept.keeper.clone(), self.name.clone());
        tokio::task::spawn_blocking(move || keeper.recall(&name)).await.ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use std::collections::BTreeMap;

    use futures::FutureExt;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::api::ObjectMeta;

    use super::*;
    use crate::testing::FakeApi;
    use crate::{Change, Informers};

    /// By collection and key.
    #[derive(Default)]
    struct Memory(Mutex<BTreeMap<String, BTreeMap<ObjectKey, Vec<u8>>>>);

    impl ObjectCacheBackend for Memory {
        fn recall(&self, collection: &str) -> Option<Vec<Vec<u8>>> {
            self.0.lock().get(collection).map(|objects| objects.values().cloned().collect())
        }

        fn recall_one(&self, collection: &str, key: &ObjectKey) -> Option<Vec<u8>> {
            self.0.lock().get(collection)?.get(key).cloned()
        }

        fn keep(&self, collection: &str, key: &ObjectKey, object: &[u8]) {
            let mut all = self.0.lock();
            all.entry(collection.to_owned()).or_default().insert(key.clone(), object.to_vec());
        }

        fn forget(&self, collection: &str, key: &ObjectKey) {
            self.0.lock().entry(collection.to_owned()).or_default().remove(key);
        }

        fn complete(&self, collection: &str, keys: &BTreeSet<ObjectKey>) {
            self.0.lock().entry(collection.to_owned()).or_default().retain(|key, _| keys.contains(key));
        }

        fn retain(&self, collections: &BTreeSet<String>) {
            self.0.lock().retain(|name, _| collections.contains(name));
        }

        fn wipe(&self) {
            self.0.lock().clear();
        }
    }

    fn config_map(name: &str) -> ConfigMap {
        let metadata = ObjectMeta { name: Some(name.into()), namespace: Some("ns".into()), ..ObjectMeta::default() };
        ConfigMap { metadata, ..ConfigMap::default() }
    }

    /// The cache left by an earlier run, with the objects `stays` and `goes`.
    async fn cache_from_previous_run(fake: &FakeApi) -> Arc<Memory> {
        let memory = Arc::new(Memory::default());
        let informers = Informers::with_offline_cache(fake.client(), Some(OfflineCache::new(memory.clone())));
        fake.put(&config_map("stays")).unwrap();
        fake.put(&config_map("former")).unwrap();
        let informer = informers.of::<ConfigMap>();
        informer.synced_from_server().await;
        fake.put(&config_map("goes")).unwrap();
        assert!(informer.until("ns", "goes", |_| true).await);
        fake.delete::<ConfigMap>("ns", "former").unwrap();
        let mut changes = informer.subscribe();
        while informer.get("ns", "former").is_some() {
            changes.next().await;
        }
        informers.shutdown().await;
        memory
    }

    #[tokio::test(start_paused = true)]
    async fn serves_cached_objects_until_a_server_responds() {
        let fake = FakeApi::new();
        let memory = cache_from_previous_run(&fake).await;
        fake.silence(true);
        let informers = Informers::with_offline_cache(fake.client(), Some(OfflineCache::new(memory)));
        let informer = informers.of::<ConfigMap>();
        let began = Instant::now();
        informer.synced().await;
        assert!(began.elapsed() >= OFFLINE_TIMEOUT, "servers have their time");
        assert!(!informer.is_synced_from_server());
        let names: Vec<_> = informer.list().iter().filter_map(|map| map.metadata.name.clone()).collect();
        assert_eq!(names, ["goes", "stays"]);
        let mut changes = informer.subscribe();
        assert!(matches!(changes.next().await, Some(Change::Added(_))));
        assert!(matches!(changes.next().await, Some(Change::Added(_))));
        fake.delete::<ConfigMap>("ns", "goes").unwrap();
        fake.silence(false);
        assert!(
            matches!(changes.next().await, Some(Change::Deleted(map)) if map.metadata.name.as_deref() == Some("goes"))
        );
        informer.synced_from_server().await;
        assert!(changes.next().now_or_never().is_none(), "what is unchanged is no news");
    }

    #[tokio::test(start_paused = true)]
    async fn error_response_does_not_count_as_offline() {
        let fake = FakeApi::new();
        let memory = cache_from_previous_run(&fake).await;
        for _ in 0..8 {
            fake.fail_once("GET", "configmaps", crate::testing::Failure::new(403, "Forbidden", "not yours"));
        }
        let informers = Informers::with_offline_cache(fake.client(), Some(OfflineCache::new(memory)));
        let informer = informers.of::<ConfigMap>();
        informer.synced().await;
        assert!(informer.is_synced_from_server());
    }
}
