//! The lifecycle of provisioned local volumes: adoption from k3s's provisioner, expansion and release. The node removes
//! the data ([`objects::local_volumes`]); this module removes the finalizer only if the node no longer exists or the
//! data is retained.

use client::{Change, EventRecorder, EventType, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ConfigMap, Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Wire;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use objects::local_volumes::{
    FINALIZER, NODE, SIZE, awaits_removal, capacity, is_local, non_empty_value, path, without_ours,
};
use objects::quantity::Quantity;
use serde_json::{Value, json};

use super::provision::{disk_of, node_of, requested};
use super::scripts::{self, RETAINED};
use crate::context::{Context, synced};
use crate::controller_ref::has_finalizer;
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};
use crate::volumes::allocation::{allocated, patch_status};

/// Conditions of a PVC that is being expanded.
const RESIZE_CONDITIONS: [&str; 2] = ["Resizing", "FileSystemResizePending"];

#[derive(Debug, PartialEq)]
enum Step {
    Nothing,
    /// Takes the volume over from k3s's provisioner: it has data already.
    Adopt(String),
    /// The PVC is deleted, so delete the PV.
    Delete,
    /// Remove the finalizer and leave the data, with an optional warning.
    RemoveFinalizer(Option<String>),
    Grow(Wire),
    /// The node has finished the expansion.
    Grown(Wire),
}

struct VolumeState<'f> {
    volume: &'f PersistentVolume,
    /// The bound PVC.
    claim: Option<&'f PersistentVolumeClaim>,
    /// The StorageClass allows expansion.
    may_grow: bool,
    node_exists: bool,
}

impl VolumeState<'_> {
    fn plan(&self) -> Step {
        let volume = self.volume;
        let (meta, spec) = (&volume.metadata, volume.spec.as_ref());
        let policy = spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
        if awaits_removal(meta) {
            return match policy {
                Some("Delete") if self.node_exists => Step::Nothing,
                Some("Delete") => Step::RemoveFinalizer(Some(self.lost_node_message())),
                _ => Step::RemoveFinalizer(None),
            };
        }
        if meta.deletion_timestamp.is_some() || !is_local(volume) {
            return Step::Nothing;
        }
        if !has_finalizer(meta, FINALIZER)
            && let Some(node) = node_of(volume)
        {
            return Step::Adopt(node);
        }
        if volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Released") {
            return if policy == Some("Delete") { Step::Delete } else { Step::Nothing };
        }
        self.growth().unwrap_or(Step::Nothing)
    }

    fn lost_node_message(&self) -> String {
        let node = node_of(self.volume).unwrap_or_default();
        let path = path(self.volume).unwrap_or_default();
        format!("node {node} is no longer in the cluster: the data stays on its disk, in {path}")
    }

    fn growth(&self) -> Option<Step> {
        let claim = self.claim?;
        let status = claim.status.as_ref().filter(|status| status.phase.as_deref() == Some("Bound"))?;
        let (wanted, given) = (requested(claim)?, Wire(capacity(self.volume)?.to_owned()));
        // As upstream, an expansion that has started is completed, even if the request is lower by now.
        if allocated(claim) > Quantity::of(&given) {
            return Some(Step::Grow(Wire(allocated(claim).to_string())));
        }
        if self.may_grow && Quantity::of(wanted) > Quantity::of(&given) {
            return Some(Step::Grow(wanted.clone()));
        }
        let reported = Quantity::of(status.capacity.as_ref()?.get("storage")?);
        let is_made = non_empty_value(&self.volume.metadata, SIZE).is_none_or(|size| size == given.0);
        (reported < Quantity::of(&given) && is_made).then_some(Step::Grown(given))
    }
}

/// A PVC's conditions, except those for resizing.
fn other_conditions(claim: &PersistentVolumeClaim) -> Vec<PersistentVolumeClaimCondition> {
    let conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.filter(|condition| !RESIZE_CONDITIONS.contains(&condition.type_.as_str())).cloned().collect()
}

/// The status of a PVC being expanded to `size`, as external-resizer writes it.
fn growing(claim: &PersistentVolumeClaim, size: &Wire, now: Timestamp) -> Value {
    let mut conditions = other_conditions(claim);
    conditions.push(PersistentVolumeClaimCondition {
        type_: RESIZE_CONDITIONS[0].to_owned(),
        status: "True".to_owned(),
        last_transition_time: Some(Time(now)),
        ..PersistentVolumeClaimCondition::default()
    });
    json!({"conditions": conditions, "allocatedResources": {"storage": size}})
}

