//! Resolves a pod's PersistentVolumeClaims to their PersistentVolumes.

use std::sync::Arc;

use client::Api;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use objects::names::dns1123_subdomain;
use objects::pods::is_terminal;

use crate::context::Context;
use crate::offline;
use crate::pods::admission::matches_selector;

#[derive(Debug, thiserror::Error)]
pub(crate) enum PvcError {
    #[error("persistentvolumeclaim \"{0}\" not found")]
    NotFound(String),
    #[error("persistentvolumeclaim \"{0}\" is not bound yet")]
    Unbound(String),
    #[error("persistentvolumeclaim \"{0}\" is being deleted")]
    Deleting(String),
    #[error("persistentvolume \"{0}\" not found")]
    NoVolume(String),
    #[error("persistentvolume \"{volume}\" is not bound to claim \"{claim}\"")]
    BoundToOtherClaim { volume: String, claim: String },
    #[error("persistentvolume \"{0}\" has volumeMode Block, but its volume type does not support block devices")]
    Block(String),
    #[error("PVC \"{claim}\" was not created for pod \"{pod}\" (pod is not owner)")]
    NotOwned { claim: String, pod: String },
    #[error("persistentvolume \"{0}\" is not available on this node: no matching NodeSelectorTerms")]
    NodeAffinity(String),
    #[error("volume uses the ReadWriteOncePod access mode and is already in use by another pod")]
    InUse,
    #[error("a deleted pod still runs with this volume; waiting until it has stopped")]
    UsedByDeletedPod,
    #[error("cannot query the API server for the pod's claim or its volume")]
    Api(#[source] Box<kube::Error>),
}

/// A pod volume's reference to a claim.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PvcReference {
    pub(crate) claim: String,
    pub(crate) read_only: bool,
    /// The claim of a generic ephemeral volume, which must be owned by this pod.
    ephemeral: bool,
}

/// The claim that a pod volume refers to, if any.
pub(crate) fn pvc_reference(pod: &Pod, volume: &Volume) -> Option<PvcReference> {
    if let Some(source) = &volume.persistent_volume_claim {
        let read_only = source.read_only == Some(true);
        return Some(PvcReference { claim: source.claim_name.clone(), read_only, ephemeral: false });
    }
    let pod = pod.metadata.name.as_deref().unwrap_or_default();
    let claim = format!("{pod}-{}", volume.name);
    volume.ephemeral.as_ref().map(|_| PvcReference { claim, read_only: false, ephemeral: true })
}

/// Gets the claim and its bound volume.
pub(crate) async fn resolve(
    context: &Context,
    pod: &Pod,
    reference: &PvcReference,
) -> Result<(PersistentVolumeClaim, PersistentVolume), PvcError> {
    let claim = reference.claim.as_str();
    // The API does not validate `claimName`. In a URL, `data?` would find the PVC `data`, and the pod would use a volume
    // without counting as its user: during a restore, or beside another pod with ReadWriteOncePod.
    if !dns1123_subdomain(claim).is_empty() {
        return Err(PvcError::NotFound(claim.to_owned()));
    }

    let api_error = |error| PvcError::Api(Box::new(error));
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(context.client.clone(), namespace);
    let found = offline::get(context, pod, &claims, claim).await.map_err(api_error)?;
    let found = found.ok_or_else(|| PvcError::NotFound(claim.to_owned()))?;
    if reference.ephemeral && !is_owned(&found, pod) {
        let pod = pod.metadata.name.clone().unwrap_or_default();
        return Err(PvcError::NotOwned { claim: claim.to_owned(), pod });
    }
    let name = volume_of(&found).ok_or_else(|| PvcError::Unbound(claim.to_owned()))?;
    if found.metadata.deletion_timestamp.is_some() && found.metadata.finalizers.as_ref().is_none_or(Vec::is_empty) {
        return Err(PvcError::Deleting(claim.to_owned()));
    }
    let volumes: Api<PersistentVolume> = Api::all(context.client.clone());
    let volume = offline::get(context, pod, &volumes, name)
        .await
        .map_err(api_error)?
        .ok_or_else(|| PvcError::NoVolume(name.to_owned()))?;
    check_claim_ref(&volume, &found)?;
    Ok((found, volume))
}

/// The GID from the volume's annotation, whose members may write to it.
pub(crate) fn group(volume: &PersistentVolume) -> Option<u32> {
    objects::volumes::annotation(&volume.metadata, "pv.beta.kubernetes.io/gid")?.parse().ok()
}

/// Repeats the scheduler's checks for pods that bypassed it: the volume's node affinity, and exclusive access.
pub(crate) fn check(
    context: &Context,
    pod: &Pod,
    reference: &PvcReference,
    volume: &PersistentVolume,
) -> Result<(), PvcError> {
    let node = context.own_node();
    if node.is_some_and(|node| !matches_node_affinity(volume, &node)) {
        return Err(PvcError::NodeAffinity(volume.metadata.name.clone().unwrap_or_default()));
    }
    let others = context.pods.in_namespace(pod.metadata.namespace.as_deref().unwrap_or_default());
    if is_used_by_other_pod(volume, &reference.claim, pod, &others) { Err(PvcError::InUse) } else { Ok(()) }
}

pub(super) fn matches_node_affinity(volume: &PersistentVolume, node: &Node) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    affinity.is_none_or(|selector| matches_selector(node, selector))
}

