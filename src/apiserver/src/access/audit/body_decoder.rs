//! Decodes request and response bodies to JSON, for audit levels that log objects and to find the name of a created
//! object. Bodies that cannot be decoded are omitted. No I/O.

use std::io::Read;

use bytes::Bytes;
use http::{
    HeaderMap,
    header::{CONTENT_ENCODING, CONTENT_TYPE},
};
use objects::yaml;
use serde::Deserialize;
use serde_json::Value;

use super::event::ResponseStatus;
use crate::support::protobuf_envelope;

/// Larger bodies are omitted, and the event is marked as truncated. The request body limit is higher.
pub(super) const MAX_BODY_BYTES: usize = 1 << 20;

/// The prefix of an encoded Status response. No other object starts with it.
const STATUS_PREFIX: &[u8] = br#"{"kind":"Status""#;

/// The part of an object that holds its name.
#[derive(Default, Deserialize)]
#[serde(default)]
struct NamedObject {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    name: String,
}

/// Decodes a body according to its Content-Type and Content-Encoding.
pub(super) fn document(headers: &HeaderMap, bytes: &Bytes) -> Option<Value> {
    let bytes = &decompressed(headers, bytes)?;
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    if bytes.is_empty() || bytes.len() > MAX_BODY_BYTES {
        None
    } else if kind.contains("protobuf") {
        protobuf_envelope::from_protobuf(bytes).ok()
    } else if kind.contains("yaml") {
        yaml::read(&yaml::text(bytes).ok()?, 1).ok()?.first()?.value(None).ok()
    } else {
        serde_json::from_slice(bytes).ok()
    }
}

/// Decompresses the body if it is gzip-encoded.
pub(super) fn decompressed(headers: &HeaderMap, bytes: &Bytes) -> Option<Bytes> {
    match headers.get(CONTENT_ENCODING) {
        Some(coding) if coding == "gzip" => inflate(bytes),
        _ => Some(bytes.clone()),
    }
}

fn inflate(bytes: &Bytes) -> Option<Bytes> {
    let mut out = Vec::new();
    let limit = MAX_BODY_BYTES as u64 + 1;
    flate2::read::GzDecoder::new(bytes.as_ref()).take(limit).read_to_end(&mut out).ok()?;
    Some(out.into())
}

/// The name of the object in a response. Avoids building a JSON tree where possible.
pub(super) fn name(headers: &HeaderMap, bytes: &Bytes) -> String {
    let plain = headers.get(CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    let named = if plain && !headers.contains_key(CONTENT_ENCODING) {
        serde_json::from_slice(bytes).ok()
    } else {
        document(headers, bytes).and_then(|object| NamedObject::deserialize(object).ok())
    };
    named.unwrap_or_default().metadata.name
}

/// Parses the response if it is a Status.
pub(super) fn status(bytes: &Bytes) -> Option<ResponseStatus> {
    bytes.starts_with(STATUS_PREFIX).then(|| serde_json::from_slice(bytes).ok()).flatten()
}

/// Removes `managedFields`, which is long and rarely useful, from an object, list items or table rows.
pub(super) fn without_managed_fields(mut document: Value) -> Value {
    let strip = |object: &mut Value| {
        if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.remove("managedFields");
        }
    };
    strip(&mut document);
    for list in ["items", "rows"] {
        for item in document.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            strip(if list == "rows" { &mut item["object"] } else { item });
        }
    }
    document
}

#[cfg(test)]
mod tests {
    use objects::status::{Qualified, Status};
    use serde_json::json;

    use super::*;
    use crate::support::body::Body;

    fn headers(kind: &str) -> HeaderMap {
        HeaderMap::from_iter([(CONTENT_TYPE, kind.parse().unwrap())])
    }

    #[test]
    fn decodes_every_content_type() {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "namespace": "b"}});
        let json = Bytes::from(object.to_string());
        let mut packed = headers("application/json");
        packed.insert(CONTENT_ENCODING, "gzip".parse().unwrap());
        let yaml = Bytes::from("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a, namespace: b}\n");
        for (headers, bytes) in [
            (headers("application/json"), json.clone()),
            (headers("application/merge-patch+json"), json.clone()),
            (packed, Body::gzip(&json).unwrap()),
            (headers("application/apply-patch+yaml"), yaml),
            (headers("application/vnd.kubernetes.protobuf"), protobuf_envelope::to_protobuf(&object).unwrap().into()),
        ] {
            assert_eq!(document(&headers, &bytes).unwrap()["metadata"], object["metadata"], "{headers:?}");
            assert_eq!(name(&headers, &bytes), "a");
        }
        assert!(document(&headers("text/plain"), &Bytes::from("no")).is_none());
        let long = Bytes::from(format!("\"{}\"", "x".repeat(MAX_BODY_BYTES)));
        assert!(document(&headers("application/json"), &long).is_none());
    }

    #[test]
    fn recognizes_status_by_prefix() {
        let refused = Status::not_found(Qualified::new("apps", "deployments"), "web");
        let read = status(&refused.to_json().into()).unwrap();
        assert_eq!((read.code, read.details.unwrap()["name"].as_str()), (404, Some("web")));
        assert!(status(&Bytes::from("{\"kind\":\"Pod\"}")).is_none());
    }

    #[test]
    fn removes_managed_fields_from_objects_lists_and_tables() {
        let one = json!({"metadata": {"name": "a", "managedFields": [1]}});
        assert_eq!(without_managed_fields(one.clone()), json!({"metadata": {"name": "a"}}));
        let many = json!({"metadata": {}, "items": [one.clone()], "rows": [{"object": one}]});
        assert!(!without_managed_fields(many).to_string().contains("managedFields"));
    }
}
