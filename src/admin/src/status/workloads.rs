//! Reports workloads whose pods are rejected at creation, for example by a quota, policy or webhook. There is no pod to
//! diagnose.
//!
//! Deployments have the ReplicaFailure condition. For other kinds, FailedCreate Events give the candidates, and the
//! object's status shows whether the failure persists.

use super::events::{items, message, newest, text};
use super::report::{Check, Finding};
use crate::requests::{Failure, Requests};
use futures::StreamExt;
use futures::future::join;
use objects::names::dns1123_subdomain;
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};

const EVENTS: &str = "/api/v1/events?fieldSelector=reason%3DFailedCreate";
const CONCURRENT_LOOKUPS: usize = 24;
/// Kind, API path and resource name.
const KINDS: [[&str; 3]; 5] = [
    ["StatefulSet", "apis/apps/v1", "statefulsets"],
    ["DaemonSet", "apis/apps/v1", "daemonsets"],
    ["Job", "apis/batch/v1", "jobs"],
    ["ReplicationController", "api/v1", "replicationcontrollers"],
    ["ReplicaSet", "apis/apps/v1", "replicasets"],
];

pub(super) async fn failing(api: &Requests) -> Check {
    let mut check = Check::new("workloads");
    let (deployments, events) = join(api.get::<Value>("/apis/apps/v1/deployments"), api.get::<Value>(EVENTS)).await;
    let (deployments, events) = (check.read(deployments).unwrap_or_default(), check.read(events).unwrap_or_default());
    check.findings = items(&deployments).filter_map(deployment_finding).collect();
    let lookups = round_robin(newest(&events, workload_key)).map(|((kind, namespace, name), event)| async move {
        let [kind, group, plural] = KINDS[kind];
        let object = api.optional::<Value>(&format!("/{group}/namespaces/{namespace}/{plural}/{name}")).await?;
        let is_failing = object.is_some_and(|object| lacks_pods(kind, &object)) && !is_of_removed_user(message(event));
        Ok::<_, Failure>(is_failing.then(|| finding(&kind.to_lowercase(), [namespace, name], message(event))))
    });
    for result in futures::stream::iter(lookups).buffered(CONCURRENT_LOOKUPS).collect::<Vec<_>>().await {
        let found = check.read(result).flatten();
        check.findings.extend(found);
    }
    check
}

/// The index in `KINDS`, the namespace and the name.
type WorkloadKey<'e> = (usize, &'e str, &'e str);

/// The workload that an Event refers to.
fn workload_key(event: &Value) -> Option<WorkloadKey<'_>> {
    let object = &event["involvedObject"];
    let kind = KINDS.iter().position(|[kind, ..]| object["kind"] == *kind)?;
    let [namespace, name] = ["namespace", "name"].map(|part| text(&object[part]));
    (is_name(namespace) && is_name(name)).then_some((kind, namespace, name))
}

/// Event fields are untrusted. Only valid names may go into a URL or a command that a user copies.
fn is_name(text: &str) -> bool {
    dns1123_subdomain(text).is_empty()
}

/// Orders by namespace in round-robin, so that one namespace cannot crowd out the others. ReplicaSets come last.
fn round_robin<'e>(events: BTreeMap<WorkloadKey<'e>, &'e Value>) -> impl Iterator<Item = (WorkloadKey<'e>, &'e Value)> {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    let numbered = events.into_iter().map(|(about, event)| {
        let count = counts.entry(about.1).or_default();
        *count += 1;
        (*count, about, event)
    });
    let mut all: Vec<_> = numbered.collect();
    all.sort_by_key(|(count, (kind, ..), _)| (*kind + 1 == KINDS.len(), *count));
    all.into_iter().map(|(_, about, event)| (about, event))
}

pub(super) fn condition<'o>(object: &'o Value, kind: &str) -> Option<&'o Value> {
    let mut conditions = object["status"]["conditions"].as_array()?.iter();
    conditions.find(|condition| condition["type"] == kind && condition["status"] == "True")
}

