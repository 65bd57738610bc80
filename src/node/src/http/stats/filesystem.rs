//! File system statistics for the summary: writable layers, logs and ephemeral volumes.

use std::path::Path;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde::Serialize;

use super::PodSummary;
use crate::http::backend::{DiskStats, VolumeStats};

/// The usage of a file system.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct FsStats {
    time: Timestamp,
    used_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    inodes_used: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    available_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    capacity_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    inodes_free: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    inodes: Option<u64>,
}

impl FsStats {
    /// One consumer's usage of a file system.
    pub(super) fn for_consumer(bytes: u64, inodes: Option<u64>, disk: Option<DiskStats>, time: Timestamp) -> FsStats {
        FsStats {
            time,
            used_bytes: bytes,
            inodes_used: inodes,
            available_bytes: disk.map(|disk| disk.available),
            capacity_bytes: disk.map(|disk| disk.capacity),
            inodes_free: disk.map(|disk| disk.inodes_free),
            inodes: disk.map(|disk| disk.inodes),
        }
    }

    pub(super) fn for_file_system(disk: DiskStats, time: Timestamp) -> FsStats {
        let used = disk.capacity.saturating_sub(disk.available);
        FsStats::for_consumer(used, Some(disk.inodes.saturating_sub(disk.inodes_free)), Some(disk), time)
    }

    /// The image file system, from its used bytes, available bytes and capacity.
    pub(super) fn images((used_bytes, available, capacity): (u64, u64, u64), time: Timestamp) -> FsStats {
        let (available_bytes, capacity_bytes) = (Some(available), Some(capacity));
        FsStats { available_bytes, capacity_bytes, ..FsStats::for_consumer(used_bytes, None, None, time) }
    }
}

/// The size of a container's logs, including those of previous instances.
pub(super) fn logs(newest: &Path, disk: Option<DiskStats>, time: Timestamp) -> Option<FsStats> {
    let files = std::fs::read_dir(newest.parent()?).ok()?;
    let sizes: Vec<u64> = files.flatten().filter_map(|file| Some(file.metadata().ok()?.len())).collect();
    Some(FsStats::for_consumer(sizes.iter().sum(), Some(sizes.len() as u64), disk, time))
}

/// The pod's total ephemeral storage usage.
pub(super) fn ephemeral_storage(
    summary: &PodSummary,
    pod: Option<&Pod>,
    volumes: &[VolumeStats],
    bound_file_bytes: u64,
    disk: Option<DiskStats>,
    time: Timestamp,
) -> FsStats {
    let containers = summary.containers.iter().flat_map(|one| one.rootfs.iter().chain(&one.logs));
    let written: u64 = containers.map(|used| used.used_bytes).sum();
    let is_ephemeral = |name: &str| pod.is_some_and(|pod| is_disk_empty_dir(pod, name));
    let volumes = volumes.iter().filter(|volume| is_ephemeral(&volume.name)).filter_map(|volume| volume.bytes.used);
    FsStats::for_consumer(written + bound_file_bytes + volumes.sum::<u64>(), None, disk, time)
}

/// Whether the volume is a disk-backed emptyDir.
fn is_disk_empty_dir(pod: &Pod, volume: &str) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let on_disk = |medium: Option<&str>| medium.is_none_or(str::is_empty);
    volumes.any(|one| one.name == volume && one.empty_dir.as_ref().is_some_and(|dir| on_disk(dir.medium.as_deref())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn log_usage_includes_rotated_files() {
        let folder = tempfile::tempdir().unwrap();
        for (name, size) in [("0.log", 10), ("1.log", 20), ("1.log.20260101-000000", 30)] {
            std::fs::write(folder.path().join(name), vec![b'x'; size]).unwrap();
        }
        let used = logs(&folder.path().join("1.log"), None, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!((used.used_bytes, used.inodes_used, used.capacity_bytes), (60, Some(3), None));
    }

    #[test]
    fn memory_and_persistent_volumes_are_not_ephemeral_storage() {
        let volumes = json!([{"name": "disk", "emptyDir": {}}, {"name": "memory", "emptyDir": {"medium": "Memory"}},
            {"name": "claim", "persistentVolumeClaim": {"claimName": "c"}}]);
        let spec = json!({"containers": [], "volumes": volumes});
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        assert_eq!(["disk", "memory", "claim"].map(|name| is_disk_empty_dir(&pod, name)), [true, false, false]);
    }
}
