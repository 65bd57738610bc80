//! Finds the replica directories on this node's disks, including those that have no PersistentVolume.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use client::Api;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::ListParams;
use objects::replicated_volumes::{self, NODE_LABELS};
use serde::{Deserialize, Serialize};

use crate::volumes::VolumeContext;
use crate::volumes::local::inventory::VolumeDirectory;
use crate::volumes::replicated::loop_device::all_loop_devices;

/// The response to `/volumes/replicas`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaDirectories {
    /// The node's own storage directory.
    pub storage_dir: PathBuf,
    pub replicas: Vec<VolumeDirectory>,
}

impl ReplicaDirectories {
    /// Searches `storage_dir` and `places`, but no local volume, whose pods could imitate a replica. Blocking.
    pub(in crate::volumes) fn find(storage_dir: PathBuf, places: &[PathBuf], local: &HashSet<PathBuf>) -> Self {
        let parents = places.iter().chain([&storage_dir]).flat_map(|place| [place.clone(), place.join("replicated")]);
        let entries = parents.flat_map(|parent| fs::read_dir(parent).into_iter().flatten().flatten());

        let mut found = BTreeMap::new();
        for path in entries.map(|entry| entry.path()) {
            if !path.ancestors().any(|dir| local.contains(dir))
                && let Some(used_bytes) = replica_size(&path)
                && let Ok(real) = path.canonicalize()
            {
                found.insert(real, VolumeDirectory { path, used_bytes });
            }
        }
        Self { storage_dir, replicas: found.into_values().collect() }
    }
}

/// `None` unless the directory has the name and the files of a replica. Blocking.
pub(in crate::volumes) fn replica_size(dir: &Path) -> Option<u64> {
    let name = dir.file_name()?.to_str()?;
    let id = name.strip_prefix("pvc-").or_else(|| name.strip_prefix("volume-"))?;
    let is_generated = id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    if !is_generated || !dir.join("metadata.img").is_file() {
        return None;
    }
    Some(dir.join("data.img").symlink_metadata().ok()?.len())
}

/// The names of this node's replicas, according to a server. `None` if a record is damaged.
pub(in crate::volumes) async fn recorded_names(context: &VolumeContext) -> kube::Result<Option<Vec<String>>> {
    let api = Api::<PersistentVolume>::all(context.client.clone());
    let mut volumes = Vec::new();
    for label in NODE_LABELS {
        volumes.extend(api.list(&ListParams::default().labels(&format!("{label}={}", context.config.name))).await?);
    }
    Ok(volumes.iter().map(|volume| Some(replicated_volumes::record(volume)?.name)).collect())
}

/// Whether a directory may have a replica that is still needed. `names` are the [`recorded_names`]. Blocking.
pub(in crate::volumes) fn is_in_use(dir: &Path, names: Option<&[String]>) -> bool {
    let Ok(real) = dir.canonicalize() else { return false };
    let is_recorded = match names {
        Some(names) => names.iter().any(|name| dir.ends_with(name) || real.ends_with(name)),
        None => replica_size(&real).is_some(),
    };
    is_recorded || all_loop_devices().iter().any(|(_, file)| file.starts_with(&real))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_replicas_outside_local_volumes_and_protects_recorded_ones() {
        let top = tempfile::tempdir().unwrap();
        let names = ["ssd/pvc-1", "storage/replicated/volume-2", "storage/pvc-3", "storage/pvc-4_shop_db"];
        let dirs = names.map(|name| top.path().join(name));
        for dir in &dirs {
            fs::create_dir_all(dir).unwrap();
            fs::write(dir.join("data.img"), "data").unwrap();
            fs::write(dir.join("metadata.img"), "").unwrap();
        }

        let local = HashSet::from([dirs[2].clone()]);
        let found = ReplicaDirectories::find(top.path().join("storage"), &[top.path().join("ssd")], &local);
        assert_eq!(found.replicas.into_iter().map(|replica| replica.path).collect::<Vec<_>>(), dirs[..2]);

        let recorded = ["pvc-1".to_owned()];
        assert!(is_in_use(&dirs[0], Some(&recorded)));
        assert!(!is_in_use(&dirs[1], Some(&recorded)));
        assert!(is_in_use(&dirs[1], None));
    }
}
