//! Replicated volumes: `local` PersistentVolumes on a DRBD device that has a replica on each of two nodes. An annotation
//! holds the [`Replication`] record, which decides which replica may be written.
//!
//! Used by `controllers`, `scheduler`, `node`, `apiserver` (node restriction), `admin` and `backup`.

mod record;
mod recovery;

use std::ops::RangeInclusive;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PodSpec};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

pub use self::record::{Comparison, Replica, ReplicaState, Replication};
pub use self::recovery::{ChoiceError, Content, History, Recovery, Report};
use crate::local_volumes::{PROVISIONED_BY, non_empty_value};
use crate::nodes::{is_ready, tolerates};
use crate::selector::pod_selects_node;

pub const PROVISIONER: &str = "rk.io/replicated";
/// Volume annotation: the [`Replication`] record as JSON.
pub const RECORD: &str = "rk.io/replication";
/// Volume annotation: the controller's copy of [`degradation`], for the dashboard and `kubectl describe`.
pub const DEGRADED: &str = "rk.io/degraded";
/// Volume annotation: the node and the directory of a converted volume, as a JSON pair, until that is deleted.
pub const CONVERTED_FROM: &str = "rk.io/converted-from";
/// Volume annotation: the volume is local again, so the nodes delete its replicas. The value is the name of their record.
pub const RETIRED: &str = "rk.io/retired-replicas";
/// The labels that name the nodes of the two replicas.
pub const NODE_LABELS: [&str; 2] = ["rk.io/replica-0", "rk.io/replica-1"];
/// Holds a volume until its nodes have stopped its replicas.
pub const FINALIZER: &str = "rk.io/replicated-volume";
/// Node annotation: [`SUPPORTED`], or why the node cannot hold a replica. A node without `drbdsetup` lacks it.
pub const SUPPORT: &str = "rk.io/replicated-volumes";
pub const SUPPORTED: &str = "supported";
/// Each volume of a cluster has its own TCP port, which is also its DRBD minor number.
pub const PORTS: RangeInclusive<u16> = 17000..=17255;

const MIB: u64 = 1 << 20;
/// ext4 needs this much for a journal.
const MIN_BYTES: u64 = 16 * MIB;

/// Whether pods get the volume from its DRBD device. A local volume that is being converted has only the record.
pub fn is_replicated(volume: &PersistentVolume) -> bool {
    non_empty_value(&volume.metadata, PROVISIONED_BY) == Some(PROVISIONER)
}

/// Whether the replicas of a volume that was converted back to a local one are to be deleted.
pub fn is_retired(volume: &PersistentVolume, record: &Replication) -> bool {
    !is_replicated(volume) && crate::volumes::annotation(&volume.metadata, RETIRED) == Some(&record.name)
}

/// `None` if the volume has no valid record.
pub fn record(volume: &PersistentVolume) -> Option<Replication> {
    Replication::parse(volume.metadata.annotations.as_ref()?.get(RECORD)?)
}

/// The size of the device for a requested capacity.
pub fn device_size(capacity: i64) -> u64 {
    u64::try_from(capacity).unwrap_or_default().max(MIN_BYTES).next_multiple_of(MIB)
}

/// The merge patch that stores a record, provided that the volume has not changed.
pub fn record_patch(volume: &PersistentVolume, record: &Replication) -> Value {
    let (uid, version) = (&volume.metadata.uid, &volume.metadata.resource_version);
    json!({"metadata": {"uid": uid, "resourceVersion": version, "annotations": {RECORD: record.to_json()}}})
}

/// The merge patch that stores a record with the labels that follow from it.
pub fn placement_patch(record: &Replication) -> Value {
    let [first, second] = record.nodes();
    let labels = json!({NODE_LABELS[0]: first, NODE_LABELS[1]: second});
    json!({"metadata": {"labels": labels, "annotations": {RECORD: record.to_json()}}})
}

/// The merge patch that makes pods use the replicas. It includes [`placement_patch`].
pub fn source_patch(record: &Replication) -> Value {
    let term = |node| json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
    let mut patch = placement_patch(record);
    patch["metadata"]["annotations"][PROVISIONED_BY] = json!(PROVISIONER);
    patch["spec"] = json!({
        "local": {"path": record.device(), "fsType": "ext4"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": record.nodes().map(term)}},
    });
    patch
}

/// The lowest port that none of the records uses.
pub fn free_port(records: &[Replication]) -> Option<u16> {
    PORTS.into_iter().find(|port| records.iter().all(|record| record.port != *port))
}

/// Why a node cannot get a new replica, if so. `pods` use the volume, and must be able to run there.
pub fn obstacle(node: &Node, pods: &[&PodSpec], class: Option<&StorageClass>) -> Option<String> {
    let terms = class.and_then(|class| class.allowed_topologies.as_deref()).unwrap_or_default();
    let label = |key: &String| node.metadata.labels.as_ref()?.get(key);
    let is_in_topology = terms.iter().any(|term| {
        let mut required = term.match_label_expressions.iter().flatten();
        required.all(|one| label(&one.key).is_some_and(|value| one.values.contains(value)))
    });
    let specs = || pods.iter();
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let mut blocking = taints.filter(|taint| taint.effect != "PreferNoSchedule").filter(|taint| {
        pods.is_empty() || specs().any(|spec| !spec.tolerations.iter().flatten().any(|one| tolerates(one, taint)))
    });
    let annotations = node.metadata.annotations.as_ref();
    match annotations.and_then(|all| all.get(SUPPORT)).map(String::as_str) {
        None => Some("drbdsetup is not installed: install drbd-utils, and restart rk".to_owned()),
        Some(reason) if reason != SUPPORTED => Some(reason.chars().filter(|one| !one.is_control()).take(200).collect()),
        _ if !is_ready(node) => Some("it is not Ready".to_owned()),
        _ if node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true)) => {
            Some("it is cordoned".to_owned())
        }
        _ if specs().any(|spec| !pod_selects_node(spec, node)) => {
            Some("the pod's node selector or affinity excludes it".to_owned())
        }
        _ if !terms.is_empty() && !is_in_topology => Some("the StorageClass's allowedTopologies exclude it".to_owned()),
        _ => blocking.next().map(|taint| format!("it has the taint {}", taint.key)),
    }
}

