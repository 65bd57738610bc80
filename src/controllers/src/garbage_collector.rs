//! The garbage collector: deletes objects whose owners are gone. It watches the metadata of every deletable resource,
//! including custom resources, or shares the informer of other controllers (`cache`). `plan` decides per object.
//!
//! Nothing is deleted based on the cache alone: the object is re-read, and a missing owner is looked up by name and
//! UID. An observed deletion suffices only if the owner's resource was removed too.

mod cache;
mod graph;
mod plan;

use std::sync::Arc;
use std::time::Duration;

use client::informer::Observed;
use client::retry::{is_conflict, optional};
use client::{Change, EventRecorder, EventType, Informer, ObjectKey};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Endpoints, Node, ObjectReference, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::Api;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, Preconditions, PropagationPolicy};
use kube::discovery::ApiResource;
use objects::crd_summary::Definition;
use objects::pods::CachedPod;
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::cache::ObjectCache;
use self::graph::{
    GraphNode, Meta, OwnershipGraph, WatchedResource, block_owner_deletion, kind_key, queue_key, waits_for_dependents,
};
use self::plan::{GcAction, OwnerState, Policy};
use crate::context::{Context, synced};
use crate::controller_ref::has_finalizer;
use crate::discovery;
use crate::error::ReconcileError;
use crate::queue::Queue;
use crate::runner::{Next, Reconcile};

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";
/// How long to wait at startup for all informers to sync.
const STARTUP_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a deletion waits for a resource's informer to sync. A resource that cannot be listed must not block the
/// others; its objects are collected later.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of one owner's dependents that are processed at a time.
const BURST: usize = 500;

pub(crate) fn start(context: &Context) {
    let graph = OwnershipGraph::default();
    let queue = context.queue("garbage-collector");
    let kinds = context.queue("garbage-collector-kinds");
    let definitions = context.informers.of::<Definition>();
    // Discovery lags slightly behind a CRD change.
    let again = kinds.clone();
    context.feed(&definitions, &kinds, move |change| {
        if change.old().is_none_or(|old| old.status != change.object().status || old.spec != change.object().spec) {
            again.add_after(all_kinds(), Duration::from_secs(1));
        }
        Vec::new()
    });
    kinds.add(all_kinds());
    let monitor = ResourceMonitor { context: context.clone(), graph: graph.clone(), queue: queue.clone() };
    context.run(kinds.clone(), monitor, vec![synced(&definitions)]);
    let events = context.recorder("garbage-collector-controller");
    let collector = GarbageCollector { context: context.clone(), graph, kinds, events, started: Instant::now() };
    context.run(queue, collector, Vec::new());
}

fn all_kinds() -> ObjectKey {
    ObjectKey::cluster("all")
}

/// Resources that are not worth the memory to watch.
fn is_ignored(resource: &ApiResource) -> bool {
    resource.kind == "Event"
}

/// Keeps the set of watched resources in sync with discovery.
struct ResourceMonitor {
    context: Context,
    graph: OwnershipGraph,
    queue: Queue,
}

type Subscribe = Box<dyn FnOnce(&ResourceMonitor) + Send>;

impl ResourceMonitor {
    /// Adds the kind to the graph. Its changes are handled once the returned function is called.
    fn watch(&self, kind: &discovery::ServedResource) -> Subscribe {
        let (informers, stop) = (&self.context.informers, self.context.stop.child_token());
        match (kind.resource.api_version.as_str(), kind.resource.plural.as_str()) {
            ("v1", "pods") => self.insert(informers.of::<CachedPod>(), kind, stop),
            ("v1", "nodes") => self.insert(informers.of::<Node>(), kind, stop),
            ("v1", "services") => self.insert(informers.of::<Service>(), kind, stop),
            ("v1", "endpoints") => self.insert(informers.of::<Endpoints>(), kind, stop),
            ("apps/v1", "deployments") => self.insert(informers.of::<Deployment>(), kind, stop),
            ("apps/v1", "replicasets") => self.insert(informers.of::<ReplicaSet>(), kind, stop),
            ("discovery.k8s.io/v1", "endpointslices") => self.insert(informers.of::<EndpointSlice>(), kind, stop),
            _ => self.insert(informers.metadata(&kind.resource, stop.clone()), kind, stop),
        }
    }

