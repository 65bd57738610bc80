//! `/metrics` and the paths below it, in the Prometheus text format. Container and host statistics are read on each
//! scrape; nothing is collected in between.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use exposition::{CONTENT_TYPE, Exposition};
use http::{Response, StatusCode};
use runtime::status::{CpuStats, MemoryStats};
use runtime::{CgroupCounters, ContainerState, ContainerStats, ContainerStatus, IoStats, PodStats, PodStatus};

use super::backend::{DiskStats, Host, VolumeStats};
use super::interface_counters::{self, InterfaceCounters};
use super::responses::{self, Body};

fn response(text: String) -> Response<Body> {
    responses::with_content_type(StatusCode::OK, CONTENT_TYPE, text)
}

#[expect(clippy::cast_precision_loss, reason = "samples are floating point in this format")]
fn number(value: u64) -> f64 {
    value as f64
}

fn seconds(nanoseconds: u64) -> f64 {
    number(nanoseconds) / 1e9
}

/// A running container with its statistics.
struct MeasuredContainer<'a> {
    pod: &'a PodStatus,
    container: &'a ContainerStatus,
    stats: &'a ContainerStats,
    disk: Option<DiskStats>,
}

async fn measure(host: &dyn Host) -> Vec<(PodStatus, PodStats)> {
    let mut measured = Vec::new();
    for status in host.running() {
        if let Some(stats) = host.pod_stats(status.spec.id.as_str()).await {
            measured.push((status, stats));
        }
    }
    measured
}

fn containers(pods: &[(PodStatus, PodStats)], disk: Option<DiskStats>) -> Vec<MeasuredContainer<'_>> {
    pods.iter().flat_map(|(pod, stats)| running(pod, stats, disk)).collect()
}

fn running<'a>(
    pod: &'a PodStatus,
    stats: &'a PodStats,
    disk: Option<DiskStats>,
) -> impl Iterator<Item = MeasuredContainer<'a>> {
    stats.containers.iter().filter_map(move |(id, stats)| {
        let container = pod.containers.iter().find(|c| c.id == *id && c.state == ContainerState::Running)?;
        Some(MeasuredContainer { pod, container, stats, disk })
    })
}

/// The name, type, help text, and a function that returns the value if there is one.
type ContainerMetric = (&'static str, &'static str, &'static str, fn(&MeasuredContainer<'_>) -> Option<f64>);
type PodMetric = (&'static str, &'static str, &'static str, fn(&PodStats) -> f64);

fn started(container: &ContainerStatus) -> Option<f64> {
    let at = container.started_at?;
    Some(std::time::Duration::try_from(at.duration_since(jiff::Timestamp::UNIX_EPOCH)).ok()?.as_secs_f64())
}

const RESOURCE_CONTAINER: &[ContainerMetric] = &[
    (
        "container_cpu_usage_seconds_total",
        "counter",
        "[STABLE] Cumulative cpu time consumed by the container in core-seconds",
        |m| Some(seconds(m.stats.cpu.usage_ns)),
    ),
    ("container_memory_working_set_bytes", "gauge", "[STABLE] Current working set of the container in bytes", |m| {
        Some(number(m.stats.memory.working_set))
    }),
    (
        "container_start_time_seconds",
        "gauge",
        "[STABLE] Start time of the container since unix epoch in seconds",
        |m| started(m.container),
    ),
];

const RESOURCE_POD: &[PodMetric] = &[
    (
        "pod_cpu_usage_seconds_total",
        "counter",
        "[STABLE] Cumulative cpu time consumed by the pod in core-seconds",
        |s| seconds(s.cpu.usage_ns),
    ),
    ("pod_memory_working_set_bytes", "gauge", "[STABLE] Current working set of the pod in bytes", |s| {
        number(s.memory.working_set)
    }),
];

pub(super) async fn resource(host: &dyn Host) -> Response<Body> {
    let pods = measure(host).await;
    let machine = host.machine();
    let containers = containers(&pods, machine.disk);
    let mut text = String::new();
    for (name, kind, help, value) in RESOURCE_CONTAINER {
        text.family(name, kind, help);
        for m in &containers {
            let labels = [
                ("container", m.container.spec.name.as_str()),
                ("namespace", &m.pod.spec.namespace),
                ("pod", &m.pod.spec.name),
            ];
            value(m).into_iter().for_each(|v| text.sample(name, &labels, v));
        }
    }
    for (name, kind, help, value) in RESOURCE_POD {
        text.family(name, kind, help);
        for (pod, stats) in &pods {
            let labels = [("namespace", pod.spec.namespace.as_str()), ("pod", &pod.spec.name)];
            text.sample(name, &labels, value(stats));
        }
    }
    let help = "[STABLE] Cumulative cpu time consumed by the node in core-seconds";
    text.single("node_cpu_usage_seconds_total", "counter", help, seconds(machine.cpu_ns));
    let used = machine.memory.saturating_sub(machine.memory_available);
    let help = "[STABLE] Current working set of the node in bytes";
    text.single("node_memory_working_set_bytes", "gauge", help, number(used));
    let help = "[STABLE] 1 if there was an error while getting container metrics, 0 otherwise";
    text.single("resource_scrape_error", "gauge", help, 0.0);
    response(text)
}

type CountersByPath = HashMap<String, CgroupCounters>;

/// The cgroup of a pod or container. cAdvisor reports both with the same metrics.
struct MeasuredCgroup<'a> {
    pod: &'a PodStatus,
    /// `None` for the pod's own cgroup.
    container: Option<&'a MeasuredContainer<'a>>,
    path: String,
    image: String,
    cpu: CpuStats,
    memory: MemoryStats,
    counters: CgroupCounters,
}

