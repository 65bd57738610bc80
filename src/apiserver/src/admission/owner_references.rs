//! Removes duplicate owner references and warns the client, as upstream does. Server-side apply could not tell
//! duplicates apart.

use std::collections::HashSet;

use serde_json::{Map, Value};

const FIX: &str = "API server dedups owner references in 1.20+, and may reject such requests as early as 1.24; please fix your requests";

/// Where the duplicates were found: in the client's object, or after a patch or mutating admission.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DuplicateSource {
    Request,
    Mutation,
}

/// Removes duplicate owner references.
pub(crate) fn remove_duplicates(metadata: &mut Map<String, Value>, found: DuplicateSource, warnings: &mut Vec<String>) {
    let references = metadata.get_mut("ownerReferences").and_then(Value::as_array_mut);
    let Some(references) = references.filter(|references| references.len() > 1) else { return };
    let (mut seen, mut repeated) = (HashSet::new(), Vec::new());
    references.retain(|reference| {
        let is_new = seen.insert(reference.to_string());
        if !is_new {
            repeated.push(reference["uid"].as_str().unwrap_or_default().to_owned());
        }
        is_new
    });
    if !repeated.is_empty() {
        let when = if found == DuplicateSource::Mutation { " after mutating admission happens" } else { "" };
        let uids = repeated.join(", ");
        warnings.push(format!(
            ".metadata.ownerReferences contains duplicate entries{when}; {FIX}; duplicate UID(s) observed: {uids}"
        ));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn removes_duplicate_owner_references() {
        let owner = |uid: &str, name: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "name": name, "uid": uid});
        let (a, b, other) = (owner("1", "a"), owner("2", "b"), owner("1", "other"));
        let mut metadata = Map::from_iter([("ownerReferences".to_owned(), json!([a, b, a, other, a]))]);
        let mut warnings = Vec::new();
        remove_duplicates(&mut metadata, DuplicateSource::Request, &mut warnings);
        assert_eq!(metadata["ownerReferences"], json!([a, b, other]));
        assert!(warnings[0].starts_with(".metadata.ownerReferences contains duplicate entries; "), "{warnings:?}");
        assert!(warnings[0].ends_with("duplicate UID(s) observed: 1, 1"), "{warnings:?}");
        remove_duplicates(&mut metadata, DuplicateSource::Mutation, &mut warnings);
        assert_eq!(warnings.len(), 1);
    }
}
