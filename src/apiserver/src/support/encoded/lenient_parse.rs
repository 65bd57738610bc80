//! Parses stored objects leniently. Older versions stored objects that are too deep for the parser. Such an object is
//! parsed without its unreadable members, so that it can still be listed, selected and deleted.

use objects::{
    json_text::Members,
    status::{Reason, Status},
};
use serde_json::{Map, Value};

use super::metadata_mut;

/// Losing this member is harmless, because it is rebuilt.
const MANAGED_FIELDS: &str = "metadata.managedFields";
/// How many levels are parsed member by member to salvage what is readable.
const SALVAGE_DEPTH: usize = 2;

/// Parses a stored object; its revision becomes `metadata.resourceVersion`.
pub(crate) fn decode(stored: &[u8], revision: u64) -> Result<Value, Status> {
    parse(stored).map(|object| with_revision(object, revision)).map_err(Status::internal)
}

/// Like [`decode`], for an object that will be written back. Fails if unreadable members would be lost.
pub(crate) fn decode_for_update(stored: &[u8], revision: u64) -> Result<Value, Status> {
    let (object, missing) = parse_in_part(stored).map_err(Status::internal)?;
    match missing.iter().find(|path| *path != MANAGED_FIELDS) {
        None => Ok(with_revision(object, revision)),
        Some(path) => {
            let text = format!("{path} is nested too deeply to be read, so the object can only be deleted");
            Err(Status::custom(422, Reason::Invalid, text))
        }
    }
}

/// Parses a stored object, skipping members that are too deep.
fn parse(stored: &[u8]) -> serde_json::Result<Value> {
    parse_in_part(stored).map(|(object, _)| object)
}

/// Sets `metadata.resourceVersion`.
pub(crate) fn with_revision(mut object: Value, revision: u64) -> Value {
    metadata_mut(&mut object).insert("resourceVersion".into(), revision.to_string().into());
    object
}

/// The object and the paths of the skipped members.
fn parse_in_part(stored: &[u8]) -> serde_json::Result<(Value, Vec<String>)> {
    serde_json::from_slice(stored).map(|object| (object, Vec::new())).or_else(|error| {
        let mut missing = Vec::new();
        match parse_members(stored, "", SALVAGE_DEPTH, &mut missing) {
            Some(object) => Ok((object, missing)),
            None => Err(error),
        }
    })
}

/// Reads an object member by member.
fn parse_members(text: &[u8], path: &str, depth: usize, missing: &mut Vec<String>) -> Option<Value> {
    if depth == 0 {
        return None;
    }
    let mut read = Map::new();
    for (name, text) in Members::parse(text).ok()?.0 {
        let name = name.into_owned();
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        let whole = serde_json::from_slice(text).ok();
        match whole.or_else(|| parse_members(text, &path, depth - 1, missing)) {
            Some(value) => drop(read.insert(name, value)),
            None => missing.push(path),
        }
    }
    Some(Value::Object(read))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// An object that contains a value too deep to parse.
    fn stored(around: &str) -> Vec<u8> {
        around.replace("DEEP", &["[".repeat(1000), "]".repeat(1000)].concat()).into_bytes()
    }

    #[test]
    fn skips_members_that_are_too_deep() {
        let text = stored(r#"{"kind":"K","metadata":{"name":"a","managedFields":DEEP},"spec":{"a":{"b":DEEP},"c":1}}"#);
        let wanted = json!({"kind": "K", "metadata": {"name": "a", "resourceVersion": "7"}, "spec": {"c": 1}});
        assert_eq!(decode(&text, 7).unwrap(), wanted);
        let refused = decode_for_update(&text, 7).unwrap_err();
        assert_eq!((refused.code(), refused.message().starts_with("spec.a is nested too deeply")), (422, true));
    }

    #[test]
    fn unreadable_managed_fields_do_not_block_updates() {
        let text = stored(r#"{"metadata":{"managedFields":DEEP},"spec":{}}"#);
        assert_eq!(decode_for_update(&text, 7).unwrap(), json!({"metadata": {"resourceVersion": "7"}, "spec": {}}));
    }

    #[test]
    fn invalid_json_is_an_error() {
        assert!(decode(br#"{"metadata":{"name":"a"},"spec":}"#, 7).is_err());
    }
}
