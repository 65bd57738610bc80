//! The CSI snapshot controller, equivalent to upstream's snapshot-controller. It creates, binds and deletes
//! `VolumeSnapshotContent` objects; each driver's sidecar takes and deletes the snapshots.
//!
//! This controller stands by while an external snapshot-controller runs ([`external_controller`]). Both write the same
//! fields, so either can continue the other's work. Local volumes are handled by the built-in provisioner.

pub(crate) mod content;
pub(crate) mod external_controller;
mod plan;
mod source_protection;

use std::sync::Arc;

use client::retry::{is_already_exists, optional};
use client::{EventRecorder, EventType, Index, Informer, ObjectKey, Observed};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use objects::local_volumes::PROVISIONER;
use objects::snapshots::{GROUP, HOLDS_CONTENT, VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent};
use objects::volumes::{are_bound, volume_of};
use serde_json::{Value, json};

use self::external_controller::ExternalControllerActive;
use self::plan::{SnapshotState, Step, is_ready};
use crate::context::{Context, synced};
use crate::controller_ref::has_finalizer;
use crate::error::ReconcileError;
use crate::pod_control;
use crate::queue::Queue;
use crate::runner::{Next, Reconcile};
use crate::volumes::owner;

pub(crate) const DEFAULT_CLASS: &str = "snapshot.storage.kubernetes.io/is-default-class";
/// Annotation of a content: its snapshot is being deleted.
const BEING_DELETED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";
/// Finalizer on a PVC while a snapshot of it is being taken.
const PVC_FINALIZER: &str = "snapshot.storage.kubernetes.io/pvc-as-source-protection";
/// Finalizers on a snapshot: one protects restores, the other waits for the content's deletion.
const SNAPSHOT_FINALIZERS: &[&str] = &[
    "snapshot.storage.kubernetes.io/volumesnapshot-as-source-protection",
    "snapshot.storage.kubernetes.io/volumesnapshot-bound-protection",
];

/// Snapshots that are not ready, by the claim they are taken of, as `namespace/claim`.
const UNREADY_BY_PVC: Index<VolumeSnapshot> = Index { name: "snapshots begun", values: unready_source };
/// PVCs by the snapshot that they are restored from.
pub(crate) const PVCS_BY_SNAPSHOT: Index<PersistentVolumeClaim> = Index {
    name: "claims restored",
    values: |claim| source_of(claim).map(|key| key.to_string()).into_iter().collect(),
};

fn unready_source(snapshot: &VolumeSnapshot) -> Vec<String> {
    let claim = snapshot.spec.source.persistent_volume_claim_name.as_deref().filter(|_| !is_ready(snapshot));
    let namespace = snapshot.metadata.namespace.as_deref().unwrap_or_default();
    claim.map(|claim| ObjectKey::new(namespace, claim).to_string()).into_iter().collect()
}

/// The snapshot that a PVC is restored from.
pub(crate) fn source_of(claim: &PersistentVolumeClaim) -> Option<ObjectKey> {
    let source = claim.spec.as_ref()?.data_source.as_ref()?;
    let is_snapshot = source.kind == "VolumeSnapshot" && source.api_group.as_deref() == Some(GROUP);
    let namespace = claim.metadata.namespace.clone().unwrap_or_default();
    is_snapshot.then(|| ObjectKey::new(namespace, source.name.clone()))
}

fn is_pending(claim: &PersistentVolumeClaim) -> bool {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Pending")
}

pub(crate) fn is_external_active(external: &ExternalControllerActive) -> bool {
    *external.borrow()
}

/// Whether the snapshot was ever taken.
pub(crate) fn was_taken(snapshot: &VolumeSnapshot) -> bool {
    snapshot.status.as_ref().is_some_and(|status| status.creation_time.is_some())
}

pub(crate) fn start(context: &Context, external: &ExternalControllerActive) {
    let (own, external) = (context.clone(), external.clone());
    context.spawn(async move {
        wait_for_crds(&own).await;
        start_now(&own, &external);
    });
}

