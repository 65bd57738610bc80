//! Compares rk with kube-apiserver: the raw JSON of every kind, and then [`cel`], [`manifests`], [`migration`] and
//! [`rbac`] on the same server.
//!
//! For each resource, `api_shape.json` has a `minimal` object. `zero` is merged into it for a second object with
//! explicit zero values and empty lists. `status`, if present, is written to the first object.

use super::{cel, manifests, migration, rbac};
use rk_tests::upstream::{self, KubeApiserver, RawClient};
use rk_tests::{Cluster, need};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

const SAMPLES: &str = include_str!("api_shape.json");
const NAMESPACE: &str = "/namespaces/shape";

/// The end of a resource's name, and the field that differs. docs/reference/compatibility.md lists them.
const KNOWN_DIFFERENCES: [(&str, &str); 5] = [
    ("", ".metadata.managedFields"),
    ("/apiservices", ".status.conditions"),
    // These differ between Kubernetes 1.34 and 1.37.
    ("/horizontalpodautoscalers", ".metadata.generation"),
    ("/csinodes", ".status"),
    ("/resourceslices", ".spec.devices: upstream null"),
];

/// A resource that can be created.
struct Resource {
    api_version: String,
    kind: String,
    /// The URL path of the collection.
    path: String,
    /// False for reviews and Bindings.
    is_stored: bool,
}

