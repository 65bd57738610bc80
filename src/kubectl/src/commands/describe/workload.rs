//! Describers for Deployments and other workloads.

use serde_json::Value;

use super::volumes::class;
use super::{
    conditions, controller, head, items, labels_and_annotations, list, pairs, plain_text, str_or_empty, template,
    text_or, time,
};
use crate::error::Result;
use crate::printers::table::labels;
use crate::resource::pods::selector;
use crate::resource::session::Session;
use crate::transport::api::{JSON, with_query};

/// The condition fields shown for workloads.
const REASONS: [&str; 3] = ["type ", "status", "reason"];

pub(super) fn selected(object: &Value) -> String {
    selector(object).filter(|selector| !selector.is_empty()).unwrap_or_else(|| "<none>".to_owned())
}

pub(super) async fn deployment(session: &Session, object: &Value) -> Result<String> {
    let (spec, status) = (&object["spec"], &object["status"]);
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    let strategy = spec["strategy"]["type"].as_str().unwrap_or("RollingUpdate");
    let mut text = head(object);
    text.push_str(&format!(
        "CreationTimestamp:\t{}\n{}",
        time(&object["metadata"]["creationTimestamp"]),
        labels_and_annotations(object)
    ));
    text.push_str(&format!(
        "Selector:\t{}\nReplicas:\t{} desired | {} updated | {} total | {} available | {} unavailable\nStrategyType:\t{strategy}\n\
         MinReadySeconds:\t{}\n",
        selected(object),
        spec["replicas"].as_i64().unwrap_or(0),
        count("updatedReplicas"),
        count("replicas"),
        count("availableReplicas"),
        count("unavailableReplicas"),
        spec["minReadySeconds"].as_i64().unwrap_or(0),
    ));
    let rolling = &spec["strategy"]["rollingUpdate"];
    if rolling.is_object() {
        let (lost, more) = (plain_text(&rolling["maxUnavailable"]), plain_text(&rolling["maxSurge"]));
        text.push_str(&format!("RollingUpdateStrategy:\t{lost} max unavailable, {more} max surge\n"));
    }
    text.push_str(&template(&spec["template"]));
    text.push_str(&conditions(status, &REASONS));
    let (old, new) = sets(session, object).await?;
    Ok(format!("{text}OldReplicaSets:\t{old}\nNewReplicaSet:\t{new}\n"))
}

/// Formats the old ReplicaSets that still have pods, and the new ReplicaSet.
async fn sets(session: &Session, object: &Value) -> Result<(String, String)> {
    let path = session.built_in_resource("replicasets")?.path(object["metadata"]["namespace"].as_str());
    let selector = selector(object).unwrap_or_default();
    let sets = session.list(&with_query(&path, &[("labelSelector", &selector)]), JSON).await?;
    let revision = |object: &Value| object["metadata"]["annotations"]["deployment.kubernetes.io/revision"].clone();
    let owned = |set: &&Value| {
        items(&set["metadata"]["ownerReferences"]).any(|owner| owner["uid"] == object["metadata"]["uid"])
    };
    let (new, old): (Vec<&Value>, Vec<&Value>) =
        sets.iter().filter(owned).partition(|set| revision(set) == revision(object));
    let shown = |sets: Vec<&Value>| {
        let one = |set: &Value| {
            let (made, wanted) =
                (set["status"]["replicas"].as_i64().unwrap_or(0), set["spec"]["replicas"].as_i64().unwrap_or(0));
            format!("{} ({made}/{wanted} replicas created)", str_or_empty(&set["metadata"]["name"]))
        };
        let sets: Vec<_> = sets.into_iter().map(one).collect();
        if sets.is_empty() { "<none>".to_owned() } else { sets.join(", ") }
    };
    Ok((shown(old), shown(new)))
}

/// How many of an object's pods are in each phase.
async fn states(session: &Session, object: &Value) -> Result<String> {
    let path = session.built_in_resource("pods")?.path(object["metadata"]["namespace"].as_str());
    let selector = selector(object).unwrap_or_default();
    let pods = session.list(&with_query(&path, &[("labelSelector", &selector)]), JSON).await?;
    let is_own = |pod: &&Value| {
        let mut owners = items(&pod["metadata"]["ownerReferences"]);
        owners.any(|owner| owner["controller"] == true && owner["uid"] == object["metadata"]["uid"])
    };
    let own: Vec<&Value> = pods.iter().filter(is_own).collect();
    let [running, waiting, succeeded, failed] = ["Running", "Pending", "Succeeded", "Failed"]
        .map(|phase| own.iter().filter(|pod| pod["status"]["phase"] == phase).count());
    Ok(format!("Pods Status:\t{running} Running / {waiting} Waiting / {succeeded} Succeeded / {failed} Failed\n"))
}

/// Describes a ReplicaSet, StatefulSet, DaemonSet or ReplicationController.
pub(super) async fn other(session: &Session, object: &Value) -> Result<String> {
    Ok(format_workload(object, &states(session, object).await?))
}

