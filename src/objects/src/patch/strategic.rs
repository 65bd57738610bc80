//! Strategic merge patch: a merge patch that knows, from the schema, which lists are merged by key and which values
//! are replaced whole. Directives: `$patch`, `$retainKeys`, `$deleteFromPrimitiveList/f`, `$setElementOrder/f`.

mod order;

use super::PatchError;
use crate::schema::Schema;
use order::{identities, identity, ordered};
use serde_json::{Map, Value};
use std::collections::{HashMap, HashSet};

type Object = Map<String, Value>;

const PATCH: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const DELETE_FROM: &str = "$deleteFromPrimitiveList/";
const ELEMENT_ORDER: &str = "$setElementOrder/";
/// A patch may repeat a merge key, such as a port for two protocols. Each repetition works through the whole item
/// again, so the total size of those items is limited.
const MAX_REPEATED_BYTES: usize = 8 << 20;

/// Merges `patch` into `current`, an object that `schema` describes.
pub fn strategic_merge(current: &mut Value, patch: Value, schema: &Schema) -> Result<(), PatchError> {
    match (current, patch) {
        (Value::Object(current), Value::Object(patch)) => merge_object(current, patch, Some(schema), &mut 0),
        _ => Err(malformed("a strategic merge patch must be an object")),
    }
}

fn malformed(text: impl Into<String>) -> PatchError {
    PatchError::Malformed(text.into())
}

/// `repeated` counts toward [`MAX_REPEATED_BYTES`].
fn merge_object(
    current: &mut Object,
    mut patch: Object,
    schema: Option<&Schema>,
    repeated: &mut usize,
) -> Result<(), PatchError> {
    match patch.remove(PATCH).as_ref().map(Value::as_str) {
        None | Some(Some("merge")) => {}
        Some(Some("replace")) => {
            *current = without_directives(patch);
            return Ok(());
        }
        Some(Some("delete")) => {
            current.clear();
            return Ok(());
        }
        Some(other) => return Err(malformed(format!("unknown patch type: {}", other.unwrap_or("not a string")))),
    }
    if let Some(retained) = patch.remove(RETAIN_KEYS) {
        retain_keys(current, &patch, &retained)?;
    }
    let orders = take_prefixed(&mut patch, ELEMENT_ORDER)?;
    for (field, removed) in take_prefixed(&mut patch, DELETE_FROM)? {
        if let Some(Value::Array(items)) = current.get_mut(&field) {
            let removed: HashSet<String> = identities(&removed, None).into_iter().collect();
            items.retain(|item| !removed.contains(&identity(item, None)));
        }
    }
    let merge_key = |field: &str| schema.and_then(|schema| schema.field(field)).and_then(Schema::merge_key);
    let former = |field: &String| match current.get(field) {
        Some(Value::Array(items)) => identities(items, merge_key(field)),
        _ => Vec::new(),
    };
    let before: Vec<Vec<String>> = orders.iter().map(|(field, _)| former(field)).collect();
    for (field, value) in patch {
        let schema = schema.and_then(|schema| schema.field(&field));
        if value.is_null() {
            current.remove(&field);
        } else {
            merge_field(current, field, value, schema, repeated)?;
        }
    }
    for ((field, order), former) in orders.into_iter().zip(before) {
        let merge_key = merge_key(&field);
        if let Some(Value::Array(items)) = current.get_mut(&field) {
            *items = ordered(std::mem::take(items), &identities(&order, merge_key), &former, merge_key);
        }
    }
    Ok(())
}

fn merge_field(
    current: &mut Object,
    field: String,
    value: Value,
    schema: Option<&Schema>,
    repeated: &mut usize,
) -> Result<(), PatchError> {
    let strategy = schema.map(Schema::patch_strategy).unwrap_or_default();
    match value {
        Value::Object(patch) if !strategy.replace => {
            let slot = current.entry(field).or_insert_with(|| Value::Object(Object::new()));
            // A patch of another type replaces; an empty object is a value too, and stays.
            if !slot.is_object() {
                *slot = Value::Object(Object::new());
            }
            let Value::Object(target) = slot else { return Ok(()) };
            merge_object(target, patch, schema, repeated)
        }
        Value::Array(patch) if strategy.merge => {
            let slot = current.entry(field.clone()).or_insert_with(|| Value::Array(Vec::new()));
            if !slot.is_array() {
                *slot = Value::Array(Vec::new());
            }
            let Value::Array(target) = slot else { return Ok(()) };
            merge_list(target, patch, &field, schema, repeated)
        }
        whole => {
            current.insert(field, plain(whole));
            Ok(())
        }
    }
}