impl<'a> MeasuredCgroup<'a> {
    fn of_pod(counters: &CountersByPath, pod: &'a PodStatus, stats: &PodStats) -> Self {
        let path = pod.cgroup_path.clone();
        let counters = counters.get(&path).copied().unwrap_or_default();
        Self { pod, container: None, path, image: String::new(), cpu: stats.cpu, memory: stats.memory, counters }
    }

    fn of_container(counters: &CountersByPath, measured: &'a MeasuredContainer<'a>) -> Self {
        let MeasuredContainer { pod, container, stats, .. } = *measured;
        let path = format!("{}/{}", pod.cgroup_path, container.id);
        let image = crate::cri::image_name(container);
        let counters = counters.get(&path).copied().unwrap_or_default();
        Self { pod, container: Some(measured), path, image, cpu: stats.cpu, memory: stats.memory, counters }
    }

    fn labels(&self) -> [(&'static str, &str); 6] {
        let container = self.container.map(|measured| measured.container);
        [
            ("container", container.map_or("", |container| container.spec.name.as_str())),
            ("id", self.path.as_str()),
            ("image", self.image.as_str()),
            ("name", container.map_or("", |container| container.id.as_str())),
            ("namespace", self.pod.spec.namespace.as_str()),
            ("pod", self.pod.spec.name.as_str()),
        ]
    }
}

type CgroupMetric = (&'static str, &'static str, &'static str, fn(&MeasuredCgroup<'_>) -> Option<f64>);

