//! Workloads whose pods are refused before they exist, as by a quota, a policy or a webhook: no pod can tell of that.
//!
//! Deployments have a condition for it. Of the others events tell; whether these still hold, the object itself says.

use super::document;
use super::events::{items, message, newest, text};
use super::judge::Finding;
use futures::future::{join, join_all};
use kube::Client;
use objects::names::dns1123_subdomain;
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};

const EVENTS: &str = "/api/v1/events?fieldSelector=reason%3DFailedCreate";
/// Objects that are looked at because of an event. Those of deployments, which have been heard, come last.
const MOST: usize = 24;
/// Kind, where its API is, and what it is called there.
const KINDS: [[&str; 3]; 5] = [
    ["StatefulSet", "apis/apps/v1", "statefulsets"],
    ["DaemonSet", "apis/apps/v1", "daemonsets"],
    ["Job", "apis/batch/v1", "jobs"],
    ["ReplicationController", "api/v1", "replicationcontrollers"],
    ["ReplicaSet", "apis/apps/v1", "replicasets"],
];

pub(super) async fn refused(client: &Client) -> Vec<Finding> {
    let asked = join(document::<Value>(client, "/apis/apps/v1/deployments"), document::<Value>(client, EVENTS));
    let (deployments, events) = asked.await;
    let (deployments, events) = (deployments.unwrap_or_default(), events.unwrap_or_default());
    let mut found: Vec<Finding> = items(&deployments).filter_map(of_deployment).collect();
    let others = in_turn(newest(&events, about)).take(MOST).map(|((kind, namespace, name), event)| async move {
        let [kind, api, plural] = KINDS[kind];
        let object = document::<Value>(client, &format!("/{api}/namespaces/{namespace}/{plural}/{name}")).await?;
        lacks_pods(kind, &object).then(|| told(&kind.to_lowercase(), [namespace, name], message(event)))
    });
    found.extend(join_all(others).await.into_iter().flatten());
    found
}

/// Place of its kind, namespace and name.
type About<'e> = (usize, &'e str, &'e str);

/// What an event is about.
fn about(event: &Value) -> Option<About<'_>> {
    let object = &event["involvedObject"];
    let kind = KINDS.iter().position(|[kind, ..]| object["kind"] == *kind)?;
    let [namespace, name] = ["namespace", "name"].map(|part| text(&object[part]));
    (is_name(namespace) && is_name(name)).then_some((kind, namespace, name))
}

/// Whoever makes events writes into them what he likes. Nothing else than a name is to become part of an address, nor of a command that
/// somebody copies.
fn is_name(text: &str) -> bool {
    dns1123_subdomain(text).is_empty()
}

/// One of each namespace after another: who has many does not hide those of others. Replica sets come last.
fn in_turn<'e>(events: BTreeMap<About<'e>, &'e Value>) -> impl Iterator<Item = (About<'e>, &'e Value)> {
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

fn condition<'o>(object: &'o Value, kind: &str) -> Option<&'o Value> {
    let mut conditions = object["status"]["conditions"].as_array()?.iter();
    conditions.find(|condition| condition["type"] == kind && condition["status"] == "True")
}

fn of_deployment(deployment: &Value) -> Option<Finding> {
    let failure = condition(deployment, "ReplicaFailure")?;
    let meta = &deployment["metadata"];
    Some(told("deployment", [text(&meta["namespace"]), text(&meta["name"])], text(&failure["message"])))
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
        // A deployment's own tells for it.
        _ => object["metadata"]["ownerReferences"].is_null() && condition(object, "ReplicaFailure").is_some(),
    }
}

fn told(kind: &str, [namespace, name]: [&str; 2], message: &str) -> Finding {
    let message = message.strip_prefix("Error creating: ").unwrap_or(message);
    Finding::new(format!("{kind} {namespace}/{name} lacks pods: {message}"), next(kind, [namespace, name], message))
}

