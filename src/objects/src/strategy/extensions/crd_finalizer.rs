//! CRD deletion: a finalizer holds the CRD until the cleanup controller has deleted its custom resources.

use serde_json::{Value, json};

/// The finalizer.
pub const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The condition that reports cleanup progress.
pub const TERMINATING: &str = "Terminating";

/// Marks a newly deleted CRD as terminating.
pub(super) fn begin(definition: &mut Value) {
    let since = definition["metadata"]["deletionTimestamp"].clone();
    let conditions = list(&mut definition["status"]["conditions"]);
    // On a repeated delete, cleanup may have finished already.
    if conditions.iter().any(|condition| condition["type"] == TERMINATING) {
        return;
    }
    conditions.push(json!({
        "type": TERMINATING,
        "status": "True",
        "lastTransitionTime": since,
        "reason": "InstanceDeletionPending",
        "message": "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon",
    }));
    let finalizers = list(&mut definition["metadata"]["finalizers"]);
    if !finalizers.iter().any(|finalizer| finalizer == CLEANUP) {
        finalizers.push(CLEANUP.into());
    }
}

fn list(value: &mut Value) -> &mut Vec<Value> {
    if !value.is_array() {
        *value = json!([]);
    }
    match value {
        Value::Array(items) => items,
        _ => unreachable!("made a list just above"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::{
        deletion::{DeleteOptions, Deletion, before_delete, is_finished},
        strategy_for,
    };

    #[test]
    fn adds_cleanup_finalizer_only_once() {
        let strategy = strategy_for("apiextensions.k8s.io", "v1", "CustomResourceDefinition").unwrap();
        let delete = |definition: &Value| {
            let now = "2026-01-02T03:04:05Z".parse().unwrap();
            before_delete(strategy, definition, &DeleteOptions::default(), now).unwrap()
        };
        let Deletion::Mark(mut marked) = delete(&json!({"metadata": {"name": "as.g.h"}, "spec": {}})) else { panic!() };
        assert_eq!(marked["metadata"]["finalizers"], json!([CLEANUP]));
        assert_eq!(marked["status"]["conditions"][0]["lastTransitionTime"], "2026-01-02T03:04:05Z");
        assert!(delete(&marked) == Deletion::Unchanged && !is_finished(strategy, &marked));
        marked["metadata"]["finalizers"] = json!(["somebody/else"]);
        assert_eq!(delete(&marked), Deletion::Unchanged, "its objects are gone");
        marked["metadata"]["finalizers"] = json!([]);
        assert!(is_finished(strategy, &marked));
    }
}
