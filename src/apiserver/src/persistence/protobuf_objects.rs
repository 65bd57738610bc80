//! Encodes cached objects as protobuf for lists and watches, reusing cached encodings where possible.

use std::sync::Arc;

use bytes::Bytes;
use objects::{
    protobuf::{Definition, ProtobufError, Transcoder, definition_of},
    status::Status,
};
use storage::Revision;

use crate::{
    persistence::{
        cache::{CacheEntry, ProtobufBudget, encodings::EncodingKey},
        convert,
        registry::Resource,
        table_and_metadata,
    },
    support::protobuf_envelope,
};

/// Encodes the objects of one resource, in full or as metadata only.
pub(crate) struct ProtobufEncoder {
    resource: Arc<Resource>,
    partial: bool,
    key: EncodingKey,
    budget: Arc<ProtobufBudget>,
    transcoder: Transcoder,
    json: Vec<u8>,
    message: Vec<u8>,
}

fn types(resource: &Resource, partial: bool) -> (&str, &str) {
    if partial {
        ("meta.k8s.io/v1", "PartialObjectMetadata")
    } else {
        (resource.api_version.as_str(), resource.kind.kind.as_ref())
    }
}

impl ProtobufEncoder {
    pub(crate) fn new(
        resource: Arc<Resource>,
        partial: bool,
        budget: Arc<ProtobufBudget>,
    ) -> Result<ProtobufEncoder, Status> {
        let (version, kind) = types(&resource, partial);
        let unknown = || protobuf_envelope::encode_error(ProtobufError::Unknown(format!("{version}, Kind={kind}")));
        let definition = definition_of(version, kind).ok_or_else(unknown)?;
        Ok(ProtobufEncoder::with_definition(resource, partial, definition, budget))
    }

    /// Like [`ProtobufEncoder::new`], for a caller that already has the message definition.
    pub(crate) fn with_definition(
        resource: Arc<Resource>,
        partial: bool,
        definition: Definition,
        budget: Arc<ProtobufBudget>,
    ) -> ProtobufEncoder {
        let key = EncodingKey { definition, converted: !resource.same_shape, json: false };
        let (transcoder, json, message) = (Transcoder::default(), Vec::new(), Vec::new());
        ProtobufEncoder { resource, partial, key, budget, transcoder, json, message }
    }

    /// The apiVersion and kind of the encoded objects.
    pub(crate) fn types(&self) -> (&str, &str) {
        types(&self.resource, self.partial)
    }

    /// Encodes an object for a list or an envelope. `revision` is the object's, or that of its deletion.
    pub(crate) fn encode(&mut self, entry: &CacheEntry, revision: Revision) -> Result<Bytes, Status> {
        let is_own = revision == entry.revision;
        if is_own && let Some(cached) = entry.encodings.get(self.key) {
            return Ok(cached);
        }
        self.json.clear();
        self.message.clear();
        if self.partial {
            table_and_metadata::write_partial(&mut self.json, &self.resource, &entry.value, revision)?;
        } else {
            convert::write(&mut self.json, &self.resource, &entry.value, revision)?;
        }
        let written = self.transcoder.part(&mut self.message, self.key.definition, &self.json);
        written.map_err(protobuf_envelope::encode_error)?;
        Ok(match is_own {
            true => entry.encodings.insert(self.key, &self.message, &self.budget),
            false => Bytes::copy_from_slice(&self.message),
        })
    }

    /// Frees the scratch buffers. They are rarely needed, because most encodings are cached.
    pub(crate) fn release_buffers(&mut self) {
        (self.transcoder, self.json, self.message) = (Transcoder::default(), Vec::new(), Vec::new());
    }

    /// The encoded size of an object, which is cached after its first encoding.
    pub(crate) fn size(&mut self, entry: &CacheEntry) -> Result<usize, Status> {
        match entry.encodings.size(self.key) {
            Some(size) => Ok(size),
            None => Ok(self.encode(entry, entry.revision)?.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use storage::KeyValue;

    use super::*;
    use crate::{
        persistence::{encryption::Encryption, registry::Registry},
        support::encoded,
    };

    #[test]
    fn cached_encoding_equals_fresh_encoding() {
        let registry = Registry::built_in();
        let resource = |version: &str| {
            let table = registry.load();
            table.find(version, "horizontalpodautoscalers").unwrap().clone()
        };
        // One version of this kind has more annotations than the other.
        let metrics = json!([{"type": "Resource", "resource": {"name": "memory", "target": {"type": "Utilization", "averageUtilization": 50}}}]);
        let target = json!({"kind": "Deployment", "name": "d", "apiVersion": "apps/v1"});
        let object = json!({"metadata": {"name": "a", "namespace": "n", "uid": "u", "labels": {"l": "x".repeat(200)}},
            "spec": {"scaleTargetRef": target, "maxReplicas": 3, "metrics": metrics}, "status": {"desiredReplicas": 0}});
        let value = encoded::encode(&object, "autoscaling/v2", "HorizontalPodAutoscaler").unwrap();
        let kv = KeyValue { key: Bytes::new(), value, create_revision: 7, mod_revision: 7, version: 1, lease: 0 };
        let entry = || CacheEntry::new("n/a", &kv, &resource("autoscaling/v2").projector, &Encryption::none());
        let (cached, budget) = (entry(), ProtobufBudget::new(u64::MAX));
        let mut sizes = Vec::new();
        for round in 0..2 {
            for (version, partial) in [("v1", true), ("v2", true), ("v1", false), ("v2", false)] {
                let resource = resource(&["autoscaling/", version].concat());
                let messages = || ProtobufEncoder::new(resource.clone(), partial, budget.clone()).unwrap();
                let made = messages().encode(&entry(), 7).unwrap();
                let mut messages = messages();
                assert_eq!(messages.size(&cached).unwrap(), made.len(), "{version} {partial} {round}");
                assert!(
                    cached.encodings.get(messages.key).is_some_and(|cached| cached == made),
                    "{version} {partial} {round}"
                );
                assert_eq!(messages.encode(&cached, 7).unwrap(), made, "{version} {partial} {round}");
                let removed = messages.encode(&cached, 8).unwrap();
                assert!(removed != made && removed.len() == made.len());
                sizes.push(made.len());
            }
        }
        assert!(sizes[0] > sizes[1], "{sizes:?}");
    }
}
