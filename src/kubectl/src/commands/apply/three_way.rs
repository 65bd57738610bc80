//! The three-way patches of client-side apply. A patch sets what differs between the manifest and the live object, and
//! deletes what the last-applied configuration has but the manifest does not.

use std::collections::{HashMap, HashSet, VecDeque};

use objects::schema::Schema;
use serde_json::{Map, Value, json};

type Object = Map<String, Value>;

/// A JSON merge patch, for kinds without a built-in schema. Lists are replaced whole.
pub(super) fn merge(last: &Value, new: &Object, live: &Value) -> Object {
    let mut patch = deletions(last, new);
    for (name, value) in new {
        let (last, live) = (last.get(name), live.get(name));
        let change = match value {
            Value::Null => (last != Some(value)).then_some(Value::Null),
            Value::Object(fields) if !fields.is_empty() || live.is_some_and(Value::is_object) => {
                let change = merge(last.unwrap_or(&Value::Null), fields, live.unwrap_or(&Value::Null));
                (!change.is_empty()).then_some(Value::Object(change))
            }
            _ => (live != Some(value)).then(|| value.clone()),
        };
        patch.extend(change.map(|change| (name.clone(), change)));
    }
    patch
}

fn deletions(last: &Value, new: &Object) -> Object {
    let names = last.as_object().into_iter().flat_map(Map::keys);
    names.filter(|name| !new.contains_key(*name)).map(|name| (name.clone(), Value::Null)).collect()
}

/// A strategic merge patch. `retain_keys` is whether this object has the `retainKeys` strategy.
pub(super) fn strategic(
    last: &Value,
    new: &Object,
    live: &Value,
    schema: Option<&Schema>,
    retain_keys: bool,
) -> Object {
    let mut patch = deletions(last, new);
    for (name, value) in new {
        let schema = schema.and_then(|schema| schema.field(name));
        let strategy = schema.map(Schema::patch_strategy).unwrap_or_default();
        let last = &last[name.as_str()];
        let change = match (value, live.get(name)) {
            (Value::Object(_), _) if strategy.replace => Some(value.clone()),
            (Value::Object(fields), Some(live @ Value::Object(_))) => {
                let change = strategic(last, fields, live, schema, strategy.retain_keys);
                (!change.is_empty()).then_some(Value::Object(change))
            }
            (Value::Array(items), Some(Value::Array(live))) if strategy.merge => {
                let changes = match schema.and_then(Schema::merge_key) {
                    Some(key) => {
                        keyed_list(&mut patch, name, [elements(last), items.as_slice(), live.as_slice()], key, schema)
                    }
                    None => scalar_list(&mut patch, name, elements(last), items, live),
                };
                (!changes.is_empty()).then_some(Value::Array(changes))
            }
            (_, live) => (live != Some(value)).then(|| value.clone()),
        };
        patch.extend(change.map(|change| (name.clone(), change)));
    }
    if retain_keys {
        let retained: Vec<&String> = new.iter().filter(|(_, value)| !value.is_null()).map(|(name, _)| name).collect();
        let has_others =
            live.as_object().into_iter().flatten().any(|(name, value)| !value.is_null() && !new.contains_key(name));
        if !retained.is_empty() && (has_others || !patch.is_empty()) {
            patch.insert("$retainKeys".to_owned(), json!(retained));
        }
    }
    patch
}

fn elements(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Groups list elements by merge key. Elements with the same key stay in order.
fn by_key<'v>(items: &'v [Value], key: &str) -> HashMap<&'v Value, VecDeque<&'v Value>> {
    let mut groups = HashMap::<_, VecDeque<_>>::new();
    for item in items {
        groups.entry(&item[key]).or_default().push_back(item);
    }
    groups
}

