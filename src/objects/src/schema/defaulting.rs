//! Defaults of a CRD's schema, and the nulls that stand for "not set".

use serde_json::Value;

use super::{Body, Schema, Type, prune};

/// Limit on the values that defaults may add to one object. Nested defaults multiply, so a small schema could exhaust
/// memory. An object that needs more is too large to store.
const MAX_DEFAULTED_VALUES: usize = 1_000_000;

/// Sets defaults for absent fields, and for null fields that are not nullable; a null without default in a field
/// that is not nullable is dropped. Goes into present objects, map values and list items only, but into a default
/// just set as well.
pub fn default(value: &mut Value, schema: &Schema) {
    default_within(value, schema, &mut { MAX_DEFAULTED_VALUES });
}

/// Like [`default`], until the budget is exhausted.
pub(super) fn default_within(value: &mut Value, schema: &Schema, remaining: &mut usize) {
    match value {
        Value::Object(map) => {
            map.retain(|name, child| {
                !child.is_null() || schema.field(name).is_none_or(|f| accepts_null(f) || f.default_value().is_some())
            });
            for (name, field) in schema.fields() {
                let Some(wanted) = field.default_value() else { continue };
                let unset = map.get(name.as_ref()).is_none_or(|v| v.is_null() && !field.is_nullable());
                if unset && take(remaining, wanted) {
                    map.insert(name.to_string(), wanted.clone());
                }
            }
            for (name, child) in map.iter_mut() {
                let Some(field) = schema.field(name) else { continue };
                set_null(child, field, remaining);
                default_within(child, field, remaining);
                // Apply the CRD's defaults for the metadata of an embedded resource, which is otherwise a standard
                // ObjectMeta.
                if let (Body::Definition(_), Some(extra)) = (&field.body, field.extra.as_deref()) {
                    for own in extra.all_of.iter().filter(|own| !own.fields().is_empty()) {
                        default_within(child, own, remaining);
                        prune(child, field);
                    }
                }
            }
        }
        Value::Array(items) => {
            let Some(schema) = schema.items() else { return };
            for item in items {
                set_null(item, schema, remaining);
                default_within(item, schema, remaining);
            }
        }
        _ => {}
    }
}

fn set_null(value: &mut Value, schema: &Schema, remaining: &mut usize) {
    if let (true, false, Some(wanted)) = (value.is_null(), schema.is_nullable(), schema.default_value())
        && take(remaining, wanted)
    {
        *value = wanted.clone();
    }
}

/// Charges a copy of `value` to the budget. If it does not fit, the budget is exhausted.
fn take(remaining: &mut usize, value: &Value) -> bool {
    let left = remaining.checked_sub(count(value));
    *remaining = left.unwrap_or(0);
    left.is_some()
}

fn count(value: &Value) -> usize {
    1 + match value {
        Value::Object(members) => members.values().map(count).sum(),
        Value::Array(items) => items.iter().map(count).sum(),
        _ => 0,
    }
}

/// A field that preserves unknown fields must also be nullable to accept null. A field with no schema at all, as under
/// `additionalProperties: true`, always accepts it.
fn accepts_null(field: &Schema) -> bool {
    field.is_nullable() || field.ty() == Type::Any && !field.resolved().preserve_unknown
}
