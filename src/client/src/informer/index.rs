//! The secondary indexes of a store. All indexes share the store's copy of an object's key.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};

use super::Observed;
use super::object::{Shared, typed};
use crate::key::ObjectKey;

/// A named secondary index. The name identifies it, so one name must always mean the same function.
pub struct Index<K> {
    pub name: &'static str,
    pub values: fn(&K) -> Vec<String>,
}

pub(super) type Keys = BTreeSet<Arc<ObjectKey>>;

type Values = Box<dyn Fn(&Shared) -> Vec<String> + Send + Sync>;

/// Maps index values to the keys of the objects that have them.
pub(super) struct Postings {
    values: Values,
    /// If this returns true for two versions of an object, their values are equal and need not be computed.
    is_unchanged: fn(&ObjectMeta, &ObjectMeta) -> bool,
    keys: HashMap<String, Keys>,
}

impl Postings {
    pub(super) fn custom<K: Observed>(index: &Index<K>) -> Self {
        let values = index.values;
        let values =
            move |object: &Shared| typed::<K>(object.clone()).map(|object| values(&object)).unwrap_or_default();
        Self { values: Box::new(values), is_unchanged: |_, _| false, keys: HashMap::new() }
    }

    /// Indexes objects by the UIDs of their owners.
    pub(super) fn owners() -> Self {
        let values = |object: &Shared| -> Vec<String> {
            object.head().owner_references.iter().flatten().map(|owner| owner.uid.clone()).collect()
        };
        Self {
            values: Box::new(values),
            is_unchanged: |old, new| old.owner_references == new.owner_references,
            keys: HashMap::new(),
        }
    }

    /// Indexes objects by each of their labels, either within their namespace or across all namespaces.
    pub(super) fn labels(per_namespace: bool) -> Self {
        let values = move |object: &Shared| -> Vec<String> {
            let meta = object.head();
            let namespace = meta.namespace.as_deref().filter(|_| per_namespace).unwrap_or_default();
            meta.labels.iter().flatten().map(|(key, value)| label_value(namespace, key, value)).collect()
        };
        Self { values: Box::new(values), is_unchanged: |old, new| old.labels == new.labels, keys: HashMap::new() }
    }

    pub(super) fn get(&self, value: &str) -> Option<&Keys> {
        self.keys.get(value)
    }

    pub(super) fn update(&mut self, key: &Arc<ObjectKey>, old: Option<&Shared>, new: Option<&Shared>) {
        if old.zip(new).is_some_and(|(old, new)| (self.is_unchanged)(old.head(), new.head())) {
            return;
        }
        let [old, new] = [old, new].map(|object| object.map(&self.values).unwrap_or_default());
        if old == new {
            return;
        }
        for value in old {
            if let Some(keys) = self.keys.get_mut(&value) {
                keys.remove(key);
                if keys.is_empty() {
                    self.keys.remove(&value);
                }
            }
        }
        for value in new {
            self.keys.entry(value).or_default().insert(key.clone());
        }
    }

    /// Returns the ordered keys of the objects that match the most selective of `terms` in a label index.
    pub(super) fn label_candidates(&self, namespace: &str, terms: &[LabelTerm<'_>]) -> Vec<&Arc<ObjectKey>> {
        let per_term = terms.iter().map(|(key, values)| -> Vec<&Keys> {
            values.iter().filter_map(|value| self.get(&label_value(namespace, key, value))).collect()
        });
        let smallest = per_term.min_by_key(|sets| sets.iter().map(|keys| keys.len()).sum::<usize>());
        let mut keys: Vec<&Arc<ObjectKey>> = smallest.into_iter().flatten().flatten().collect();
        keys.sort();
        keys.dedup();
        keys
    }
}

/// A label key and the values that a selector allows for it. A valid selector can repeat a value any number of times,
/// and each repetition would collect the same objects again, so the values are a set.
pub(super) type LabelTerm<'a> = (&'a str, BTreeSet<&'a String>);

/// The terms of a selector that a label index can answer: `matchLabels` and `In`.
pub(super) fn label_terms(selector: &LabelSelector) -> Vec<LabelTerm<'_>> {
    let exact = selector.match_labels.iter().flatten().map(|(key, value)| (key.as_str(), BTreeSet::from([value])));
    let sets = selector.match_expressions.iter().flatten().filter(|term| term.operator == "In");
    exact.chain(sets.map(|term| (term.key.as_str(), term.values.iter().flatten().collect()))).collect()
}

fn label_value(namespace: &str, key: &str, value: &str) -> String {
    [namespace, " ", key, "=", value].concat()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn repeated_value_is_looked_up_once() {
        for repetitions in [1, 1_000] {
            let values = ["a", "b"].repeat(repetitions);
            let selector = json!({"matchExpressions": [{"key": "app", "operator": "In", "values": values}]});
            let selector: LabelSelector = crate::api::decode(selector.to_string()).unwrap();
            let lookups: usize = label_terms(&selector).iter().map(|(_, values)| values.len()).sum();
            assert_eq!(lookups, 2, "{repetitions} repetitions");
        }
    }
}
