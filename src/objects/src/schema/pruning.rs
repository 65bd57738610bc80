//! Pruning of unknown fields, for lenient field validation and every write of a custom resource.

use serde_json::Value;

use super::{Body, Schema, Type};

/// Removes the fields that `schema` does not specify. Values of the wrong type are left for validation.
pub fn prune(value: &mut Value, schema: &Schema) {
    match value {
        Value::Object(map) if matches!(schema.ty(), Type::Any | Type::Object | Type::Map) => {
            let keep = schema.preserves_unknown();
            map.retain(|name, child| match schema.field(name) {
                Some(field) => {
                    prune(child, field);
                    true
                }
                None => keep,
            });
        }
        Value::Array(items) => {
            if let Some(schema) = schema.items() {
                items.iter_mut().for_each(|item| prune(item, schema));
            }
        }
        _ => {}
    }
}

/// Removes unknown metadata of embedded resources, and nothing else: a default may have them.
pub(super) fn prune_metadata(value: &mut Value, schema: &Schema) {
    match value {
        Value::Object(map) => {
            for (name, child) in map.iter_mut() {
                match schema.field(name) {
                    Some(field) if matches!(field.body, Body::Definition(_)) => prune(child, field),
                    Some(field) => prune_metadata(child, field),
                    None => {}
                }
            }
        }
        Value::Array(items) => {
            if let Some(schema) = schema.items() {
                items.iter_mut().for_each(|item| prune_metadata(item, schema));
            }
        }
        _ => {}
    }
}
