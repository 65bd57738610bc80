//! Who depends on whom, from metadata-only informers of every kind that can be deleted.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use client::{Index, Informer, ObjectKey};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::core::DynamicObject;
use kube::core::metadata::PartialObjectMeta;
use kube::discovery::ApiResource;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::claim::has_finalizer;

pub(super) type Meta = PartialObjectMeta<DynamicObject>;

const BY_UID: Index<Meta> = Index { name: "uid", values: |object| object.metadata.uid.iter().cloned().collect() };

/// A watched kind.
#[derive(Clone)]
pub(super) struct Watched {
    pub(super) resource: ApiResource,
    pub(super) namespaced: bool,
    pub(super) informer: Informer<Meta>,
    pub(super) since: Instant,
    pub(super) stop: CancellationToken,
}

/// An object found in the graph.
#[derive(Clone)]
pub(super) struct Found {
    pub(super) resource: ApiResource,
    pub(super) object: Arc<Meta>,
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

type Kinds = BTreeMap<String, Watched>;

/// Cheap to clone; all clones are one graph. It is asked about every object that comes or goes, so it copies no more than what it
/// finds.
#[derive(Clone, Default)]
pub(super) struct Graph {
    kinds: Arc<RwLock<Kinds>>,
    /// UIDs of objects that were seen to go, as long as others name them as their owner.
    gone: Arc<Mutex<HashSet<String>>>,
}

/// The watched kind that an owner reference means, in whatever version it names.
fn meant<'k>(kinds: &'k Kinds, reference: &OwnerReference) -> Option<&'k Watched> {
    let group = reference.api_version.split_once('/').map_or("", |(group, _)| group);
    kinds.values().find(|w| w.resource.group == group && w.resource.kind == reference.kind)
}

impl Graph {
    fn read(&self) -> RwLockReadGuard<'_, Kinds> {
        self.kinds.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn kinds(&self) -> Vec<Watched> {
        self.read().values().cloned().collect()
    }

    pub(super) fn kind(&self, key: &str) -> Option<Watched> {
        self.read().get(key).cloned()
    }

    pub(super) fn insert(&self, watched: Watched) {
        let key = kind_key(&watched.resource);
        self.kinds.write().unwrap_or_else(PoisonError::into_inner).insert(key, watched);
    }

    pub(super) fn remove(&self, key: &str) {
        let removed = self.kinds.write().unwrap_or_else(PoisonError::into_inner).remove(key);
        if let Some(watched) = removed {
            watched.stop.cancel();
        }
        let gone: Vec<String> = self.gone().iter().cloned().collect();
        gone.iter().for_each(|uid| self.forget_gone(uid));
    }

    fn gone(&self) -> MutexGuard<'_, HashSet<String>> {
        self.gone.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that an object has gone, and gives those who name it as their owner.
    pub(super) fn note_gone(&self, uid: &str) -> Vec<Found> {
        // Before anybody is looked for: whoever goes meanwhile has it forgotten.
        self.gone().insert(uid.to_owned());
        let dependents = self.dependents(uid);
        if dependents.is_empty() {
            self.gone().remove(uid);
        }
        dependents
    }

    /// Whether an object was seen to go.
    pub(super) fn has_gone(&self, uid: &str) -> bool {
        self.gone().contains(uid)
    }

    /// Forgets one that has gone, if nobody names it any more.
    pub(super) fn forget_gone(&self, uid: &str) {
        if self.has_gone(uid) && !self.read().values().any(|watched| watched.informer.has_owner(uid)) {
            self.gone().remove(uid);
        }
    }

    /// See [`meant`].
    pub(super) fn kind_of(&self, reference: &OwnerReference) -> Option<Watched> {
        meant(&self.read(), reference).cloned()
    }

    /// Whether a kind has no first list yet, though it is watched for less than `patience`: without it an object may have
    /// dependents unseen.
    pub(super) fn may_miss(&self, patience: Duration) -> bool {
        self.read().values().any(|watched| !watched.informer.is_synced() && watched.since.elapsed() < patience)
    }

    /// Whether the object with this UID waits for dependents that wait for theirs, and so on, back to itself.
    pub(super) fn waits_for_itself(&self, uid: &str) -> bool {
        let (mut seen, mut open) = (HashSet::new(), vec![uid.to_owned()]);
        while let Some(owner) = open.pop() {
            for dependent in self.dependents(&owner) {
                let meta = &dependent.object.metadata;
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

    pub(super) fn dependents(&self, uid: &str) -> Vec<Found> {
        let kinds = self.read();
        let of = |watched: &Watched| {
            let found = |object| Found { resource: watched.resource.clone(), object };
            watched.informer.by_owner(uid).into_iter().map(found).collect::<Vec<_>>()
        };
        kinds.values().flat_map(of).collect()
    }

    /// The dependents that an object has a say over. Who names an owner in another namespace has none.
    pub(super) fn dependents_of(&self, owner: &ObjectMeta) -> Vec<Found> {
        let mut found = self.dependents(owner.uid.as_deref().unwrap_or_default());
        found.retain(|dependent| owner.namespace.is_none() || dependent.object.metadata.namespace == owner.namespace);
        found
    }

    /// Whether the owner that a reference of an object in `namespace` names is in another one.
    pub(super) fn is_elsewhere(&self, reference: &OwnerReference, namespace: Option<&str>) -> bool {
        let kinds = self.read();
        let Some(watched) = meant(&kinds, reference).filter(|watched| watched.namespaced) else { return false };
        let named = watched.informer.by_index(&BY_UID, &reference.uid);
        named.iter().any(|owner| owner.metadata.namespace.as_deref() != namespace)
    }

    /// The owner a reference of an object in `namespace` means, if the graph has it. An owner in another namespace is
    /// no owner.
    pub(super) fn owner(&self, reference: &OwnerReference, namespace: Option<&str>) -> Option<Found> {
        let kinds = self.read();
        let watched = meant(&kinds, reference)?;
        let object = watched.informer.by_index(&BY_UID, &reference.uid).into_iter().next()?;
        let reachable = !watched.namespaced || object.metadata.namespace.as_deref() == namespace;
        (reachable && object.metadata.name.as_deref() == Some(&reference.name))
            .then(|| Found { resource: watched.resource.clone(), object })
    }
}