    fn insert<K: Observed>(
        &self,
        informer: Informer<K>,
        kind: &discovery::ServedResource,
        stop: CancellationToken,
    ) -> Subscribe {
        let cache: Arc<dyn ObjectCache> = Arc::new(informer.clone());
        let (resource, namespaced) = (kind.resource.clone(), kind.namespaced);
        self.graph.insert(WatchedResource {
            resource: resource.clone(),
            namespaced,
            cache,
            since: Instant::now(),
            stop,
        });
        Box::new(move |monitor: &Self| {
            let graph = monitor.graph.clone();
            monitor.context.feed(&informer, &monitor.queue, move |change| {
                let (meta, before) = (change.object().meta(), change.old().map(|old| old.meta()));
                affected(&graph, &resource, meta, before, matches!(change, Change::Deleted(_)))
            });
        })
    }
}

impl Reconcile for ResourceMonitor {
    async fn reconcile(&self, _all: ObjectKey) -> Result<Next, ReconcileError> {
        let found = discovery::discover(&self.context.client).await?;
        let usable = |kind: &discovery::ServedResource| {
            ["list", "watch", "delete"].iter().all(|verb| kind.supports(verb)) && !is_ignored(&kind.resource)
        };
        let kinds: Vec<_> = found.kinds.into_iter().filter(usable).collect();
        let watched = self.graph.kinds();
        let is_same = |kind: &discovery::ServedResource, old: &WatchedResource| {
            kind.resource == old.resource && kind.namespaced == old.namespaced
        };
        for old in &watched {
            let gone = !kinds.iter().any(|kind| is_same(kind, old));
            let unknown = found.failed.contains(&format!("{}/{}", old.resource.group, old.resource.version));
            if gone && !unknown {
                self.graph.remove(&kind_key(&old.resource));
            }
        }
        // A shared informer delivers its objects at once, so the kinds of their owners must be in the graph first.
        let new = kinds.iter().filter(|kind| !watched.iter().any(|old| is_same(kind, old)));
        let subscriptions: Vec<Subscribe> = new.map(|kind| self.watch(kind)).collect();
        for subscribe in subscriptions {
            subscribe(self);
        }
        Ok(if found.failed.is_empty() { Next::Done } else { Next::After(Duration::from_secs(30)) })
    }
}

/// The objects to enqueue for a change.
fn affected(
    graph: &OwnershipGraph,
    resource: &ApiResource,
    meta: &ObjectMeta,
    before: Option<&ObjectMeta>,
    is_deleted: bool,
) -> Vec<ObjectKey> {
    let ending = meta.deletion_timestamp.is_some() && (has_finalizer(meta, ORPHAN) || has_finalizer(meta, FOREGROUND));
    let is_same = |old: &ObjectMeta| old.owner_references == meta.owner_references && old.finalizers == meta.finalizers;
    // Most updates change only the spec or the status.
    if !ending && before.is_some_and(is_same) {
        return Vec::new();
    }
    let mut keys = Vec::new();
    if is_deleted {
        let uid = meta.uid.as_deref().unwrap_or_default();
        keys.extend(graph.record_deleted(uid).iter().map(|d| queue_key(&d.resource, d.meta())));
    } else if ending || has_lost_owner(graph, meta) {
        keys.push(queue_key(resource, meta));
    }
    // An owner may be waiting for this object's deletion.
    let references = [Some(meta), before].into_iter().flatten().flat_map(|meta| meta.owner_references.iter().flatten());
    for reference in references {
        graph.forget_deleted(&reference.uid);
        if let Some(owner) = graph.owner(reference, meta.namespace.as_deref())
            && waits_for_dependents(owner.meta())
        {
            keys.push(queue_key(&owner.resource, owner.meta()));
        }
    }
    keys
}

