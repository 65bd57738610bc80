//! Kustomize's strategic merge, which differs from the API server's: patched items move to the front of their list,
//! lists of unknown kinds are replaced, and `$patch` is the only directive.

use serde_json::{Map, Value};

use super::field_spec::scalar_text;
use super::merge_schema::MergeSchema;

const DIRECTIVE: &str = "$patch";

/// Returns the patched value, or `None` if it is deleted. Errors include the path in the object.
pub(super) fn merged(current: Option<Value>, patch: Value, shape: MergeSchema<'_>) -> Result<Option<Value>, String> {
    let current = current.filter(|current| !current.is_null());
    match (current, patch) {
        (_, Value::Null) => Ok(None),
        (None, Value::Object(patch)) => mapping(Map::new(), patch, shape),
        (Some(Value::Object(current)), Value::Object(patch)) => mapping(current, patch, shape),
        (None, Value::Array(patch)) => list(Vec::new(), patch, shape),
        (Some(Value::Array(current)), Value::Array(patch)) => list(current, patch, shape),
        (Some(current), patch) if kind(&current) != kind(&patch) => {
            Err(format!(": the patch has {} where the object has {}", kind(&patch), kind(&current)))
        }
        (_, value) => Ok(Some(value)),
    }
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Object(_) => "a mapping",
        Value::Array(_) => "a list",
        _ => "a scalar",
    }
}

fn mapping(
    mut current: Map<String, Value>,
    mut patch: Map<String, Value>,
    shape: MergeSchema<'_>,
) -> Result<Option<Value>, String> {
    match patch.remove(DIRECTIVE).as_ref().map(Value::as_str) {
        None | Some(Some("merge")) => {}
        Some(Some("replace")) => current.clear(),
        Some(Some("delete")) => return Ok(None),
        Some(other) => return Err(format!(": unknown patch strategy '{}'", other.unwrap_or_default())),
    }
    for (name, value) in patch {
        let before = current.remove(&name);
        let after = merged(before, value, shape.field(&name)).map_err(|error| format!("/{name}{error}"))?;
        if let Some(after) = after {
            current.insert(name, after);
        }
    }
    Ok(Some(Value::Object(current)))
}

fn list(mut current: Vec<Value>, mut patch: Vec<Value>, shape: MergeSchema<'_>) -> Result<Option<Value>, String> {
    let Some(keys) = shape.keys() else { return Ok(Some(Value::Array(patch))) };
    // An item with only a directive applies to the whole list.
    let directive =
        |item: &Value| item.as_object().filter(|item| item.len() == 1)?.get(DIRECTIVE)?.as_str().map(str::to_owned);
    match patch.iter().find_map(directive).as_deref() {
        Some("replace") => current.clear(),
        Some("delete") => return Ok(None),
        _ => {}
    }
    patch.retain(|item| directive(item).is_none());
    let mut items = Vec::with_capacity(current.len() + patch.len());
    for item in patch {
        let place = find_item(&current, &item, &keys);
        let before = place.map(|place| current.remove(place));
        let after = merged(before, item, shape.items()).map_err(|error| format!("[]{error}"))?;
        items.extend(after.filter(|after| after.as_object().is_none_or(|after| !after.is_empty())));
    }
    items.append(&mut current);
    Ok(Some(Value::Array(items)))
}

