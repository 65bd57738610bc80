//! The InterPodAffinity plugin: the pod's own terms and those of scheduled pods.

use super::Rejection;
use crate::affinity::AffinityTerm;
use crate::state::{Cluster, NodeInfo, PodInfo};
use std::collections::{HashMap, HashSet};

/// Topology domains: the values that count, by label key.
type Domains = HashMap<String, HashSet<String>>;

/// Domains that the required terms allow and forbid, and weights of the preferred ones.
#[derive(Debug)]
pub(super) struct InterPodState {
    /// For each affinity term: its key and the values where a pod matches.
    affinity_domains: Vec<(String, HashSet<String>)>,
    /// No placed pod matches any term, and the pod itself matches all: it may be the first.
    may_be_first: bool,
    forbidden: Domains,
    /// Domains that pods already placed keep this pod out of.
    forbidden_by_others: Domains,
    weights: HashMap<String, HashMap<String, i64>>,
}

fn add(domains: &mut Domains, term: &AffinityTerm, node: &NodeInfo) {
    if let Some(value) = node.label(&term.topology_key) {
        domains.entry(term.topology_key.clone()).or_default().insert(value.to_owned());
    }
}

fn inside(domains: &Domains, node: &NodeInfo) -> bool {
    domains.iter().any(|(key, values)| node.label(key).is_some_and(|value| values.contains(value)))
}

impl InterPodState {
    /// `gone` are uids of pods to leave out.
    pub(super) fn new(pod: &PodInfo, cluster: &Cluster, gone: &HashSet<String>) -> Self {
        let near = &pod.terms.required_affinity;
        let mut prepared = Self {
            affinity_domains: near.iter().map(|term| (term.topology_key.clone(), HashSet::new())).collect(),
            may_be_first: near.iter().all(|term| term.matches(pod, cluster)),
            forbidden: Domains::new(),
            forbidden_by_others: Domains::new(),
            weights: HashMap::new(),
        };
        for node in cluster.nodes() {
            for other in node.pods.iter().filter(|other| gone.is_empty() || !gone.contains(other.uid())) {
                prepared.count(pod, node, other, cluster);
            }
        }
        prepared
    }

    /// Whether the filter may refuse a node.
    pub(super) fn restricts(&self) -> bool {
        !self.affinity_domains.is_empty() || !self.forbidden.is_empty() || !self.forbidden_by_others.is_empty()
    }

    fn count(&mut self, pod: &PodInfo, node: &NodeInfo, other: &PodInfo, cluster: &Cluster) {
        let (own, theirs) = (&pod.terms, &other.terms);
        // All terms must match one pod: upstream counts only pods that match every affinity term.
        if !own.required_affinity.is_empty() && own.required_affinity.iter().all(|term| term.matches(other, cluster)) {
            for (term, (_, values)) in own.required_affinity.iter().zip(&mut self.affinity_domains) {
                values.extend(node.label(&term.topology_key).map(str::to_owned));
            }
        }
        for term in own.required_anti_affinity.iter().filter(|term| term.matches(other, cluster)) {
            add(&mut self.forbidden, term, node);
        }
        for term in theirs.required_anti_affinity.iter().filter(|term| term.matches(pod, cluster)) {
            add(&mut self.forbidden_by_others, term, node);
        }
        let preferred = own.preferred.iter().filter(|(term, _)| term.matches(other, cluster));
        let preferred = preferred.chain(theirs.preferred.iter().filter(|(term, _)| term.matches(pod, cluster)));
        // Existing pods' required affinity terms add a small score.
        let needed = theirs.required_affinity.iter().filter(|term| term.matches(pod, cluster)).map(|term| (term, 1));
        for (term, weight) in preferred.map(|(term, weight)| (term, *weight)).chain(needed) {
            if let Some(value) = node.label(&term.topology_key) {
                let domain = self.weights.entry(term.topology_key.clone()).or_default();
                *domain.entry(value.to_owned()).or_default() += weight;
            }
        }
    }

    pub(super) fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let in_wanted = self
            .affinity_domains
            .iter()
            .all(|(key, values)| node.label(key).is_some_and(|value| values.contains(value)));
        let nobody = self.affinity_domains.iter().all(|(_, values)| values.is_empty());
        let has_keys = self.affinity_domains.iter().all(|(key, _)| node.label(key).is_some());
        if !(in_wanted || nobody && self.may_be_first && has_keys) {
            return Err(Rejection::unresolvable("node(s) didn't match pod affinity rules"));
        }
        if inside(&self.forbidden, node) {
            return Err(Rejection::resolvable(vec!["node(s) didn't match pod anti-affinity rules".to_owned()]));
        }
        if inside(&self.forbidden_by_others, node) {
            let reason = "node(s) didn't satisfy existing pods anti-affinity rules".to_owned();
            return Err(Rejection::resolvable(vec![reason]));
        }
        Ok(())
    }

    pub(super) fn score(&self, _pod: &PodInfo, node: &NodeInfo, _cluster: &Cluster) -> i64 {
        let here = self.weights.iter().filter_map(|(key, values)| values.get(node.label(key)?));
        here.sum()
    }
}
