//! Warns, with upstream's message, about finalizer names on custom resources that are not domain-qualified. They are
//! allowed, but may collide with another controller's.

use std::collections::BTreeSet;

use serde_json::Value;

use super::AdmissionContext;
use crate::support::encoded::finalizers;

/// Standard finalizers that have no domain.
const STANDARD: [&str; 2] = ["foregroundDeletion", "orphan"];

/// Warns about new unqualified finalizers on a custom resource.
pub(super) fn warn(review: &mut AdmissionContext<'_>, object: &Value) {
    if review.scope.resource.kind.custom && review.scope.subresource.is_empty() {
        review.warnings.extend(warnings(object, review.old));
    }
}

fn warnings(object: &Value, old: Option<&Value>) -> Vec<String> {
    let known: BTreeSet<&str> = old.into_iter().flat_map(finalizers).collect();
    let is_doubtful = |name: &&str| !name.contains('/') && !STANDARD.contains(name) && !known.contains(name);
    let doubtful: BTreeSet<&str> = finalizers(object).filter(is_doubtful).collect();
    let text = |name: &str| {
        format!(
            "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name including a path (/) to avoid accidental \
             conflicts with other finalizer writers"
        )
    };
    doubtful.into_iter().map(text).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn warns_once_about_new_unqualified_finalizer() {
        let object = |names: &[&str]| json!({"metadata": {"finalizers": names}});
        let fine = object(&["example.com/mine", "orphan"]);
        assert!(warnings(&fine, None).is_empty());
        let doubtful = object(&["mine.example.com", "example.com/mine"]);
        let told = warnings(&doubtful, Some(&fine));
        assert!(
            told.len() == 1 && told[0].starts_with("metadata.finalizers: \"mine.example.com\": prefer"),
            "{told:?}"
        );
        assert!(warnings(&doubtful, Some(&doubtful)).is_empty());
    }
}