/// The status after expansion. `allocatedResources` stays set, which tells tools that no resize is in progress.
fn grown(claim: &PersistentVolumeClaim, size: &Wire) -> Value {
    json!({"capacity": {"storage": size}, "conditions": other_conditions(claim),
           "allocatedResources": {"storage": size}, "allocatedResourceStatuses": null})
}

pub(super) struct LifecycleController {
    context: Context,
    volumes: Informer<PersistentVolume>,
    claims: Informer<PersistentVolumeClaim>,
    classes: Informer<StorageClass>,
    nodes: Informer<Node>,
    config: Informer<ConfigMap>,
    events: EventRecorder,
}

pub(super) fn start(context: &Context, events: &EventRecorder) {
    let informers = &context.informers;
    let controller = LifecycleController {
        context: context.clone(),
        volumes: informers.of(),
        claims: informers.of(),
        classes: informers.of(),
        nodes: informers.of(),
        config: scripts::config_informer(context),
        events: events.clone(),
    };
    let queue = context.queue("local-volumes");
    context.feed_own(&controller.volumes, &queue);
    let all = controller.volumes.clone();
    context
        .feed(&controller.config, &queue, move |_| all.list().iter().map(|volume| ObjectKey::of(&**volume)).collect());
    context.feed(&controller.claims, &queue, |change| {
        let volume = change.object().spec.as_ref().and_then(|spec| spec.volume_name.clone());
        volume.map(ObjectKey::cluster).into_iter().collect()
    });
    let volumes = controller.volumes.clone();
    context.feed(&controller.nodes, &queue, move |change| match change {
        Change::Deleted(node) => {
            let name = node.metadata.name.as_deref();
            let mut left = volumes.list();
            left.retain(|volume| non_empty_value(&volume.metadata, NODE) == name);
            left.iter().map(|volume| ObjectKey::of(&**volume)).collect()
        }
        _ => Vec::new(),
    });
    let ready = vec![
        synced(&controller.volumes),
        synced(&controller.claims),
        synced(&controller.classes),
        synced(&controller.nodes),
        synced(&controller.config),
    ];
    context.run(queue, controller, ready);
}

impl Reconcile for LifecycleController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(volume) = self.volumes.get_key(&key) else { return Ok(Next::Done) };
        if scripts::must_retain(&self.config, &volume) {
            self.retain(&volume).await?;
            return Ok(Next::Done);
        }

        let claim = self.claim_of(&volume);
        let class = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
        let class = class.and_then(|name| self.classes.get("", name));
        let node = node_of(&volume).and_then(|name| self.nodes.get("", &name));
        let state = VolumeState {
            volume: &volume,
            claim: claim.as_deref(),
            may_grow: class.is_some_and(|class| class.allow_volume_expansion == Some(true)),
            node_exists: node.is_some(),
        };
        match (state.plan(), claim.as_deref()) {
            (Step::Nothing, _) => {}
            (Step::Adopt(node), _) => self.adopt(&volume, &node).await?,
            (Step::Delete, _) => self.delete(&volume).await?,
            (Step::RemoveFinalizer(message), _) => self.remove_finalizer(&volume, message).await?,
            (Step::Grow(size), Some(claim)) => self.grow(&volume, claim, node.as_deref(), &size).await?,
            (Step::Grown(size), Some(claim)) => self.grown(claim, &size).await?,
            (Step::Grow(_) | Step::Grown(_), None) => {}
        }
        Ok(Next::Done)
    }
}

impl LifecycleController {
    fn claim_of(&self, volume: &PersistentVolume) -> Option<std::sync::Arc<PersistentVolumeClaim>> {
        let owner = volume.spec.as_ref()?.claim_ref.as_ref()?;
        let claim = self.claims.get(owner.namespace.as_deref()?, owner.name.as_deref()?)?;
        (claim.metadata.uid == owner.uid).then_some(claim)
    }

