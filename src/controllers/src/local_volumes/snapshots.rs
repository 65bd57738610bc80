//! VolumeSnapshot support for local volumes. It creates a VolumeSnapshotContent for each snapshot and mirrors its
//! status; the node copies the files and marks the content ready. Snapshots of CSI drivers are handled by
//! [`crate::snapshots`].
//!
//! An external snapshot-controller also acts on these snapshots, so this module must converge with what that controller
//! writes.

use std::collections::HashSet;
use std::sync::Arc;

use client::{Change, EventRecorder, EventType, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use objects::local_volumes::{
    DIRECTORY, FINALIZER, NODE, PROVISIONER, SIZE, SOURCE, awaits_removal, is_local, non_empty_value, path,
    without_ours,
};
use objects::snapshots::{
    API_VERSION, ContentSource, ContentSpec, HOLDS_CONTENT, SnapshotRef, VolumeSnapshot, VolumeSnapshotClass,
    VolumeSnapshotContent,
};
use objects::volumes::{are_bound, volume_of};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::context::{Context, synced};
use crate::controller_ref::has_finalizer;
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};
use crate::snapshots::external_controller::ExternalControllerActive;
use crate::snapshots::{
    DEFAULT_CLASS, PVCS_BY_SNAPSHOT, content, fail, is_external_active, source_of, wait_for_crds, was_taken,
    write_status,
};
use crate::volumes::owner;

pub(super) fn start(context: &Context, external: &ExternalControllerActive, events: &EventRecorder) {
    let (own, external, events) = (context.clone(), external.clone(), events.clone());
    context.spawn(async move {
        wait_for_crds(&own).await;
        start_now(&own, external, events);
    });
}

fn start_now(context: &Context, external: ExternalControllerActive, events: EventRecorder) {
    let all = SnapshotController::new(context, external, events);
    let queue = context.queue("local-snapshots");
    context.feed_own(&all.snapshots, &queue);
    context.feed(&all.contents, &queue, |change| {
        let owner = &change.object().spec.volume_snapshot_ref;
        vec![ObjectKey::new(owner.namespace.clone(), owner.name.clone())]
    });
    context.feed(&all.readers.claims, &queue, |change| source_of(change.object()).into_iter().collect());
    let readers = all.readers.clone();
    context.feed(&all.readers.volumes, &queue, move |change| readers.source(change.object()).into_iter().collect());
    // A snapshot may be created before its class, including the default class.
    let begun = all.snapshots.clone();
    context.feed(&all.classes, &queue, move |_| untaken(&begun.list()));
    start_contents(context, &all);
    let ready = vec![
        synced(&all.snapshots),
        synced(&all.contents),
        synced(&all.classes),
        synced(&all.readers.claims),
        synced(&all.readers.volumes),
    ];
    context.run(queue, all, ready);
}

fn untaken(snapshots: &[Arc<VolumeSnapshot>]) -> Vec<ObjectKey> {
    snapshots.iter().filter(|snapshot| !was_taken(snapshot)).map(|snapshot| ObjectKey::of(&**snapshot)).collect()
}

fn start_contents(context: &Context, all: &SnapshotController) {
    let (snapshots, contents, readers) = (all.snapshots.clone(), all.contents.clone(), all.readers.clone());
    let (nodes, orphaned) = (context.informers.of::<Node>(), OrphanedContents::default());
    let queue = context.queue("local-snapshot-contents");
    context.feed_own(&contents, &queue);
    let noted = orphaned.clone();
    context.feed(&snapshots, &queue, move |change| {
        if let Change::Deleted(snapshot) = change {
            noted.record(snapshot);
        }
        vec![key_of_content(change.object())]
    });
    // A PVC that is being restored from a snapshot keeps its data in use.
    let known = snapshots.clone();
    context.feed(&readers.claims, &queue, move |change| {
        let snapshot = source_of(change.object()).and_then(|key| known.get_key(&key));
        snapshot.map(|snapshot| key_of_content(&snapshot)).into_iter().collect()
    });
    let (known, users) = (snapshots.clone(), readers.clone());
    context.feed(&readers.volumes, &queue, move |change| {
        let snapshot = users.source(change.object()).and_then(|key| known.get_key(&key));
        snapshot.map(|snapshot| key_of_content(&snapshot)).into_iter().collect()
    });
    let ready =
        vec![synced(&snapshots), synced(&contents), synced(&readers.claims), synced(&readers.volumes), synced(&nodes)];
    context.run(
        queue,
        ContentController { context: context.clone(), snapshots, contents, readers, nodes, orphaned },
        ready,
    );
}

