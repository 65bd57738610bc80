//! An object that is scanned but not decoded. The scan finds its identity and the fields that informers do not store.

use std::borrow::Cow;
use std::ops::Range;

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::key::ObjectKey;

#[derive(Debug)]
pub(super) struct Encoded<'a> {
    pub(super) json: &'a [u8],
    pub(super) kind: Cow<'a, str>,
    pub(super) key: ObjectKey,
    pub(super) uid: Option<String>,
    pub(super) resource_version: Option<String>,
    /// The values of `managedFields`, `labels` and `annotations`, as slices of `json`.
    optional: [Option<&'a RawValue>; 3],
}

#[derive(Deserialize)]
struct Outline<'a> {
    #[serde(borrow, default)]
    kind: Cow<'a, str>,
    #[serde(borrow)]
    metadata: Metadata<'a>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata<'a> {
    name: Option<String>,
    namespace: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    #[serde(borrow)]
    managed_fields: Option<&'a RawValue>,
    #[serde(borrow)]
    labels: Option<&'a RawValue>,
    #[serde(borrow)]
    annotations: Option<&'a RawValue>,
}

impl<'a> Encoded<'a> {
    /// Fails unless `json` is exactly one JSON object with metadata.
    pub(super) fn scan(json: &'a [u8]) -> serde_json::Result<Self> {
        let Outline { kind, metadata } = serde_json::from_slice(json)?;
        Ok(Self {
            json,
            kind,
            key: ObjectKey::new(metadata.namespace.unwrap_or_default(), metadata.name.unwrap_or_default()),
            uid: metadata.uid,
            resource_version: metadata.resource_version,
            optional: [metadata.managed_fields, metadata.labels, metadata.annotations],
        })
    }

    /// Returns the JSON with `null` in place of `managedFields`, which only the server needs and which is often more
    /// than half of an object. Metadata-only informers also drop labels and annotations, because they only track owners
    /// and finalizers.
    pub(super) fn trimmed(&self, metadata_only: bool) -> Cow<'a, [u8]> {
        let dropped = self.optional.iter().take(if metadata_only { 3 } else { 1 }).flatten();
        let mut ranges: Vec<Range<usize>> = dropped.map(|value| self.range_of(value)).collect();
        if ranges.is_empty() {
            return Cow::Borrowed(self.json);
        }
        ranges.sort_by_key(|range| range.start);
        let (mut trimmed, mut copied) = (Vec::with_capacity(self.json.len()), 0);
        for range in ranges {
            trimmed.extend_from_slice(&self.json[copied..range.start]);
            trimmed.extend_from_slice(b"null");
            copied = range.end;
        }
        trimmed.extend_from_slice(&self.json[copied..]);
        Cow::Owned(trimmed)
    }

    fn range_of(&self, value: &RawValue) -> Range<usize> {
        let start = value.get().as_ptr().addr() - self.json.as_ptr().addr();
        start..start + value.get().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trimmed(json: &str, metadata_only: bool) -> String {
        String::from_utf8(Encoded::scan(json.as_bytes()).unwrap().trimmed(metadata_only).into_owned()).unwrap()
    }

    #[test]
    fn drops_only_the_objects_own_metadata_fields() {
        let object = |annotations: &str, fields: &str, labels: &str| {
            let metadata = format!(r#"{{"annotations":{annotations}, "managedFields" : {fields},"labels":{labels}}}"#);
            format!(r#"{{"data":{{"metadata":{{"managedFields":[1]}}}},"metadata":{metadata},"managedFields":2}}"#)
        };
        let (annotations, labels) = (r#"{"a":"\"managedFields\":[é]"}"#, "{}");
        let whole = object(annotations, r#"[{"manager":"]}"}]"#, labels);
        assert_eq!(trimmed(&whole, false), object(annotations, "null", labels));
        assert_eq!(trimmed(&whole, true), object("null", "null", "null"));
        assert_eq!(trimmed(r#"{"metadata":{"name":"a"}}"#, true), r#"{"metadata":{"name":"a"}}"#);
    }
}
