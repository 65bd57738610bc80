//! Reports replicated volumes that have lost their redundancy, and pods that wait for the local volume of a dead node.

use super::report::{Check, Finding, count};
use crate::requests::Failure;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use objects::local_volumes::{NODE, is_local, is_shared, non_empty_value};
use objects::pods::{is_terminal, uses_claim};
use objects::replicated_volumes::{self, Recovery, ReplicaState, Replication, SUPPORT, SUPPORTED};
use objects::volumes::annotation;

type Lists<'a> = (&'a [PersistentVolume], &'a [Node], &'a [Pod]);

pub(super) fn check(lists: Result<Lists<'_>, &Failure>) -> Check {
    let mut check = Check::new("volume availability");
    let Some((volumes, nodes, pods)) = check.read(lists) else { return check };
    let is_ready = |name: &str| {
        nodes.iter().any(|node| node.metadata.name.as_deref() == Some(name) && objects::nodes::is_ready(node))
    };
    let findings = volumes
        .iter()
        .filter_map(|volume| degraded(volume, nodes, is_ready).or_else(|| waiting(volume, pods, is_ready)));
    check.findings = findings.collect();
    let replicated = volumes.iter().filter(|volume| replicated_volumes::is_replicated(volume)).count();
    check.summary = (replicated > 0).then(|| count(replicated, "replicated volume"));
    check
}

fn claim(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    claim.namespace.as_deref().zip(claim.name.as_deref())
}

fn degraded(volume: &PersistentVolume, nodes: &[Node], is_ready: impl Fn(&str) -> bool) -> Option<Finding> {
    let name = volume.metadata.name.as_deref().filter(|_| replicated_volumes::is_replicated(volume))?;
    let title = claim(volume).map_or_else(|| name.to_owned(), |(namespace, claim)| format!("{namespace}/{claim}"));
    let Some(record) = replicated_volumes::record(volume) else {
        let what = format!("replicated volume {title} has an invalid annotation {}", replicated_volumes::RECORD);
        return Some(Finding::new(what, "restore the annotation; until then, the volume cannot fail over".to_owned()));
    };

    let why = replicated_volumes::degradation(&record, &is_ready);
    if record.is_undecided() {
        let what = format!("replicated volume {title} is unavailable: {}", why.unwrap_or_default());
        return Some(Finding::new(what, recovery_step(&record, &title)));
    }

    if let Some((node, reason)) = unsupported_node(&record, nodes) {
        // That node's own report would repeat the reason.
        let mut record = record;
        record.replicas.iter_mut().filter(|replica| replica.node == node).for_each(|replica| replica.problem = None);

        let why = replicated_volumes::degradation(&record, &is_ready);
        let also = why.map(|why| format!("; {why}")).unwrap_or_default();
        return Some(Finding::new(
            format!("replicated volume {title} is degraded: node {node} does not support replicas ({reason}){also}"),
            format!("on node {node}: rk check; or convert the volume to a local one: rk volume unreplicate {title}"),
        ));
    }

    let why = why?;
    let next = match record.replicas.iter().find(|replica| !is_ready(&replica.node)) {
        Some(down) if down.is_current() && record.replicas.iter().any(|other| !other.is_current()) => {
            format!("start node {}, which has the only current replica, or restore a backup into a new PVC", down.node)
        }
        Some(down) => {
            format!("start node {0}; if it is lost, `rk kubectl delete node {0}` rebuilds the replica", down.node)
        }
        None if record.replicas.iter().any(|replica| replica.state == ReplicaState::Syncing) => {
            "wait; `drbdsetup status` on either node shows the progress".to_owned()
        }
        None if record.comparison.is_some_and(|comparison| comparison.differing_bytes > 0) => {
            let node = record.last_primary.as_deref().unwrap_or("NODE");
            format!("check both disks; to keep the data that pods have used: rk volume resolve {title} --keep {node}")
        }
        None => "on both nodes: journalctl -u rk -u rk-agent, and dmesg | grep drbd".to_owned(),
    };
    Some(Finding::new(format!("replicated volume {title} is degraded: {why}"), next))
}

/// The next step for a volume whose current replica is not known.
fn recovery_step(record: &Replication, title: &str) -> String {
    let choices: Vec<_> = record.nodes().into_iter().filter(|node| record.choose(node).is_ok()).collect();
    let resolve = format!("rk volume resolve {title} --keep {}", choices.join(", or --keep "));

    if record.recovery == Some(Recovery::Conflict) {
        if choices.is_empty() {
            return "mount the disks of the replicas, or restore a backup into a new PVC".to_owned();
        }
        return format!("`rk volume resolve {title}` shows both replicas; then discard one: {resolve}");
    }

    let silent = record.replicas.iter().filter(|replica| replica.report.is_none());
    let silent: Vec<_> = silent.map(|replica| replica.node.as_str()).collect();
    let start = format!("start or upgrade rk on node {}", silent.join(" and node "));
    if choices.is_empty() { start } else { format!("{start}; if that node is lost: {resolve}") }
}

