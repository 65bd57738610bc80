//! `rk backup restore --into`: turns the selection of one volume into that of a new PVC with a new PersistentVolume.
//! The original PVC, its data and its pods are not touched, and an existing PVC is never written.

use super::selection::{SavedClaim, Selection};
use super::storage_dirs::StorageDirs;
use crate::import::ImportItem;
use crate::volumes::Volume;
use anyhow::{Context, ensure};
use client::Api;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use objects::local_volumes::{FINALIZER, NODE, PROVISIONED_BY, PROVISIONER};
use objects::names::{dns1123_label, dns1123_subdomain};
use serde_json::{Value, json};
use std::path::Path;

const HOSTNAME: &str = "kubernetes.io/hostname";

/// `target` is `NAME` or `NAMESPACE/NAME`. `volumes` are the cluster's.
pub(super) async fn redirect(
    selection: &mut Selection,
    target: &str,
    client: &kube::Client,
    volumes: &[Volume],
    storage: &mut StorageDirs,
) -> anyhow::Result<()> {
    let saved = selection.claims.pop().context("the backup has no such volume")?;
    let (namespace, name) = target.split_once('/').unwrap_or((&saved.namespace, target));
    ensure!(
        dns1123_label(namespace).is_empty() && dns1123_subdomain(name).is_empty(),
        "--into {target} must look like PVC or NAMESPACE/PVC"
    );
    ensure!(
        Api::<Namespace>::all(client.clone()).get_opt(namespace).await?.is_some(),
        "namespace {namespace} does not exist: create it first"
    );
    let unfinished = format!("--volume {saved} --into {namespace}/{name}");
    let interrupted = volumes.iter().find(|volume| {
        let is_own = volume.claim == Some((namespace.to_owned(), name.to_owned()));
        is_own && volume.maintenance.as_ref().is_some_and(|reason| reason.contains(&unfinished))
    });
    let existing = Api::<PersistentVolumeClaim>::namespaced(client.clone(), namespace).get_opt(name).await?;
    let is_resumed = |claim: &PersistentVolumeClaim| {
        interrupted.is_some_and(|volume| claim.spec.iter().any(|spec| spec.volume_name.as_ref() == Some(&volume.name)))
    };
    ensure!(existing.as_ref().is_none_or(is_resumed), "PVC {namespace}/{name} already exists: choose another --into");

    let volume_name = interrupted.map_or_else(random_name, |volume| volume.name.clone());
    let original = Volume::from_object(&saved.volume);
    let beside = original.as_ref().and_then(|original| Path::new(&original.path).parent());
    let parent = beside.or(storage.0.first().map(AsRef::as_ref)).context("there is no storage directory")?.to_owned();
    // The cluster confirms this directory, so it does not depend on the backup alone.
    if volumes.iter().any(|volume| Path::new(&volume.path).parent() == Some(&parent)) {
        storage.0.push(parent.clone());
    }
    // A provisioned volume may have moved since its data was saved.
    let saved_on = saved.data.as_ref().map_or("", |copy| copy.record.node.as_str());
    let node = original.as_ref().map_or(saved_on, |original| original.node.as_str());
    let labels = Api::<Node>::all(client.clone()).get_opt(node).await?.and_then(|found| found.metadata.labels);
    let hostname = labels.as_ref().and_then(|labels| labels.get(HOSTNAME)).map_or(node, String::as_str);
    let volume = new_volume(&saved.volume, &volume_name, node, hostname, &parent.join(&volume_name));
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {"volumeName": volume_name, "resources": {"requests": volume["spec"]["capacity"]},
            "accessModes": volume["spec"]["accessModes"],
            "storageClassName": volume["spec"]["storageClassName"].as_str().unwrap_or_default()}});
    let (namespace, name, volume) = (namespace.to_owned(), name.to_owned(), serde_json::from_value(volume)?);
    selection.namespace.clone_from(&namespace);
    selection.original = Some(saved.to_string());
    selection.objects = vec![ImportItem::new(String::new(), claim)];
    selection.claims = vec![SavedClaim { namespace, name, volume, data: saved.data }];
    Ok(())
}

/// A name like the provisioner's, because a node removes only such directories in every location.
fn random_name() -> String {
    let id = rustic_core::Id::random().to_hex();
    format!("pvc-{}", [&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..32]].join("-"))
}

/// A volume of the built-in provisioner, with the size and class of `saved`. Its data and its pods go to `node`, which
/// has the label `hostname`.
fn new_volume(saved: &PersistentVolume, name: &str, node: &str, hostname: &str, path: &Path) -> Value {
    let spec = saved.spec.clone().unwrap_or_default();
    let policy = spec.persistent_volume_reclaim_policy.filter(|policy| policy == "Retain");
    let term = json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [hostname]}]});
    let affinity = spec.node_affinity.map(|_| json!({"required": {"nodeSelectorTerms": [term]}}));
    let mut volume = json!({
        "metadata": {"name": name, "labels": {NODE: node}, "annotations": {PROVISIONED_BY: PROVISIONER},
            "finalizers": [FINALIZER]},
        "spec": {"accessModes": spec.access_modes, "capacity": spec.capacity, "nodeAffinity": affinity,
            "storageClassName": spec.storage_class_name,
            "persistentVolumeReclaimPolicy": policy.as_deref().unwrap_or("Delete")}});
    if objects::shared_volumes::is_exported(saved) {
        volume["metadata"]["annotations"][objects::shared_volumes::EXPORTED] = json!("true");
    }
    if objects::replicated_volumes::is_replicated(saved) {
        volume["spec"]["storageClassName"] = json!("local-path");
    }
    match spec.local {
        Some(_) => volume["spec"]["local"] = json!({"path": path.to_string_lossy()}),
        None => volume["spec"]["hostPath"] = json!({"path": path.to_string_lossy(), "type": "Directory"}),
    }
    volume
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_of_a_static_volume_is_a_provisioned_volume_that_its_node_can_remove() {
        let spec = json!({"local": {"path": "/mnt/disk"}, "capacity": {"storage": "1Ki"}, "nodeAffinity": {},
            "persistentVolumeReclaimPolicy": "Retain", "claimRef": {"namespace": "shop", "name": "data"}});
        let (saved, name) = (serde_json::from_value(json!({"spec": spec})).unwrap(), random_name());
        let path = Path::new("/root/storage").join(&name);
        let new = new_volume(&saved, &name, "edge", "edge-host", &path);
        let term = &new["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0];
        assert_eq!(term["matchExpressions"][0]["values"], json!(["edge-host"]), "pods must run where the data is");
        assert_eq!(new["spec"]["persistentVolumeReclaimPolicy"], "Retain");
        let volume = Volume::from_object(&serde_json::from_value(new).unwrap()).unwrap();
        assert_eq!((volume.node.as_str(), volume.capacity, volume.claim, volume.shared), ("edge", 1024, None, false));
        assert!(Path::new(&volume.path) == path && objects::local_volumes::may_remove(&path));
    }
}
