//! Schema-guided traversal of objects: field sets, diffs, merging and pruning.

mod pruning;

pub(super) use pruning::{prune, strip_nulls};

use super::paths::{FieldSet, field_edge};
use crate::schema::{ListType, MapType, Schema, Type};
use serde_json::{Map, Value};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt::Write as _;

/// An item of a keyed list that lacks a key.
#[derive(Debug, thiserror::Error)]
#[error("{list}: element {index}: associative list with keys has an element that omits key field {key:?}")]
pub(super) struct KeyError {
    list: String,
    index: usize,
    key: String,
}

/// The difference between an old and a new object.
#[derive(Debug, Default)]
pub(super) struct Change {
    pub(super) added: FieldSet,
    pub(super) modified: FieldSet,
    pub(super) removed: FieldSet,
}

/// How a value is walked.
enum Shape<'a> {
    /// Field by field.
    Members(&'a Map<String, Value>),
    /// Item by item, each with its edge.
    Items(Vec<(String, &'a Value)>),
    /// As an atomic value.
    Atom,
}

fn shape<'a>(value: &'a Value, schema: Option<&Schema>) -> Result<Shape<'a>, KeyError> {
    match value {
        Value::Object(members) if granular(schema) => Ok(Shape::Members(members)),
        Value::Array(items) => match schema.filter(|schema| schema.is_list()) {
            Some(schema) if schema.list_type() != ListType::Atomic => Ok(Shape::Items(edges(items, schema)?)),
            _ => Ok(Shape::Atom),
        },
        _ => Ok(Shape::Atom),
    }
}

/// Like [`shape`], but treats a list whose items lack keys as atomic. Old objects may contain such lists.
fn parts<'a>(value: &'a Value, schema: Option<&Schema>) -> Shape<'a> {
    shape(value, schema).unwrap_or(Shape::Atom)
}

/// Objects without a schema are granular, like upstream's deduced types.
fn granular(schema: Option<&Schema>) -> bool {
    schema.is_none_or(|schema| {
        matches!(schema.ty(), Type::Object | Type::Map | Type::Any) && schema.map_type() == MapType::Granular
    })
}

fn edges<'a>(items: &'a [Value], schema: &Schema) -> Result<Vec<(String, &'a Value)>, KeyError> {
    items.iter().enumerate().map(|(index, item)| Ok((edge(index, item, schema)?, item))).collect()
}

fn edge(index: usize, item: &Value, schema: &Schema) -> Result<String, KeyError> {
    if schema.list_type() == ListType::Set {
        return Ok(format!("v:{item}"));
    }
    let mut names: Vec<&str> = schema.map_keys().iter().map(AsRef::as_ref).collect();
    names.sort_unstable();
    names.dedup();
    let mut edge = String::with_capacity(64);
    edge.push_str("k:{");
    for name in names {
        let default = || schema.items().and_then(|items| items.field(name)).and_then(Schema::default_value);
        let missing =
            || KeyError { list: schema.definition_name().unwrap_or("list").to_owned(), index, key: name.to_owned() };
        let value = item.get(name).or_else(default).ok_or_else(missing)?;
        if !edge.ends_with('{') {
            edge.push(',');
        }
        push_json_string(&mut edge, name);
        edge.push(':');
        match value {
            Value::String(text) => push_json_string(&mut edge, text),
            // Writing to a String cannot fail.
            other => write!(edge, "{other}").unwrap_or_default(),
        }
    }
    edge.push('}');
    Ok(edge)
}

fn push_json_string(out: &mut String, text: &str) {
    if text.bytes().any(|byte| byte < b' ' || byte == b'"' || byte == b'\\') {
        out.push_str(&Value::from(text).to_string());
    } else {
        out.push('"');
        out.push_str(text);
        out.push('"');
    }
}

/// The index of the first occurrence of each edge.
fn first_indices<'e>(
    edges: impl DoubleEndedIterator<Item = &'e String> + ExactSizeIterator,
) -> HashMap<&'e str, usize> {
    edges.enumerate().rev().map(|(place, edge)| (edge.as_str(), place)).collect()
}

/// Edges that occur more than once.
fn repeated<'e>(edges: impl Iterator<Item = &'e String>) -> BTreeSet<String> {
    let mut seen = HashSet::new();
    edges.filter(|edge| !seen.insert(edge.as_str())).cloned().collect()
}

fn child_schema<'s>(schema: Option<&'s Schema>, edge: &str) -> Option<&'s Schema> {
    let schema = schema?;
    edge.strip_prefix("f:").map_or_else(|| schema.items(), |name| schema.field(name))
}

