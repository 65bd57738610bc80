//! The ownership graph, built on informers of every deletable resource.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use client::ObjectKey;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::core::DynamicObject;
use kube::core::metadata::PartialObjectMeta;
use kube::discovery::ApiResource;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::cache::{CachedObject, ObjectCache};
use crate::controller_ref::has_finalizer;

pub(super) type Meta = PartialObjectMeta<DynamicObject>;

/// A watched kind.
#[derive(Clone)]
pub(super) struct WatchedResource {
    pub(super) resource: ApiResource,
    pub(super) namespaced: bool,
    pub(super) cache: Arc<dyn ObjectCache>,
    pub(super) since: Instant,
    pub(super) stop: CancellationToken,
}

/// An object found in the graph.
#[derive(Clone)]
pub(super) struct GraphNode {
    pub(super) resource: ApiResource,
    object: Arc<dyn CachedObject>,
}

impl GraphNode {
    pub(super) fn meta(&self) -> &ObjectMeta {
        self.object.as_ref().object_meta()
    }
}

/// The name of a kind within the graph: `plural.group/version`.
pub(super) fn kind_key(resource: &ApiResource) -> String {
    format!("{}.{}/{}", resource.plural, resource.group, resource.version)
}

/// An object's key in the work queue: its kind and namespace, then its name.
pub(super) fn queue_key(resource: &ApiResource, meta: &ObjectMeta) -> ObjectKey {
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    ObjectKey::new(format!("{}|{namespace}", kind_key(resource)), meta.name.clone().unwrap_or_default())
}

pub(super) fn block_owner_deletion(meta: &ObjectMeta, owner: &str) -> bool {
    meta.owner_references.iter().flatten().any(|r| r.uid == owner && r.block_owner_deletion == Some(true))
}

/// Whether the object is being deleted and waits until its dependents are gone.
pub(super) fn waits_for_dependents(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some() && has_finalizer(meta, super::FOREGROUND)
}

type Kinds = BTreeMap<String, WatchedResource>;

/// A cheap, shared handle. It is queried for every added or deleted object, so it copies only the results.
#[derive(Clone, Default)]
pub(super) struct OwnershipGraph {
    kinds: Arc<RwLock<Kinds>>,
    /// UIDs of deleted objects that are still referenced as owners.
    gone: Arc<Mutex<HashSet<String>>>,
}

/// The watched kind that an owner reference means, in whatever version it names.
fn resolve_kind<'k>(kinds: &'k Kinds, reference: &OwnerReference) -> Option<&'k WatchedResource> {
    let group = reference.api_version.split_once('/').map_or("", |(group, _)| group);
    kinds.values().find(|w| w.resource.group == group && w.resource.kind == reference.kind)
}

impl OwnershipGraph {
    fn read(&self) -> RwLockReadGuard<'_, Kinds> {
        self.kinds.read()
    }

    pub(super) fn kinds(&self) -> Vec<WatchedResource> {
        self.read().values().cloned().collect()
    }

    pub(super) fn kind(&self, key: &str) -> Option<WatchedResource> {
        self.read().get(key).cloned()
    }

    pub(super) fn insert(&self, watched: WatchedResource) {
        let key = kind_key(&watched.resource);
        self.kinds.write().insert(key, watched);
    }

    pub(super) fn remove(&self, key: &str) {
        let removed = self.kinds.write().remove(key);
        if let Some(watched) = removed {
            watched.stop.cancel();
        }
        let gone: Vec<String> = self.gone.lock().iter().cloned().collect();
        gone.iter().for_each(|uid| self.forget_deleted(uid));
    }

    /// Records a deletion and returns the object's dependents.
    pub(super) fn record_deleted(&self, uid: &str) -> Vec<GraphNode> {
        // Insert before the lookup, so that a concurrently deleted dependent removes the entry.
        self.gone.lock().insert(uid.to_owned());
        let dependents = self.dependents(uid);
        if dependents.is_empty() {
            self.gone.lock().remove(uid);
        }
        dependents
    }

    pub(super) fn was_deleted(&self, uid: &str) -> bool {
        self.gone.lock().contains(uid)
    }

    /// Forgets a deleted object that is no longer referenced.
    pub(super) fn forget_deleted(&self, uid: &str) {
        if self.was_deleted(uid) && !self.read().values().any(|watched| watched.cache.has_dependents(uid)) {
            self.gone.lock().remove(uid);
        }
    }

    /// See [`resolve_kind`].
    pub(super) fn kind_of(&self, reference: &OwnerReference) -> Option<WatchedResource> {
        resolve_kind(&self.read(), reference).cloned()
    }

    /// Whether an informer younger than `timeout` has not synced yet, so that dependents may be missing.
    pub(super) fn may_miss(&self, timeout: Duration) -> bool {
        self.read().values().any(|watched| !watched.cache.has_synced() && watched.since.elapsed() < timeout)
    }

    /// Whether the object with this UID waits for dependents that wait for theirs, and so on, back to itself.
    pub(super) fn waits_for_itself(&self, uid: &str) -> bool {
        let (mut seen, mut open) = (HashSet::new(), vec![uid.to_owned()]);
        while let Some(owner) = open.pop() {
            for dependent in self.dependents(&owner) {
                let meta = dependent.meta();
                if !waits_for_dependents(meta) || !block_owner_deletion(meta, &owner) {
                    continue;
                }
                let own = meta.uid.clone().unwrap_or_default();
                if own == uid {
                    return true;
                }
                if seen.insert(own.clone()) {
                    open.push(own);
                }
            }
        }
        false
    }

    pub(super) fn dependents(&self, uid: &str) -> Vec<GraphNode> {
        let kinds = self.read();
        let of = |watched: &WatchedResource| {
            let found = |object| GraphNode { resource: watched.resource.clone(), object };
            watched.cache.dependents(uid).into_iter().map(found).collect::<Vec<_>>()
        };
        kinds.values().flat_map(of).collect()
    }

    /// The owner's dependents, excluding invalid cross-namespace references.
    pub(super) fn dependents_of(&self, owner: &ObjectMeta) -> Vec<GraphNode> {
        let mut found = self.dependents(owner.uid.as_deref().unwrap_or_default());
        found.retain(|dependent| owner.namespace.is_none() || dependent.meta().namespace == owner.namespace);
        found
    }

    /// Whether the owner that a reference of an object in `namespace` names is in another one.
    pub(super) fn is_cross_namespace(&self, reference: &OwnerReference, namespace: Option<&str>) -> bool {
        let kinds = self.read();
        let Some(watched) = resolve_kind(&kinds, reference).filter(|watched| watched.namespaced) else { return false };
        let named = watched.cache.with_uid(&reference.uid);
        named.iter().any(|owner| owner.as_ref().object_meta().namespace.as_deref() != namespace)
    }

    /// The owner a reference of an object in `namespace` means, if the graph has it. An owner in another namespace is
    /// no owner.
    pub(super) fn owner(&self, reference: &OwnerReference, namespace: Option<&str>) -> Option<GraphNode> {
        let kinds = self.read();
        let watched = resolve_kind(&kinds, reference)?;
        let namespace = if watched.namespaced { namespace? } else { "" };
        let object = watched.cache.named(namespace, &reference.name)?;
        (object.as_ref().object_meta().uid.as_ref() == Some(&reference.uid))
            .then(|| GraphNode { resource: watched.resource.clone(), object })
    }
}