/// A step, such as `create`, and its response.
type Responses = Vec<(&'static str, Value)>;

/// The resources and the steps that show each difference.
#[derive(Default)]
struct Differences {
    unknown: BTreeMap<String, BTreeMap<String, BTreeSet<String>>>,
    known: BTreeSet<(&'static str, &'static str)>,
}

#[test]
fn the_api_matches_kube_apiserver() {
    if !need::met("the_api_matches_kube_apiserver", upstream::NEEDS) {
        return;
    }
    let mut cluster = Cluster::start(&["--disable-agent"]);
    let upstream = KubeApiserver::start(cluster.client_host());
    let clients = [upstream.kubectl(RawClient::start), cluster.kubectl(RawClient::start)];
    let mut differences = compare_shapes(&clients);
    // The store now has objects of every kind.
    differences.extend(migration::check(&upstream, &clients[0]));
    differences.extend(rbac::compare(&clients));
    differences.extend(cel::compare(&clients));
    differences
        .extend(manifests::compare(&upstream.kubectl(manifests::send_all), &cluster.kubectl(manifests::send_all)));
    let requests = [upstream.kubectl(cel::user_info_fields), cluster.kubectl(cel::user_info_fields)];
    if requests[0] != requests[1] {
        differences.push(format!("fields of request.userInfo: upstream {}, rk {}", requests[0], requests[1]));
    }
    assert!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
}

fn compare_shapes(clients: &[RawClient; 2]) -> Vec<String> {
    let samples: Value = serde_json::from_str(SAMPLES).expect("parse the samples");
    let [expected, served] = clients.each_ref().map(discover);
    let mut resources: Vec<_> = expected.iter().collect();
    // A Binding needs its pod.
    resources.sort_by_key(|(name, _)| *name == "v1/bindings");
    for client in clients {
        client.ok("POST", "/api/v1/namespaces", Some(&json!({"metadata": {"name": "shape"}})));
        // In rk, a controller may have created it already.
        let account = json!({"metadata": {"name": "default"}});
        let (code, response) = client.request("POST", &format!("/api/v1{NAMESPACE}/serviceaccounts"), Some(&account));
        assert!(matches!(code, 201 | 409), "{response}");
    }
    let mut differences = Differences::default();
    for (name, resource) in resources {
        assert!(served.contains_key(name), "rk does not serve {name}");
        let sample = &samples[name];
        assert!(sample.is_object(), "api_shape.json has no sample for {name}");
        for variant in ["minimal", "zero"] {
            let object = sample_object(resource, sample, variant);
            let status = sample.get("status").filter(|_| variant == "minimal");
            let [upstream, rk] = clients.each_ref().map(|client| exercise(client, resource, &object, status));
            differences.add_responses(name, variant, upstream, rk);
        }
    }
    for (name, events) in [("v1/events", "new-"), ("events.k8s.io/v1/events", "")] {
        for variant in ["minimal", "zero"] {
            let path = format!("{}/{events}{variant}", expected[name].path);
            let [upstream, rk] = clients.each_ref().map(|client| client.ok("GET", &path, None));
            differences.add(name, &format!("{variant} of the other group"), upstream, rk);
        }
    }
    differences.report()
}

/// The resources that can be created, by `group/version/plural`.
fn discover(client: &RawClient) -> BTreeMap<String, Resource> {
    let groups = client.ok("GET", "/apis", None);
    let versions = items(&groups["groups"]).iter().flat_map(|group| items(&group["versions"]));
    let mut resources = BTreeMap::new();
    for api_version in versions.map(|version| text(&version["groupVersion"])).chain(["v1"]) {
        let root = if api_version == "v1" { "/api/v1".to_owned() } else { format!("/apis/{api_version}") };
        for entry in items(&client.ok("GET", &root, None)["resources"]) {
            let plural = text(&entry["name"]);
            let allows = |verb: &str| items(&entry["verbs"]).iter().any(|allowed| allowed == verb);
            if allows("create") && !plural.contains('/') {
                let namespace = if entry["namespaced"] == true { NAMESPACE } else { "" };
                let resource = Resource {
                    api_version: api_version.to_owned(),
                    kind: text(&entry["kind"]).to_owned(),
                    path: format!("{root}{namespace}/{plural}"),
                    is_stored: allows("get"),
                };
                resources.insert(format!("{api_version}/{plural}"), resource);
            }
        }
    }
    resources
}

fn sample_object(resource: &Resource, sample: &Value, variant: &str) -> Value {
    let mut object = json!({"apiVersion": resource.api_version, "kind": resource.kind, "metadata": {}});
    if resource.is_stored || resource.kind == "Binding" {
        object["metadata"]["name"] = variant.into();
    }
    merge(&mut object, &sample["minimal"]);
    if variant == "zero" {
        merge(&mut object, &sample["zero"]);
        if resource.is_stored {
            let metadata = json!({
                "labels": {}, "annotations": {}, "finalizers": [], "generateName": "", "creationTimestamp": null,
            });
            merge(&mut object["metadata"], &metadata);
        }
    }
    object
}

/// Merges objects by key, and lists of equal length by index. Null is a value like any other.
fn merge(base: &mut Value, overlay: &Value) {
    match (base, overlay) {
        (Value::Object(base), Value::Object(overlay)) => {
            for (key, value) in overlay {
                merge(base.entry(key.as_str()).or_insert(Value::Null), value);
            }
        }
        (Value::Array(base), Value::Array(overlay)) if base.len() == overlay.len() => {
            base.iter_mut().zip(overlay).for_each(|(element, value)| merge(element, value));
        }
        (base, overlay) => *base = overlay.clone(),
    }
}

/// Creates the object and reads it in every way.
fn exercise(client: &RawClient, resource: &Resource, object: &Value, status: Option<&Value>) -> Responses {
    let (path, name) = (&resource.path, text(&object["metadata"]["name"]));
    if !resource.is_stored {
        return vec![("create", client.ok("POST", path, Some(object)))];
    }
    let selected = format!("{path}?fieldSelector=metadata.name%3D{name}");
    let empty = client.ok("GET", &selected, None);
    let watch = format!("{selected}&watch=true&resourceVersion={}", text(&empty["metadata"]["resourceVersion"]));
    let mut responses = vec![
        ("create", client.ok("POST", path, Some(object))),
        ("get", client.ok("GET", &format!("{path}/{name}"), None)),
        ("list", client.ok("GET", &selected, None)),
        ("watch", client.ok("GET", &watch, None)),
        ("empty list", empty),
    ];
    if let Some(status) = status {
        let patch = json!([{"op": "add", "path": "/status", "value": status}]);
        let (_, response) = client.request("PATCH", &format!("{path}/{name}/status"), Some(&patch));
        responses.push(("status", json!({"status": response["status"], "message": response["message"]})));
    }
    responses
}

/// Removes the fields that controllers write. rk runs all controllers, and kube-apiserver only a few.
fn remove_controller_fields(object: &mut Value, resource: &str) {
    // A Node gets taints and a pod CIDR.
    let fields: &[&str] = if resource == "v1/nodes" { &["status", "spec"] } else { &["status"] };
    if let Some(members) = object.as_object_mut() {
        members.retain(|key, _| !fields.contains(&key.as_str()));
    }
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|key, _| key != "annotations" && key != "finalizers");
    }
}