fn key_of_content(snapshot: &VolumeSnapshot) -> ObjectKey {
    ObjectKey::cluster(content::name_for(snapshot))
}

/// Finds the PVCs that are restored from snapshots.
#[derive(Clone)]
struct RestoringClaims {
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
}

impl RestoringClaims {
    /// The snapshot that a volume is restored from.
    fn source(&self, volume: &PersistentVolume) -> Option<ObjectKey> {
        let claim = self.claims.get_key(&owner(volume)?)?;
        source_of(&claim)
    }

    /// Whether a PVC is still being restored from the snapshot.
    fn is_restoring(&self, snapshot: &VolumeSnapshot) -> bool {
        let claims = self.claims.by_index(&PVCS_BY_SNAPSHOT, &ObjectKey::of(snapshot).to_string());
        claims.iter().filter(|claim| claim.metadata.deletion_timestamp.is_none()).any(|claim| {
            let volume = volume_of(claim).and_then(|name| self.volumes.get("", name));
            volume.is_none_or(|volume| non_empty_value(&volume.metadata, SIZE).is_none())
        })
    }
}

/// Contents whose snapshot was deleted first, until they are reconciled. Normally the finalizer prevents this, but a
/// user can remove it and would then have data outside any quota. A content without a snapshot is not enough evidence,
/// because the snapshot may be about to be restored.
#[derive(Clone, Default)]
struct OrphanedContents(Arc<Mutex<HashSet<ObjectKey>>>);

impl OrphanedContents {
    /// Pre-provisioned contents are left to their creator.
    fn record(&self, snapshot: &VolumeSnapshot) {
        if snapshot.spec.source.volume_snapshot_content_name.is_none() {
            self.0.lock().insert(key_of_content(snapshot));
        }
    }
}

struct SnapshotController {
    context: Context,
    snapshots: Informer<VolumeSnapshot>,
    contents: Informer<VolumeSnapshotContent>,
    classes: Informer<VolumeSnapshotClass>,
    readers: RestoringClaims,
    external: ExternalControllerActive,
    events: EventRecorder,
}

impl Reconcile for SnapshotController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(snapshot) = self.snapshots.get_key(&key) else { return Ok(Next::Done) };
        let (name, is_terminating) = (content::name_for(&snapshot), snapshot.metadata.deletion_timestamp.is_some());
        let mut content = self.contents.get("", &name);
        if content.is_none() && is_terminating && has_finalizer(&snapshot.metadata, FINALIZER) {
            // The informer may miss a content that was just created, which would leak with its data.
            content = self.context.cluster_api::<VolumeSnapshotContent>().get_opt(&name).await?.map(Arc::new);
        }
        if content.as_ref().is_some_and(|content| content.spec.driver != PROVISIONER) {
            return Ok(Next::Done);
        }
        match (is_terminating, content) {
            (true, content) => self.remove(&snapshot, content.filter(|content| content.is_of(&snapshot))).await?,
            (false, Some(content)) => self.update_status(&snapshot, &content).await?,
            // Do not retake it: today's files would appear under the old name. The general snapshot controller reports
            // the missing content.
            (false, None) if was_taken(&snapshot) => {}
            (false, None) => self.create(&snapshot).await?,
        }
        Ok(Next::Done)
    }
}

impl SnapshotController {
    fn new(context: &Context, external: ExternalControllerActive, events: EventRecorder) -> Self {
        let informers = &context.informers;
        Self {
            context: context.clone(),
            snapshots: informers.of(),
            contents: informers.of(),
            classes: informers.of(),
            readers: RestoringClaims { claims: informers.of(), volumes: informers.of() },
            external,
            events,
        }
    }

    async fn remove(
        &self,
        snapshot: &VolumeSnapshot,
        content: Option<Arc<VolumeSnapshotContent>>,
    ) -> Result<(), ReconcileError> {
        if !has_finalizer(&snapshot.metadata, FINALIZER) {
            return Ok(());
        }
        let Some(content) = content else {
            return self.set_finalizers(snapshot, &without_ours(&snapshot.metadata), None).await;
        };
        if !awaits_removal(&content.metadata) && self.readers.is_restoring(snapshot) {
            // The PVC or its PV enqueues the snapshot again.
            let text = "Snapshot is being used to restore a PVC";
            self.events.event(snapshot, EventType::Warning, "SnapshotDeletePending", text);
            return Ok(());
        }
        if content.spec.deletion_policy != "Delete" {
            return self.set_finalizers(snapshot, &without_ours(&snapshot.metadata), None).await;
        }
        // The content's deletion enqueues the snapshot again.
        if content.metadata.deletion_timestamp.is_none() {
            delete(&self.context, &content).await?;
        }
        Ok(())
    }