/// All fields that `value` sets: its leaves, and the items of keyed lists and sets themselves.
pub(super) fn field_set(value: &Value, schema: &Schema) -> Result<FieldSet, KeyError> {
    let mut set = FieldSet::default();
    collect(value, Some(schema), &mut set)?;
    set.member = false;
    Ok(set)
}

fn collect(value: &Value, schema: Option<&Schema>, set: &mut FieldSet) -> Result<(), KeyError> {
    let walked = shape(value, schema)?;
    let repeated = walked.repeated();
    match walked {
        Shape::Members(members) if !members.is_empty() => {
            for (name, child) in members {
                let edge = field_edge(name);
                collect(child, child_schema(schema, &edge), set.child(&edge))?;
            }
        }
        Shape::Items(items) if !items.is_empty() => {
            for (edge, item) in items {
                let child = set.child(&edge);
                child.member = true;
                if !repeated.contains(&edge) {
                    collect(item, child_schema(schema, &edge), child)?;
                }
            }
        }
        _ => set.member = true,
    }
    Ok(())
}

/// Compares field by field.
pub(super) fn compare(old: &Value, new: &Value, schema: &Schema) -> Change {
    if old == new {
        return Change::default();
    }
    let mut change = Change::between(Some(old), Some(new), Some(schema), "");
    // The root object has no owner.
    for set in [&mut change.added, &mut change.modified, &mut change.removed] {
        set.member = false;
    }
    change
}

/// Like [`compare`], but may skip the top-level fields among the dotted paths in `ignored`.
pub(super) fn compare_except(old: &Value, new: &Value, schema: &Schema, ignored: &[&str]) -> Change {
    let (Shape::Members(before), Shape::Members(after)) = (parts(old, Some(schema)), parts(new, Some(schema))) else {
        return compare(old, new, schema);
    };
    let mut change = Change::default();
    change.add_members(before, after, Some(schema), ignored);
    change
}

impl Change {
    /// The difference between two unequal values under `edge`.
    fn between(old: Option<&Value>, new: Option<&Value>, schema: Option<&Schema>, edge: &str) -> Self {
        let mut change = Self::default();
        let parts = |value| parts(value, schema);
        match (old.map(parts), new.map(parts)) {
            (Some(Shape::Members(old)), Some(Shape::Members(new))) => change.add_members(old, new, schema, &[]),
            (Some(old), Some(new)) if old.is_granular() && new.is_granular() => change.add_parts(&old, &new, schema),
            (Some(_), Some(_)) => change.modified.member = true,
            (None, Some(new)) => change.added = added_fields(&new, schema, edge),
            (Some(old), None) => {
                change.removed.member = true;
                change.add_parts(&old, &Shape::Atom, schema);
            }
            (None, None) => {}
        }
        change
    }

    /// [`add_parts`](Self::add_parts) for two objects. It allocates nothing for an unchanged member.
    fn add_members(
        &mut self,
        old: &Map<String, Value>,
        new: &Map<String, Value>,
        schema: Option<&Schema>,
        ignored: &[&str],
    ) {
        let mut visit = |name: &str, before: Option<&Value>, after: Option<&Value>| {
            let is_ignored = ignored.contains(&name) && !name.contains('.');
            if !is_ignored && before != after {
                let edge = field_edge(name);
                self.add(&edge, Self::between(before, after, child_schema(schema, &edge), &edge));
            }
        };
        let mut common = 0;
        for (name, value) in new {
            let before = old.get(name);
            common += usize::from(before.is_some());
            visit(name.as_str(), before, Some(value));
        }
        if common < old.len() {
            for (name, value) in old.iter().filter(|(name, _)| !new.contains_key(name.as_str())) {
                visit(name.as_str(), Some(value), None);
            }
        }
    }

    fn add_parts(&mut self, old: &Shape<'_>, new: &Shape<'_>, schema: Option<&Schema>) {
        let (before, after) = (old.finder(new), new.finder(old));
        let mut repeated = old.repeated();
        repeated.extend(new.repeated());
        new.each(|edge, value| {
            let before = before(&edge);
            if before != Some(value) && !repeated.contains(&edge) {
                self.add(&edge, Self::between(before, Some(value), child_schema(schema, &edge), &edge));
            }
        });
        old.each(|edge, value| {
            if after(&edge).is_none() {
                self.add(&edge, Self::between(Some(value), None, child_schema(schema, &edge), &edge));
            }
        });
        let (old, new) = (old.items_by_edge(&repeated), new.items_by_edge(&repeated));
        for (edge, items) in &new {
            let before = old.get(edge);
            if before != Some(items) {
                let mut part = Self::default();
                let set = if before.is_none() { &mut part.added } else { &mut part.modified };
                set.member = true;
                self.add(edge, part);
            }
        }
    }

