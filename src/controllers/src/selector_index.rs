//! Finds the objects whose selector matches a set of labels, such as the Services of a pod, without a namespace scan.
//!
//! The informer index is a trie. An object is stored under each prefix of its sorted `matchLabels`, and a lookup
//! follows only prefixes that exist. A label that many selectors share therefore does not make a lookup slower.
//! Selectors that differ only in `matchExpressions`, or only after [`MAX_DEPTH`] labels, are checked one by one.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::informer::Observed;
use client::{Index, Informer};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ReplicationController, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement, ObjectMeta};

/// The number of a selector's labels that are indexed. The size of its index entries is quadratic in this number.
const MAX_DEPTH: usize = 6;
/// A lookup tries each label after each prefix that it reaches, and users control both numbers. For an object with more
/// labels, the namespace's selectors are checked one by one.
const MAX_LABELS: usize = 64;

/// A borrowed label selector.
#[derive(Clone, Copy)]
pub(crate) struct SelectorRef<'a> {
    labels: Option<&'a BTreeMap<String, String>>,
    expressions: &'a [LabelSelectorRequirement],
}

impl<'a> SelectorRef<'a> {
    pub(crate) fn new(selector: &'a LabelSelector) -> Self {
        let expressions = selector.match_expressions.as_deref().unwrap_or_default();
        Self { labels: selector.match_labels.as_ref(), expressions }
    }

    /// The selector of a Service or ReplicationController, where an empty map selects nothing.
    fn from_map(labels: &'a BTreeMap<String, String>) -> Option<Self> {
        (!labels.is_empty()).then_some(Self { labels: Some(labels), expressions: &[] })
    }

    pub(crate) fn is_empty(self) -> bool {
        self.labels.is_none_or(BTreeMap::is_empty) && self.expressions.is_empty()
    }

    pub(crate) fn matches(self, meta: &ObjectMeta) -> bool {
        let label = |name: &String| meta.labels.as_ref().and_then(|labels| labels.get(name));
        let holds = |requirement: &LabelSelectorRequirement| {
            let value = label(&requirement.key);
            let listed = || value.is_some_and(|value| requirement.values.iter().flatten().any(|one| one == value));
            match requirement.operator.as_str() {
                "In" => listed(),
                "NotIn" => !listed(),
                "Exists" => value.is_some(),
                "DoesNotExist" => value.is_none(),
                _ => false,
            }
        };
        self.labels.into_iter().flatten().all(|(name, value)| label(name) == Some(value))
            && self.expressions.iter().all(holds)
    }
}

/// A kind that selects objects of its own namespace by label.
pub(crate) trait HasSelector: Observed {
    /// `None` selects nothing.
    fn selector_ref(&self) -> Option<SelectorRef<'_>>;
}

macro_rules! has_selector {
    ($($kind:ty),+ => |$object:ident| $selector:expr) => {$(
        impl HasSelector for $kind {
            fn selector_ref(&self) -> Option<SelectorRef<'_>> {
                let $object = self;
                $selector
            }
        }
    )+};
}

has_selector!(DaemonSet, Deployment, ReplicaSet, StatefulSet => |object| Some(SelectorRef::new(&object.spec.selector)));
has_selector!(Job, PodDisruptionBudget => |object| object.spec.as_ref()?.selector.as_ref().map(SelectorRef::new));
has_selector!(ReplicationController, Service => |object| SelectorRef::from_map(object.spec.as_ref()?.selector.as_ref()?));

fn index<K: HasSelector>() -> Index<K> {
    Index { name: "selector prefixes", values: index_values::<K> }
}

fn extended(prefix: &str, (name, value): (&String, &String)) -> String {
    [prefix, ",", name.as_str(), "=", value.as_str()].concat()
}

/// The index value of the selectors that end at `prefix`.
fn terminated(prefix: &str) -> String {
    [prefix, ";"].concat()
}

fn index_values<K: HasSelector>(object: &K) -> Vec<String> {
    let Some(selector) = object.selector_ref() else { return Vec::new() };
    let (mut prefix, mut values) = (object.meta().namespace.clone().unwrap_or_default(), Vec::new());
    for label in selector.labels.into_iter().flatten().take(MAX_DEPTH) {
        let next = extended(&prefix, label);
        values.push(std::mem::replace(&mut prefix, next));
    }
    values.extend([terminated(&prefix), prefix]);
    values
}

/// Whether any object in `namespace` has a selector.
pub(crate) fn has_any<K: HasSelector>(informer: &Informer<K>, namespace: &str) -> bool {
    informer.count_by_index(&index::<K>(), namespace) > 0
}

/// The objects in the namespace of `meta` whose selector matches its labels.
pub(crate) fn selecting<K: HasSelector>(informer: &Informer<K>, meta: &ObjectMeta) -> Vec<Arc<K>> {
    let mut found = candidates(informer, meta);
    found.retain(|object| object.selector_ref().is_some_and(|selector| selector.matches(meta)));
    found
}