const CADVISOR: &[CgroupMetric] = &[
    ("container_cpu_usage_seconds_total", "counter", "Cumulative cpu time consumed in seconds.", |m| {
        Some(seconds(m.cpu.usage_ns))
    }),
    ("container_cpu_user_seconds_total", "counter", "Cumulative user cpu time consumed in seconds.", |m| {
        Some(seconds(m.cpu.user_ns))
    }),
    ("container_cpu_system_seconds_total", "counter", "Cumulative system cpu time consumed in seconds.", |m| {
        Some(seconds(m.cpu.system_ns))
    }),
    ("container_spec_cpu_period", "gauge", "CPU period of the container.", |m| Some(number(m.cpu.period))),
    ("container_spec_cpu_quota", "gauge", "CPU quota of the container.", |m| m.cpu.quota.map(number)),
    ("container_cpu_cfs_periods_total", "counter", "Number of elapsed enforcement period intervals.", |m| {
        Some(number(m.cpu.periods))
    }),
    ("container_cpu_cfs_throttled_periods_total", "counter", "Number of throttled period intervals.", |m| {
        Some(number(m.cpu.throttled_periods))
    }),
    (
        "container_cpu_cfs_throttled_seconds_total",
        "counter",
        "Total time duration the container has been throttled.",
        |m| Some(seconds(m.cpu.throttled_ns)),
    ),
    ("container_memory_usage_bytes", "gauge", "Current memory usage in bytes, including all memory.", |m| {
        Some(number(m.memory.usage))
    }),
    ("container_memory_working_set_bytes", "gauge", "Current working set in bytes.", |m| {
        Some(number(m.memory.working_set))
    }),
    ("container_memory_rss", "gauge", "Size of RSS in bytes.", |m| Some(number(m.memory.rss))),
    ("container_memory_cache", "gauge", "Number of bytes of page cache memory.", |m| Some(number(m.memory.cache))),
    ("container_memory_swap", "gauge", "Container swap usage in bytes.", |m| Some(number(m.memory.swap))),
    ("container_spec_memory_limit_bytes", "gauge", "Memory limit for the container.", |m| {
        Some(number(m.memory.limit.unwrap_or(0)))
    }),
    ("container_fs_usage_bytes", "gauge", "Number of bytes that are consumed by the container.", |m| {
        Some(number(m.container?.stats.filesystem.used_bytes))
    }),
    (
        "container_fs_limit_bytes",
        "gauge",
        "Number of bytes that can be consumed by the container on this filesystem.",
        |m| Some(number(m.container?.disk?.capacity)),
    ),
    ("container_processes", "gauge", "Number of processes running inside the container.", |m| {
        m.container.and(m.counters.processes).map(number)
    }),
    ("container_start_time_seconds", "gauge", "Start time of the container since unix epoch in seconds.", |m| {
        started(m.container?.container)
    }),
    ("container_threads", "gauge", "Number of threads in the container.", |m| m.counters.threads.map(number)),
    ("container_threads_max", "gauge", "Limit on the number of threads, or 0 without a limit.", |m| {
        m.counters.thread_limit.map(number)
    }),
    ("container_oom_events_total", "counter", "Number of processes that the OOM killer ended.", |m| {
        m.counters.oom_kills.map(number)
    }),
    ("container_memory_failcnt", "counter", "Number of times that memory usage reached the limit.", |m| {
        m.counters.memory_limit_hits.map(number)
    }),
    ("container_memory_max_usage_bytes", "gauge", "Peak memory usage in bytes.", |m| {
        m.counters.peak_memory_bytes.map(number)
    }),
    ("container_memory_mapped_file", "gauge", "Size of memory-mapped files in bytes.", |m| {
        m.counters.mapped_file_bytes.map(number)
    }),
    ("container_last_seen", "gauge", "Unix time at which the container was last measured.", |_| {
        u64::try_from(jiff::Timestamp::now().as_second()).ok().map(number)
    }),
];

pub(super) async fn cadvisor(host: &dyn Host) -> Response<Body> {
    let mut pods = Vec::new();
    let mut counters = CountersByPath::new();
    for status in host.running() {
        if let Some((stats, of_pod)) = host.pod_stats_with_counters(status.spec.id.as_str()).await {
            pods.push((status, stats));
            counters.extend(of_pod);
        }
    }

    response(cadvisor_text(host, &pods, &counters))
}

fn cadvisor_text(host: &dyn Host, pods: &[(PodStatus, PodStats)], counters: &CountersByPath) -> String {
    let machine = host.machine();
    let containers = containers(pods, machine.disk);
    let mut cgroups: Vec<_> = containers.iter().map(|one| MeasuredCgroup::of_container(counters, one)).collect();
    cgroups.extend(pods.iter().map(|(pod, stats)| MeasuredCgroup::of_pod(counters, pod, stats)));

    let mut text = String::new();
    for (name, kind, help, value) in CADVISOR {
        text.family(name, kind, help);
        for m in &cgroups {
            value(m).into_iter().for_each(|v| text.sample(name, &m.labels(), v));
        }
        // Cluster-wide dashboards sum the series of the nodes' root cgroups.
        let whole = match *name {
            "container_cpu_usage_seconds_total" => Some(seconds(machine.cpu_ns)),
            "container_memory_working_set_bytes" => {
                Some(number(machine.memory.saturating_sub(machine.memory_available)))
            }
            _ => None,
        };
        whole.into_iter().for_each(|v| text.sample(name, &[("id", "/")], v));
    }
    disks(&cgroups, &mut text);
    network(pods, &mut text);
    text.single("machine_cpu_cores", "gauge", "Number of logical CPU cores.", machine.cpus);
    text.single("machine_memory_bytes", "gauge", "Amount of memory installed on the machine.", number(machine.memory));
    text
}

