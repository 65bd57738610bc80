//! The storage encoding of objects, and its conversion to the wire format without parsing.
//!
//! Stored JSON always begins with `{"apiVersion":…,"kind":…,"metadata":{` and has no resourceVersion. That is the
//! store's mod revision, which is spliced in after `"metadata":{` when the object is sent. The header is rewritten for
//! the requested version, so versions with the same schema need no conversion.

mod depth_limit;
mod lenient_parse;

use bytes::Bytes;
use objects::{
    json_text::Members,
    nesting::{self, MAX_LEVELS},
    status::Status,
};
use serde_json::{Map, Value};

pub(crate) use self::lenient_parse::{decode, decode_for_update, with_revision};

const METADATA: &[u8] = b"\"metadata\":{";
/// Most objects fit into a buffer of this size.
const INITIAL_CAPACITY: usize = 8 << 10;

/// Encodes a new object for the store. Every write uses this or [`encode_over`]. `api_version` and `kind` are those of
/// the storage version.
pub(crate) fn encode(object: &Value, api_version: &str, kind: &str) -> Result<Bytes, Status> {
    write(object, api_version, kind, MAX_LEVELS)
}

/// Encodes an update of `stored`. An object that predates the depth limit may keep its depth, or it could never be
/// updated.
pub(crate) fn encode_over(stored: &[u8], object: &Value, api_version: &str, kind: &str) -> Result<Bytes, Status> {
    encode(object, api_version, kind).or_else(|refusal| match nesting::measure(stored) {
        Some(extent) if extent.levels > MAX_LEVELS => write(object, api_version, kind, extent.levels),
        _ => Err(refusal),
    })
}

fn write(object: &Value, api_version: &str, kind: &str, max: usize) -> Result<Bytes, Status> {
    let Value::Object(fields) = object else { return Err(Status::internal("object is not a JSON object")) };
    let refused = |error| depth_limit::to_status(error, object, api_version, kind);
    let mut out = Vec::with_capacity(INITIAL_CAPACITY);
    write_header(&mut out, api_version, kind);
    let metadata = fields.get("metadata").and_then(Value::as_object);
    let kept =
        metadata.into_iter().flatten().filter(|(name, _)| !matches!(name.as_str(), "resourceVersion" | "selfLink"));
    for (index, (name, value)) in kept.enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write_member(&mut out, name, value, max - 2).map_err(refused)?;
    }
    out.push(b'}');
    for (name, value) in fields {
        if !matches!(name.as_str(), "apiVersion" | "kind" | "metadata") {
            out.push(b',');
            write_member(&mut out, name, value, max - 1).map_err(refused)?;
        }
    }
    out.push(b'}');
    // An allocator may shrink a buffer in place without freeing the rest, so copy it.
    Ok(Bytes::copy_from_slice(&out))
}

fn write_header(out: &mut Vec<u8>, api_version: &str, kind: &str) {
    out.extend_from_slice(b"{\"apiVersion\":\"");
    out.extend_from_slice(api_version.as_bytes());
    out.extend_from_slice(b"\",\"kind\":\"");
    out.extend_from_slice(kind.as_bytes());
    out.extend_from_slice(b"\",\"metadata\":{");
}

fn write_member(out: &mut Vec<u8>, name: &str, value: &Value, levels: usize) -> serde_json::Result<()> {
    serde_json::to_writer(&mut *out, name)?;
    out.push(b':');
    depth_limit::write(out, value, levels)
}

/// The offset of the first member of `metadata`.
fn members_at(stored: &[u8]) -> Option<usize> {
    // Checking the first byte rules out most offsets.
    let begins = |window: &[u8]| window[0] == METADATA[0] && window == METADATA;
    stored.windows(METADATA.len()).position(begins).map(|at| at + METADATA.len())
}

fn write_revision(out: &mut Vec<u8>, revision: u64) {
    out.extend_from_slice(b"\"resourceVersion\":\"");
    // Writing a number to memory cannot fail.
    serde_json::to_writer(&mut *out, &revision).unwrap_or_default();
    out.push(b'"');
}

