//! Imports user-defined node labels and taints, which workloads use for scheduling. Nodes that have not joined yet get
//! theirs in a later run.

use crate::json_objects::text;
use anyhow::Context;
use client::Api;
use k8s_openapi::api::core::v1::{Node, Taint};
use kube::Client;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The user-defined labels and taints of a node.
#[derive(Debug, PartialEq)]
pub(super) struct NodeMarks {
    name: String,
    labels: BTreeMap<String, String>,
    taints: Vec<Taint>,
}

/// `None` if the object is not a Node or has no user-defined labels or taints.
pub(super) fn marks(object: &Value) -> Option<NodeMarks> {
    if text(object, "/kind") != "Node" || text(object, "/apiVersion") != "v1" {
        return None;
    }
    let all = object.pointer("/metadata/labels").and_then(Value::as_object).into_iter().flatten();
    let labels = all.filter(|(key, _)| is_user_label(key));
    let labels = labels.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect();
    let all = object.pointer("/spec/taints").and_then(Value::as_array).into_iter().flatten();
    let taints = all.filter_map(|taint| serde_json::from_value::<Taint>(taint.clone()).ok());
    // These taints reflect node conditions.
    let of_system = ["node.kubernetes.io/", "node.cloudprovider.kubernetes.io/"];
    let taints: Vec<Taint> = taints.filter(|taint| !of_system.iter().any(|one| taint.key.starts_with(one))).collect();
    let marks = NodeMarks { name: text(object, "/metadata/name").to_owned(), labels, taints };
    (!marks.labels.is_empty() || !marks.taints.is_empty()).then_some(marks)
}

/// Whether the label is set by users and not by the cluster.
fn is_user_label(label: &str) -> bool {
    let (domain, name) = label.split_once('/').unwrap_or(("", label));
    let is_below = |top: &str| domain == top || domain.strip_suffix(top).is_some_and(|rest| rest.ends_with('.'));
    match domain {
        "node-role.kubernetes.io" => !["control-plane", "etcd", "master"].contains(&name),
        "node-restriction.kubernetes.io" | "svccontroller.k3s.cattle.io" | "topology.kubernetes.io" => true,
        _ => !["cattle.io", "k3s.io", "k8s.io", "kubernetes.io"].into_iter().any(is_below),
    }
}

impl NodeMarks {
    /// A patch that adds the missing labels and taints.
    fn missing_patch(&self, node: &Node) -> Option<Value> {
        let known = node.metadata.labels.clone().unwrap_or_default();
        let labels: BTreeMap<_, _> = self.labels.iter().filter(|(key, _)| !known.contains_key(*key)).collect();
        let mut taints = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
        let is_new = |one: &&Taint| !taints.iter().any(|known| known.key == one.key && known.effect == one.effect);
        let more: Vec<Taint> = self.taints.iter().filter(is_new).cloned().collect();
        if more.is_empty() {
            return (!labels.is_empty()).then(|| json!({"metadata": {"labels": labels}}));
        }
        // The patch replaces the whole list, so guard it with the resourceVersion.
        taints.extend(more);
        let version = &node.metadata.resource_version;
        Some(json!({"metadata": {"labels": labels, "resourceVersion": version}, "spec": {"taints": taints}}))
    }
}

/// Updates the nodes that exist and returns the names of the others.
pub(super) async fn import(client: Client, all: Vec<NodeMarks>) -> anyhow::Result<Vec<String>> {
    let nodes: Api<Node> = Api::all(client);
    let mut absent = Vec::new();
    for marks in all {
        let place = || format!("put labels and taints on node {}", marks.name);
        let Some(node) = nodes.get_opt(&marks.name).await.with_context(place)? else {
            absent.push(marks.name);
            continue;
        };
        if let Some(patch) = marks.missing_patch(&node) {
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
    fn imports_only_user_labels_and_taints() {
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
        let patch = marks.missing_patch(&serde_json::from_value(known).unwrap()).unwrap();
        assert!(patch["metadata"]["labels"].get("disk").is_none(), "what is there stays: {patch}");
        assert_eq!(patch["spec"]["taints"].as_array().map(Vec::len), Some(2), "{patch}");
        let done = serde_json::from_value(k3s(&labels, &taints)).unwrap();
        assert_eq!(marks.missing_patch(&done), None);
    }

    #[test]
    fn skips_a_node_without_user_labels_or_taints() {
        assert_eq!(marks(&k3s(&json!({"kubernetes.io/os": "linux"}), &Value::Null)), None);
        assert_eq!(
            marks(&json!({"apiVersion": "longhorn.io/v1beta2", "kind": "Node", "metadata": {"labels": {"a": "b"}}})),
            None
        );
    }
}