/// Merges a list whose strategy is merge, and orders it as the patch does: new items come first.
fn merge_list(
    current: &mut Vec<Value>,
    patch: Vec<Value>,
    field: &str,
    schema: Option<&Schema>,
    repeated: &mut usize,
) -> Result<(), PatchError> {
    let merge_key = schema.and_then(Schema::merge_key);
    let (former, order) = (identities(current, merge_key), identities(&patch, merge_key));
    match merge_key {
        Some(key) => merge_by_key(current, patch, field, key, schema.and_then(Schema::items), repeated)?,
        None => merge_scalars(current, patch, field)?,
    }
    *current = ordered(std::mem::take(current), &order, &former, merge_key);
    Ok(())
}

/// Merges scalars as a set.
fn merge_scalars(current: &mut Vec<Value>, patch: Vec<Value>, field: &str) -> Result<(), PatchError> {
    let mut known: HashSet<String> = identities(current, None).into_iter().collect();
    for item in patch {
        if item.is_object() {
            return Err(PatchError::Unprocessable(format!("{field} has no merge key to merge its objects by")));
        }
        if known.insert(identity(&item, None)) {
            current.push(item);
        }
    }
    Ok(())
}

/// Merges objects by their merge key: those to delete first, then the others in their order, as upstream does.
fn merge_by_key(
    current: &mut Vec<Value>,
    patch: Vec<Value>,
    field: &str,
    key: &str,
    schema: Option<&Schema>,
    repeated: &mut usize,
) -> Result<(), PatchError> {
    let says = |item: &Value, directive: &str| item.get(PATCH).and_then(Value::as_str) == Some(directive);
    if patch.iter().any(|item| says(item, "replace")) {
        let items = patch.into_iter().filter(|item| item.get(PATCH).is_none());
        *current = items.map(plain).collect();
        return Ok(());
    }
    let (mut merged, mut deleted) = (Vec::with_capacity(patch.len()), HashSet::new());
    for item in patch {
        let is_deleted = says(&item, "delete");
        let Value::Object(item) = item else {
            return Err(malformed(format!("{field}: an item to merge by {key} must be an object")));
        };
        let Some(identity) = item.get(key).map(Value::to_string) else {
            return Err(malformed(format!("map: {} does not contain declared merge key: {key}", Value::Object(item))));
        };
        if is_deleted {
            deleted.insert(identity);
        } else {
            merged.push((identity, item));
        }
    }
    if !deleted.is_empty() {
        current.retain(|item| item.get(key).is_none_or(|identity| !deleted.contains(&identity.to_string())));
    }
    // If keys are duplicated, the first item is merged.
    let mut places: HashMap<String, usize> = HashMap::with_capacity(current.len());
    for (place, identity) in current.iter().enumerate().filter_map(|(place, item)| Some((place, item.get(key)?))) {
        places.entry(identity.to_string()).or_insert(place);
    }
    let mut seen = HashSet::new();
    for (identity, mut item) in merged {
        let target = places.get(&identity).and_then(|place| current.get_mut(*place));
        if !seen.insert(identity.clone()) {
            *repeated += target.as_ref().map_or(0, |target| target.to_string().len());
            if *repeated > MAX_REPEATED_BYTES {
                return Err(PatchError::Unprocessable(format!("{field}: too many items have the same {key}")));
            }
        }
        match target {
            Some(Value::Object(target)) => merge_object(target, item, schema, repeated)?,
            _ => {
                item.remove(PATCH);
                let mut fresh = Object::new();
                merge_object(&mut fresh, item, schema, repeated)?;
                places.entry(identity).or_insert(current.len());
                current.push(Value::Object(fresh));
            }
        }
    }
    Ok(())
}

fn retain_keys(current: &mut Object, patch: &Object, retained: &Value) -> Result<(), PatchError> {
    let names = retained.as_array().ok_or_else(|| malformed("$retainKeys must be a list of field names"))?;
    let names: HashSet<&str> = names.iter().filter_map(Value::as_str).collect();
    // A null field is deleted, so it need not be retained.
    let mut set = patch.iter().filter(|(key, value)| !key.starts_with('$') && !value.is_null());
    if let Some((stray, _)) = set.find(|(key, _)| !names.contains(key.as_str())) {
        return Err(malformed(format!("$retainKeys does not name {stray:?}, which the patch sets")));
    }
    current.retain(|key, _| names.contains(key.as_str()));
    Ok(())
}