fn has_lost_owner(graph: &OwnershipGraph, meta: &ObjectMeta) -> bool {
    let namespace = meta.namespace.as_deref();
    meta.owner_references.iter().flatten().any(|reference| graph.owner(reference, namespace).is_none())
}

struct GarbageCollector {
    context: Context,
    graph: OwnershipGraph,
    /// Triggers discovery when an owner's kind is unknown.
    kinds: Queue,
    events: EventRecorder,
    started: Instant,
}

impl GarbageCollector {
    /// Waits for the informers at startup. Until they sync, every object appears to have lost its owner.
    async fn wait_for_initial_sync(&self) {
        let all = async {
            for watched in self.graph.kinds() {
                tokio::select! {
                    () = watched.cache.wait_for_sync() => {}
                    () = watched.stop.cancelled() => {}
                }
            }
        };
        let left = STARTUP_SYNC_TIMEOUT.saturating_sub(self.started.elapsed());
        if !left.is_zero() {
            tokio::time::timeout(left, all).await.unwrap_or_default();
        }
    }

    fn api(&self, watched: &WatchedResource, namespace: Option<&str>) -> Api<DynamicObject> {
        match namespace.filter(|_| watched.namespaced) {
            Some(namespace) => Api::namespaced_with(self.context.client.clone(), namespace, &watched.resource),
            None => Api::all_with(self.context.client.clone(), &watched.resource),
        }
    }

    fn api_of(&self, found: &GraphNode) -> Option<Api<DynamicObject>> {
        let watched = self.graph.kind(&kind_key(&found.resource))?;
        Some(self.api(&watched, found.meta().namespace.as_deref()))
    }

    /// An object as it is now, if it is there.
    async fn live(&self, api: &Api<DynamicObject>, name: &str) -> Result<Option<Meta>, ReconcileError> {
        match api.get_metadata(name).await {
            Err(error) if discovery::is_unserved(&error) => {
                self.kinds.add_after(all_kinds(), Duration::from_secs(1));
                Err(ReconcileError::Blocked(format!("the watched version of {name:?} is not served")))
            }
            found => Ok(optional(found)?),
        }
    }

    async fn owner_state(&self, reference: &OwnerReference, meta: &ObjectMeta) -> Result<OwnerState, ReconcileError> {
        let namespace = meta.namespace.as_deref();
        if let Some(owner) = self.graph.owner(reference, namespace) {
            return Ok(state(owner.meta(), reference));
        }
        // The owner's resource may have been removed with it, so that it cannot be looked up.
        let unknown = |why: String| match self.graph.was_deleted(&reference.uid) {
            true => Ok(OwnerState::Absent),
            false => Err(ReconcileError::Blocked(why)),
        };
        let Some(watched) = self.graph.kind_of(reference) else {
            self.kinds.add_after(all_kinds(), Duration::from_secs(1));
            return unknown(format!("owner of unknown kind {} {}", reference.api_version, reference.kind));
        };
        if watched.namespaced && namespace.is_none() {
            return Ok(OwnerState::Unreachable);
        }
        match self.live(&self.api(&watched, namespace), &reference.name).await {
            Ok(Some(live)) if live.metadata.uid.as_deref() == Some(&reference.uid) => {
                Ok(state(&live.metadata, reference))
            }
            Ok(_) => Ok(OwnerState::Absent),
            Err(ReconcileError::Blocked(why)) => unknown(why),
            Err(error) => Err(error),
        }
    }

