//! The store behind an informer. The reflector is its only writer; readers take short read locks and share
//! the objects by reference count. Locks are never held across an await.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tokio::sync::watch;

use super::Observed;
use super::object::{Shared, typed};
use super::subscription::Queue;
use crate::key::ObjectKey;

/// A named secondary index. The name identifies it, so one name must always mean the same function.
pub struct Index<K> {
    pub name: &'static str,
    pub values: fn(&K) -> Vec<String>,
}

type Postings = HashMap<String, BTreeSet<ObjectKey>>;

type Values = Box<dyn Fn(&Shared) -> Vec<String> + Send + Sync>;

struct BuiltIndex {
    values: Values,
    postings: Postings,
}

struct Tables {
    objects: BTreeMap<ObjectKey, Shared>,
    indexes: HashMap<&'static str, BuiltIndex>,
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

fn owner_uids(object: &Shared) -> Vec<String> {
    object.head().owner_references.iter().flatten().map(|owner| owner.uid.clone()).collect()
}

impl Store {
    pub(super) fn new() -> Self {
        let owners = BuiltIndex { values: Box::new(owner_uids), postings: Postings::new() };
        let tables = Tables {
            objects: BTreeMap::new(),
            indexes: HashMap::from([(OWNER, owners)]),
            queues: Vec::new(),
            closed: false,
        };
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
        let range = tables.objects.range((from, Bound::Unbounded));
        range
            .take_while(|(key, _)| key.namespace == namespace)
            .filter_map(|(_, object)| typed(object.clone()))
            .collect()
    }

    pub(super) fn by_owner<K: Observed>(&self, uid: &str) -> Vec<Arc<K>> {
        self.read().lookup(OWNER, uid).unwrap_or_default()
    }

    pub(super) fn has_owner(&self, uid: &str) -> bool {
        self.read().indexes.get(OWNER).is_some_and(|built| built.postings.contains_key(uid))
    }

    pub(super) fn by_index<K: Observed>(&self, index: &Index<K>, value: &str) -> Vec<Arc<K>> {
        if let Some(found) = self.read().lookup(index.name, value) {
            return found;
        }
        let values = index.values;
        let values =
            move |object: &Shared| typed::<K>(object.clone()).map(|object| values(&object)).unwrap_or_default();
        let mut tables = self.write();
        tables.build(index.name, Box::new(values));
        tables.lookup(index.name, value).unwrap_or_default()
    }

    pub(super) fn subscribe(&self) -> Arc<Queue> {
        let mut tables = self.write();
        let queue = Arc::new(Queue::new());
        for (key, object) in &tables.objects {
            queue.push(&Arc::new(key.clone()), None, Some(object.clone()));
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
        let gone: Vec<ObjectKey> = tables.objects.keys().filter(|key| !listed.contains(key)).cloned().collect();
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
    fn lookup<K: Observed>(&self, index: &str, value: &str) -> Option<Vec<Arc<K>>> {
        let built = self.indexes.get(index)?;
        let keys = built.postings.get(value).into_iter().flatten();
        Some(keys.filter_map(|key| self.objects.get(key).cloned().and_then(typed)).collect())
    }

    fn build(&mut self, index: &'static str, values: Values) {
        let mut postings = Postings::new();
        for (key, object) in &self.objects {
            for value in values(object) {
                postings.entry(value).or_default().insert(key.clone());
            }
        }
        self.indexes.insert(index, BuiltIndex { values, postings });
    }

    fn put(&mut self, object: Shared) {
        let key = ObjectKey::named(object.head());
        let old = self.objects.insert(key.clone(), object.clone());
        if old.as_ref().is_some_and(|old| same_version(old.head(), object.head())) {
            return;
        }
        self.reindex(&key, old.as_ref(), Some(&object));
        self.notify(&key, old, Some(object));
    }

    fn remove(&mut self, key: &ObjectKey) {
        let Some(old) = self.objects.remove(key) else { return };
        self.reindex(key, Some(&old), None);
        self.notify(key, Some(old), None);
    }

    fn reindex(&mut self, key: &ObjectKey, old: Option<&Shared>, new: Option<&Shared>) {
        for built in self.indexes.values_mut() {
            for value in old.into_iter().flat_map(&built.values) {
                if let Some(keys) = built.postings.get_mut(&value) {
                    keys.remove(key);
                    if keys.is_empty() {
                        built.postings.remove(&value);
                    }
                }
            }
            for value in new.into_iter().flat_map(&built.values) {
                built.postings.entry(value).or_default().insert(key.clone());
            }
        }
    }

    fn notify(&mut self, key: &ObjectKey, old: Option<Shared>, new: Option<Shared>) {
        let key = Arc::new(key.clone());
        for queue in self.queues.iter().filter_map(std::sync::Weak::upgrade) {
            queue.push(&key, old.clone(), new.clone());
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