/// Name, help and value.
type DiskMetric = (&'static str, &'static str, fn(&IoStats) -> u64);

const DISK: &[DiskMetric] = &[
    ("container_fs_reads_total", "Cumulative count of reads completed", |io| io.reads),
    ("container_fs_reads_bytes_total", "Cumulative count of bytes read", |io| io.read_bytes),
    ("container_fs_writes_total", "Cumulative count of writes completed", |io| io.writes),
    ("container_fs_writes_bytes_total", "Cumulative count of bytes written", |io| io.written_bytes),
];

/// One series per device, because dashboards filter out series without a `device` label.
fn disks(cgroups: &[MeasuredCgroup<'_>], text: &mut String) {
    for (name, help, value) in DISK {
        text.family(name, "counter", help);
        for cgroup in cgroups {
            let Some(container) = cgroup.container else { continue };
            for (numbers, io) in &container.stats.disks {
                let device = device(numbers);
                let labels = [&cgroup.labels()[..], &[("device", device.as_str())]].concat();
                text.sample(name, &labels, number(value(io)));
            }
        }
    }
}

/// Maps device numbers such as `8:0` to a path such as `/dev/sda`.
fn device(numbers: &str) -> String {
    let target = std::fs::read_link(Path::new("/sys/dev/block").join(numbers)).unwrap_or_default();
    let name = target.file_name().and_then(|name| name.to_str()).unwrap_or(numbers);
    format!("/dev/{name}")
}

/// Name, help and value.
type NetworkMetric = (&'static str, &'static str, fn(&InterfaceCounters) -> u64);

const NETWORK: &[NetworkMetric] = &[
    ("container_network_receive_bytes_total", "Cumulative count of bytes received", |t| t.received.bytes),
    ("container_network_receive_packets_total", "Cumulative count of packets received", |t| t.received.packets),
    ("container_network_receive_errors_total", "Cumulative count of errors encountered while receiving", |t| {
        t.received.errors
    }),
    ("container_network_receive_packets_dropped_total", "Cumulative count of packets dropped while receiving", |t| {
        t.received.dropped
    }),
    ("container_network_transmit_bytes_total", "Cumulative count of bytes transmitted", |t| t.sent.bytes),
    ("container_network_transmit_packets_total", "Cumulative count of packets transmitted", |t| t.sent.packets),
    ("container_network_transmit_errors_total", "Cumulative count of errors encountered while transmitting", |t| {
        t.sent.errors
    }),
    (
        "container_network_transmit_packets_dropped_total",
        "Cumulative count of packets dropped while transmitting",
        |t| t.sent.dropped,
    ),
];

/// Network metrics are per pod, because its containers share the network namespace.
fn network(pods: &[(PodStatus, PodStats)], text: &mut String) {
    let pods: Vec<(&PodStatus, Vec<InterfaceCounters>)> =
        pods.iter().map(|(pod, _)| (pod, interface_counters::for_pod(pod))).collect();
    for (name, help, value) in NETWORK {
        text.family(name, "counter", help);
        for (pod, traffic) in pods.iter().flat_map(|(pod, all)| all.iter().map(move |traffic| (pod, traffic))) {
            let labels = [
                ("id", pod.cgroup_path.as_str()),
                ("interface", &traffic.interface),
                ("namespace", &pod.spec.namespace),
                ("pod", &pod.spec.name),
            ];
            text.sample(name, &labels, number(value(traffic)));
        }
    }
}

/// The name, help text, and the value if the driver reports it.
type VolumeMetric = (&'static str, &'static str, fn(&VolumeStats) -> Option<u64>);

const VOLUME: &[VolumeMetric] = &[
    ("kubelet_volume_stats_capacity_bytes", "[ALPHA] Capacity in bytes of the volume", |v| v.bytes.total),
    ("kubelet_volume_stats_available_bytes", "[ALPHA] Number of available bytes in the volume", |v| v.bytes.available),
    ("kubelet_volume_stats_used_bytes", "[ALPHA] Number of used bytes in the volume", |v| v.bytes.used),
    ("kubelet_volume_stats_inodes", "[ALPHA] Maximum number of inodes in the volume", |v| v.inodes.total),
    ("kubelet_volume_stats_inodes_free", "[ALPHA] Number of free inodes in the volume", |v| v.inodes.available),
    ("kubelet_volume_stats_inodes_used", "[ALPHA] Number of used inodes in the volume", |v| v.inodes.used),
    (
        "kubelet_volume_stats_health_status_abnormal",
        "[ALPHA] Abnormal volume health status. The count is either 1 or 0. 1 indicates the volume is unhealthy, 0 indicates volume is healthy",
        |v| v.abnormal.map(u64::from),
    ),
];

/// The usage of PersistentVolumeClaims. A claim that several pods use is reported once.
async fn volumes(host: &dyn Host, pods: &[PodStatus], text: &mut String) {
    let mut claims = BTreeMap::new();
    for pod in pods {
        for volume in host.volumes(pod.spec.id.as_str()).await {
            if let Some(claim) = volume.claim.clone() {
                claims.insert(claim, volume);
            }
        }
    }
    for (name, help, value) in VOLUME.iter().filter(|_| !claims.is_empty()) {
        text.family(name, "gauge", help);
        for ((namespace, claim), volume) in &claims {
            let labels = [("namespace", namespace.as_str()), ("persistentvolumeclaim", claim)];
            value(volume).into_iter().for_each(|value| text.sample(name, &labels, number(value)));
        }
    }
}

pub(super) fn probes(host: &dyn Host) -> Response<Body> {
    response(host.probes())
}

/// The result of `/healthz` as a metric. A node that responds is healthy.
pub(super) fn health() -> Response<Body> {
    let mut text = String::new();
    let name = "kubernetes_healthcheck";
    text.family(name, "gauge", "[STABLE] This metric records the result of a single healthcheck.");
    text.sample(name, &[("name", "ping"), ("type", "healthz")], 1.0);
    response(text)
}

/// The CPU time of a process from its `/proc/PID/stat`, which counts hundredths of a second on all Linux architectures.
fn cpu_seconds(stat: &str) -> Option<f64> {
    // Skip the command name, which may contain any character.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let (user, system) = (fields.next()?.parse::<u64>().ok()?, fields.next()?.parse::<u64>().ok()?);
    Some(number(user + system) / 100.0)
}

/// The kubelet's own metrics (`/metrics`).
pub(super) async fn kubelet(host: &dyn Host) -> Response<Body> {
    let pods = host.running();
    let mut text = String::new();
    text.family("kubelet_node_name", "gauge", "[ALPHA] The node's name. The count is always 1.");
    text.sample("kubelet_node_name", &[("node", host.node_name())], 1.0);
    let help = "[ALPHA] Number of pods that have a running pod sandbox";
    text.single("kubelet_running_pods", "gauge", help, number(pods.len() as u64));
    text.family("kubelet_running_containers", "gauge", "[ALPHA] Number of containers currently running");
    for (name, state) in
        [("created", ContainerState::Created), ("exited", ContainerState::Exited), ("running", ContainerState::Running)]
    {
        let count = pods.iter().flat_map(|p| &p.containers).filter(|c| c.state == state).count();
        text.sample("kubelet_running_containers", &[("container_state", name)], number(count as u64));
    }
    text.family("kubelet_terminated_containers_total", "counter", "[ALPHA] Cumulative number of terminated containers");
    for ((kind, code, reason), count) in host.ends() {
        let code = code.to_string();
        let labels = [("container_type", kind), ("exit_code", code.as_str()), ("reason", reason.as_str())];
        text.sample("kubelet_terminated_containers_total", &labels, number(count));
    }
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    if let Some(resident) = crate::node_status::machine::meminfo(&status, "VmRSS") {
        text.single("process_resident_memory_bytes", "gauge", "Resident memory size in bytes.", number(resident));
    }
    for gauges in runtime::heap::metrics() {
        text.family(gauges.name, "gauge", gauges.help);
        for (label_value, bytes) in &gauges.samples {
            text.sample(gauges.name, &[(gauges.label, label_value)], bytes);
        }
    }
    if let Some(cpu) = cpu_seconds(&std::fs::read_to_string("/proc/self/stat").unwrap_or_default()) {
        text.single("process_cpu_seconds_total", "counter", "Total user and system CPU time spent in seconds.", cpu);
    }
    volumes(host, &pods, &mut text).await;
    let mut family = "";
    for gpu::Sample { metric, help, counter, labels, value, .. } in host.gpus().await {
        if metric != family {
            text.family(metric, if counter { "counter" } else { "gauge" }, help);
            family = metric;
        }
        let labels: Vec<_> = labels.iter().map(|(name, value)| (*name, value.as_str())).collect();
        text.sample(metric, &labels, value);
    }
    let data_plane = host.data_plane_metrics().await;
    text.extend([host.deeds(), data_plane, host.services(), client::request_metrics::metrics()]);
    response(text)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use runtime::{ContainerId, ContainerSpec, PodId, PodPhase, PodSpec};

    use super::*;
    use crate::http::testing::FakeNode;
    use crate::spec::pod::labels;

    fn measured_pod() -> (PodStatus, PodStats) {
        let annotations = [(labels::IMAGE.to_owned(), "busybox".to_owned())].into();
        let container = ContainerStatus {
            id: ContainerId::new("c1"),
            pod_id: PodId::new("p1"),
            spec: Arc::new(ContainerSpec { name: "app".to_owned(), annotations, ..ContainerSpec::default() }),
            image_id: "sha256:1".to_owned(),
            state: ContainerState::Running,
            pid: 0,
            created_at: jiff::Timestamp::UNIX_EPOCH,
            started_at: None,
            exit: None,
        };
        let stats = PodStats {
            memory: MemoryStats { working_set: 9, ..MemoryStats::default() },
            containers: vec![(container.id.clone(), ContainerStats::default())],
            ..PodStats::default()
        };
        let pod = PodStatus {
            spec: Arc::new(PodSpec { namespace: "shop".to_owned(), name: "web".to_owned(), ..PodSpec::default() }),
            phase: PodPhase::Ready,
            netns: "/nonexistent".into(),
            shim_pid: 0,
            created_at: jiff::Timestamp::UNIX_EPOCH,
            cgroup_path: "/p1".to_owned(),
            containers: vec![container],
        };
        (pod, stats)
    }

    #[tokio::test]
    async fn cadvisor_names_images_and_reports_pod_cgroups() {
        let text = cadvisor_text(&*FakeNode::new(), &[measured_pod()], &CountersByPath::new());

        for series in [
            r#"container_last_seen{container="app",id="/p1/c1",image="docker.io/library/busybox:latest","#,
            r#"container_memory_working_set_bytes{container="",id="/p1",image="",name="",namespace="shop",pod="web"} 9"#,
        ] {
            assert!(text.contains(series), "{series} is missing in {text}");
        }
        assert!(!text.contains("container_oom_events_total{"), "an unknown value has no series");
    }

    #[test]
    fn cpu_time_is_parsed_after_any_command_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194560 100 0 0 0 150 50 0 0 20 0 9 0 1000 2000000 300";
        assert_eq!(cpu_seconds(stat), Some(2.0));
        assert_eq!(cpu_seconds(""), None);
    }

    #[test]
    fn disks_are_labelled_with_device_paths() {
        assert_eq!(device("no-such-disk"), "/dev/no-such-disk");
        for disk in std::fs::read_dir("/sys/block").into_iter().flatten().flatten() {
            let numbers = std::fs::read_to_string(disk.path().join("dev")).unwrap_or_default();
            let name = disk.file_name();
            assert!(numbers.is_empty() || device(numbers.trim()) == format!("/dev/{}", name.display()), "{numbers}");
        }
    }
}
