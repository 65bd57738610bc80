//! Resource usage of pods and containers, read from cgroups and the writable layer.

use super::{Result, Runtime};
use crate::cgroup::stats::StatFile;
use crate::dir_tree;
use crate::error::RuntimeError;
use crate::records::ContainerRecord;
use crate::spec::{ContainerId, PodId};
use crate::status::{CgroupCounters, ContainerState, ContainerStats, FsStats, IoStats, PodStats};
use nix::sys::statvfs::fstatvfs;
use std::collections::{HashMap, HashSet};
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Returns the statistics of the cgroup with this path.
type CgroupReader<'a> = dyn FnMut(&str) -> ContainerStats + Send + 'a;

impl Runtime {
    pub async fn stats(&self, id: &ContainerId) -> Result<ContainerStats> {
        self.container_stats(id, &mut |path| self.cgroup_stats(path)).await
    }

    async fn container_stats(&self, id: &ContainerId, read_cgroup: &mut CgroupReader<'_>) -> Result<ContainerStats> {
        let pod = self.inner.owner(id)?;
        let record = pod.container_record(id).ok_or_else(|| RuntimeError::NoSuchContainer(id.clone()))?;
        let (dirs, until) = (written_dirs(&record), Some(Instant::now() + MEASURE_TIMEOUT));
        let sum = move || {
            let [layer, volumes] = dirs.map(|dir| measure(&dir, until));
            let (used_bytes, inodes_used) =
                (layer.used_bytes + volumes.used_bytes, layer.inodes_used + volumes.inodes_used);
            FsStats { used_bytes, inodes_used }
        };
        let measured = tokio::task::spawn_blocking(sum).await;
        let filesystem = measured.unwrap_or_default();
        Ok(ContainerStats { filesystem, ..read_cgroup(&record.cgroup_path) })
    }

    /// All statistics except file system usage.
    fn cgroup_stats(&self, path: &str) -> ContainerStats {
        self.cgroup_stats_with(path, &self.inner.cgroups.read_memory_stat(path))
    }

    fn cgroup_stats_with(&self, path: &str, memory_stat: &StatFile) -> ContainerStats {
        let cgroups = &self.inner.cgroups;
        let (pids, pids_limit) = cgroups.pid_stats(path);
        let cpu = cgroups.cpu_stats(path);
        let memory = cgroups.memory_stats(path, memory_stat);
        let disks = cgroups.io_stats(path);
        let io = disks.iter().fold(IoStats::default(), |all, (_, one)| IoStats {
            reads: all.reads + one.reads,
            read_bytes: all.read_bytes + one.read_bytes,
            writes: all.writes + one.writes,
            written_bytes: all.written_bytes + one.written_bytes,
        });
        ContainerStats { cpu, memory, pids, pids_limit, io, disks, filesystem: FsStats::default() }
    }

    /// The pod's total CPU time in nanoseconds.
    pub fn pod_cpu_time(&self, id: &PodId) -> Result<u64> {
        Ok(self.inner.cgroups.cpu_stats(&self.inner.pod(id)?.record.cgroup_path).usage_ns)
    }

    /// The upper directory of the container's writable layer.
    pub fn writable_layer(&self, id: &ContainerId) -> Result<PathBuf> {
        let record = self.inner.owner(id)?.container_record(id);
        record.map(|record| record.writable.join("upper")).ok_or_else(|| RuntimeError::NoSuchContainer(id.clone()))
    }

    /// The directories that hold what the container writes outside the pod's volumes. They need not exist.
    #[doc(hidden)]
    pub fn ephemeral_dirs(&self, id: &ContainerId) -> Vec<PathBuf> {
        let record = self.inner.owner(id).ok().and_then(|pod| pod.container_record(id));
        record.iter().flat_map(|record| written_dirs(record)).collect()
    }

    /// The whole pod's usage, and that of its running containers.
    pub async fn pod_stats(&self, id: &PodId) -> Result<PodStats> {
        self.measure_pod(id, &mut |path| self.cgroup_stats(path)).await
    }

    /// Like [`Runtime::pod_stats`], with the counters of the pod's and the containers' cgroups by their paths.
    #[doc(hidden)]
    pub async fn pod_stats_with_counters(&self, id: &PodId) -> Result<(PodStats, HashMap<String, CgroupCounters>)> {
        let cgroups = &self.inner.cgroups;
        let mut counters = HashMap::new();
        let mut read_cgroup = |path: &str| {
            let memory_stat = cgroups.read_memory_stat(path);
            counters.insert(path.to_owned(), cgroups.counters(path, &memory_stat));
            self.cgroup_stats_with(path, &memory_stat)
        };

        let stats = self.measure_pod(id, &mut read_cgroup).await?;
        Ok((stats, counters))
    }