/// Writes a stored object in the wire format for `api_version` and `kind`, with its revision.
pub(crate) fn splice(out: &mut Vec<u8>, stored: &[u8], revision: u64, api_version: &str, kind: &str) {
    let Some(at) = members_at(stored) else {
        // Not written by this server. Send it unchanged instead of dropping it.
        out.extend_from_slice(stored);
        return;
    };
    write_header(out, api_version, kind);
    write_after_header(out, &stored[at..], revision);
}

/// Like [`splice`], for a list item without `apiVersion` and `kind`.
pub(crate) fn splice_item(out: &mut Vec<u8>, stored: &[u8], revision: u64) {
    let Some(at) = members_at(stored) else {
        out.extend_from_slice(stored);
        return;
    };
    out.push(b'{');
    out.extend_from_slice(METADATA);
    write_after_header(out, &stored[at..], revision);
}

fn write_after_header(out: &mut Vec<u8>, rest: &[u8], revision: u64) {
    write_revision(out, revision);
    if rest.first() != Some(&b'}') {
        out.push(b',');
    }
    out.extend_from_slice(rest);
}

/// Writes the PartialObjectMetadata of a stored object, reading only its metadata. `managedFields` is omitted if it
/// exceeds the depth limit, because a metadata list is how clients find and delete an unreadable object.
pub(crate) fn splice_partial(out: &mut Vec<u8>, stored: &[u8], revision: u64) -> Result<(), Status> {
    let at = members_at(stored).ok_or_else(|| Status::internal("stored object has no metadata"))?;
    let extent =
        nesting::measure(&stored[at - 1..]).ok_or_else(|| Status::internal("stored object has truncated metadata"))?;
    let mut metadata = &stored[at - 1..at - 1 + extent.size];
    let shallow;
    if extent.levels > MAX_LEVELS {
        let mut members = Members::parse(metadata).map_err(Status::internal)?;
        members.0.remove("managedFields");
        shallow = members.to_json();
        metadata = &shallow;
    }
    write_header(out, "meta.k8s.io/v1", "PartialObjectMetadata");
    write_revision(out, revision);
    let members = &metadata[1..];
    if !members.starts_with(b"}") {
        out.push(b',');
    }
    out.extend_from_slice(members);
    out.push(b'}');
    Ok(())
}

/// The object's metadata, created if missing.
pub(crate) fn metadata_mut(object: &mut Value) -> &mut Map<String, Value> {
    if !object.is_object() {
        *object = Value::Object(Map::new());
    }
    child_mut(object, "metadata")
}

/// An object-valued member, created if it is missing or has another type.
pub(crate) fn child_mut<'v>(object: &'v mut Value, name: &str) -> &'v mut Map<String, Value> {
    // Indexing for mutation would allocate the name.
    if !object[name].is_object() {
        object[name] = Value::Object(Map::new());
    }
    match object.get_mut(name) {
        Some(Value::Object(map)) => map,
        _ => unreachable!("made an object just above"),
    }
}

/// A string member of the metadata; empty when missing.
pub(crate) fn meta_str<'v>(object: &'v Value, name: &str) -> &'v str {
    object.get("metadata").and_then(|m| m.get(name)).and_then(Value::as_str).unwrap_or_default()
}

/// Whether deletion of the object has begun.
pub(crate) fn is_terminating(object: &Value) -> bool {
    !meta_str(object, "deletionTimestamp").is_empty()
}

