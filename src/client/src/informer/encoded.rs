//! An object that is scanned but not decoded. The scan finds its identity and the fields that informers do not store.

use std::borrow::Cow;
use std::ops::Range;

use objects::json_text::Members;
use serde::de::Error as _;
use serde_json::Error;

use crate::key::ObjectKey;

#[derive(Debug)]
pub(super) struct Encoded<'a> {
    pub(super) json: &'a [u8],
    pub(super) kind: String,
    pub(super) key: ObjectKey,
    pub(super) uid: Option<String>,
    pub(super) resource_version: Option<String>,
    /// The values of `managedFields`, `labels` and `annotations`, as slices of `json`.
    optional: [Option<&'a [u8]>; 3],
}

impl<'a> Encoded<'a> {
    /// Fails unless `json` is exactly one JSON object with metadata.
    pub(super) fn scan(json: &'a [u8]) -> serde_json::Result<Self> {
        let object = Members::select(json, &["kind", "metadata"])?;
        let metadata = Members::parse(object.get("metadata").ok_or_else(|| Error::missing_field("metadata"))?)?;
        Ok(Self {
            json,
            kind: object.decode("kind")?,
            key: ObjectKey::new(metadata.decode::<String>("namespace")?, metadata.decode::<String>("name")?),
            uid: metadata.decode("uid")?,
            resource_version: metadata.decode("resourceVersion")?,
            optional: ["managedFields", "labels", "annotations"].map(|name| metadata.get(name)),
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

    fn range_of(&self, value: &[u8]) -> Range<usize> {
        let start = value.as_ptr().addr() - self.json.as_ptr().addr();
        start..start + value.len()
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
