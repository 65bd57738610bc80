//! What the machine and its pods have used since the last look, from what the node's API reads when somebody asks it.

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use runtime::{PodStats, PodStatus, apart};

use super::block::Owner;
use super::cards;
use super::figures::Row;
use crate::GpuUse;
use crate::http::host::Host;
use crate::http::traffic;

/// Counters that only grow; `None`: nobody counts.
#[derive(Clone, Copy, Debug)]
struct Counters {
    cpu: Option<u64>,
    network: Option<u64>,
    disk: Option<u64>,
}

/// Of what was not there at the last look: it has counted from nothing since.
const NEW: Counters = Counters { cpu: Some(0), network: Some(0), disk: Some(0) };

#[derive(Debug, Default)]
pub(super) struct Sampler {
    looked: Option<Instant>,
    /// By UID; the machine's own by the empty one.
    before: HashMap<String, Counters>,
}

impl Sampler {
    /// The first look has no rates.
    pub(super) async fn look(&mut self, host: &dyn Host) -> Vec<(Owner, Row)> {
        let gpus = host.held_gpus().await;
        apart::run(|| self.read(host, &gpus))
    }

    fn read(&mut self, host: &dyn Host, gpus: &[GpuUse]) -> Vec<(Owner, Row)> {
        let now = Instant::now();
        let passed = self.looked.replace(now).map(|before| now.duration_since(before));
        let milliseconds = passed.and_then(|passed| u64::try_from(passed.as_millis()).ok()).unwrap_or_default();
        let (mut rows, mut counters) = (Vec::new(), HashMap::new());
        let mut rates = |id: &str, now: Counters| {
            let before = self.before.get(id).copied().unwrap_or(NEW);
            counters.insert(id.to_owned(), now);
            let rate = |now: Option<u64>, before: Option<u64>| {
                now?.checked_sub(before?)?.saturating_mul(1000).checked_div(milliseconds)
            };
            [rate(now.cpu, before.cpu), rate(now.network, before.network), rate(now.disk, before.disk)]
        };
        let machine = host.machine();
        let [cpu, network, disk] =
            rates("", Counters { cpu: Some(machine.cpu_ns), network: cards::network(), disk: cards::disks() });
        let memory = Some(machine.memory.saturating_sub(machine.memory_available));
        let storage = machine.disk.map(|disk| disk.capacity.saturating_sub(disk.available));
        let (gpu, gpu_memory) = load(gpus.iter());
        rows.push((Owner::default(), [cpu, memory, network, disk, gpu, gpu_memory, storage]));
        for pod in host.running() {
            let Some(stats) = host.pod_usage(pod.spec.id.as_str()) else { continue };
            let [cpu, network, disk] = rates(pod.spec.id.as_str(), of_pod(&pod, &stats));
            let (gpu, gpu_memory) = load(gpus.iter().filter(|gpu| is_held(gpu, &pod)));
            let owner = Owner { namespace: pod.spec.namespace.clone(), name: pod.spec.name.clone() };
            rows.push((owner, [cpu, Some(stats.memory.working_set), network, disk, gpu, gpu_memory, None]));
        }
        self.before = counters;
        rows
    }
}

fn of_pod(pod: &PodStatus, stats: &PodStats) -> Counters {
    let traffic = traffic::of(pod);
    let disk = stats.containers.iter().map(|(_, container)| container.io.read_bytes + container.io.written_bytes);
    Counters {
        cpu: Some(stats.cpu.usage_ns),
        network: traffic.iter().map(|one| one.received.bytes + one.sent.bytes).reduce(u64::saturating_add),
        disk: disk.reduce(u64::saturating_add),
    }
}

fn is_held(gpu: &GpuUse, pod: &PodStatus) -> bool {
    gpu.holders.iter().any(|holder| holder.namespace == pod.spec.namespace && holder.pod == pod.spec.name)
}

/// Percent of one GPU, and bytes.
fn load<'a>(gpus: impl Iterator<Item = &'a GpuUse>) -> (Option<u64>, Option<u64>) {
    let mut seen = BTreeSet::new();
    let gpus: Vec<_> = gpus.filter(|gpu| seen.insert(&gpu.uuid)).collect();
    let sum =
        |figure: fn(&GpuUse) -> Option<u64>| gpus.iter().filter_map(|gpu| figure(gpu)).reduce(u64::saturating_add);
    (sum(|gpu| gpu.utilization_percent), sum(|gpu| gpu.memory_used_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_gpus_add_up_and_none_is_no_figure() {
        let gpu = |uuid: &str, busy| GpuUse { uuid: uuid.into(), utilization_percent: busy, ..GpuUse::default() };
        assert_eq!(load([gpu("a", Some(90)), gpu("b", Some(20)), gpu("c", None)].iter()), (Some(110), None));
        assert_eq!(load([].iter()), (None, None));
    }
}
