//! Decides when a volume no longer needs a node that is shutting down. Pure.

use k8s_openapi::api::core::v1::{Node, Pod};
use objects::replicated_volumes::{Replication, obstacle};

/// Whether the scheduler no longer places the volume's pods on this node.
pub(super) fn is_released(record: &Replication, node: &str) -> bool {
    !record.is_primary(node) && record.replica(node).is_some_and(|own| own.stopped)
}

/// Whether the other node is the primary, and must change the record before it can write without this node.
pub(super) fn is_counted_on(record: &Replication, node: &str) -> bool {
    record.pair(node).is_some_and(|[own, peer]| own.is_current() && record.is_primary(&peer.node))
}

/// The node that can take over a volume that this node has released.
pub(super) fn successor<'r>(record: &'r Replication, node: &str) -> Option<&'r str> {
    let [_, peer] = record.pair(node)?;

    (is_released(record, node) && peer.is_current() && !peer.stopped).then_some(&peer.node)
}

/// Whether a replacement of the pod is worth waiting for. A wrong answer only changes how long a server keeps running.
pub(super) fn is_recreated_on(pod: &Pod, successor: &Node) -> bool {
    let controller = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
    let can_move = controller.is_some_and(|owner| owner.kind != "DaemonSet");

    can_move && pod.spec.as_ref().is_some_and(|spec| obstacle(successor, &[spec], None).is_none())
}

#[cfg(test)]
mod tests {
    use objects::replicated_volumes::{ReplicaState, SUPPORT, SUPPORTED};
    use serde_json::{Value, json};

    use super::*;

    fn released(peer: &str) -> Replication {
        let mut record = Replication::new("v".to_owned(), String::new(), 17000, 1, ["own", peer]);
        record.epoch = 1;
        record.replicas.iter_mut().for_each(|replica| replica.state = ReplicaState::Current);
        record.replicas[0].stopped = true;
        record
    }

    #[test]
    fn only_a_running_current_replica_takes_over() {
        let mut record = released("peer");
        assert_eq!(successor(&record, "own"), Some("peer"));
        assert_eq!(successor(&record, "peer"), None);

        // The takeover may be faster than the shutdown of the node's other volumes.
        record.primary = Some("peer".to_owned());
        record.replicas[0].state = ReplicaState::Outdated;
        assert_eq!(successor(&record, "own"), Some("peer"));

        let mut syncing = released("peer");
        syncing.replicas[1].state = ReplicaState::Syncing;
        assert_eq!(successor(&syncing, "own"), None);

        let mut stopped = released("peer");
        stopped.replicas[1].stopped = true;
        assert_eq!(successor(&stopped, "own"), None);
    }

    #[test]
    fn a_replacement_needs_a_controller_and_a_suitable_node() {
        let is_recreated = |kind: &str, has_controller: bool, selector: Value, ready: &str| {
            let owner =
                json!({"apiVersion": "v1", "kind": kind, "name": "db", "uid": "u", "controller": has_controller});
            let pod = json!({
                "metadata": {"ownerReferences": [owner]},
                "spec": {"nodeName": "own", "nodeSelector": selector, "containers": []},
            });
            let node = json!({
                "metadata": {"name": "peer", "annotations": {SUPPORT: SUPPORTED}},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            });

            is_recreated_on(&serde_json::from_value(pod).unwrap(), &serde_json::from_value(node).unwrap())
        };

        assert!(is_recreated("K", true, json!({}), "True"));
        assert!(!is_recreated("DaemonSet", true, json!({}), "True"));
        assert!(!is_recreated("K", false, json!({}), "True"));
        assert!(!is_recreated("K", true, json!({"disk": "fast"}), "True"));
        assert!(!is_recreated("K", true, json!({}), "False"));
    }

    #[test]
    fn a_primary_counts_on_this_node_until_it_has_stored_otherwise() {
        let mut record = released("peer");
        assert!(is_released(&record, "own") && !is_released(&record, "peer"));
        assert!(!is_counted_on(&record, "own"));

        record.primary = Some("peer".to_owned());
        assert!(is_counted_on(&record, "own"));

        record.replicas[0].state = ReplicaState::Outdated;
        assert!(!is_counted_on(&record, "own"));
    }
}
