//! Field specs, which name the fields that a transformer changes.

use serde::Deserialize;
use serde_json::{Map, Value};

use super::resource::ResourceId;
use crate::error::{Result, local_error};

/// A field path in all objects of a kind. An empty group, version or kind matches any. Lists on the path are traversed
/// implicitly.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct FieldSpec {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) kind: String,
    pub(super) path: String,
    /// Whether to create the field if it is missing.
    #[serde(rename = "create")]
    pub(super) create_missing: bool,
}

pub(super) type Change<'c> = dyn FnMut(&mut Value) -> Result<()> + 'c;

impl FieldSpec {
    pub(super) fn matches(&self, id: &ResourceId) -> bool {
        id.has_gvk(&self.group, &self.version, &self.kind)
    }

    /// Applies `change` to the field. `fresh` is the initial value of a newly created field.
    pub(super) fn change(&self, object: &mut Value, fresh: Option<&Value>, change: &mut Change<'_>) -> Result<()> {
        let steps = split(&self.path, '/');
        walk(object, &steps, fresh.filter(|_| self.create_missing), change).map_err(|error| error.context(&self.path))
    }
}

fn walk(value: &mut Value, steps: &[String], fresh: Option<&Value>, change: &mut Change<'_>) -> Result<()> {
    let Some((step, rest)) = steps.split_first() else { return change(value) };
    match value {
        Value::Null => Ok(()),
        Value::Array(items) => {
            for item in items {
                walk(item, steps, fresh, change)?;
            }
            Ok(())
        }
        Value::Object(members) => {
            // `containers[]` marks a list, which is never created.
            let (name, is_list) = step.strip_suffix("[]").map_or((step.as_str(), false), |name| (name, true));
            if (is_list || fresh.is_none()) && !members.contains_key(name) {
                return Ok(());
            }
            let next = members.entry(name).or_insert(Value::Null);
            if next.is_null() {
                *next = match fresh {
                    _ if is_list => Value::Array(Vec::new()),
                    Some(fresh) if rest.is_empty() => fresh.clone(),
                    Some(_) => Value::Object(Map::new()),
                    None => Value::Null,
                };
            }
            walk(next, rest, fresh, change)
        }
        _ => Err(local_error("expected sequence or mapping node")),
    }
}

/// Splits a path. A backslash escapes the separator.
pub(super) fn split(path: &str, separator: char) -> Vec<String> {
    let mut steps: Vec<String> = Vec::new();
    for part in path.strip_prefix(separator).unwrap_or(path).split(separator) {
        match steps.pop() {
            Some(open) if open.ends_with('\\') => {
                steps.push(format!("{}{separator}{part}", &open[..open.len() - 1]));
            }
            Some(whole) => steps.extend([whole, part.to_owned()]),
            None => steps.push(part.to_owned()),
        }
    }
    steps
}

/// Formats a scalar as a string.
pub(super) fn scalar_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn set(path: &str, create_missing: bool, mut object: Value) -> Value {
        let place = FieldSpec { path: path.to_owned(), create_missing, ..FieldSpec::default() };
        let fresh = json!({});
        place
            .change(&mut object, Some(&fresh), &mut |value: &mut Value| {
                *value = json!("x");
                Ok(())
            })
            .unwrap();
        object
    }

    #[test]
    fn traverses_lists_and_creates_missing_fields() {
        assert_eq!(set("a/b", false, json!({"a": [{"b": 1}, {"c": 1}]})), json!({"a": [{"b": "x"}, {"c": 1}]}));
        assert_eq!(set("a/b", false, json!({})), json!({}));
        assert_eq!(set("a/b", true, json!({"a": null})), json!({"a": {"b": "x"}}));
        assert_eq!(set("a[]/b", true, json!({})), json!({}));
        assert_eq!(set("a[]/b", true, json!({"a": [{}]})), json!({"a": [{"b": "x"}]}));
    }

    #[test]
    fn backslash_escapes_the_separator() {
        assert_eq!(split("metadata/annotations/a.b\\/c", '/'), ["metadata", "annotations", "a.b/c"]);
        assert_eq!(split("/a/b", '/'), ["a", "b"]);
        assert_eq!(split("a", '/'), ["a"]);
    }
}
