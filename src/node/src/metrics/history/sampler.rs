//! Samples the usage of the node and its pods since the previous sample, from the same sources as the kubelet API.

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use runtime::{PodStats, PodStatus, block_in_place};

use super::block::SeriesOwner;
use super::disk_and_nic_io;
use super::recorder::STEP_SECS;
use super::series::SampleRow;
use crate::GpuUse;
use crate::http::backend::Host;
use crate::http::interface_counters;

/// Monotonic counters. `None`: the counter is not available.
#[derive(Clone, Copy, Debug)]
struct Counters {
    cpu: Option<u64>,
    network: Option<u64>,
    disk: Option<u64>,
}

/// The baseline for a pod that did not exist at the previous sample.
const ZERO_COUNTERS: Counters = Counters { cpu: Some(0), network: Some(0), disk: Some(0) };

#[derive(Debug, Default)]
pub(super) struct Sampler {
    sampled_at: Option<Instant>,
    /// The previous counters by pod UID. The node's are under the empty string.
    previous: HashMap<String, Counters>,
}

impl Sampler {
    /// The first sample has no rates.
    pub(super) async fn sample(&mut self, host: &dyn Host) -> Vec<(SeriesOwner, SampleRow)> {
        let gpus = host.held_gpus().await;
        block_in_place::run(|| self.read(host, &gpus))
    }

    fn read(&mut self, host: &dyn Host, gpus: &[GpuUse]) -> Vec<(SeriesOwner, SampleRow)> {
        let now = Instant::now();
        let elapsed = self.sampled_at.replace(now).map(|before| now.duration_since(before));
        let milliseconds = elapsed.and_then(|elapsed| u64::try_from(elapsed.as_millis()).ok()).unwrap_or_default();
        let (mut rows, mut counters) = (Vec::new(), HashMap::new());
        let mut rates = |id: &str, now: Counters| {
            let before = self.previous.get(id).copied().unwrap_or(ZERO_COUNTERS);
            counters.insert(id.to_owned(), now);
            let rate = |now: Option<u64>, before: Option<u64>| {
                now?.checked_sub(before?)?.saturating_mul(1000).checked_div(milliseconds)
            };
            [rate(now.cpu, before.cpu), rate(now.network, before.network), rate(now.disk, before.disk)]
        };
        let machine = host.machine();
        let [cpu, network, disk] = rates(
            "",
            Counters { cpu: Some(machine.cpu_ns), network: disk_and_nic_io::network(), disk: disk_and_nic_io::disks() },
        );
        let memory = Some(machine.memory.saturating_sub(machine.memory_available));
        let storage = machine.disk.map(|disk| disk.capacity.saturating_sub(disk.available));
        let (gpu, gpu_memory) = load(gpus.iter());
        rows.push((SeriesOwner::default(), [cpu, memory, network, disk, gpu, gpu_memory, storage, None, None]));
        for pod in host.running() {
            let Some(stats) = host.pod_usage(pod.spec.id.as_str()) else { continue };
            let [cpu, network, disk] = rates(pod.spec.id.as_str(), pod_counters(&pod, &stats));
            let (gpu, gpu_memory) = load(gpus.iter().filter(|gpu| is_allocated_to(gpu, &pod)));
            let (allocated, idle) = gpu_seconds(gpus.iter().filter(|gpu| is_allocated_to(gpu, &pod)));
            let owner = SeriesOwner { namespace: pod.spec.namespace.clone(), name: pod.spec.name.clone() };
            rows.push((
                owner,
                [cpu, Some(stats.memory.working_set), network, disk, gpu, gpu_memory, None, allocated, idle],
            ));
        }
        self.previous = counters;
        rows
    }
}

fn pod_counters(pod: &PodStatus, stats: &PodStats) -> Counters {
    let traffic = interface_counters::for_pod(pod);
    let disk = stats.containers.iter().map(|(_, container)| container.io.read_bytes + container.io.written_bytes);
    Counters {
        cpu: Some(stats.cpu.usage_ns),
        network: traffic.iter().map(|one| one.received.bytes + one.sent.bytes).reduce(u64::saturating_add),
        disk: disk.reduce(u64::saturating_add),
    }
}

fn is_allocated_to(gpu: &GpuUse, pod: &PodStatus) -> bool {
    gpu.holders.iter().any(|holder| holder.namespace == pod.spec.namespace && holder.pod == pod.spec.name)
}

/// The utilization in percent of one GPU, and the memory in bytes.
fn load<'a>(gpus: impl Iterator<Item = &'a GpuUse>) -> (Option<u64>, Option<u64>) {
    let mut seen = BTreeSet::new();
    let gpus: Vec<_> = gpus.filter(|gpu| seen.insert(&gpu.uuid)).collect();
    let sum =
        |metric: fn(&GpuUse) -> Option<u64>| gpus.iter().filter_map(|gpu| metric(gpu)).reduce(u64::saturating_add);
    (sum(|gpu| gpu.utilization_percent), sum(|gpu| gpu.memory_used_bytes))
}

/// A pod's allocated and idle GPU time in one step. Pods that share a GPU get equal parts. A GPU that does not report its
/// utilization is not idle.
fn gpu_seconds<'a>(gpus: impl Iterator<Item = &'a GpuUse> + Clone) -> (Option<u64>, Option<u64>) {
    let part = |gpu: &GpuUse| {
        let pods: BTreeSet<_> = gpu.holders.iter().map(|holder| (&holder.namespace, &holder.pod)).collect();
        STEP_SECS.div_ceil(pods.len().max(1) as u64)
    };
    let idle_part = |gpu: &GpuUse| Some(if gpu.utilization_percent? == 0 { part(gpu) } else { 0 });

    (gpus.clone().map(part).reduce(u64::saturating_add), gpus.filter_map(idle_part).reduce(u64::saturating_add))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_usage_is_summed_and_absent_without_gpus() {
        let gpu = |uuid: &str, busy| GpuUse { uuid: uuid.into(), utilization_percent: busy, ..GpuUse::default() };
        assert_eq!(load([gpu("a", Some(90)), gpu("b", Some(20)), gpu("c", None)].iter()), (Some(110), None));
        assert_eq!(load([].iter()), (None, None));
    }

    #[test]
    fn pods_share_the_time_of_a_gpu() {
        let gpu = |utilization_percent, pods: &[&str]| {
            let holder = |pod: &&str| crate::GpuHolder { pod: (*pod).to_owned(), ..Default::default() };
            GpuUse { utilization_percent, holders: pods.iter().map(holder).collect(), ..GpuUse::default() }
        };

        assert_eq!(gpu_seconds([gpu(Some(90), &["a", "a"]), gpu(Some(0), &["a", "b"])].iter()), (Some(90), Some(30)));
        assert_eq!(gpu_seconds([gpu(None, &["a"])].iter()), (Some(60), None));
        assert_eq!(gpu_seconds([].iter()), (None, None));
    }
}