    /// Records an event for an invalid cross-namespace owner reference.
    fn report_invalid_namespace(&self, resource: &ApiResource, meta: &ObjectMeta, owner: &OwnerReference) {
        let object = ObjectReference {
            api_version: Some(resource.api_version.clone()),
            kind: Some(resource.kind.clone()),
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            ..ObjectReference::default()
        };
        let OwnerReference { api_version, kind, name, uid, .. } = owner;
        let namespace = meta.namespace.as_deref().unwrap_or_default();
        let message = format!(
            "ownerRef [{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}] does not exist in \
             namespace {namespace:?}"
        );
        self.events.event_for(object, EventType::Warning, "OwnerRefInvalidNamespace", message);
    }

    async fn collect(
        &self,
        api: &Api<DynamicObject>,
        resource: &ApiResource,
        meta: &ObjectMeta,
    ) -> Result<Next, ReconcileError> {
        let mut owners = Vec::new();
        for reference in meta.owner_references.iter().flatten() {
            if self.graph.is_cross_namespace(reference, meta.namespace.as_deref()) {
                self.report_invalid_namespace(resource, meta, reference);
            }
            owners.push(self.owner_state(reference, meta).await?);
        }
        let dependents = self.graph.dependents_of(meta);
        let deleting = (!dependents.is_empty()).then(|| dependents.iter().any(|d| waits_for_dependents(d.meta())));
        match plan::decide(meta, &owners, deleting) {
            GcAction::Keep => {}
            GcAction::DropReferences(uids) => drop_references(api, meta, &uids).await?,
            GcAction::Delete(policy) => delete(api, meta, policy).await?,
            GcAction::UnblockAndDelete => {
                unblock(api, meta).await?;
                delete(api, meta, Policy::Foreground).await?;
            }
        }
        Ok(Next::Done)
    }

    /// Removes the owner references from the dependents, then the `orphan` finalizer.
    async fn orphan(&self, api: &Api<DynamicObject>, meta: &ObjectMeta) -> Result<Next, ReconcileError> {
        let uid = meta.uid.clone().unwrap_or_default();
        let dependents = self.graph.dependents_of(meta);
        for dependent in dependents.iter().take(BURST) {
            let Some(api) = self.api_of(dependent) else { continue };
            let name = dependent.meta().name.as_deref().unwrap_or_default();
            // Re-read the object: its references may have changed, and this cannot be undone.
            let Some(live) = self.live(&api, name).await? else { continue };
            if live.metadata.uid == dependent.meta().uid {
                drop_references(&api, &live.metadata, std::slice::from_ref(&uid)).await?;
            }
        }
        if dependents.len() > BURST {
            return Ok(Next::After(Duration::from_millis(100)));
        }
        remove_finalizer(api, meta, ORPHAN).await?;
        Ok(Next::Done)
    }

    /// Deletes the dependents that block a foreground deletion, then removes the finalizer.
    async fn foreground(&self, api: &Api<DynamicObject>, meta: &ObjectMeta) -> Result<Next, ReconcileError> {
        let uid = meta.uid.as_deref().unwrap_or_default();
        let dependents = self.graph.dependents_of(meta);
        if !dependents.iter().any(|d| block_owner_deletion(d.meta(), uid)) {
            remove_finalizer(api, meta, FOREGROUND).await?;
            return Ok(Next::Done);
        }
        if self.graph.waits_for_itself(uid) {
            unblock(api, meta).await?;
        }
        let staying = dependents.iter().filter(|d| d.meta().deletion_timestamp.is_none());
        for dependent in staying.take(BURST) {
            let Some(api) = self.api_of(dependent) else { continue };
            let name = dependent.meta().name.as_deref().unwrap_or_default();
            let Some(live) = self.live(&api, name).await? else { continue };
            if live.metadata.uid == dependent.meta().uid {
                self.collect(&api, &dependent.resource, &live.metadata).await?;
            }
        }
        Ok(Next::After(Duration::from_secs(5)))
    }
}

fn state(owner: &ObjectMeta, reference: &OwnerReference) -> OwnerState {
    if waits_for_dependents(owner) && reference.block_owner_deletion == Some(true) {
        OwnerState::Waiting
    } else {
        OwnerState::Solid
    }
}

