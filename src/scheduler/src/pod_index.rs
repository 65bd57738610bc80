//! Indexes the pods on known nodes, and counts the pods that match a query in each topology domain.
//!
//! A count is computed from the index when a scheduling cycle first needs it. After that, each added or removed pod
//! updates it, so the next replica of a workload visits no other pod.

use crate::affinity::{AffinityTerms, Namespaces, PlacedTerm, PodSelector};
use crate::label_index::{Property, SelectorIndex, Token, TokenIndex, TokenLists, tokens_of};
use crate::node_table::{DomainId, Domains, MAX_CACHED_KEY_BYTES, NodeId};
use crate::state::PodInfo;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// All counts are dropped when there are this many.
const MAX_CACHED_COUNTS: usize = 4096;

/// A pod and its node.
pub(crate) type PlacedPod = (Arc<PodInfo>, NodeId);

/// Which pods to count.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum PodQuery {
    /// The pods of this controller that are not terminating.
    ActiveOwned(String),
    /// The selected pods that are not terminating.
    ActiveSelected(Arc<PodSelector>),
    /// The pods that all these selectors select.
    Selected(Arc<[Arc<PodSelector>]>),
    /// The pods that have this term in their spec.
    Having(Arc<PlacedTerm>),
}

impl PodQuery {
    fn matches(&self, pod: &PodInfo, namespaces: &Namespaces) -> bool {
        match self {
            Self::ActiveOwned(uid) => !pod.is_terminating() && pod.owner_uid() == Some(uid.as_str()),
            Self::ActiveSelected(selector) => !pod.is_terminating() && selector.matches(pod, namespaces),
            Self::Selected(selectors) => selectors.iter().all(|selector| selector.matches(pod, namespaces)),
            Self::Having(term) => pod.terms.placed.contains(term),
        }
    }

    fn token_lists(&self) -> TokenLists {
        match self {
            Self::ActiveOwned(uid) => vec![vec![Property::Owner(uid).token()]],
            Self::ActiveSelected(selector) => selector.token_lists(),
            Self::Selected(selectors) => selectors.iter().flat_map(|selector| selector.token_lists()).collect(),
            Self::Having(term) => vec![vec![Property::Term(term).token()]],
        }
    }

    /// The approximate memory that the query keeps allocated, in bytes.
    fn size(&self) -> usize {
        match self {
            Self::ActiveOwned(uid) => uid.len(),
            Self::ActiveSelected(selector) => selector.size(),
            Self::Selected(selectors) => selectors.iter().map(|selector| selector.size()).sum(),
            Self::Having(term) => term.term.pods.size(),
        }
    }

    fn reads_namespace_labels(&self) -> bool {
        matches!(self, Self::Selected(selectors) if selectors.iter().any(|one| one.reads_namespace_labels()))
    }
}

/// Adds to the count of a key, and returns the previous count. Zeros are not stored.
fn add_to<K: Ord + Copy>(counts: &mut BTreeMap<K, i64>, key: K, change: i64) -> i64 {
    let count = counts.entry(key).or_default();
    let before = *count;
    *count += change;
    if *count == 0 {
        counts.remove(&key);
    }
    before
}

#[derive(Debug, Clone, Default)]
struct CountTable {
    domains: Arc<Domains>,
    pods: BTreeMap<DomainId, i64>,
    /// The number of domains that have each pod count above zero.
    histogram: BTreeMap<i64, i64>,
    total: i64,
}

impl CountTable {
    fn add(&mut self, node: NodeId, change: i64) {
        let Some(domain) = self.domains.counted_in(node) else { return };
        let before = add_to(&mut self.pods, domain, change);
        for (pods, domains) in [(before, -1), (before + change, 1)] {
            if pods != 0 {
                add_to(&mut self.histogram, pods, domains);
            }
        }
        self.total += change;
    }
}

/// The number of matching pods in each topology domain, for one scheduling cycle.
#[derive(Debug, Clone)]
pub(crate) struct DomainCounts {
    query: PodQuery,
    table: Arc<CountTable>,
    /// Preemption victims, which are subtracted from the table.
    removed: BTreeMap<DomainId, i64>,
}

