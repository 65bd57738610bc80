//! Labels and taints that people have put on k3s's nodes: workloads choose their nodes by them. Machines that have joined get theirs, the
//! others in a later run.

use super::choose::text;
use anyhow::Context;
use client::Api;
use k8s_openapi::api::core::v1::{Node, Taint};
use kube::Client;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// What somebody has put on a node.
#[derive(Debug, PartialEq)]
pub(super) struct Marks {
    name: String,
    labels: BTreeMap<String, String>,
    taints: Vec<Taint>,
}

/// Nothing where the object is no node, or nobody has marked it.
pub(super) fn marks(object: &Value) -> Option<Marks> {
    if text(object, "/kind") != "Node" || text(object, "/apiVersion") != "v1" {
        return None;
    }
    let all = object.pointer("/metadata/labels").and_then(Value::as_object).into_iter().flatten();
    let labels = all.filter(|(key, _)| is_given(key));
    let labels = labels.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect();
    let all = object.pointer("/spec/taints").and_then(Value::as_array).into_iter().flatten();
    let taints = all.filter_map(|taint| serde_json::from_value::<Taint>(taint.clone()).ok());
    // These say how a node fares.
    let of_system = ["node.kubernetes.io/", "node.cloudprovider.kubernetes.io/"];
    let taints: Vec<Taint> = taints.filter(|taint| !of_system.iter().any(|one| taint.key.starts_with(one))).collect();
    let marks = Marks { name: text(object, "/metadata/name").to_owned(), labels, taints };
    (!marks.labels.is_empty() || !marks.taints.is_empty()).then_some(marks)
}

/// Whether people give nodes such a label, and not their cluster.
fn is_given(label: &str) -> bool {
    let (domain, name) = label.split_once('/').unwrap_or(("", label));
    let is_below = |top: &str| domain == top || domain.strip_suffix(top).is_some_and(|rest| rest.ends_with('.'));
    match domain {
        "node-role.kubernetes.io" => !["control-plane", "etcd", "master"].contains(&name),
        "node-restriction.kubernetes.io" | "svccontroller.k3s.cattle.io" | "topology.kubernetes.io" => true,
        _ => !["cattle.io", "k3s.io", "k8s.io", "kubernetes.io"].into_iter().any(is_below),
    }
}

impl Marks {
    /// What a node has not yet, as a patch.
    fn lacking(&self, node: &Node) -> Option<Value> {
        let known = node.metadata.labels.clone().unwrap_or_default();
        let labels: BTreeMap<_, _> = self.labels.iter().filter(|(key, _)| !known.contains_key(*key)).collect();
        let mut taints = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
        let is_new = |one: &&Taint| !taints.iter().any(|known| known.key == one.key && known.effect == one.effect);
        let more: Vec<Taint> = self.taints.iter().filter(is_new).cloned().collect();
        if more.is_empty() {
            return (!labels.is_empty()).then(|| json!({"metadata": {"labels": labels}}));
        }
        // The list is written whole: none that comes meanwhile may be lost.
        taints.extend(more);
        let version = &node.metadata.resource_version;
        Some(json!({"metadata": {"labels": labels, "resourceVersion": version}, "spec": {"taints": taints}}))
    }
}

/// Marks the nodes that are there, and returns the names of the others.
pub(super) async fn bring(client: Client, all: Vec<Marks>) -> anyhow::Result<Vec<String>> {
    let nodes: Api<Node> = Api::all(client);
    let mut absent = Vec::new();
    for marks in all {
        let place = || format!("put labels and taints on node {}", marks.name);
        let Some(node) = nodes.get_opt(&marks.name).await.with_context(place)? else {
            absent.push(marks.name);
            continue;
        };
        if let Some(patch) = marks.lacking(&node) {
            nodes.patch(&marks.name, &PatchParams::default(), &Patch::Merge(patch)).await.with_context(place)?;
        }
    }
    Ok(absent)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn k3s(labels: &Value, taints: &Value) -> Value {
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "edge", "labels": labels}, "spec": {"taints": taints}})
    }

    #[test]
    fn what_people_have_put_on_nodes_comes_and_what_the_cluster_has_does_not() {
        let labels = json!({"disk": "ssd", "example.com/room": "cellar", "node-role.kubernetes.io/worker": "",
            "node-role.kubernetes.io/control-plane": "true", "kubernetes.io/hostname": "edge", "k3s.io/hostname": "edge",
            "node.kubernetes.io/instance-type": "k3s", "plan.upgrade.cattle.io/server": "1"});
        let taints = json!([{"key": "gpu", "value": "yes", "effect": "NoSchedule"},
            {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}]);
        let marks = marks(&k3s(&labels, &taints)).unwrap();
        let names: Vec<_> = marks.labels.keys().map(String::as_str).collect();
        assert_eq!(names, ["disk", "example.com/room", "node-role.kubernetes.io/worker"]);
        assert_eq!(marks.taints.iter().map(|taint| taint.key.as_str()).collect::<Vec<_>>(), ["gpu"]);
        let known = json!({"metadata": {"name": "edge", "resourceVersion": "7", "labels": {"disk": "hdd"}},
            "spec": {"taints": [{"key": "own", "effect": "NoSchedule"}]}});
        let patch = marks.lacking(&serde_json::from_value(known).unwrap()).unwrap();
        assert!(patch["metadata"]["labels"].get("disk").is_none(), "what is there stays: {patch}");
        assert_eq!(patch["spec"]["taints"].as_array().map(Vec::len), Some(2), "{patch}");
        let done = serde_json::from_value(k3s(&labels, &taints)).unwrap();
        assert_eq!(marks.lacking(&done), None);
    }

    #[test]
    fn a_node_without_marks_needs_nothing() {
        assert_eq!(marks(&k3s(&json!({"kubernetes.io/os": "linux"}), &Value::Null)), None);
        assert_eq!(
            marks(&json!({"apiVersion": "longhorn.io/v1beta2", "kind": "Node", "metadata": {"labels": {"a": "b"}}})),
            None
        );
    }
}
