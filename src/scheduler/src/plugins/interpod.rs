//! The InterPodAffinity plugin: the pod's own terms and those of scheduled pods.

use super::Rejection;
use crate::affinity::{AffinityTerm, Namespaces, PlacedTerm, PodSelector};
use crate::pod_index::{DomainCounts, PlacedPod, PodQuery};
use crate::state::{Cluster, NodeInfo, PodInfo};
use std::collections::BTreeSet;
use std::sync::Arc;

const ANTI_AFFINITY: &str = "node(s) didn't match pod anti-affinity rules";
const EXISTING_ANTI_AFFINITY: &str = "node(s) didn't satisfy existing pods anti-affinity rules";

/// The domains that the required terms allow and forbid.
#[derive(Debug)]
pub(super) struct InterPodState {
    /// For each topology key of the affinity terms: the pods that match all terms, as upstream counts them.
    affinity: Vec<DomainCounts>,
    /// The pod matches all its own affinity terms, so it may be the first of its kind.
    may_be_first: bool,
    anti_affinity: Vec<DomainCounts>,
    /// Placed pods whose anti-affinity selects this pod.
    existing_anti_affinity: Vec<DomainCounts>,
}

/// The pods that the term selects.
fn selected_by(term: &AffinityTerm, cluster: &Cluster) -> DomainCounts {
    cluster.counts(term.query(), Some(&term.topology_key), None)
}

/// The pods that have the term.
fn having(placed: &Arc<PlacedTerm>, cluster: &Cluster) -> DomainCounts {
    cluster.counts(PodQuery::Having(placed.clone()), Some(&placed.term.topology_key), None)
}

impl InterPodState {
    pub(super) fn new(pod: &PodInfo, cluster: &Cluster) -> Self {
        let required = &pod.terms.required_affinity;
        let selectors: Arc<[Arc<PodSelector>]> = required.iter().map(|term| term.pods.clone()).collect();
        let keys: BTreeSet<&str> = required.iter().map(|term| term.topology_key.as_str()).collect();
        let affinity =
            keys.into_iter().map(|key| cluster.counts(PodQuery::Selected(selectors.clone()), Some(key), None));
        let anti_affinity = pod.terms.required_anti_affinity.iter().map(|term| selected_by(term, cluster));
        let existing = cluster.terms_selecting(pod).into_iter().filter(|placed| placed.weight.is_none());
        Self {
            affinity: affinity.collect(),
            may_be_first: required.iter().all(|term| term.pods.matches(pod, cluster.namespaces())),
            anti_affinity: anti_affinity.filter(|counts| counts.total() > 0).collect(),
            existing_anti_affinity: existing.map(|placed| having(placed, cluster)).collect(),
        }
    }

    /// The state as if these pods were removed.
    pub(super) fn without(&self, gone: &[&PlacedPod], namespaces: &Namespaces) -> Self {
        let without = |all: &[DomainCounts]| -> Vec<DomainCounts> {
            all.iter().map(|counts| counts.without(gone, namespaces)).collect()
        };
        Self {
            affinity: without(&self.affinity),
            may_be_first: self.may_be_first,
            anti_affinity: without(&self.anti_affinity),
            existing_anti_affinity: without(&self.existing_anti_affinity),
        }
    }

    pub(super) fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let is_near = |counts: &DomainCounts| counts.any_at(node.id);
        let is_unused = |counts: &DomainCounts| counts.total() == 0 && counts.at(node.id).is_some();
        if !(self.affinity.iter().all(is_near) || self.may_be_first && self.affinity.iter().all(is_unused)) {
            return Err(Rejection::unresolvable("node(s) didn't match pod affinity rules"));
        }
        if self.anti_affinity.iter().any(is_near) {
            return Err(Rejection::resolvable(ANTI_AFFINITY));
        }
        if self.existing_anti_affinity.iter().any(is_near) {
            return Err(Rejection::resolvable(EXISTING_ANTI_AFFINITY));
        }
        Ok(())
    }
}

/// Checks required anti-affinity between the pod and a pod that is nominated to the node, in both directions.
pub(super) fn filter_nominee(
    pod: &PodInfo,
    nominee: &PodInfo,
    node: &NodeInfo,
    namespaces: &Namespaces,
) -> Result<(), Rejection> {
    let repels = |owner: &PodInfo, other: &PodInfo| {
        let mut terms = owner.terms.required_anti_affinity.iter();
        terms.any(|term| node.label(&term.topology_key).is_some() && term.pods.matches(other, namespaces))
    };
    if repels(pod, nominee) {
        return Err(Rejection::resolvable(ANTI_AFFINITY));
    }
    if repels(nominee, pod) {
        return Err(Rejection::resolvable(EXISTING_ANTI_AFFINITY));
    }
    Ok(())
}

/// The pod's preferred terms and those of placed pods, each with its weight per pod.
pub(super) struct InterPodScore(Vec<(DomainCounts, i64)>);

impl InterPodScore {
    pub(super) fn new(pod: &PodInfo, cluster: &Cluster) -> Self {
        let own = pod.terms.preferred.iter().map(|(term, weight)| (selected_by(term, cluster), *weight));
        let existing = cluster.terms_selecting(pod).into_iter();
        let existing = existing.filter_map(|placed| placed.weight.map(|weight| (having(placed, cluster), weight)));
        Self(own.chain(existing).collect())
    }

    pub(super) fn score(&self, node: &NodeInfo) -> i64 {
        self.0.iter().map(|(counts, weight)| counts.at(node.id).unwrap_or(0) * weight).sum()
    }
}
