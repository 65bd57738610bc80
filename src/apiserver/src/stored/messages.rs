//! The protobuf messages of cached objects: as they are kept, or else made from the stored bytes. Used by lists and watches.

use std::sync::Arc;

use bytes::Bytes;
use objects::{
    protobuf::{Definition, ProtobufError, Transcoder, definition_of},
    status::Status,
};
use storage::Revision;

use crate::{
    plain::wire,
    stored::{
        cache::{Entry, Shelf, forms::Shape},
        convert,
        registry::Resource,
        views,
    },
};

/// Writes the objects of one resource, whole or their metadata alone.
pub(crate) struct Messages {
    resource: Arc<Resource>,
    partial: bool,
    shape: Shape,
    shelf: Arc<Shelf>,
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

impl Messages {
    pub(crate) fn new(resource: Arc<Resource>, partial: bool, shelf: Arc<Shelf>) -> Result<Messages, Status> {
        let (version, kind) = types(&resource, partial);
        let unknown = || wire::refusal(ProtobufError::Unknown(format!("{version}, Kind={kind}")));
        let definition = definition_of(version, kind).ok_or_else(unknown)?;
        Ok(Messages::defined(resource, partial, definition, shelf))
    }

    /// As [`Messages::new`], for who knows already what the messages are.
    pub(crate) fn defined(
        resource: Arc<Resource>,
        partial: bool,
        definition: Definition,
        shelf: Arc<Shelf>,
    ) -> Messages {
        let shape = Shape { definition, converted: !resource.same_shape };
        let (transcoder, json, message) = (Transcoder::default(), Vec::new(), Vec::new());
        Messages { resource, partial, shape, shelf, transcoder, json, message }
    }

    /// Version and kind of what is written.
    pub(crate) fn types(&self) -> (&str, &str) {
        types(&self.resource, self.partial)
    }

    /// An object as it stands in a list, or in its envelope. `revision` is the object's, or that of its removal.
    pub(crate) fn of(&mut self, entry: &Entry, revision: Revision) -> Result<Bytes, Status> {
        let is_own = revision == entry.revision;
        if is_own && let Some(kept) = entry.forms.get(self.shape) {
            return Ok(kept);
        }
        self.json.clear();
        self.message.clear();
        if self.partial {
            views::write_partial(&mut self.json, &self.resource, &entry.value, revision)?;
        } else {
            convert::write(&mut self.json, &self.resource, &entry.value, revision)?;
        }
        let written = self.transcoder.part(&mut self.message, self.shape.definition, &self.json);
        written.map_err(wire::refusal)?;
        Ok(match is_own {
            true => entry.forms.keep(self.shape, &self.message, &self.shelf),
            false => Bytes::copy_from_slice(&self.message),
        })
    }

    /// Gives back what is needed to make messages, until one is made again: most are found.
    pub(crate) fn rest(&mut self) {
        (self.transcoder, self.json, self.message) = (Transcoder::default(), Vec::new(), Vec::new());
    }

    /// The size of an object, which is known of all that were written before.
    pub(crate) fn size(&mut self, entry: &Entry) -> Result<usize, Status> {
        match entry.forms.size(self.shape) {
            Some(size) => Ok(size),
            None => Ok(self.of(entry, entry.revision)?.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use storage::KeyValue;

    use super::*;
    use crate::{
        plain::encoded,
        stored::{encryption::Encryption, registry::Registry},
    };

    #[test]
    fn what_is_kept_is_what_is_made() {
        let registry = Registry::built_in();
        let resource = |version: &str| {
            let table = registry.load();
            table.find(version, "horizontalpodautoscalers").unwrap().clone()
        };
        // Of this kind, one version has more annotations than the other.
        let metrics = json!([{"type": "Resource", "resource": {"name": "memory", "target": {"type": "Utilization", "averageUtilization": 50}}}]);
        let target = json!({"kind": "Deployment", "name": "d", "apiVersion": "apps/v1"});
        let object = json!({"metadata": {"name": "a", "namespace": "n", "uid": "u", "labels": {"l": "x".repeat(200)}},
            "spec": {"scaleTargetRef": target, "maxReplicas": 3, "metrics": metrics}, "status": {"desiredReplicas": 0}});
        let value = encoded::encode(&object, "autoscaling/v2", "HorizontalPodAutoscaler").unwrap();
        let kv = KeyValue { key: Bytes::new(), value, create_revision: 7, mod_revision: 7, version: 1, lease: 0 };
        let entry = || Entry::new("n/a", &kv, &resource("autoscaling/v2").projector, &Encryption::none());
        let (kept, shelf) = (entry(), Shelf::new(u64::MAX));
        let mut sizes = Vec::new();
        for round in 0..2 {
            for (version, partial) in [("v1", true), ("v2", true), ("v1", false), ("v2", false)] {
                let resource = resource(&["autoscaling/", version].concat());
                let messages = || Messages::new(resource.clone(), partial, shelf.clone()).unwrap();
                let made = messages().of(&entry(), 7).unwrap();
                let mut messages = messages();
                assert_eq!(messages.size(&kept).unwrap(), made.len(), "{version} {partial} {round}");
                assert!(kept.forms.get(messages.shape).is_some_and(|kept| kept == made), "{version} {partial} {round}");
                assert_eq!(messages.of(&kept, 7).unwrap(), made, "{version} {partial} {round}");
                let removed = messages.of(&kept, 8).unwrap();
                assert!(removed != made && removed.len() == made.len());
                sizes.push(made.len());
            }
        }
        assert!(sizes[0] > sizes[1], "{sizes:?}");
    }
}
