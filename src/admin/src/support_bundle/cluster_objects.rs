//! Collects the cluster's objects and events. Only the listed fields of the listed kinds are copied.

use super::redaction::{REDACTED, Secrets};
use super::{Bundle, Content, MAX_FILE_BYTES};
use crate::local_machine::{LocalMachine, Role};
use crate::requests::{Deadline, Failure, Fetched, Requests};
use futures::future::{join_all, select_ok};
use membership::kubeconfig;
use membership::members::{CERTIFICATES_PATH, MEMBERS_PATH};
use serde_json::{Map, Value};
use std::path::Path;

const PAGE_SIZE: usize = 250;
const NOT_REMOVED: &str = "not all are known, so they remain in any log line or message that quotes them";

/// A field's path includes everything below it. Lists are not part of a path, and `*` matches any name.
const METADATA: &str = "metadata.name metadata.namespace metadata.uid metadata.labels metadata.generation \
    metadata.creationTimestamp metadata.deletionTimestamp metadata.finalizers metadata.ownerReferences";
const POD: &str = "spec.nodeName spec.nodeSelector spec.tolerations spec.hostNetwork spec.priorityClassName \
    spec.restartPolicy spec.runtimeClassName spec.serviceAccountName spec.containers.name spec.containers.image \
    spec.containers.ports spec.containers.resources spec.containers.volumeMounts spec.initContainers.name \
    spec.initContainers.image spec.initContainers.resources spec.volumes.name spec.volumes.persistentVolumeClaim \
    spec.volumes.hostPath spec.volumes.configMap.name spec.volumes.secret.secretName spec.volumes.csi.driver \
    status.phase status.reason status.message status.conditions status.podIPs.ip status.qosClass status.startTime \
    status.*.name status.*.imageID status.*.ready status.*.restartCount status.*.*.running status.*.*.waiting \
    status.*.*.terminated.exitCode status.*.*.terminated.reason status.*.*.terminated.finishedAt";
const NODE: &str = "spec.podCIDRs spec.taints spec.unschedulable status";
const EVENT: &str = "involvedObject type reason message count firstTimestamp lastTimestamp eventTime source";
const WORKLOAD: &str = "spec.replicas spec.selector spec.template.spec.containers.image status";

/// The file's name, the API path and the fields.
const KINDS: [(&str, &str, &str); 14] = [
    ("nodes", "/api/v1/nodes", NODE),
    ("pods", "/api/v1/pods", POD),
    ("events", "/api/v1/events", EVENT),
    ("services", "/api/v1/services", "spec status"),
    ("persistentvolumeclaims", "/api/v1/persistentvolumeclaims", "spec status"),
    (
        "persistentvolumes",
        "/api/v1/persistentvolumes",
        "spec.capacity spec.claimRef spec.storageClassName spec.nodeAffinity spec.local spec.hostPath spec.csi.driver status",
    ),
    ("deployments", "/apis/apps/v1/deployments", WORKLOAD),
    ("daemonsets", "/apis/apps/v1/daemonsets", WORKLOAD),
    ("statefulsets", "/apis/apps/v1/statefulsets", WORKLOAD),
    ("jobs", "/apis/batch/v1/jobs", WORKLOAD),
    (
        "ingresses",
        "/apis/networking.k8s.io/v1/ingresses",
        "spec.ingressClassName spec.tls spec.rules.host spec.rules.http.paths.backend status",
    ),
    ("helmcharts", "/apis/helm.cattle.io/v1/helmcharts", "spec.version spec.targetNamespace status"),
    ("upgradeplans", "/apis/rk.io/v1/upgradeplans", "spec.version spec.source status"),
    ("machineupgrades", "/apis/rk.io/v1/machineupgrades", "spec.role status.phase status.version status.message"),
];
/// Responses without secrets that are copied whole.
const DOCUMENTS: [(&str, &str); 3] =
    [("version", "/version"), ("members", MEMBERS_PATH), ("certificates", CERTIFICATES_PATH)];
/// Fields whose content a message may quote.
const QUOTED_FIELDS: [&str; 7] = ["args", "command", "env", "httpHeaders", "set", "values", "valuesContent"];
/// The messages of these events continue with a container's command or output.
const OUTPUT_EVENTS: [&str; 4] = ["Unhealthy", "ProbeWarning", "FailedPostStartHook", "FailedPreStopHook"];

