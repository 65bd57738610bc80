//! Sets of field paths, in the form of `fieldsV1`: a tree whose edges are `f:name`, `k:{keys}` (an item of a keyed
//! list) or `v:value` (an item of a set).

use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// A set of paths. `member` says that the path leading to this node is in the set itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSet {
    pub(super) member: bool,
    pub(super) children: BTreeMap<Box<str>, FieldSet>,
}

impl FieldSet {
    pub fn is_empty(&self) -> bool {
        !self.member && self.children.is_empty()
    }

    /// Parses `fieldsV1`. A non-object yields an empty set.
    pub fn from_json(value: &Value) -> Self {
        let mut set = Self::default();
        let Some(members) = value.as_object() else { return set };
        for (name, child) in members {
            if name == "." {
                set.member = true;
                continue;
            }
            let mut child = Self::from_json(child);
            // `{}` stands for the path itself.
            child.member |= child.children.is_empty();
            set.children.insert(name.as_str().into(), child);
        }
        set
    }

    /// Writes `fieldsV1`.
    pub fn to_json(&self) -> Value {
        self.clone().into_json()
    }

    /// Like [`to_json`](Self::to_json), but does not copy the edges. A pod has about a hundred, and every write
    /// serializes them all.
    pub(super) fn into_json(self) -> Value {
        let mut members = Map::new();
        if self.member && !self.children.is_empty() {
            members.insert(".".to_owned(), Value::Object(Map::new()));
        }
        members.extend(self.children.into_iter().map(|(edge, child)| (edge.into_string(), child.into_json())));
        Value::Object(members)
    }

    pub(super) fn child(&mut self, edge: &str) -> &mut Self {
        self.children.entry(edge.into()).or_default()
    }

    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let mut all = self.clone();
        all.extend(other);
        all
    }

    pub(super) fn extend(&mut self, other: &Self) {
        self.member |= other.member;
        for (edge, child) in &other.children {
            self.child(edge).extend(child);
        }
    }

    /// Like [`extend`](Self::extend), but moves new subtrees instead of copying them.
    pub(super) fn absorb(&mut self, other: Self) {
        if self.is_empty() { *self = other } else { self.extend(&other) }
    }

    /// The paths in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let mut common = Self { member: self.member && other.member, ..Self::default() };
        for (edge, child) in &self.children {
            if let Some(other) = other.children.get(edge) {
                let both = child.intersection(other);
                if !both.is_empty() {
                    common.children.insert(edge.clone(), both);
                }
            }
        }
        common
    }

    /// Removes the paths of `other` from this set.
    pub(super) fn subtract(&mut self, other: &Self) {
        self.member &= !other.member;
        // Iterate over the smaller set: one large set may be subtracted from many small ones.
        if self.children.len() < other.children.len() {
            return self.children.retain(|edge, child| match other.children.get(edge) {
                Some(other) => {
                    child.subtract(other);
                    !child.is_empty()
                }
                None => true,
            });
        }
        for (edge, other) in &other.children {
            if let Some(child) = self.children.get_mut(edge) {
                child.subtract(other);
                if child.is_empty() {
                    self.children.remove(edge);
                }
            }
        }
    }

    /// Removes a dotted path of field names and its subtree.
    pub(super) fn remove_path(&mut self, path: &str) {
        if self.children.is_empty() {
            return;
        }
        let (name, rest) = path.split_once('.').map_or((path, None), |(name, rest)| (name, Some(rest)));
        self.children.retain(|edge, child| {
            if edge.strip_prefix("f:") != Some(name) {
                return true;
            }
            let Some(rest) = rest else { return false };
            child.remove_path(rest);
            !child.is_empty()
        });
    }

    /// Removes the field itself, but keeps its children.
    pub(super) fn drop_claim(&mut self, name: &str) {
        let edge = field_edge(name);
        if let Some(child) = self.children.get_mut(edge.as_str()) {
            child.member = false;
            if child.is_empty() {
                self.children.remove(edge.as_str());
            }
        }
    }

    /// Every path in human-readable form: `.spec.containers[name="web"].image`.
    pub fn paths(&self) -> Vec<String> {
        let mut found = Vec::new();
        self.visit_paths(&mut String::new(), &mut |path| found.push(path.to_owned()));
        found
    }

    /// Calls `visit` with each of the [`paths`](Self::paths) after `prefix`. Together they can be far larger than the set.
    pub(super) fn visit_paths(&self, prefix: &mut String, visit: &mut dyn FnMut(&str)) {
        if self.member {
            visit(prefix);
        }
        let length = prefix.len();
        for (edge, child) in &self.children {
            prefix.push_str(&readable(edge));
            child.visit_paths(prefix, visit);
            prefix.truncate(length);
        }
    }
}

/// The edge to a field.
pub(super) fn field_edge(name: &str) -> String {
    let mut edge = String::with_capacity(name.len() + 2);
    edge.push_str("f:");
    edge.push_str(name);
    edge
}

fn readable(edge: &str) -> String {
    match edge.split_at_checked(2) {
        Some(("f:", name)) => format!(".{name}"),
        Some(("k:", keys)) => {
            let keys: BTreeMap<String, Value> = serde_json::from_str(keys).unwrap_or_default();
            let keys: Vec<_> = keys.iter().map(|(name, value)| format!("{name}={value}")).collect();
            format!("[{}]", keys.join(","))
        }
        Some(("v:", value)) => format!("[={value}]"),
        Some(("i:", index)) => format!("[{index}]"),
        _ => edge.to_owned(),
    }
}
