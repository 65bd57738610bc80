//! The PodTopologySpread plugin. By default, pods prefer to spread over hosts and zones from the other pods of their
//! owner or, failing that, of their Services.

use super::Rejection;
use crate::affinity::{Namespaces, PodSelector, node_requirements, untolerated};
use crate::node_table::{NodeSet, ZONE};
use crate::pod_index::{DomainCounts, PlacedPod, PodQuery};
use crate::state::{Cluster, NodeInfo, PodInfo};
use k8s_openapi::api::core::v1::{PodSpec, TopologySpreadConstraint};
use objects::selector::pod_selects_node;
use objects::selector::{Operator, Requirement, Selector};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug)]
struct Constraint {
    max_skew: i64,
    min_domains: usize,
    counts_itself: bool,
    counts: DomainCounts,
}

/// Whether `nodeAffinityPolicy` and `nodeTaintsPolicy` are `Honor`.
type Policies = (bool, bool);

/// The pod's required constraints, or its preferred ones. A node that lacks any of their keys is ignored for all.
fn constraints(pod: &PodInfo, cluster: &Cluster, required: bool) -> Vec<Constraint> {
    let Some(spec) = pod.spec() else { return Vec::new() };
    let all = spec.topology_spread_constraints.iter().flatten();
    let all: Vec<_> = all.filter(|one| (one.when_unsatisfiable == "DoNotSchedule") == required).collect();
    let keys: Vec<&str> = all.iter().map(|one| one.topology_key.as_str()).collect();
    // The constraints share their node sets, because users control the number of constraints.
    let mut node_sets: BTreeMap<Policies, Arc<NodeSet>> = BTreeMap::new();
    let mut constraints = Vec::new();
    for one in all {
        let policies =
            (one.node_affinity_policy.as_deref() != Some("Ignore"), one.node_taints_policy.as_deref() == Some("Honor"));
        let eligible = node_sets.entry(policies).or_insert_with(|| eligible_nodes(spec, cluster, &keys, policies));
        let selector = selector(one, pod);
        let counts_itself = selector.matches_labels(pod.labels());
        let query = PodQuery::ActiveSelected(Arc::new(PodSelector::in_namespace(selector, pod.namespace())));
        constraints.push(Constraint {
            max_skew: i64::from(one.max_skew),
            min_domains: one.min_domains.and_then(|least| usize::try_from(least).ok()).unwrap_or(1),
            counts_itself,
            counts: cluster.counts(query, Some(&one.topology_key), Some(&*eligible)),
        });
    }
    constraints
}

/// The nodes whose pods are counted.
fn eligible_nodes(spec: &PodSpec, cluster: &Cluster, keys: &[&str], (affinity, taints): Policies) -> Arc<NodeSet> {
    let inputs = (keys, affinity.then(|| node_requirements(spec)), taints.then_some(&spec.tolerations));
    cluster.node_subset(format!("spread {inputs:?}"), |node| {
        keys.iter().all(|key| node.label(key).is_some())
            && (!affinity || pod_selects_node(spec, &node.node))
            && (!taints || untolerated(spec, node, &["NoSchedule", "NoExecute"]).next().is_none())
    })
}

fn selector(constraint: &TopologySpreadConstraint, pod: &PodInfo) -> Selector {
    let selector = Selector::from_label_selector(constraint.label_selector.as_ref());
    let selector = selector.unwrap_or_else(|_| Selector::nothing());
    let label = |key: &String| pod.labels().and_then(|labels| labels.get(key)).cloned();
    let keys = constraint.match_label_keys.iter().flatten().filter_map(|key| Some((key, label(key)?)));
    let mut more: Vec<_> =
        keys.filter_map(|(key, value)| Requirement::new(key, Operator::In, vec![value]).ok()).collect();
    if more.is_empty() || selector.is_nothing() {
        return selector;
    }
    more.extend(selector.requirements().iter().cloned());
    Selector::new(more)
}