    async fn set_finalizers(
        &self,
        snapshot: &VolumeSnapshot,
        finalizers: &[String],
        class: Option<&str>,
    ) -> Result<(), ReconcileError> {
        let meta = &snapshot.metadata;
        let mut patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version,
                                            "finalizers": finalizers}});
        if let Some(class) = class {
            patch["spec"] = json!({"volumeSnapshotClassName": class});
        }
        let api = self.context.api::<VolumeSnapshot>(meta.namespace.as_deref().unwrap_or_default());
        let name = meta.name.as_deref().unwrap_or_default();
        client::retry::optional(api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        Ok(())
    }

    async fn create(&self, snapshot: &VolumeSnapshot) -> Result<(), ReconcileError> {
        let content = match self.content(snapshot) {
            Ok(Some(content)) => content,
            Ok(None) => return Ok(()),
            Err(text) => {
                // Without a class or a volume the driver is unknown, and the general snapshot controller reports that.
                // An external snapshot-controller would keep overwriting this error with its own.
                let is_ours = match snapshot.spec.volume_snapshot_class_name.as_deref() {
                    Some(class) => self.classes.get("", class).is_some(),
                    None => self.volume(snapshot).is_some(),
                };
                if is_ours && !is_external_active(&self.external) {
                    let message = format!("Failed to create snapshot content with error {text}");
                    let message = ("SnapshotContentCreationFailed", message);
                    fail(&self.context, &self.events, snapshot, message, true).await?;
                }
                return Err(ReconcileError::Blocked(text));
            }
        };
        if !has_finalizer(&snapshot.metadata, FINALIZER) {
            // The update enqueues the snapshot again.
            return self
                .set_finalizers(snapshot, &with_ours(snapshot), content.spec.volume_snapshot_class_name.as_deref())
                .await;
        }
        let api = self.context.cluster_api::<VolumeSnapshotContent>();
        match api.create(&PostParams::default(), &content).await {
            Err(error) if !client::retry::is_already_exists(&error) => return Err(error.into()),
            _ => {}
        }
        let name = ObjectKey::of(snapshot);
        let text = format!("Waiting for a snapshot {name} to be created by the CSI driver.");
        self.events.event(snapshot, EventType::Normal, "CreatingSnapshot", text);
        Ok(())
    }

    /// The content to create; `None` if the snapshot is for another driver.
    fn content(&self, snapshot: &VolumeSnapshot) -> Result<Option<VolumeSnapshotContent>, String> {
        let (meta, source) = (&snapshot.metadata, &snapshot.spec.source);
        let namespace = meta.namespace.clone().unwrap_or_default();
        let Some(claim) = source.persistent_volume_claim_name.as_deref() else { return Ok(None) };
        let class = self.class(snapshot)?.filter(|class| class.driver == PROVISIONER);
        let Some(class) = class else { return Ok(None) };
        let volume = self.volume(snapshot).ok_or_else(|| format!("PVC {claim} does not exist or is not bound yet"))?;
        if !is_local(&volume) {
            return other_driver_result(snapshot);
        }
        if non_empty_value(&volume.metadata, SIZE).is_none() {
            return Err("no pod has used the volume yet".to_owned());
        }
        let (name, from) = (content::name_for(snapshot), path(&volume).unwrap_or_default());
        let parent = from.rsplit_once('/').map_or("", |(parent, _)| parent);
        let notes =
            [(SOURCE.to_owned(), from.to_owned()), (DIRECTORY.to_owned(), format!("{parent}/.snapshots/{name}"))];
        let node = non_empty_value(&volume.metadata, NODE).unwrap_or_default().to_owned();
        Ok(Some(VolumeSnapshotContent {
            api_version: API_VERSION.to_owned(),
            kind: VolumeSnapshotContent::KIND.to_owned(),
            metadata: ObjectMeta {
                name: Some(name),
                labels: Some([(NODE.to_owned(), node)].into()),
                annotations: Some(notes.into()),
                finalizers: Some(vec![HOLDS_CONTENT.to_owned(), FINALIZER.to_owned()]),
                ..ObjectMeta::default()
            },
            spec: ContentSpec {
                deletion_policy: class.deletion_policy.clone(),
                driver: PROVISIONER.to_owned(),
                source: ContentSource { volume_handle: volume.metadata.name.clone(), snapshot_handle: None },
                source_volume_mode: Some("Filesystem".to_owned()),
                volume_snapshot_class_name: class.metadata.name.clone(),
                volume_snapshot_ref: SnapshotRef {
                    api_version: Some(API_VERSION.to_owned()),
                    kind: Some(VolumeSnapshot::KIND.to_owned()),
                    name: meta.name.clone().unwrap_or_default(),
                    namespace,
                    uid: meta.uid.clone(),
                },
            },
            status: None,
        }))
    }

    /// The PV of the snapshot's source PVC.
    fn volume(&self, snapshot: &VolumeSnapshot) -> Option<Arc<PersistentVolume>> {
        let claim = snapshot.spec.source.persistent_volume_claim_name.as_deref()?;
        let claim = self.readers.claims.get(snapshot.metadata.namespace.as_deref()?, claim)?;
        let volume = self.readers.volumes.get("", volume_of(&claim)?)?;
        are_bound(&volume, &claim).then_some(volume)
    }

    /// The class that the snapshot names, or the default of this driver.
    fn class(&self, snapshot: &VolumeSnapshot) -> Result<Option<Arc<VolumeSnapshotClass>>, String> {
        let Some(name) = snapshot.spec.volume_snapshot_class_name.as_deref() else {
            let is_default =
                |class: &VolumeSnapshotClass| non_empty_value(&class.metadata, DEFAULT_CLASS) == Some("true");
            let mut classes = self.classes.list().into_iter();
            return Ok(classes.find(|class| class.driver == PROVISIONER && is_default(class)));
        };
        let class = self.classes.get("", name);
        class.map(Some).ok_or_else(|| format!("VolumeSnapshotClass {name} does not exist"))
    }

    async fn update_status(
        &self,
        snapshot: &VolumeSnapshot,
        content: &VolumeSnapshotContent,
    ) -> Result<(), ReconcileError> {
        if !content.is_of(snapshot) {
            return Err(ReconcileError::Blocked("the VolumeSnapshotContent is bound to another snapshot".to_owned()));
        }
        if !has_finalizer(&snapshot.metadata, FINALIZER) {
            // A pre-provisioned content is also deleted with its snapshot.
            return self.set_finalizers(snapshot, &with_ours(snapshot), None).await;
        }
        let Some(status) = status_update(snapshot, content) else { return Ok(()) };
        let is_ready = status["readyToUse"] == true;
        write_status(&self.context, snapshot, &status).await?;
        if is_ready {
            let text = format!("Snapshot {} is ready to use.", ObjectKey::of(snapshot));
            self.events.event(snapshot, EventType::Normal, "SnapshotReady", text);
        }
        Ok(())
    }
}

