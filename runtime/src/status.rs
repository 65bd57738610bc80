//! The status types that the runtime reports: states, exits and statistics.

use crate::spec::{ContainerId, ContainerSpec, PodId, PodSpec};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Clone, Debug)]
pub struct PodStatus {
    pub spec: Arc<PodSpec>,
    pub phase: PodPhase,
    /// A path that names the pod's network namespace; the host's own for a host-network pod.
    pub netns: PathBuf,
    pub shim_pid: i32,
    pub created_at: Timestamp,
    pub cgroup_path: String,
    pub containers: Vec<ContainerStatus>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodPhase {
    Ready,
    /// Stopped by [`Runtime::stop_pod`](crate::Runtime::stop_pod). No processes remain, but the records do.
    Stopped,
    /// The shim was killed or the host rebooted. `reason` has the details, as far as they are known.
    Gone {
        reason: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerState {
    Created,
    Running,
    Exited,
}

#[derive(Clone, Debug)]
pub struct ContainerStatus {
    pub id: ContainerId,
    pub pod_id: PodId,
    pub spec: Arc<ContainerSpec>,
    /// `sha256:…` of the image's config.
    pub image_id: String,
    pub state: ContainerState,
    /// The host PID of the container's init process, or 0 if it is not running.
    pub pid: i32,
    pub created_at: Timestamp,
    pub started_at: Option<Timestamp>,
    /// Set when `state` is [`ContainerState::Exited`].
    pub exit: Option<Exit>,
}

/// How a container ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// 128 + signal for a signalled process.
    pub code: i32,
    pub signal: Option<i32>,
    pub finished_at: Timestamp,
    /// `Completed`, `Error`, `OOMKilled`, `StartError`, or `ContainerStatusUnknown` when the shim was lost.
    pub reason: String,
    pub message: String,
}

#[derive(Clone, Debug)]
pub enum Event {
    ContainerStarted {
        pod: PodId,
        container: ContainerId,
    },
    ContainerExited {
        pod: PodId,
        container: ContainerId,
        exit: Exit,
    },
    /// The shim died unexpectedly, and its containers were killed.
    PodGone {
        pod: PodId,
        reason: String,
    },
    /// The subscriber lagged or the state was reloaded. The subscriber must list again.
    Resync,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerStats {
    pub cpu: CpuStats,
    pub memory: MemoryStats,
    pub pids: u64,
    pub pids_limit: Option<u64>,
    /// The container's writable layer.
    pub filesystem: FsStats,
    pub io: IoStats,
    /// I/O by block device, keyed by device number, such as `8:0`.
    pub disks: Vec<(String, IoStats)>,
}

/// The values of a cgroup that only metrics need. A value is `None` if the kernel does not report it.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CgroupCounters {
    /// Without the processes of nested cgroups.
    pub processes: Option<u64>,
    pub threads: Option<u64>,
    /// Zero if there is no limit.
    pub thread_limit: Option<u64>,
    /// Only cgroup v2 includes nested cgroups.
    pub oom_kills: Option<u64>,
    pub memory_limit_hits: Option<u64>,
    pub peak_memory_bytes: Option<u64>,
    pub mapped_file_bytes: Option<u64>,
}

/// Block I/O in bytes and requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoStats {
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuStats {
    /// Cumulative CPU time in nanoseconds.
    pub usage_ns: u64,
    /// The part of it spent in user mode; `system_ns` is the kernel's part.
    pub user_ns: u64,
    pub system_ns: u64,
    /// The CFS quota in microseconds per period, if limited.
    pub quota: Option<u64>,
    /// In microseconds.
    pub period: u64,
    /// Enforcement periods in which the cgroup was runnable, if limited.
    pub periods: u64,
    pub throttled_periods: u64,
    pub throttled_ns: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryStats {
    pub usage: u64,
    /// Usage less inactive file pages.
    pub working_set: u64,
    pub rss: u64,
    /// The page cache.
    pub cache: u64,
    pub swap: u64,
    pub limit: Option<u64>,
    pub page_faults: u64,
    pub major_page_faults: u64,
}

/// The memory of a cgroup and its descendants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupMemory {
    /// Usage without the reclaimable page cache.
    pub used: u64,
    pub limit: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FsStats {
    pub used_bytes: u64,
    pub inodes_used: u64,
}

#[derive(Clone, Debug, Default)]
pub struct PodStats {
    pub cpu: CpuStats,
    pub memory: MemoryStats,
    pub pids: u64,
    pub containers: Vec<(ContainerId, ContainerStats)>,
}