/// `rk user remove` stops a user's workloads on purpose.
fn is_of_removed_user(message: &str) -> bool {
    message.contains(&format!("exceeded quota: {},", crate::users::REMOVED_QUOTA))
}

fn deployment_finding(deployment: &Value) -> Option<Finding> {
    let failure =
        condition(deployment, "ReplicaFailure").filter(|failure| !is_of_removed_user(text(&failure["message"])))?;
    let meta = &deployment["metadata"];
    Some(finding("deployment", [text(&meta["namespace"]), text(&meta["name"])], text(&failure["message"])))
}

fn lacks_pods(kind: &str, object: &Value) -> bool {
    let number = |part: &str, field: &str| object[part][field].as_i64();
    let there = |field: &str| number("status", field).unwrap_or(0);
    match kind {
        "StatefulSet" => there("replicas") < number("spec", "replicas").unwrap_or(1),
        "DaemonSet" => there("currentNumberScheduled") < there("desiredNumberScheduled"),
        "Job" => {
            let at_once = number("spec", "parallelism").unwrap_or(1);
            let left = number("spec", "completions").map_or(at_once, |all| all - there("succeeded"));
            let has_ended = ["Complete", "Failed"].iter().any(|end| condition(object, end).is_some());
            !has_ended && object["spec"]["suspend"] != true && there("active") < at_once.min(left)
        }
        // A ReplicaSet with an owner is reported through its Deployment.
        _ => object["metadata"]["ownerReferences"].is_null() && condition(object, "ReplicaFailure").is_some(),
    }
}

fn finding(kind: &str, [namespace, name]: [&str; 2], message: &str) -> Finding {
    let message = message.strip_prefix("Error creating: ").unwrap_or(message);
    Finding::new(
        format!("{kind} {namespace}/{name} cannot create pods: {message}"),
        next_step(kind, [namespace, name], message),
    )
}