async fn delete(context: &Context, content: &VolumeSnapshotContent) -> Result<(), ReconcileError> {
    let preconditions = Preconditions { uid: content.metadata.uid.clone(), resource_version: None };
    let params = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
    let name = content.metadata.name.as_deref().unwrap_or_default();
    client::retry::optional(context.cluster_api::<VolumeSnapshotContent>().delete(name, &params).await)?;
    Ok(())
}

fn with_ours(snapshot: &VolumeSnapshot) -> Vec<String> {
    snapshot.metadata.finalizers.iter().flatten().cloned().chain([FINALIZER.to_owned()]).collect()
}

/// The result for a volume of another driver. If the snapshot names no class, that driver's default class applies.
fn other_driver_result(snapshot: &VolumeSnapshot) -> Result<Option<VolumeSnapshotContent>, String> {
    match &snapshot.spec.volume_snapshot_class_name {
        Some(_) => {
            Err(format!("the PVC's volume was not created by {PROVISIONER}, the driver of the VolumeSnapshotClass"))
        }
        None => Ok(None),
    }
}

/// The snapshot's new status, or `None` if it is up to date.
fn status_update(snapshot: &VolumeSnapshot, content: &VolumeSnapshotContent) -> Option<Value> {
    let (known, found) = (snapshot.status.clone().unwrap_or_default(), content.status.clone().unwrap_or_default());
    let ready = found.ready_to_use == Some(true);
    let is_current = known.bound_volume_snapshot_content_name == content.metadata.name
        && known.ready_to_use == Some(ready)
        && (found.error.is_none() || known.error == found.error);
    let made = found.creation_time.and_then(|time| Timestamp::from_nanosecond(time.into()).ok());
    (!is_current).then(|| {
        json!({
            "boundVolumeSnapshotContentName": content.metadata.name,
            "readyToUse": ready,
            "creationTime": made.map(|made| made.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()),
            "restoreSize": found.restore_size.map(|size| size.to_string()),
            "error": found.error,
        })
    })
}

