//! Reads cgroup resource usage and OOM kill counts.

use super::Cgroups;
use crate::status::{CgroupCounters, CpuStats, GroupMemory, IoStats, MemoryStats};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// v1 shows "no limit" as the largest multiple of the page size; anything this large is no limit.
const UNLIMITED: u64 = 1 << 62;

/// The unit of v1's `cpuacct.stat` in nanoseconds. It is 10 ms on all Linux architectures.
const TICK: u64 = 10_000_000;

impl Cgroups {
    pub(crate) fn cpu_stats(&self, path: &str) -> CpuStats {
        match self {
            Self::V2(_) => self.directory("cpu", path).map_or_else(CpuStats::default, |dir| {
                let stat = StatFile::read(&dir.join("cpu.stat"));
                let (quota, period) = limit(&fs::read_to_string(dir.join("cpu.max")).unwrap_or_default());
                CpuStats {
                    usage_ns: stat.get("usage_usec") * 1_000,
                    user_ns: stat.get("user_usec") * 1_000,
                    system_ns: stat.get("system_usec") * 1_000,
                    quota,
                    period,
                    periods: stat.get("nr_periods"),
                    throttled_periods: stat.get("nr_throttled"),
                    throttled_ns: stat.get("throttled_usec") * 1_000,
                }
            }),
            Self::V1(_) => {
                let usage_ns = self.number("cpuacct", path, "cpuacct.usage").unwrap_or(0);
                let stat =
                    self.directory("cpu", path).map_or_else(StatFile::default, |d| StatFile::read(&d.join("cpu.stat")));
                let spent = self.directory("cpuacct", path);
                let spent = spent.map_or_else(StatFile::default, |d| StatFile::read(&d.join("cpuacct.stat")));
                CpuStats {
                    usage_ns,
                    user_ns: spent.get("user") * TICK,
                    system_ns: spent.get("system") * TICK,
                    // An unlimited quota is -1.
                    quota: self.number("cpu", path, "cpu.cfs_quota_us"),
                    period: self.number("cpu", path, "cpu.cfs_period_us").unwrap_or(0),
                    periods: stat.get("nr_periods"),
                    throttled_periods: stat.get("nr_throttled"),
                    throttled_ns: stat.get("throttled_time"),
                }
            }
        }
    }

    /// The kernel computes `memory.stat` for each read, so callers read it once and pass it on.
    pub(crate) fn read_memory_stat(&self, path: &str) -> StatFile {
        self.memory_file(path, "memory.stat")
    }

    pub(crate) fn memory_stats(&self, path: &str, stat: &StatFile) -> MemoryStats {
        let Some(directory) = self.directory("memory", path) else { return MemoryStats::default() };
        let swap = match self {
            Self::V2(_) => read_number(&directory.join("memory.swap.current")).unwrap_or(0),
            Self::V1(_) => stat.get("total_swap"),
        };
        let cache = stat.get(if matches!(self, Self::V2(_)) { "file" } else { "total_cache" });
        let (usage, limit, inactive, rss, faults, major) = match self {
            Self::V2(_) => ("memory.current", "memory.max", "inactive_file", "anon", "pgfault", "pgmajfault"),
            Self::V1(_) => (
                "memory.usage_in_bytes",
                "memory.limit_in_bytes",
                "total_inactive_file",
                "total_rss",
                "total_pgfault",
                "total_pgmajfault",
            ),
        };
        let usage = read_number(&directory.join(usage)).unwrap_or(0);
        MemoryStats {
            usage,
            working_set: usage.saturating_sub(stat.get(inactive)),
            rss: stat.get(rss),
            cache,
            swap,
            limit: read_number(&directory.join(limit)).filter(|limit| *limit < UNLIMITED),
            page_faults: stat.get(faults),
            major_page_faults: stat.get(major),
        }
    }

    pub(crate) fn group_memory(&self, path: &str) -> GroupMemory {
        let stat = self.read_memory_stat(path);
        let files = match self {
            Self::V2(_) => ["inactive_file", "active_file"],
            Self::V1(_) => ["total_inactive_file", "total_active_file"],
        };
        let all = self.memory_stats(path, &stat);
        let files = files.iter().map(|name| stat.get(name)).sum();
        GroupMemory { used: all.usage.saturating_sub(files), limit: all.limit }
    }

