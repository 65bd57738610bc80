//! The store behind an informer. The reflector is its only writer; readers take short read locks and share
//! the objects by reference count. Locks are never held across an await.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use tokio::sync::watch;

use super::Observed;
use super::index::{Index, Keys, Postings, label_terms};
use super::object::{Shared, typed};
use super::subscription::Queue;
use crate::key::ObjectKey;

struct Tables {
    objects: BTreeMap<Arc<ObjectKey>, Shared>,
    indexes: HashMap<&'static str, Postings>,
    queues: Vec<std::sync::Weak<Queue>>,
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
        let tables = Tables { objects: BTreeMap::new(), indexes: HashMap::new(), queues: Vec::new(), closed: false };
        Self {
            tables: RwLock::new(tables),
            observed: AtomicU64::new(0),
            sync_state: watch::Sender::new(SyncState::Unsynced),
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, Tables> {
        self.tables.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Tables> {
        self.tables.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn len(&self) -> usize {
        self.read().objects.len()
    }

    pub(super) fn get<K: Observed>(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.read().objects.get(key).cloned().and_then(typed)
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

    /// Records that everything up to `revision` is in the store.
    pub(super) fn observe(&self, revision: u64) {
        self.observed.fetch_max(revision, Ordering::AcqRel);
    }

    pub(super) fn apply(&self, object: Shared) {
        let revision = revision_of(object.head());
        self.write().put(object);
        self.observe(revision);
    }

    /// Stores an object that is shared with another store.
    pub(super) fn share(&self, object: Shared) {
        self.write().put(object);
    }

    /// Marks the store as synced, from a server or from the offline cache.
    pub(super) fn complete(&self, from_server: bool) {
        self.sync_state.send_replace(if from_server { SyncState::FromServer } else { SyncState::FromCache });
    }

    pub(super) fn delete(&self, key: &ObjectKey, revision: u64) {
        self.write().remove(key);
        self.observe(revision);
    }

    /// Replaces the contents with a complete list. Objects in `unreadable` keep their stored version.
    pub(super) fn replace(&self, objects: Vec<Shared>, unreadable: Vec<ObjectKey>, revision: u64) {
        let mut tables = self.write();
        let listed: BTreeSet<ObjectKey> =
            objects.iter().map(|object| ObjectKey::named(object.head())).chain(unreadable).collect();
        let gone: Vec<Arc<ObjectKey>> =
            tables.objects.keys().filter(|key| !listed.contains::<ObjectKey>(key)).cloned().collect();
        for key in gone {
            tables.remove(&key);
        }
        for object in objects {
            tables.put(object);
        }
        drop(tables);
        // A cluster restored from a snapshot may have a lower revision, so always accept the list's.
        self.observed.store(revision, Ordering::Release);
        self.sync_state.send_replace(SyncState::FromServer);
    }

    /// Fills an unsynced store from the offline cache.
    pub(super) fn seed_from_offline_cache(&self, objects: Vec<Shared>) {
        let mut tables = self.write();
        for object in objects {
            tables.put(object);
        }
        drop(tables);
        self.sync_state.send_replace(SyncState::FromCache);
    }

    pub(super) fn close(&self) {
        let mut tables = self.write();
        tables.closed = true;
        for queue in tables.queues.iter().filter_map(std::sync::Weak::upgrade) {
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

    fn put(&mut self, object: Shared) {
        let entry = self.objects.entry(Arc::new(ObjectKey::named(object.head())));
        // For an occupied entry this is the stored key, which the indexes share.
        let key = entry.key().clone();
        let mut old = None;
        let new = entry.and_modify(|stored| old = Some(std::mem::replace(stored, object.clone()))).or_insert(object);
        let new = new.clone();
        if !old.as_ref().is_some_and(|old| same_version(old.head(), new.head())) {
            self.publish(&key, old.as_ref(), Some(&new));
        }
    }

    fn remove(&mut self, key: &ObjectKey) {
        if let Some((key, old)) = self.objects.remove_entry(key) {
            self.publish(&key, Some(&old), None);
        }
    }

    /// Passes a change to the indexes and the subscribers.
    fn publish(&mut self, key: &Arc<ObjectKey>, old: Option<&Shared>, new: Option<&Shared>) {
        for postings in self.indexes.values_mut() {
            postings.update(key, old, new);
        }
        for queue in self.queues.iter().filter_map(std::sync::Weak::upgrade) {
            queue.push(key, old.cloned(), new.cloned());
        }
    }
}

fn same_version(a: &ObjectMeta, b: &ObjectMeta) -> bool {
    a.uid == b.uid && a.resource_version == b.resource_version && a.resource_version.is_some()
}

fn revision_of(object: &ObjectMeta) -> u64 {
    object.resource_version.as_deref().and_then(|v| v.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use k8s_openapi::api::core::v1::{Pod, PodSpec};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

    use super::super::{BY_NODE, Change, Subscription};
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

    fn next(subscription: &mut Subscription<Pod>) -> Option<Change<Pod>> {
        subscription.next().now_or_never().flatten()
    }

    #[test]
    fn indexes_track_object_changes() {
        let store = Store::new();
        store.apply(pod("ns", "a", 1, "n1"));
        assert_eq!(store.by_index(&BY_NODE, "n1").len(), 1);
        store.apply(pod("ns", "a", 2, "n2"));
        assert!(store.by_index(&BY_NODE, "n1").is_empty());
        assert_eq!(store.by_index(&BY_NODE, "n2").len(), 1);
        assert!(store.by_owner::<Pod>("owner").len() == 1 && store.has_owner("owner") && !store.has_owner("other"));
        store.delete(&ObjectKey::new("ns", "a"), 3);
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
            store.apply(pod(namespace, "a", 1, "x"));
        }
        assert_eq!(store.in_namespace::<Pod>("n").len(), 1);
        assert_eq!(store.list::<Pod>().len(), 3);
    }
}
