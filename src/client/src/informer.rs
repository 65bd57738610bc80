//! One kind's informer: a reflector task (`reflect`) that is the only writer of a store (`store`), and any
//! number of readers and subscribers (`subscription`).

mod batching;
mod compact;
mod counter;
mod encoded;
mod event;
mod feed;
mod index;
mod list_watch;
mod object;
mod offline_cache;
mod reflector;
mod store;
mod subscription;
mod writer;

pub use crate::compat::in_informer::*;
use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::Resource;
use kube::core::{ParseExpressionError, Selector, SelectorExt};
use objects::pods::CachedPod;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

#[doc(hidden)]
pub use self::counter::ObjectCounter;
pub use self::feed::Feed;
pub use self::index::Index;
pub use self::list_watch::{Endpoint, escape};
pub use self::offline_cache::{ObjectCacheBackend, OfflineCache};
use self::store::Store;
pub use self::subscription::{Change, Subscription};
pub(crate) use self::writer::StoreGroup;
use self::writer::StoreWriter;
use crate::key::ObjectKey;

/// The object types that an informer can cache.
pub trait Observed: Resource + Clone + DeserializeOwned + Send + Sync + 'static {}
impl<K: Resource + Clone + DeserializeOwned + Send + Sync + 'static> Observed for K {}

/// Pods by `spec.nodeName`; unassigned pods are under the empty name.
pub const BY_NODE: Index<Pod> =
    Index { name: "node", values: |pod| vec![pod.spec.as_ref().and_then(|s| s.node_name.clone()).unwrap_or_default()] };

/// A shared view of one kind. Cheap to clone.
pub struct Informer<K: Observed> {
    store: Arc<Store>,
    kind: PhantomData<fn() -> K>,
}

impl<K: Observed> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self::from_store(self.store.clone())
    }
}

impl<K: Observed> fmt::Debug for Informer<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Informer").field("objects", &self.store.len()).field("observed", &self.observed()).finish()
    }
}

impl<K: Observed> Informer<K> {
    fn from_store(store: Arc<Store>) -> Self {
        Self { store, kind: PhantomData }
    }

    /// Starts watching `endpoint` on a task of `tasks`, until `stop` is cancelled.
    pub fn start(client: &kube::Client, endpoint: Endpoint, tasks: &TaskTracker, stop: CancellationToken) -> Self {
        Self::start_with_cache(client, endpoint, tasks, stop, None)
    }

    /// Like `start`, but begins with the objects in the offline cache if no server responds.
    pub fn start_with_cache(
        client: &kube::Client,
        endpoint: Endpoint,
        tasks: &TaskTracker,
        stop: CancellationToken,
        kept: Option<OfflineCache>,
    ) -> Self {
        Self::start_in_group(client, endpoint, tasks, stop, kept, StoreGroup::default())
    }