struct ContentController {
    context: Context,
    snapshots: Informer<VolumeSnapshot>,
    contents: Informer<VolumeSnapshotContent>,
    readers: RestoringClaims,
    nodes: Informer<Node>,
    orphaned: OrphanedContents,
}

/// The patch for a content's metadata, if any. As with CSI drivers, data is kept while the content is in use.
fn metadata_patch(content: &VolumeSnapshotContent, node_exists: bool, is_used: bool) -> Option<Value> {
    let meta = &content.metadata;
    if awaits_removal(meta) {
        let stays = content.spec.deletion_policy != "Delete" || !node_exists;
        return stays.then(|| json!({"finalizers": without_ours(meta)}));
    }
    if meta.deletion_timestamp.is_some() {
        let all = meta.finalizers.as_deref().unwrap_or_default();
        let others: Vec<_> = all.iter().filter(|finalizer| *finalizer != HOLDS_CONTENT).collect();
        let is_held = is_used && has_finalizer(meta, FINALIZER);
        return (!is_held && others.len() < all.len()).then(|| json!({"finalizers": others}));
    }
    // A pre-provisioned content: its handle names the node and directory.
    let (node, directory) = content.spec.source.snapshot_handle.as_deref()?.split_once(':')?;
    if has_finalizer(meta, FINALIZER) {
        return None;
    }
    let mut finalizers = meta.finalizers.clone().unwrap_or_default();
    finalizers.retain(|finalizer| finalizer != HOLDS_CONTENT);
    finalizers.extend([HOLDS_CONTENT, FINALIZER].map(str::to_owned));
    Some(json!({"finalizers": finalizers, "labels": {NODE: node}, "annotations": {DIRECTORY: directory}}))
}

impl ContentController {
    /// Whether the content's snapshot is not terminating, or a PVC is still being restored from it.
    fn is_used(&self, content: &VolumeSnapshotContent) -> bool {
        let owner = &content.spec.volume_snapshot_ref;
        self.snapshots.get(&owner.namespace, &owner.name).is_some_and(|snapshot| {
            let is_named = content.metadata.name.as_deref() == Some(content::name_for(&snapshot).as_str());
            let is_wanted = || snapshot.metadata.deletion_timestamp.is_none() || self.readers.is_restoring(&snapshot);
            is_named && content.is_of(&snapshot) && is_wanted()
        })
    }

    /// Deletes a VolumeSnapshotContent whose VolumeSnapshot was already deleted.
    async fn delete_if_orphaned(&self, key: &ObjectKey) -> Result<(), ReconcileError> {
        if !self.orphaned.0.lock().contains(key) {
            return Ok(());
        }
        // The informer may miss a content that was just created.
        let content = self.context.cluster_api::<VolumeSnapshotContent>().get_opt(&key.name).await?;
        let is_left = |content: &VolumeSnapshotContent| {
            let is_ours = content.spec.driver == PROVISIONER && content.spec.deletion_policy == "Delete";
            is_ours && content.metadata.deletion_timestamp.is_none()
        };
        if let Some(content) = content.filter(is_left) {
            delete(&self.context, &content).await?;
        }
        self.orphaned.0.lock().remove(key);
        Ok(())
    }
}

impl Reconcile for ContentController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        self.delete_if_orphaned(&key).await?;
        let content = self.contents.get_key(&key).filter(|content| content.spec.driver == PROVISIONER);
        let Some(content) = content else { return Ok(Next::Done) };
        let node = non_empty_value(&content.metadata, NODE).and_then(|name| self.nodes.get("", name));
        if let Some(mut metadata) = metadata_patch(&content, node.is_some(), self.is_used(&content)) {
            metadata["uid"] = json!(content.metadata.uid);
            metadata["resourceVersion"] = json!(content.metadata.resource_version);
            let (api, patch) = (self.context.cluster_api::<VolumeSnapshotContent>(), json!({"metadata": metadata}));
            client::retry::optional(api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        }
        Ok(Next::Done)
    }
}