impl DomainCounts {
    fn in_domain(&self, domain: DomainId) -> i64 {
        self.table.pods.get(&domain).unwrap_or(&0) - self.removed.get(&domain).unwrap_or(&0)
    }

    /// The count in the node's domain, or `None` if the node lacks the topology key.
    pub(crate) fn at(&self, node: NodeId) -> Option<i64> {
        self.table.domains.of(node).map(|domain| self.in_domain(domain))
    }

    /// Whether a matching pod is in the node's domain.
    pub(crate) fn any_at(&self, node: NodeId) -> bool {
        self.at(node).is_some_and(|pods| pods > 0)
    }

    pub(crate) fn domain_count(&self) -> usize {
        self.table.domains.count
    }

    pub(crate) fn total(&self) -> i64 {
        self.table.total - self.removed.values().sum::<i64>()
    }

    /// The smallest count of any domain.
    pub(crate) fn min(&self) -> i64 {
        if self.table.pods.len() < self.domain_count() {
            return 0;
        }
        let least = self.table.histogram.first_key_value().map_or(0, |(pods, _)| *pods);
        self.removed.keys().map(|domain| self.in_domain(*domain)).fold(least, i64::min)
    }

    /// The largest count of any domain, before preemption.
    pub(crate) fn max(&self) -> i64 {
        self.table.histogram.last_key_value().map_or(0, |(pods, _)| *pods)
    }

    /// The counts as if these pods were removed.
    pub(crate) fn without(&self, gone: &[&PlacedPod], namespaces: &Namespaces) -> Self {
        let mut counts = self.clone();
        for (pod, node) in gone.iter().copied() {
            if let Some(domain) = self.table.domains.counted_in(*node)
                && self.query.matches(pod, namespaces)
            {
                add_to(&mut counts.removed, domain, 1);
            }
        }
        counts
    }
}

#[derive(Debug)]
struct Counter {
    query: PodQuery,
    table: Arc<CountTable>,
}

#[derive(Debug, Default)]
struct CountCache {
    /// By query and the ID of the domains.
    counters: SelectorIndex<(PodQuery, u64), Counter>,
    /// The generation of the counters' domains.
    generation: u64,
    reads_namespace_labels: bool,
    /// The size of the counters' queries.
    key_bytes: usize,
}

/// A term of placed pods, and the number of pods that have it.
#[derive(Debug)]
struct SharedTerm {
    term: Arc<PlacedTerm>,
    pods: usize,
    /// All terms of the last pod that was added with this term.
    last_terms: Weak<AffinityTerms>,
}

#[derive(Debug, Default)]
pub(crate) struct PodIndex {
    pods: HashMap<u64, PlacedPod>,
    by_token: TokenIndex,
    terms: SelectorIndex<Arc<PlacedTerm>, SharedTerm>,
    /// The number of pods with each priority.
    priorities: BTreeMap<i32, i64>,
    cache: Mutex<CountCache>,
}

/// Whether two versions of a pod are equal in everything that is indexed or counted.
fn is_indexed_alike(old: &PodInfo, new: &PodInfo) -> bool {
    old.labels() == new.labels()
        && old.is_terminating() == new.is_terminating()
        && old.owner_uid() == new.owner_uid()
        && old.priority() == new.priority()
        && old.claims == new.claims
        && old.terms.placed == new.terms.placed
}

impl PodIndex {
    pub(crate) fn get(&self, id: u64) -> Option<&PlacedPod> {
        self.pods.get(&id)
    }

    /// Replaces the pod's affinity terms with the equal terms of a placed pod, so that replicas share one copy.
    pub(crate) fn share_terms(&self, mut pod: PodInfo) -> PodInfo {
        // Comparing with the candidate of every term would be quadratic.
        let candidate = pod.terms.placed.iter().find_map(|term| self.terms.get(term)?.last_terms.upgrade());
        if let Some(terms) = candidate.filter(|terms| *terms == pod.terms) {
            pod.terms = terms;
        }
        pod
    }

