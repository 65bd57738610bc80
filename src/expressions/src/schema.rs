//! CEL types from the structural schemas (`openAPIV3Schema`) of CRDs. Values without a size limit in the schema are
//! bounded by the maximum request size. These bounds feed the cost estimates that decide whether a rule is accepted.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value as Json, json};

use crate::types::{Field, ListKind, ListType, MapType, ObjectType, Type, UNBOUNDED};

const MAX_REQUEST_BYTES: u64 = 3 * 1024 * 1024;

impl Type {
    /// Returns the type for a schema, or `None` if the schema has no type information and expressions cannot access the
    /// value. `resource` marks the schema of a whole resource, which always has `metadata`, `kind` and `apiVersion`.
    pub fn from_schema(schema: &Json, resource: bool) -> Option<Self> {
        convert(schema, resource).map(|(found, _)| found)
    }
}

/// The cardinality of a schema node: how often it can occur in one object. A rule's estimated cost is multiplied by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Occurrence(Option<u64>);

impl Occurrence {
    /// The cardinality of the root, and of properties outside any list or map.
    pub const ONCE: Self = Self(Some(1));

    /// The cardinality of the elements of a list or map with this schema.
    #[must_use]
    pub fn of_elements(self, schema: &Json) -> Self {
        let most = limit(schema, if schema["type"] == "array" { "maxItems" } else { "maxProperties" });
        Self(self.0.zip(most).map(|(outer, most)| outer.saturating_mul(most)))
    }

    /// The worst-case cost of a rule at this node. Compare it with [`crate::limits::RULE`], and the sum with
    /// [`crate::limits::SCHEMA`]. An unbounded node occurs as often as its values fit into a request.
    pub fn cost(self, estimate: u64, schema: &Json) -> u64 {
        let fitting = || MAX_REQUEST_BYTES / (convert(schema, false).map_or(1, |(_, size)| size) + 1);
        estimate.saturating_mul(self.0.unwrap_or_else(fitting))
    }
}

/// Returns the type and the minimum JSON size of a value in bytes.
fn convert(schema: &Json, resource: bool) -> Option<(Type, u64)> {
    if schema["x-kubernetes-int-or-string"] == true {
        return Some((Type::Dyn(longest(schema).unwrap_or(MAX_REQUEST_BYTES - 2)), 1));
    }
    let resource = resource || schema["x-kubernetes-embedded-resource"] == true;
    match schema["type"].as_str()? {
        "array" => list(schema),
        "object" if schema["additionalProperties"].is_object() => map(schema),
        "object" => Some(object(schema, resource)),
        "string" => Some(string(schema)),
        "boolean" => Some((Type::Bool, 4)),
        "number" => Some((Type::Double, 1)),
        "integer" => Some((Type::Int, 1)),
        _ => None,
    }
}

fn limit(schema: &Json, name: &str) -> Option<u64> {
    let limit = &schema[name];
    limit.as_u64().or_else(|| limit.as_i64().map(|_| 0))
}

fn list(schema: &Json) -> Option<(Type, u64)> {
    let (element, size) = convert(&schema["items"], false)?;
    let most = limit(schema, "maxItems").unwrap_or((MAX_REQUEST_BYTES - 2) / (size + 1));
    let kind = match schema["x-kubernetes-list-type"].as_str() {
        Some("set") => ListKind::Set,
        Some("map") => {
            let keys = schema["x-kubernetes-list-map-keys"].as_array().into_iter().flatten();
            ListKind::Map(keys.filter_map(|key| key.as_str().map(str::to_owned)).collect())
        }
        _ => ListKind::Atomic,
    };
    Some((Type::List(Arc::new(ListType { element, most, kind })), 2))
}

fn map(schema: &Json) -> Option<(Type, u64)> {
    let (value, size) = convert(&schema["additionalProperties"], false)?;
    let most = limit(schema, "maxProperties").unwrap_or((MAX_REQUEST_BYTES - 2) / (size + 6));
    // Upstream estimates keys as empty strings, and existing CRDs rely on that.
    Some((Type::Map(Arc::new(MapType { key: Type::String(0), value, most })), 2))
}

fn object(schema: &Json, resource: bool) -> (Type, u64) {
    let mut fields = BTreeMap::new();
    let mut size = 2;
    let required = |name: &str| schema["required"].as_array().is_some_and(|all| all.iter().any(|one| one == name));
    let mut add = |name: &str, property: &Json| {
        let (Some(escaped), Some((value, least))) = (crate::escape(name), convert(property, false)) else { return };
        if required(name) && property.get("default").is_none() {
            size += name.len() as u64 + least + 4;
        }
        fields.insert(escaped, Field { name: name.to_owned(), value });
    };
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        add(name, property);
    }
    if resource {
        let string = json!({"type": "string"});
        add("kind", &string);
        add("apiVersion", &string);
        add("metadata", &json!({"type": "object", "properties": {"name": string, "generateName": string}}));
    }
    (Type::Object(Arc::new(ObjectType { fields })), size)
}

/// The maximum size in bytes of a string with `maxLength`. A character takes up to four bytes, and requests are limited
/// in bytes.
fn longest(schema: &Json) -> Option<u64> {
    limit(schema, "maxLength").map(|most| most.saturating_mul(4))
}

fn string(schema: &Json) -> (Type, u64) {
    match schema["format"].as_str() {
        Some("byte") => return (Type::Bytes(limit(schema, "maxLength").unwrap_or(MAX_REQUEST_BYTES - 2)), 2),
        Some("duration") => return (Type::Duration, 3),
        Some("date") => return (Type::Timestamp, 12),
        Some("date-time") => return (Type::Timestamp, 21),
        Some("quantity") => return (Type::QUANTITY, 2),
        _ => {}
    }
    let of_enum = || {
        let words = schema["enum"].as_array().filter(|words| !words.is_empty())?;
        words.iter().filter_map(|word| word.as_str()).map(|word| word.len() as u64).max()
    };
    let most = longest(schema).or_else(of_enum).unwrap_or(MAX_REQUEST_BYTES - 2);
    (Type::String(most.min(UNBOUNDED - 1)), 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_bounds_come_from_schema_or_request_limit() {
        let schema = json!({"type": "object", "properties": {
            "short": {"type": "string", "maxLength": 10},
            "few": {"type": "array", "maxItems": 3, "items": {"type": "integer"}},
            "many": {"type": "array", "items": {"type": "integer"}},
            "any": {"x-kubernetes-preserve-unknown-fields": true},
        }});
        let Some(Type::Object(object)) = Type::from_schema(&schema, true) else { panic!("an object") };
        let most = |name: &str| object.fields[name].value.most();
        assert_eq!((most("short"), most("few"), most("many")), (40, 3, (MAX_REQUEST_BYTES - 2) / 2));
        assert!(!object.fields.contains_key("any"));
        assert!(object.fields.contains_key("metadata"));
    }

    #[test]
    fn rule_cost_is_multiplied_by_list_cardinality() {
        let list = |limits: Json| {
            let mut schema = json!({"type": "array", "items": {"type": "integer"}});
            schema.as_object_mut().unwrap().extend(limits.as_object().unwrap().clone());
            schema
        };
        let few = Occurrence::ONCE.of_elements(&list(json!({"maxItems": 5})));
        assert_eq!(few.of_elements(&list(json!({"maxItems": 4}))).cost(3, &json!({"type": "integer"})), 60);
        let many = few.of_elements(&list(json!({}))).of_elements(&list(json!({"maxItems": 4})));
        assert_eq!(many.cost(1, &json!({"type": "integer"})), MAX_REQUEST_BYTES / 2);
    }
}
