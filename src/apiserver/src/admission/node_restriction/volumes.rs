//! Restricts a node's writes to the local volumes and snapshots that it stores ([`objects::local_volumes`]). It may
//! report that a volume is provisioned, a snapshot's status, and that the data of either is deleted. The node of a
//! replica may make the changes to the replication record that [`Replication::allows`].

use objects::local_volumes::{FINALIZER, NODE, SIZE};
use objects::replicated_volumes::{RECORD, Replication};
use serde_json::Value;

use super::super::{AdmissionContext, AdmissionOperation};

/// The reason to deny the write, if any. The authorizer has checked that the object belongs to the node.
pub(super) fn denial_reason(review: &AdmissionContext<'_>, node: &str, object: Option<&Value>) -> Option<String> {
    let (AdmissionOperation::Update, Some(new), Some(old)) = (review.operation, object, review.old) else {
        return Some(format!("node {node:?} can only update local volumes and snapshots"));
    };
    if review.scope.subresource == "status" {
        let unchanged = ["metadata", "spec"]
            .iter()
            .all(|part| protected_fields(new, false).get(part) == protected_fields(old, false).get(part));
        return (!unchanged)
            .then(|| format!("node {node:?} can only change the snapshot's status through the status subresource"));
    }
    let [old_record, new_record] = [old, new].map(|object| &object["metadata"]["annotations"][RECORD]);
    if old_record != new_record || old["metadata"]["labels"][NODE] != node {
        return (!is_record_update(node, old, new))
            .then(|| format!("node {node:?} can only make a valid change to the annotation {RECORD}"));
    }
    let is_deleting = old.pointer("/metadata/deletionTimestamp").is_some_and(|time| !time.is_null());
    let allowed = protected_fields(new, is_deleting) == protected_fields(old, is_deleting);
    (!allowed).then(|| {
        format!(
            "node {node:?} can only report the volume's size, or remove its finalizer once the object is being \
             deleted"
        )
    })
}

fn is_record_update(node: &str, old: &Value, new: &Value) -> bool {
    let split = |object: &Value| {
        let mut rest = protected_fields(object, false);
        let record = rest.pointer_mut("/metadata/annotations")?.as_object_mut()?.remove(RECORD)?;
        Some((Replication::parse(record.as_str()?)?, (rest, object["metadata"]["annotations"][SIZE].clone())))
    };
    split(old).zip(split(new)).is_some_and(|(old, new)| old.1 == new.1 && old.0.allows(node, &new.0))
}

/// The object without the fields that the node may write.
fn protected_fields(object: &Value, is_deleting: bool) -> Value {
    let mut rest = object.clone();
    let Some(metadata) = rest.get_mut("metadata").and_then(Value::as_object_mut) else { return rest };
    for noted in ["resourceVersion", "managedFields", "generation"] {
        metadata.remove(noted);
    }
    if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
        annotations.remove(SIZE);
    }
    if let Some(finalizers) = metadata.get_mut("finalizers").and_then(Value::as_array_mut).filter(|_| is_deleting) {
        finalizers.retain(|finalizer| finalizer != FINALIZER);
    }
    metadata.retain(|_, value| {
        let empty =
            value.as_array().is_some_and(Vec::is_empty) || value.as_object().is_some_and(serde_json::Map::is_empty);
        !(empty || value.is_null())
    });
    rest
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn finalizer_can_be_removed_only_during_deletion() {
        let held = json!({"metadata": {"finalizers": [FINALIZER, "a/b"]}, "spec": {"x": 1}});
        let freed = json!({"metadata": {"finalizers": ["a/b"], "resourceVersion": "7"}, "spec": {"x": 1}});
        assert_ne!(protected_fields(&held, false), protected_fields(&freed, false));
        assert_eq!(protected_fields(&held, true), protected_fields(&freed, true));
    }

    #[test]
    fn node_can_change_only_the_volume_size() {
        let bare = json!({"metadata": {"name": "v"}, "spec": {"x": 1}});
        let sized = json!({"metadata": {"name": "v", "annotations": {SIZE: "1Gi"}}, "spec": {"x": 1}});
        let moved = json!({"metadata": {"name": "v"}, "spec": {"x": 2}});
        assert_eq!(protected_fields(&bare, false), protected_fields(&sized, false));
        assert_ne!(protected_fields(&bare, false), protected_fields(&moved, false));
    }
}