/// Finds the item that a patch item refers to. A port without a protocol matches any protocol, unless there is an exact
/// match.
fn find_item(current: &[Value], item: &Value, keys: &[&str]) -> Option<usize> {
    if keys.is_empty() {
        return current.iter().position(|known| known == item);
    }
    let says = |item: &Value, key: &str| item.get(key).and_then(scalar_text);
    let is_same = |known: &Value| keys.iter().all(|key| says(known, key) == says(item, key));
    let is_like = |known: &Value| {
        let (one, other) = (|key: &&str| says(known, key), |key: &&str| says(item, key));
        keys.iter().all(|key| one(key).is_none() || other(key).is_none() || one(key) == other(key))
            && keys.iter().any(|key| one(key).is_some() && one(key) == other(key))
    };
    // An item without any merge key matches nothing.
    if keys.iter().all(|key| says(item, key).is_none()) {
        return None;
    }
    current.iter().position(is_same).or_else(|| current.iter().position(is_like))
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::{kinds, schema};
    use serde_json::json;

    fn patched(current: Value, patch: Value) -> Value {
        let schema = kinds::find_object("v1", "Pod").and_then(schema::of).and_then(|pod| pod.field("spec"));
        merged(Some(current), patch, MergeSchema::BuiltIn(schema.unwrap())).unwrap().unwrap_or_default()
    }

    /// The expected values come from upstream Kustomize.
    #[test]
    fn patched_items_come_first() {
        let pod = json!({"containers": [{"name": "a", "image": "i"}, {"name": "b", "args": ["x", "y"], "env": [
            {"name": "A", "value": "a"}, {"name": "B", "value": "b"}, {"name": "C", "value": "c"}]}]});
        let patch = json!({"containers": [{"name": "side", "resources": null}, {"name": "b", "args": ["n"], "env": [
            {"name": "B", "value": "new"}, {"name": "Z", "value": "z"}, {"name": "A", "$patch": "delete"}]}]});
        let expected = json!({"containers": [{"name": "side"}, {"name": "b", "args": ["n"], "env": [
            {"name": "B", "value": "new"}, {"name": "Z", "value": "z"}, {"name": "C", "value": "c"}]},
            {"name": "a", "image": "i"}]});
        assert_eq!(patched(pod, patch), expected);
    }

    #[test]
    fn ports_merge_by_number_and_protocol() {
        let ports = |ports: Value| json!({"containers": [{"name": "a", "ports": ports}]});
        let before = ports(json!([{"containerPort": 80, "protocol": "TCP"}, {"containerPort": 81}]));
        let named = patched(before.clone(), ports(json!([{"containerPort": 80, "name": "web"}])));
        let expected = json!([{"containerPort": 80, "protocol": "TCP", "name": "web"}, {"containerPort": 81}]);
        assert_eq!(named, ports(expected));
        let other = patched(before, ports(json!([{"containerPort": 80, "protocol": "UDP"}])));
        assert_eq!(other["containers"][0]["ports"].as_array().map(Vec::len), Some(3));
    }

    #[test]
    fn directives_replace_and_delete() {
        let pod = json!({"nodeSelector": {"a": "b"}, "volumes": [{"name": "v", "emptyDir": {}}], "hostname": "h"});
        let patch = json!({"nodeSelector": {"$patch": "replace", "k": "v"}, "hostname": null,
            "volumes": [{"$patch": "replace"}, {"name": "w", "configMap": {"name": "c", "items": null}}]});
        let expected = json!({"nodeSelector": {"k": "v"}, "volumes": [{"name": "w", "configMap": {"name": "c"}}]});
        assert_eq!(patched(pod, patch), expected);
        assert_eq!(merged(Some(json!({"a": 1})), json!({"$patch": "delete"}), MergeSchema::Unknown), Ok(None));
    }

    #[test]
    fn lists_of_unknown_kinds_are_replaced() {
        let patch = json!({"l": [{"name": "b"}], "m": {"a": null}});
        let got = merged(Some(json!({"l": [{"name": "a"}], "m": {"a": 1, "c": 2}})), patch, MergeSchema::Unknown);
        assert_eq!(got, Ok(Some(json!({"l": [{"name": "b"}], "m": {"c": 2}}))));
        let wrong = merged(Some(json!({"a": {"b": [1]}})), json!({"a": {"b": {}}}), MergeSchema::Unknown);
        assert_eq!(wrong, Err("/a/b: the patch has a mapping where the object has a list".to_owned()));
    }
}