/// The total size of the replicas on a node.
pub fn allocated_bytes(node: &str, records: &[Replication]) -> u64 {
    let there = records.iter().filter(|record| record.replica(node).is_some());
    there.fold(0, |sum, record| sum.saturating_add(record.bytes))
}

/// Why the volume would not survive the loss of a node, if so.
pub fn degradation(record: &Replication, is_ready: impl Fn(&str) -> bool) -> Option<String> {
    let has_source = record.replicas.iter().any(|one| one.is_current() && !one.stopped && is_ready(&one.node));
    let describe = |replica: &Replica| {
        let state = match replica.state {
            _ if !is_ready(&replica.node) => "is unavailable, because the node is not Ready",
            _ if replica.stopped => "has stopped for a shutdown of the node",
            ReplicaState::Current => return None,
            ReplicaState::Syncing if !has_source => "is incomplete, so pods must wait for the other node",
            ReplicaState::Syncing => "is resynchronizing",
            ReplicaState::Outdated if record.epoch == 0 => "has not connected to the other replica yet",
            ReplicaState::Outdated | ReplicaState::Fenced => "is outdated",
            ReplicaState::Removed => "is removed",
        };
        Some(format!("the replica on node {} {state}", replica.node))
    };
    let problem = |replica: &Replica| Some(format!("node {}: {}", replica.node, replica.problem.as_ref()?));
    let mut all: Vec<String> = match record.recovery_obstacle() {
        Some(obstacle) => vec![obstacle],
        None => record.replicas.iter().filter_map(describe).collect(),
    };

    if let Some(comparison) = record.comparison.filter(|comparison| comparison.differing_bytes > 0) {
        all.push(format!("the replicas differed in {} KiB at the last comparison", comparison.differing_bytes >> 10));
    }
    all.extend(record.replicas.iter().filter_map(problem));
    (!all.is_empty()).then(|| all.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::patch::merge_patch;
    use serde_json::from_value;

    fn node(more: Value) -> Node {
        let mut node = json!({"metadata": {"name": "n", "annotations": {SUPPORT: SUPPORTED}},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        merge_patch(&mut node, more);
        from_value(node).unwrap()
    }

    #[test]
    fn a_replica_resynchronizes_only_while_its_source_is_up() {
        let mut record = Replication::new("v".to_owned(), String::new(), 17000, 1, ["a", "b"]);
        record.replicas[0].state = ReplicaState::Current;
        record.replicas[1].state = ReplicaState::Syncing;

        assert!(degradation(&record, |_| true).unwrap().ends_with("is resynchronizing"));
        assert!(degradation(&record, |node| node == "b").unwrap().ends_with("pods must wait for the other node"));
    }

    #[test]
    fn a_replica_needs_drbd_and_a_node_that_can_run_the_pod() {
        let pod = |spec: Value| -> PodSpec { from_value(spec).unwrap() };
        let tolerant = pod(json!({"containers": [], "tolerations": [{"key": "gpu", "operator": "Exists"}]}));
        let selective = pod(json!({"containers": [], "nodeSelector": {"disk": "ssd"}}));
        let tainted = node(json!({"spec": {"taints": [{"key": "gpu", "effect": "NoSchedule"}]}}));
        assert_eq!(obstacle(&node(json!({})), &[], None), None);
        assert_eq!(obstacle(&tainted, &[&tolerant], None), None);
        for (node, pods, expected) in [
            (tainted, &[][..], "taint gpu"),
            (node(json!({})), &[&selective][..], "node selector"),
            (node(json!({"metadata": {"annotations": null}})), &[], "install drbd-utils"),
            (node(json!({"metadata": {"annotations": {SUPPORT: "no\u{1b} module"}}})), &[], "no module"),
            (node(json!({"status": null})), &[], "not Ready"),
            (node(json!({"spec": {"unschedulable": true}})), &[], "cordoned"),
        ] {
            assert!(obstacle(&node, pods, None).unwrap().contains(expected), "{expected}");
        }
    }

    #[test]
    fn ports_are_reused_and_limited() {
        let record = |port| Replication::new("v".into(), "/data".into(), port, MIN_BYTES, ["a", "b"]);
        assert_eq!(free_port(&[record(17000), record(17002)]), Some(17001));
        assert_eq!(free_port(&PORTS.map(record).collect::<Vec<_>>()), None);
    }

    #[test]
    fn a_current_replica_on_a_dead_node_is_not_healthy() {
        let mut record = Replication::new("v".into(), "/data".into(), 17000, MIN_BYTES, ["a", "b"]);
        record.replicas.iter_mut().for_each(|replica| replica.state = ReplicaState::Current);
        assert_eq!(degradation(&record, |_| true), None);
        assert!(degradation(&record, |node| node == "a").unwrap().contains("node b is unavailable"));
    }
}
