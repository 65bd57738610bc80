//! `pods/binding` and the Binding kind, with which the scheduler assigns a pod to a node.

use std::collections::BTreeMap;

use http::Response;
use objects::{
    field::{Errors, Path},
    pods::immutable_annotation,
    status::{Qualified, Status},
    strategy::{Part, deletion::rfc3339},
    validation::labels,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    admission::{pod_topology_labels, webhooks},
    state::request_scope::{RequestScope, WriteOptions},
    support::{
        body::Body,
        encoded::{child_mut, is_terminating, meta_str, metadata_mut},
    },
    verbs::{
        request_context::RequestContext,
        respond,
        rest::{
            body,
            update::{self, UpdateMode, UpdateParams},
        },
    },
};

type StringMap = BTreeMap<String, String>;

/// Serves the POST of a Binding, to the pod's subresource or to `bindings`.
pub(crate) async fn create(call: &mut RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let options = WriteOptions::from_request(call)?;
    let Some(mut binding) = body::optional_value(call, "Binding").await? else {
        return Err(Status::bad_request("a Binding is required"));
    };
    webhooks::admit_body(call.requester(), scope, options.dry_run, &mut binding).await?;
    let target = |name: &str| binding.pointer(&format!("/target/{name}")).and_then(Value::as_str).unwrap_or_default();
    let node = target("name").to_owned();
    if !matches!(target("kind"), "" | "Node") || node.is_empty() {
        return Err(Status::bad_request("the target of a Binding must be a Node with a name"));
    }
    let named = meta_str(&binding, "name").to_owned();
    let name = if scope.subresource.is_empty() { named.as_str() } else { scope.name };
    if !named.is_empty() && named != name {
        return Err(Status::bad_request(format!(
            "the name of the object ({named}) does not match the name on the URL ({name})"
        )));
    }
    let pods = call.api.registry.load().find("v1", "pods").cloned().ok_or_else(Status::unknown_path)?;
    let pod = RequestScope { resource: pods, namespace: scope.namespace, name, subresource: "binding" };
    let (api, user) = (call.api.clone(), call.user.clone());
    let change = UpdateParams { api: &api, user: &user, part: Part::Main, options: &options, mode: UpdateMode::Direct };
    // The binding's own labels take precedence.
    let mut labels = pod_topology_labels::node_labels(&api, &node)?;
    labels.extend(string_map(&binding, "labels")?);
    let annotations = string_map(&binding, "annotations")?;
    let next = |old: &Value| -> Result<Value, Status> {
        let mut bound = bind(&pod, old, &binding, &node)?;
        merge_metadata(&mut bound, &labels, &annotations)?;
        Ok(bound)
    };
    update::apply(&change, &pod, &mut call.warnings, next).await?;
    let status = serde_json::to_value(Status::success(201)).map_err(Status::internal)?;
    respond::value(call, 201, status)
}

/// Returns the Binding's labels or annotations.
fn string_map(binding: &Value, name: &str) -> Result<StringMap, Status> {
    let given = binding["metadata"].get(name).filter(|given| !given.is_null());
    given.map_or_else(|| Ok(StringMap::new()), StringMap::deserialize).map_err(|error| {
        let why = format!("Binding in version \"v1\" cannot be handled as a Binding: metadata.{name}: {error}");
        Status::bad_request(why)
    })
}

/// Merges a binding's labels and annotations into its pod, as upstream does, if the result is valid.
fn merge_metadata(pod: &mut Value, labels: &StringMap, annotations: &StringMap) -> Result<(), Status> {
    let (mut errors, metadata) = (Errors::default(), Path::root("metadata"));
    labels::labels(&mut errors, &metadata.child("labels"), Some(labels));
    if !annotations.is_empty() {
        check_annotations(&mut errors, &metadata.child("annotations"), annotations, string_map(pod, "annotations")?);
    }
    if !errors.is_empty() {
        return Err(Status::invalid(Qualified::new("", "Binding"), "", errors.as_slice()));
    }
    for (name, given) in [("labels", labels), ("annotations", annotations)] {
        if !given.is_empty() {
            let given = given.iter().map(|(key, value)| (key.clone(), Value::from(value.as_str())));
            child_mut(&mut pod["metadata"], name).extend(given);
        }
    }
    Ok(())
}

/// Validates the annotations together with the pod's existing ones.
fn check_annotations(errors: &mut Errors, path: &Path<'_>, given: &StringMap, mut all: StringMap) {
    for (key, value) in given {
        let before = all.insert(key.clone(), value.clone());
        let Some(what) = immutable_annotation(key).filter(|_| before.as_ref() != Some(value)) else { continue };
        let verb = if before.is_some() { "remove or update" } else { "add" };
        errors.forbidden(&path.key(key), &format!("may not {verb} {what}"));
    }
    labels::annotations(errors, path, Some(&all));
}

