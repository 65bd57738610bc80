//! `/stats/summary`: the resource usage of the node and its pods, as the kubelet's `stats/v1alpha1` Summary. Unknown
//! values are omitted. With `only_cpu_and_memory`, which the API server uses for `metrics.k8s.io`, no file is read, and
//! the first request waits a second so that it can report CPU rates.

mod filesystem;
mod network;

use std::collections::{BTreeMap, HashMap};
use std::fs;

use futures::future::{join, ready};
use futures::{StreamExt as _, stream};
use http::Response;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use runtime::status::MemoryStats;
use runtime::{ContainerState, PodStats, PodStatus, block_in_place};
use serde::Serialize;

use self::filesystem::FsStats;
use self::network::NetworkStats;

use super::backend::{DiskStats, Host, MachineStats, VolumeStats};
use super::cpu_rates::{CpuRate, CpuRates, NODE_KEY};
use super::interface_counters;
use super::query;
use super::responses::{self, Body};

/// The number of pods whose files are measured concurrently. A pod with millions of files takes seconds.
const MAX_CONCURRENT_PODS: usize = 8;

#[derive(Serialize)]
struct Summary {
    node: NodeSummary,
    pods: Vec<PodSummary>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeSummary {
    node_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    start_time: Option<Timestamp>,
    cpu: CpuSummary,
    memory: MemorySummary,
    #[serde(skip_serializing_if = "Option::is_none")]
    network: Option<NetworkStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fs: Option<FsStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    runtime: Option<RuntimeSummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rlimit: Option<RlimitStats>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RuntimeSummary {
    image_fs: FsStats,
}

/// Processes and threads.
#[derive(Serialize)]
struct RlimitStats {
    time: Timestamp,
    maxpid: u64,
    curproc: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PodSummary {
    pod_ref: PodReference,
    start_time: Timestamp,
    containers: Vec<ContainerSummary>,
    cpu: CpuSummary,
    memory: MemorySummary,
    #[serde(skip_serializing_if = "Option::is_none")]
    network: Option<NetworkStats>,
    #[serde(rename = "ephemeral-storage", skip_serializing_if = "Option::is_none")]
    ephemeral_storage: Option<FsStats>,
    #[serde(rename = "process_stats", skip_serializing_if = "Option::is_none")]
    process_stats: Option<ProcessStats>,
    #[serde(rename = "volume", skip_serializing_if = "Vec::is_empty")]
    volumes: Vec<VolumeSummary>,
}

#[derive(Serialize)]
struct PodReference {
    name: String,
    namespace: String,
    uid: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ContainerSummary {
    name: String,
    start_time: Timestamp,
    cpu: CpuSummary,
    memory: MemorySummary,
    #[serde(skip_serializing_if = "Option::is_none")]
    rootfs: Option<FsStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    logs: Option<FsStats>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CpuSummary {
    time: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    usage_nano_cores: Option<u64>,
    /// The averaging window of the rate. Specific to rk.
    #[serde(skip_serializing_if = "Option::is_none")]
    window_milliseconds: Option<u64>,
    usage_core_nano_seconds: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MemorySummary {
    time: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    available_bytes: Option<u64>,
    usage_bytes: u64,
    working_set_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    rss_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    page_faults: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    major_page_faults: Option<u64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct VolumeSummary {
    time: Timestamp,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pvc_ref: Option<ClaimReference>,
    #[serde(flatten)]
    usage: BTreeMap<&'static str, u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    volume_health_stats: Option<VolumeHealthStats>,
}

#[derive(Serialize)]
struct ClaimReference {
    name: String,
    namespace: String,
}

#[derive(Serialize)]
struct VolumeHealthStats {
    abnormal: bool,
}

#[derive(Serialize)]
struct ProcessStats {
    process_count: u64,
}

pub(super) async fn summary(host: &dyn Host, query: &str) -> Response<Body> {
    let brief = query::is_cpu_and_memory_only(query);
    let rates = host.meter().rates(host, brief).await;
    let machine = host.machine();
    let mut node = node(host.node_name(), &machine, rates.rate_for(NODE_KEY, None), Timestamp::now());
    if !brief {
        add_node_details(&mut node, host, &machine, Timestamp::now());
    }
    let specified = if brief { Vec::new() } else { host.pods() };
    let specified: HashMap<&str, &Pod> =
        specified.iter().filter_map(|pod| Some((pod.metadata.uid.as_deref()?, pod.as_ref()))).collect();
    let (rates, specified, disk) = (&rates, &specified, machine.disk);
    let of_pod = |status: PodStatus| async move {
        let id = status.spec.id.as_str();
        // A pod that has just terminated has no statistics and is omitted.
        if brief {
            return Some(pod(&status, &host.pod_usage(id)?, rates, Timestamp::now()));
        }
        let (stats, volumes) = join(host.pod_stats(id), host.volumes(id)).await;
        let (stats, now) = (stats?, Timestamp::now());
        let mut summary = pod(&status, &stats, rates, now);
        block_in_place::run(|| add_files(&mut summary, &status, &stats, disk, now));
        let bound_files = block_in_place::run(|| host.bound_file_bytes(id));
        summary.ephemeral_storage =
            Some(filesystem::ephemeral_storage(&summary, specified.get(id).copied(), &volumes, bound_files, disk, now));
        summary.volumes = volumes.into_iter().map(|stats| volume(stats, now)).collect();
        summary.network = NetworkStats::from_counters(interface_counters::for_pod(&status), now);
        summary.process_stats = Some(ProcessStats { process_count: stats.pids });
        Some(summary)
    };
    let pods = stream::iter(host.running()).map(of_pod).buffered(MAX_CONCURRENT_PODS).filter_map(ready).collect().await;
    responses::json(&Summary { node, pods })
}

fn node(name: &str, machine: &MachineStats, rate: Option<CpuRate>, time: Timestamp) -> NodeSummary {
    let used = machine.memory.saturating_sub(machine.memory_available);
    NodeSummary {
        node_name: name.to_owned(),
        start_time: machine.started_at,
        cpu: cpu(machine.cpu_ns, rate, time),
        memory: MemorySummary {
            time,
            available_bytes: Some(machine.memory_available),
            usage_bytes: used,
            working_set_bytes: used,
            rss_bytes: None,
            page_faults: None,
            major_page_faults: None,
        },
        network: None,
        fs: None,
        runtime: None,
        rlimit: None,
    }
}

/// Adds the statistics other than CPU and memory usage.
fn add_node_details(node: &mut NodeSummary, host: &dyn Host, machine: &MachineStats, time: Timestamp) {
    let text = |path| fs::read_to_string(path).unwrap_or_default();
    add_paging(&mut node.memory, &text("/proc/meminfo"), &text("/proc/vmstat"));
    node.fs = machine.disk.map(|disk| FsStats::for_file_system(disk, time));
    node.network = NetworkStats::from_counters(interface_counters::for_host(), time);
    node.runtime =
        block_in_place::run(|| host.image_disk()).map(|disk| RuntimeSummary { image_fs: FsStats::images(disk, time) });
    let max_pid = fs::read_to_string("/proc/sys/kernel/pid_max").ok().and_then(|text| text.trim().parse().ok());
    // The format is `0.01 0.02 0.03 1/234 5678`, where `1/234` are the running and total tasks.
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let now = load.split(['/', ' ']).nth(4).and_then(|text| text.parse().ok());
    node.rlimit = max_pid.zip(now).map(|(maxpid, curproc)| RlimitStats { time, maxpid, curproc });
}

/// Clients expect these fields for nodes as well as for pods.
fn add_paging(memory: &mut MemorySummary, meminfo: &str, vmstat: &str) {
    let field = |text: &str, name: &str| -> Option<u64> {
        text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
    };
    memory.rss_bytes = field(meminfo, "AnonPages:").map(|kibibytes| kibibytes.saturating_mul(1024));
    memory.page_faults = field(vmstat, "pgfault ");
    memory.major_page_faults = field(vmstat, "pgmajfault ");
}

fn pod(status: &PodStatus, stats: &PodStats, rates: &CpuRates, time: Timestamp) -> PodSummary {
    let container = |(id, stats): &(runtime::ContainerId, runtime::ContainerStats)| {
        let known = status.containers.iter().find(|c| c.id == *id && c.state == ContainerState::Running)?;
        let started = known.started_at.unwrap_or(known.created_at);
        Some(ContainerSummary {
            name: known.spec.name.clone(),
            start_time: started,
            cpu: cpu(stats.cpu.usage_ns, rates.rate_for(id.as_str(), Some(started)), time),
            memory: memory(stats.memory, time),
            rootfs: None,
            logs: None,
        })
    };
    PodSummary {
        pod_ref: PodReference {
            name: status.spec.name.clone(),
            namespace: status.spec.namespace.clone(),
            uid: status.spec.id.to_string(),
        },
        start_time: status.created_at,
        containers: stats.containers.iter().filter_map(container).collect(),
        cpu: cpu(stats.cpu.usage_ns, rates.rate_for(status.spec.id.as_str(), Some(status.created_at)), time),
        memory: memory(stats.memory, time),
        network: None,
        ephemeral_storage: None,
        process_stats: None,
        volumes: Vec::new(),
    }
}

/// Adds the usage of the containers' writable layers and logs.
fn add_files(summary: &mut PodSummary, status: &PodStatus, stats: &PodStats, disk: Option<DiskStats>, time: Timestamp) {
    for container in &mut summary.containers {
        let running =
            |c: &&runtime::ContainerStatus| c.spec.name == container.name && c.state == ContainerState::Running;
        let Some(known) = status.containers.iter().find(running) else { continue };
        let written = stats.containers.iter().find(|(id, _)| *id == known.id).map(|(_, stats)| stats.filesystem);
        container.rootfs =
            written.map(|files| FsStats::for_consumer(files.used_bytes, Some(files.inodes_used), disk, time));
        container.logs = known.spec.log_path.as_deref().and_then(|newest| filesystem::logs(newest, disk, time));
    }
}

fn volume(stats: VolumeStats, time: Timestamp) -> VolumeSummary {
    let (bytes, inodes) = (stats.bytes, stats.inodes);
    let usage = [
        ("capacityBytes", bytes.total),
        ("availableBytes", bytes.available),
        ("usedBytes", bytes.used),
        ("inodes", inodes.total),
        ("inodesFree", inodes.available),
        ("inodesUsed", inodes.used),
    ];
    VolumeSummary {
        time,
        name: stats.name,
        pvc_ref: stats.claim.map(|(namespace, name)| ClaimReference { name, namespace }),
        usage: usage.into_iter().filter_map(|(name, field)| Some((name, field?))).collect(),
        volume_health_stats: stats.abnormal.map(|abnormal| VolumeHealthStats { abnormal }),
    }
}

fn cpu(usage_core_nano_seconds: u64, rate: Option<CpuRate>, time: Timestamp) -> CpuSummary {
    let window = rate.and_then(|rate| u64::try_from(rate.window.as_millis()).ok());
    let usage_nano_cores = rate.map(|rate| rate.nano_cores);
    CpuSummary { time, usage_nano_cores, window_milliseconds: window, usage_core_nano_seconds }
}

fn memory(stats: MemoryStats, time: Timestamp) -> MemorySummary {
    MemorySummary {
        time,
        available_bytes: stats.limit.map(|limit| limit.saturating_sub(stats.working_set)),
        usage_bytes: stats.usage,
        working_set_bytes: stats.working_set,
        rss_bytes: Some(stats.rss),
        page_faults: Some(stats.page_faults),
        major_page_faults: Some(stats.major_page_faults),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_memory_has_the_same_fields_as_pod_memory() {
        let mut node = memory(MemoryStats::default(), Timestamp::UNIX_EPOCH);
        add_paging(&mut node, "MemTotal: 9 kB\nAnonPages:      3 kB\n", "pgfault 7\npgmajfault 2\n");
        assert_eq!((node.rss_bytes, node.page_faults, node.major_page_faults), (Some(3072), Some(7), Some(2)));
        add_paging(&mut node, "", "");
        assert_eq!(node.rss_bytes, None);
    }

    #[test]
    fn json_keys_match_upstream() {
        let time = Timestamp::UNIX_EPOCH;
        let summary = PodSummary {
            pod_ref: PodReference { name: "p".into(), namespace: "n".into(), uid: "u".into() },
            start_time: time,
            containers: Vec::new(),
            cpu: cpu(0, None, time),
            memory: memory(MemoryStats::default(), time),
            network: None,
            ephemeral_storage: Some(FsStats::for_consumer(5, None, None, time)),
            process_stats: Some(ProcessStats { process_count: 3 }),
            volumes: Vec::new(),
        };
        let told = serde_json::to_value(summary).unwrap();
        assert_eq!(told["ephemeral-storage"]["usedBytes"], 5);
        assert_eq!(told["process_stats"]["process_count"], 3);
    }
}