/// Waits for the snapshot CRDs, which the first server creates at startup.
pub(crate) async fn wait_for_crds(context: &Context) {
    context.wait_for_crd::<VolumeSnapshotClass>().await;
    context.wait_for_crd::<VolumeSnapshotContent>().await;
    context.wait_for_crd::<VolumeSnapshot>().await;
}

fn start_now(context: &Context, external: &ExternalControllerActive) {
    let informers = &context.informers;
    let controller = SnapshotController {
        context: context.clone(),
        snapshots: informers.of(),
        contents: informers.of(),
        classes: informers.of(),
        claims: informers.of(),
        volumes: informers.of(),
        nodes: informers.of(),
        external: external.clone(),
        events: context.recorder("snapshot-controller"),
    };
    source_protection::start(context, external);
    start_contents(context, external, controller.events.clone());
    let SnapshotController { snapshots, contents, classes, claims, volumes, nodes, .. } = &controller;
    let queue = context.queue("volume-snapshot");
    resync_on_handover(context, external, snapshots, &queue);
    context.feed_own(snapshots, &queue);
    context.feed(contents, &queue, |change| {
        let owner = &change.object().spec.volume_snapshot_ref;
        vec![ObjectKey::new(owner.namespace.clone(), owner.name.clone())]
    });
    let all = snapshots.clone();
    context.feed(claims, &queue, move |change| {
        let claim = change.object();
        of_claim(&all, &ObjectKey::of(&**claim)).into_iter().chain(source_of(claim)).collect()
    });
    let all = snapshots.clone();
    context.feed(volumes, &queue, move |change| {
        owner(change.object()).map(|claim| of_claim(&all, &claim)).unwrap_or_default()
    });
    let all = snapshots.clone();
    context.feed(classes, &queue, move |_| {
        let waiting = all.list().into_iter().filter(|snapshot| !is_ready(snapshot));
        waiting.map(|snapshot| ObjectKey::of(&*snapshot)).collect()
    });
    let ready =
        vec![synced(snapshots), synced(contents), synced(classes), synced(claims), synced(volumes), synced(nodes)];
    context.run(queue, controller, ready);
}

fn start_contents(context: &Context, external: &ExternalControllerActive, events: EventRecorder) {
    let contents = context.informers.of::<VolumeSnapshotContent>();
    let queue = context.queue("volume-snapshot-content");
    context.feed_own(&contents, &queue);
    resync_on_handover(context, external, &contents, &queue);
    let ready = vec![synced(&contents)];
    context.run(
        queue,
        ContentController { context: context.clone(), contents, external: external.clone(), events },
        ready,
    );
}

/// Enqueues all objects when an external snapshot-controller starts or stops.
fn resync_on_handover<K: Observed>(
    context: &Context,
    external: &ExternalControllerActive,
    informer: &Informer<K>,
    queue: &Queue,
) {
    let (mut external, all, queue) = (external.clone(), informer.clone(), queue.clone());
    context.spawn(async move {
        while external.changed().await.is_ok() {
            all.list().iter().for_each(|object| queue.add(ObjectKey::of(&**object)));
        }
    });
}

/// The snapshots that are being taken of a claim.
fn of_claim(snapshots: &Informer<VolumeSnapshot>, claim: &ObjectKey) -> Vec<ObjectKey> {
    snapshots.by_index(&UNREADY_BY_PVC, &claim.to_string()).iter().map(|snapshot| ObjectKey::of(&**snapshot)).collect()
}

struct SnapshotController {
    context: Context,
    snapshots: Informer<VolumeSnapshot>,
    contents: Informer<VolumeSnapshotContent>,
    classes: Informer<VolumeSnapshotClass>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    nodes: Informer<Node>,
    external: ExternalControllerActive,
    events: EventRecorder,
}

