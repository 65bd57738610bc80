//! Prefers the node with the fewest free GPUs, so that other nodes stay free for pods that need all of theirs.
//!
//! This score replaces those that spread pods by default. The pod's own preferences have more weight.

use objects::resources::is_gpu;

use super::nodes::image_locality;
use crate::state::{NodeInfo, PodInfo};

/// The number of pods that can use each of the node's GPUs.
const REPLICAS_LABEL: &str = "nvidia.com/gpu.replicas";

/// `None` if the pod requests no GPU. Also `None` with time-slicing, where packing would slow pods down while GPUs are idle.
pub(super) fn scores(pod: &PodInfo, nodes: &[&NodeInfo]) -> Option<Vec<i64>> {
    let (resource, _) = pod.requests.other.iter().find(|(name, amount)| is_gpu(name) && !amount.is_zero())?;
    if resource.ends_with(".shared") || nodes.iter().any(|node| is_time_sliced(node)) {
        return None;
    }

    let free = |node: &NodeInfo| {
        node.capacity.allocatable.other(resource).value().saturating_sub(node.requested.other(resource).value())
    };
    let mut levels: Vec<i64> = nodes.iter().map(|node| free(node)).collect();
    levels.sort_unstable();
    levels.dedup();

    // A node's images decide only between nodes that are similarly full.
    let score = |(node, locality): (&&NodeInfo, i64)| {
        let rank = levels.partition_point(|level| *level < free(node));
        (80 >> rank.min(7)) + locality / 5
    };
    Some(nodes.iter().zip(image_locality(pod, nodes)).map(score).collect())
}

fn is_time_sliced(node: &NodeInfo) -> bool {
    let replicas =
        node.node.metadata.labels.as_ref().and_then(|labels| labels.get(REPLICAS_LABEL)?.parse::<u32>().ok());
    replicas.is_some_and(|replicas| replicas > 1)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::cycle::schedule;
    use crate::cycle::tests::{node, pod};
    use crate::state::Cluster;

    /// The number of nodes that four replicas with one GPU each use, of four nodes with four GPUs each.
    fn used_nodes(replicas_label: &str, constraints: &Value) -> usize {
        let mut cluster = Cluster::default();
        let more = json!({"metadata": {"labels": {REPLICAS_LABEL: replicas_label}},
            "status": {"allocatable": {"nvidia.com/gpu": "4"}}});
        ["a", "b", "c", "d"].iter().for_each(|name| cluster.set_node(node(name, &more)));

        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true});
        let container = json!({"name": "c", "resources": {"requests": {"cpu": "400m", "nvidia.com/gpu": "1"}}});
        let more = json!({"metadata": {"ownerReferences": [owner]},
            "spec": {"containers": [container], "topologySpreadConstraints": constraints}});

        let mut used = BTreeSet::new();
        for round in 0..4 {
            let replica = pod(&format!("p{round}"), &more);
            let chosen = schedule(&replica, &cluster, round).unwrap();
            cluster.place(Arc::new(replica), &chosen);
            used.insert(chosen);
        }
        used.len()
    }

    #[test]
    fn gpu_pods_fill_one_node_unless_they_ask_to_spread_or_share_gpus() {
        let spread = json!([{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
            "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": {"matchLabels": {"app": "web"}}}]);

        assert_eq!(used_nodes("1", &Value::Null), 1);
        assert_eq!(used_nodes("1", &spread), 4);
        assert_eq!(used_nodes("4", &Value::Null), 4);
    }
}