/// Removes and returns the directives `PREFIXfield: [...]`.
fn take_prefixed(patch: &mut Object, prefix: &str) -> Result<Vec<(String, Vec<Value>)>, PatchError> {
    let names: Vec<_> = patch.keys().filter(|key| key.starts_with(prefix)).cloned().collect();
    let take = |name: String| match patch.remove(&name) {
        Some(Value::Array(items)) => Ok((name[prefix.len()..].to_owned(), items)),
        _ => Err(malformed(format!("{name} must be a list"))),
    };
    names.into_iter().map(take).collect()
}

/// Strips nulls and directives from a value that is inserted whole, because they have no meaning there.
fn plain(value: Value) -> Value {
    match value {
        Value::Object(members) => Value::Object(without_directives(members)),
        Value::Array(items) => Value::Array(items.into_iter().map(plain).collect()),
        scalar => scalar,
    }
}

fn without_directives(members: Object) -> Object {
    let kept = members.into_iter().filter(|(name, value)| !name.starts_with('$') && !value.is_null());
    kept.map(|(name, value)| (name, plain(value))).collect()
}

/// Tests of strategic merge patch on real kinds, and a table of small cases with upstream's results.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::definition;
    use serde_json::json;

    fn pod(current: Value, patch: Value) -> Value {
        let mut got = current;
        strategic_merge(&mut got, patch, definition("io.k8s.api.core.v1.Pod").unwrap()).unwrap();
        got
    }

    #[test]
    fn limits_the_work_for_repeated_merge_keys() {
        let merge = |repetitions: usize| {
            let large = json!({"name": "a", "image": "x".repeat(1 << 20)});
            let containers: Vec<_> = std::iter::once(large).chain(vec![json!({"name": "a"}); repetitions]).collect();
            let patch = json!({"spec": {"containers": containers}});
            strategic_merge(&mut json!({}), patch, definition("io.k8s.api.core.v1.Pod").unwrap())
        };
        assert!(merge(3).is_ok());
        assert_eq!(merge(10_000).unwrap_err().to_string(), "containers: too many items have the same name");
    }

    /// With `Value`s as hash keys, this takes hours.
    #[test]
    fn merges_items_that_hash_alike_in_linear_time() {
        let zeros = |bits: u32| (0..16).map(move |bit| if (bits >> bit) & 1 == 1 { json!(0.0) } else { json!(0) });
        let keys: Vec<Value> = (0..30_000).map(|bits| zeros(bits).collect()).collect();
        let owners: Vec<_> = keys.iter().map(|key| json!({"uid": key})).collect();
        let current = json!({"metadata": {"finalizers": keys, "ownerReferences": owners}});
        let mut patch = current.clone();
        patch["metadata"]["$deleteFromPrimitiveList/finalizers"] = json!(keys);
        patch["metadata"]["$setElementOrder/finalizers"] = json!(keys);
        assert!(pod(current.clone(), patch) == current);
    }

    #[test]
    fn containers_merge_by_name() {
        let current = json!({"spec": {"containers": [{"name": "a", "image": "1"}, {"name": "b", "image": "2"}]}});
        let patch = json!({"spec": {"containers": [{"name": "b", "image": "3"}, {"name": "c", "image": "4"}]}});
        let wanted = json!([{"name": "a", "image": "1"}, {"name": "b", "image": "3"}, {"name": "c", "image": "4"}]);
        assert_eq!(pod(current, patch)["spec"]["containers"], wanted);
    }

    #[test]
    fn new_items_come_before_those_that_the_patch_does_not_name() {
        let current = json!({"metadata": {"finalizers": ["x/a"]}, "spec": {"containers": [{"name": "a"}]}});
        let patch = json!({"metadata": {"finalizers": ["x/b"]}, "spec": {"containers": [{"name": "b"}]}});
        let got = pod(current, patch);
        assert_eq!(got["spec"]["containers"], json!([{"name": "b"}, {"name": "a"}]));
        assert_eq!(got["metadata"]["finalizers"], json!(["x/b", "x/a"]));
    }

    #[test]
    fn delete_and_replace_directives_act_on_lists_and_maps() {
        let current =
            json!({"metadata": {"labels": {"a": "1"}}, "spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
        let got = pod(current.clone(), json!({"spec": {"containers": [{"name": "a", "$patch": "delete"}]}}));
        assert_eq!(got["spec"]["containers"], json!([{"name": "b"}]));
        let got = pod(current.clone(), json!({"spec": {"containers": [{"name": "c"}, {"$patch": "replace"}]}}));
        assert_eq!(got["spec"]["containers"], json!([{"name": "c"}]));
        let got = pod(current, json!({"metadata": {"labels": {"b": "2", "$patch": "replace"}}}));
        assert_eq!(got["metadata"]["labels"], json!({"b": "2"}));
    }

    #[test]
    fn lists_without_a_strategy_and_scalars_are_replaced_and_null_deletes() {
        let current =
            json!({"spec": {"containers": [{"name": "a", "command": ["x", "y"], "image": "i"}], "nodeName": "n"}});
        let patch = json!({"spec": {"containers": [{"name": "a", "command": ["z"], "image": null}], "nodeName": null}});
        assert_eq!(pod(current, patch), json!({"spec": {"containers": [{"name": "a", "command": ["z"]}]}}));
    }

    #[test]
    fn primitive_lists_are_sets_with_deletion() {
        let current = json!({"metadata": {"finalizers": ["a", "b"]}});
        let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["a"], "finalizers": ["b", "c"]}});
        assert_eq!(pod(current, patch)["metadata"]["finalizers"], json!(["b", "c"]));
    }

    #[test]
    fn retain_keys_clears_the_other_members_of_a_union() {
        let current = json!({"spec": {"volumes": [{"name": "v", "emptyDir": {}}]}});
        let patch = json!({"spec": {"volumes": [{"name": "v", "$retainKeys": ["name", "hostPath"], "hostPath": {"path": "/x"}}]}});
        assert_eq!(pod(current, patch)["spec"]["volumes"], json!([{"name": "v", "hostPath": {"path": "/x"}}]));
    }

    #[test]
    fn set_element_order_keeps_positions_of_unlisted_items() {
        let current = json!({"spec": {"containers": [{"name": "a"}, {"name": "x"}, {"name": "b"}]}});
        let patch = json!({"spec": {
            "$setElementOrder/containers": [{"name": "b"}, {"name": "c"}, {"name": "a"}],
            "containers": [{"name": "c"}],
        }});
        let got = pod(current, patch);
        let names: Vec<_> = got["spec"]["containers"].as_array().unwrap().iter().map(|one| &one["name"]).collect();
        assert_eq!(names, ["x", "b", "c", "a"]);
    }

    #[test]
    fn deletes_are_applied_before_merges() {
        let current = json!({"spec": {"containers": [{"name": "a", "image": "1", "command": ["x"]}, {"name": "b"}]}});
        let patch = json!({"spec": {"containers": [{"name": "a", "image": "2"}, {"name": "a", "$patch": "delete"}]}});
        assert_eq!(pod(current, patch)["spec"]["containers"], json!([{"name": "a", "image": "2"}, {"name": "b"}]));
    }

    #[test]
    fn merging_large_lists_is_fast() {
        let env = |value: &str, names: std::ops::Range<u32>| {
            names.map(|n| json!({"name": format!("N{n}"), "value": value})).collect::<Vec<_>>()
        };
        let names = |names: std::ops::Range<u32>| names.map(|n| json!(format!("x/{n}"))).collect::<Vec<_>>();
        let object = |env: Vec<Value>, finalizers: Vec<Value>| json!({"metadata": {"finalizers": finalizers}, "spec": {"containers": [{"name": "a", "env": env}]}});
        let begun = std::time::Instant::now();
        let mut patch = object(env("2", 4_000..16_000), names(4_000..16_000));
        patch["spec"]["containers"][0]["$setElementOrder/env"] = env("", 0..16_000).into();
        let got = pod(object(env("1", 0..12_000), names(0..12_000)), patch);
        let merged = got["spec"]["containers"][0]["env"].as_array().unwrap();
        assert_eq!(
            (merged.len(), &merged[3_999]["value"], &merged[4_000]["value"]),
            (16_000, &json!("1"), &json!("2"))
        );
        assert_eq!(got["metadata"]["finalizers"].as_array().unwrap().len(), 16_000);
        // Takes well under a second. A quadratic algorithm would take minutes.
        assert!(begun.elapsed().as_secs() < 60, "{:?}", begun.elapsed());
    }

    #[test]
    fn merge_key_is_required() {
        let schema = definition("io.k8s.api.core.v1.Pod").unwrap();
        let error = strategic_merge(&mut json!({}), json!({"spec": {"containers": [{"image": "i"}]}}), schema);
        assert!(error.unwrap_err().to_string().contains("does not contain declared merge key: name"));
    }

    #[test]
    fn passes_upstream_cases() {
        let (pod, deployment) = ("core.v1.Pod", "apps.v1.Deployment");
        let rolling = json!({"spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}}});
        let volume = |source: Value| json!({"spec": {"volumes": [source]}});
        let command = |words: &[&str]| json!({"spec": {"containers": [{"name": "a", "command": words}]}});
        let ports = json!([{"containerPort": 53, "protocol": "TCP"}, {"containerPort": 53, "protocol": "UDP"}]);
        for (name, kind, current, patch, wanted) in [
            (
                "a null is no key to retain",
                deployment,
                rolling.clone(),
                json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate", "rollingUpdate": null}}}),
                json!({"spec": {"strategy": {"type": "Recreate"}}}),
            ),
            (
                "nor is one of something that is not there",
                deployment,
                json!({"spec": {"strategy": {"type": "Recreate"}}}),
                json!({"spec": {"strategy": {"$retainKeys": ["type"], "rollingUpdate": null}}}),
                json!({"spec": {"strategy": {"type": "Recreate"}}}),
            ),
            (
                "without the directive all keys stay",
                deployment,
                rolling.clone(),
                json!({"spec": {"strategy": {"rollingUpdate": {"maxUnavailable": 0}}}}),
                json!({"spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}}}),
            ),
            ("an empty map changes nothing", deployment, rolling.clone(), json!({"spec": {"strategy": {}}}), rolling),
            (
                "a volume becomes one of another type",
                pod,
                volume(json!({"name": "v", "emptyDir": {}})),
                volume(
                    json!({"name": "v", "$retainKeys": ["name", "hostPath"], "emptyDir": null, "hostPath": {"path": "/x"}}),
                ),
                volume(json!({"name": "v", "hostPath": {"path": "/x"}})),
            ),
            (
                "a new item has its directives carried out too",
                pod,
                json!({"spec": {}}),
                volume(json!({"name": "v", "$retainKeys": ["name", "emptyDir"], "hostPath": null, "emptyDir": {}})),
                volume(json!({"name": "v", "emptyDir": {}})),
            ),
            (
                "a map is deleted to an empty one",
                pod,
                json!({"metadata": {"labels": {"a": "1", "b": "2"}}}),
                json!({"metadata": {"labels": {"$patch": "delete"}}}),
                json!({"metadata": {"labels": {}}}),
            ),
            (
                "items of one key are deleted together",
                pod,
                json!({"spec": {"containers": [{"name": "a", "ports": ports}]}}),
                json!({"spec": {"containers": [{"name": "a", "ports": [{"containerPort": 53, "$patch": "delete"}]}]}}),
                json!({"spec": {"containers": [{"name": "a", "ports": []}]}}),
            ),
            (
                "scalars are deleted from lists that do not merge as well",
                pod,
                command(&["x", "y", "z"]),
                json!({"spec": {"containers": [{"name": "a", "$deleteFromPrimitiveList/command": ["y"]}]}}),
                command(&["x", "z"]),
            ),
            (
                "an order may name what is not there",
                pod,
                json!({"metadata": {"finalizers": ["x/1", "x/3"]}}),
                json!({"metadata": {"$setElementOrder/finalizers": ["x/3", "x/2", "x/1"]}}),
                json!({"metadata": {"finalizers": ["x/3", "x/1"]}}),
            ),
            (
                "a field to be replaced is not merged",
                "policy.v1.PodDisruptionBudget",
                json!({"spec": {"selector": {"matchLabels": {"a": "1"}}}}),
                json!({"spec": {"selector": {"matchLabels": {"b": "2"}}}}),
                json!({"spec": {"selector": {"matchLabels": {"b": "2"}}}}),
            ),
        ] {
            let mut got = current;
            strategic_merge(&mut got, patch, definition(&format!("io.k8s.api.{kind}")).unwrap()).unwrap();
            assert_eq!(got, wanted, "{name}");
        }
        let stray = json!({"spec": {"strategy": {"$retainKeys": ["type"], "rollingUpdate": {"maxSurge": 1}}}});
        assert!(strategic_merge(&mut json!({}), stray, definition("io.k8s.api.apps.v1.Deployment").unwrap()).is_err());
    }
}
