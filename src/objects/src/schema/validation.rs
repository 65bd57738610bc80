//! Value validation of custom objects against their schema, with the messages kube-apiserver gives.

mod bounds;
mod embedded;
mod lists;

use serde_json::Value;

use super::{
    Body, Extra, Format, Schema, Type, format,
    rules::{by_keys, keys_of},
};
use crate::field::{BadValue, Errors, FieldError, MAX_ERRORS, Path};

/// Validates `value` against its schema. `metadata` is checked only against the schema's own constraints, because the
/// API machinery validates it for every kind.
pub fn validate(value: &Value, schema: &Schema) -> Errors {
    let mut outcome = Outcome::default();
    outcome.check(value, None, schema, &Path::root(""));
    lists::check(&mut outcome.errors, value, schema, &Path::root(""));
    outcome.errors
}

/// [`validate`] with ratcheting against `old`. Errors in unchanged values are returned separately, because the schema
/// may be newer than the object.
pub fn validate_change(value: &Value, old: &Value, schema: &Schema) -> (Errors, Vec<FieldError>) {
    let errors = validate(value, schema);
    if errors.is_empty() {
        return (errors, Vec::new());
    }
    let mut outcome = Outcome::default();
    outcome.check(value, Some(old), schema, &Path::root(""));
    let Outcome { mut errors, mut unchanged, .. } = outcome;
    check_lists(&mut errors, &mut unchanged, (value, old), schema);
    (errors, unchanged)
}

/// [`validate_change`] for a status update. Only the status is validated, so that an outdated spec does not block
/// controllers.
pub fn validate_status(value: &Value, old: &Value, schema: &Schema) -> (Errors, Vec<FieldError>) {
    let (mut errors, mut unchanged) = (Errors::default(), Vec::new());
    if let (Some(status), Some(schema)) = (value.get("status"), schema.field("status")) {
        // Start the paths here, as upstream's messages do.
        let mut outcome = Outcome::default();
        outcome.check(status, old.get("status"), schema, &Path::root(""));
        let path = Path::root("status");
        errors.extend_below(&path, outcome.errors);
        unchanged.extend(outcome.unchanged.into_iter().map(|error| error.prefixed(&path)));
    }
    check_lists(&mut errors, &mut unchanged, (value, old), schema);
    (errors, unchanged)
}

/// Checks for duplicates in sets and maps. Like upstream, it skips all lists if the old object had any duplicate.
fn check_lists(errors: &mut Errors, unchanged: &mut Vec<FieldError>, (new, old): (&Value, &Value), schema: &Schema) {
    let lists_of = |value: &Value| {
        let mut errors = Errors::default();
        lists::check(&mut errors, value, schema, &Path::root(""));
        errors
    };
    let found = lists_of(new);
    if found.is_empty() || lists_of(old).is_empty() {
        errors.extend(found);
    } else {
        unchanged.extend(found.into_vec());
    }
}

/// The errors found and the number of checks that passed. If all alternatives fail, the one that passed the most checks
/// is reported.
#[derive(Default)]
struct Outcome {
    errors: Errors,
    /// Errors in unchanged values.
    unchanged: Vec<FieldError>,
    passed: u32,
}

impl Outcome {
    /// `old` is the value before an update, if it can be correlated.
    fn check(&mut self, value: &Value, old: Option<&Value>, schema: &Schema, path: &Path<'_>) {
        let before = self.errors.len();
        self.check_all(value, old, schema, path);
        if self.errors.len() > before && old.is_some_and(|old| is_unchanged(value, old, schema)) {
            let remaining = MAX_ERRORS.saturating_sub(self.unchanged.len());
            self.unchanged.extend(self.errors.split_off(before).into_iter().take(remaining));
        }
    }

