//! Reads and edits Kubernetes objects of any kind, for a migration or a restore.

use serde_json::Value;

pub(crate) fn is_deleted(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// The group and kind of an object.
pub(crate) fn group_kind(object: &Value) -> (String, String) {
    let group = text(object, "/apiVersion").split_once('/').map_or("", |(group, _)| group);
    (group.to_owned(), text(object, "/kind").to_owned())
}

/// The group and kind that an object defines, if it is a CRD.
pub(crate) fn defined_kind(object: &Value) -> Option<(String, String)> {
    (object["kind"] == "CustomResourceDefinition")
        .then(|| (text(object, "/spec/group").to_owned(), text(object, "/spec/names/kind").to_owned()))
}

pub(crate) fn text<'o>(object: &'o Value, path: &str) -> &'o str {
    object.pointer(path).and_then(Value::as_str).unwrap_or_default()
}

/// Returns `namespace/name`, or only the name for a cluster-scoped object.
pub(crate) fn qualified_name(object: &Value) -> String {
    let (namespace, name) = (text(object, "/metadata/namespace"), text(object, "/metadata/name"));
    if namespace.is_empty() { name.to_owned() } else { format!("{namespace}/{name}") }
}

pub(crate) fn metadata_entry<'o>(object: &'o Value, of: &str, name: &str) -> &'o str {
    object["metadata"][of].get(name).and_then(Value::as_str).unwrap_or_default()
}

pub(crate) fn owners(object: &Value) -> impl Iterator<Item = &Value> {
    object["metadata"]["ownerReferences"].as_array().into_iter().flatten()
}

pub(crate) fn is_finished_job(job: &Value) -> bool {
    let mut conditions = job["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|one| (one["type"] == "Complete" || one["type"] == "Failed") && one["status"] == "True")
}

/// Removes the fields that the API server or a controller sets, and that a new object must not have.
pub(crate) fn remove_server_fields(object: &mut Value) {
    remove(object, "", &["status"]);
    remove(object, "/metadata", &SERVER_SET_FIELDS);
    let (group, kind) = group_kind(object);
    match (group.as_str(), kind.as_str()) {
        ("", "Namespace") => remove(object, "/spec", &["finalizers"]),
        ("", "PersistentVolume") => remove(object, "/spec/claimRef", &["uid", "resourceVersion"]),
        ("", "PersistentVolumeClaim") => {
            let notes = ["pv.kubernetes.io/bind-completed", "pv.kubernetes.io/bound-by-controller"];
            remove(object, "/metadata/annotations", &notes);
        }
        // Admission sets the priority from the PriorityClass, and rejects another value.
        ("", "Pod") => remove(object, "/spec", &["ephemeralContainers", "priority", "preemptionPolicy"]),
        ("batch", "Job") if object["spec"]["manualSelector"] != true => {
            remove(object, "/spec", &["selector"]);
            let labels = ["controller-uid", "batch.kubernetes.io/controller-uid"];
            remove(object, "/metadata/labels", &labels);
            remove(object, "/spec/template/metadata/labels", &labels);
        }
        _ => {}
    }
}

const SERVER_SET_FIELDS: [&str; 6] =
    ["creationTimestamp", "deletionGracePeriodSeconds", "generation", "resourceVersion", "selfLink", "uid"];

pub(crate) fn remove(object: &mut Value, path: &str, names: &[&str]) {
    if let Some(members) = object.pointer_mut(path).and_then(Value::as_object_mut) {
        names.iter().for_each(|name| drop(members.remove(*name)));
    }
}
