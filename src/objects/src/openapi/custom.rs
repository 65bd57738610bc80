//! Definitions of custom kinds: the CRD's own schema with the object envelope put in.

use serde_json::{Map, Value, json};

use super::Dialect;
use super::descriptions::{DefinitionDescriptions, Descriptions};
use super::schemas::{META, gvk, set_text};
use crate::{kinds::Kind, strategy::SelectableField};

/// The schema of one custom row.
#[derive(Clone, Copy, Debug)]
pub struct CustomSchema<'a> {
    /// [`Kind::schema`] of the row.
    pub definition: &'a str,
    /// `openAPIV3Schema` as the CRD has it: JSON, which is decoded only for as long as its definition is being written.
    pub schema: Option<&'a str>,
    /// The selectable fields, other than name and namespace.
    pub selectable: &'a [SelectableField],
}

impl CustomSchema<'_> {
    pub(super) fn decode(&self) -> Option<Value> {
        self.schema.and_then(|text| serde_json::from_str(text).ok())
    }

    /// Adds the kind's selectable fields to its definition.
    pub(super) fn add_selectable_fields(&self, definition: &mut Value) {
        let own = self.selectable.iter().filter(|field| !field.label.starts_with("metadata."));
        let fields: Vec<Value> = own.map(|field| json!({"fieldPath": field.label})).collect();
        if !fields.is_empty() {
            definition["x-kubernetes-selectable-fields"] = fields.into();
        }
    }
}

/// The definition of which `apiVersion`, `kind` and `metadata` take their descriptions.
const MODEL: &str = "io.k8s.api.core.v1.ConfigMap";
const PRESERVES: &str = "x-kubernetes-preserve-unknown-fields";

pub(super) fn object(dialect: Dialect, kind: &Kind, schema: Option<Value>, texts: &Descriptions) -> Value {
    let kinds = json!([gvk(&kind.group, &kind.version, &kind.kind)]);
    // Swagger 2.0 clients reject unlisted fields, so an object that preserves unknown fields lists no properties.
    if dialect == Dialect::V2 && schema.as_ref().is_none_or(|schema| schema.get(PRESERVES) == Some(&Value::Bool(true)))
    {
        return json!({"type": "object", "x-kubernetes-group-version-kind": kinds});
    }
    let mut out = match schema {
        Some(Value::Object(map)) => map,
        _ => Map::from_iter([(PRESERVES.to_owned(), Value::Bool(true))]),
    };
    if dialect == Dialect::V2 {
        simplify(&mut out);
    }
    out.insert("type".into(), "object".into());
    let properties = out.entry("properties").or_insert_with(|| json!({}));
    if let Value::Object(properties) = properties {
        envelope(dialect, properties, "ObjectMeta", &texts.for_definition(MODEL));
    }
    out.insert("x-kubernetes-group-version-kind".into(), kinds);
    Value::Object(out)
}

pub(super) fn list(dialect: Dialect, kind: &Kind, texts: &Descriptions) -> Value {
    let mut properties = Map::new();
    let text = format!("The {} found.", kind.plural);
    properties.insert(
        "items".into(),
        json!({"description": text, "type": "array", "items": dialect.reference(&kind.schema)}),
    );
    envelope(dialect, &mut properties, "ListMeta", &texts.for_definition(&format!("{MODEL}List")));
    json!({
        "type": "object",
        "required": ["items"],
        "properties": properties,
        "x-kubernetes-group-version-kind": [gvk(&kind.group, &kind.version, &kind.list_kind)],
    })
}

fn envelope(dialect: Dialect, properties: &mut Map<String, Value>, meta: &str, texts: &DefinitionDescriptions<'_>) {
    let reference = dialect.reference(&format!("{META}.{meta}"));
    let metadata = match dialect {
        Dialect::V2 => reference,
        Dialect::V3 => json!({"allOf": [reference]}),
    };
    let fields =
        [("apiVersion", json!({"type": "string"})), ("kind", json!({"type": "string"})), ("metadata", metadata)];
    for (name, mut field) in fields {
        if let Value::Object(field) = &mut field
            && !field.contains_key("$ref")
        {
            set_text(field, texts.field(name));
        }
        properties.insert(name.into(), field);
    }
}

/// Drops what Swagger 2.0 cannot express; a node that loses its meaning accepts any value. One array without an item
/// type would make clients reject the whole document.
fn simplify(schema: &mut Map<String, Value>) {
    let is = |schema: &Map<String, Value>, key: &str| schema.get(key) == Some(&Value::Bool(true));
    let nullable = is(schema, "nullable");
    for key in ["allOf", "anyOf", "oneOf", "not", "nullable", "default", "x-kubernetes-validations"] {
        schema.remove(key);
    }
    if nullable || is(schema, PRESERVES) {
        schema.remove("items");
        schema.remove("properties");
    }
    let is_bare_list = schema.get("type").is_some_and(|ty| ty == "array") && !schema.contains_key("items");
    if nullable || is_bare_list || is(schema, "x-kubernetes-int-or-string") {
        schema.remove("type");
    }
    for key in ["items", "additionalProperties"] {
        if let Some(Value::Object(child)) = schema.get_mut(key) {
            simplify(child);
        }
    }
    if let Some(Value::Object(properties)) = schema.get_mut("properties") {
        properties.values_mut().filter_map(Value::as_object_mut).for_each(simplify);
    }
}
