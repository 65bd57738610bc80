//! Upstream's rules for mirror pods, which represent a node's static pods. A mirror pod must be bound to and owned by
//! the node. It must not reference other objects, because a node may read whatever its pods use.

use k8s_openapi::api::core::v1::{Node, Pod};
use objects::{
    pods, references,
    status::{Qualified, Status},
};
use serde_json::Value;

use super::AdmissionContext;

/// The reason to deny the node's creation of this pod, if any.
pub(super) fn denial_reason(
    review: &AdmissionContext<'_>,
    node: &str,
    object: &Value,
) -> Result<Option<String>, Status> {
    let pod = review.pod(object)?;
    if let Some(why) = mirror_pod_problem(&pod, node) {
        return Ok(Some(why));
    }
    let Some(entry) = review.api.watch_cache.kind("nodes")?.get(node) else {
        return Err(Status::not_found(Qualified::new("", "nodes"), node));
    };
    let known = entry.typed::<Node>()?.metadata.uid.unwrap_or_default();
    let owner = pod.metadata.owner_references.iter().flatten().next();
    let named = owner.map(|owner| owner.uid.as_str()).unwrap_or_default();
    if named != known {
        return Ok(Some(format!("node {node} UID mismatch: expected {named} got {known}")));
    }
    let reference = references::api_object_reference(&pod);
    Ok(reference.map(|resource| format!("node {node:?} can not create pods that reference {resource}")))
}

/// The checks that need only the pod and the node name.
fn mirror_pod_problem(pod: &Pod, node: &str) -> Option<String> {
    if !pods::is_mirror(pod) {
        let mark = pods::MIRROR;
        return Some(format!("pod does not have {mark:?} annotation, node {node:?} can only create mirror pods"));
    }
    let only = |what: &str| Some(format!("node {node:?} can only create pods with {what}"));
    if pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) != Some(node) {
        return only("spec.nodeName set to itself");
    }
    match pod.metadata.owner_references.as_deref().unwrap_or_default() {
        [] => only("an owner reference set to itself"),
        [owner] if (owner.api_version.as_str(), owner.kind.as_str(), owner.name.as_str()) != ("v1", "Node", node) => {
            only("an owner reference set to itself")
        }
        [owner] if owner.controller != Some(true) => only("a controller owner reference set to itself"),
        [owner] if owner.block_owner_deletion == Some(true) => {
            Some(format!("node {node:?} must not set blockOwnerDeletion on an owner reference"))
        }
        [_] => None,
        _ => only("a single owner reference set to itself"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn mirror_pod_must_be_annotated_and_owned_by_its_node() {
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u", "controller": true});
        let fault = |place: &str, value: Value| {
            let mut pod = json!({"metadata": {"name": "p-n", "annotations": {"kubernetes.io/config.mirror": "x"},
                "ownerReferences": [owner]}, "spec": {"nodeName": "n", "containers": []}});
            if let Some(found) = pod.pointer_mut(place) {
                *found = value;
            }
            mirror_pod_problem(&serde_json::from_value(pod).unwrap(), "n")
        };
        assert_eq!(fault("/none", Value::Null), None);
        for (place, value, why) in [
            ("/metadata/annotations", json!({}), "can only create mirror pods"),
            ("/spec/nodeName", json!("m"), "can only create pods with spec.nodeName set to itself"),
            ("/metadata/ownerReferences", json!([]), "with an owner reference set to itself"),
            ("/metadata/ownerReferences", json!([owner, owner]), "with a single owner reference set to itself"),
            ("/metadata/ownerReferences/0/name", json!("m"), "with an owner reference set to itself"),
            ("/metadata/ownerReferences/0/controller", json!(false), "with a controller owner reference set to itself"),
        ] {
            assert!(fault(place, value).is_some_and(|told| told.ends_with(why)), "{place}: {why}");
        }
    }
}