/// Snapshots of local volumes against the fake API server.
#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::Event;
    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;

    /// No external snapshot-controller is running.
    fn alone() -> ExternalControllerActive {
        watch::channel(false).1
    }

    #[tokio::test]
    async fn snapshot_is_kept_until_restores_finish() {
        let fake = FakeApi::new();
        let owner = json!({"namespace": "ns", "name": "s", "uid": "u"});
        let spec = json!({"driver": PROVISIONER, "deletionPolicy": "Delete", "volumeSnapshotRef": owner});
        let stored = json!({"metadata": {"name": "snapcontent-u", "finalizers": [FINALIZER]}, "spec": spec});
        fake.put(&content(stored)).unwrap();
        let meta = json!({"name": "s", "namespace": "ns", "uid": "u", "finalizers": [FINALIZER]});
        let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
        let snapshot: VolumeSnapshot = serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap();
        fake.put(&snapshot).unwrap();
        let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
        let spec = json!({"dataSource": source, "volumeName": "pv"});
        let claim = json!({"metadata": {"name": "new", "namespace": "ns", "uid": "c"}, "spec": spec});
        fake.put(&serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
        let volume = |notes: Value| -> PersistentVolume {
            let owner = json!({"namespace": "ns", "name": "new", "uid": "c"});
            let object = json!({"metadata": {"name": "pv", "annotations": notes}, "spec": {"claimRef": owner}});
            serde_json::from_value(object).unwrap()
        };
        fake.put(&volume(json!({}))).unwrap();
        fake.delete::<VolumeSnapshot>("ns", "s").unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        start_now(&context, alone(), context.recorder(PROVISIONER));
        let is_told = |event: &Event| event.reason.as_deref() == Some("SnapshotDeletePending");
        fake.wait_for(|fake| fake.list::<Event>().into_iter().find(is_told)).await.expect("it waits");
        // No node holds its files here, so that it may be gone at once.
        let goes = |fake: &FakeApi| {
            let content = fake.get::<VolumeSnapshotContent>("", "snapcontent-u");
            content.is_none_or(|content| content.metadata.deletion_timestamp.is_some()).then_some(())
        };
        assert!(goes(&fake).is_none());
        fake.put(&volume(json!({SIZE: "1Gi"}))).unwrap();
        fake.wait_for(goes).await.expect("it goes");
    }

    /// A claim with a volume that a pod has used.
    fn put_volume(fake: &FakeApi) {
        let notes = json!({objects::local_volumes::PROVISIONED_BY: PROVISIONER, SIZE: "1Gi"});
        let spec = json!({"local": {"path": "/v/pv"}, "claimRef": {"namespace": "ns", "name": "data", "uid": "c"}});
        let volume = json!({"metadata": {"name": "pv", "annotations": notes}, "spec": spec});
        fake.put(&serde_json::from_value::<PersistentVolume>(volume).unwrap()).unwrap();
        let claim = json!({"metadata": {"name": "data", "namespace": "ns", "uid": "c"}, "spec": {"volumeName": "pv"}});
        fake.put(&serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
    }

    fn put_class(fake: &FakeApi) {
        let class = json!({"metadata": {"name": "c", "annotations": {DEFAULT_CLASS: "true"}}, "driver": PROVISIONER});
        fake.put(&serde_json::from_value::<VolumeSnapshotClass>(class).unwrap()).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn takes_snapshot_created_before_its_class() {
        let fake = FakeApi::new();
        put_volume(&fake);
        let meta = json!({"name": "s", "namespace": "ns", "uid": "s", "finalizers": [FINALIZER]});
        let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
        let snapshot: VolumeSnapshot = serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap();
        fake.put(&snapshot).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        start_now(&context, alone(), context.recorder(PROVISIONER));
        let taken = |fake: &FakeApi| fake.get::<VolumeSnapshotContent>("", "snapcontent-s");
        // The paused clock runs out only when the controller has nothing left to do.
        assert!(fake.wait_for(taken).await.is_none(), "it has no class");
        put_class(&fake);
        fake.wait_for(taken).await.expect("it is taken");
    }

    #[tokio::test]
    async fn a_snapshot_whose_files_are_gone_is_not_taken_again() {
        let fake = FakeApi::new();
        put_volume(&fake);
        put_class(&fake);
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        let all = SnapshotController::new(&context, alone(), context.recorder(PROVISIONER));
        let RestoringClaims { claims, volumes } = &all.readers;
        tokio::join!(all.classes.synced(), claims.synced(), volumes.synced(), all.contents.synced());
        for (name, status) in [("lost", json!({"creationTime": "2026-01-01T00:00:00Z"})), ("new", json!({}))] {
            let meta = json!({"name": name, "namespace": "ns", "uid": name, "finalizers": [FINALIZER]});
            let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
            let snapshot = json!({"metadata": meta, "spec": spec, "status": status});
            fake.put(&serde_json::from_value::<VolumeSnapshot>(snapshot).unwrap()).unwrap();
            assert!(all.snapshots.until("ns", name, |_| true).await);
            all.reconcile(ObjectKey::new("ns", name)).await.unwrap();
            let content = fake.get::<VolumeSnapshotContent>("", &format!("snapcontent-{name}"));
            assert_eq!(content.is_some(), name == "new", "{name}");
        }
    }

    fn content(value: Value) -> VolumeSnapshotContent {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn snapshot_status_is_updated_once() {
        let content = content(json!({"metadata": {"name": "c"},
        "status": {"readyToUse": true, "restoreSize": 1024, "creationTime": 1_700_000_000_000_000_000_i64}}));
        let mut snapshot = VolumeSnapshot::default();
        let told = status_update(&snapshot, &content).unwrap();
        assert_eq!((told["restoreSize"].as_str(), told["readyToUse"].as_bool()), (Some("1024"), Some(true)));
        assert_eq!(told["creationTime"], "2023-11-14T22:13:20Z");
        snapshot.status = serde_json::from_value(told).unwrap();
        assert_eq!(status_update(&snapshot, &content), None);
        let status = snapshot.status.as_mut().unwrap();
        status.error = serde_json::from_value(json!({"message": "by somebody else"})).unwrap();
        assert_eq!(status_update(&snapshot, &content), None, "he would write it again");
    }

    #[test]
    fn ignores_other_drivers_volumes_unless_class_is_named() {
        let mut snapshot = VolumeSnapshot::default();
        assert!(other_driver_result(&snapshot).is_ok_and(|content| content.is_none()));
        snapshot.spec.volume_snapshot_class_name = Some("local-path".to_owned());
        assert!(other_driver_result(&snapshot).is_err());
    }

    #[tokio::test]
    async fn a_content_that_is_deleted_first_keeps_its_data_for_the_snapshot() {
        let fake = FakeApi::new();
        let owner = json!({"namespace": "ns", "name": "s", "uid": "u"});
        let spec = json!({"driver": PROVISIONER, "deletionPolicy": "Delete", "volumeSnapshotRef": owner});
        let meta = json!({"name": "snapcontent-u", "finalizers": [HOLDS_CONTENT, FINALIZER]});
        fake.put(&content(json!({"metadata": meta, "spec": spec}))).unwrap();
        let meta = json!({"name": "s", "namespace": "ns", "uid": "u", "finalizers": [FINALIZER]});
        let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
        let snapshot: VolumeSnapshot = serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap();
        fake.put(&snapshot).unwrap();
        fake.delete::<VolumeSnapshotContent>("", "snapcontent-u").unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        let informers = &context.informers;
        let readers = RestoringClaims { claims: informers.of(), volumes: informers.of() };
        let (snapshots, contents, nodes) = (informers.of(), informers.of(), informers.of());
        let all = ContentController {
            context: context.clone(),
            snapshots,
            contents,
            readers,
            nodes,
            orphaned: OrphanedContents::default(),
        };
        tokio::join!(all.snapshots.synced(), all.contents.synced(), all.nodes.synced(), all.readers.claims.synced());
        let key = ObjectKey::new("", "snapcontent-u");
        all.reconcile(key.clone()).await.unwrap();
        let kept = fake.get::<VolumeSnapshotContent>("", "snapcontent-u").expect("its snapshot is there");
        assert!(!awaits_removal(&kept.metadata), "no node removes the data");
        let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
        let claim = json!({"metadata": {"name": "new", "namespace": "ns", "uid": "c"}, "spec": {"dataSource": source}});
        fake.put(&serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
        assert!(all.readers.claims.until("ns", "new", |_| true).await);
        fake.delete::<VolumeSnapshot>("ns", "s").unwrap();
        assert!(all.snapshots.until("ns", "s", |own| own.metadata.deletion_timestamp.is_some()).await);
        all.reconcile(key.clone()).await.unwrap();
        let kept =
            fake.get::<VolumeSnapshotContent>("", "snapcontent-u").expect("a claim waits for its first consumer");
        assert!(!awaits_removal(&kept.metadata), "it is still to begin with the data");
        fake.delete::<PersistentVolumeClaim>("ns", "new").unwrap();
        let mut claims = all.readers.claims.subscribe();
        while all.readers.claims.get("ns", "new").is_some() {
            claims.next().await;
        }
        all.reconcile(key).await.unwrap();
        let left = fake.get::<VolumeSnapshotContent>("", "snapcontent-u").expect("its data is there");
        assert!(awaits_removal(&left.metadata), "the node's turn");
    }

    #[tokio::test]
    async fn a_snapshot_without_its_finalizer_leaves_no_data_behind() {
        let fake = FakeApi::new();
        let put = |name: &str| {
            let owner = json!({"namespace": "ns", "name": name, "uid": name});
            let spec = json!({"driver": PROVISIONER, "deletionPolicy": "Delete", "volumeSnapshotRef": owner});
            let meta = json!({"name": format!("snapcontent-{name}"), "finalizers": [HOLDS_CONTENT, FINALIZER]});
            fake.put(&content(json!({"metadata": meta, "spec": spec}))).unwrap();
        };
        ["s", "restored"].into_iter().for_each(put);
        let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
        let snapshot = json!({"metadata": {"name": "s", "namespace": "ns", "uid": "s"}, "spec": spec});
        fake.put(&serde_json::from_value::<VolumeSnapshot>(snapshot).unwrap()).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        let all = SnapshotController::new(&context, alone(), context.recorder(PROVISIONER));
        start_contents(&context, &all);
        assert!(all.snapshots.until("ns", "s", |_| true).await);
        fake.delete::<VolumeSnapshot>("ns", "s").unwrap();
        let none = |fake: &FakeApi| fake.get::<VolumeSnapshotContent>("", "snapcontent-s").is_none().then_some(());
        fake.wait_for(none).await.expect("the data goes");
        assert!(fake.get::<VolumeSnapshotContent>("", "snapcontent-restored").is_some(), "its snapshot is to come");
    }

    #[tokio::test]
    async fn pre_provisioned_content_is_deleted_with_snapshot() {
        let fake = FakeApi::new();
        let source = json!({"snapshotHandle": "gone:/v/.snapshots/s"});
        let owner = json!({"namespace": "ns", "name": "s"});
        let spec =
            json!({"driver": PROVISIONER, "deletionPolicy": "Delete", "source": source, "volumeSnapshotRef": owner});
        fake.put(&content(json!({"metadata": {"name": "old"}, "spec": spec}))).unwrap();
        let spec = json!({"source": {"volumeSnapshotContentName": "old"}});
        let snapshot = json!({"metadata": {"name": "s", "namespace": "ns", "uid": "u"}, "spec": spec});
        fake.put(&serde_json::from_value::<VolumeSnapshot>(snapshot).unwrap()).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        start_now(&context, alone(), context.recorder(PROVISIONER));
        let bound = |fake: &FakeApi| fake.get::<VolumeSnapshot>("ns", "s").filter(|own| own.status.is_some());
        fake.wait_for(bound).await.expect("it is bound");
        fake.delete::<VolumeSnapshot>("ns", "s").unwrap();
        let none = |fake: &FakeApi| fake.list::<VolumeSnapshotContent>().is_empty().then_some(());
        fake.wait_for(none).await.expect("its node is no more, and keeps nothing");
        let none = |fake: &FakeApi| fake.list::<VolumeSnapshot>().is_empty().then_some(());
        fake.wait_for(none).await.expect("nothing holds it");
    }

    #[test]
    fn retained_data_and_lost_nodes_do_not_block_deletion() {
        let going = |policy: &str, finalizers: &[&str]| {
            let metadata = json!({"finalizers": finalizers, "deletionTimestamp": "2026-01-01T00:00:00Z"});
            content(json!({"metadata": metadata, "spec": {"deletionPolicy": policy}}))
        };
        assert_eq!(metadata_patch(&going("Delete", &[FINALIZER]), true, false), None);
        assert_eq!(metadata_patch(&going("Delete", &[FINALIZER]), false, false), Some(json!({"finalizers": []})));
        assert_eq!(metadata_patch(&going("Retain", &[FINALIZER]), true, false), Some(json!({"finalizers": []})));
        let held = going("Retain", &[HOLDS_CONTENT, FINALIZER]);
        assert_eq!(metadata_patch(&held, true, true), None);
        assert_eq!(metadata_patch(&held, true, false), Some(json!({"finalizers": [FINALIZER]})));
        // The data is gone.
        assert_eq!(
            metadata_patch(&going("Delete", &[HOLDS_CONTENT, "a/b"]), true, true),
            Some(json!({"finalizers": ["a/b"]}))
        );
        assert_eq!(metadata_patch(&going("Delete", &["a/b"]), true, false), None);
        let known = content(json!({"metadata": {}, "spec": {"source": {"snapshotHandle": "n1:/v/.snapshots/s"}}}));
        let amended = metadata_patch(&known, true, false).unwrap();
        assert_eq!(amended["annotations"][DIRECTORY], "/v/.snapshots/s");
        assert_eq!(amended["finalizers"], json!([HOLDS_CONTENT, FINALIZER]));
    }
}
