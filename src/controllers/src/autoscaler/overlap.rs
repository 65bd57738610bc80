//! Finds the HPAs that select a pod, without a scan of all HPAs. No I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use client::ObjectKey;
use objects::pods::CachedPod;
use objects::selector::Selector;

/// A namespace, and a label that a selector requires. `None` is for selectors that require no exact value.
type Bucket = (String, Option<(String, String)>);

/// The pod selector of each HPA's target.
#[derive(Default)]
pub(super) struct Selectors {
    by_hpa: HashMap<ObjectKey, (Selector, Bucket)>,
    buckets: HashMap<Bucket, BTreeSet<ObjectKey>>,
}

impl Selectors {
    /// Stores the selector under its least common label, so that a label that many selectors share does not make
    /// lookups slower.
    pub(super) fn insert(&mut self, key: &ObjectKey, selector: &Selector) {
        self.remove(key);
        let names = selector.requirements().iter().map(|requirement| requirement.key());
        let labels = names.filter_map(|name| Some((name.to_owned(), selector.exact(name)?.to_owned())));
        let buckets = labels.map(|label| (key.namespace.clone(), Some(label)));
        let smallest = buckets.min_by_key(|bucket| self.buckets.get(bucket).map_or(0, BTreeSet::len));
        let bucket = smallest.unwrap_or_else(|| (key.namespace.clone(), None));
        self.buckets.entry(bucket.clone()).or_default().insert(key.clone());
        self.by_hpa.insert(key.clone(), (selector.clone(), bucket));
    }

    pub(super) fn remove(&mut self, key: &ObjectKey) {
        let Some((_, bucket)) = self.by_hpa.remove(key) else { return };
        let Some(keys) = self.buckets.get_mut(&bucket) else { return };
        keys.remove(key);
        if keys.is_empty() {
            self.buckets.remove(&bucket);
        }
    }

    fn candidates(&self, namespace: &str, labels: Option<&BTreeMap<String, String>>) -> Vec<&ObjectKey> {
        let labels = labels.into_iter().flatten().map(|(name, value)| Some((name.clone(), value.clone())));
        labels.chain([None]).filter_map(|label| self.buckets.get(&(namespace.to_owned(), label))).flatten().collect()
    }

    /// The HPAs in `namespace` that select any of `pods`, in order.
    pub(super) fn selecting(&self, namespace: &str, pods: &[Arc<CachedPod>]) -> Vec<ObjectKey> {
        let distinct: BTreeSet<_> = pods.iter().map(|pod| pod.metadata.labels.as_ref()).collect();
        let mut found: BTreeSet<&ObjectKey> = BTreeSet::new();
        for labels in distinct {
            let mut keys = self.candidates(namespace, labels);
            keys.retain(|key| self.by_hpa.get(*key).is_some_and(|(selector, _)| selector.matches_labels(labels)));
            found.extend(keys);
        }
        found.into_iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::fixture::{labelled, pod};

    #[test]
    fn lookup_does_not_grow_with_other_hpas() {
        for size in [3, 300] {
            let mut selectors = Selectors::default();
            for name in (0..size).map(|number: u32| number.to_string()) {
                let selector = Selector::parse(&format!("a=shared,name={name}")).unwrap();
                selectors.insert(&ObjectKey::new("ns", name), &selector);
            }
            let pod = labelled(pod("p", "Running"), &[("a", "shared"), ("name", "2")]);
            assert_eq!(selectors.candidates("ns", pod.metadata.labels.as_ref()).len(), 2);
        }
    }

    #[test]
    fn lookup_equals_a_scan() {
        let texts = ["a=1", "a=2", "a=1,b=1", "b", "b!=1", "a in (1,2)", "b=2,a"];
        let (mut selectors, mut all) = (Selectors::default(), BTreeMap::new());
        let mut random = crate::incremental::random(7);
        for _ in 0..300 {
            let key = ObjectKey::new(["ns", "other"][random(2)], random(6).to_string());
            let selector = Selector::parse(texts[random(texts.len())]).unwrap();
            selectors.insert(&key, &selector);
            all.insert(key.clone(), selector);
            if random(4) == 0 {
                selectors.remove(&key);
                all.remove(&key);
            }
            let labels = [("a", ["1", "2"][random(2)]), (["b", "c"][random(2)], ["1", "2"][random(2)])];
            let pod = Arc::new(labelled(pod("p", "Running"), &labels));
            let mut expected = all.clone();
            expected.retain(|key, one| key.namespace == "ns" && one.matches_labels(pod.metadata.labels.as_ref()));
            assert_eq!(selectors.selecting("ns", &[pod]), expected.into_keys().collect::<Vec<_>>());
        }
    }
}
