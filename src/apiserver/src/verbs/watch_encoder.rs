//! Encodes watch events in the requested view, as one JSON document per line or as length-delimited protobuf.

use objects::{
    protobuf::{self, JsonShape, Transcoder},
    status::Status,
};
use serde_json::{Value, json};
use storage::Revision;

use crate::{
    persistence::{
        cache::{CacheEntry, ProtobufBudget},
        convert,
        encryption::UndecryptablePolicy,
        json_objects::JsonEncoder,
        protobuf_objects::ProtobufEncoder,
        registry::Resource,
        table_and_metadata::{self, IncludeObject},
    },
    state::request_scope::RequestScope,
    support::{
        encoded,
        negotiate::{Encoding, ResponseFormat, View},
        query::Query,
    },
};
use std::sync::Arc;

/// About how many bytes an event adds to its stored object.
const EVENT_OVERHEAD: usize = 256;

/// `type` of a watch event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventType {
    Added,
    Modified,
    Deleted,
    Bookmark,
    Error,
}

impl EventType {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            EventType::Added => "ADDED",
            EventType::Modified => "MODIFIED",
            EventType::Deleted => "DELETED",
            EventType::Bookmark => "BOOKMARK",
            EventType::Error => "ERROR",
        }
    }
}

/// Writes events of one watch.
pub(crate) struct WatchEncoder {
    resource: Arc<Resource>,
    form: ResponseFormat,
    include: IncludeObject,
    /// Whether the column definitions have been sent.
    columns_sent: bool,
    transcoder: Transcoder,
    json: JsonEncoder,
    /// Set for protobuf, which has no Table view.
    protobuf: Option<ProtobufEncoder>,
}

impl WatchEncoder {
    pub(crate) fn new(
        query: &Query,
        scope: &RequestScope<'_>,
        form: ResponseFormat,
        shape: Option<JsonShape>,
        budget: &Arc<ProtobufBudget>,
    ) -> Result<WatchEncoder, Status> {
        let resource = scope.resource.clone();
        let protobuf = match form.encoding {
            Encoding::Protobuf => {
                Some(ProtobufEncoder::new(resource.clone(), form.view != View::Full, budget.clone())?)
            }
            _ => None,
        };
        let include = IncludeObject::from_query(query);
        let (transcoder, json) = (Transcoder::default(), JsonEncoder::new(resource.clone(), shape, budget.clone()));
        Ok(WatchEncoder { resource, form, include, columns_sent: false, transcoder, json, protobuf })
    }

    pub(crate) fn view(&self) -> View {
        self.form.view
    }

    /// Frees scratch buffers until the next event.
    pub(crate) fn release_buffers(&mut self) {
        if let Some(messages) = &mut self.protobuf {
            messages.release_buffers();
        }
    }

    /// Writes the event for an object. `revision` is the revision of the object or of its deletion.
    pub(crate) fn event(&mut self, out: &mut Vec<u8>, kind: EventType, entry: &CacheEntry, revision: Revision) {
        // An undecryptable object has only its name, which is enough for a DELETED event.
        if entry.undecryptable && self.form.view == View::Full && kind != EventType::Deleted {
            let of = &self.resource.kind;
            if UndecryptablePolicy::for_resource(&of.group, &of.plural) != UndecryptablePolicy::NameOnly {
                return;
            }
        }
        if self.form.view == View::Full {
            out.reserve(entry.value.len() + EVENT_OVERHEAD);
        }
        let begin = out.len();
        if let Err(status) = self.object(out, kind, entry, revision) {
            out.truncate(begin);
            self.error(out, &status);
        }
    }

