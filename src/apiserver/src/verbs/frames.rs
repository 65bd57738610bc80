//! Watch events on the wire: one JSON document per line, or length-delimited protobuf, in the view the client wants.

use objects::{
    protobuf::{self, Transcoder},
    status::Status,
};
use serde_json::{Value, json};
use storage::Revision;

use crate::{
    plain::{
        encoded,
        negotiate::{Encoding, Form, View},
        query::Query,
    },
    state::place::Place,
    stored::{
        cache::{Entry, Shelf},
        convert,
        encryption::Lost,
        messages::Messages,
        registry::Resource,
        views::{self, Include},
    },
};
use std::sync::Arc;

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
pub(crate) struct Frames {
    resource: Arc<Resource>,
    form: Form,
    include: Include,
    /// Whether the client knows the columns of the tables.
    is_headed: bool,
    transcoder: Transcoder,
    /// For protobuf, which has no tables.
    messages: Option<Messages>,
}

impl Frames {
    pub(crate) fn new(query: &Query, place: &Place<'_>, form: Form, shelf: &Arc<Shelf>) -> Result<Frames, Status> {
        let resource = place.resource.clone();
        let messages = match form.encoding {
            Encoding::Protobuf => Some(Messages::new(resource.clone(), form.view != View::Full, shelf.clone())?),
            _ => None,
        };
        let include = Include::of(query);
        Ok(Frames { resource, form, include, is_headed: false, transcoder: Transcoder::default(), messages })
    }

    pub(crate) fn view(&self) -> View {
        self.form.view
    }

    /// Holds as little memory as it can until the next event.
    pub(crate) fn rest(&mut self) {
        if let Some(messages) = &mut self.messages {
            messages.rest();
        }
    }

    /// An object's event; `revision` is the object's, or that of its removal.
    pub(crate) fn event(&mut self, out: &mut Vec<u8>, kind: EventType, entry: &Entry, revision: Revision) {
        // Of what cannot be decrypted there is only the name, which is enough to say that it is gone.
        if entry.lost && self.form.view == View::Full && kind != EventType::Deleted {
            let of = &self.resource.kind;
            if Lost::of(&of.group, &of.plural) != Lost::Named {
                return;
            }
        }
        let begin = out.len();
        if let Err(status) = self.object(out, kind, entry, revision) {
            out.truncate(begin);
            self.error(out, &status);
        }
    }

    fn object(&mut self, out: &mut Vec<u8>, kind: EventType, entry: &Entry, revision: Revision) -> Result<(), Status> {
        if let Some(messages) = &mut self.messages {
            let message = messages.of(entry, revision)?;
            protobuf::watch_frame(out, kind.as_str(), messages.types(), &message);
            return Ok(());
        }
        let resource = &self.resource;
        match (self.form.encoding, self.form.view) {
            (_, View::Full) => {
                begin(out, kind);
                convert::write_entry(out, resource, entry, revision)?;
                out.extend_from_slice(b"}\n");
            }
            // The garbage collector watches the metadata of all objects there are.
            (Encoding::Json, View::PartialMetadata | View::PartialMetadataList) if !self.form.beta => {
                begin(out, kind);
                views::write_partial(out, resource, &entry.value, revision)?;
                out.extend_from_slice(b"}\n");
            }
            _ => {
                let value = convert::from_stored(resource, encoded::decode(&entry.value, revision)?)?;
                let view = self.shown(value);
                self.value(out, kind, view);
            }
        }
        Ok(())
    }

    fn shown(&self, value: Value) -> Value {
        match self.form.view {
            View::Full => value,
            View::Table => views::table(&self.resource, std::iter::once(value), self.include, None),
            View::PartialMetadata | View::PartialMetadataList => views::partial(&value),
        }
    }

    /// A bookmark: nothing older than `revision` is still to come.
    pub(crate) fn bookmark(&mut self, out: &mut Vec<u8>, revision: Revision, ends_initial: bool) {
        let mut metadata = json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        if ends_initial {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let is_whole = match self.form.view {
            View::Full => true,
            View::Table => self.include == Include::Object,
            View::PartialMetadata | View::PartialMetadataList => false,
        };
        let (api_version, kind) = if is_whole {
            (self.resource.api_version.as_str(), self.resource.kind.kind.as_ref())
        } else {
            ("meta.k8s.io/v1", "PartialObjectMetadata")
        };
        let object = json!({"kind": kind, "apiVersion": api_version, "metadata": metadata});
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
            views::into_beta(&mut value);
        }
        // Columns come with the first table only.
        if self.form.view == View::Table
            && let Some(columns) = value.get_mut("columnDefinitions")
            && std::mem::replace(&mut self.is_headed, true)
        {
            *columns = Value::Null;
        }
        if self.form.encoding == Encoding::Protobuf {
            let text = |name: &str| value.get(name).and_then(Value::as_str).unwrap_or_default();
            let (types, json) = ((text("apiVersion"), text("kind")), value.to_string());
            if let Err(error) = self.transcoder.watch_frame(out, kind.as_str(), types, json.as_bytes()) {
                tracing::warn!(%error, "an object cannot be sent as protobuf");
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