/// The objects whose indexed labels are all among the labels of `meta`, and possibly others.
fn candidates<K: HasSelector>(informer: &Informer<K>, meta: &ObjectMeta) -> Vec<Arc<K>> {
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    if !has_any(informer, namespace) {
        return Vec::new();
    }
    let (index, mut found) = (index::<K>(), Vec::new());
    if meta.labels.as_ref().is_some_and(|labels| labels.len() > MAX_LABELS) {
        return informer.by_index(&index, namespace);
    }
    // Each entry is a prefix that exists, and the labels that may follow it.
    let mut open = vec![(namespace.to_owned(), meta.labels.iter().flatten())];
    while let Some((prefix, mut rest)) = open.pop() {
        found.extend(informer.by_index(&index, &terminated(&prefix)));
        while let Some(label) = rest.next() {
            let next = extended(&prefix, label);
            if informer.count_by_index(&index, &next) > 0 {
                open.push((next, rest.clone()));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use serde_json::{Value, json};

    use super::*;

    fn put_budget(fake: &FakeApi, namespace: &str, number: usize, selector: &Value) {
        let meta = json!({"name": format!("b{number:03}"), "namespace": namespace});
        let budget = json!({"metadata": meta, "spec": {"selector": selector}});
        fake.put(&serde_json::from_value::<PodDisruptionBudget>(budget).unwrap()).unwrap();
    }

    fn meta(labels: &Value) -> ObjectMeta {
        serde_json::from_value(json!({"namespace": "ns", "labels": labels})).unwrap()
    }

    #[tokio::test]
    async fn lookup_does_not_grow_with_selectors_that_share_labels() {
        let labels = |number: usize| json!({"a": "shared", "name": number.to_string(), "z": "shared"});
        for size in [3, 200] {
            let fake = FakeApi::new();
            (0..size).for_each(|number| put_budget(&fake, "ns", number, &json!({"matchLabels": labels(number)})));
            let informers = Informers::new(fake.client());
            let budgets = informers.of::<PodDisruptionBudget>();
            budgets.synced().await;
            assert_eq!(candidates(&budgets, &meta(&labels(1))).len(), 1);
        }
    }

    #[tokio::test]
    async fn lookup_equals_a_scan() {
        let mut seed = 7_u64;
        // Each of nine labels is present with a probability of `eighths` / 8, and most have the same value.
        let mut labels = |eighths: u64| -> Value {
            let mut chosen = serde_json::Map::new();
            for name in 0..9 {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                if (seed >> 33) & 7 < eighths {
                    chosen.insert(format!("k{name}"), json!(if seed >> 60 == 0 { "x" } else { "y" }));
                }
            }
            chosen.into()
        };
        let fake = FakeApi::new();
        for (number, eighths) in (0..8).cycle().take(80).enumerate() {
            let mut selector = json!({"matchLabels": labels(eighths)});
            if number % 5 == 1 {
                selector["matchExpressions"] = json!([{"key": "k3", "operator": "DoesNotExist"}]);
            }
            put_budget(&fake, if number % 7 == 1 { "other" } else { "ns" }, number, &selector);
        }
        put_budget(&fake, "ns", 80, &Value::Null);
        let informers = Informers::new(fake.client());
        let budgets = informers.of::<PodDisruptionBudget>();
        budgets.synced().await;
        for eighths in (0..9).cycle().take(180) {
            let meta = meta(&labels(eighths));
            let mut expected = budgets.in_namespace("ns");
            expected.retain(|budget| budget.selector_ref().is_some_and(|selector| selector.matches(&meta)));
            let mut found = selecting(&budgets, &meta);
            found.sort_by_key(|budget| budget.metadata.name.clone());
            assert_eq!(found, expected);
        }
    }

    #[tokio::test]
    async fn an_object_with_many_labels_checks_each_selector_once() {
        let fake = FakeApi::new();
        put_budget(&fake, "ns", 0, &json!({"matchLabels": {"k0": "v", "k1": "v"}}));
        put_budget(&fake, "ns", 1, &json!({"matchLabels": {"k0": "other"}}));
        put_budget(&fake, "ns", 2, &json!({}));
        put_budget(&fake, "other", 3, &json!({}));
        let informers = Informers::new(fake.client());
        let budgets = informers.of::<PodDisruptionBudget>();
        budgets.synced().await;
        for (count, examined) in [(MAX_LABELS, 2), (MAX_LABELS + 1, 3)] {
            let labels: BTreeMap<String, &str> = (0..count).map(|number| (format!("k{number}"), "v")).collect();
            let meta = meta(&json!(labels));
            assert_eq!((candidates(&budgets, &meta).len(), selecting(&budgets, &meta).len()), (examined, 2));
        }
    }
}