/// Returns the changed and deleted elements of a list with a merge key, and adds the list's order to `patch`.
fn keyed_list(
    patch: &mut Object,
    name: &str,
    [last, new, live]: [&[Value]; 3],
    key: &str,
    schema: Option<&Schema>,
) -> Vec<Value> {
    if [last, new, live].into_iter().any(|items| shares_a_port(items, key)) {
        return replace_ports([last, new, live], key);
    }
    let retain_keys = schema.is_some_and(|schema| schema.patch_strategy().retain_keys);
    let (mut last_items, mut live_items) = (by_key(last, key), by_key(live, key));
    let mut changes = Vec::new();
    for item in new {
        let last = last_items.get_mut(&item[key]).and_then(VecDeque::pop_front).unwrap_or(&Value::Null);
        match (item, live_items.get_mut(&item[key]).and_then(VecDeque::pop_front)) {
            (Value::Object(fields), Some(live)) => {
                let mut change = strategic(last, fields, live, schema.and_then(Schema::items), retain_keys);
                if !change.is_empty() {
                    change.insert(key.to_owned(), item[key].clone());
                    changes.push(Value::Object(change));
                }
            }
            _ => changes.push(item.clone()),
        }
    }
    for item in last {
        if last_items.get_mut(&item[key]).and_then(VecDeque::pop_front).is_some() {
            changes.push(json!({"$patch": "delete", key: item[key]}));
        }
    }
    let order = |items: &[Value]| -> Vec<Value> { items.iter().map(|item| json!({key: item[key]})).collect() };
    if !new.is_empty() && (!changes.is_empty() || order(new) != order(live)) {
        patch.insert(format!("$setElementOrder/{name}"), order(new).into());
    }
    changes
}

fn protocol(port: &Value) -> &str {
    port["protocol"].as_str().unwrap_or("TCP")
}

/// Whether two ports have the same number and different protocols, which the merge key cannot distinguish.
fn shares_a_port(items: &[Value], key: &str) -> bool {
    by_key(items, key).values().any(|ports| ports.iter().any(|port| protocol(port) != protocol(ports[0])))
}

/// Merges ports by number and protocol, and returns a patch that replaces the whole list. Upstream's patch would delete
/// or overwrite the port with the other protocol.
fn replace_ports([last, new, live]: [&[Value]; 3], key: &str) -> Vec<Value> {
    let find = |ports: &[Value], port: &Value| {
        let found = ports.iter().find(|other| other[key] == port[key] && protocol(other) == protocol(port));
        found.and_then(Value::as_object).cloned()
    };
    let merge = |port: &Value| {
        let (mut fields, last) = (find(live, port).unwrap_or_default(), find(last, port).unwrap_or_default());
        fields.retain(|name, _| !last.contains_key(name));
        fields.extend(port.as_object().cloned().unwrap_or_default());
        fields.retain(|_, value| !value.is_null());
        Value::Object(fields)
    };
    let foreign = live.iter().filter(|port| find(new, port).is_none() && find(last, port).is_none());
    let mut ports: Vec<_> = new.iter().map(merge).chain(foreign.cloned()).collect();
    if ports == live {
        return Vec::new();
    }
    ports.push(json!({"$patch": "replace"}));
    ports
}

/// Returns the added elements of a list that merges as a set, and adds the deletions and the order to `patch`.
fn scalar_list(patch: &mut Object, name: &str, last: &[Value], new: &[Value], live: &[Value]) -> Vec<Value> {
    let difference = |these: &[Value], others: &[Value]| -> Vec<Value> {
        let others: HashSet<&Value> = others.iter().collect();
        these.iter().filter(|item| !others.contains(item)).cloned().collect()
    };
    let deleted = difference(last, new);
    if !new.is_empty() && (!deleted.is_empty() || new != live) {
        patch.insert(format!("$setElementOrder/{name}"), new.into());
    }
    if !deleted.is_empty() {
        patch.insert(format!("$deleteFromPrimitiveList/{name}"), deleted.into());
    }
    difference(new, live)
}

