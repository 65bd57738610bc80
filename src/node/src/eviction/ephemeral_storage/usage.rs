//! Measures a pod's ephemeral storage usage: writable layers, logs, local ephemeral volumes, and the files that rk binds
//! into containers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use runtime::PodId;
use tokio::task::JoinHandle;

use crate::eviction::node_pressure::EvictionContext;
use crate::spec::container::log_directory;
use crate::volumes::{CSI_KIND_DIR, PV_LINK_KIND, bound_files, mountinfo};

/// Bytes by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StorageUsage {
    pub(super) volumes: BTreeMap<String, u64>,
    /// Per container: the writable layer of its newest instance plus all its logs and termination logs.
    pub(crate) containers: BTreeMap<String, u64>,
    /// The files that all containers share, such as `/etc/hosts`.
    pub(super) shared_files: u64,
    /// The number of inodes in the writable layers, logs and volumes.
    pub(crate) inodes: u64,
}

impl StorageUsage {
    pub(crate) fn total(&self) -> u64 {
        self.volumes.values().chain(self.containers.values()).sum::<u64>() + self.shared_files
    }
}

/// Walks the pod's files on a blocking thread. If `time_limit` expires, the files seen so far count.
pub(crate) fn measure(context: &EvictionContext, pod: &Pod, time_limit: Option<Duration>) -> JoinHandle<StorageUsage> {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let root = context.config.pod_root(uid);
    let logs = log_directory(&context.config.pod_logs, pod);
    let mut containers = context.runtime.pod_status(&PodId::new(uid)).map(|s| s.containers).unwrap_or_default();
    // The newest instance of each container comes last and overwrites the others.
    containers.sort_by_key(|container| container.spec.attempt);
    let layers: BTreeMap<String, Vec<PathBuf>> =
        containers.iter().map(|c| (c.spec.name.clone(), context.runtime.ephemeral_dirs(&c.id))).collect();
    let walk = move || {
        let end = time_limit.map(|time_limit| Instant::now() + time_limit);
        let mut inodes = 0;
        let mut disk = |path: &Path| {
            let usage = match end {
                Some(end) => runtime::disk_usage_until(path, end),
                None => runtime::disk_usage(path),
            };
            inodes += usage.inodes_used;
            usage.used_bytes
        };
        let files = bound_files::measure(&root);
        let mut containers = files.termination_logs;
        for (name, layer) in layers {
            let bytes = layer.iter().map(|dir| disk(dir)).sum::<u64>() + disk(&logs.join(&name));
            *containers.entry(name).or_default() += bytes;
        }
        let volumes = on_disk(&root.join("volumes")).into_iter().map(|(name, path)| (name, disk(&path))).collect();
        StorageUsage { volumes, containers, shared_files: files.shared, inodes }
    };
    tokio::task::spawn_blocking(walk)
}

/// The volumes in `<root>/<kind>/<name>`, except mount points: tmpfs uses no disk, and accessing the mount of an
/// unresponsive file server blocks.
fn on_disk(root: &Path) -> Vec<(String, PathBuf)> {
    let mounts: BTreeSet<PathBuf> = mountinfo::mounts_below(root).unwrap_or_default().into_iter().collect();
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    // CSI volumes are mounted one directory deeper.
    let shown = format!("kubernetes.io~{PV_LINK_KIND}");
    let kinds = entries(root).filter(|kind| !kind.ends_with(&shown) && !kind.ends_with(CSI_KIND_DIR));
    let volumes = kinds.flat_map(|kind| entries(&kind).collect::<Vec<_>>()).filter(|path| !mounts.contains(path));
    volumes.filter_map(|path| Some((path.file_name()?.to_str()?.to_owned(), path))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csi_volumes_do_not_count_as_ephemeral_storage() {
        let root = tempfile::tempdir().unwrap();
        for kind in ["claim", "csi"] {
            fs::create_dir_all(root.path().join(format!("kubernetes.io~{kind}/pv/mount"))).unwrap();
        }
        let cache = root.path().join("kubernetes.io~empty-dir/cache");
        fs::create_dir_all(&cache).unwrap();
        assert_eq!(on_disk(root.path()), [("cache".to_owned(), cache)]);
    }
}