fn format_workload(object: &Value, pods: &str) -> String {
    let (spec, status) = (&object["spec"], &object["status"]);
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    let wanted = spec["replicas"].as_i64().unwrap_or(0);
    let (head, selector, template) = (head(object), selected(object), template(&spec["template"]));
    match str_or_empty(&object["kind"]) {
        "DaemonSet" => format!(
            "{head}Selector:\t{selector}\nNode-Selector:\t{}\n{}Desired Number of Nodes Scheduled: {}\n\
             Current Number of Nodes Scheduled: {}\nNumber of Nodes Scheduled with Up-to-date Pods: {}\n\
             Number of Nodes Scheduled with Available Pods: {}\nNumber of Nodes Misscheduled: {}\n{pods}{template}",
            labels(&spec["template"]["spec"]["nodeSelector"]),
            labels_and_annotations(object),
            count("desiredNumberScheduled"),
            count("currentNumberScheduled"),
            count("updatedNumberScheduled"),
            count("numberAvailable"),
            count("numberMisscheduled"),
        ),
        "StatefulSet" => format!(
            "{head}CreationTimestamp:\t{}\nSelector:\t{selector}\n{}{}Replicas:\t{wanted} desired | {} total\n{}{pods}{template}{}",
            time(&object["metadata"]["creationTimestamp"]),
            labels_and_annotations(object),
            field_lines(spec, "", &[("Service Name", "serviceName"), ("Pod Management Policy", "podManagementPolicy")]),
            count("replicas"),
            strategy(spec),
            claims(spec),
        ),
        _ => format!(
            "{head}Selector:\t{selector}\n{}{}Replicas:\t{} current / {wanted} desired\n{pods}{template}{}",
            labels_and_annotations(object),
            controller(object),
            count("replicas"),
            conditions(status, &REASONS),
        ),
    }
}

/// One line for each non-empty field.
fn field_lines(object: &Value, indent: &str, fields: &[(&str, &str)]) -> String {
    let said = fields.iter().map(|(title, field)| (title, plain_text(&object[*field])));
    said.filter(|(_, value)| !value.is_empty()).map(|(title, value)| format!("{indent}{title}:\t{value}\n")).collect()
}

/// Formats a StatefulSet's update strategy and PVC retention policy.
fn strategy(spec: &Value) -> String {
    let (update, kept) = (&spec["updateStrategy"], &spec["persistentVolumeClaimRetentionPolicy"]);
    let mut text = format!("Update Strategy:\t{}\n", str_or_empty(&update["type"]));
    let fields = [("Partition", "partition"), ("MaxUnavailable", "maxUnavailable")];
    text.push_str(&field_lines(&update["rollingUpdate"], "  ", &fields));
    if kept.is_object() {
        text.push_str("Persistent Volume Claim Retention Policy:\n");
        text.push_str(&field_lines(kept, "  ", &[("WhenDeleted", "whenDeleted"), ("WhenScaled", "whenScaled")]));
    }
    text
}

fn claims(spec: &Value) -> String {
    let claim = |claim: &Value| {
        let (meta, spec) = (&claim["metadata"], &claim["spec"]);
        format!(
            "  Name:\t{}\n  StorageClass:\t{}\n{}{}  Capacity:\t{}\n  Access Modes:\t{}\n",
            str_or_empty(&meta["name"]),
            class(claim),
            pairs("  Labels:", &meta["labels"], "="),
            pairs("  Annotations:", &meta["annotations"], "="),
            text_or(&spec["resources"]["requests"]["storage"], "<default>"),
            list(&spec["accessModes"]),
        )
    };
    let claims: String = items(&spec["volumeClaimTemplates"]).map(claim).collect();
    if claims.is_empty() { "Volume Claims:\t<none>\n".to_owned() } else { format!("Volume Claims:\n{claims}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn replica_set_shows_owner_and_replicas() {
        let set = json!({"kind": "ReplicaSet", "metadata": {"name": "a", "ownerReferences": [{"kind": "Deployment", "name": "d", "controller": true}]},
            "spec": {"replicas": 3, "selector": {"matchLabels": {"x": "y"}}, "template": {}}, "status": {"replicas": 2}});
        let text = format_workload(&set, "Pods Status:\t1 Running\n");
        for line in ["Selector:\tx=y", "Controlled By:\tDeployment/d", "Replicas:\t2 current / 3 desired"] {
            assert!(text.lines().any(|it| it == line), "{line}\n{text}");
        }
    }

    #[test]
    fn stateful_set_shows_volume_claims() {
        let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
        let update = json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0}});
        let spec =
            json!({"replicas": 2, "serviceName": "db", "updateStrategy": update, "volumeClaimTemplates": [claim]});
        let text = format_workload(&json!({"kind": "StatefulSet", "metadata": {"name": "db"}, "spec": spec}), "");
        for line in [
            "Service Name:\tdb",
            "Replicas:\t2 desired | 0 total",
            "  Partition:\t0",
            "  Capacity:\t1Gi",
            "  Access Modes:\t[ReadWriteOnce]",
        ] {
            assert!(text.lines().any(|it| it == line), "{line}\n{text}");
        }
    }
}
