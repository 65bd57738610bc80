//! Decides which pods must leave a node, and which replica must be replaced. Pure.

use k8s_openapi::api::core::v1::Pod;
use objects::replicated_volumes::{Replica, ReplicaState, Replication};

/// Whether the pod is bound to a node on which it cannot use the volume, while the other node could run it.
pub(super) fn is_stranded(record: &Replication, pod: &Pod, is_ready: impl Fn(&str) -> bool) -> bool {
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default();
    let Some([own, peer]) = record.pair(node) else { return false };
    // The replacement of a pod with `nodeName` would return at once, and has no condition until it runs.
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let was_placed = conditions.any(|condition| condition.type_ == "PodScheduled");
    let is_abandoned = !is_ready(node) && !record.is_primary(node) && peer.is_current() && is_ready(&peer.node);
    was_placed && (own.state == ReplicaState::Fenced || is_abandoned)
}

/// The index of a replica that no longer exists, and can be rebuilt from the other one.
pub(super) fn replaceable(record: &Replication, is_gone: impl Fn(&str) -> bool) -> Option<usize> {
    let is_lost = |replica: &Replica| replica.state == ReplicaState::Removed || is_gone(&replica.node);
    (0..2).find(|index| {
        let (own, other) = (&record.replicas[*index], &record.replicas[1 - index]);
        is_lost(own) && !record.is_primary(&own.node) && (other.is_current() || record.epoch == 0)
    })
}

#[cfg(test)]
mod tests {
    use super::ReplicaState::{Current, Fenced, Outdated, Removed};
    use super::*;
    use serde_json::{from_value, json};

    fn record(primary: Option<&str>, states: [ReplicaState; 2]) -> Replication {
        let mut record = Replication::new("v".into(), String::new(), 17000, 1 << 30, ["a", "b"]);
        (record.epoch, record.primary) = (1, primary.map(str::to_owned));
        record.replicas.iter_mut().zip(states).for_each(|(replica, state)| replica.state = state);
        record
    }

    #[test]
    fn a_pod_leaves_only_a_node_that_cannot_write() {
        let status = json!({"conditions": [{"type": "PodScheduled", "status": "True"}]});
        let pod: Pod = from_value(json!({"spec": {"nodeName": "a", "containers": []}, "status": status})).unwrap();
        for (primary, states, is_a_ready, expected) in [
            (Some("b"), [Fenced, Current], true, true),
            (Some("a"), [Current, Current], false, false),
            (None, [Current, Current], false, true),
            (None, [Current, Outdated], false, false),
            (None, [Outdated, Current], true, false),
        ] {
            let is_ready = |node: &str| is_a_ready || node != "a";
            assert_eq!(is_stranded(&record(primary, states), &pod, is_ready), expected, "{primary:?} {states:?}");
        }
        assert!(!is_stranded(&record(Some("b"), [Fenced, Current]), &Pod { status: None, ..pod }, |_| false));
    }

    #[test]
    fn the_last_current_replica_is_never_replaced() {
        let without_a = |primary, states| replaceable(&record(primary, states), |node| node == "a");
        assert_eq!(without_a(Some("b"), [Fenced, Current]), Some(0));
        assert_eq!(without_a(None, [Current, Current]), Some(0));
        assert_eq!(without_a(Some("a"), [Current, Current]), None);
        assert_eq!(without_a(None, [Current, Outdated]), None);
        assert_eq!(replaceable(&record(None, [Current, Removed]), |_| false), Some(1));
    }
}
