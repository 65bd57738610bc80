//! Strict field validation: which fields of an object its schema does not know, worded as kube-apiserver words them.

use serde_json::Value;

use super::{ListType, Schema, Type};
use crate::field::shortened;

/// Upstream reports at most this many problems of one document.
pub(super) const LIMIT: usize = 100;

/// One `unknown field "spec.containers[0].foo"` per field the schema does not specify; empty when all are known.
/// Used for `fieldValidation=Strict` (see [`strict_error`]) and, one warning each, for `fieldValidation=Warn`.
pub fn unknown_fields(value: &Value, schema: &Schema) -> Vec<String> {
    problems(Style::Decoder, value, schema)
}

/// Like [`unknown_fields`], with the wording of server-side apply, which always rejects undeclared fields:
/// `.spec.containers[name="a"].foo: field not declared in schema`.
pub fn undeclared_fields(value: &Value, schema: &Schema) -> Vec<String> {
    problems(Style::Apply, value, schema)
}

/// The message format.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Style {
    Decoder,
    Apply,
}

impl Style {
    fn problem(self, path: &str) -> String {
        let path = shortened(path);
        match self {
            Self::Decoder => format!("unknown field \"{path}\""),
            Self::Apply => format!(".{path}: field not declared in schema"),
        }
    }

    /// Appends the step to an item of a list.
    fn push_item(self, path: &mut String, list: &Schema, index: usize, item: &Value) {
        let keys = list.map_keys();
        if self == Self::Decoder || list.list_type() != ListType::Map || keys.is_empty() {
            return push_index(path, index);
        }
        let keys = keys.iter().filter_map(|key| Some(format!("{key}={}", item.get(key.as_ref())?)));
        path.push('[');
        path.push_str(&keys.collect::<Vec<_>>().join(","));
        path.push(']');
    }
}

/// The text of the error that lists all strict decoding problems of one request.
pub fn strict_error(problems: &[String]) -> String {
    format!("strict decoding error: {}", problems.join(", "))
}

fn problems(style: Style, value: &Value, schema: &Schema) -> Vec<String> {
    let mut found = Vec::new();
    if has_unknown_field(value, schema) {
        walk(style, value, schema, &mut String::new(), &mut found);
    }
    found
}

/// Whether [`walk`] would find anything. It builds no paths.
fn has_unknown_field(value: &Value, schema: &Schema) -> bool {
    match value {
        Value::Object(map) if matches!(schema.ty(), Type::Any | Type::Object | Type::Map) => {
            map.iter().any(|(name, child)| match schema.field(name) {
                Some(field) => has_unknown_field(child, field),
                None => !schema.preserves_unknown(),
            })
        }
        Value::Array(items) => schema.items().is_some_and(|of| items.iter().any(|item| has_unknown_field(item, of))),
        _ => false,
    }
}

fn walk(style: Style, value: &Value, schema: &Schema, path: &mut String, found: &mut Vec<String>) {
    let length = path.len();
    match value {
        Value::Object(map) if matches!(schema.ty(), Type::Any | Type::Object | Type::Map) => {
            for (name, child) in map {
                if found.len() >= LIMIT {
                    return;
                }
                push_name(path, name);
                match schema.field(name) {
                    Some(field) => walk(style, child, field, path, found),
                    None if schema.preserves_unknown() => {}
                    None => found.push(style.problem(path)),
                }
                path.truncate(length);
            }
        }
        Value::Array(items) => {
            let Some(of_items) = schema.items() else { return };
            for (index, item) in items.iter().enumerate() {
                style.push_item(path, schema, index, item);
                walk(style, item, of_items, path, found);
                path.truncate(length);
            }
        }
        _ => {}
    }
}

pub(super) fn push_name(path: &mut String, name: &str) {
    if !path.is_empty() {
        path.push('.');
    }
    path.push_str(name);
}

pub(super) fn push_index(path: &mut String, index: usize) {
    path.push('[');
    path.push_str(&index.to_string());
    path.push(']');
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::{Random, sample_pod};

    #[test]
    fn shortens_long_paths() {
        let (name, kept) = ("é".repeat(100_000), |count| "é".repeat(count));
        let pod = serde_json::json!({"spec": {"containers": [{"name": name, "typo": 1}]}});
        let problems = undeclared_fields(&pod, crate::schema::definition("io.k8s.api.core.v1.Pod").unwrap());
        let path = format!(r#".spec.containers[name="{}...{}"].typo"#, kept(245), kept(252));
        assert_eq!(problems, [format!("{path}: field not declared in schema")]);
        let problems = crate::schema::duplicate_fields(format!(r#"{{"{name}":{{"a":0,"a":0}}}}"#).as_bytes());
        assert_eq!(problems, [format!(r#"duplicate field "{}...{}.a""#, kept(256), kept(255))]);
    }

    #[test]
    fn quick_check_agrees_with_the_full_walk() {
        let schema = crate::schema::definition("io.k8s.api.core.v1.Pod").unwrap();
        let mut random = Random(6);
        for _ in 0..500 {
            let (mut pod, mut found) = (sample_pod(), Vec::new());
            (0..random.below(4)).for_each(|_| random.mutate(&mut pod));
            walk(Style::Decoder, &pod, schema, &mut String::new(), &mut found);
            assert_eq!(has_unknown_field(&pod, schema), !found.is_empty(), "{pod}");
        }
    }
}