    /// Adds a pod, or replaces the pod with this ID.
    pub(crate) fn insert(&mut self, id: u64, pod: Arc<PodInfo>, node: NodeId, namespaces: &Namespaces) {
        if let Some((old, old_node)) = self.pods.get_mut(&id)
            && *old_node == node
            && is_indexed_alike(old, &pod)
        {
            *old = pod;
            return;
        }
        self.remove(id, namespaces);
        let tokens = tokens_of(&pod);
        self.by_token.insert(id, &tokens);
        self.update_counts(&pod, &tokens, node, 1, namespaces);
        for term in &pod.terms.placed {
            match self.terms.get_mut(term) {
                Some(shared) => {
                    shared.pods += 1;
                    shared.last_terms = Arc::downgrade(&pod.terms);
                }
                None => {
                    let shared = SharedTerm { term: term.clone(), pods: 1, last_terms: Arc::downgrade(&pod.terms) };
                    self.terms.insert(term.clone(), term.term.pods.token_lists(), shared);
                }
            }
        }
        self.pods.insert(id, (pod, node));
    }

    pub(crate) fn remove(&mut self, id: u64, namespaces: &Namespaces) {
        let Some((pod, node)) = self.pods.remove(&id) else { return };
        let tokens = tokens_of(&pod);
        self.by_token.remove(id, &tokens);
        self.update_counts(&pod, &tokens, node, -1, namespaces);
        for term in &pod.terms.placed {
            let Some(shared) = self.terms.get_mut(term) else { continue };
            shared.pods -= 1;
            if shared.pods == 0 {
                self.terms.remove(term);
            }
        }
    }

    fn update_counts(&mut self, pod: &PodInfo, tokens: &[Token], node: NodeId, change: i64, namespaces: &Namespaces) {
        add_to(&mut self.priorities, pod.priority(), change);
        let cache = self.cache.get_mut();
        cache.counters.update(tokens, |counter| {
            if counter.query.matches(pod, namespaces) {
                // No cycle runs now, so the table is not shared and not copied.
                Arc::make_mut(&mut counter.table).add(node, change);
            }
        });
    }

    /// Drops the counts if a `namespaceSelector` may now select other pods.
    pub(crate) fn namespace_labels_changed(&mut self) {
        let cache = self.cache.get_mut();
        if cache.reads_namespace_labels {
            *cache = CountCache::default();
        }
    }

    /// Counts the pods that match the query. `domains` is `None` if no node has the topology key.
    pub(crate) fn counts(
        &self,
        query: PodQuery,
        domains: Option<Arc<Domains>>,
        namespaces: &Namespaces,
    ) -> DomainCounts {
        let table = domains.map(|domains| self.table(&query, domains, namespaces)).unwrap_or_default();
        DomainCounts { query, table, removed: BTreeMap::new() }
    }

    fn table(&self, query: &PodQuery, domains: Arc<Domains>, namespaces: &Namespaces) -> Arc<CountTable> {
        let mut cache = self.cache.lock();
        let key = (query.clone(), domains.id);
        if let Some(counter) = cache.counters.get_mut(&key) {
            return counter.table.clone();
        }
        let is_full = cache.counters.len() >= MAX_CACHED_COUNTS || cache.key_bytes >= MAX_CACHED_KEY_BYTES;
        if cache.generation != domains.generation || is_full {
            *cache = CountCache { generation: domains.generation, ..CountCache::default() };
        }
        let lists = query.token_lists();
        let mut table = CountTable { domains, ..CountTable::default() };
        for (pod, node) in self.candidates(&self.by_token.most_selective(lists.clone())) {
            if query.matches(pod, namespaces) {
                table.add(*node, 1);
            }
        }
        let table = Arc::new(table);
        cache.reads_namespace_labels |= query.reads_namespace_labels();
        cache.key_bytes += query.size();
        cache.counters.insert(key, lists, Counter { query: query.clone(), table: table.clone() });
        table
    }

    /// The pods that may have one of the properties.
    pub(crate) fn candidates(&self, tokens: &[Token]) -> Vec<&PlacedPod> {
        self.by_token.find(tokens).iter().filter_map(|id| self.pods.get(id)).collect()
    }

