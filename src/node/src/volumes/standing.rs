//! Which volumes stand on the node, and how full they are.
//!
//! A file system, or a limit on a folder, tells its figures when asked. Folders on the node's disk are counted, which costs: so
//! every pod is looked at once a minute at most, and only when somebody wants to know.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use client::EventType;
use nix::sys::statvfs::statvfs;
use tokio::sync::Notify;

use super::{Mounted, Size, aside};
use crate::http::host::{Filled, VolumeStats};
use crate::volumes::VolumeContext;

/// Upstream's.
const FRESH: Duration = Duration::from_secs(60);
/// Whoever asks has a deadline of his own.
const ANSWER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Standing {
    /// By their UIDs.
    pods: Mutex<HashMap<String, Volumes>>,
    changed: Notify,
}

#[derive(Default)]
struct Volumes {
    mounted: BTreeMap<String, Mounted>,
    measured: Option<(Instant, Vec<VolumeStats>)>,
}

impl Standing {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Volumes>> {
        self.pods.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What the pod has now.
    pub(crate) fn put(&self, uid: &str, mounted: &BTreeMap<String, Mounted>) {
        self.lock().insert(uid.to_owned(), Volumes { mounted: mounted.clone(), measured: None });
        self.changed.notify_one();
    }

    /// Resolves when a pod has got volumes or is gone, for the one who asks.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Volumes that may grow.
    pub(super) fn growing(&self) -> Vec<Mounted> {
        let pods = self.lock();
        let all = pods.values().flat_map(|pod| pod.mounted.values());
        all.filter(|volume| volume.grows).cloned().collect()
    }

    pub(crate) fn forget(&self, uid: &str) {
        if self.lock().remove(uid).is_some() {
            self.changed.notify_one();
        }
    }

    /// Images that are mounted as volumes.
    pub(crate) fn images(&self) -> HashSet<String> {
        let pods = self.lock();
        pods.values().flat_map(|pod| pod.mounted.values().filter_map(|volume| volume.image.clone())).collect()
    }
}

/// The figures of a pod's volumes. One that cannot be asked is not healthy, and an event says why.
pub(crate) async fn measure(context: &VolumeContext, uid: &str) -> Vec<VolumeStats> {
    let (mounted, before) = {
        let pods = context.volumes.lock();
        let Some(pod) = pods.get(uid) else { return Vec::new() };
        match &pod.measured {
            Some((at, stats)) if at.elapsed() < FRESH => return stats.clone(),
            before => (pod.mounted.clone(), before.as_ref().map(|(_, stats)| stats.clone()).unwrap_or_default()),
        }
    };
    let asked = mounted.iter().filter(|(_, volume)| volume.size != Size::Unknown);
    let answers = futures::future::join_all(asked.map(|(name, volume)| ask(uid, name, volume))).await;
    let mut stats = Vec::new();
    for (volume, problem) in answers {
        let was_ill = before.iter().any(|old| old.name == volume.name && old.abnormal == Some(true));
        if let Some(error) = problem.filter(|_| !was_ill) {
            tell(context, uid, &format!("Volume {}: {error}", volume.name));
        }
        stats.push(volume);
    }
    if let Some(pod) = context.volumes.lock().get_mut(uid) {
        pod.measured = Some((Instant::now(), stats.clone()));
    }
    stats
}

fn tell(context: &VolumeContext, uid: &str, message: &str) {
    let pods = context.pods.list();
    if let Some(pod) = pods.iter().find(|pod| pod.metadata.uid.as_deref() == Some(uid)) {
        context.pod_event(pod, EventType::Warning, "VolumeConditionAbnormal", message);
    }
}

async fn ask(uid: &str, name: &str, volume: &Mounted) -> (VolumeStats, Option<io::Error>) {
    let (path, counted) = (volume.path.clone(), volume.size == Size::Counted);
    let work = Path::new("stats").join(uid).join(name);
    let found = aside::run(&work, ANSWER, move || figures(&path, counted)).await.and_then(|found| found);
    let mut stats = VolumeStats { name: name.to_owned(), claim: volume.claim.clone(), ..VolumeStats::default() };
    // Many files take long to count; that is no illness.
    stats.abnormal = (!counted).then_some(found.is_err());
    match found {
        Ok((bytes, inodes)) => {
            (stats.bytes, stats.inodes) = (bytes, inodes);
            (stats, None)
        }
        Err(error) => (stats, Some(error).filter(|_| !counted)),
    }
}

/// Bytes and inodes.
fn figures(path: &Path, counted: bool) -> io::Result<(Filled, Filled)> {
    let disk = statvfs(path)?;
    let block = disk.fragment_size();
    let filled = |total: u64, available: u64, free: u64| Filled {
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
    async fn folders_are_counted_and_file_systems_asked() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("file"), vec![1; 100_000]).unwrap();
        let mut volume = Mounted { size: Size::Counted, ..Mounted::at(folder.path().to_owned()) };
        let (counted, _) = ask("u", "v", &volume).await;
        assert!(counted.bytes.used >= Some(100_000) && counted.inodes.used == Some(1));
        volume.size = Size::Told;
        let (told, _) = ask("u", "v", &volume).await;
        assert!(told.bytes.total >= told.bytes.used && told.abnormal == Some(false));
        volume.path = "/no/such/volume".into();
        let (gone, problem) = ask("u", "v", &volume).await;
        assert!(gone.abnormal == Some(true) && gone.bytes == Filled::default() && problem.is_some());
    }

    #[test]
    fn images_are_held_until_their_pod_goes() {
        let standing = Standing::default();
        let volume = Mounted { image: Some("sha256:1".into()), ..Mounted::default() };
        standing.put("u", &[("v".to_owned(), volume)].into());
        assert!(standing.images().contains("sha256:1"));
        standing.forget("u");
        assert!(standing.images().is_empty());
    }
}