/// The finalizers of an object.
pub(crate) fn finalizers(object: &Value) -> impl Iterator<Item = &str> {
    object["metadata"]["finalizers"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn splice_puts_resource_version_first_in_metadata() {
        let object = json!({"data": {"a": "\"metadata\":{"}, "metadata": {"name": "x", "resourceVersion": "1"}});
        let stored = encode(&object, "v1", "ConfigMap").unwrap();
        assert!(!stored.windows(15).any(|w| w == b"resourceVersion"));
        let mut out = Vec::new();
        splice(&mut out, &stored, 42, "v1", "ConfigMap");
        assert!(
            out.starts_with(br#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"resourceVersion":"42","name":"x"}"#)
        );
        let back: Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(back["data"]["a"], "\"metadata\":{");
    }

    #[test]
    fn splice_rewrites_the_version() {
        let stored = encode(&json!({"metadata": {"name": "x"}, "spec": 1}), "g/v1", "K").unwrap();
        let mut out = Vec::new();
        splice(&mut out, &stored, 7, "g/v1beta1", "K");
        let back: Value = serde_json::from_slice(&out).unwrap();
        assert_eq!((&back["apiVersion"], &back["spec"]), (&json!("g/v1beta1"), &json!(1)));
        assert_eq!(decode(&stored, 7).unwrap()["metadata"]["resourceVersion"], "7");
    }

    #[test]
    fn splice_partial_writes_only_metadata() {
        let object = json!({"metadata": {"name": "x", "labels": {"a": "}"}}, "spec": {"metadata": {}}});
        for (object, expected) in [
            (object, json!({"resourceVersion": "7", "name": "x", "labels": {"a": "}"}})),
            (json!({"spec": 1}), json!({"resourceVersion": "7"})),
        ] {
            let mut out = Vec::new();
            splice_partial(&mut out, &encode(&object, "v1", "K").unwrap(), 7).unwrap();
            let back: Value = serde_json::from_slice(&out).unwrap();
            assert_eq!(back["metadata"], expected);
            assert_eq!(back["kind"], "PartialObjectMetadata");
        }
    }

    fn nested(levels: usize) -> Value {
        (1..levels).fold(json!({}), |inner, _| json!({ "a": inner }))
    }

    #[test]
    fn rejects_excessive_nesting_and_names_the_field() {
        let pod = |levels| json!({"metadata": {"name": "x", "managedFields": [{"fieldsV1": nested(levels - 4)}]}});
        assert!(encode(&pod(MAX_LEVELS), "v1", "Pod").is_ok());
        let refused = encode(&pod(MAX_LEVELS + 1), "v1", "Pod").unwrap_err();
        let message = "Pod \"x\" is invalid: metadata.managedFields[0].fieldsV1: Forbidden: exceeds the maximum nesting \
             depth of 100 levels";
        assert_eq!((refused.code(), refused.message()), (422, message));
        let spec = json!({"spec": nested(MAX_LEVELS)});
        assert_eq!(encode(&spec, "g/v1", "K").unwrap_err().code(), 422);
    }

    #[test]
    fn stored_deep_object_may_keep_but_not_increase_its_depth() {
        let stored = json!({"metadata": {}, "spec": nested(110)}).to_string();
        assert!(encode_over(stored.as_bytes(), &json!({"spec": nested(110)}), "v1", "K").is_ok());
        assert!(encode_over(stored.as_bytes(), &json!({"spec": nested(111)}), "v1", "K").is_err());
    }

    #[test]
    fn omits_managed_fields_from_overly_deep_metadata() {
        let metadata = json!({"name": "x", "managedFields": [{"fieldsV1": nested(500)}], "uid": "u"});
        let stored = format!("{{\"apiVersion\":\"v1\",\"kind\":\"K\",\"metadata\":{metadata},\"spec\":{{}}}}");
        let mut out = Vec::new();
        splice_partial(&mut out, stored.as_bytes(), 7).unwrap();
        let back: Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(back["metadata"], json!({"resourceVersion": "7", "name": "x", "uid": "u"}));
    }

    #[test]
    fn empty_metadata_still_splices_to_valid_json() {
        let stored = encode(&json!({}), "v1", "K").unwrap();
        let mut out = Vec::new();
        splice(&mut out, &stored, 1, "v1", "K");
        assert!(serde_json::from_slice::<Value>(&out).is_ok());
    }
}