/// The related pods for default spreading: those of the pod's controller, or those that all its Services select.
fn default_query(pod: &PodInfo, cluster: &Cluster) -> Option<PodQuery> {
    if let Some(owner) = pod.owner_uid() {
        return Some(PodQuery::ActiveOwned(owner.to_owned()));
    }
    let labels = cluster.service_selectors(pod);
    let selector = || PodSelector::in_namespace(Selector::from_map(&labels), pod.namespace());
    (!labels.is_empty()).then(|| PodQuery::ActiveSelected(Arc::new(selector())))
}

/// The required constraints, each with the smallest count of any domain.
#[derive(Debug)]
pub(super) struct SpreadState(Vec<(Constraint, i64)>);

impl Constraint {
    /// The smallest count is zero while there are fewer domains than `minDomains`.
    fn with_min_count(self) -> (Self, i64) {
        let min_count = if self.counts.domain_count() >= self.min_domains { self.counts.min() } else { 0 };
        (self, min_count)
    }
}

impl SpreadState {
    pub(super) fn new(pod: &PodInfo, cluster: &Cluster) -> Self {
        Self(constraints(pod, cluster, true).into_iter().map(Constraint::with_min_count).collect())
    }

    /// The state as if these pods were removed.
    pub(super) fn without(&self, gone: &[&PlacedPod], namespaces: &Namespaces) -> Self {
        let all = self.0.iter().map(|(one, _)| Constraint { counts: one.counts.without(gone, namespaces), ..*one });
        Self(all.map(Constraint::with_min_count).collect())
    }

    pub(super) fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        for (constraint, min_count) in &self.0 {
            let Some(here) = constraint.counts.at(node.id) else {
                let reason = "node(s) didn't match pod topology spread constraints (missing required label)";
                return Err(Rejection::unresolvable(reason));
            };
            if here + i64::from(constraint.counts_itself) - min_count > constraint.max_skew {
                return Err(Rejection::resolvable("node(s) didn't match pod topology spread constraints"));
            }
        }
        Ok(())
    }
}

/// Scores count in thousandths.
const UNIT: i64 = 1000;

/// A preferred or default constraint.
struct Preference {
    counts: DomainCounts,
    /// The score of one pod.
    weight: i64,
    /// The pod count that is assumed for a node without the topology key.
    unlabelled: i64,
    /// Added to each node's score, so that a larger `maxSkew` reduces the relative weight of the count.
    offset: i64,
}

impl Preference {
    /// Weights pods by the logarithm of the number of domains, as upstream does. With fewer domains, each has more
    /// pods, so one pod counts for less.
    #[expect(clippy::cast_possible_truncation, reason = "the logarithm of a number of domains")]
    fn new(unlabelled: i64, max_skew: i64, counts: DomainCounts) -> Self {
        let domains = f64::from(u32::try_from(counts.domain_count()).unwrap_or(u32::MAX));
        Self { counts, weight: ((domains + 2.0).ln() * 1000.0) as i64, unlabelled, offset: (max_skew - 1) * UNIT }
    }
}

pub(super) struct SpreadScore(Vec<Preference>);

impl SpreadScore {
    pub(super) fn new(pod: &PodInfo, cluster: &Cluster) -> Self {
        let own = pod.spec().and_then(|spec| spec.topology_spread_constraints.as_deref()).unwrap_or_default();
        if !own.is_empty() {
            let preferred = constraints(pod, cluster, false).into_iter();
            return Self(
                preferred.map(|one| Preference::new(one.counts.max() + 1, one.max_skew, one.counts)).collect(),
            );
        }
        let Some(query) = default_query(pod, cluster) else { return Self(Vec::new()) };
        let by_node_and_zone = [None, Some(ZONE)].map(|key| cluster.counts(query.clone(), key, None));
        Self(by_node_and_zone.into_iter().map(|counts| Preference::new(0, 1, counts)).collect())
    }

    /// Pods that are in the node's domains already: fewer is better.
    pub(super) fn score(&self, node: &NodeInfo) -> i64 {
        let pods = |one: &Preference| one.counts.at(node.id).unwrap_or(one.unlabelled);
        self.0.iter().map(|one| pods(one).saturating_mul(one.weight) + one.offset).sum()
    }
}