    /// Changes the volume, provided that it is still as it was seen.
    async fn patch(&self, volume: &PersistentVolume, mut patch: Value) -> Result<(), ReconcileError> {
        let meta = &volume.metadata;
        patch["metadata"]["uid"] = json!(meta.uid);
        patch["metadata"]["resourceVersion"] = json!(meta.resource_version);
        let api = self.context.cluster_api::<PersistentVolume>();
        let name = meta.name.as_deref().unwrap_or_default();
        client::retry::optional(api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        Ok(())
    }

    async fn adopt(&self, volume: &PersistentVolume, node: &str) -> Result<(), ReconcileError> {
        let mut finalizers = volume.metadata.finalizers.clone().unwrap_or_default();
        finalizers.push(FINALIZER.to_owned());
        let metadata =
            json!({"finalizers": finalizers, "labels": {NODE: node}, "annotations": {SIZE: capacity(volume)}});
        self.patch(volume, json!({"metadata": metadata})).await
    }

    async fn retain(&self, volume: &PersistentVolume) -> Result<(), ReconcileError> {
        let reason = "rk does not run the custom teardown script or teardownCommand of kube-system/local-path-config";
        let spec = json!({"persistentVolumeReclaimPolicy": "Retain"});
        self.patch(volume, json!({"metadata": {"annotations": {RETAINED: reason}}, "spec": spec})).await?;

        let text = format!(
            "{reason}, so the reclaim policy is now Retain: archive or delete {} on node {} yourself",
            path(volume).unwrap_or_default(),
            node_of(volume).unwrap_or_default()
        );
        tracing::warn!(volume = volume.metadata.name.as_deref(), "{text}");
        self.events.event(volume, EventType::Warning, "VolumeRetained", text);
        Ok(())
    }

    async fn delete(&self, volume: &PersistentVolume) -> Result<(), ReconcileError> {
        let (uid, resource_version) = (volume.metadata.uid.clone(), volume.metadata.resource_version.clone());
        let params =
            DeleteParams { preconditions: Some(Preconditions { uid, resource_version }), ..DeleteParams::default() };
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        client::retry::optional(self.context.cluster_api::<PersistentVolume>().delete(name, &params).await)?;
        Ok(())
    }

    async fn remove_finalizer(&self, volume: &PersistentVolume, message: Option<String>) -> Result<(), ReconcileError> {
        self.patch(volume, json!({"metadata": {"finalizers": without_ours(&volume.metadata)}})).await?;
        if let Some(message) = message {
            self.events.event(volume, EventType::Warning, "VolumeFailedDelete", message);
        }
        Ok(())
    }

    async fn grow(
        &self,
        volume: &PersistentVolume,
        claim: &PersistentVolumeClaim,
        node: Option<&Node>,
        size: &Wire,
    ) -> Result<(), ReconcileError> {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        let bytes = Quantity::of(size).value();
        let in_own_directory = path(volume).is_some_and(|path| {
            let directory = self.context.config.local_storage.as_deref();
            directory.is_some_and(|directory| std::path::Path::new(path).starts_with(directory))
        });
        if let Some(disk) =
            node.filter(|_| in_own_directory).and_then(disk_of).filter(|disk| *disk > 0 && bytes > *disk)
        {
            let text = format!("resize volume {name}: {bytes} bytes requested, but the node's disk has only {disk}");
            self.events.event(claim, EventType::Warning, "VolumeResizeFailed", text.clone());
            return Err(ReconcileError::Blocked(text));
        }

        if allocated(claim) < Quantity::of(size) {
            patch_status(&self.context, claim, growing(claim, size, Timestamp::now())).await?;
            let text = format!("External resizer is resizing volume {name}");
            self.events.event(claim, EventType::Normal, "Resizing", text);
        }
        self.patch(volume, json!({"spec": {"capacity": {"storage": size}}})).await
    }

    async fn grown(&self, claim: &PersistentVolumeClaim, size: &Wire) -> Result<(), ReconcileError> {
        patch_status(&self.context, claim, grown(claim, size)).await?;
        self.events.event(claim, EventType::Normal, "VolumeResizeSuccessful", "Resize volume succeeded");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::local_volumes::{PROVISIONED_BY, PROVISIONER};

    fn volume(metadata: Value, phase: &str, policy: &str) -> PersistentVolume {
        let mut metadata = metadata;
        metadata["name"] = json!("pvc-1");
        metadata["annotations"][PROVISIONED_BY] = json!(PROVISIONER);
        let spec = json!({"local": {"path": "/v/a"}, "capacity": {"storage": "1Gi"}, "persistentVolumeReclaimPolicy": policy,
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": "kubernetes.io/hostname", "operator": "In", "values": ["n1"]}]}]}}});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": {"phase": phase}})).unwrap()
    }

    fn plan(volume: &PersistentVolume, node_exists: bool) -> Step {
        VolumeState { volume, claim: None, may_grow: true, node_exists }.plan()
    }

    #[test]
    fn deletes_data_only_with_delete_policy() {
        let held = json!({"finalizers": [FINALIZER]});
        assert_eq!(plan(&volume(held.clone(), "Released", "Delete"), true), Step::Delete);
        assert_eq!(plan(&volume(held.clone(), "Released", "Retain"), true), Step::Nothing);
        assert_eq!(plan(&volume(held, "Bound", "Delete"), true), Step::Nothing);
        let going = json!({"finalizers": [FINALIZER], "deletionTimestamp": "2026-01-01T00:00:00Z"});
        assert_eq!(plan(&volume(going.clone(), "Released", "Delete"), true), Step::Nothing);
        assert_eq!(plan(&volume(going.clone(), "Released", "Retain"), true), Step::RemoveFinalizer(None));
        let Step::RemoveFinalizer(Some(text)) = plan(&volume(going, "Released", "Delete"), false) else {
            panic!("kept")
        };
        assert!(text.contains("n1") && text.contains("/v/a"));
    }

    #[test]
    fn volumes_of_k3s_are_taken_over() {
        assert_eq!(plan(&volume(json!({}), "Bound", "Delete"), true), Step::Adopt("n1".to_owned()));
    }

    #[test]
    fn updates_pvc_capacity_after_node_expansion() {
        let claim = |wanted: &str, reported: &str| -> PersistentVolumeClaim {
            let spec = json!({"resources": {"requests": {"storage": wanted}}});
            let status = json!({"phase": "Bound", "capacity": {"storage": reported}});
            serde_json::from_value(json!({"metadata": {"name": "c"}, "spec": spec, "status": status})).unwrap()
        };
        let plan = |size: &str, claim: &PersistentVolumeClaim, may_grow| {
            let volume = volume(json!({"finalizers": [FINALIZER], "annotations": {SIZE: size}}), "Bound", "Delete");
            VolumeState { volume: &volume, claim: Some(claim), may_grow, node_exists: true }.plan()
        };
        assert_eq!(plan("1Gi", &claim("2Gi", "1Gi"), true), Step::Grow(Wire("2Gi".into())));
        assert_eq!(plan("1Gi", &claim("2Gi", "1Gi"), false), Step::Nothing);
        assert_eq!(plan("1Gi", &claim("1Gi", "512Mi"), true), Step::Grown(Wire("1Gi".into())));
        assert_eq!(plan("512Mi", &claim("1Gi", "512Mi"), true), Step::Nothing);
    }

    #[test]
    fn pvc_status_tracks_expansion() {
        let conditions = json!([{"type": "Unused", "status": "False"}]);
        let mut claim: PersistentVolumeClaim =
            serde_json::from_value(json!({"metadata": {"name": "c"}, "status": {"conditions": conditions}})).unwrap();
        let size = Wire("2Gi".into());
        let status = growing(&claim, &size, Timestamp::UNIX_EPOCH);
        assert_eq!(
            (&status["allocatedResources"]["storage"], &status["conditions"][1]["type"]),
            (&json!("2Gi"), &json!("Resizing"))
        );
        claim.status = serde_json::from_value(status).unwrap();
        let status = grown(&claim, &size);
        assert_eq!(status["allocatedResources"], status["capacity"]);
        assert_eq!(status["conditions"], conditions);
    }

    #[tokio::test]
    async fn records_the_size_in_the_pvc_before_it_grows_the_volume() {
        let fake = client::testing::FakeApi::new();
        let stop = tokio_util::sync::CancellationToken::new();
        let class = json!({"metadata": {"name": "local"}, "provisioner": PROVISIONER, "allowVolumeExpansion": true});
        fake.put(&serde_json::from_value::<StorageClass>(class).unwrap()).unwrap();
        let claim = json!({"metadata": {"name": "c", "namespace": "shop", "uid": "u"},
            "spec": {"volumeName": "pvc-1", "resources": {"requests": {"storage": "2Gi"}}},
            "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
        fake.put(&serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
        let mut volume = volume(json!({"finalizers": [FINALIZER], "annotations": {SIZE: "1Gi"}}), "Bound", "Delete");
        let spec = volume.spec.as_mut().unwrap();
        spec.storage_class_name = Some("local".to_owned());
        spec.claim_ref = serde_json::from_value(json!({"namespace": "shop", "name": "c", "uid": "u"})).unwrap();
        fake.put(&volume).unwrap();

        let config = crate::Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), client::Informers::new(fake.client()), config, stop.clone());
        start(&context, &context.recorder(PROVISIONER));
        let is_grown = |volume: &PersistentVolume| capacity(volume) == Some("2Gi");
        fake.wait_for(|fake| fake.list().into_iter().find(is_grown)).await.expect("the PV grows");

        let first = fake.writes().into_iter().find(|write| write.contains("/persistentvolume")).unwrap();
        assert!(first.contains("/persistentvolumeclaims/c/status"), "{first}");
        stop.cancel();
    }
}
