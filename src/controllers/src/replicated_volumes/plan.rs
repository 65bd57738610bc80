//! Decides which pods must leave a node, and which replica must be replaced. Pure.

use objects::pods::CachedPod;
use objects::replicated_volumes::{Replica, ReplicaState, Replication};

/// Why a pod cannot use the volume on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stranded {
    /// The node may be dead, and its replica cannot be written.
    NodeIsLost,
    /// The node can stop the pod.
    ReplicaIsUnusable,
}

/// `None` if the pod can use the volume, or would have to wait on the other node too.
pub(super) fn stranded(record: &Replication, pod: &CachedPod, is_ready: impl Fn(&str) -> bool) -> Option<Stranded> {
    let node = pod.spec.as_ref()?.node_name.as_deref().filter(|node| !record.is_primary(node))?;
    let ([own, peer], status) = (record.pair(node)?, pod.status.as_ref()?);
    // The replacement of a pod with `nodeName` would return at once. It has no such condition until its node reports it.
    let scheduled = status.conditions.iter().flatten().find(|condition| condition.type_ == "PodScheduled");
    let has_alternative = peer.is_current() && is_ready(&peer.node);
    if own.state == ReplicaState::Fenced || (!is_ready(node) && has_alternative) {
        return scheduled.map(|_| Stranded::NodeIsLost);
    }
    let mut managers = pod.metadata.managed_fields.iter().flatten().filter_map(|entry| entry.fields_v1.as_ref());
    let is_pinned = managers.any(|fields| !fields.0["f:spec"]["f:nodeName"].is_null());
    let is_elsewhere = record.is_primary(&peer.node) || (own.problem.is_some() && peer.problem.is_none());
    // A running pod without a primary has a failed disk.
    let has_failed = own.problem.is_some() && status.phase.as_deref() == Some("Running");
    (has_failed || (!is_pinned && has_alternative && is_elsewhere)).then_some(Stranded::ReplicaIsUnusable)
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
        let pod: CachedPod =
            from_value(json!({"spec": {"nodeName": "a", "containers": []}, "status": status})).unwrap();
        for (primary, states, is_a_ready, expected) in [
            (Some("b"), [Fenced, Current], true, true),
            (Some("a"), [Current, Current], false, false),
            (None, [Current, Current], false, true),
            (None, [Current, Outdated], false, false),
            (None, [Outdated, Current], true, false),
        ] {
            let is_ready = |node: &str| is_a_ready || node != "a";
            assert_eq!(
                stranded(&record(primary, states), &pod, is_ready) == Some(Stranded::NodeIsLost),
                expected,
                "{primary:?} {states:?}"
            );
        }
        let mut broken = record(None, [Outdated, Current]);
        assert_eq!(stranded(&broken, &pod, |_| true), None, "it waits for a resync");
        broken.replicas[0].problem = Some("the disk is full".to_owned());
        assert_eq!(stranded(&broken, &pod, |_| true), Some(Stranded::ReplicaIsUnusable));
        assert_eq!(
            stranded(&record(Some("b"), [Fenced, Current]), &CachedPod { status: None, ..pod }, |_| false),
            None
        );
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
