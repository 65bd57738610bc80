//! Removal of fields that are no longer applied, and of nulls.

use super::{child_schema, edge, repeated};
use crate::apply::paths::{FieldSet, field_edge};
use crate::schema::{MapType, Schema, Type};
use serde_json::Value;

/// Removes the fields that are in `former` but not in `owned`.
pub(in crate::apply) fn prune(value: &mut Value, former: &FieldSet, owned: &FieldSet, schema: &Schema) {
    prune_value(value, former, owned, Some(schema));
}

fn prune_value(value: &mut Value, former: &FieldSet, owned: &FieldSet, schema: Option<&Schema>) {
    if former.children.is_empty() {
        return;
    }
    match value {
        Value::Object(members) => {
            let fields =
                former.children.iter().filter_map(|(path, child)| Some((path, path.strip_prefix("f:")?, child)));
            for (path, name, child) in fields {
                let Some(field) = members.get_mut(name) else { continue };
                let of = child_schema(schema, path);
                match owned.children.get(path) {
                    Some(kept) => prune_value(field, child, kept, of),
                    None if has_keys_of_its_own(field, child, of) => {
                        prune_value(field, child, &FieldSet::default(), of);
                    }
                    None => drop(members.remove(name)),
                }
            }
        }
        Value::Array(items) => {
            let Some(list) = schema else { return };
            let edges: Vec<Option<String>> = items.iter().map(|item| edge(0, item, list).ok()).collect();
            let repeated = repeated(edges.iter().flatten());
            let mut edges = edges.into_iter();
            items.retain_mut(|item| {
                let Some(path) = edges.next().flatten() else { return true };
                match (former.children.get(path.as_str()), owned.children.get(path.as_str())) {
                    (None, _) => true,
                    (Some(_), None) => false,
                    // Owning one field of an item does not keep the item, which would lose all its other fields.
                    (Some(child), Some(kept)) if child.member && !kept.member => false,
                    // Items with duplicate keys count as one field and are not pruned individually.
                    _ if repeated.contains(&path) => true,
                    (Some(child), Some(kept)) => {
                        prune_value(item, child, kept, list.items());
                        true
                    }
                }
            });
        }
        _ => {}
    }
}

/// Whether a map, such as annotations, has keys that were not applied. The server may have set them, so they stay. In a
/// struct, the remaining fields are defaults and are pruned with it.
fn has_keys_of_its_own(value: &Value, applied: &FieldSet, schema: Option<&Schema>) -> bool {
    let is_map = schema.is_some_and(|schema| schema.values().is_some() && schema.map_type() == MapType::Granular);
    let mut members = value.as_object().filter(|_| is_map).into_iter().flatten();
    members.any(|(name, _)| !applied.children.contains_key(field_edge(name).as_str()))
}

/// Removes nulls from an applied configuration, except in nullable fields. Upstream rejects nulls in non-nullable
/// fields of custom resources, but Helm charts often contain them.
pub(in crate::apply) fn strip_nulls(value: &mut Value, schema: &Schema) {
    match value {
        Value::Object(members) => {
            members.retain(|name, member| {
                let may_be_null = |field: &Schema| field.is_nullable() || field.ty() == Type::Any;
                !member.is_null() || schema.field(name).map_or_else(|| schema.preserves_unknown(), may_be_null)
            });
            for (name, member) in members.iter_mut() {
                if let Some(field) = schema.field(name) {
                    strip_nulls(member, field);
                }
            }
        }
        Value::Array(items) => {
            if let Some(schema) = schema.items() {
                items.iter_mut().for_each(|item| strip_nulls(item, schema));
            }
        }
        _ => {}
    }
}