/// The pod with its node name and the PodScheduled condition.
fn bind(scope: &RequestScope<'_>, old: &Value, binding: &Value, node: &str) -> Result<Value, Status> {
    let conflict = |why: String| Status::conflict(scope.resource.qualified(), scope.name, &why);
    let uid = meta_str(binding, "uid");
    if !uid.is_empty() && uid != meta_str(old, "uid") {
        return Err(conflict(format!(
            "Precondition failed: UID in precondition: {uid}, UID in object meta: {}",
            meta_str(old, "uid")
        )));
    }
    let version = meta_str(binding, "resourceVersion");
    if !version.is_empty() && version != meta_str(old, "resourceVersion") {
        return Err(conflict(format!(
            "Precondition failed: ResourceVersion in precondition: {version}, ResourceVersion in object meta: {}",
            meta_str(old, "resourceVersion")
        )));
    }
    let bound = old.pointer("/spec/nodeName").and_then(Value::as_str).unwrap_or_default();
    if is_terminating(old) {
        return Err(conflict(format!("pod {} is being deleted, cannot be assigned to a host", scope.name)));
    }
    if !bound.is_empty() {
        return Err(conflict(format!("pod {} is already assigned to node \"{bound}\"", scope.name)));
    }
    if old.pointer("/spec/schedulingGates").and_then(Value::as_array).is_some_and(|gates| !gates.is_empty()) {
        return Err(conflict(format!("pod {} has non-empty .spec.schedulingGates", scope.name)));
    }
    let mut pod = old.clone();
    child_mut(&mut pod, "spec").insert("nodeName".into(), node.into());
    let now = rfc3339(jiff::Timestamp::now());
    let mut condition =
        json!({"type": "PodScheduled", "status": "True", "lastProbeTime": null, "lastTransitionTime": now});
    if let Some(generation) = old.pointer("/metadata/generation") {
        condition["observedGeneration"] = generation.clone();
    }
    let conditions = child_mut(&mut pod, "status").entry("conditions").or_insert_with(|| json!([]));
    if let Some(list) = conditions.as_array_mut() {
        list.retain(|condition| condition["type"] != "PodScheduled");
        list.push(condition);
    }
    // The nomination from preemption is no longer needed.
    child_mut(&mut pod, "status").remove("nominatedNodeName");
    metadata_mut(&mut pod).remove("resourceVersion");
    Ok(pod)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binding_clears_the_nominated_node() {
        let registry = crate::persistence::registry::Registry::built_in();
        let resource = registry.load().find("v1", "pods").cloned().unwrap();
        let scope = RequestScope { resource, namespace: "d", name: "p", subresource: "binding" };
        let meta = json!({"name": "p", "uid": "u", "generation": 2, "labels": {"app": "web"}});
        let old = json!({"metadata": meta, "status": {"phase": "Pending", "nominatedNodeName": "n"}});
        let pod = bind(&scope, &old, &json!({"metadata": {"uid": "u"}}), "n").unwrap();
        assert_eq!(pod["spec"]["nodeName"], "n");
        assert!(pod["status"].get("nominatedNodeName").is_none());
        let condition = &pod["status"]["conditions"][0];
        assert_eq!((&condition["type"], &condition["observedGeneration"]), (&json!("PodScheduled"), &json!(2)));
        assert!(bind(&scope, &pod, &json!({}), "other").is_err());
        assert_eq!(bind(&scope, &old, &json!({"metadata": {"resourceVersion": "7"}}), "n").unwrap_err().code(), 409);
    }

    #[test]
    fn validates_labels_and_annotations_from_the_binding() {
        let pod = json!({"metadata": {"labels": {"app": "web", "tier": "a"}, "annotations": {"a": "b"}}});
        let dressed = |metadata: Value| {
            let (binding, mut pod) = (json!({ "metadata": metadata }), pod.clone());
            let given =
                string_map(&binding, "labels").and_then(|labels| Ok((labels, string_map(&binding, "annotations")?)));
            given
                .and_then(|(labels, annotations)| merge_metadata(&mut pod, &labels, &annotations))
                .map(|()| pod["metadata"].take())
        };
        let expected = json!({"labels": {"app": "other", "tier": "a"}, "annotations": {"a": "b", "c": "d"}});
        assert_eq!(dressed(json!({"labels": {"app": "other"}, "annotations": {"c": "d"}})).unwrap(), expected);
        let refused = |metadata: Value| dressed(metadata).unwrap_err().code();
        assert_eq!(refused(json!({"labels": {"app": 7}})), 400);
        assert_eq!(refused(json!({"labels": {"app": "no label"}})), 422);
        assert_eq!(refused(json!({"annotations": {"no key": "x"}})), 422);
        assert_eq!(refused(json!({"annotations": { objects::pods::MIRROR: "x" }})), 422);
        assert_eq!(refused(json!({"annotations": {"a": "x".repeat(256 << 10)}})), 422);
    }
}