    /// I/O statistics per block device. Empty if the host does not account I/O.
    pub(crate) fn io_stats(&self, path: &str) -> Vec<(String, IoStats)> {
        let read = |controller: &str, file: &str| {
            let directory = self.directory(controller, path);
            directory.and_then(|directory| fs::read_to_string(directory.join(file)).ok()).unwrap_or_default()
        };
        match self {
            Self::V2(_) => parse_v2_io(&read("io", "io.stat")),
            Self::V1(_) => {
                let requests = read("blkio", "blkio.throttle.io_serviced");
                parse_v1_io(&requests, &read("blkio", "blkio.throttle.io_service_bytes"))
            }
        }
    }

    /// The current number of processes and threads, and its limit.
    pub(crate) fn pid_stats(&self, path: &str) -> (u64, Option<u64>) {
        (self.number("pids", path, "pids.current").unwrap_or(0), self.number("pids", path, "pids.max"))
    }

    /// The number of the cgroup's processes killed by the OOM killer.
    pub(crate) fn oom_kills(&self, path: &str) -> u64 {
        self.reported_oom_kills(path).unwrap_or(0)
    }

    fn reported_oom_kills(&self, path: &str) -> Option<u64> {
        let file = match self {
            Self::V2(_) => "memory.events",
            Self::V1(_) => "memory.oom_control",
        };
        self.memory_file(path, file).find("oom_kill")
    }

    pub(crate) fn counters(&self, path: &str, memory_stat: &StatFile) -> CgroupCounters {
        let members = self.directory("cpu", path).and_then(|dir| fs::read_to_string(dir.join("cgroup.procs")).ok());
        let threads = self.number("pids", path, "pids.current");
        let common = CgroupCounters {
            processes: members.map(|list| list.lines().count() as u64),
            threads,
            thread_limit: threads.map(|_| self.number("pids", path, "pids.max").unwrap_or(0)),
            oom_kills: self.reported_oom_kills(path),
            ..CgroupCounters::default()
        };

        match self {
            Self::V2(_) => CgroupCounters {
                memory_limit_hits: self.memory_file(path, "memory.events").find("max"),
                peak_memory_bytes: self.number("memory", path, "memory.peak"),
                mapped_file_bytes: memory_stat.find("file_mapped"),
                ..common
            },
            Self::V1(_) => CgroupCounters {
                memory_limit_hits: self.number("memory", path, "memory.failcnt"),
                peak_memory_bytes: self.number("memory", path, "memory.max_usage_in_bytes"),
                mapped_file_bytes: memory_stat.find("total_mapped_file"),
                ..common
            },
        }
    }

    fn memory_file(&self, path: &str, file: &str) -> StatFile {
        self.directory("memory", path).map(|directory| StatFile::read(&directory.join(file))).unwrap_or_default()
    }

    fn number(&self, controller: &str, path: &str, file: &str) -> Option<u64> {
        read_number(&self.directory(controller, path)?.join(file))
    }
}

