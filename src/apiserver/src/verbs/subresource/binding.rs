//! `pods/binding` and the Binding kind: the scheduler puts a pod on a node.

use std::collections::BTreeMap;

use http::Response;
use objects::{
    field::{Errors, Path},
    pods::lasting_annotation,
    status::{Qualified, Status},
    strategy::{Part, deletion::rfc3339},
    validation::labels,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    admission::{topology, webhooks},
    plain::{
        body::Body,
        encoded::{child_mut, is_terminating, meta_str, metadata_mut},
    },
    state::place::{Place, WriteOptions},
    verbs::{
        call::Call,
        respond,
        rest::{
            body,
            update::{self, Change, Mode},
        },
    },
};

type Texts = BTreeMap<String, String>;

/// Answers the POST of a Binding, on the pod's subresource or on `bindings`.
pub(crate) async fn create(call: &mut Call, place: &Place<'_>) -> Result<Response<Body>, Status> {
    let options = WriteOptions::of(call)?;
    let Some(mut binding) = body::optional_value(call, "Binding").await? else {
        return Err(Status::bad_request("a Binding is required"));
    };
    webhooks::posted(call.asker(), place, options.dry_run, &mut binding).await?;
    let target = |name: &str| binding.pointer(&format!("/target/{name}")).and_then(Value::as_str).unwrap_or_default();
    let node = target("name").to_owned();
    if !matches!(target("kind"), "" | "Node") || node.is_empty() {
        return Err(Status::bad_request("the target of a Binding must be a Node with a name"));
    }
    let named = meta_str(&binding, "name").to_owned();
    let name = if place.subresource.is_empty() { named.as_str() } else { place.name };
    if !named.is_empty() && named != name {
        return Err(Status::bad_request(format!(
            "the name of the object ({named}) does not match the name on the URL ({name})"
        )));
    }
    let pods = call.api.registry.load().find("v1", "pods").cloned().ok_or_else(Status::unknown_path)?;
    let pod = Place { resource: pods, namespace: place.namespace, name, subresource: "binding" };
    let (api, user) = (call.api.clone(), call.user.clone());
    let change = Change { api: &api, user: &user, part: Part::Main, options: &options, mode: Mode::Direct };
    // What the binding says itself counts.
    let mut labels = topology::of_node(&api, &node)?;
    labels.extend(texts(&binding, "labels")?);
    let annotations = texts(&binding, "annotations")?;
    let next = |old: &Value| -> Result<Value, Status> {
        let mut bound = bind(&pod, old, &binding, &node)?;
        dress(&mut bound, &labels, &annotations)?;
        Ok(bound)
    };
    update::apply(&change, &pod, &mut call.warnings, next).await?;
    let status = serde_json::to_value(Status::success(201)).map_err(Status::internal)?;
    respond::value(call, 201, &status)
}

/// The labels or annotations of a binding.
fn texts(binding: &Value, name: &str) -> Result<Texts, Status> {
    let given = binding["metadata"].get(name).filter(|given| !given.is_null());
    given.map_or_else(|| Ok(Texts::new()), Texts::deserialize).map_err(|error| {
        let why = format!("Binding in version \"v1\" cannot be handled as a Binding: metadata.{name}: {error}");
        Status::bad_request(why)
    })
}

/// Lays the labels and annotations of a binding over those of its pod, as upstream does, if a pod may have what comes of it.
fn dress(pod: &mut Value, labels: &Texts, annotations: &Texts) -> Result<(), Status> {
    let (mut errors, metadata) = (Errors::default(), Path::root("metadata"));
    labels::labels(&mut errors, &metadata.child("labels"), Some(labels));
    if !annotations.is_empty() {
        check_annotations(&mut errors, &metadata.child("annotations"), annotations, texts(pod, "annotations")?);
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

/// Checks annotations together with those that the pod has.
fn check_annotations(errors: &mut Errors, path: &Path<'_>, given: &Texts, mut all: Texts) {
    for (key, value) in given {
        let before = all.insert(key.clone(), value.clone());
        let Some(what) = lasting_annotation(key).filter(|_| before.as_ref() != Some(value)) else { continue };
        let verb = if before.is_some() { "remove or update" } else { "add" };
        errors.forbidden(&path.key(key), &format!("may not {verb} {what}"));
    }
    labels::annotations(errors, path, Some(&all));
}

/// The pod on its node, with the condition that says so.
fn bind(place: &Place<'_>, old: &Value, binding: &Value, node: &str) -> Result<Value, Status> {
    let conflict = |why: String| Status::conflict(place.resource.qualified(), place.name, &why);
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
        return Err(conflict(format!("pod {} is being deleted, cannot be assigned to a host", place.name)));
    }
    if !bound.is_empty() {
        return Err(conflict(format!("pod {} is already assigned to node \"{bound}\"", place.name)));
    }
    if old.pointer("/spec/schedulingGates").and_then(Value::as_array).is_some_and(|gates| !gates.is_empty()) {
        return Err(conflict(format!("pod {} has non-empty .spec.schedulingGates", place.name)));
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
    // The room that preemption made has been taken.
    child_mut(&mut pod, "status").remove("nominatedNodeName");
    metadata_mut(&mut pod).remove("resourceVersion");
    Ok(pod)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_pod_waits_for_no_room_any_more() {
        let registry = crate::stored::registry::Registry::built_in();
        let resource = registry.load().find("v1", "pods").cloned().unwrap();
        let place = Place { resource, namespace: "d", name: "p", subresource: "binding" };
        let meta = json!({"name": "p", "uid": "u", "generation": 2, "labels": {"app": "web"}});
        let old = json!({"metadata": meta, "status": {"phase": "Pending", "nominatedNodeName": "n"}});
        let pod = bind(&place, &old, &json!({"metadata": {"uid": "u"}}), "n").unwrap();
        assert_eq!(pod["spec"]["nodeName"], "n");
        assert!(pod["status"].get("nominatedNodeName").is_none());
        let condition = &pod["status"]["conditions"][0];
        assert_eq!((&condition["type"], &condition["observedGeneration"]), (&json!("PodScheduled"), &json!(2)));
        assert!(bind(&place, &pod, &json!({}), "other").is_err());
        assert_eq!(bind(&place, &old, &json!({"metadata": {"resourceVersion": "7"}}), "n").unwrap_err().code(), 409);
    }

    #[test]
    fn what_a_binding_says_of_its_pod_is_what_a_pod_may_have() {
        let pod = json!({"metadata": {"labels": {"app": "web", "tier": "a"}, "annotations": {"a": "b"}}});
        let dressed = |metadata: Value| {
            let (binding, mut pod) = (json!({ "metadata": metadata }), pod.clone());
            let given = texts(&binding, "labels").and_then(|labels| Ok((labels, texts(&binding, "annotations")?)));
            given
                .and_then(|(labels, annotations)| dress(&mut pod, &labels, &annotations))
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
