//! Counts what a pod keeps on the node's disk: writable layers, logs, and volumes that go with the pod.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use runtime::PodId;
use tokio::task::JoinHandle;

use crate::eviction::pressure::EvictionContext;
use crate::spec::container::log_directory;
use crate::volumes::{SHOWN, table};

/// Bytes by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(super) volumes: BTreeMap<String, u64>,
    /// Writable layer of the newest instance, and all logs.
    pub(crate) containers: BTreeMap<String, u64>,
}

impl Usage {
    pub(crate) fn total(&self) -> u64 {
        self.volumes.values().chain(self.containers.values()).sum()
    }
}

/// Walks the pod's files, off the async threads. Where `patience` ends before them, those seen by then count.
pub(crate) fn measure(context: &EvictionContext, pod: &Pod, patience: Option<Duration>) -> JoinHandle<Usage> {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let volumes = context.config.pod_root(uid).join("volumes");
    let logs = log_directory(&context.config.pod_logs, pod);
    let mut containers = context.runtime.pod_status(&PodId::new(uid)).map(|s| s.containers).unwrap_or_default();
    // Of each name the newest comes last, and stays.
    containers.sort_by_key(|container| container.spec.attempt);
    let layers: BTreeMap<String, Option<PathBuf>> =
        containers.iter().map(|c| (c.spec.name.clone(), context.runtime.writable_layer(&c.id).ok())).collect();
    let walk = move || {
        let end = patience.map(|patience| Instant::now() + patience);
        let disk = |path: &Path| match end {
            Some(end) => runtime::disk_usage_until(path, end).used_bytes,
            None => runtime::disk_usage(path).used_bytes,
        };
        let containers = layers.into_iter().map(|(name, layer)| {
            let bytes = layer.map_or(0, |layer| disk(&layer)) + disk(&logs.join(&name));
            (name, bytes)
        });
        Usage {
            containers: containers.collect(),
            volumes: on_disk(&volumes).into_iter().map(|(name, path)| (name, disk(&path))).collect(),
        }
    };
    tokio::task::spawn_blocking(walk)
}

/// The volumes in `<root>/<kind>/<name>`, without those that are mounts: memory is no disk, and a file server that does not
/// answer holds up whoever looks at its mount.
fn on_disk(root: &Path) -> Vec<(String, PathBuf)> {
    let mounts: BTreeSet<PathBuf> = table::below(root).unwrap_or_default().into_iter().collect();
    let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    // Storage drivers' are mounted one folder deeper.
    let shown = format!("kubernetes.io~{SHOWN}");
    let kinds = entries(root).filter(|kind| !kind.ends_with(&shown));
    let volumes = kinds.flat_map(|kind| entries(&kind).collect::<Vec<_>>()).filter(|path| !mounts.contains(path));
    volumes.filter_map(|path| Some((path.file_name()?.to_str()?.to_owned(), path))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_of_storage_drivers_are_not_the_pods_own() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("kubernetes.io~claim/pv/mount")).unwrap();
        let cache = root.path().join("kubernetes.io~empty-dir/cache");
        fs::create_dir_all(&cache).unwrap();
        assert_eq!(on_disk(root.path()), [("cache".to_owned(), cache)]);
    }
}