/// What to look at, by who has refused.
fn next(kind: &str, [namespace, name]: [&str; 2], message: &str) -> String {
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
            "give its pods what is named, or the namespace another level: rk kubectl label namespace {namespace} --overwrite \
             pod-security.kubernetes.io/enforce=LEVEL"
        )
    } else if let Some(policy) = quoted("ValidatingAdmissionPolicy '") {
        format!("rk kubectl describe validatingadmissionpolicy {policy}")
    } else if message.contains("webhook \"") {
        "rk kubectl get validatingwebhookconfigurations,mutatingwebhookconfigurations shows whose webhook it is"
            .to_owned()
    } else {
        format!("rk kubectl -n {namespace} describe {kind} {name}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_deployment_says_why_its_pods_are_not_made() {
        let told = |status: &str, message: &str| {
            let condition = json!({"type": "ReplicaFailure", "status": status, "message": message});
            let meta = json!({"namespace": "shop", "name": "web"});
            of_deployment(&json!({"metadata": meta, "status": {"conditions": [{"type": "Available"}, condition]}}))
        };
        let full = told("True", "pods \"web-1\" is forbidden: exceeded quota: q").unwrap();
        assert_eq!(full.what, "deployment shop/web lacks pods: pods \"web-1\" is forbidden: exceeded quota: q");
        assert_eq!(full.next, "rk kubectl -n shop describe quota");
        assert!(told("True", "serviceaccount \"a\" not found").unwrap().next.ends_with("describe deployment web"));
        assert!(told("False", "").is_none() && of_deployment(&json!({"status": {}})).is_none());
    }

    #[test]
    fn others_are_told_while_they_lack_pods() {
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
    fn the_next_step_is_by_who_has_refused() {
        for (message, words) in [
            ("pods \"a\" is forbidden: violates PodSecurity \"restricted:latest\": runAsNonRoot", "enforce=LEVEL"),
            ("pods \"a\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' denied request: no", "policy p"),
            ("admission webhook \"a.b\" denied the request: no", "webhookconfigurations"),
            ("pods \"a\" is forbidden: maximum cpu usage per Container is 1, but limit is 2", "describe limitrange"),
            ("no answer", "-n shop describe job a"),
        ] {
            let told = told("job", ["shop", "a"], &format!("Error creating: {message}"));
            assert!(told.next.contains(words), "{told:?}");
            assert_eq!(told.what, format!("job shop/a lacks pods: {message}"));
        }
    }

    #[test]
    fn what_an_event_says_becomes_no_address_and_no_command() {
        let event = |name: &str| json!({"involvedObject": {"kind": "Job", "namespace": "shop", "name": name}});
        assert!(about(&event("db")).is_some());
        for name in ["db?watch=true", "../../nodes/a", "a b", ""] {
            assert!(about(&event(name)).is_none(), "{name}");
        }
        let told = told("job", ["shop", "a"], "ValidatingAdmissionPolicy 'x; reboot' denied");
        assert_eq!(told.next, "rk kubectl -n shop describe job a");
    }

    #[test]
    fn who_has_many_that_lack_pods_hides_no_others() {
        let none = Value::Null;
        let all = [(0_usize, "a", "x"), (0, "a", "y"), (2, "b", "x"), (4, "c", "x")].map(|about| (about, &none));
        let turns = in_turn(BTreeMap::from(all)).map(|((_, namespace, name), _)| format!("{namespace}/{name}"));
        let turns: Vec<String> = turns.collect();
        assert_eq!(turns, ["a/x", "b/x", "a/y", "c/x"]);
    }

    #[test]
    fn the_newest_event_of_a_workload_counts() {
        let event = |kind: &str, time: &str, message: &str| {
            let object = json!({"kind": kind, "namespace": "shop", "name": "db"});
            json!({"involvedObject": object, "lastTimestamp": time, "type": "Warning", "message": message})
        };
        let events = json!({"items": [event("StatefulSet", "2", "b"), event("StatefulSet", "1", "a"), event("CronJob", "3", "c")]});
        let found: Vec<_> = newest(&events, about).into_iter().map(|(key, event)| (key, message(event))).collect();
        assert_eq!(found, [((0, "shop", "db"), "b")]);
    }
}