    /// The distinct terms of placed pods that select this pod.
    pub(crate) fn terms_selecting(&self, pod: &PodInfo, namespaces: &Namespaces) -> Vec<&Arc<PlacedTerm>> {
        if self.terms.is_empty() {
            return Vec::new();
        }
        let terms = self.terms.candidates(&tokens_of(pod)).into_iter().map(|shared| &shared.term);
        terms.filter(|placed| placed.term.pods.matches(pod, namespaces)).collect()
    }

    pub(crate) fn lowest_priority(&self) -> Option<i32> {
        self.priorities.first_key_value().map(|(priority, _)| *priority)
    }
}

/// Compares the incremental counts with a scan of all pods.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::affinity::AffinityTerm;
    use crate::state::{Cluster, NodeInfo};
    use serde_json::{Value, json};
    use std::collections::HashSet;

    /// A linear congruential generator.
    struct Random(u64);

    impl Random {
        fn below(&mut self, limit: usize) -> usize {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(self.0 >> 33).unwrap() % limit
        }

        fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
            choices[self.below(choices.len())].clone()
        }
    }

    fn term(random: &mut Random) -> Value {
        let expression = |operator: &str, values: &[&str]| json!({"matchExpressions": [{"key": "app", "operator": operator, "values": values}]});
        let selector = random.pick(&[
            json!({"matchLabels": {"app": "a"}}),
            json!({"matchLabels": {"app": "b", "tier": "x"}}),
            expression("In", &["a", "b"]),
            expression("NotIn", &["a"]),
            json!({}),
            Value::Null,
        ]);
        let mut term = random.pick(&[
            json!({}),
            json!({"namespaces": ["one", "two"]}),
            json!({"namespaceSelector": {"matchLabels": {"team": "x"}}}),
        ]);
        term["labelSelector"] = selector;
        term["topologyKey"] = json!(random.pick(&["zone", "host", "absent"]));
        term
    }

    fn pod(random: &mut Random, uid: usize) -> Arc<PodInfo> {
        let owner = json!({"apiVersion": "v1", "kind": "K", "name": "o", "uid": random.pick(&["o1", "o2"]),
            "controller": true});
        let labels = json!({"app": random.pick(&["a", "b", "c"]), "tier": random.pick(&["x", "y"])});
        let namespace = if uid.is_multiple_of(2) { "one" } else { "two" };
        let metadata = json!({"uid": uid.to_string(), "namespace": namespace, "labels": labels,
            "ownerReferences": [owner], "deletionTimestamp": random.pick(&[None, None, Some("2020-01-01T00:00:00Z")])});
        let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": [term(random)]});
        let affinity = json!({"podAntiAffinity": required});
        let spec = json!({"containers": [], "priority": random.below(50), "affinity": affinity});
        let pod = json!({"metadata": metadata, "spec": spec});
        Arc::new(PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap())))
    }

    fn change(cluster: &mut Cluster, random: &mut Random, versions: &[Arc<PodInfo>]) {
        let node = format!("n{}", random.below(5));
        match random.below(30) {
            0 | 1 => {
                let mut labels = random.pick(&[json!({"zone": "a"}), json!({"zone": "b"}), json!({})]);
                labels["host"] = json!(node);
                let node = json!({"metadata": {"name": node, "labels": labels}});
                cluster.set_node(Arc::new(serde_json::from_value(node).unwrap()));
            }
            2 => cluster.remove_node(&node),
            3 => {
                let (name, team) = (random.pick(&["one", "two"]), random.pick(&["x", "y"]));
                let namespace = json!({"metadata": {"name": name, "labels": {"team": team}}});
                cluster.set_namespace(name, Some(Arc::new(serde_json::from_value(namespace).unwrap())));
            }
            4..10 => cluster.forget(random.pick(versions).uid()),
            _ => cluster.place(random.pick(versions), &node),
        }
    }

    fn check_counts(cluster: &Cluster, query: &PodQuery, key: &str, gone: &HashSet<String>) {
        let is_eligible = |node: &NodeInfo| node.name() != "n0";
        let eligible = cluster.node_subset(String::new(), is_eligible);
        let counts = cluster.counts(query.clone(), Some(key), Some(&eligible));
        let counts = counts.without(&cluster.placed_pods(gone), cluster.namespaces());
        let mut expected: HashMap<&str, i64> = HashMap::new();
        for node in cluster.nodes().filter(|node| is_eligible(node)) {
            let Some(value) = node.label(key) else { continue };
            let staying = node.pods.iter().filter(|pod| !gone.contains(pod.uid()));
            let matching = staying.filter(|pod| query.matches(pod, cluster.namespaces())).count();
            *expected.entry(value).or_default() += i64::try_from(matching).unwrap();
        }
        for node in cluster.nodes() {
            let pods = node.label(key).map(|value| expected.get(value).copied().unwrap_or(0));
            assert_eq!(counts.at(node.id), pods, "{query:?}");
        }
        assert_eq!((counts.domain_count(), counts.total()), (expected.len(), expected.values().sum::<i64>()));
        assert_eq!(counts.min(), expected.values().copied().min().unwrap_or(0));
        if gone.is_empty() {
            assert_eq!(counts.max(), expected.values().copied().max().unwrap_or(0));
        }
    }

    fn check_terms(cluster: &Cluster, pod: &PodInfo) {
        let placed = || cluster.nodes().flat_map(|node| &node.pods);
        let all = placed().flat_map(|other| &other.terms.required_anti_affinity);
        let expected: HashSet<&AffinityTerm> =
            all.filter(|term| term.pods.matches(pod, cluster.namespaces())).collect();
        let found = cluster.terms_selecting(pod);
        assert_eq!(found.len(), expected.len());
        assert!(found.iter().all(|placed| expected.contains(&placed.term)));
        assert_eq!(cluster.index().lowest_priority(), placed().map(|other| other.priority()).min());
    }

    #[test]
    fn incremental_counts_equal_a_scan() {
        for seed in 0..4 {
            let (mut random, mut cluster) = (Random(seed), Cluster::default());
            let versions: Vec<_> = (0..48).map(|number| pod(&mut random, number % 16)).collect();
            for _ in 0..150 {
                change(&mut cluster, &mut random, &versions);
                let incoming = random.pick(&versions[..4]);
                check_terms(&cluster, &incoming);
                let term = &incoming.terms.required_anti_affinity[0];
                let mut queries = vec![PodQuery::ActiveOwned("o1".to_owned()), term.query()];
                queries.extend(incoming.terms.placed.iter().cloned().map(PodQuery::Having));
                let victims = random.below(3);
                let gone: HashSet<String> = (0..victims).map(|_| random.below(16).to_string()).collect();
                queries.iter().for_each(|query| check_counts(&cluster, query, &term.topology_key, &gone));
            }
            versions.iter().for_each(|pod| cluster.forget(pod.uid()));
            let index = cluster.index();
            assert!(index.pods.is_empty() && index.terms.is_empty() && index.priorities.is_empty());
        }
    }

    #[test]
    fn large_queries_empty_the_cache() {
        let cluster = Cluster::default();
        let large =
            PodSelector::in_namespace(objects::selector::Selector::nothing(), &"x".repeat(MAX_CACHED_KEY_BYTES));
        cluster.counts(PodQuery::ActiveSelected(Arc::new(large)), None, None);
        cluster.counts(PodQuery::ActiveOwned("o".to_owned()), None, None);
        assert_eq!(cluster.index().cache.lock().counters.len(), 1);
    }

    #[test]
    fn empty_selectors_count_against_the_cache_size() {
        let term = json!({"labelSelector": {}, "namespaceSelector": {}, "topologyKey": "zone"});
        let affinity = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": vec![term; 100]}});
        let pod = json!({"metadata": {}, "spec": {"containers": [], "affinity": affinity}});
        let pod = PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap()));
        let query = PodQuery::Selected(pod.terms.required_affinity.iter().map(|term| term.pods.clone()).collect());
        assert!(query.size() >= 100 * size_of::<PodSelector>());
    }
}
