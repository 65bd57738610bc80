//! The store behind an informer. The reflector is its only writer; readers take short read locks and share
//! the objects by reference count. Locks are never held across an await.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use super::Observed;
use super::index::{Index, Keys, Postings, label_terms};
use super::object::{Shared, typed};
use super::subscription::Queue;
use crate::key::ObjectKey;

/// One change to a store.
pub(super) enum Update<'a> {
    Put(Shared),
    Delete(&'a ObjectKey),
}

/// A subscriber that only needs to know that something changed.
struct Listener(Arc<Notify>);

struct Tables {
    objects: BTreeMap<Arc<ObjectKey>, Shared>,
    indexes: HashMap<&'static str, Postings>,
    queues: Vec<Weak<Queue>>,
    listeners: Vec<Weak<Listener>>,
    closed: bool,
}

/// Where the stored objects came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SyncState {
    Unsynced,
    /// Loaded from the offline cache.
    FromCache,
    FromServer,
}

pub(super) struct Store {
    tables: RwLock<Tables>,
    observed: AtomicU64,
    sync_state: watch::Sender<SyncState>,
}

const OWNER: &str = "\0owner";
const LABEL: &str = "\0label";
const NAMESPACE_AND_LABEL: &str = "\0namespace and label";

impl Store {
    pub(super) fn new() -> Self {
        let tables = Tables {
            objects: BTreeMap::new(),
            indexes: HashMap::new(),
            queues: Vec::new(),
            listeners: Vec::new(),
            closed: false,
        };
        Self {
            tables: RwLock::new(tables),
            observed: AtomicU64::new(0),
            sync_state: watch::Sender::new(SyncState::Unsynced),
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, Tables> {
        self.tables.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Tables> {
        self.tables.write()
    }

    pub(super) fn len(&self) -> usize {
        self.read().objects.len()
    }

    pub(super) fn get<K: Observed>(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.get_shared(key).and_then(typed)
    }

    pub(super) fn get_shared(&self, key: &ObjectKey) -> Option<Shared> {
        self.read().objects.get(key).cloned()
    }

    pub(super) fn list<K: Observed>(&self) -> Vec<Arc<K>> {
        self.read().objects.values().cloned().filter_map(typed).collect()
    }

    pub(super) fn in_namespace<K: Observed>(&self, namespace: &str) -> Vec<Arc<K>> {
        let from = Bound::Included(ObjectKey::new(namespace, ""));
        let tables = self.read();
        let range = tables.objects.range::<ObjectKey, _>((from, Bound::Unbounded));
        range
            .take_while(|(key, _)| key.namespace == namespace)
            .filter_map(|(_, object)| typed(object.clone()))
            .collect()
    }

    /// Locks the tables for reading, after building the index `name` if this is its first use.
    fn read_indexed(&self, name: &'static str, new: &dyn Fn() -> Postings) -> RwLockReadGuard<'_, Tables> {
        let tables = self.read();
        if tables.indexes.contains_key(name) {
            return tables;
        }
        drop(tables);
        self.write().build(name, new());
        self.read()
    }

    pub(super) fn by_owner<K: Observed>(&self, uid: &str) -> Vec<Arc<K>> {
        self.read_indexed(OWNER, &Postings::owners).lookup(OWNER, uid)
    }

    pub(super) fn has_owner(&self, uid: &str) -> bool {
        self.read_indexed(OWNER, &Postings::owners).keys(OWNER, uid).is_some()
    }

    pub(super) fn by_index<K: Observed>(&self, index: &Index<K>, value: &str) -> Vec<Arc<K>> {
        self.read_indexed(index.name, &|| Postings::custom(index)).lookup(index.name, value)
    }

    pub(super) fn count_by_index<K: Observed>(&self, index: &Index<K>, value: &str) -> usize {
        self.read_indexed(index.name, &|| Postings::custom(index)).keys(index.name, value).map_or(0, Keys::len)
    }

    /// Returns an ordered superset of the objects that match `selector`, or `None` if no term can use an index.
    pub(super) fn label_candidates(&self, namespace: Option<&str>, selector: &LabelSelector) -> Option<Vec<Shared>> {
        let terms = label_terms(selector);
        if terms.is_empty() {
            return None;
        }
        let name = if namespace.is_some() { NAMESPACE_AND_LABEL } else { LABEL };
        let tables = self.read_indexed(name, &|| Postings::labels(namespace.is_some()));
        let keys = tables.indexes.get(name)?.label_candidates(namespace.unwrap_or_default(), &terms);
        Some(keys.into_iter().filter_map(|key| tables.objects.get(key).cloned()).collect())
    }

    pub(super) fn subscribe(&self) -> Arc<Queue> {
        let mut tables = self.write();
        let queue = Arc::new(Queue::new());
        for (key, object) in &tables.objects {
            queue.push(key, None, Some(object.clone()));
        }
        if tables.closed {
            queue.close();
        }
        tables.queues.retain(|queue| queue.strong_count() > 0);
        tables.queues.push(Arc::downgrade(&queue));
        queue
    }

    /// Notifies `wake` now if the store has objects, and after every change until the handle is dropped.
    pub(super) fn notify_on_change(&self, wake: &Arc<Notify>) -> AbortOnDropHandle<()> {
        let listener = Arc::new(Listener(wake.clone()));
        let mut tables = self.write();
        tables.listeners.retain(|listener| listener.strong_count() > 0);
        tables.listeners.push(Arc::downgrade(&listener));
        if !tables.objects.is_empty() {
            wake.notify_one();
        }
        drop(tables);
        // The task only owns the listener. The writer notifies it directly.
        AbortOnDropHandle::new(tokio::spawn(async move {
            std::future::pending::<()>().await;
            drop(listener);
        }))
    }

    /// Wakes the subscribers once for all changes of a write. The write lock is released by then, so they do not block.
    fn wake(&self) {
        let tables = self.read();
        tables.queues.iter().filter_map(Weak::upgrade).for_each(|queue| queue.wake());
        tables.listeners.iter().filter_map(Weak::upgrade).for_each(|listener| listener.0.notify_one());
    }

    pub(super) fn is_synced(&self) -> bool {
        *self.sync_state.borrow() >= SyncState::FromCache
    }

    pub(super) fn is_synced_from_server(&self) -> bool {
        *self.sync_state.borrow() == SyncState::FromServer
    }

    pub(super) async fn synced(&self) {
        self.until(SyncState::FromCache).await;
    }

    pub(super) async fn synced_from_server(&self) {
        self.until(SyncState::FromServer).await;
    }

    async fn until(&self, least: SyncState) {
        let mut known = self.sync_state.subscribe();
        match known.wait_for(|known| *known >= least).await {
            // `self` owns the sender, so the wait only ends when the condition holds.
            Ok(_) | Err(_) => {}
        }
    }

    pub(super) fn observed(&self) -> u64 {
        self.observed.load(Ordering::Acquire)
    }

    /// Applies `updates` in one step and records that everything up to `revision` is in the store.
    pub(super) fn apply(&self, updates: Vec<Update<'_>>, revision: u64) {
        let mut changed = false;
        let mut tables = self.write();
        for update in updates {
            changed |= match update {
                Update::Put(object) => tables.put(object),
                Update::Delete(key) => tables.remove(key),
            };
        }
        drop(tables);
        self.observed.fetch_max(revision, Ordering::AcqRel);
        if changed {
            self.wake();
        }
    }

    /// Marks the store as synced, from a server or from the offline cache.
    pub(super) fn complete(&self, from_server: bool) {
        self.sync_state.send_replace(if from_server { SyncState::FromServer } else { SyncState::FromCache });
    }

    /// Replaces the contents with a complete list. Objects in `unreadable` keep their stored version.
    pub(super) fn replace(&self, objects: Vec<Shared>, unreadable: Vec<ObjectKey>, revision: u64) {
        let mut tables = self.write();
        let listed: BTreeSet<ObjectKey> =
            objects.iter().map(|object| ObjectKey::named(object.head())).chain(unreadable).collect();
        let gone: Vec<Arc<ObjectKey>> =
            tables.objects.keys().filter(|key| !listed.contains::<ObjectKey>(key)).cloned().collect();
        let mut changed = false;
        for key in gone {
            changed |= tables.remove(&key);
        }
        for object in objects {
            changed |= tables.put(object);
        }
        drop(tables);
        // A cluster restored from a snapshot may have a lower revision, so always accept the list's.
        self.observed.store(revision, Ordering::Release);
        self.sync_state.send_replace(SyncState::FromServer);
        if changed {
            self.wake();
        }
    }

    /// Fills an unsynced store from the offline cache.
    pub(super) fn seed_from_offline_cache(&self, objects: Vec<Shared>) {
        let mut tables = self.write();
        let mut changed = false;
        for object in objects {
            changed |= tables.put(object);
        }
        drop(tables);
        self.sync_state.send_replace(SyncState::FromCache);
        if changed {
            self.wake();
        }
    }

    pub(super) fn close(&self) {
        let mut tables = self.write();
        tables.closed = true;
        for queue in tables.queues.iter().filter_map(Weak::upgrade) {
            queue.close();
        }
    }
}

impl Tables {
    fn keys(&self, index: &str, value: &str) -> Option<&Keys> {
        self.indexes.get(index)?.get(value)
    }

    fn lookup<K: Observed>(&self, index: &str, value: &str) -> Vec<Arc<K>> {
        let keys = self.keys(index, value).into_iter().flatten();
        keys.filter_map(|key| self.objects.get(key).cloned().and_then(typed)).collect()
    }

    fn build(&mut self, index: &'static str, mut postings: Postings) {
        for (key, object) in &self.objects {
            postings.update(key, None, Some(object));
        }
        self.indexes.insert(index, postings);
    }

    /// Returns whether the object is new or has a different version.
    fn put(&mut self, object: Shared) -> bool {
        let (key, old) = match self.objects.entry(Arc::new(ObjectKey::named(object.head()))) {
            Entry::Occupied(mut entry) => (entry.key().clone(), Some(entry.insert(object.clone()))),
            Entry::Vacant(entry) => {
                let key = entry.key().clone();
                entry.insert(object.clone());
                (key, None)
            }
        };
        let changed = old.as_ref().is_none_or(|old| !same_version(old.head(), object.head()));
        if changed {
            self.publish(&key, old.as_ref(), Some(&object));
        }
        changed
    }

    /// Returns whether the object existed.
    fn remove(&mut self, key: &ObjectKey) -> bool {
        let Some((key, old)) = self.objects.remove_entry(key) else { return false };
        self.publish(&key, Some(&old), None);
        true
    }

    /// Passes a change to the indexes and the subscribers.
    fn publish(&mut self, key: &Arc<ObjectKey>, old: Option<&Shared>, new: Option<&Shared>) {
        for postings in self.indexes.values_mut() {
            postings.update(key, old, new);
        }
        for queue in self.queues.iter().filter_map(Weak::upgrade) {
            queue.push(key, old.cloned(), new.cloned());
        }
    }
}

fn same_version(a: &ObjectMeta, b: &ObjectMeta) -> bool {
    a.uid == b.uid && a.resource_version == b.resource_version && a.resource_version.is_some()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use k8s_openapi::api::core::v1::{Pod, PodSpec};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
    use kube::core::{Selector, SelectorExt};
    use serde_json::json;

    use super::super::{BY_NODE, Change, Informer, Subscription};
    use super::*;

    fn pod(namespace: &str, name: &str, revision: u64, node: &str) -> Shared {
        Arc::new(Pod {
            metadata: ObjectMeta {
                name: Some(name.into()),
                namespace: Some(namespace.into()),
                uid: Some(format!("uid-{name}")),
                resource_version: Some(revision.to_string()),
                owner_references: Some(vec![OwnerReference { uid: "owner".into(), ..Default::default() }]),
                ..Default::default()
            },
            spec: Some(PodSpec { node_name: Some(node.into()), ..Default::default() }),
            ..Default::default()
        })
    }

    fn put(store: &Store, object: Shared) {
        store.apply(vec![Update::Put(object)], 0);
    }

    fn labelled(namespace: &str, name: usize, labels: &[(&str, String)]) -> Shared {
        let mut pod = Pod::default();
        (pod.metadata.namespace, pod.metadata.name) = (Some(namespace.into()), Some(name.to_string()));
        pod.metadata.labels = Some(labels.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect());
        Arc::new(pod)
    }

    fn selector(value: serde_json::Value) -> LabelSelector {
        crate::api::decode(value.to_string()).unwrap()
    }

    #[test]
    fn label_lookup_does_not_grow_with_the_store() {
        for size in [10, 1_000] {
            let store = Store::new();
            for number in 0..size {
                let labels = [("all", "x".to_owned()), ("app", (number / 2).to_string())];
                put(&store, labelled("ns", number, &labels));
                put(&store, labelled(&format!("other-{number}"), 0, &[("app", "1".to_owned())]));
            }
            let selector = selector(json!({"matchLabels": {"all": "x", "app": "1"}}));
            assert_eq!(store.label_candidates(Some("ns"), &selector).unwrap().len(), 2);
        }
    }

    #[test]
    fn label_index_agrees_with_a_scan() {
        let selectors = [
            json!({}),
            json!({"matchLabels": {"a": "0", "b": "1"}}),
            json!({"matchExpressions": [{"key": "a", "operator": "In", "values": ["2", "0", "2"]}]}),
            json!({"matchLabels": {"b": "2"}, "matchExpressions": [{"key": "a", "operator": "DoesNotExist"}]}),
        ]
        .map(selector);
        let store = Arc::new(Store::new());
        let informer = Informer::<Pod>::from_store(store.clone());
        let mut seed = 1_usize;
        let mut random = |limit: usize| {
            seed = (seed * 75 + 74) % 65_537;
            seed % limit
        };
        for _ in 0..300 {
            let (namespace, name) = (["m", "n"][random(2)], random(8));
            let labels = [("b", random(3).to_string()), ("a", random(3).to_string())];
            match random(4) {
                3 => store.apply(vec![Update::Delete(&ObjectKey::new(namespace, name.to_string()))], 0),
                count => put(&store, labelled(namespace, name, &labels[..count])),
            }
            for (selector, namespace) in selectors.iter().flat_map(|one| [(one, None), (one, Some("n"))]) {
                let parsed: Selector = selector.clone().try_into().unwrap();
                let mut expected = namespace.map_or_else(|| informer.list(), |name| informer.in_namespace(name));
                expected.retain(|pod| parsed.matches(pod.metadata.labels.as_ref().unwrap()));
                assert_eq!(informer.by_label(namespace, selector).unwrap(), expected);
            }
        }
    }

    #[tokio::test]
    async fn listener_is_notified_only_of_changes() {
        let (store, wake) = (Store::new(), Arc::new(Notify::new()));
        let is_notified = || wake.notified().now_or_never().is_some();
        let handle = store.notify_on_change(&wake);
        assert!(!is_notified());
        put(&store, pod("ns", "a", 1, "n"));
        assert!(is_notified());
        put(&store, pod("ns", "a", 1, "n"));
        assert!(!is_notified());
        handle.abort();
        assert!(handle.await.unwrap_err().is_cancelled());
        put(&store, pod("ns", "a", 2, "n"));
        assert!(!is_notified());
    }

    fn next(subscription: &mut Subscription<Pod>) -> Option<Change<Pod>> {
        subscription.next().now_or_never().flatten()
    }

    #[test]
    fn indexes_track_object_changes() {
        let store = Store::new();
        put(&store, pod("ns", "a", 1, "n1"));
        assert_eq!(store.by_index(&BY_NODE, "n1").len(), 1);
        put(&store, pod("ns", "a", 2, "n2"));
        assert!(store.by_index(&BY_NODE, "n1").is_empty());
        assert_eq!((store.by_index(&BY_NODE, "n2").len(), store.count_by_index(&BY_NODE, "n2")), (1, 1));
        assert!(store.by_owner::<Pod>("owner").len() == 1 && store.has_owner("owner") && !store.has_owner("other"));
        store.apply(vec![Update::Delete(&ObjectKey::new("ns", "a"))], 3);
        assert!(store.by_owner::<Pod>("owner").is_empty() && !store.has_owner("owner"));
        assert_eq!(store.observed(), 3);
    }

    #[test]
    fn replace_deletes_missing_objects_and_skips_unchanged_ones() {
        let store = Store::new();
        store.replace(vec![pod("ns", "a", 1, "n"), pod("ns", "b", 2, "n")], Vec::new(), 5);
        let mut subscription = Subscription::new(store.subscribe());
        assert!(matches!(next(&mut subscription), Some(Change::Added(_))));
        assert!(matches!(next(&mut subscription), Some(Change::Added(_))));
        store.replace(vec![pod("ns", "b", 2, "n")], Vec::new(), 6);
        assert!(matches!(next(&mut subscription), Some(Change::Deleted(p)) if p.metadata.name.as_deref() == Some("a")));
        assert!(next(&mut subscription).is_none());
        assert!(store.is_synced());
    }

    #[test]
    fn lists_objects_by_namespace() {
        let store = Store::new();
        for namespace in ["m", "n", "na"] {
            put(&store, pod(namespace, "a", 1, "x"));
        }
        assert_eq!(store.in_namespace::<Pod>("n").len(), 1);
        assert_eq!(store.list::<Pod>().len(), 3);
    }
}
