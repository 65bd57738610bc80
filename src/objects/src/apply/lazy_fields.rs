//! A manager's field set that is parsed only if a write changes it. Most writes change no ownership.

use super::paths::FieldSet;
use serde_json::{Map, Value};
use std::borrow::Cow;

#[derive(Debug, Clone)]
pub(super) enum LazyFields {
    /// `fieldsV1`, exactly as [`FieldSet::into_json`] would write it.
    Json(Value),
    Parsed(FieldSet),
}

impl LazyFields {
    pub(super) fn new(json: Value) -> Self {
        if is_canonical(&json) { Self::Json(json) } else { Self::Parsed(FieldSet::from_json(&json)) }
    }

    pub(super) fn is_empty(&self) -> bool {
        match self {
            Self::Json(json) => json.as_object().is_none_or(Map::is_empty),
            Self::Parsed(set) => set.is_empty(),
        }
    }

    pub(super) fn as_set(&self) -> Cow<'_, FieldSet> {
        match self {
            Self::Json(json) => Cow::Owned(FieldSet::from_json(json)),
            Self::Parsed(set) => Cow::Borrowed(set),
        }
    }

    pub(super) fn into_set(self) -> FieldSet {
        match self {
            Self::Json(json) => FieldSet::from_json(&json),
            Self::Parsed(set) => set,
        }
    }

    pub(super) fn into_json(self) -> Value {
        match self {
            Self::Json(json) => json,
            Self::Parsed(set) => set.into_json(),
        }
    }

    pub(super) fn absorb(&mut self, other: FieldSet) {
        match self {
            Self::Json(json) if !other.member && contains(json, &other) => {}
            Self::Json(json) => {
                let mut set = FieldSet::from_json(json);
                set.absorb(other);
                *self = Self::Parsed(set);
            }
            Self::Parsed(set) => set.absorb(other),
        }
    }

    pub(super) fn subtract(&mut self, other: &FieldSet) {
        match self {
            Self::Json(json) if !overlaps(json, other) => {}
            Self::Json(json) => {
                let mut set = FieldSet::from_json(json);
                set.subtract(other);
                *self = Self::Parsed(set);
            }
            Self::Parsed(set) => set.subtract(other),
        }
    }
}

/// Whether parsing and printing would leave `fieldsV1` unchanged.
fn is_canonical(json: &Value) -> bool {
    let Value::Object(edges) = json else { return false };
    edges.is_empty()
        || edges.iter().all(|(edge, child)| match edge.as_str() {
            "." => edges.len() > 1 && child.as_object().is_some_and(Map::is_empty),
            _ => is_canonical(child),
        })
}

/// Whether the path to a node other than the root is in the set.
fn is_member(edges: &Map<String, Value>) -> bool {
    edges.is_empty() || edges.contains_key(".")
}

/// Whether `json` has every path of `set`.
fn contains(json: &Value, set: &FieldSet) -> bool {
    let Value::Object(edges) = json else { return false };
    (!set.member || is_member(edges))
        && set.children.iter().all(|(edge, set)| edges.get(&**edge).is_some_and(|json| contains(json, set)))
}

/// Whether `json` has any path of `set`.
fn overlaps(json: &Value, set: &FieldSet) -> bool {
    let Value::Object(edges) = json else { return false };
    if set.member && is_member(edges) {
        return true;
    }
    // Iterate over the smaller set: one large set may be compared with many small ones.
    if edges.len() < set.children.len() {
        edges.iter().any(|(edge, json)| set.children.get(edge.as_str()).is_some_and(|set| overlaps(json, set)))
    } else {
        set.children.iter().any(|(edge, set)| edges.get(&**edge).is_some_and(|json| overlaps(json, set)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;
    use serde_json::json;

    #[test]
    fn matches_a_parsed_set() {
        let mut random = Random(2);
        for round in 0..4000 {
            let (mut json, other) = (random.value(3), FieldSet::from_json(&random.value(3)));
            if round % 4 > 0 {
                json = FieldSet::from_json(&json).into_json();
            }
            let (mut set, mut lazy) = (FieldSet::from_json(&json), LazyFields::new(json));
            if random.below(2) == 0 {
                set.subtract(&other);
                lazy.subtract(&other);
            } else {
                set.absorb(other.clone());
                lazy.absorb(other);
            }
            assert_eq!(lazy.is_empty(), set.is_empty());
            assert_eq!(lazy.into_json(), set.into_json());
        }
    }

    #[test]
    fn unchanged_ownership_is_not_parsed() {
        let mut lazy = LazyFields::new(json!({"f:status": {".": {}, "f:phase": {}, "f:podIP": {}}}));
        lazy.absorb(FieldSet::from_json(&json!({"f:status": {"f:phase": {}}})));
        lazy.subtract(&FieldSet::from_json(&json!({"f:status": {"f:reason": {}}})));
        assert!(matches!(lazy, LazyFields::Json(_)));
    }
}
