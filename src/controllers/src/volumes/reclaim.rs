//! Maintains PV phases and applies the reclaim policy: a released PV is retained, or left to its provisioner to delete.
//!
//! A PV becomes `Released` only after the API server confirms that the PVC is gone, because provisioners then delete
//! the data.

use std::sync::Arc;

use client::{EventRecorder, EventType, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Patch, PatchParams};
use objects::volumes::{BOUND_BY_CONTROLLER, MIGRATED_TO, PROVISIONED_BY, annotation, modes_differ, volume_of};
use serde_json::{Value, json};

use super::{BY_CLAIM, owner, phase};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    SetPhase(&'static str),
    /// The reclaim policy is not supported: the event's reason and message.
    Fail(&'static str, String),
    /// The PVC is bound to another PV. This PV becomes available again, or stays pre-bound if a user bound it.
    Unbind,
    /// The volume modes differ.
    Mismatch,
}

/// `claim` is the one that the volume is bound to, if it is there still.
fn decide(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>) -> Step {
    let enter = |wanted: &'static str| if phase(volume) == wanted { Step::Nothing } else { Step::SetPhase(wanted) };
    if bound_uid(volume).is_none() {
        return enter("Available");
    }
    let Some(claim) = claim else { return release(volume) };
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    match volume_of(claim) {
        None if modes_differ(volume, claim) => Step::Mismatch,
        // The binder completes it.
        None => Step::Nothing,
        Some(bound) if bound == name => enter("Bound"),
        Some(_) if annotation(&volume.metadata, PROVISIONED_BY).is_some() && policy(volume) == "Delete" => {
            release(volume)
        }
        Some(_) => Step::Unbind,
    }
}

/// A failed PV stays failed, so that an administrator notices.
fn release(volume: &PersistentVolume) -> Step {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    match (phase(volume), policy(volume)) {
        ("Failed", _) | ("Released", "Retain") => Step::Nothing,
        ("Released", "Recycle") => {
            Step::Fail("VolumeFailedRecycle", "No recycler plugin found for the volume!".to_owned())
        }
        ("Released", _) if has_deleter(volume) => Step::Nothing,
        ("Released", _) => {
            let text =
                format!("error getting deleter volume plugin for volume {name:?}: no deletable volume plugin matched");
            Step::Fail("VolumeFailedDelete", text)
        }
        _ => Step::SetPhase("Released"),
    }
}

fn policy(volume: &PersistentVolume) -> &str {
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    policy.unwrap_or("Retain")
}

/// Whether an external provisioner will delete the PV.
fn has_deleter(volume: &PersistentVolume) -> bool {
    let meta = &volume.metadata;
    let maker = annotation(meta, PROVISIONED_BY).filter(|maker| !maker.is_empty());
    maker.is_some_and(|maker| !maker.starts_with("kubernetes.io/"))
        || annotation(meta, MIGRATED_TO).is_some()
        || volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some())
}

/// The UID of the bound PVC. A pre-bound PV has none.
fn bound_uid(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref().filter(|uid| !uid.is_empty())
}

struct PhaseController {
    context: Context,
    volumes: Informer<PersistentVolume>,
    claims: Informer<PersistentVolumeClaim>,
    recorder: EventRecorder,
}

pub(super) fn start(context: &Context) {
    let (volumes, claims) =
        (context.informers.of::<PersistentVolume>(), context.informers.of::<PersistentVolumeClaim>());
    let queue = context.queue("persistentvolume-binder");
    context.feed_own(&volumes, &queue);
    let of_claim = volumes.clone();
    context.feed(&claims, &queue, move |change| {
        let claim = change.object();
        let bound = of_claim.by_index(&BY_CLAIM, &ObjectKey::of(&**claim).to_string());
        let bound = bound.iter().map(|volume| ObjectKey::of(&**volume));
        bound.chain(volume_of(claim).map(ObjectKey::cluster)).collect()
    });
    let ready = vec![synced(&volumes), synced(&claims)];
    let recorder = context.recorder("persistentvolume-controller");
    context.run(queue, PhaseController { context: context.clone(), volumes, claims, recorder }, ready);
}

impl Reconcile for PhaseController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(volume) = self.volumes.get_key(&key) else { return Ok(Next::Done) };
        let claim = self.claim_of(&volume).await?;
        match decide(&volume, claim.as_deref()) {
            Step::Nothing => {}
            Step::SetPhase(phase) => self.set_phase(&volume, phase, None).await?,
            Step::Fail(reason, text) => {
                self.set_phase(&volume, "Failed", Some(&text)).await?;
                self.recorder.event(&*volume, EventType::Warning, reason, text);
            }
            Step::Unbind => self.unbind(&volume).await?,
            Step::Mismatch => self.report_mismatch(&volume, claim.as_deref()),
        }
        Ok(Next::Done)
    }
}