impl Reconcile for SnapshotController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(snapshot) = self.snapshots.get_key(&key).filter(|_| !is_external_active(&self.external)) else {
            return Ok(Next::Done);
        };
        let name = content::name_for(&snapshot);
        let content = self.content(&snapshot, &name).await?;
        let claim = snapshot.spec.source.persistent_volume_claim_name.as_deref();
        let claim = claim.and_then(|claim| self.claims.get(&key.namespace, claim));
        let volume = claim.as_ref().and_then(|claim| {
            let volume = self.volumes.get("", volume_of(claim)?)?;
            are_bound(&volume, claim).then_some(volume)
        });
        let node = volume.as_ref().and_then(|volume| self.only_node(volume));
        let step = plan::decide(&SnapshotState {
            snapshot: &snapshot,
            content: content.as_deref(),
            claim: claim.as_deref(),
            volume: volume.as_deref(),
            node: node.as_deref(),
            classes: &self.classes.list(),
            is_restoring: self
                .claims
                .by_index(&PVCS_BY_SNAPSHOT, &key.to_string())
                .iter()
                .any(|claim| is_pending(claim)),
        });
        self.apply_step(&key, &snapshot, &name, step).await?;
        Ok(Next::Done)
    }
}

impl SnapshotController {
    async fn content(
        &self,
        snapshot: &VolumeSnapshot,
        name: &str,
    ) -> Result<Option<Arc<VolumeSnapshotContent>>, ReconcileError> {
        let known = self.contents.get("", name);
        if known.is_some() || snapshot.metadata.deletion_timestamp.is_none() {
            return Ok(known);
        }
        // The informer may miss a content that was just created, which would leak with its data.
        Ok(self.context.cluster_api::<VolumeSnapshotContent>().get_opt(name).await?.map(Arc::new))
    }

    /// The only node that matches the volume's node affinity, if there is exactly one.
    fn only_node(&self, volume: &PersistentVolume) -> Option<String> {
        let wanted = volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?;
        let nodes = self.nodes.list();
        let mut able = nodes.iter().filter(|node| objects::selector::node_selector_matches(wanted, node));
        let first = able.next()?.metadata.name.clone();
        first.filter(|_| able.next().is_none())
    }

