//! Decides which pods move at a shutdown, and when a volume no longer needs this node. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, Volume};
use objects::replicated_volumes::{Replication, obstacle};

/// Whether the scheduler no longer places the volume's pods on this node.
pub(super) fn is_released(record: &Replication, node: &str) -> bool {
    !record.is_primary(node) && record.replica(node).is_some_and(|own| own.stopped)
}

/// Whether the other node is the primary, and must change the record before it can write without this node.
pub(super) fn is_counted_on(record: &Replication, node: &str) -> bool {
    record.pair(node).is_some_and(|[own, peer]| own.is_current() && record.is_primary(&peer.node))
}

/// Returns the reason if the pod must stay. `released` has its released volumes, by the name of the PVC.
pub(super) fn check_move(
    pod: &Pod,
    released: &[(&str, Replication)],
    node: &str,
    find_node: impl Fn(&str) -> Option<Arc<Node>>,
) -> Result<(), String> {
    let spec = pod.spec.as_ref().ok_or("it has no spec")?;

    if !is_recreated_elsewhere(pod) {
        return Err("no controller would recreate it on another node".to_owned());
    }

    if let Some(volume) = spec.volumes.iter().flatten().find(|volume| !can_move(volume, released)) {
        return Err(format!("its volume {} cannot move", volume.name));
    }

    let mut target = None;
    for (claim, record) in released {
        let [_, peer] = record.pair(node).ok_or("this node has no replica")?;

        if !peer.is_current() || peer.stopped || !record.is_usable_on(&peer.node) {
            return Err(format!("the other replica of PVC {claim} is outdated or stopped"));
        }

        if *target.get_or_insert(&peer.node) != &peer.node {
            return Err("the other replicas of its volumes are on different nodes".to_owned());
        }
    }

    let target = target.and_then(|name| find_node(name)).ok_or("the other node does not exist")?;

    match obstacle(&target, &[spec], None) {
        Some(reason) => Err(format!("the other node cannot run it: {reason}")),
        None => Ok(()),
    }
}

fn is_recreated_elsewhere(pod: &Pod) -> bool {
    let controller = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));

    // The scheduler's binding has no field manager, so a managed `nodeName` comes from the pod's template.
    let mut managed = pod.metadata.managed_fields.iter().flatten().filter_map(|entry| entry.fields_v1.as_ref());
    let is_pinned = managed.any(|fields| !fields.0["f:spec"]["f:nodeName"].is_null());

    !is_pinned && controller.is_some_and(|owner| !matches!(owner.kind.as_str(), "DaemonSet" | "Node"))
}

/// Other persistent storage is still mounted here, and an ephemeral volume would be deleted with its pod.
fn can_move(volume: &Volume, released: &[(&str, Replication)]) -> bool {
    match &volume.persistent_volume_claim {
        Some(source) => released.iter().any(|(claim, _)| *claim == source.claim_name),
        None => volume.ephemeral.is_none() && volume.nfs.is_none() && volume.iscsi.is_none(),
    }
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

    fn pod() -> Value {
        let owner =
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "u", "controller": true});
        let volumes =
            json!([{"name": "a", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "b", "emptyDir": {}}]);

        json!({
            "metadata": {"ownerReferences": [owner], "managedFields": []},
            "spec": {"nodeName": "own", "nodeSelector": {}, "containers": [], "volumes": volumes},
        })
    }

    fn check(pod: Value, records: &[(&str, Replication)]) -> Result<(), String> {
        check_move(&serde_json::from_value(pod).unwrap(), records, "own", |name| {
            let ready = if name == "down" { "False" } else { "True" };
            let node = json!({
                "metadata": {"name": name, "annotations": {SUPPORT: SUPPORTED}},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            });

            Some(Arc::new(serde_json::from_value(node).unwrap()))
        })
    }

    #[test]
    fn a_pod_moves_only_if_its_replacement_can_run_safely() {
        let records = [("data", released("peer"))];
        assert_eq!(check(pod(), &records), Ok(()));

        let changes = [
            ("/metadata/ownerReferences", json!([])),
            ("/metadata/ownerReferences/0/kind", json!("DaemonSet")),
            ("/metadata/managedFields", json!([{"fieldsV1": {"f:spec": {"f:nodeName": {}}}}])),
            ("/spec/nodeSelector", json!({"disk": "fast"})),
            ("/spec/volumes/1", json!({"name": "b", "persistentVolumeClaim": {"claimName": "local"}})),
            ("/spec/volumes/1", json!({"name": "b", "ephemeral": {}})),
            ("/spec/volumes/1", json!({"name": "b", "nfs": {"server": "s", "path": "/"}})),
        ];

        for (path, value) in changes {
            let mut pod = pod();
            *pod.pointer_mut(path).unwrap() = value.clone();

            assert!(check(pod, &records).is_err(), "{path}: {value}");
        }
    }

    #[test]
    fn a_pod_stays_unless_one_ready_node_has_all_its_data() {
        let mut outdated = released("peer");
        outdated.replicas[1].state = ReplicaState::Syncing;

        let mut stopped = released("peer");
        stopped.replicas[1].stopped = true;

        for record in [outdated, stopped, released("down")] {
            assert!(check(pod(), &[("data", record)]).is_err());
        }

        assert!(check(pod(), &[("data", released("peer")), ("log", released("third"))]).is_err());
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