/// For `--overwrite=false`: the path of a field that a strategic merge patch would overwrite, although the live value
/// differs from the last-applied value.
pub(super) fn conflict(patch: &Value, last: &Value, live: &Value, schema: Option<&Schema>) -> Option<String> {
    if last == live || patch == live {
        return None;
    }
    match (patch, live) {
        (Value::Object(fields), _) if fields.contains_key("$patch") => (!live.is_null()).then(String::new),
        (Value::Object(fields), Value::Object(_)) => {
            fields.iter().filter(|(name, _)| !name.starts_with('$')).find_map(|(name, value)| {
                let schema = schema.and_then(|schema| schema.field(name));
                conflict(value, &last[name.as_str()], &live[name.as_str()], schema).map(|path| format!(".{name}{path}"))
            })
        }
        (Value::Array(items), Value::Array(_)) if schema.is_some_and(|schema| schema.patch_strategy().merge) => {
            let key = schema.and_then(Schema::merge_key)?;
            items.iter().find_map(|item| {
                let [last, live] = [last, live]
                    .map(|list| elements(list).iter().find(|other| other[key] == item[key]).unwrap_or(&Value::Null));
                conflict(item, last, live, schema.and_then(Schema::items))
                    .map(|path| format!("[{key}={}]{path}", item[key]))
            })
        }
        _ => Some(String::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schema() -> Option<&'static Schema> {
        objects::kinds::find_object("apps/v1", "Deployment").and_then(objects::schema::of)
    }

    fn patch(last: &Value, new: &Value, live: &Value) -> Value {
        strategic(last, new.as_object().unwrap(), live, schema(), false).into()
    }

    fn pod(spec: &Value) -> Value {
        json!({"spec": {"template": {"spec": spec}}})
    }

    #[test]
    fn deletes_only_elements_that_were_applied() {
        let last = pod(&json!({"containers": [{"name": "a", "image": "1"}, {"name": "b"}]}));
        let new = pod(&json!({"containers": [{"name": "a", "image": "2"}]}));
        let live = pod(&json!({"containers": [{"name": "a", "image": "1"}, {"name": "b"}, {"name": "injected"}]}));
        let expected = pod(&json!({
            "$setElementOrder/containers": [{"name": "a"}],
            "containers": [{"name": "a", "image": "2"}, {"$patch": "delete", "name": "b"}],
        }));
        assert_eq!(patch(&last, &new, &live), expected);
        assert_eq!(patch(&new, &new, &new), json!({}));
    }

    #[test]
    fn retain_keys_removes_server_defaults() {
        let new = json!({"spec": {"strategy": {"type": "Recreate"}}});
        let live = json!({"spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}}});
        let expected = json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate"}}});
        assert_eq!(patch(&Value::Null, &new, &live), expected);
    }

    #[test]
    fn finalizers_merge_as_a_set() {
        let object = |names: &[&str]| json!({"metadata": {"finalizers": names}});
        let expected = json!({"metadata": {
            "$deleteFromPrimitiveList/finalizers": ["a"], "$setElementOrder/finalizers": ["b"], "finalizers": ["b"],
        }});
        assert_eq!(patch(&object(&["a"]), &object(&["b"]), &object(&["a", "c"])), expected);
    }

    #[test]
    fn merge_patch_deletes_removed_and_null_fields() {
        let last = json!({"spec": {"a": 1, "b": 2, "list": [1, 2]}});
        let new = json!({"spec": {"a": 1, "c": null, "list": [1]}});
        let live = json!({"spec": {"a": 1, "b": 3, "c": 4, "d": 5, "list": [1, 2]}});
        let patch = Value::Object(merge(&last, new.as_object().unwrap(), &live));
        assert_eq!(patch, json!({"spec": {"b": null, "c": null, "list": [1]}}));
    }

    #[test]
    fn a_field_changed_by_another_client_is_a_conflict() {
        let image = |image: &str| pod(&json!({"containers": [{"name": "a", "image": image}]}));
        assert_eq!(conflict(&image("2"), &image("1"), &image("1"), schema()), None);
        let path = conflict(&image("2"), &image("1"), &image("3"), schema());
        assert_eq!(path.unwrap(), ".spec.template.spec.containers[name=\"a\"].image");
    }

    #[test]
    fn keeps_the_port_with_the_other_protocol() {
        let (tcp, udp) = (json!({"port": 53}), json!({"port": 53, "protocol": "UDP"}));
        let live_tcp = json!({"port": 53, "protocol": "TCP", "nodePort": 30053});
        let (both, live) = ([tcp, udp.clone()], [live_tcp.clone(), udp.clone()]);
        let patch = |lists| keyed_list(&mut Object::new(), "ports", lists, "port", None);
        let replace = json!({"$patch": "replace"});
        assert_eq!(patch([&both[..], &both[..1], &live[..]]), [live_tcp.clone(), replace.clone()]);
        assert_eq!(patch([&both[..1], &both[..], &live[..1]]), [live_tcp, udp, replace]);
        assert!(patch([&both[..], &both[..], &live[..]]).is_empty());
    }
}
