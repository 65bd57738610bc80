//! Chooses the node that manages a volume on a shared filesystem. No I/O.
//!
//! A node knows only the volumes that it manages, and removes data that none of them needs. Volumes that share a
//! directory, and a clone and its source, must therefore be managed by the same node.

use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use objects::local_volumes::{NODE, is_local, is_shared, non_empty_value, path};

use super::provision::ProvisionError;

/// Assigns a new volume to the node that must manage it, if any. `origin` is the node that manages its data source.
pub(super) fn assign_node(
    mut volume: PersistentVolume,
    others: &[Arc<PersistentVolume>],
    origin: Option<&str>,
    is_there: impl Fn(&str) -> bool,
) -> Result<PersistentVolume, ProvisionError> {
    if !is_shared(&volume) {
        return Ok(volume);
    }
    let mut keeper = origin.filter(|node| is_there(node)).map(str::to_owned);
    for other in others.iter().filter(|other| paths_overlap(other, &volume)) {
        // No node removes the data of a deleted node.
        let Some(node) = non_empty_value(&other.metadata, NODE).filter(|node| is_there(node)) else { continue };
        if is_pending_removal(other, &volume) {
            let (directory, other) =
                (path(&volume).unwrap_or_default(), other.metadata.name.as_deref().unwrap_or_default());
            let text =
                format!("{directory} holds the data of the deleted volume {other} until node {node} has removed it");
            return Err(ProvisionError::AnyNode(text));
        }
        keeper = Some(node.to_owned());
    }
    if let Some(keeper) = keeper {
        volume.metadata.labels.get_or_insert_default().insert(NODE.to_owned(), keeper);
    }
    Ok(volume)
}

/// Whether another volume's directory is inside this volume's directory, or the reverse.
fn paths_overlap(other: &PersistentVolume, volume: &PersistentVolume) -> bool {
    let (Some(theirs), Some(own)) = (path(other).map(Path::new), path(volume).map(Path::new)) else { return false };
    other.metadata.name != volume.metadata.name
        && is_local(other)
        && is_shared(other)
        && (theirs.starts_with(own) || own.starts_with(theirs))
}

/// Whether the other volume's data is about to be removed. The first sign is a new PVC with the name of its PVC.
fn is_pending_removal(other: &PersistentVolume, volume: &PersistentVolume) -> bool {
    let policy = other.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let owner = |volume: &PersistentVolume| {
        let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
        Some((claim.namespace.clone()?, claim.name.clone()?))
    };
    let is_released = other.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Released");
    let is_former = owner(other).is_some() && owner(other) == owner(volume);
    policy == Some("Delete") && (other.metadata.deletion_timestamp.is_some() || is_released || is_former)
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::local_volumes::{PROVISIONED_BY, PROVISIONER};
    use serde_json::json;

    fn volume(name: &str, claim: &str, node: &str, path: &str, policy: &str) -> PersistentVolume {
        let metadata = json!({"name": name, "labels": {NODE: node}, "annotations": {PROVISIONED_BY: PROVISIONER}});
        let spec = json!({"hostPath": {"path": path}, "persistentVolumeReclaimPolicy": policy,
                          "claimRef": {"namespace": "shop", "name": claim, "uid": name}});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn keeper(
        new: PersistentVolume,
        others: &[PersistentVolume],
        origin: Option<&str>,
    ) -> Result<String, ProvisionError> {
        let others: Vec<_> = others.iter().cloned().map(Arc::new).collect();
        let entrusted = assign_node(new, &others, origin, |node| node != "deleted")?;
        Ok(non_empty_value(&entrusted.metadata, NODE).unwrap().to_owned())
    }

    #[test]
    fn overlapping_volumes_and_clones_share_a_node() {
        let new = || volume("new", "b", "n1", "/nfs/common", "Delete");
        let other = |node: &str, path: &str| volume("old", "a", node, path, "Delete");
        assert_eq!(keeper(new(), &[], None).unwrap(), "n1");
        assert_eq!(keeper(new(), &[other("n2", "/nfs/common")], None).unwrap(), "n2");
        assert_eq!(keeper(new(), &[other("n2", "/nfs/common/inner")], None).unwrap(), "n2");
        assert_eq!(keeper(new(), &[other("n2", "/nfs/common2")], None).unwrap(), "n1");
        assert_eq!(keeper(new(), &[other("deleted", "/nfs/common")], None).unwrap(), "n1");
        assert_eq!(keeper(new(), &[], Some("n3")).unwrap(), "n3");
        assert_eq!(keeper(new(), &[], Some("deleted")).unwrap(), "n1");
        let mut bound = new();
        bound.spec.as_mut().unwrap().node_affinity = Some(Default::default());
        assert_eq!(keeper(bound, &[other("n2", "/nfs/common")], None).unwrap(), "n1", "its node has a disk of its own");
    }

    #[test]
    fn does_not_reuse_directory_pending_removal() {
        let new = || volume("new", "data", "n1", "/nfs/shop/data", "Delete");
        let old = |claim: &str, policy: &str| volume("old", claim, "away", "/nfs/shop/data", policy);
        let refused = keeper(new(), &[old("data", "Delete")], None).unwrap_err().to_string();
        assert!(refused.contains("old") && refused.contains("away"), "{refused}");
        assert_eq!(keeper(new(), &[old("data", "Retain")], None).unwrap(), "away", "what is kept goes on");
        let mut released = old("other", "Delete");
        released.status = serde_json::from_value(json!({"phase": "Released"})).unwrap();
        assert!(keeper(new(), &[released], None).is_err());
    }
}