    fn add(&mut self, edge: &str, part: Self) {
        let sets = [&mut self.added, &mut self.modified, &mut self.removed];
        for (set, part) in sets.into_iter().zip([part.added, part.modified, part.removed]) {
            if !part.is_empty() {
                set.child(edge).absorb(part);
            }
        }
    }
}

/// All fields of a newly added value.
fn added_fields(new: &Shape<'_>, schema: Option<&Schema>, edge: &str) -> FieldSet {
    let mut all = FieldSet { member: new.is_empty() || claims_itself(edge, schema), ..FieldSet::default() };
    let repeated = new.repeated();
    new.each(|edge, value| {
        let schema = child_schema(schema, &edge);
        let value = if repeated.contains(&edge) { Shape::Atom } else { parts(value, schema) };
        let fields = added_fields(&value, schema, &edge);
        all.children.entry(edge.into_boxed_str()).or_default().absorb(fields);
    });
    all
}

/// Maps and list items can be owned themselves. In an object with named properties, only the properties can be owned.
fn claims_itself(edge: &str, schema: Option<&Schema>) -> bool {
    let item = !edge.is_empty() && !edge.starts_with("f:");
    item || schema.is_none_or(|schema| schema.fields().is_empty() && !schema.is_list())
}

impl<'a> Shape<'a> {
    fn is_granular(&self) -> bool {
        !matches!(self, Shape::Atom)
    }

    /// Whether the value has no children. An atomic value has none.
    fn is_empty(&self) -> bool {
        match self {
            Shape::Members(members) => members.is_empty(),
            Shape::Items(items) => items.is_empty(),
            Shape::Atom => true,
        }
    }

    /// Edges shared by several items, which updates can create. Such items count as one field.
    fn repeated(&self) -> BTreeSet<String> {
        match self {
            Shape::Items(items) if items.len() > 1 => repeated(items.iter().map(|(edge, _)| edge)),
            _ => BTreeSet::new(),
        }
    }

    /// Groups the list items that have one of `edges` by edge.
    fn items_by_edge<'e>(&self, edges: &'e BTreeSet<String>) -> HashMap<&'e str, Vec<&'a Value>> {
        let mut found: HashMap<&str, Vec<&Value>> = HashMap::new();
        let Shape::Items(items) = self else { return found };
        for (edge, item) in items {
            if let Some(edge) = edges.get(edge) {
                found.entry(edge).or_default().push(*item);
            }
        }
        found
    }

    /// Returns a constant-time lookup for the edges of `others`.
    fn finder(&self, others: &Self) -> impl Fn(&str) -> Option<&'a Value> {
        let (members, items) = match self {
            Shape::Members(members) => (Some(*members), HashMap::new()),
            // Old objects may have items with duplicate keys; the first one wins.
            Shape::Items(items) if !others.is_empty() => {
                (None, items.iter().rev().map(|(edge, item)| (edge.as_str(), *item)).collect())
            }
            Shape::Items(_) | Shape::Atom => (None, HashMap::new()),
        };
        move |edge: &str| match members {
            Some(members) => members.get(edge.strip_prefix("f:")?),
            None => items.get(edge).copied(),
        }
    }

    fn each(&self, mut visit: impl FnMut(String, &'a Value)) {
        match self {
            Shape::Members(members) => members.iter().for_each(|(name, value)| visit(field_edge(name), value)),
            Shape::Items(items) => items.iter().for_each(|(edge, value)| visit(edge.clone(), value)),
            Shape::Atom => {}
        }
    }
}

/// Collects the paths of all atomic lists and objects in `value`.
pub(super) fn collect_atomic_paths(value: &Value, schema: &Schema, path: &str, found: &mut Vec<String>) {
    match value {
        Value::Object(members) => {
            if schema.map_type() == MapType::Atomic {
                found.push(path.to_owned());
            }
            for (name, member) in members {
                if let Some(field) = schema.field(name).filter(|_| schema.values().is_none()) {
                    collect_atomic_paths(member, field, &format!("{path}.{name}"), found);
                }
            }
        }
        Value::Array(items) if schema.is_list() => {
            if schema.list_type() == ListType::Atomic {
                found.push(path.to_owned());
            }
            let Some(of) = schema.items() else { return };
            for (index, item) in items.iter().enumerate() {
                collect_atomic_paths(item, of, &format!("{path}[{index}]"), found);
            }
        }
        _ => {}
    }
}