async fn patch(api: &Api<DynamicObject>, meta: &ObjectMeta, change: serde_json::Value) -> Result<(), ReconcileError> {
    let mut patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version}});
    if let (Some(fields), serde_json::Value::Object(change)) = (patch["metadata"].as_object_mut(), change) {
        fields.extend(change);
    }
    let name = meta.name.as_deref().unwrap_or_default();
    optional(api.patch_metadata(name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
    Ok(())
}

async fn drop_references(api: &Api<DynamicObject>, meta: &ObjectMeta, uids: &[String]) -> Result<(), ReconcileError> {
    let mut kept = meta.owner_references.clone().unwrap_or_default();
    let before = kept.len();
    kept.retain(|reference| !uids.contains(&reference.uid));
    if kept.len() == before {
        return Ok(());
    }
    let kept = if kept.is_empty() { json!(null) } else { json!(kept) };
    patch(api, meta, json!({"ownerReferences": kept})).await
}

async fn unblock(api: &Api<DynamicObject>, meta: &ObjectMeta) -> Result<(), ReconcileError> {
    let mut references = meta.owner_references.clone().unwrap_or_default();
    for reference in &mut references {
        reference.block_owner_deletion = Some(false);
    }
    patch(api, meta, json!({"ownerReferences": references})).await
}

async fn remove_finalizer(api: &Api<DynamicObject>, meta: &ObjectMeta, name: &str) -> Result<(), ReconcileError> {
    let mut finalizers = meta.finalizers.clone().unwrap_or_default();
    finalizers.retain(|finalizer| finalizer != name);
    patch(api, meta, json!({"finalizers": finalizers})).await
}

async fn delete(api: &Api<DynamicObject>, meta: &ObjectMeta, policy: Policy) -> Result<(), ReconcileError> {
    let propagation_policy = Some(match policy {
        Policy::Background => PropagationPolicy::Background,
        Policy::Foreground => PropagationPolicy::Foreground,
        Policy::Orphan => PropagationPolicy::Orphan,
    });
    let preconditions = Some(Preconditions { uid: meta.uid.clone(), resource_version: None });
    let params = DeleteParams { propagation_policy, preconditions, ..DeleteParams::default() };
    let name = meta.name.as_deref().unwrap_or_default();
    match optional(api.delete(name, &params).await) {
        // Another object of the same name: not ours to delete.
        Err(error) if is_conflict(&error) => Ok(()),
        other => Ok(other.map(drop)?),
    }
}

impl Reconcile for GarbageCollector {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let (kind, namespace) = key.namespace.split_once('|').unwrap_or_default();
        let Some(watched) = self.graph.kind(kind) else { return Ok(Next::Done) };
        self.wait_for_initial_sync().await;
        let api = self.api(&watched, Some(namespace).filter(|ns| !ns.is_empty()));
        let Some(live) = self.live(&api, &key.name).await? else { return Ok(Next::Done) };
        let meta = live.metadata;
        if meta.deletion_timestamp.is_none() {
            return self.collect(&api, &watched.resource, &meta).await;
        }
        // A dependent that is missed here would later be deleted, which cannot be undone.
        let orphans = has_finalizer(&meta, ORPHAN);
        if self.graph.may_miss(if orphans { Duration::MAX } else { SYNC_TIMEOUT }) {
            return Err(ReconcileError::Blocked("some kinds cannot be listed yet".to_owned()));
        }
        if orphans {
            self.orphan(&api, &meta).await
        } else if has_finalizer(&meta, FOREGROUND) {
            self.foreground(&api, &meta).await
        } else {
            Ok(Next::Done)
        }
    }
}

/// Garbage collection against the fake API server.
#[cfg(test)]
mod tests {
    use client::Api;
    use client::Informers;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
    use k8s_openapi::api::core::v1::{Event, Node};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
    use kube::api::DeleteParams;
    use objects::pods::CachedPod;
    use objects::status::Status;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use crate::Config;
    use crate::context::Context;

