//! Encodes a list response: the header, each item, and the trailer. Items are written from their stored bytes as the
//! client reads them. Human-readable formats (YAML, indented JSON) are built in memory. Called by `list`.

use std::sync::Arc;

use http::Response;
use jiff::Timestamp;
use objects::{protobuf::ListForm, status::Status};
use serde_json::{Map, Value};

use crate::{
    persistence::{
        cache::CacheEntry, convert, json_objects::JsonEncoder, protobuf_objects::ProtobufEncoder, registry::Resource,
        table_and_metadata,
    },
    support::{
        body::Body,
        chunks::{Chunks, Pieces},
        negotiate::{Encoding, ResponseFormat, View},
        protobuf_envelope,
    },
    verbs::{request_context::RequestContext, respond},
};

/// The objects to send, with the list's metadata.
pub(super) struct ListPage {
    pub(super) resource: Arc<Resource>,
    pub(super) entries: Vec<Arc<CacheEntry>>,
    pub(super) metadata: Map<String, Value>,
}

/// Appends one item.
type WriteItem = Box<dyn FnMut(&mut Vec<u8>, &CacheEntry) -> Result<(), Status> + Send>;

/// The framing of a list and the encoder of its items.
struct ListParts {
    head: Vec<u8>,
    separator: &'static [u8],
    write: WriteItem,
    end: Vec<u8>,
}

pub(super) fn send(call: &RequestContext, page: ListPage, form: ResponseFormat) -> Result<Response<Body>, Status> {
    let include = table_and_metadata::IncludeObject::from_query(&call.query);
    let parts = match (form.encoding, form.view) {
        (Encoding::PrettyJson | Encoding::Yaml, _) => return send_buffered(call, &page, include, form),
        _ if form.beta => return send_buffered(call, &page, include, form),
        (Encoding::Protobuf, view) => protobuf(call, &page, view != View::Full)?,
        (Encoding::Json, View::Full) => full(call, &page)?,
        (Encoding::Json, View::Table) => table(&page, include)?,
        (Encoding::Json, View::PartialMetadata | View::PartialMetadataList) => partial(&page)?,
    };
    respond::chunks(call, form.encoding, Chunks::new(pieces(parts, page.entries)))
}

fn pieces(mut parts: ListParts, entries: Vec<Arc<CacheEntry>>) -> Pieces {
    let mut entries = entries.into_iter();
    let mut before = std::mem::take(&mut parts.head);
    Box::new(move |out| {
        out.append(&mut before);
        let Some(entry) = entries.next() else {
            out.append(&mut parts.end);
            return Ok(false);
        };
        (parts.write)(out, &entry)?;
        if entries.len() > 0 {
            out.extend_from_slice(parts.separator);
        }
        Ok(true)
    })
}

/// The parts of a JSON list. `members` precede the items.
fn json_parts(kind: &str, api_version: &str, members: &[(&str, &Value)], items: &str, write: WriteItem) -> ListParts {
    let mut head = format!("{{\"kind\":\"{kind}\",\"apiVersion\":\"{api_version}\"");
    for (name, value) in members {
        head.push_str(&format!(",\"{name}\":{value}"));
    }
    head.push_str(&format!(",\"{items}\":["));
    ListParts { head: head.into_bytes(), separator: b",", write, end: b"]}".to_vec() }
}

fn full(call: &RequestContext, page: &ListPage) -> Result<ListParts, Status> {
    let resource = page.resource.clone();
    let (kind, metadata) = (resource.kind.list_kind.clone(), Value::Object(page.metadata.clone()));
    let version = resource.api_version.clone();
    let (shape, needs_types) = (call.json_shape(&resource), call.needs_item_types());
    let encoder = JsonEncoder::new(resource, shape, call.api.watch_cache.protobuf_budget().clone());
    let write = move |out: &mut Vec<u8>, entry: &CacheEntry| match needs_types {
        true => encoder.write(out, entry, entry.revision),
        false => encoder.write_item(out, entry),
    };
    Ok(json_parts(&kind, &version, &[("metadata", &metadata)], "items", Box::new(write)))
}