/// Merges `config` into `live`.
pub(super) fn merge(live: &Value, config: Value, schema: &Schema) -> Result<Value, KeyError> {
    merge_value(live, config, Some(schema))
}

fn merge_value(live: &Value, config: Value, schema: Option<&Schema>) -> Result<Value, KeyError> {
    match (shape(live, schema)?, config) {
        // Null keeps the fields that other managers set.
        (parts, Value::Null) if schema.is_some() && !parts.is_empty() => Ok(live.clone()),
        (Shape::Members(members), Value::Object(config)) => {
            let kept = members.iter().filter(|(name, _)| !config.contains_key(*name));
            let mut merged: Map<String, Value> = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
            for (name, value) in config {
                let value = match members.get(&name) {
                    Some(live) => merge_value(live, value, schema.and_then(|schema| schema.field(&name)))?,
                    None => value,
                };
                merged.insert(name, value);
            }
            Ok(Value::Object(merged))
        }
        (Shape::Items(items), Value::Array(config)) => merge_items(&items, config, schema),
        (_, config) => Ok(config),
    }
}

/// Items of `config` keep their order. An item that is only in `live` stays before the next item that both lists have,
/// and so precedes any new items at that position.
fn merge_items(live: &[(String, &Value)], config: Vec<Value>, schema: Option<&Schema>) -> Result<Value, KeyError> {
    let Some(list) = schema else { return Ok(Value::Array(config)) };
    let mut edges = Vec::with_capacity(config.len());
    for (index, item) in config.iter().enumerate() {
        edges.push(edge(index, item, list)?);
    }
    let (in_live, in_config) = (first_indices(live.iter().map(|(edge, _)| edge)), first_indices(edges.iter()));
    let mut shared = repeated(live.iter().map(|(edge, _)| edge));
    shared.extend(repeated(edges.iter()));
    let mut next = None;
    let mut awaited = Vec::with_capacity(edges.len());
    for edge in edges.iter().rev() {
        next = in_live.contains_key(edge.as_str()).then_some(edge).or(next);
        awaited.push(next);
    }
    let is_foreign = |edge: &String| !in_config.contains_key(edge.as_str());
    let mut rest = live.iter().peekable();
    let mut merged = Vec::with_capacity(live.len() + config.len());
    for ((edge, next), item) in edges.iter().zip(awaited.into_iter().rev()).zip(config) {
        while let Some((other, value)) = rest.next_if(|(other, _)| Some(other) != next) {
            if is_foreign(other) {
                merged.push((*value).clone());
            }
        }
        merged.push(match in_live.get(edge.as_str()) {
            Some(_) if shared.contains(edge) => with_default_keys(item, list),
            Some(own) => merge_value(live[*own].1, item, list.items())?,
            None => item,
        });
    }
    merged.extend(rest.filter(|(other, _)| is_foreign(other)).map(|(_, value)| (*value).clone()));
    Ok(Value::Array(merged))
}

/// An item that cannot be matched to a live item: the applied value, with omitted keys defaulted.
fn with_default_keys(mut item: Value, list: &Schema) -> Value {
    for name in list.map_keys() {
        let default = list.items().and_then(|items| items.field(name)).and_then(Schema::default_value);
        if let (Some(fields), Some(default)) = (item.as_object_mut(), default) {
            fields.entry(name.clone()).or_insert_with(|| default.clone());
        }
    }
    item
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::{Random, sample_pod};
    use crate::schema::definition;
    use serde_json::json;

    #[test]
    fn object_diff_matches_the_general_diff() {
        let schema = definition("io.k8s.api.core.v1.Pod");
        let mut random = Random(4);
        for _ in 0..500 {
            let [old, new] = [(); 2].map(|()| {
                let mut pod = sample_pod();
                (0..random.below(4)).for_each(|_| random.mutate(&mut pod));
                pod
            });
            let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else { continue };
            let (mut fast, mut general) = (Change::default(), Change::default());
            fast.add_members(old, new, schema, &[]);
            general.add_parts(&Shape::Members(old), &Shape::Members(new), schema);
            assert_eq!([fast.added, fast.modified, fast.removed], [general.added, general.modified, general.removed]);
        }
    }

    #[test]
    fn key_edge_is_the_json_of_the_keys() {
        let ports = definition("io.k8s.api.core.v1.Container").unwrap().field("ports").unwrap();
        let mut random = Random(5);
        for _ in 0..200 {
            let protocol = random.pick(&["TCP", "", "{", "a\\b", "a\nb", "é\u{7f}"]);
            let keys = json!({"containerPort": random.value(1), "protocol": protocol});
            assert_eq!(edge(0, &keys, ports).unwrap(), format!("k:{keys}"));
        }
    }
}
