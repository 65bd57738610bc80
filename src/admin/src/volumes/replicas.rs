//! Matches the replica directories of the nodes with the PersistentVolumes, for `rk volume` and `rk status`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::StorageClass;
use objects::local_volumes;
use objects::replicated_volumes::{self, NODE_LABELS, PROVISIONER};

pub(crate) const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";

/// Where replicas may be, besides each node's own storage directory.
pub(crate) fn places(volumes: &[PersistentVolume], classes: &[StorageClass]) -> BTreeSet<PathBuf> {
    let records = volumes.iter().filter_map(replicated_volumes::record);
    let mut places: BTreeSet<_> = records.map(|record| PathBuf::from(record.directory)).collect();

    let classes = classes.iter().filter(|class| class.provisioner == PROVISIONER);
    places.extend(classes.filter_map(|class| class.parameters.as_ref()?.get("directory").map(PathBuf::from)));

    let local = volumes.iter().filter(|volume| local_volumes::is_local(volume) && !local_volumes::is_shared(volume));
    places.extend(local.filter_map(|volume| Path::new(local_volumes::path(volume)?).parent().map(Path::to_owned)));

    places.retain(|place| place.is_absolute());
    places
}

/// The API path of a node's [`node::ReplicaDirectories`].
pub(crate) fn request_path(node: &str, places: &BTreeSet<PathBuf>) -> String {
    let query = super::directory_query(places.iter().map(PathBuf::as_path));
    format!("/api/v1/nodes/{node}/proxy/volumes/replicas?{query}")
}

/// Whether a volume may need the replica in a node's directory.
pub(crate) fn is_needed_by(volume: &PersistentVolume, node: &str, dir: &Path) -> bool {
    match replicated_volumes::record(volume) {
        // A restored record may not yet name the node to which a replica has moved.
        Some(record) => dir.ends_with(&record.name) && (record.replica(node).is_some() || record.recovery.is_some()),
        None => NODE_LABELS.iter().any(|label| local_volumes::non_empty_value(&volume.metadata, label) == Some(node)),
    }
}

#[cfg(test)]
mod tests {
    use objects::replicated_volumes::Replication;

    use super::*;

    #[test]
    fn a_replica_on_a_third_node_is_needed_only_during_a_recovery() {
        let record = Replication::new("pvc-1".into(), String::new(), 17000, 1 << 30, ["a", "b"]);
        let is_needed = |record: &Replication, node: &str, dir: &str| {
            let volume = serde_json::from_value(replicated_volumes::source_patch(record)).unwrap();
            is_needed_by(&volume, node, Path::new(dir))
        };

        assert!(is_needed(&record, "a", "/data/replicated/pvc-1"));
        assert!(!is_needed(&record, "a", "/data/replicated/pvc-2"));
        assert!(!is_needed(&record, "c", "/data/replicated/pvc-1"));
        assert!(is_needed(&record.restored(), "c", "/data/replicated/pvc-1"));
    }
}