impl PhaseController {
    async fn claim_of(&self, volume: &PersistentVolume) -> Result<Option<Arc<PersistentVolumeClaim>>, ReconcileError> {
        let (Some(key), Some(uid)) = (owner(volume), bound_uid(volume)) else { return Ok(None) };
        let is_it = |claim: &PersistentVolumeClaim| claim.metadata.uid.as_deref() == Some(uid);
        let known = self.claims.get_key(&key).filter(|claim| is_it(claim));
        if known.is_some() || matches!(phase(volume), "Released" | "Failed") {
            return Ok(known);
        }
        let requested = self.context.api::<PersistentVolumeClaim>(&key.namespace).get_opt(&key.name).await?;
        Ok(requested.filter(|claim| is_it(claim)).map(Arc::new))
    }

    async fn set_phase(&self, volume: &PersistentVolume, phase: &str, why: Option<&str>) -> Result<(), ReconcileError> {
        let status = json!({"phase": phase, "message": why, "lastPhaseTransitionTime": Time(Timestamp::now())});
        let patch = Patch::Merge(json!({"metadata": revision_of(volume), "status": status}));
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        let api = self.context.cluster_api::<PersistentVolume>();
        client::retry::optional(api.patch_status(name, &PatchParams::default(), &patch).await)?;
        Ok(())
    }

    async fn unbind(&self, volume: &PersistentVolume) -> Result<(), ReconcileError> {
        let mut patch = json!({"metadata": revision_of(volume)});
        if annotation(&volume.metadata, BOUND_BY_CONTROLLER).is_some() {
            patch["metadata"]["annotations"] = json!({BOUND_BY_CONTROLLER: null});
            patch["spec"] = json!({"claimRef": null});
        } else {
            patch["spec"] = json!({"claimRef": {"uid": null, "resourceVersion": null}});
        }
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        let api = self.context.cluster_api::<PersistentVolume>();
        client::retry::optional(api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        Ok(())
    }

    fn report_mismatch(&self, volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>) {
        const REASON: &str = "VolumeMismatch";
        let Some(claim) = claim else { return };
        let (of_claim, of_volume) =
            (claim.metadata.name.as_deref().unwrap_or_default(), volume.metadata.name.as_deref().unwrap_or_default());
        let text = format!(
            "Cannot bind PersistentVolume to requested PersistentVolumeClaim {of_claim:?} due to incompatible volumeMode."
        );
        self.recorder.event(volume, EventType::Warning, REASON, text);
        let text = format!(
            "Cannot bind PersistentVolume {of_volume:?} to requested PersistentVolumeClaim due to incompatible volumeMode."
        );
        self.recorder.event(claim, EventType::Warning, REASON, text);
    }
}

fn revision_of(volume: &PersistentVolume) -> Value {
    json!({"uid": volume.metadata.uid, "resourceVersion": volume.metadata.resource_version})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::fixture::{claim, volume};

    fn bound(more: Value) -> PersistentVolume {
        let mut all = json!({"spec": {"claimRef": {"namespace": "ns", "name": "data", "uid": "c1"}}});
        objects::patch::merge_patch(&mut all, more);
        volume("v", all)
    }

    #[test]
    fn a_volume_follows_its_claim() {
        let named = |name: &str| claim(json!({"spec": {"volumeName": name}}));
        let (ours, elsewhere, seeking) = (named("v"), named("w"), claim(json!({})));
        let pending = volume("v", json!({"status": {"phase": "Pending"}}));
        assert_eq!(decide(&pending, None), Step::SetPhase("Available"));
        let kept = volume("v", json!({"spec": {"claimRef": {"namespace": "ns", "name": "data"}}}));
        assert_eq!(decide(&kept, None), Step::Nothing, "available, though for one claim only");
        assert_eq!(decide(&bound(json!({})), Some(&ours)), Step::SetPhase("Bound"));
        assert_eq!(decide(&bound(json!({})), Some(&seeking)), Step::Nothing);
        assert_eq!(decide(&bound(json!({"spec": {"volumeMode": "Block"}})), Some(&seeking)), Step::Mismatch);
        assert_eq!(decide(&bound(json!({})), Some(&elsewhere)), Step::Unbind);
        let made = json!({"metadata": {"annotations": {PROVISIONED_BY: "p"}}, "spec": {"persistentVolumeReclaimPolicy": "Delete"}});
        assert_eq!(decide(&bound(made), Some(&elsewhere)), Step::SetPhase("Released"), "nobody needs it");
    }

    #[test]
    fn released_pv_is_retained_or_left_to_provisioner() {
        assert_eq!(decide(&bound(json!({"status": {"phase": "Bound"}})), None), Step::SetPhase("Released"));
        let released = |policy: &str, maker: Option<&str>| {
            bound(json!({"metadata": {"annotations": {PROVISIONED_BY: maker}}, "status": {"phase": "Released"},
                         "spec": {"persistentVolumeReclaimPolicy": policy}}))
        };
        assert_eq!(decide(&released("Retain", None), None), Step::Nothing);
        assert_eq!(decide(&released("Delete", Some("rancher.io/local-path")), None), Step::Nothing);
        assert!(matches!(decide(&released("Delete", None), None), Step::Fail("VolumeFailedDelete", _)));
        assert!(matches!(decide(&released("Recycle", None), None), Step::Fail("VolumeFailedRecycle", _)));
        assert_eq!(decide(&bound(json!({"status": {"phase": "Failed"}})), None), Step::Nothing);
    }
}
