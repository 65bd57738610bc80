//! What custom resources call their finalizers is their own affair; a name that another controller may have chosen as well is
//! worth a warning, in upstream's words.

use std::collections::BTreeSet;

use serde_json::Value;

use super::Review;
use crate::plain::encoded::finalizers;

/// Known without a domain.
const STANDARD: [&str; 2] = ["foregroundDeletion", "orphan"];

/// Warns of new finalizers of a custom resource.
pub(super) fn warn(review: &mut Review<'_>, object: &Value) {
    if review.place.resource.kind.custom && review.place.subresource.is_empty() {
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
    fn a_new_name_without_a_domain_is_warned_of_once() {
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
