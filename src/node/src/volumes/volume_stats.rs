//! The registry of the volumes that are mounted on the node, and their usage statistics.
//!
//! A file system or a directory with a quota reports its usage directly. Other directories must be walked, which is
//! expensive, so each pod is measured at most once a minute, and only on request.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use client::EventType;
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{MountedVolume, UsageSource, hung_io};
use crate::http::backend::{UsageAmounts, VolumeStats};
use crate::volumes::VolumeContext;

/// The same interval as upstream's.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// The caller has its own deadline.
const STAT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct MountedVolumes {
    /// The volumes by pod UID.
    pods: Mutex<HashMap<String, PodEntry>>,
    changed: Notify,
}

#[derive(Default)]
struct PodEntry {
    mounted: BTreeMap<String, MountedVolume>,
    measured: Option<(Instant, Vec<VolumeStats>)>,
}

impl MountedVolumes {
    /// Records the pod's current volumes.
    pub(crate) fn put(&self, uid: &str, mounted: &BTreeMap<String, MountedVolume>) {
        self.pods.lock().insert(uid.to_owned(), PodEntry { mounted: mounted.clone(), measured: None });
        self.changed.notify_one();
    }

    /// Resolves when a pod's volumes were added or removed. It supports a single waiter.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// The volumes that can be expanded.
    pub(super) fn expandable(&self) -> Vec<MountedVolume> {
        let pods = self.pods.lock();
        let all = pods.values().flat_map(|pod| pod.mounted.values());
        all.filter(|volume| volume.expandable).cloned().collect()
    }

    /// The UIDs of the pods that have set up the volume of a PVC.
    pub(super) fn pods_with(&self, claim: &(String, String)) -> HashSet<String> {
        let has_claim = |pod: &PodEntry| pod.mounted.values().any(|volume| volume.claim.as_ref() == Some(claim));
        self.pods.lock().iter().filter(|(_, pod)| has_claim(pod)).map(|(uid, _)| uid.clone()).collect()
    }

    pub(crate) fn forget(&self, uid: &str) {
        if self.pods.lock().remove(uid).is_some() {
            self.changed.notify_one();
        }
    }

    /// Images that are mounted as volumes.
    pub(crate) fn images(&self) -> HashSet<String> {
        let pods = self.pods.lock();
        pods.values().flat_map(|pod| pod.mounted.values().filter_map(|volume| volume.image.clone())).collect()
    }
}

/// The statistics of a pod's volumes. A volume that cannot be queried is reported as abnormal, with an event.
pub(crate) async fn measure(context: &VolumeContext, uid: &str) -> Vec<VolumeStats> {
    let (mounted, before) = {
        let pods = context.volumes.pods.lock();
        let Some(pod) = pods.get(uid) else { return Vec::new() };
        match &pod.measured {
            Some((at, stats)) if at.elapsed() < CACHE_TTL => return stats.clone(),
            before => (pod.mounted.clone(), before.as_ref().map(|(_, stats)| stats.clone()).unwrap_or_default()),
        }
    };
    let requested = mounted.iter().filter(|(_, volume)| volume.usage_source != UsageSource::Unmeasured);
    let responses = futures::future::join_all(requested.map(|(name, volume)| stat_volume(uid, name, volume))).await;
    let mut stats = Vec::new();
    for (volume, problem) in responses {
        let was_ill = before.iter().any(|old| old.name == volume.name && old.abnormal == Some(true));
        if let Some(error) = problem.filter(|_| !was_ill) {
            report_abnormal(context, uid, &format!("Volume {}: {error}", volume.name));
        }
        stats.push(volume);
    }
    if let Some(pod) = context.volumes.pods.lock().get_mut(uid) {
        pod.measured = Some((Instant::now(), stats.clone()));
    }
    stats
}

fn report_abnormal(context: &VolumeContext, uid: &str, message: &str) {
    let pods = context.pods.list();
    if let Some(pod) = pods.iter().find(|pod| pod.metadata.uid.as_deref() == Some(uid)) {
        context.pod_event(pod, EventType::Warning, "VolumeConditionAbnormal", message);
    }
}

async fn stat_volume(uid: &str, name: &str, volume: &MountedVolume) -> (VolumeStats, Option<io::Error>) {
    let (path, counted) = (volume.path.clone(), volume.usage_source == UsageSource::FileWalk);
    let work = Path::new("stats").join(uid).join(name);
    let found = hung_io::run(&work, STAT_TIMEOUT, move || read_usage(&path, counted)).await.and_then(|found| found);
    let mut stats = VolumeStats { name: name.to_owned(), claim: volume.claim.clone(), ..VolumeStats::default() };
    // A timeout while walking many files is not an abnormal condition.
    stats.abnormal = (!counted).then_some(found.is_err());
    match found {
        Ok((bytes, inodes)) => {
            (stats.bytes, stats.inodes) = (bytes, inodes);
            (stats, None)
        }
        Err(error) => (stats, Some(error).filter(|_| !counted)),
    }
}

/// Returns the byte and inode usage of a volume.
fn read_usage(path: &Path, counted: bool) -> io::Result<(UsageAmounts, UsageAmounts)> {
    let disk = statvfs(path)?;
    let block = disk.fragment_size();
    let filled = |total: u64, available: u64, free: u64| UsageAmounts {
        total: Some(total),
        available: Some(available),
        used: Some(total.saturating_sub(free)),
    };
    let blocks = [disk.blocks(), disk.blocks_available(), disk.blocks_free()].map(|blocks| blocks * block);
    let mut bytes = filled(blocks[0], blocks[1], blocks[2]);
    let mut inodes = filled(disk.files(), disk.files_free(), disk.files_free());
    if counted {
        let own = runtime::disk_usage(path);
        (bytes.used, inodes.used) = (Some(own.used_bytes), Some(own.inodes_used));
    }
    Ok((bytes, inodes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn directories_are_walked_and_file_systems_queried() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("file"), vec![1; 100_000]).unwrap();
        let mut volume =
            MountedVolume { usage_source: UsageSource::FileWalk, ..MountedVolume::at(folder.path().to_owned()) };
        let (counted, _) = stat_volume("u", "v", &volume).await;
        assert!(counted.bytes.used >= Some(100_000) && counted.inodes.used == Some(1));
        volume.usage_source = UsageSource::FileSystem;
        let (told, _) = stat_volume("u", "v", &volume).await;
        assert!(told.bytes.total >= told.bytes.used && told.abnormal == Some(false));
        volume.path = "/no/such/volume".into();
        let (gone, problem) = stat_volume("u", "v", &volume).await;
        assert!(gone.abnormal == Some(true) && gone.bytes == UsageAmounts::default() && problem.is_some());
    }

    #[test]
    fn images_are_in_use_until_their_pod_is_removed() {
        let standing = MountedVolumes::default();
        let volume = MountedVolume { image: Some("sha256:1".into()), ..MountedVolume::default() };
        standing.put("u", &[("v".to_owned(), volume)].into());
        assert!(standing.images().contains("sha256:1"));
        standing.forget("u");
        assert!(standing.images().is_empty());
    }
}
