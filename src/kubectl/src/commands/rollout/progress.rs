//! The progress of a rollout, in upstream's wording.

use serde_json::Value;

use crate::error::{Result, local_error};

#[derive(Debug, PartialEq, Eq)]
pub(super) struct RolloutStatus {
    pub(super) text: String,
    pub(super) done: bool,
}

fn waiting(text: String) -> RolloutStatus {
    RolloutStatus { text, done: false }
}

fn done(text: String) -> RolloutStatus {
    RolloutStatus { text, done: true }
}

pub(super) fn evaluate(object: &Value) -> Result<RolloutStatus> {
    let kind = object["kind"].as_str().unwrap_or_default();
    let seen = object["metadata"]["generation"].as_i64() <= object["status"]["observedGeneration"].as_i64();
    let strategy = object["spec"]["updateStrategy"]["type"].as_str();
    match kind {
        "Deployment" if !seen => Ok(waiting("Waiting for deployment spec update to be observed...".into())),
        "Deployment" => deployment(object),
        "DaemonSet" | "StatefulSet" if strategy == Some("OnDelete") => {
            Err(local_error("rollout status is only available for RollingUpdate strategy type"))
        }
        "DaemonSet" if !seen => Ok(waiting("Waiting for daemon set spec update to be observed...".into())),
        "DaemonSet" => Ok(daemon_set(object)),
        "StatefulSet" if !seen => Ok(waiting("Waiting for statefulset spec update to be observed...".into())),
        "StatefulSet" => Ok(stateful_set(object)),
        _ => Err(local_error(format!("no status viewer has been implemented for {kind}"))),
    }
}

fn count(object: &Value, part: &str, field: &str) -> i64 {
    object[part][field].as_i64().unwrap_or(0)
}

fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

fn deployment(object: &Value) -> Result<RolloutStatus> {
    let name = name(object);
    let conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    if conditions.clone().any(|it| it["type"] == "Progressing" && it["reason"] == "ProgressDeadlineExceeded") {
        return Err(local_error(format!("deployment \"{name}\" exceeded its progress deadline")));
    }
    let [all, updated, available] =
        ["replicas", "updatedReplicas", "availableReplicas"].map(|field| count(object, "status", field));
    let wanted = count(object, "spec", "replicas");
    let rollout = format!("Waiting for deployment \"{name}\" rollout to finish:");
    Ok(if updated < wanted {
        waiting(format!("{rollout} {updated} out of {wanted} new replicas have been updated..."))
    } else if all > updated {
        waiting(format!("{rollout} {} old replicas are pending termination...", all - updated))
    } else if available < updated {
        waiting(format!("{rollout} {available} of {updated} updated replicas are available..."))
    } else {
        done(format!("deployment \"{name}\" successfully rolled out"))
    })
}

fn daemon_set(object: &Value) -> RolloutStatus {
    let name = name(object);
    let [wanted, updated, available] = ["desiredNumberScheduled", "updatedNumberScheduled", "numberAvailable"]
        .map(|field| count(object, "status", field));
    let rollout = format!("Waiting for daemon set \"{name}\" rollout to finish:");
    if updated < wanted {
        waiting(format!("{rollout} {updated} out of {wanted} new pods have been updated..."))
    } else if available < wanted {
        waiting(format!("{rollout} {available} of {wanted} updated pods are available..."))
    } else {
        done(format!("daemon set \"{name}\" successfully rolled out"))
    }
}

fn stateful_set(object: &Value) -> RolloutStatus {
    let status = &object["status"];
    let [ready, updated, current] =
        ["readyReplicas", "updatedReplicas", "currentReplicas"].map(|field| count(object, "status", field));
    let wanted = count(object, "spec", "replicas");
    let partition = object["spec"]["updateStrategy"]["rollingUpdate"]["partition"].as_i64().unwrap_or(0);
    let revision = |field: &str| status[field].as_str().unwrap_or_default();
    if ready < wanted {
        waiting(format!("Waiting for {} pods to be ready...", wanted - ready))
    } else if partition > 0 && updated < wanted - partition {
        let new = wanted - partition;
        waiting(format!(
            "Waiting for partitioned roll out to finish: {updated} out of {new} new pods have been updated..."
        ))
    } else if partition > 0 {
        done(format!("partitioned roll out complete: {updated} new pods have been updated..."))
    } else if revision("updateRevision") != revision("currentRevision") {
        let to = revision("updateRevision");
        waiting(format!("waiting for statefulset rolling update to complete {updated} pods at revision {to}..."))
    } else {
        done(format!(
            "statefulset rolling update complete {current} pods at revision {}...",
            revision("currentRevision")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_deployment_passes_through_all_states() {
        let state = |generation: i64, status: Value| {
            let object = json!({"kind": "Deployment", "metadata": {"name": "web", "generation": generation}, "spec": {"replicas": 2}, "status": status});
            evaluate(&object).unwrap()
        };
        let status = |all: i64, updated: i64, available: i64| json!({"observedGeneration": 2, "replicas": all, "updatedReplicas": updated, "availableReplicas": available});
        assert!(state(3, status(2, 2, 2)).text.ends_with("spec update to be observed..."));
        assert!(state(2, status(2, 1, 2)).text.ends_with("1 out of 2 new replicas have been updated..."));
        assert!(state(2, status(3, 2, 2)).text.ends_with("1 old replicas are pending termination..."));
        assert!(state(2, status(2, 2, 1)).text.ends_with("1 of 2 updated replicas are available..."));
        assert_eq!(state(2, status(2, 2, 2)), done("deployment \"web\" successfully rolled out".into()));
    }

    #[test]
    fn rollout_that_cannot_finish_is_an_error() {
        let status = json!({"observedGeneration": 1, "conditions": [{"type": "Progressing", "reason": "ProgressDeadlineExceeded"}]});
        let object = json!({"kind": "Deployment", "metadata": {"name": "web", "generation": 1}, "status": status});
        assert_eq!(
            evaluate(&object).unwrap_err().to_string(),
            "error: deployment \"web\" exceeded its progress deadline"
        );
        assert!(evaluate(&json!({"kind": "Pod"})).is_err());
    }
}
