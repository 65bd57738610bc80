//! Encodes cached objects as JSON for lists and watches.
//!
//! A built-in object is converted to upstream's JSON shape when a client first reads it. The result is cached with the
//! object, within the budget of all encodings, and later responses only splice in the resourceVersion.

use std::sync::Arc;

use bytes::Bytes;
use objects::{protobuf::JsonShape, status::Status};
use storage::Revision;

use crate::{
    persistence::{
        cache::{CacheEntry, ProtobufBudget, encodings::EncodingKey},
        convert,
        registry::Resource,
    },
    support::encoded,
};

/// Encodes the objects of one resource.
pub(crate) struct JsonEncoder {
    resource: Arc<Resource>,
    /// `None` to write objects as they are stored.
    shape: Option<JsonShape>,
    budget: Arc<ProtobufBudget>,
}

impl JsonEncoder {
    pub(crate) fn new(resource: Arc<Resource>, shape: Option<JsonShape>, budget: Arc<ProtobufBudget>) -> JsonEncoder {
        JsonEncoder { resource, shape, budget }
    }

    pub(crate) fn shape(&self) -> Option<JsonShape> {
        self.shape
    }

    /// Appends an object. `revision` is the object's, or that of its deletion.
    pub(crate) fn write(&self, out: &mut Vec<u8>, entry: &CacheEntry, revision: Revision) -> Result<(), Status> {
        let resource = &self.resource;
        let Some(shape) = self.shape else { return convert::write_entry(out, resource, entry, revision) };
        encoded::splice(out, &self.shaped(shape, entry)?, revision, &resource.api_version, &resource.kind.kind);
        Ok(())
    }

    /// Appends a list item. In upstream's shape it has no `apiVersion` and `kind`.
    pub(crate) fn write_item(&self, out: &mut Vec<u8>, entry: &CacheEntry) -> Result<(), Status> {
        let Some(shape) = self.shape else { return self.write(out, entry, entry.revision) };
        encoded::splice_item(out, &self.shaped(shape, entry)?, entry.revision);
        Ok(())
    }

    /// The object in the resource's version and in upstream's shape, in the storage encoding.
    fn shaped(&self, shape: JsonShape, entry: &CacheEntry) -> Result<Bytes, Status> {
        let key = EncodingKey { definition: shape.definition(), converted: !self.resource.same_shape, json: true };
        let cached = match entry.encodings.get(key) {
            Some(cached) => cached,
            None => {
                let mut shaped = Vec::with_capacity(entry.value.len() + 256);
                shape.write(&mut shaped, &self.in_version(entry)?).map_err(Status::internal)?;
                // An empty encoding stands for the stored bytes, so that most ConfigMaps and Secrets are not copied.
                if shaped[..] == entry.value[..] {
                    shaped.clear();
                }
                entry.encodings.insert(key, &shaped, &self.budget)
            }
        };
        Ok(if cached.is_empty() { entry.value.clone() } else { cached })
    }

    fn in_version(&self, entry: &CacheEntry) -> Result<Bytes, Status> {
        let resource = &self.resource;
        if resource.same_shape {
            return Ok(entry.value.clone());
        }
        let object = convert::from_stored(resource, entry.decode()?)?;
        encoded::encode_over(&entry.value, &object, &resource.api_version, &resource.kind.kind)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use storage::KeyValue;

    use super::*;
    use crate::persistence::{encryption::Encryption, registry::Registry};

    fn encoder(api_version: &str, plural: &str, storage_limit: u64) -> JsonEncoder {
        let registry = Registry::built_in();
        let resource = registry.load().find(api_version, plural).unwrap().clone();
        JsonEncoder::new(resource.clone(), resource.json_shape, ProtobufBudget::new(storage_limit))
    }

    fn entry(encoder: &JsonEncoder, object: &Value) -> CacheEntry {
        let value = encoded::encode(object, "v1", &encoder.resource.kind.kind).unwrap();
        let kv = KeyValue { key: Bytes::new(), value, create_revision: 7, mod_revision: 7, version: 1, lease: 0 };
        CacheEntry::new("n/a", &kv, &encoder.resource.projector, &Encryption::none())
    }

    fn object(encoder: &JsonEncoder, entry: &CacheEntry, revision: Revision) -> Value {
        let mut out = Vec::new();
        encoder.write(&mut out, entry, revision).unwrap();
        serde_json::from_slice(&out).unwrap()
    }

    #[test]
    fn each_version_has_its_own_shape_with_and_without_a_cache() {
        for limit in [u64::MAX, 0] {
            let (core, events) = (encoder("v1", "events", limit), encoder("events.k8s.io/v1", "events", limit));
            let entry = entry(&core, &json!({"metadata": {"name": "a"}, "involvedObject": {}, "message": "m"}));
            for revision in [7, 8] {
                let metadata = json!({"name": "a", "resourceVersion": revision.to_string()});
                let expected = json!({"apiVersion": "v1", "kind": "Event", "metadata": metadata, "involvedObject": {},
                    "message": "m", "source": {}, "firstTimestamp": null, "lastTimestamp": null, "eventTime": null,
                    "reportingComponent": "", "reportingInstance": ""});
                assert_eq!(object(&core, &entry, revision), expected);
                let expected = json!({"apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": metadata,
                    "regarding": {}, "note": "m", "deprecatedSource": {}, "eventTime": null,
                    "deprecatedFirstTimestamp": null, "deprecatedLastTimestamp": null});
                assert_eq!(object(&events, &entry, revision), expected);
            }
        }
    }

    #[test]
    fn an_object_that_has_the_shape_is_not_copied_and_items_have_no_kind() {
        let maps = encoder("v1", "configmaps", u64::MAX);
        let entry = entry(&maps, &json!({"metadata": {"name": "a"}, "data": {"k": ""}}));
        let mut out = Vec::new();
        maps.write_item(&mut out, &entry).unwrap();
        assert_eq!(
            String::from_utf8(out).unwrap(),
            r#"{"metadata":{"resourceVersion":"7","name":"a"},"data":{"k":""}}"#
        );
        let key = EncodingKey { definition: maps.shape.unwrap().definition(), converted: false, json: true };
        assert_eq!(entry.encodings.size(key), Some(0));
    }

    #[test]
    fn without_a_shape_objects_are_written_as_stored() {
        let pods = JsonEncoder { shape: None, ..encoder("v1", "pods", u64::MAX) };
        let spec = json!({"containers": [{"name": "c", "tty": false}]});
        let entry = entry(&pods, &json!({"metadata": {"name": "a"}, "spec": spec}));
        assert_eq!(object(&pods, &entry, 7)["spec"], spec);
    }
}