    fn check_all(&mut self, value: &Value, old: Option<&Value>, schema: &Schema, path: &Path<'_>) {
        if self.check_type(value, schema, path) {
            self.passed += 1;
        }
        if let Some(extra) = schema.extra() {
            self.check_junctions(value, extra, path);
        }
        bounds::check(&mut self.errors, value, schema, path);
        if let Value::String(text) = value {
            self.check_format(text, schema, path);
        }
        if let Some(extra) = schema.extra().filter(|e| !e.enumeration.is_empty()) {
            self.check_enumeration(value, extra, path);
        }
        match value {
            Value::Object(map) => self.check_object(map, old, schema, path),
            Value::Array(items) => {
                // Correlate items only when needed: most objects are new or valid.
                let keys = old.map(|_| keys(schema)).unwrap_or_default();
                let known = by_keys(&keys, old);
                let Some(schema) = schema.items() else { return };
                for (index, item) in items.iter().enumerate() {
                    let old = if known.is_empty() { None } else { known.get(&keys_of(&keys, item)).copied() };
                    self.check(item, old, schema, &path.index(index));
                }
            }
            _ => {}
        }
    }

    fn check_type(&mut self, value: &Value, schema: &Schema, path: &Path<'_>) -> bool {
        let actual = json_type(value);
        if value.is_null() && (schema.is_nullable() || schema.ty() == Type::Any) {
            return true;
        }
        let (fits, wanted) = match schema.ty() {
            Type::Any => (true, ""),
            Type::String => (value.is_string(), "string"),
            Type::Integer => (is_integer(value), "integer"),
            Type::Number => (value.is_number(), "number"),
            Type::Boolean => (value.is_boolean(), "boolean"),
            Type::Object | Type::Map => (value.is_object(), "object"),
            Type::List => (value.is_array(), "array"),
            Type::IntOrString => (value.is_string() || is_integer(value), "integer,string"),
            Type::Quantity => (value.is_string() || value.is_number(), "string"),
        };
        if !fits {
            let detail = format!("{path} in body must be of type {wanted}: \"{actual}\"");
            self.errors.type_invalid(path, actual, &detail);
        }
        fits
    }

    fn check_junctions(&mut self, value: &Value, extra: &Extra, path: &Path<'_>) {
        // upstream loses the path of a composite error
        let nowhere = Path::root("<nil>");
        let attempt = |schema: &Schema| {
            let mut outcome = Self::default();
            outcome.check(value, None, schema, path);
            outcome
        };
        if !extra.any_of.is_empty() {
            let tried: Vec<Self> = extra.any_of.iter().map(attempt).collect();
            if tried.iter().all(|o| !o.errors.is_empty()) {
                let message = format!("\"{path}\" must validate at least one schema (anyOf)");
                self.errors.invalid(&nowhere, "", &message);
                self.take_best(tried);
            }
        }
        if !extra.one_of.is_empty() {
            let tried: Vec<Self> = extra.one_of.iter().map(attempt).collect();
            let valid = tried.iter().filter(|o| o.errors.is_empty()).count();
            if valid != 1 {
                let found =
                    if valid == 0 { "Found none valid".into() } else { format!("Found {valid} valid alternatives") };
                let message = format!("\"{path}\" must validate one and only one schema (oneOf). {found}");
                self.errors.invalid(&nowhere, "", &message);
                if valid == 0 {
                    self.take_best(tried);
                }
            }
        }
        if !extra.all_of.is_empty() {
            let tried: Vec<Self> = extra.all_of.iter().map(attempt).collect();
            let valid = tried.iter().filter(|o| o.errors.is_empty()).count();
            let total = tried.len();
            tried.into_iter().for_each(|outcome| self.errors.extend(outcome.errors));
            if valid != total {
                let more = if valid == 0 { ". None validated" } else { "" };
                let message = format!("\"{path}\" must validate all the schemas (allOf){more}");
                self.errors.invalid(&nowhere, "", &message);
            }
        }
        if extra.not.as_ref().is_some_and(|schema| attempt(schema).errors.is_empty()) {
            self.errors.invalid(&nowhere, "", &format!("\"{path}\" must not validate the schema (not)"));
        }
        self.passed += 1;
    }