    /// Like `start_with_cache`, but shares decoded objects with the other informers of `group`.
    pub(crate) fn start_in_group(
        client: &kube::Client,
        endpoint: Endpoint,
        tasks: &TaskTracker,
        stop: CancellationToken,
        kept: Option<OfflineCache>,
        group: StoreGroup,
    ) -> Self {
        let store = Arc::new(Store::new());
        let writer = StoreWriter::new::<K>(store.clone(), group, endpoint.is_metadata_only());
        let reflector = reflector::Reflector::new(client.clone(), endpoint, writer, kept);
        tasks.spawn(reflector.run_until(stop));
        Self::from_store(store)
    }

    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.get_key(&ObjectKey::new(namespace, name))
    }

    pub fn get_key(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.store.get(key)
    }

    /// The number of objects, in constant time.
    pub fn len(&self) -> usize {
        self.store.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// All objects, ordered by namespace and name.
    pub fn list(&self) -> Vec<Arc<K>> {
        self.store.list()
    }

    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        self.store.in_namespace(namespace)
    }

    /// Objects of `namespace` (of all namespaces when `None`) whose labels match, ordered by namespace and name.
    /// The cost follows the matches of the most selective `matchLabels` or `In` term. Without such a term, every object
    /// of the namespace is checked.
    pub fn by_label(
        &self,
        namespace: Option<&str>,
        selector: &LabelSelector,
    ) -> Result<Vec<Arc<K>>, ParseExpressionError> {
        let parsed: Selector = selector.clone().try_into()?;
        let mut objects: Vec<Arc<K>> = match self.store.label_candidates(namespace, selector) {
            Some(candidates) => candidates.into_iter().filter_map(object::typed).collect(),
            None => namespace.map_or_else(|| self.list(), |namespace| self.in_namespace(namespace)),
        };
        let no_labels = BTreeMap::new();
        objects.retain(|object| parsed.matches(object.meta().labels.as_ref().unwrap_or(&no_labels)));
        Ok(objects)
    }

    /// Objects that name `uid` in their owner references.
    pub fn by_owner(&self, uid: &str) -> Vec<Arc<K>> {
        self.store.by_owner(uid)
    }

    /// Whether any object has `uid` in its owner references.
    pub fn has_owner(&self, uid: &str) -> bool {
        self.store.has_owner(uid)
    }

    /// Returns the objects that `index` maps to `value`. The index is built on first use and maintained from then on.
    pub fn by_index(&self, index: &Index<K>, value: &str) -> Vec<Arc<K>> {
        self.store.by_index(index, value)
    }

    /// The number of objects that [`Self::by_index`] would return, in constant time once the index is built.
    pub fn count_by_index(&self, index: &Index<K>, value: &str) -> usize {
        self.store.count_by_index(index, value)
    }

    /// Every object as `Added`, then every change. A slow subscriber sees the changes of one key coalesced, and
    /// never misses its last state.
    pub fn subscribe(&self) -> Subscription<K> {
        Subscription::new(self.store.subscribe())
    }

    /// Notifies `wake` after every change, until the returned handle is dropped.
    pub fn notify_on_change(&self, wake: &Arc<Notify>) -> AbortOnDropHandle<()> {
        self.store.notify_on_change(wake)
    }

    /// Waits until the object exists and satisfies `holds`. Returns false if the informer stops first.
    pub async fn until(&self, namespace: &str, name: &str, holds: impl Fn(&K) -> bool) -> bool {
        let mut changes = self.subscribe();
        loop {
            if self.get(namespace, name).is_some_and(|object| holds(&object)) {
                return true;
            }
            if changes.next().await.is_none() {
                return false;
            }
        }
    }

    /// Waits for the initial list, from a server or from the offline cache.
    pub async fn synced(&self) {
        self.store.synced().await;
    }

    /// Waits until the store contains the first list from an API server.
    pub async fn synced_from_server(&self) {
        self.store.synced_from_server().await;
    }

    /// Whether the objects come from a server and not from the offline cache.
    pub fn is_synced_from_server(&self) -> bool {
        self.store.is_synced_from_server()
    }

    pub fn is_synced(&self) -> bool {
        self.store.is_synced()
    }

    /// The newest revision the store has seen. A component that wrote at revision R reads its own write here once
    /// `observed() >= R`.
    pub fn observed(&self) -> u64 {
        self.store.observed()
    }
}

impl Informer<Pod> {
    /// The pods bound to a node.
    pub fn on_node(&self, node: &str) -> Vec<Arc<Pod>> {
        self.by_index(&BY_NODE, node)
    }
}

impl Informer<CachedPod> {
    /// The pods bound to a node. Unassigned pods are under the empty name.
    #[doc(hidden)]
    pub fn bound_to(&self, node: &str) -> Vec<Arc<CachedPod>> {
        let values = |pod: &CachedPod| vec![pod.spec.as_ref().and_then(|s| s.node_name.clone()).unwrap_or_default()];
        self.by_index(&Index { name: BY_NODE.name, values }, node)
    }
}