fn table(page: &ListPage, include: table_and_metadata::IncludeObject) -> Result<ListParts, Status> {
    let resource = page.resource.clone();
    let metadata = Value::Object(page.metadata.clone());
    let columns = resource.strategy.column_definitions();
    let now = Timestamp::now();
    let write =
        move |out: &mut Vec<u8>, entry: &CacheEntry| table_and_metadata::write_row(out, &resource, entry, include, now);
    let members = [("metadata", &metadata), ("columnDefinitions", &columns)];
    Ok(json_parts("Table", "meta.k8s.io/v1", &members, "rows", Box::new(write)))
}

fn partial(page: &ListPage) -> Result<ListParts, Status> {
    let resource = page.resource.clone();
    let metadata = Value::Object(page.metadata.clone());
    let write = move |out: &mut Vec<u8>, entry: &CacheEntry| {
        table_and_metadata::write_partial(out, &resource, &entry.value, entry.revision)
    };
    let members = [("metadata", &metadata)];
    Ok(json_parts("PartialObjectMetadataList", "meta.k8s.io/v1", &members, "items", Box::new(write)))
}

/// The header of a protobuf list holds the total length of its items, which are full objects or metadata only.
fn protobuf(call: &RequestContext, page: &ListPage, partial: bool) -> Result<ListParts, Status> {
    let resource = page.resource.clone();
    let (version, kind) = match partial {
        true => ("meta.k8s.io/v1".to_owned(), "PartialObjectMetadataList".into()),
        false => (resource.api_version.clone(), resource.kind.list_kind.clone()),
    };
    let form = ListForm::of(&version, &kind).map_err(protobuf_envelope::encode_error)?;
    let budget = call.api.watch_cache.protobuf_budget().clone();
    let mut messages = ProtobufEncoder::with_definition(resource, partial, form.item_definition(), budget);
    let size = page.entries.iter().map(|entry| messages.size(entry)).sum::<Result<usize, Status>>()?;
    let own = serde_json::json!({ "metadata": page.metadata }).to_string();
    let (mut head, mut end) = (Vec::new(), Vec::new());
    form.head(&mut head, (&version, &kind), own.as_bytes(), size).map_err(protobuf_envelope::encode_error)?;
    ListForm::end(&mut end);
    let write = move |out: &mut Vec<u8>, entry: &CacheEntry| {
        messages.encode(entry, entry.revision).map(|item| out.extend_from_slice(&item))
    };
    Ok(ListParts { head, separator: b"", write: Box::new(write), end })
}

fn send_buffered(
    call: &RequestContext,
    page: &ListPage,
    include: table_and_metadata::IncludeObject,
    form: ResponseFormat,
) -> Result<Response<Body>, Status> {
    let resource = &page.resource;
    let objects = page.entries.iter().map(|entry| convert::from_stored(resource, entry.decode()?));
    let objects: Vec<Value> = objects.collect::<Result<_, Status>>()?;
    let metadata = Value::Object(page.metadata.clone());
    let mut list = match form.view {
        View::Table => table_and_metadata::table(resource, objects.into_iter(), include, Some(metadata)),
        View::PartialMetadata | View::PartialMetadataList => serde_json::json!({
            "kind": "PartialObjectMetadataList",
            "apiVersion": "meta.k8s.io/v1",
            "metadata": metadata,
            "items": objects.iter().map(table_and_metadata::partial).collect::<Vec<_>>(),
        }),
        View::Full => serde_json::json!({
            "kind": resource.kind.list_kind,
            "apiVersion": resource.api_version,
            "metadata": metadata,
            "items": objects,
        }),
    };
    if form.beta {
        table_and_metadata::into_beta(&mut list);
    }
    Ok(respond::bytes(call, 200, form.encoding, respond::encode_for(call, list, form.encoding)?.into()))
}
