//! The resource usage of running containers and sandboxes. Clients compute CPU rates from two samples.

use futures::StreamExt;
use jiff::Timestamp;
use runtime::status::{CpuStats, MemoryStats};
use runtime::{ContainerStats, ContainerStatus, PodPhase, PodStatus};

use super::containers::summary;
use super::proto::{self, ContainerStatsResponse, IdRequest, PodSandboxStatsResponse, UInt64Value};
use super::{Cri, has_labels, nanoseconds};
use crate::grpc::Status;
use crate::http::interface_counters::{self, InterfaceCounters};

/// How many writable layers a request measures at once.
const PARALLEL_MEASUREMENTS: usize = 4;

pub(super) fn value(value: u64) -> Option<UInt64Value> {
    Some(UInt64Value { value })
}

fn cpu(timestamp: i64, cpu: &CpuStats) -> Option<proto::CpuUsage> {
    Some(proto::CpuUsage { timestamp, usage_core_nano_seconds: value(cpu.usage_ns) })
}

fn memory(timestamp: i64, memory: &MemoryStats) -> Option<proto::MemoryUsage> {
    Some(proto::MemoryUsage {
        timestamp,
        working_set_bytes: value(memory.working_set),
        available_bytes: memory.limit.and_then(|limit| value(limit.saturating_sub(memory.working_set))),
        usage_bytes: value(memory.usage),
        rss_bytes: value(memory.rss),
        page_faults: value(memory.page_faults),
        major_page_faults: value(memory.major_page_faults),
    })
}

fn network(timestamp: i64, pod: &PodStatus) -> proto::NetworkUsage {
    let usage = |counters: InterfaceCounters| proto::NetworkInterfaceUsage {
        name: counters.interface,
        rx_bytes: value(counters.received.bytes),
        rx_errors: value(counters.received.errors),
        tx_bytes: value(counters.sent.bytes),
        tx_errors: value(counters.sent.errors),
    };
    let all = interface_counters::for_pod(pod).into_iter().map(usage);
    let (mut default, interfaces): (Vec<_>, _) = all.partition(|usage| usage.name == "eth0");
    proto::NetworkUsage { timestamp, default_interface: default.pop(), interfaces }
}

impl Cri {
    fn describe_usage(
        &self,
        pod: &PodStatus,
        container: &ContainerStatus,
        stats: &ContainerStats,
    ) -> proto::ContainerStats {
        let proto::Container { id, metadata, labels, annotations, .. } = summary(pod, container);
        let timestamp = nanoseconds(Timestamp::now());
        proto::ContainerStats {
            attributes: Some(proto::ContainerAttributes { id, metadata, labels, annotations }),
            cpu: cpu(timestamp, &stats.cpu),
            memory: memory(timestamp, &stats.memory),
            writable_layer: Some(proto::FilesystemUsage {
                timestamp,
                fs_id: Some(self.file_system_id()),
                used_bytes: value(stats.filesystem.used_bytes),
                inodes_used: value(stats.filesystem.inodes_used),
            }),
            swap: Some(proto::SwapUsage { timestamp, swap_usage_bytes: value(stats.memory.swap) }),
        }
    }

    async fn measure_container(
        &self,
        (pod, container): (PodStatus, ContainerStatus),
    ) -> Result<proto::ContainerStats, Status> {
        Ok(self.describe_usage(&pod, &container, &self.runtime.stats(&container.id).await?))
    }

    async fn measure_sandbox(&self, pod: PodStatus) -> Result<proto::PodSandboxStats, Status> {
        let stats = self.runtime.pod_stats(&pod.spec.id).await?;
        let timestamp = nanoseconds(Timestamp::now());
        let proto::PodSandbox { id, metadata, labels, annotations, .. } = self.sandbox(&pod);
        let containers = stats.containers.iter().filter_map(|(id, stats)| {
            Some(self.describe_usage(&pod, pod.containers.iter().find(|container| container.id == *id)?, stats))
        });
        let linux = Some(proto::LinuxPodSandboxStats {
            cpu: cpu(timestamp, &stats.cpu),
            memory: memory(timestamp, &stats.memory),
            network: Some(network(timestamp, &pod)),
            process: Some(proto::ProcessUsage { timestamp, process_count: value(stats.pids) }),
            containers: containers.collect(),
        });
        Ok(proto::PodSandboxStats {
            attributes: Some(proto::PodSandboxAttributes { id, metadata, labels, annotations }),
            linux,
        })
    }

    pub(super) async fn container_stats(&self, request: &IdRequest) -> Result<ContainerStatsResponse, Status> {
        Ok(ContainerStatsResponse { stats: vec![self.measure_container(self.find_container(&request.id)?).await?] })
    }

    pub(super) async fn sandbox_stats(&self, request: &IdRequest) -> Result<PodSandboxStatsResponse, Status> {
        Ok(PodSandboxStatsResponse { stats: vec![self.measure_sandbox(self.find_sandbox(&request.id)?).await?] })
    }

    pub(super) async fn list_container_stats(
        &self,
        request: proto::ListContainerStatsRequest,
    ) -> ContainerStatsResponse {
        let proto::ContainerStatsFilter { id, pod_sandbox_id, label_selector } = request.filter.unwrap_or_default();
        let state = Some(proto::EnumValue { value: proto::CONTAINER_RUNNING });
        let selected = self.containers(&proto::ContainerFilter { id, state, pod_sandbox_id, label_selector });
        let measurements = selected.into_iter().map(|one| self.measure_container(one)).collect();
        ContainerStatsResponse { stats: measure_all(measurements).await }
    }

    pub(super) async fn list_sandbox_stats(
        &self,
        request: proto::ListPodSandboxStatsRequest,
    ) -> PodSandboxStatsResponse {
        let filter = request.filter.unwrap_or_default();
        let mut pods = self.sandboxes(&filter.id);
        pods.retain(|pod| {
            pod.phase == PodPhase::Ready && has_labels(&self.sandbox(pod).labels, &filter.label_selector)
        });
        let measurements = pods.into_iter().map(|pod| self.measure_sandbox(pod)).collect();
        PodSandboxStatsResponse { stats: measure_all(measurements).await }
    }
}

/// A measurement fails only if its container or sandbox was removed in the meantime.
async fn measure_all<T>(measurements: Vec<impl Future<Output = Result<T, Status>>>) -> Vec<T> {
    let results: Vec<_> = futures::stream::iter(measurements).buffered(PARALLEL_MEASUREMENTS).collect().await;
    results.into_iter().flatten().collect()
}