    /// A deployment that owns a replica set that owns a pod.
    async fn family() -> (FakeApi, CancellationToken) {
        family_in(FakeApi::new())
    }

    fn family_in(fake: FakeApi) -> (FakeApi, CancellationToken) {
        let stop = CancellationToken::new();
        let owner = |kind: &str, uid: &str| {
            json!([{"apiVersion": "apps/v1", "kind": kind, "name": "web", "uid": uid, "controller": true,
                "blockOwnerDeletion": true}])
        };
        let meta = |uid: &str, owners| json!({"name": "web", "namespace": "ns", "uid": uid, "ownerReferences": owners});
        let deployment = json!({"metadata": meta("d", json!([]))});
        fake.put(&serde_json::from_value::<Deployment>(deployment).unwrap()).unwrap();
        let set = json!({"metadata": meta("r", owner("Deployment", "d"))});
        fake.put(&serde_json::from_value::<ReplicaSet>(set).unwrap()).unwrap();
        let pod = json!({"metadata": meta("p", owner("ReplicaSet", "r"))});
        fake.put(&serde_json::from_value::<CachedPod>(pod).unwrap()).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        super::start(&context);
        (fake, stop)
    }

    async fn delete(fake: &FakeApi, params: DeleteParams) {
        Api::<Deployment>::namespaced(fake.client(), "ns").delete("web", &params).await.unwrap();
    }

    #[tokio::test]
    async fn in_the_background_dependents_follow_their_owner() {
        let (fake, _stop) = family().await;
        delete(&fake, DeleteParams::background()).await;
        assert!(fake.get::<Deployment>("ns", "web").is_none());
        let gone = |f: &FakeApi| (f.list::<ReplicaSet>().is_empty() && f.list::<CachedPod>().is_empty()).then_some(());
        fake.wait_for(gone).await.expect("dependents gone");
    }

    #[tokio::test]
    async fn unavailable_api_group_does_not_block_collection() {
        let fake = FakeApi::new();
        fake.fail_once("GET", "/apis/discovery.k8s.io/v1", Failure::new(503, "ServiceUnavailable", "nobody answers"));
        let (fake, _stop) = family_in(fake);
        delete(&fake, DeleteParams::background()).await;
        fake.wait_for(|f| f.list::<CachedPod>().is_empty().then_some(())).await.expect("dependents gone");
    }

    #[tokio::test]
    async fn foreground_deletion_removes_owner_last() {
        let (fake, _stop) = family().await;
        delete(&fake, DeleteParams::foreground()).await;
        assert!(fake.get::<Deployment>("ns", "web").is_some());
        fake.wait_for(|f| f.list::<Deployment>().is_empty().then_some(())).await.expect("owner gone");
        assert!(fake.list::<ReplicaSet>().is_empty() && fake.list::<CachedPod>().is_empty());
    }

    #[tokio::test]
    async fn cross_namespace_reference_does_not_block_deletion() {
        let (fake, _stop) = family().await;
        let stranger = json!({"metadata": {"name": "stranger", "namespace": "other", "uid": "s", "finalizers": ["example.com/never"],
        "ownerReferences": [{"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": "d", "blockOwnerDeletion": true}]}});
        fake.put(&serde_json::from_value::<CachedPod>(stranger).unwrap()).unwrap();
        delete(&fake, DeleteParams::foreground()).await;
        fake.wait_for(|f| f.list::<Deployment>().is_empty().then_some(())).await.expect("owner gone");
    }

    #[tokio::test]
    async fn orphans_stay_without_their_reference() {
        let (fake, _stop) = family().await;
        delete(&fake, DeleteParams::orphan()).await;
        fake.wait_for(|f| f.list::<Deployment>().is_empty().then_some(())).await.expect("owner gone");
        let set = fake.get::<ReplicaSet>("ns", "web").expect("orphan stays");
        assert_eq!(set.metadata.owner_references, None::<Vec<OwnerReference>>);
        assert!(fake.get::<CachedPod>("ns", "web").is_some());
    }