/// The next step, based on what rejected the pods.
fn next_step(kind: &str, [namespace, name]: [&str; 2], message: &str) -> String {
    let quoted = |before: &str| {
        let (name, _) = message.split_once(before)?.1.split_once('\'')?;
        is_name(name).then_some(name)
    };
    if message.contains("exceeded quota") || message.contains("failed quota") {
        format!("rk kubectl -n {namespace} describe quota")
    } else if message.contains("usage per ") {
        format!("rk kubectl -n {namespace} describe limitrange")
    } else if message.contains("violates PodSecurity") {
        format!(
            "fix the listed fields in the pod template, or change the namespace's Pod Security level: rk \
             kubectl label namespace {namespace} --overwrite pod-security.kubernetes.io/enforce=LEVEL"
        )
    } else if let Some(policy) = quoted("ValidatingAdmissionPolicy '") {
        format!("rk kubectl describe validatingadmissionpolicy {policy}")
    } else if message.contains("webhook \"") {
        "find the webhook with: rk kubectl get validatingwebhookconfigurations,mutatingwebhookconfigurations".to_owned()
    } else {
        format!("rk kubectl -n {namespace} describe {kind} {name}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn reports_a_deployments_replica_failure() {
        let told = |status: &str, message: &str| {
            let condition = json!({"type": "ReplicaFailure", "status": status, "message": message});
            let meta = json!({"namespace": "shop", "name": "web"});
            deployment_finding(&json!({"metadata": meta, "status": {"conditions": [{"type": "Available"}, condition]}}))
        };
        let full = told("True", "pods \"web-1\" is forbidden: exceeded quota: q").unwrap();
        assert_eq!(full.what, "deployment shop/web cannot create pods: pods \"web-1\" is forbidden: exceeded quota: q");
        assert_eq!(full.next, "rk kubectl -n shop describe quota");
        assert!(told("True", "serviceaccount \"a\" not found").unwrap().next.ends_with("describe deployment web"));
        assert!(told("True", "exceeded quota: removed-user, requested: pods=1").is_none());
        assert!(told("False", "").is_none() && deployment_finding(&json!({"status": {}})).is_none());
    }

    #[test]
    fn reports_other_workloads_while_pods_are_missing() {
        let set = |there: i64| json!({"spec": {"replicas": 2}, "status": {"replicas": there}});
        assert!(lacks_pods("StatefulSet", &set(1)) && !lacks_pods("StatefulSet", &set(2)));
        let set = |there: i64| json!({"status": {"currentNumberScheduled": there, "desiredNumberScheduled": 3}});
        assert!(lacks_pods("DaemonSet", &set(0)) && !lacks_pods("DaemonSet", &set(3)));
        let job = |status: Value| json!({"spec": {"parallelism": 2, "completions": 3}, "status": status});
        assert!(lacks_pods("Job", &job(json!({}))) && lacks_pods("Job", &job(json!({"active": 1, "succeeded": 1}))));
        let ended = json!({"conditions": [{"type": "Failed", "status": "True"}]});
        for status in [json!({"active": 1, "succeeded": 2}), json!({"succeeded": 3}), ended] {
            assert!(!lacks_pods("Job", &job(status.clone())), "{status}");
        }
        let failing = json!([{"type": "ReplicaFailure", "status": "True"}]);
        let set = |owners: Value| json!({"metadata": {"ownerReferences": owners}, "status": {"conditions": failing}});
        assert!(lacks_pods("ReplicaSet", &set(Value::Null)) && !lacks_pods("ReplicaSet", &set(json!([{}]))));
    }

    #[test]
    fn next_step_depends_on_the_rejecting_admission() {
        for (message, words) in [
            ("pods \"a\" is forbidden: violates PodSecurity \"restricted:latest\": runAsNonRoot", "enforce=LEVEL"),
            ("pods \"a\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' denied request: no", "policy p"),
            ("admission webhook \"a.b\" denied the request: no", "webhookconfigurations"),
            ("pods \"a\" is forbidden: maximum cpu usage per Container is 1, but limit is 2", "describe limitrange"),
            ("no answer", "-n shop describe job a"),
        ] {
            let told = finding("job", ["shop", "a"], &format!("Error creating: {message}"));
            assert!(told.next.contains(words), "{told:?}");
            assert_eq!(told.what, format!("job shop/a cannot create pods: {message}"));
        }
    }

    #[test]
    fn ignores_events_with_invalid_names() {
        let event = |name: &str| json!({"involvedObject": {"kind": "Job", "namespace": "shop", "name": name}});
        assert!(workload_key(&event("db")).is_some());
        for name in ["db?watch=true", "../../nodes/a", "a b", ""] {
            assert!(workload_key(&event(name)).is_none(), "{name}");
        }
        let told = finding("job", ["shop", "a"], "ValidatingAdmissionPolicy 'x; reboot' denied");
        assert_eq!(told.next, "rk kubectl -n shop describe job a");
    }

    #[test]
    fn one_namespace_cannot_crowd_out_others() {
        let none = Value::Null;
        let all = [(0_usize, "a", "x"), (0, "a", "y"), (2, "b", "x"), (4, "c", "x")].map(|about| (about, &none));
        let turns = round_robin(BTreeMap::from(all)).map(|((_, namespace, name), _)| format!("{namespace}/{name}"));
        let turns: Vec<String> = turns.collect();
        assert_eq!(turns, ["a/x", "b/x", "a/y", "c/x"]);
    }

    #[test]
    fn uses_the_newest_event_of_a_workload() {
        let event = |kind: &str, time: &str, message: &str| {
            let object = json!({"kind": kind, "namespace": "shop", "name": "db"});
            json!({"involvedObject": object, "lastTimestamp": time, "type": "Warning", "message": message})
        };
        let events = json!({"items": [event("StatefulSet", "2", "b"), event("StatefulSet", "1", "a"), event("CronJob", "3", "c")]});
        let found: Vec<_> =
            newest(&events, workload_key).into_iter().map(|(key, event)| (key, message(event))).collect();
        assert_eq!(found, [((0, "shop", "db"), "b")]);
    }
}