    async fn apply_step(
        &self,
        key: &ObjectKey,
        snapshot: &VolumeSnapshot,
        content: &str,
        step: Step,
    ) -> Result<(), ReconcileError> {
        let contents = self.context.cluster_api::<VolumeSnapshotContent>();
        match step {
            Step::Nothing => {}
            Step::Patch(mut patch) => {
                patch["metadata"]["uid"] = json!(snapshot.metadata.uid);
                patch["metadata"]["resourceVersion"] = json!(snapshot.metadata.resource_version);
                let api = self.context.api::<VolumeSnapshot>(&key.namespace);
                optional(api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
            }
            Step::PatchContent(patch) => {
                optional(contents.patch(content, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
            }
            Step::DeleteContent => {
                optional(contents.delete(content, &DeleteParams::default()).await)?;
            }
            Step::Create(new) => match contents.create(&PostParams::default(), &new).await {
                Ok(_) => {
                    let text = format!("Waiting for a snapshot {key} to be created by the CSI driver.");
                    self.events.event(snapshot, EventType::Normal, "CreatingSnapshot", text);
                }
                Err(error) if is_already_exists(&error) => {}
                Err(error) => {
                    let why = pod_control::message(&error);
                    let text = format!("Error creating volume snapshot content object for snapshot {key}: {why}.");
                    self.events.event(snapshot, EventType::Warning, "CreateSnapshotContentFailed", text);
                    return Err(error.into());
                }
            },
            Step::UpdateStatus(status) => self.update_status(key, snapshot, status).await?,
            Step::Fail { reason, text, fatal } => {
                fail(&self.context, &self.events, snapshot, (reason, text), fatal).await?;
            }
            Step::Wait(reason, text) => self.events.event(snapshot, EventType::Warning, reason, text),
        }
        Ok(())
    }

    async fn update_status(
        &self,
        key: &ObjectKey,
        snapshot: &VolumeSnapshot,
        status: Value,
    ) -> Result<(), ReconcileError> {
        write_status(&self.context, snapshot, &status).await?;
        if !status["creationTime"].is_null() {
            let text = format!("Snapshot {key} was successfully created by the CSI driver.");
            self.events.event(snapshot, EventType::Normal, "SnapshotCreated", text);
        }
        if status["readyToUse"] == true {
            let text = format!("Snapshot {key} is ready to use.");
            self.events.event(snapshot, EventType::Normal, "SnapshotReady", text);
        }
        Ok(())
    }
}

pub(crate) async fn write_status(
    context: &Context,
    snapshot: &VolumeSnapshot,
    status: &Value,
) -> Result<(), ReconcileError> {
    let meta = &snapshot.metadata;
    let patch = json!({"metadata": {"uid": meta.uid}, "status": status});
    let api = context.api::<VolumeSnapshot>(meta.namespace.as_deref().unwrap_or_default());
    let name = meta.name.as_deref().unwrap_or_default();
    optional(api.patch_status(name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
    Ok(())
}

/// Reports an error once, as an event and in the status. A `fatal` error also clears `readyToUse`.
pub(crate) async fn fail(
    context: &Context,
    events: &EventRecorder,
    snapshot: &VolumeSnapshot,
    (reason, text): (&str, String),
    fatal: bool,
) -> Result<(), ReconcileError> {
    let known = snapshot.status.as_ref().and_then(|status| status.error.as_ref()?.message.as_deref());
    if known == Some(text.as_str()) {
        return Ok(());
    }
    let now = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let mut status = json!({"error": {"message": text, "time": now}});
    if fatal {
        status["readyToUse"] = json!(false);
    }
    events.event(snapshot, EventType::Warning, reason, text);
    write_status(context, snapshot, &status).await
}

/// Adds the finalizer that holds a content until its driver has handled the data.
struct ContentController {
    context: Context,
    contents: Informer<VolumeSnapshotContent>,
    external: ExternalControllerActive,
    events: EventRecorder,
}

impl Reconcile for ContentController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let content = self.contents.get_key(&key).filter(|content| content.spec.driver != PROVISIONER);
        let Some(content) = content.filter(|_| !is_external_active(&self.external)) else { return Ok(Next::Done) };
        let (meta, source) = (&content.metadata, &content.spec.source);
        if source.volume_handle.is_some() == source.snapshot_handle.is_some() {
            let text = "Exactly one of VolumeHandle and SnapshotHandle should be specified";
            self.events.event(&*content, EventType::Warning, "ContentValidationError", text);
            return Ok(Next::Done);
        }
        let is_bound = content.spec.volume_snapshot_ref.uid.as_ref().is_some_and(|uid| !uid.is_empty());
        if is_bound && meta.deletion_timestamp.is_none() && !has_finalizer(meta, HOLDS_CONTENT) {
            let mut finalizers = meta.finalizers.clone().unwrap_or_default();
            finalizers.push(HOLDS_CONTENT.to_owned());
            let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version,
                                            "finalizers": finalizers}});
            let api = self.context.cluster_api::<VolumeSnapshotContent>();
            optional(api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        }
        Ok(Next::Done)
    }
}

/// The snapshot lifecycle against the fake API server, with a simulated sidecar.
#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use serde::Serialize;
    use serde::de::DeserializeOwned;
    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;

    fn put<K>(fake: &FakeApi, object: Value)
    where
        K: kube::Resource<DynamicType = ()> + Serialize + DeserializeOwned,
    {
        fake.put(&serde_json::from_value::<K>(object).unwrap()).unwrap();
    }

    /// A bound claim `data` of a driver, and its default class.
    fn cluster() -> FakeApi {
        let fake = FakeApi::new();
        let owner = json!({"namespace": "ns", "name": "data", "uid": "c"});
        let spec = json!({"csi": {"driver": "d", "volumeHandle": "h"}, "claimRef": owner});
        put::<PersistentVolume>(&fake, json!({"metadata": {"name": "pv"}, "spec": spec}));
        let claim = json!({"metadata": {"name": "data", "namespace": "ns", "uid": "c"}, "spec": {"volumeName": "pv"}});
        put::<PersistentVolumeClaim>(&fake, claim);
        let meta = json!({"name": "fast", "annotations": {DEFAULT_CLASS: "true"}});
        put::<VolumeSnapshotClass>(&fake, json!({"metadata": meta, "driver": "d", "deletionPolicy": "Delete"}));
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        start_now(&context, &watch::channel(false).1);
        fake
    }