    async fn measure_pod(&self, id: &PodId, read_cgroup: &mut CgroupReader<'_>) -> Result<PodStats> {
        let pod = self.inner.pod(id)?;
        let status = pod.status();
        let mut containers = Vec::new();
        for container in status.containers.iter().filter(|c| c.state == ContainerState::Running) {
            match self.container_stats(&container.id, read_cgroup).await {
                Ok(stats) => containers.push((container.id.clone(), stats)),
                Err(RuntimeError::NoSuchContainer(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let all = read_cgroup(&status.cgroup_path);
        Ok(PodStats { cpu: all.cpu, memory: all.memory, pids: all.pids, containers })
    }

    /// Like [`Runtime::pod_stats`], but with file system usage left at zero.
    pub fn pod_usage(&self, id: &PodId) -> Result<PodStats> {
        let pod = self.inner.pod(id)?;
        let status = pod.status();
        let running = status.containers.iter().filter(|c| c.state == ContainerState::Running);
        let records = running.filter_map(|c| Some((c.id.clone(), pod.container_record(&c.id)?)));
        let containers = records.map(|(id, record)| (id, self.cgroup_stats(&record.cgroup_path))).collect();
        let all = self.cgroup_stats(&status.cgroup_path);
        Ok(PodStats { cpu: all.cpu, memory: all.memory, pids: all.pids, containers })
    }
}

fn written_dirs(record: &ContainerRecord) -> [PathBuf; 2] {
    [record.writable.join("upper"), record.image_volumes()]
}

/// Limits the hard-linked inodes that are tracked while measuring a directory.
const MAX_TRACKED_INODES: usize = 1 << 20;
/// A caller is waiting for the statistics.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

/// Measures a directory's disk usage, skipping mounts and files that vanish meanwhile. Hard links count once; beyond
/// [`MAX_TRACKED_INODES`], each link counts as a file with its share of the blocks. Returns a partial result at
/// `until`. A directory nested too deeply to walk is charged the whole file system's usage.
pub(crate) fn measure(dir: &Path, until: Option<Instant>) -> FsStats {
    measure_within(dir, until, MAX_TRACKED_INODES)
}

fn measure_within(dir: &Path, until: Option<Instant>, max_tracked: usize) -> FsStats {
    let dir = OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY).open(dir);
    let Ok((top, metadata)) = dir.and_then(|top| top.metadata().map(|metadata| (top, metadata))) else {
        return FsStats::default();
    };
    let mut count =
        UsageCounter { disk: metadata.dev(), until, seen: HashSet::new(), max_tracked, stats: FsStats::default() };
    if let Err(error) = dir_tree::walk(top, &mut count) {
        tracing::debug!(%error, "cannot measure the whole directory");
    }
    count.stats
}

struct UsageCounter {
    disk: u64,
    until: Option<Instant>,
    /// The hard-linked inodes counted so far.
    seen: HashSet<u64>,
    max_tracked: usize,
    stats: FsStats,
}

impl dir_tree::Visitor for UsageCounter {
    fn entry(&mut self, entry: &dir_tree::Entry<'_>) -> io::Result<bool> {
        if self.until.is_some_and(|until| Instant::now() >= until) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let Ok(metadata) = entry.metadata() else { return Ok(false) };
        if metadata.dev() != self.disk {
            return Ok(false);
        }
        let (file, names) = (metadata.ino(), metadata.nlink());
        let mut bytes = metadata.blocks() * 512;
        if names > 1 && !metadata.is_dir() {
            if self.seen.contains(&file) {
                return Ok(false);
            }
            if self.seen.len() < self.max_tracked {
                self.seen.insert(file);
            } else {
                bytes /= names;
            }
        }
        self.stats.used_bytes += bytes;
        self.stats.inodes_used += 1;
        Ok(metadata.is_dir())
    }

    /// Charges the whole file system's usage, so that hiding files at great depth gains nothing.
    fn beyond(&mut self, entry: &dir_tree::Entry<'_>) -> io::Result<()> {
        let disk = fstatvfs(entry.folder)?;
        self.stats.used_bytes = disk.blocks().saturating_sub(disk.blocks_free()) * disk.fragment_size();
        self.stats.inodes_used = disk.files().saturating_sub(disk.files_free());
        Err(io::Error::other("directories are nested too deeply"))
    }

    /// Unreadable directories are skipped.
    fn closed(&mut self, _error: io::Error) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn hard_links_are_counted_once() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("d")).unwrap();
        fs::write(dir.path().join("d/a"), vec![1; 10_000]).unwrap();
        fs::hard_link(dir.path().join("d/a"), dir.path().join("b")).unwrap();
        let stats = measure(dir.path(), None);
        assert_eq!(stats.inodes_used, 2);
        assert!(stats.used_bytes >= 10_000);
        let shared = measure_within(dir.path(), None, 0);
        assert_eq!((shared.inodes_used, shared.used_bytes), (3, stats.used_bytes), "names count for their share");
        assert_eq!(measure(dir.path(), Some(Instant::now())), FsStats::default(), "there was no time");
    }

    /// A [`UsageCounter`] with a maximum depth of zero.
    struct Shallow(UsageCounter);

    impl dir_tree::Visitor for Shallow {
        const DEEPEST: usize = 0;

        fn entry(&mut self, entry: &dir_tree::Entry<'_>) -> io::Result<bool> {
            self.0.entry(entry)
        }

        fn beyond(&mut self, entry: &dir_tree::Entry<'_>) -> io::Result<()> {
            self.0.beyond(entry)
        }
    }

    #[test]
    fn files_below_max_depth_are_still_charged() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("d")).unwrap();
        fs::write(dir.path().join("d/hidden"), vec![1; 2 << 20]).unwrap();
        let top = fs::File::open(dir.path()).unwrap();
        // Some file systems only allocate the space on sync.
        fs::File::open(dir.path().join("d/hidden")).unwrap().sync_all().unwrap();
        let (disk, stats) = (top.metadata().unwrap().dev(), FsStats::default());
        let mut count = Shallow(UsageCounter { disk, until: None, seen: HashSet::new(), max_tracked: 1, stats });
        assert!(dir_tree::walk(top, &mut count).is_err());
        assert!(count.0.stats.used_bytes >= 2 << 20);
    }
}
