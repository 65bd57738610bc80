//! Decides which pods must leave a node, and which replica must be replaced. Pure.

use objects::pods::CachedPod;
use objects::replicated_volumes::{Recovery, Replica, ReplicaState, Replication};

/// Why a pod cannot use the volume on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stranded {
    /// The node may be dead, and its replica cannot be written.
    NodeIsLost,
    /// The node has stopped the pod and its replica.
    NodeHasShutDown,
    /// The node can stop the pod.
    ReplicaIsUnusable,
}

/// `None` if the pod can use the volume, or would have to wait on the other node too.
pub(super) fn stranded(record: &Replication, pod: &CachedPod, is_ready: impl Fn(&str) -> bool) -> Option<Stranded> {
    let node = pod.spec.as_ref()?.node_name.as_deref().filter(|node| !record.is_primary(node))?;
    let ([own, peer], status) = (record.pair(node)?, pod.status.as_ref()?);
    let is_running = status.phase.as_deref() == Some("Running");
    if record.is_undecided() {
        return (record.recovery == Some(Recovery::Conflict) && is_running).then_some(Stranded::ReplicaIsUnusable);
    }

    let mut managers = pod.metadata.managed_fields.iter().flatten().filter_map(|entry| entry.fields_v1.as_ref());
    let is_pinned = managers.any(|fields| !fields.0["f:spec"]["f:nodeName"].is_null());

    // Nothing would recreate the pod on the other node, so it waits for the boot.
    let controller = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
    if own.stopped && (is_pinned || controller.is_none_or(|owner| owner.kind == "DaemonSet")) {
        return None;
    }

    // The replacement of a pod with `nodeName` would return at once. It has no such condition until its node reports it.
    let scheduled = status.conditions.iter().flatten().find(|condition| condition.type_ == "PodScheduled");
    let has_alternative = peer.is_current() && !peer.stopped && is_ready(&peer.node);
    if own.state == ReplicaState::Fenced || (!is_ready(node) && has_alternative) {
        return scheduled.map(|_| if own.stopped { Stranded::NodeHasShutDown } else { Stranded::NodeIsLost });
    }

    let is_elsewhere = record.is_primary(&peer.node) || (own.problem.is_some() && peer.problem.is_none());
    // A running pod without a primary has a failed disk.
    let has_failed = own.problem.is_some() && is_running;
    (has_failed || (!is_pinned && has_alternative && is_elsewhere)).then_some(Stranded::ReplicaIsUnusable)
}

/// The index of a replica that no longer exists, and can be rebuilt from the other one.
pub(super) fn replaceable(record: &Replication, is_gone: impl Fn(&str) -> bool) -> Option<usize> {
    if record.is_undecided() {
        return None;
    }

    let is_lost = |replica: &Replica| replica.state == ReplicaState::Removed || is_gone(&replica.node);
    (0..2).find(|index| {
        let (own, other) = (&record.replicas[*index], &record.replicas[1 - index]);
        is_lost(own) && !record.is_primary(&own.node) && (other.is_current() || record.epoch == 0)
    })
}

/// Continues a recovery that waits for the report of a deleted Node.
pub(super) fn without_deleted_node(record: &Replication, is_gone: impl Fn(&str) -> bool) -> Option<Replication> {
    if record.recovery != Some(Recovery::Waiting) || record.moved_replica().is_some() {
        return None;
    }

    let deleted = record.replicas.iter().position(|replica| is_gone(&replica.node))?;
    record.choose(&record.replicas[1 - deleted].node).ok()
}

#[cfg(test)]
mod tests {
    use super::ReplicaState::{Current, Fenced, Outdated, Removed};
    use super::*;
    use objects::replicated_volumes::{Content, History, Report};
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
        let mut stopped = record(None, [Current, Current]);
        stopped.replicas[0].stopped = true;
        assert_eq!(stranded(&stopped, &pod, |node| node == "b"), None, "a bare pod survives a reboot");

        let owner = json!({"apiVersion": "v1", "kind": "K", "name": "db", "uid": "u", "controller": true});
        let mut managed = pod.clone();
        managed.metadata.owner_references = Some(vec![from_value(owner).unwrap()]);
        assert_eq!(stranded(&stopped, &managed, |node| node == "b"), Some(Stranded::NodeHasShutDown));

        let mut daemon = managed.clone();
        daemon.metadata.owner_references.as_mut().unwrap()[0].kind = "DaemonSet".to_owned();
        assert_eq!(stranded(&stopped, &daemon, |node| node == "b"), None);

        let mut pinned = managed.clone();
        pinned.metadata.managed_fields = from_value(json!([{"fieldsV1": {"f:spec": {"f:nodeName": {}}}}])).unwrap();
        assert_eq!(stranded(&stopped, &pinned, |node| node == "b"), None);

        stopped.replicas[1].stopped = true;
        assert_eq!(stranded(&stopped, &managed, |node| node == "b"), None, "both nodes are shutting down");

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
    fn a_restored_record_waits_until_the_other_node_reports_or_is_deleted() {
        let restored = record(None, [Current, Removed]).restored();
        assert_eq!(replaceable(&restored, |_| false), None);
        assert_eq!(without_deleted_node(&restored, |node| node == "b"), None);

        let history = History { epoch: 1, content: Content::Equal, peer: "b".into(), ..History::default() };
        let reported = restored.with_report("a", Report { history, files: Some("1".into()), ..Report::default() });
        assert_eq!(without_deleted_node(&reported, |_| false), None);

        let continued = without_deleted_node(&reported, |node| node == "b").unwrap();
        assert!(continued.is_usable_on("a"));
        assert_eq!(replaceable(&continued, |node| node == "b"), Some(1));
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