    fn take_best(&mut self, tried: Vec<Self>) {
        // On a tie, take the first.
        if let Some(best) = tried.into_iter().rev().max_by_key(|o| o.passed) {
            self.errors.extend(best.errors);
        }
    }

    fn check_format(&mut self, text: &str, schema: &Schema, path: &Path<'_>) {
        let name = match schema.format() {
            Format::Byte => "byte",
            Format::DateTime => "date-time",
            Format::Other(name) => name,
            Format::None | Format::Int32 | Format::Int64 | Format::Double => return,
        };
        if matches!(schema.ty(), Type::String | Type::Any) && format::matches(name, text) == Some(false) {
            let detail = format!("{path} in body must be of type {}: {}", name, crate::status::quote(text));
            self.errors.type_invalid(path, text, &detail);
        }
    }

    fn check_enumeration(&mut self, value: &Value, extra: &Extra, path: &Path<'_>) {
        if extra.enumeration.iter().any(|allowed| same(allowed, value)) {
            return;
        }
        let shown = |allowed: &Value| match allowed {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        let allowed: Vec<String> = extra.enumeration.iter().map(shown).collect();
        let allowed: Vec<&str> = allowed.iter().map(String::as_str).collect();
        self.errors.not_supported(path, bad_value(value), &allowed);
    }

    fn check_object(
        &mut self,
        map: &serde_json::Map<String, Value>,
        old: Option<&Value>,
        schema: &Schema,
        path: &Path<'_>,
    ) {
        for (name, child) in map {
            let Some(field) = schema.field(name) else { continue };
            if matches!(field.body, Body::Definition(_)) {
                // the injected ObjectMeta: only the CRD's own constraints on it
                if let Some(extra) = field.extra.as_deref() {
                    self.check_junctions(child, extra, &path.child(name));
                }
                continue;
            }
            // `apiVersion` follows the request and does not count as a change.
            let is_type_field = path.is_root() && matches!(name.as_str(), "apiVersion" | "kind");
            let old = old.filter(|_| !is_type_field).and_then(|old| old.get(name));
            self.check(child, old, field, &path.child(name));
        }
        if schema.is_embedded_resource() {
            embedded::check(&mut self.errors, map, path);
        }
        for name in schema.required() {
            if !map.contains_key(name.as_ref()) {
                self.errors.required(&path.child(name), "");
            }
        }
    }
}

/// The list map keys.
fn keys(schema: &Schema) -> Vec<String> {
    schema.map_keys().iter().map(ToString::to_string).collect()
}

/// Whether a value is unchanged, ignoring the order of keyed items.
pub(super) fn is_unchanged(value: &Value, old: &Value, schema: &Schema) -> bool {
    match (value, old) {
        (Value::Object(fields), Value::Object(before)) => {
            let is_same = |(name, field): (&String, &Value)| match (before.get(name), schema.field(name)) {
                (Some(old), Some(schema)) => is_unchanged(field, old, schema),
                (old, _) => old == Some(field),
            };
            fields.len() == before.len() && fields.iter().all(is_same)
        }
        (Value::Array(items), Value::Array(before)) if !schema.map_keys().is_empty() => {
            let (keys, Some(schema)) = (keys(schema), schema.items()) else { return value == old };
            let known = by_keys(&keys, Some(old));
            let is_same = |item| known.get(&keys_of(&keys, item)).is_some_and(|old| is_unchanged(item, old, schema));
            items.len() == before.len() && items.iter().all(is_same)
        }
        _ => value == old,
    }
}

/// Value equality with numeric comparison: 1 equals 1.0.
fn same(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => a == b || a.as_f64() == b.as_f64(),
        _ => a == b,
    }
}

fn is_integer(value: &Value) -> bool {
    value.is_i64() || value.is_u64() || value.as_f64().is_some_and(|f| f.fract() == 0.0)
}

fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(n) if n.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

pub(super) fn bad_value(value: &Value) -> BadValue {
    match value {
        Value::String(text) => text.into(),
        other => BadValue::json(other),
    }
}