/// Whether an older pod on the same node uses this ReadWriteOncePod volume. On a server, `pods` also includes other
/// nodes' pods and unscheduled pods, which may be waiting for this very volume.
fn is_used_by_other_pod(volume: &PersistentVolume, claim: &str, pod: &Pod, pods: &[Arc<Pod>]) -> bool {
    let modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    let age = |pod: &Pod| (pod.metadata.creation_timestamp.clone(), pod.metadata.uid.clone());
    let node = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
    let names = |pod: &Pod| {
        let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        volumes.any(|volume| pvc_reference(pod, volume).is_some_and(|reference| reference.claim == claim))
    };
    let mut same_node = pods.iter().filter(|other| node(other) == node(pod));
    modes == ["ReadWriteOncePod"] && same_node.any(|other| age(other) < age(pod) && !is_terminal(other) && names(other))
}

fn is_owned(claim: &PersistentVolumeClaim, pod: &Pod) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.controller == Some(true) && Some(&owner.uid) == pod.metadata.uid.as_ref())
}

fn volume_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    let bound = claim.status.as_ref()?.phase.as_deref() == Some("Bound");
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| bound && !name.is_empty())
}

/// Checks that the volume's `claimRef` points back to the claim.
fn check_claim_ref(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<(), PvcError> {
    let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    if owner.and_then(|owner| owner.uid.as_deref()) == claim.metadata.uid.as_deref() {
        return Ok(());
    }
    let name = |name: &Option<String>| name.clone().unwrap_or_default();
    Err(PvcError::BoundToOtherClaim { volume: name(&volume.metadata.name), claim: name(&claim.metadata.name) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_volumes_bound_to_this_claim_are_used() {
        let claim: PersistentVolumeClaim = serde_json::from_value(
            json!({"metadata": {"name": "c", "uid": "1"}, "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}}),
        )
        .unwrap();
        assert_eq!(volume_of(&claim), Some("v"));
        let volume = |uid: &str| -> PersistentVolume {
            let spec = json!({"local": {"path": "/data"}, "claimRef": {"name": "c", "uid": uid}});
            serde_json::from_value(json!({"metadata": {"name": "v"}, "spec": spec})).unwrap()
        };
        assert!(check_claim_ref(&volume("1"), &claim).is_ok());
        assert!(matches!(check_claim_ref(&volume("2"), &claim), Err(PvcError::BoundToOtherClaim { .. })));
    }

    #[test]
    fn volume_gid_annotation_must_be_a_number() {
        let volume = |gid: &str| -> PersistentVolume {
            let annotations = json!({"pv.beta.kubernetes.io/gid": gid});
            serde_json::from_value(json!({"metadata": {"name": "v", "annotations": annotations}})).unwrap()
        };
        assert_eq!(["777", "-1", "staff"].map(|gid| group(&volume(gid))), [Some(777), None, None]);
        assert_eq!(group(&PersistentVolume::default()), None);
    }

    #[test]
    fn volume_of_another_node_is_rejected() {
        let node: Node = serde_json::from_value(json!({"metadata": {"name": "n", "labels": {"zone": "a"}}})).unwrap();
        let volume = |zone: &str| -> PersistentVolume {
            let term = json!({"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]});
            let affinity = json!({"required": {"nodeSelectorTerms": [term]}});
            serde_json::from_value(json!({"metadata": {"name": "v"}, "spec": {"nodeAffinity": affinity}})).unwrap()
        };
        assert!(matches_node_affinity(&volume("a"), &node) && !matches_node_affinity(&volume("b"), &node));
        assert!(matches_node_affinity(&PersistentVolume::default(), &node));
    }

    #[test]
    fn read_write_once_pod_volume_belongs_to_the_oldest_running_pod() {
        let volume = |mode: &str| -> PersistentVolume {
            serde_json::from_value(json!({"metadata": {"name": "v"}, "spec": {"accessModes": [mode]}})).unwrap()
        };
        let pod = |uid: &str, phase: &str| -> Arc<Pod> {
            let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
            let meta = json!({"name": uid, "uid": uid, "creationTimestamp": "2026-01-01T00:00:00Z"});
            let spec = json!({"containers": [], "volumes": volumes});
            Arc::new(
                serde_json::from_value(json!({"metadata": meta, "spec": spec, "status": {"phase": phase}})).unwrap(),
            )
        };
        let (first, second) = (pod("1", "Running"), pod("2", "Pending"));
        let both = [first.clone(), second.clone()];
        let once = volume("ReadWriteOncePod");
        assert!(
            is_used_by_other_pod(&once, "data", &second, &both) && !is_used_by_other_pod(&once, "data", &first, &both)
        );
        assert!(!is_used_by_other_pod(&once, "other", &second, &both));
        assert!(!is_used_by_other_pod(&volume("ReadWriteOnce"), "data", &second, &both));
        assert!(!is_used_by_other_pod(&once, "data", &second, &[pod("1", "Succeeded"), second.clone()]));
        let mut here = Pod::clone(&second);
        here.spec.as_mut().unwrap().node_name = Some("n".to_owned());
        assert!(!is_used_by_other_pod(&once, "data", &here, &both), "the first has no node yet");
    }

    #[test]
    fn ephemeral_claim_must_be_owned_by_the_pod() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "web", "uid": "7"}})).unwrap();
        let volume: Volume = serde_json::from_value(json!({"name": "scratch", "ephemeral": {}})).unwrap();
        let reference = pvc_reference(&pod, &volume).unwrap();
        assert_eq!((reference.claim.as_str(), reference.ephemeral), ("web-scratch", true));
        let claim = |uid: &str| -> PersistentVolumeClaim {
            let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "web", "uid": uid, "controller": true});
            serde_json::from_value(json!({"metadata": {"ownerReferences": [owner]}})).unwrap()
        };
        assert!(is_owned(&claim("7"), &pod) && !is_owned(&claim("8"), &pod));
    }
}
