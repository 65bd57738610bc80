//! The parts of the kubelet Summary API that `rk status` reads, and the summary of memory usage.

use super::volumes::{FsStats, VolumeStats};
use host::terminal::format_size;
use serde::Deserialize;

/// How many pods are listed by memory usage.
const TOP_PODS: usize = 3;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Summary {
    pub(super) node: NodeStats,
    pub(super) pods: Vec<PodStats>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct NodeStats {
    pub(super) node_name: String,
    pub(super) memory: MemoryStats,
    pub(super) fs: FsStats,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct MemoryStats {
    pub(super) available_bytes: u64,
    pub(super) working_set_bytes: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct PodStats {
    pub(super) pod_ref: PodRef,
    pub(super) memory: MemoryStats,
    pub(super) volume: Vec<VolumeStats>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct PodRef {
    pub(super) namespace: String,
    pub(super) name: String,
}

/// `own` is the memory of the local rk process.
pub(super) fn summary(own: Option<u64>, nodes: &[&Summary]) -> Option<String> {
    let mut parts: Vec<String> = own.iter().map(|bytes| format!("local rk {}", format_size(*bytes))).collect();
    let mut pods: Vec<_> = nodes.iter().flat_map(|summary| &summary.pods).collect();
    pods.sort_by_key(|pod| std::cmp::Reverse(pod.memory.working_set_bytes));
    if !pods.is_empty() {
        let all: u64 = pods.iter().map(|pod| pod.memory.working_set_bytes).sum();
        let named = pods.iter().take(TOP_PODS);
        let named: Vec<_> = named
            .map(|pod| {
                format!("{}/{} {}", pod.pod_ref.namespace, pod.pod_ref.name, format_size(pod.memory.working_set_bytes))
            })
            .collect();
        parts.push(format!("pods {} ({})", format_size(all), named.join(", ")));
    }
    let free = nodes.iter().map(|summary| &summary.node).min_by_key(|node| node.memory.available_bytes);
    parts.extend(free.map(|node| format!("{} free on {}", format_size(node.memory.available_bytes), node.node_name)));
    (!parts.is_empty()).then(|| parts.join("; "))
}