/// A Ready node of the volume that no longer meets the requirements, with the reason.
fn unsupported_node<'n>(record: &Replication, nodes: &'n [Node]) -> Option<(&'n str, String)> {
    nodes.iter().filter(|node| objects::nodes::is_ready(node)).find_map(|node| {
        let name = node.metadata.name.as_deref().filter(|name| record.replica(name).is_some())?;
        if annotation(&node.metadata, SUPPORT) == Some(SUPPORTED) {
            return None;
        }
        Some((name, replicated_volumes::obstacle(node, &[], None)?))
    })
}

fn waiting(volume: &PersistentVolume, pods: &[Pod], is_ready: impl Fn(&str) -> bool) -> Option<Finding> {
    let node = non_empty_value(&volume.metadata, NODE).filter(|node| !is_ready(node))?;
    let (namespace, claim) = claim(volume).filter(|_| is_local(volume) && !is_shared(volume))?;
    let is_user = |pod: &&Pod| pod.metadata.namespace.as_deref() == Some(namespace) && uses_claim(pod, claim);
    let pod = pods.iter().filter(is_user).find(|pod| !is_terminal(pod))?.metadata.name.as_deref()?;
    Some(Finding::new(
        format!("pod {namespace}/{pod} cannot move: its local volume {claim} is on node {node}, which is not Ready"),
        format!(
            "start that node; or restore a backup on another one: rk backup restore latest --volume {namespace}/{claim} \
             --node NODE; or delete the PVC and the pod to start without the data"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::local_volumes::{PROVISIONED_BY, PROVISIONER};
    use objects::replicated_volumes::{Comparison, Content, History, Report};
    use serde_json::{from_value, json};

    #[test]
    fn names_the_choices_when_a_node_is_down() {
        let claim = json!({"namespace": "shop", "name": "db"});
        let local = json!({"metadata": {"name": "l", "labels": {NODE: "a"}, "annotations": {PROVISIONED_BY: PROVISIONER}},
            "spec": {"claimRef": claim, "nodeAffinity": {}}});
        let mut record = Replication::new("r".into(), String::new(), 17000, 1 << 30, ["a", "b"]);
        record.replicas.iter_mut().for_each(|replica| replica.state = ReplicaState::Current);
        let mut replicated = replicated_volumes::source_patch(&record);
        replicated["metadata"]["name"] = json!("r");
        let volumes = [local, replicated].map(|volume| from_value(volume).unwrap());
        let node = |name, status| {
            let conditions = json!([{"type": "Ready", "status": status}]);
            let metadata = json!({"name": name, "annotations": {SUPPORT: SUPPORTED}});
            from_value(json!({"metadata": metadata, "status": {"conditions": conditions}})).unwrap()
        };
        let spec = json!({"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "db"}}]});
        let pods = [from_value(json!({"metadata": {"namespace": "shop", "name": "db-0"}, "spec": spec})).unwrap()];
        let report =
            |status| json!(check(Ok((&volumes, &[node("a", status), node("b", "True")], &pods))).findings).to_string();
        assert_eq!(report("True"), "[]");
        let down = report("Unknown");
        assert!(down.contains("--volume shop/db --node NODE") && down.contains("delete node a"), "{down}");
    }

    #[test]
    fn names_the_command_for_a_recovery_a_difference_and_a_missing_module() {
        let next = |record: &Replication, support: &str| {
            let mut volume = replicated_volumes::source_patch(record);
            volume["metadata"]["name"] = json!("r");
            volume["spec"]["claimRef"] = json!({"namespace": "shop", "name": "db"});
            let node = json!({"metadata": {"name": "a", "annotations": {SUPPORT: support}},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
            degraded(&from_value(volume).unwrap(), &[from_value(node).unwrap()], |_| true).unwrap().next
        };
        let mut record = Replication::new("r".into(), String::new(), 17000, 1 << 30, ["a", "b"]);
        record.replicas.iter_mut().for_each(|replica| replica.state = ReplicaState::Current);
        assert!(next(&record, "no module").ends_with("rk volume unreplicate shop/db"));

        let history = History { content: Content::Unknown, ..History::default() };
        let report = Report { history, files: Some("1".into()), ..Report::default() };
        let waiting = record.restored().with_report("a", report.clone());
        assert!(next(&record.restored(), SUPPORTED).ends_with("on node a and node b"));
        assert!(next(&waiting, SUPPORTED).ends_with("b; if that node is lost: rk volume resolve shop/db --keep a"));
        assert!(next(&waiting.with_report("b", report), SUPPORTED).ends_with("--keep a, or --keep b"));

        record.last_primary = Some("b".into());
        record.comparison = Some(Comparison { time: 1, differing_bytes: 4096 });
        assert!(next(&record, SUPPORTED).ends_with("rk volume resolve shop/db --keep b"));
    }
}
