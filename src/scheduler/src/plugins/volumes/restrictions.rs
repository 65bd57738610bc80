//! The VolumeRestrictions plugin: `ReadWriteOncePod` PVCs and disks that pods cannot share.

use crate::label_index::{Property, Token};
use crate::plugins::Rejection;
use crate::state::{Cluster, NodeInfo, PodInfo};
use k8s_openapi::api::core::v1::Volume;

const CLAIMED: &str = "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode";
const ATTACHED: &str = "node(s) had no available disk";

/// UIDs of scheduled pods that use one of this pod's `ReadWriteOncePod` PVCs.
pub(super) fn conflicting_pods(pod: &PodInfo, cluster: &Cluster) -> Vec<String> {
    let alone = |name: &str| {
        let spec = cluster.claim(pod, name).and_then(|claim| claim.spec.as_ref());
        spec.and_then(|spec| spec.access_modes.as_ref())
            .is_some_and(|modes| modes.iter().any(|mode| mode == "ReadWriteOncePod"))
    };
    let claims: Vec<&str> = pod.claims.iter().map(|claim| claim.name.as_str()).filter(|name| alone(name)).collect();
    if claims.is_empty() {
        return Vec::new();
    }
    let namespace = pod.namespace();
    let tokens: Vec<Token> = claims.iter().copied().map(|name| Property::Claim { namespace, name }.token()).collect();
    let others = cluster
        .index()
        .candidates(&tokens)
        .into_iter()
        .map(|(other, _)| other)
        .filter(|other| other.uid() != pod.uid());
    let conflicting = others.filter(|other| claims.iter().any(|claim| other.uses(namespace, claim)));
    conflicting.map(|other| other.uid().to_owned()).collect()
}

pub(super) fn filter(pod: &PodInfo, node: &NodeInfo, conflicting: &[String]) -> Result<(), Rejection> {
    let clash = |own: &Volume| node.pods.iter().flat_map(|other| volumes(other)).any(|other| conflicts(own, other));
    if volumes(pod).iter().filter(|volume| is_disk(volume)).any(clash) {
        return Err(Rejection::resolvable(ATTACHED));
    }
    match conflicting.is_empty() {
        true => Ok(()),
        false => Err(Rejection::resolvable(CLAIMED)),
    }
}

/// Whether the pod has a disk that pods cannot share.
pub(super) fn has_disk(pod: &PodInfo) -> bool {
    volumes(pod).iter().any(is_disk)
}

fn volumes(pod: &PodInfo) -> &[Volume] {
    pod.spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default()
}

fn is_disk(volume: &Volume) -> bool {
    volume.gce_persistent_disk.is_some()
        || volume.aws_elastic_block_store.is_some()
        || volume.iscsi.is_some()
        || volume.rbd.is_some()
}

/// Whether both volumes are the same disk and at least one is writable.
fn conflicts(a: &Volume, b: &Volume) -> bool {
    let written = |a: Option<bool>, b: Option<bool>| !(a == Some(true) && b == Some(true));
    if let (Some(a), Some(b)) = (&a.gce_persistent_disk, &b.gce_persistent_disk) {
        return a.pd_name == b.pd_name && written(a.read_only, b.read_only);
    }
    if let (Some(a), Some(b)) = (&a.aws_elastic_block_store, &b.aws_elastic_block_store) {
        return a.volume_id == b.volume_id;
    }
    if let (Some(a), Some(b)) = (&a.iscsi, &b.iscsi) {
        return a.iqn == b.iqn && written(a.read_only, b.read_only);
    }
    let (Some(a), Some(b)) = (&a.rbd, &b.rbd) else { return false };
    a.monitors.iter().any(|monitor| b.monitors.contains(monitor))
        && (&a.pool, &a.image) == (&b.pool, &b.image)
        && written(a.read_only, b.read_only)
}