    #[tokio::test]
    async fn collects_missing_owner_but_not_unknown_kind() {
        let (fake, _stop) = family().await;
        let stray = |name: &str, kind: &str, group: &str| -> CachedPod {
            serde_json::from_value(json!({"metadata": {"name": name, "namespace": "ns", "ownerReferences":
            [{"apiVersion": format!("{group}/v1"), "kind": kind, "name": "x", "uid": "none"}]}}))
            .unwrap()
        };
        fake.put(&stray("unknown", "Widget", "example.com")).unwrap();
        // The owner's kind is now served in a different version than the requested one.
        for _ in 0..1000 {
            fake.fail_once("GET", "/deployments/x", Failure::new(404, "NotFound", Status::unknown_path().message()));
        }
        fake.put(&stray("moved", "Deployment", "apps")).unwrap();
        fake.put(&stray("stray", "ReplicaSet", "apps")).unwrap();
        fake.wait_for(|f| f.get::<CachedPod>("ns", "stray").is_none().then_some(())).await.expect("collected");
        assert!(fake.get::<CachedPod>("ns", "unknown").is_some() && fake.get::<CachedPod>("ns", "moved").is_some());
    }

    #[tokio::test]
    async fn collects_dependents_after_owner_kind_is_removed() {
        let (fake, _stop) = family().await;
        let lost = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "x", "uid": "none"}]);
        let lost = json!({"metadata": {"name": "lost", "namespace": "ns", "ownerReferences": lost}});
        fake.put(&serde_json::from_value::<CachedPod>(lost).unwrap()).unwrap();
        // Nothing is collected before all kinds are known.
        fake.wait_for(|f| f.get::<CachedPod>("ns", "lost").is_none().then_some(())).await.expect("collected");
        for _ in 0..1000 {
            fake.fail_once("GET", "/deployments/web", Failure::new(404, "NotFound", Status::unknown_path().message()));
        }
        fake.delete::<Deployment>("ns", "web").unwrap();
        fake.wait_for(|f| f.list::<CachedPod>().is_empty().then_some(())).await.expect("dependents gone");
    }

    #[tokio::test]
    async fn foreground_deletion_handles_ownership_cycles() {
        let fake = FakeApi::new();
        let api: Api<ReplicaSet> = Api::namespaced(fake.client(), "ns");
        for (name, owner) in [("itself", "itself"), ("a", "b"), ("b", "c"), ("c", "a")] {
            let set = json!({"metadata": {"name": name, "namespace": "ns", "uid": name, "ownerReferences":
            [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": owner, "blockOwnerDeletion": true}]}});
            fake.put(&serde_json::from_value::<ReplicaSet>(set).unwrap()).unwrap();
            api.delete(name, &DeleteParams::foreground()).await.unwrap();
        }
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        super::start(&Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new()));
        fake.wait_for(|f| f.list::<ReplicaSet>().is_empty().then_some(())).await.expect("all are gone");
    }

    #[tokio::test]
    async fn keeps_cluster_scoped_object_with_namespaced_owner() {
        let (fake, _stop) = family().await;
        let owner = json!([{"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": "d"}]);
        let node = json!({"metadata": {"name": "n", "uid": "n", "ownerReferences": owner}});
        fake.put(&serde_json::from_value::<Node>(node).unwrap()).unwrap();
        let is_it = |event: &Event| event.reason.as_deref() == Some("OwnerRefInvalidNamespace");
        let told = fake.wait_for(|f| f.list::<Event>().into_iter().find(is_it)).await.expect("its owner hears of it");
        assert_eq!(told.involved_object.name.as_deref(), Some("n"));
        delete(&fake, DeleteParams::background()).await;
        fake.wait_for(|f| f.list::<CachedPod>().is_empty().then_some(())).await.expect("dependents gone");
        assert!(fake.get::<Node>("", "n").is_some());
    }
}
