//! The Table and PartialObjectMetadata views, which clients request in the Accept header.

use jiff::Timestamp;
use objects::columns::definitions;
use objects::protobuf::JsonShape;
use objects::status::Status;
use objects::strategy::scale::{self, Scale};
use serde_json::{Map, Value, json};

use crate::{
    persistence::{cache::CacheEntry, convert, registry::Resource},
    support::{encoded, query::Query},
};

/// The `includeObject` parameter: what a table row carries besides its cells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IncludeObject {
    None,
    Metadata,
    Object,
}

impl IncludeObject {
    pub(crate) fn from_query(query: &Query) -> IncludeObject {
        match query.text("includeObject") {
            Some("None") => IncludeObject::None,
            Some("Object") => IncludeObject::Object,
            _ => IncludeObject::Metadata,
        }
    }
}

/// The PartialObjectMetadata of an object.
pub(crate) fn partial(object: &Value) -> Value {
    json!({
        "kind": "PartialObjectMetadata",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": object.get("metadata").cloned().unwrap_or_else(|| Value::Object(Map::new())),
    })
}

/// Relabels a view and everything nested in it as v1beta1.
pub(crate) fn into_beta(view: &mut Value) {
    let Some(members) = view.as_object_mut() else { return };
    match members.get_mut("apiVersion") {
        Some(version) if *version == "meta.k8s.io/v1" => *version = "meta.k8s.io/v1beta1".into(),
        _ => return,
    }
    if let Some(Value::Array(items)) = members.get_mut("items") {
        items.iter_mut().for_each(into_beta);
    }
    if let Some(Value::Array(rows)) = members.get_mut("rows") {
        rows.iter_mut().filter_map(|row| row.get_mut("object")).for_each(into_beta);
    }
}

/// A Table of objects. `metadata` is the list's; without it, the single object's resourceVersion is used.
pub(crate) fn table(
    resource: &Resource,
    objects: impl Iterator<Item = Value>,
    include: IncludeObject,
    metadata: Option<Value>,
) -> Value {
    let now = Timestamp::now();
    let mut version = Value::Null;
    let rows: Vec<Value> = objects
        .map(|object| {
            version = object.pointer("/metadata/resourceVersion").cloned().unwrap_or_default();
            row(resource, object, include, now)
        })
        .collect();
    let metadata = metadata.unwrap_or_else(|| json!({ "resourceVersion": version }));
    table_of(&resource.strategy.column_definitions(), &rows, &metadata)
}

/// A Table of one Scale, which is not a stored object.
pub(crate) fn scale_table(scale: &Scale, object: &Value, include: IncludeObject) -> Value {
    let shown = scale.to_object(object);
    let metadata = json!({"resourceVersion": shown.pointer("/metadata/resourceVersion")});
    let row = row_of(scale.cells(object, Timestamp::now()), shown, include);
    table_of(&definitions(scale::COLUMNS), &[row], &metadata)
}

fn table_of(columns: &Value, rows: &[Value], metadata: &Value) -> Value {
    json!({
        "kind": "Table",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": metadata,
        "columnDefinitions": columns,
        "rows": rows,
    })
}

/// Appends a table row of a stored object: its cells are read from the bytes and its metadata is copied.
pub(crate) fn write_row(
    out: &mut Vec<u8>,
    resource: &Resource,
    entry: &CacheEntry,
    include: IncludeObject,
    now: Timestamp,
) -> Result<(), Status> {
    if !convert::is_direct(resource, entry) {
        let row = row(resource, convert::from_stored(resource, entry.decode()?)?, include, now);
        return serde_json::to_writer(out, &row).map_err(Status::internal);
    }
    out.extend_from_slice(b"{\"cells\":");
    let mut cells = resource.strategy.cells_of_json(&entry.value, now);
    if cells.is_empty() {
        // The object is too deep to parse directly.
        cells = resource.strategy.cells(&entry.decode()?, now);
    }
    serde_json::to_writer(&mut *out, &cells).map_err(Status::internal)?;
    if include != IncludeObject::None {
        out.extend_from_slice(b",\"object\":");
    }
    match include {
        IncludeObject::None => {}
        IncludeObject::Metadata => encoded::splice_partial(out, &entry.value, entry.revision)?,
        IncludeObject::Object => {
            let start = out.len();
            convert::write_entry(out, resource, entry, entry.revision)?;
            if let Some(shape) = resource.json_shape {
                let stored = out.split_off(start);
                shape.write(out, &stored).map_err(Status::internal)?;
            }
        }
    }
    out.push(b'}');
    Ok(())
}

/// Appends the PartialObjectMetadata of a stored object.
pub(crate) fn write_partial(
    out: &mut Vec<u8>,
    resource: &Resource,
    stored: &[u8],
    revision: u64,
) -> Result<(), Status> {
    // Metadata does not depend on any schema.
    if resource.same_shape || resource.kind.custom {
        return encoded::splice_partial(out, stored, revision);
    }
    let object = convert::from_stored(resource, encoded::decode(stored, revision)?)?;
    serde_json::to_writer(out, &partial(&object)).map_err(Status::internal)
}

fn row(resource: &Resource, object: Value, include: IncludeObject, now: Timestamp) -> Value {
    row_of(cells(resource, &object, now), object, include)
}

/// Strategies read objects in their storage version.
fn cells(resource: &Resource, object: &Value, now: Timestamp) -> Vec<Value> {
    if resource.same_shape {
        return resource.strategy.cells(object, now);
    }
    let stored = convert::to_stored(resource, object.clone());
    stored.map(|stored| resource.strategy.cells(&stored, now)).unwrap_or_default()
}

fn row_of(cells: Vec<Value>, mut object: Value, include: IncludeObject) -> Value {
    let carried = match include {
        IncludeObject::None => return json!({ "cells": cells }),
        IncludeObject::Metadata => partial(&object),
        IncludeObject::Object => {
            if let Some(shape) = JsonShape::of_object(&object) {
                shape.apply(&mut object);
            }
            object
        }
    };
    json!({ "cells": cells, "object": carried })
}
