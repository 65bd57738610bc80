//! Computes the patch between two versions of an object.

use objects::patch::strategic_merge;
use objects::schema::Schema;
use serde_json::{Map, Value, json};

/// Returns a JSON merge patch, or `None` if the objects are equal.
pub(super) fn merge(from: &Value, to: &Value) -> Option<Value> {
    let (Value::Object(from), Value::Object(to)) = (from, to) else {
        return (from != to).then(|| to.clone());
    };
    let mut patch = Map::new();
    for name in from.keys().filter(|name| !to.contains_key(*name)) {
        patch.insert(name.clone(), Value::Null);
    }
    for (name, value) in to {
        let change = match from.get(name) {
            Some(old) => merge(old, value),
            None => Some(value.clone()),
        };
        patch.extend(change.map(|change| (name.clone(), change)));
    }
    (!patch.is_empty()).then(|| json!(patch))
}

/// Returns a strategic merge patch. It names only the list items that differ, so concurrent changes to other items are
/// preserved. Returns `None` if no such patch exists, for example with duplicate merge keys.
pub(super) fn strategic(from: &Value, to: &Value, schema: &Schema) -> Option<Value> {
    let patch = Value::Object(members(from.as_object()?, to.as_object()?, Some(schema)));
    let mut reached = from.clone();
    strategic_merge(&mut reached, patch.clone(), schema).ok()?;
    (reached == *to).then_some(patch)
}

fn members(from: &Map<String, Value>, to: &Map<String, Value>, schema: Option<&Schema>) -> Map<String, Value> {
    let mut patch = Map::new();
    for name in from.keys().filter(|name| !to.contains_key(*name)) {
        patch.insert(name.clone(), Value::Null);
    }
    for (name, value) in to.iter().filter(|(name, value)| from.get(*name) != Some(*value)) {
        let schema = schema.and_then(|schema| schema.field(name));
        let strategy = schema.map(Schema::patch_strategy).unwrap_or_default();
        match (from.get(name), value) {
            (Some(Value::Object(old)), Value::Object(new)) if !strategy.replace => {
                patch.insert(name.clone(), members(old, new, schema).into());
            }
            (Some(Value::Array(old)), Value::Array(new)) if strategy.merge => {
                match schema.and_then(Schema::merge_key) {
                    Some(key) => by_key(&mut patch, name, old, new, key, schema.and_then(Schema::items)),
                    None => scalars(&mut patch, name, old, new),
                }
            }
            _ => {
                patch.insert(name.clone(), value.clone());
            }
        }
    }
    patch
}

fn by_key(
    patch: &mut Map<String, Value>,
    name: &str,
    old: &[Value],
    new: &[Value],
    key: &str,
    schema: Option<&Schema>,
) {
    let with_key = |items: &[Value], wanted: &Value| items.iter().position(|item| item[key] == *wanted);
    let mut items = Vec::<Value>::new();
    for item in new {
        match (with_key(old, &item[key]).map(|at| &old[at]), item) {
            (Some(before), _) if before == item => {}
            (Some(Value::Object(before)), Value::Object(after)) => {
                let mut change = members(before, after, schema);
                change.insert(key.to_owned(), item[key].clone());
                items.push(change.into());
            }
            _ => items.push(item.clone()),
        }
    }
    let gone = old.iter().filter(|item| with_key(new, &item[key]).is_none());
    items.extend(gone.map(|item| json!({"$patch": "delete", key: item[key]})));
    let order: Vec<Value> = new.iter().map(|item| json!({key: item[key]})).collect();
    patch.insert(format!("$setElementOrder/{name}"), order.into());
    if !items.is_empty() {
        patch.insert(name.to_owned(), items.into());
    }
}

fn scalars(patch: &mut Map<String, Value>, name: &str, old: &[Value], new: &[Value]) {
    let only = |these: &[Value], others: &[Value]| -> Vec<Value> {
        these.iter().filter(|item| !others.contains(item)).cloned().collect()
    };
    let (gone, added) = (only(old, new), only(new, old));
    patch.insert(format!("$setElementOrder/{name}"), new.into());
    if !gone.is_empty() {
        patch.insert(format!("$deleteFromPrimitiveList/{name}"), gone.into());
    }
    if !added.is_empty() {
        patch.insert(name.to_owned(), added.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::patch::merge_patch;

    #[test]
    fn merge_patch_turns_old_into_new() {
        let from = json!({"a": 1, "b": {"c": [1, 2], "d": "x"}, "e": {}});
        let to = json!({"a": 1, "b": {"c": [2], "f": {"g": 1}}});
        let patch = merge(&from, &to).unwrap();
        assert_eq!(patch, json!({"b": {"c": [2], "d": null, "f": {"g": 1}}, "e": null}));
        let mut changed = from.clone();
        merge_patch(&mut changed, patch);
        assert_eq!(changed, to);
        assert_eq!(merge(&from, &from), None);
    }

    fn pod(containers: &Value) -> Value {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"finalizers": ["a", "b"]}, "spec": {"containers": containers}})
    }

    fn schema() -> &'static Schema {
        objects::kinds::find_object("v1", "Pod").and_then(objects::schema::of).unwrap()
    }

    #[test]
    fn strategic_patch_omits_unchanged_items() {
        let from = pod(&json!([{"name": "a", "image": "x"}, {"name": "b", "image": "y"}, {"name": "c"}]));
        let mut to = pod(&json!([{"name": "a", "image": "x"}, {"name": "b", "image": "z"}]));
        to["metadata"]["finalizers"] = json!(["b"]);
        let patch = strategic(&from, &to, schema()).unwrap();
        assert_eq!(
            patch["spec"]["containers"],
            json!([{"name": "b", "image": "z"}, {"$patch": "delete", "name": "c"}])
        );
        assert_eq!(patch["metadata"]["$deleteFromPrimitiveList/finalizers"], json!(["a"]));
    }

    #[test]
    fn items_with_the_same_key_have_no_strategic_patch() {
        let ports = |last: i64| json!([{"name": "a", "ports": [{"containerPort": 53, "protocol": "TCP"}, {"containerPort": 53, "protocol": "UDP", "hostPort": last}]}]);
        assert_eq!(strategic(&pod(&ports(1)), &pod(&ports(2)), schema()), None);
    }
}