fn read_number(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// Quota and period of `cpu.max`: `50000 100000`, or `max 100000`.
fn limit(text: &str) -> (Option<u64>, u64) {
    let (quota, period) = text.trim().split_once(' ').unwrap_or_default();
    (quota.parse().ok(), period.parse().unwrap_or(0))
}

/// Parses `io.stat`, with lines such as `8:0 rbytes=1 wbytes=2 …`. A device without counters may precede another on the
/// same line.
fn parse_v2_io(stat: &str) -> Vec<(String, IoStats)> {
    let (mut disks, mut disk) = (BTreeMap::<&str, IoStats>::new(), "");
    for word in stat.split_whitespace() {
        let Some((name, value)) = word.split_once('=') else {
            disk = word;
            continue;
        };
        let (one, value) = (disks.entry(disk).or_default(), value.parse().unwrap_or_default());
        match name {
            "rios" => one.reads = value,
            "rbytes" => one.read_bytes = value,
            "wios" => one.writes = value,
            "wbytes" => one.written_bytes = value,
            _ => {}
        }
    }
    disks.into_iter().map(|(disk, stats)| (disk.to_owned(), stats)).collect()
}

/// Parses the v1 blkio files, with lines such as `8:0 Read 1`.
fn parse_v1_io(requests: &str, bytes: &str) -> Vec<(String, IoStats)> {
    let mut disks = BTreeMap::<&str, IoStats>::new();
    let lines = requests.lines().map(|line| (line, false)).chain(bytes.lines().map(|line| (line, true)));
    for (line, is_bytes) in lines {
        let words: Vec<&str> = line.split(' ').collect();
        let [disk, operation, value] = words[..] else { continue };
        let (one, value) = (disks.entry(disk).or_default(), value.parse().unwrap_or_default());
        match (operation, is_bytes) {
            ("Read", false) => one.reads = value,
            ("Read", true) => one.read_bytes = value,
            ("Write", false) => one.writes = value,
            ("Write", true) => one.written_bytes = value,
            _ => {}
        }
    }
    disks.into_iter().map(|(disk, stats)| (disk.to_owned(), stats)).collect()
}

/// A file of `name value` lines.
#[derive(Default)]
pub(crate) struct StatFile(String);

impl StatFile {
    fn read(file: &Path) -> Self {
        Self(fs::read_to_string(file).unwrap_or_default())
    }

    fn get(&self, name: &str) -> u64 {
        self.find(name).unwrap_or(0)
    }

    fn find(&self, name: &str) -> Option<u64> {
        self.0
            .lines()
            .filter_map(|line| line.split_once(' '))
            .find(|(key, _)| *key == name)
            .and_then(|(_, value)| value.trim().parse().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_read_from_both_cgroup_versions() {
        let root = tempfile::tempdir().unwrap();
        let controllers = ["cpu", "memory", "pids"].map(str::to_owned).to_vec();
        let v1 = Cgroups::V1(vec![crate::cgroup::Hierarchy { controllers, mount: root.path().join("v1") }]);
        let v2 = Cgroups::V2(root.path().join("v2"));

        let common = [("cgroup.procs", "10\n11\n"), ("pids.current", "7\n"), ("pids.max", "max\n")];
        let v1_files = vec![
            ("memory.oom_control", "oom_kill_disable 0\noom_kill 3\n"),
            ("memory.failcnt", "4\n"),
            ("memory.max_usage_in_bytes", "5\n"),
            ("memory.stat", "mapped_file 1\ntotal_mapped_file 6\n"),
        ];
        let v2_files = vec![
            ("memory.events", "max 4\noom 1\noom_kill 3\n"),
            ("memory.peak", "5\n"),
            ("memory.stat", "file_mapped 6\n"),
        ];
        let expected = CgroupCounters {
            processes: Some(2),
            threads: Some(7),
            thread_limit: Some(0),
            oom_kills: Some(3),
            memory_limit_hits: Some(4),
            peak_memory_bytes: Some(5),
            mapped_file_bytes: Some(6),
        };

        for (cgroups, files) in [(v1, v1_files), (v2, v2_files)] {
            let directory = cgroups.directory("memory", "/pod").unwrap();
            fs::create_dir_all(&directory).unwrap();
            assert_eq!(cgroups.counters("/pod", &cgroups.read_memory_stat("/pod")), CgroupCounters::default());

            for (name, text) in files.into_iter().chain(common) {
                fs::write(directory.join(name), text).unwrap();
            }

            // The counters must not read this file a second time.
            let memory_stat = cgroups.read_memory_stat("/pod");
            fs::remove_file(directory.join("memory.stat")).unwrap();
            assert_eq!(cgroups.counters("/pod", &memory_stat), expected, "{cgroups:?}");
        }
    }

    #[test]
    fn stat_keys_match_by_full_name() {
        let table = StatFile("oom_kill_disable 1\noom_kill 3\n".into());
        assert_eq!(table.get("oom_kill"), 3);
        assert_eq!(table.get("absent"), 0);
    }

    #[test]
    fn distinguishes_cpu_limit_from_unlimited() {
        assert_eq!(limit("50000 100000\n"), (Some(50_000), 100_000));
        assert_eq!((limit("max 100000\n"), limit("")), ((None, 100_000), (None, 0)));
    }

    #[test]
    fn reports_io_per_device() {
        let of = |disk: &str, [reads, read_bytes, writes, written_bytes]: [u64; 4]| {
            (disk.to_owned(), IoStats { reads, read_bytes, writes, written_bytes })
        };
        let stat =
            "254:0 rbytes=4096 wbytes=1 rios=2 wios=3 dbytes=0 dios=0\n7:0 8:0 rbytes=4 wbytes=5 rios=6 wios=7\n";
        assert_eq!(parse_v2_io(stat), [of("254:0", [2, 4096, 3, 1]), of("8:0", [6, 4, 7, 5])]);
        let requests = "8:0 Read 3\n8:0 Write 4\n8:0 Total 7\n8:16 Read 5\nTotal 12\n";
        assert_eq!(parse_v1_io(requests, "8:0 Read 9\n"), [of("8:0", [3, 9, 4, 0]), of("8:16", [5, 0, 0, 0])]);
        assert!(parse_v2_io("").is_empty());
    }
}