    fn create_snapshot(fake: &FakeApi) {
        let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
        put::<VolumeSnapshot>(fake, json!({"metadata": {"name": "s", "namespace": "ns", "uid": "u"}, "spec": spec}));
    }

    fn is_held(fake: &FakeApi) -> bool {
        let claim = fake.get::<PersistentVolumeClaim>("ns", "data");
        claim.is_some_and(|claim| has_finalizer(&claim.metadata, PVC_FINALIZER))
    }

    #[tokio::test]
    async fn snapshots_work_with_only_the_driver_sidecar() {
        let fake = cluster();
        create_snapshot(&fake);
        let mut content =
            fake.wait_for(|f| f.get::<VolumeSnapshotContent>("", "snapcontent-u")).await.expect("a content");
        assert!(is_held(&fake), "its source stays until it is taken");
        content.status =
            serde_json::from_value(json!({"readyToUse": true, "restoreSize": 1024, "snapshotHandle": "x"})).unwrap();
        fake.put(&content).unwrap();
        let is_done = |f: &FakeApi| f.get::<VolumeSnapshot>("ns", "s").filter(is_ready);
        let snapshot = fake.wait_for(is_done).await.expect("it is ready");
        assert_eq!(snapshot.spec.volume_snapshot_class_name.as_deref(), Some("fast"));
        fake.wait_for(|f| (!is_held(f)).then_some(())).await.expect("the claim is free");

        fake.delete::<VolumeSnapshot>("ns", "s").unwrap();
        let is_going = |content: &VolumeSnapshotContent| content.metadata.deletion_timestamp.is_some();
        let find = |f: &FakeApi| f.get::<VolumeSnapshotContent>("", "snapcontent-u").filter(is_going);
        let content = fake.wait_for(find).await.expect("the sidecar is told");
        assert!(objects::local_volumes::non_empty_value(&content.metadata, BEING_DELETED).is_some());
        assert!(fake.get::<VolumeSnapshot>("ns", "s").is_some(), "the data is still there");
        let done = Patch::Merge(json!({"metadata": {"finalizers": null}}));
        client::Api::<VolumeSnapshotContent>::all(fake.client())
            .patch("snapcontent-u", &PatchParams::default(), &done)
            .await
            .unwrap();
        fake.wait_for(|f| f.get::<VolumeSnapshot>("ns", "s").is_none().then_some(())).await.expect("both are gone");
    }

    #[tokio::test]
    async fn stands_by_while_external_controller_runs() {
        let fake = FakeApi::new();
        let owner = json!({"namespace": "ns", "name": "s", "uid": "u"});
        let spec = json!({"driver": "d", "source": {"volumeHandle": "h"}, "volumeSnapshotRef": owner});
        put::<VolumeSnapshotContent>(&fake, json!({"metadata": {"name": "c"}, "spec": spec}));
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        let (contents, (others, relief)) = (context.informers.of::<VolumeSnapshotContent>(), watch::channel(true));
        assert!(contents.until("", "c", |_| true).await);
        let events = context.recorder("snapshot-controller");
        let controller =
            ContentController { context: context.clone(), contents, external: relief.clone(), events: events.clone() };
        let is_held =
            |f: &FakeApi| f.get::<VolumeSnapshotContent>("", "c").filter(|c| has_finalizer(&c.metadata, HOLDS_CONTENT));
        controller.reconcile(ObjectKey::cluster("c")).await.unwrap();
        assert!(is_held(&fake).is_none());
        start_contents(&context, &relief, events);
        others.send_replace(false);
        fake.wait_for(is_held).await.expect("it is looked at anew");
    }
}