/// `node` is this machine's name.
pub(super) async fn collect(kubeconfig: &Path, machine: &LocalMachine, node: &str, deadline: Deadline) -> Bundle {
    let mut bundle = Bundle::default();
    let (api, role) = match connect(kubeconfig, machine, deadline).await {
        Ok(connected) => connected,
        Err(failure) => {
            bundle.gap("cluster objects and events", failure);
            bundle.gap("the values of pods and HelmCharts", NOT_REMOVED);
            return bundle;
        }
    };
    let (kinds, documents): (Vec<_>, _) = match role {
        Role::Server => {
            (KINDS.iter().map(|(name, path, fields)| (*name, format!("{path}?"), *fields)).collect(), &DOCUMENTS[..])
        }
        Role::Witness => (Vec::new(), &DOCUMENTS[..2]),
        Role::Agent => {
            let nodes = ("nodes", format!("/api/v1/nodes?fieldSelector=metadata.name%3D{node}&"), NODE);
            (vec![nodes, ("pods", format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{node}&"), POD)], &DOCUMENTS[..1])
        }
    };
    if role != Role::Server {
        let why = format!("this {} may not read them; also run rk support-bundle on a server", role.name());
        bundle.gap("events and the other objects of the cluster", why);
    }
    for (name, path) in documents {
        bundle.add(&format!("cluster/{name}.json"), api.get(path).await.map(Content::Json));
    }
    let get = async |path: String| -> Fetched<Option<Value>> { api.optional(&path).await };
    let lists = kinds.iter().map(|(name, path, fields)| list(&get, name, path, fields));
    join_all(lists).await.into_iter().for_each(|part| bundle.merge(part));
    bundle
}

/// A client of a server that responds, and the role whose permissions it has.
async fn connect(kubeconfig: &Path, machine: &LocalMachine, deadline: Deadline) -> Fetched<(Requests, Role)> {
    let (configs, role) = match (kubeconfig::load(kubeconfig), machine.credentials().map_err(Failure::of), machine.role)
    {
        (Ok(config), ..) => (vec![config.into_https()], Role::Server),
        (Err(error), ..) if kubeconfig::is_configured(kubeconfig) => return Err(Failure::of(error)),
        (_, Ok(Some(own)), Some(role)) if !own.servers.is_empty() => {
            (own.servers.iter().map(|server| own.https(server)).collect(), role)
        }
        (_, Err(failure), _) => return Err(failure),
        (Err(error), ..) => return Err(Failure::of(error)),
    };
    let attempts = configs.into_iter().map(|config| {
        Box::pin(async move {
            let api = Requests::new(config, deadline)?;
            api.text("/version").await?;
            Ok::<_, Failure>(api)
        })
    });
    select_ok(attempts).await.map(|(api, _)| (api, role))
}

/// `path` ends with `?` or `&`.
async fn list(get: &impl AsyncFn(String) -> Fetched<Option<Value>>, name: &str, path: &str, fields: &str) -> Bundle {
    let (mut bundle, file) = (Bundle::default(), format!("cluster/{name}.jsonl"));
    let fields: Vec<Vec<&str>> =
        METADATA.split(' ').chain(fields.split(' ')).map(|path| path.split('.').collect()).collect();
    let fields: Vec<&[&str]> = fields.iter().map(Vec::as_slice).collect();
    let (mut lines, mut bytes, mut next) = (Vec::new(), 0, String::new());
    let end = loop {
        let page = match get(format!("{path}limit={PAGE_SIZE}{next}")).await {
            Ok(page) => page.unwrap_or_default(),
            Err(failure) => break Err(failure),
        };
        for object in page["items"].as_array().into_iter().flatten() {
            let line = project(object, &fields, &mut bundle.secrets).to_string();
            bytes += line.len();
            // After the limit, the objects are still read for their withheld values.
            lines.extend((bytes <= MAX_FILE_BYTES).then_some(line));
        }
        match page["metadata"]["continue"].as_str().filter(|token| !token.is_empty()) {
            Some(token) => {
                next =
                    format!("&continue={}", url::form_urlencoded::byte_serialize(token.as_bytes()).collect::<String>())
            }
            None => break Ok(()),
        }
    };
    if ["pods", "helmcharts"].contains(&name) && (end.is_err() || !bundle.secrets.is_complete()) {
        bundle.gap(&format!("the values of {name}"), NOT_REMOVED);
    }
    let too_large = || Err(Failure::new(format!("the limit is {} MiB", MAX_FILE_BYTES >> 20)));
    match if bytes > MAX_FILE_BYTES { too_large() } else { end } {
        Err(failure) if lines.is_empty() => bundle.gap(&file, failure),
        end => {
            end.unwrap_or_else(|failure| bundle.gap(&format!("{file} after {} objects", lines.len()), failure));
            bundle.add(&file, Ok(Content::JsonLines(lines)));
        }
    }
    bundle
}

/// Returns the allowed fields of an object, and records the withheld values that a message may quote.
fn project(object: &Value, fields: &[&[&str]], secrets: &mut Secrets) -> Value {
    record_withheld(object, false, secrets);
    let mut copy = select(object, fields).unwrap_or_default();
    for name in [&copy["metadata"]["name"], &copy["metadata"]["namespace"]] {
        secrets.add_public(name.as_str().unwrap_or_default());
    }
    for container in copy["spec"]["containers"].as_array().into_iter().flatten() {
        ["name", "image"].iter().for_each(|field| secrets.add_public(container[*field].as_str().unwrap_or_default()));
    }
    if OUTPUT_EVENTS.iter().any(|reason| copy["reason"] == *reason) {
        let start = copy["message"].as_str().and_then(|text| text.split([':', '(', '[']).next()).unwrap_or_default();
        copy["message"] = format!("{}: {REDACTED}", start.trim_end()).into();
    }
    copy
}

fn select(value: &Value, fields: &[&[&str]]) -> Option<Value> {
    if fields.iter().any(|path| path.is_empty()) {
        return Some(value.clone());
    }
    match value {
        _ if fields.is_empty() => None,
        Value::Array(items) => {
            let items: Vec<Value> = items.iter().filter_map(|item| select(item, fields)).collect();
            (!items.is_empty()).then(|| items.into())
        }
        Value::Object(members) => {
            let member = |(name, member): (&String, &Value)| {
                let below =
                    fields.iter().filter(|path| path[0] == name.as_str() || path[0] == "*").map(|path| &path[1..]);
                Some((name.clone(), select(member, &below.collect::<Vec<_>>())?))
            };
            let members: Map<String, Value> = members.iter().filter_map(member).collect();
            (!members.is_empty()).then(|| members.into())
        }
        _ => None,
    }
}

fn record_withheld(value: &Value, is_quoted: bool, secrets: &mut Secrets) {
    match value {
        Value::String(text) if is_quoted => secrets.add_value(text),
        Value::Array(items) => items.iter().for_each(|item| record_withheld(item, is_quoted, secrets)),
        Value::Object(members) => {
            // These members hold names, or values of selectors.
            let skipped = ["metadata", "name", "valueFrom", "matchExpressions", "matchFields"];
            for (name, member) in members.iter().filter(|(name, _)| !skipped.contains(&name.as_str())) {
                record_withheld(member, is_quoted || QUOTED_FIELDS.contains(&name.as_str()), secrets);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::super::redaction::Redactor;
    use super::*;
    use serde_json::json;

    fn copied(object: &Value, fields: &str) -> Value {
        let fields: Vec<Vec<&str>> =
            METADATA.split(' ').chain(fields.split(' ')).map(|path| path.split('.').collect()).collect();
        let mut secrets = Secrets::default();
        let copy = project(object, &fields.iter().map(Vec::as_slice).collect::<Vec<_>>(), &mut secrets);
        Redactor::new(secrets).unwrap().json(copy)
    }

    #[test]
    fn copies_only_the_allowed_fields_of_a_pod() {
        let env = json!([{"name": "A", "value": "HIDDEN-1"}, {"name": "NAMESPACE", "value": "kube-system"}]);
        let state =
            json!({"waiting": {"message": "HIDDEN-1, HIDDEN-2"}, "terminated": {"exitCode": 1, "message": "HIDDEN"}});
        let pod = json!({
            "metadata": {"namespace": "kube-system", "annotations": {"a": "HIDDEN"}},
            "spec": {"containers": [{"name": "c", "env": env, "args": ["--pin=HIDDEN-2"]}], "new": "HIDDEN"},
            "status": {"containerStatuses": [{"state": state}]},
        });
        let state = json!({"waiting": {"message": "[redacted], [redacted]"}, "terminated": {"exitCode": 1}});
        let expected = json!({
            "metadata": {"namespace": "kube-system"},
            "spec": {"containers": [{"name": "c"}]},
            "status": {"containerStatuses": [{"state": state}]},
        });
        assert_eq!(copied(&pod, POD), expected);
    }

    #[test]
    fn removes_container_output_from_events() {
        let message = |reason: &str| {
            copied(&json!({"reason": reason, "message": "Probe failed: text"}), EVENT)["message"].clone()
        };
        assert_eq!([message("Unhealthy"), message("Failed")], ["Probe failed: [redacted]", "Probe failed: text"]);
    }

    #[tokio::test]
    async fn records_values_after_the_size_limit_and_reports_a_failed_list() {
        let get = async |path: String| -> Fetched<Option<Value>> {
            let page = if path.contains("continue=") {
                json!({"items": [{"spec": {"containers": [{"args": ["HIDDEN-1"]}]}}]})
            } else {
                json!({"metadata": {"continue": "next"}, "items": [{"spec": {"nodeName": "n".repeat(MAX_FILE_BYTES)}}]})
            };
            Ok(Some(page))
        };
        let large = list(&get, "pods", "/pods?", POD).await;
        assert_eq!(large.gaps, ["cluster/pods.jsonl: the limit is 8 MiB"]);
        assert_eq!(Redactor::new(large.secrets).unwrap().text("HIDDEN-1"), REDACTED);

        let fail = async |_: String| -> Fetched<Option<Value>> { Err(Failure::new("late")) };
        assert_eq!(list(&fail, "pods", "/pods?", POD).await.gaps[0], format!("the values of pods: {NOT_REMOVED}"));
    }
}