    fn object(
        &mut self,
        out: &mut Vec<u8>,
        kind: EventType,
        entry: &CacheEntry,
        revision: Revision,
    ) -> Result<(), Status> {
        if let Some(messages) = &mut self.protobuf {
            let message = messages.encode(entry, revision)?;
            protobuf::watch_frame(out, kind.as_str(), messages.types(), &message);
            return Ok(());
        }
        let resource = &self.resource;
        match (self.form.encoding, self.form.view) {
            (_, View::Full) => {
                begin(out, kind);
                self.json.write(out, entry, revision)?;
                out.extend_from_slice(b"}\n");
            }
            // The garbage collector watches the metadata of every object, so this path must be fast.
            (Encoding::Json, View::PartialMetadata | View::PartialMetadataList) if !self.form.beta => {
                begin(out, kind);
                table_and_metadata::write_partial(out, resource, &entry.value, revision)?;
                out.extend_from_slice(b"}\n");
            }
            _ => {
                let value = convert::from_stored(resource, encoded::decode(&entry.value, revision)?)?;
                let view = self.apply_view(value);
                self.value(out, kind, view);
            }
        }
        Ok(())
    }

    fn apply_view(&self, value: Value) -> Value {
        match self.form.view {
            View::Full => value,
            View::Table => table_and_metadata::table(&self.resource, std::iter::once(value), self.include, None),
            View::PartialMetadata | View::PartialMetadataList => table_and_metadata::partial(&value),
        }
    }

    /// Writes a bookmark: no event older than `revision` will follow.
    pub(crate) fn bookmark(&mut self, out: &mut Vec<u8>, revision: Revision, ends_initial: bool) {
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if ends_initial {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let is_whole = match self.form.view {
            View::Full => true,
            View::Table => self.include == IncludeObject::Object,
            View::PartialMetadata | View::PartialMetadataList => false,
        };
        let (api_version, kind) = if is_whole {
            (self.resource.api_version.as_str(), self.resource.kind.kind.as_ref())
        } else {
            ("meta.k8s.io/v1", "PartialObjectMetadata")
        };
        let mut object = json!({"kind": kind, "apiVersion": api_version, "metadata": metadata});
        if let Some(shape) = self.json.shape().filter(|_| is_whole && self.protobuf.is_none()) {
            shape.apply(&mut object);
        }
        let object = match self.form.view {
            View::Table => json!({
                "kind": "Table",
                "apiVersion": "meta.k8s.io/v1",
                "metadata": {"resourceVersion": revision.to_string()},
                "columnDefinitions": self.resource.strategy.column_definitions(),
                "rows": [{"cells": [], "object": object}],
            }),
            _ => object,
        };
        self.value(out, EventType::Bookmark, object);
    }

    /// The event that ends a watch with a failure.
    pub(crate) fn error(&mut self, out: &mut Vec<u8>, status: &Status) {
        self.value(out, EventType::Error, serde_json::to_value(status).unwrap_or_default());
    }

    fn value(&mut self, out: &mut Vec<u8>, kind: EventType, mut value: Value) {
        if self.form.beta {
            table_and_metadata::into_beta(&mut value);
        }
        // Only the first Table has the column definitions.
        if self.form.view == View::Table
            && let Some(columns) = value.get_mut("columnDefinitions")
            && std::mem::replace(&mut self.columns_sent, true)
        {
            *columns = Value::Null;
        }
        if self.form.encoding == Encoding::Protobuf {
            let text = |name: &str| value.get(name).and_then(Value::as_str).unwrap_or_default();
            let (types, json) = ((text("apiVersion"), text("kind")), value.to_string());
            if let Err(error) = self.transcoder.watch_frame(out, kind.as_str(), types, json.as_bytes()) {
                tracing::warn!(%error, "cannot encode the watch event as protobuf");
            }
            return;
        }
        begin(out, kind);
        // Writing JSON values to memory cannot fail.
        serde_json::to_writer(&mut *out, &value).unwrap_or_default();
        out.extend_from_slice(b"}\n");
    }
}

fn begin(out: &mut Vec<u8>, kind: EventType) {
    out.extend_from_slice(b"{\"type\":\"");
    out.extend_from_slice(kind.as_str().as_bytes());
    out.extend_from_slice(b"\",\"object\":");
}