/// Replaces the values that must differ. Keys, nulls and the format of times stay.
fn mask(key: &str, value: &mut Value) {
    match value {
        Value::Object(members) => members.iter_mut().for_each(|(key, member)| mask(key, member)),
        // RBAC rules are a set.
        Value::Array(rules) if matches!(key, "resourceRules" | "nonResourceRules") => {
            rules.sort_by_key(|rule| rule.as_object().map(sorted_members));
            rules.dedup();
        }
        Value::Array(elements) => elements.iter_mut().for_each(|element| mask(key, element)),
        Value::String(time) if ["time", "Time", "Timestamp"].iter().any(|end| key.ends_with(end)) => {
            *time = time.replace(|character: char| character.is_ascii_digit(), "0");
        }
        Value::String(generated) if !generated.is_empty() && is_generated(key) => "masked".clone_into(generated),
        _ => {}
    }
}

fn is_generated(key: &str) -> bool {
    matches!(key, "uid" | "resourceVersion" | "clusterIP" | "clusterIPs")
        || key.ends_with("controller-uid")
        || key.ends_with("/credential-id")
}

fn sorted_members(members: &Map<String, Value>) -> BTreeMap<String, String> {
    members.iter().map(|(key, value)| (key.clone(), value.to_string())).collect()
}

/// Collects each path at which the values differ, with a description of both values.
pub(super) fn diff(path: &str, upstream: Option<&Value>, rk: Option<&Value>, found: &mut Vec<String>) {
    match (upstream, rk) {
        (Some(Value::Object(upstream)), Some(Value::Object(rk))) => {
            for key in upstream.keys().chain(rk.keys()).collect::<BTreeSet<_>>() {
                diff(&format!("{path}.{key}"), upstream.get(key), rk.get(key), found);
            }
        }
        (Some(Value::Array(upstream)), Some(Value::Array(rk))) if upstream.len() == rk.len() => {
            for (upstream, rk) in upstream.iter().zip(rk) {
                diff(&format!("{path}[]"), Some(upstream), Some(rk), found);
            }
        }
        _ if upstream == rk => {}
        _ => {
            let [upstream, rk] = [upstream, rk].map(|value| value.map_or("absent".to_owned(), Value::to_string));
            found.push(format!("{path}: upstream {upstream:.120}, rk {rk:.120}"));
        }
    }
}

impl Differences {
    fn add_responses(&mut self, resource: &str, variant: &str, upstream: Responses, rk: Responses) {
        let created = [&upstream, &rk].map(|responses| responses[0].1["metadata"]["resourceVersion"].clone());
        for ((step, mut upstream), (_, mut rk)) in upstream.into_iter().zip(rk) {
            if matches!(step, "get" | "list") {
                let pointer = if step == "get" { "" } else { "/items/0" };
                if let (Some(upstream), Some(rk)) = (upstream.pointer_mut(pointer), rk.pointer_mut(pointer))
                    && (upstream["metadata"]["resourceVersion"] != created[0]
                        || rk["metadata"]["resourceVersion"] != created[1])
                {
                    remove_controller_fields(upstream, resource);
                    remove_controller_fields(rk, resource);
                }
            }
            self.add(resource, &format!("{variant} {step}"), upstream, rk);
        }
    }

    fn add(&mut self, resource: &str, step: &str, mut upstream: Value, mut rk: Value) {
        mask("", &mut upstream);
        mask("", &mut rk);
        let mut found = Vec::new();
        diff("", Some(&upstream), Some(&rk), &mut found);
        for line in &found {
            // Report a difference once for all ways to read the object.
            let line = [".items[]", ".object"].iter().find_map(|prefix| line.strip_prefix(*prefix)).unwrap_or(line);
            match KNOWN_DIFFERENCES.iter().find(|(end, field)| resource.ends_with(*end) && line.starts_with(*field)) {
                Some(known) => self.known.insert(*known),
                None => {
                    let resources = self.unknown.entry(line.to_owned()).or_default();
                    resources.entry(resource.to_owned()).or_default().insert(step.to_owned())
                }
            };
        }
    }

    fn report(self) -> Vec<String> {
        let fixed = KNOWN_DIFFERENCES.iter().filter(|known| !self.known.contains(*known));
        let mut lines: Vec<_> = fixed.map(|known| format!("{known:?} is no longer a difference")).collect();
        for (difference, resources) in self.unknown {
            let examples: Vec<_> = resources.iter().take(3).map(|(name, steps)| format!("{name} {steps:?}")).collect();
            lines.push(format!("{difference}\n    in {} resources: {}", resources.len(), examples.join(", ")));
        }
        lines
    }
}

pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
