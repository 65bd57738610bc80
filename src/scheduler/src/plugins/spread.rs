//! The PodTopologySpread plugin. By default, pods prefer to spread over hosts and zones from the other pods of their
//! owner or, failing that, of their Services.

use super::Rejection;
use crate::affinity::{node_matches, untolerated};
use crate::state::{Cluster, NodeInfo, PodInfo};
use k8s_openapi::api::core::v1::TopologySpreadConstraint;
use objects::selector::{Operator, Requirement, Selector};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct SpreadState {
    constraints: Vec<Constraint>,
    /// For default spreading: the number of related pods on each node and in each zone.
    siblings: HashMap<String, i64>,
    zones: HashMap<String, i64>,
}

const ZONE: &str = "topology.kubernetes.io/zone";

#[derive(Debug)]
struct Constraint {
    key: String,
    selector: Selector,
    max_skew: i64,
    min_domains: usize,
    required: bool,
    counts_itself: bool,
    /// Whether `nodeAffinityPolicy` and `nodeTaintsPolicy` are `Honor`.
    honours: [bool; 2],
    /// Matching pods in each domain that counts.
    counts: HashMap<String, i64>,
    /// The smallest count of any domain; zero while there are fewer domains than wanted.
    min_count: i64,
    max_count: i64,
}

impl Constraint {
    fn new(constraint: &TopologySpreadConstraint, pod: &PodInfo) -> Self {
        let selector = selector(constraint, pod);
        Self {
            key: constraint.topology_key.clone(),
            max_skew: i64::from(constraint.max_skew),
            min_domains: constraint.min_domains.and_then(|least| usize::try_from(least).ok()).unwrap_or(1),
            required: constraint.when_unsatisfiable == "DoNotSchedule",
            counts_itself: selector.matches_labels(pod.labels()),
            selector,
            honours: [
                constraint.node_affinity_policy.as_deref() != Some("Ignore"),
                constraint.node_taints_policy.as_deref() == Some("Honor"),
            ],
            counts: HashMap::new(),
            min_count: 0,
            max_count: 0,
        }
    }

    fn update_bounds(&mut self) {
        if self.counts.len() >= self.min_domains {
            self.min_count = self.counts.values().copied().min().unwrap_or(0);
        }
        self.max_count = self.counts.values().copied().max().unwrap_or(0);
    }
}

/// Counts pods for a set of constraints, all required or all preferred. A node that lacks any of their keys is ignored
/// for all. Each node is visited once, because users control the number of constraints.
fn count(constraints: &mut [Constraint], pod: &PodInfo, cluster: &Cluster, gone: &HashSet<String>) {
    if constraints.is_empty() {
        return;
    }
    for node in cluster.nodes() {
        if !constraints.iter().all(|constraint| node.label(&constraint.key).is_some()) {
            continue;
        }
        let stands = [
            pod.spec().is_none_or(|spec| node_matches(spec, node)),
            pod.spec().is_none_or(|spec| untolerated(spec, node, &["NoSchedule", "NoExecute"]).next().is_none()),
        ];
        let counts = |other: &&Arc<PodInfo>| {
            other.namespace() == pod.namespace() && !other.is_terminating() && !gone.contains(other.uid())
        };
        let others: Vec<_> = node.pods.iter().filter(counts).collect();
        for constraint in constraints.iter_mut() {
            let Some(value) = node.label(&constraint.key) else { continue };
            if constraint.honours.iter().zip(stands).all(|(honours, stands)| stands || !honours) {
                let alike = others.iter().filter(|other| constraint.selector.matches_labels(other.labels())).count();
                *constraint.counts.entry(value.to_owned()).or_insert(0) += i64::try_from(alike).unwrap_or(i64::MAX);
            }
        }
    }
    constraints.iter_mut().for_each(Constraint::update_bounds);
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

/// The controller that owns a pod.
fn owner_uid(pod: &PodInfo) -> Option<&str> {
    let owners = pod.pod.metadata.owner_references.as_deref().unwrap_or_default();
    owners.iter().find(|owner| owner.controller == Some(true)).map(|owner| owner.uid.as_str())
}

/// Selects the related pods for default spreading.
enum DefaultSelector<'a> {
    Owner(&'a str),
    /// The merged selectors of the Services that select the pod.
    Labels(BTreeSet<(&'a String, &'a String)>),
}

impl<'a> DefaultSelector<'a> {
    fn for_pod(pod: &'a PodInfo, cluster: &'a Cluster) -> Option<DefaultSelector<'a>> {
        if let Some(owner) = owner_uid(pod) {
            return Some(DefaultSelector::Owner(owner));
        }
        let services = cluster.services.get(pod.namespace())?.values();
        let selectors = services.filter_map(|service| service.spec.as_ref()?.selector.as_ref());
        let wanted: BTreeSet<_> = selectors.filter(|selector| has_labels(pod, *selector)).flatten().collect();
        (!wanted.is_empty()).then_some(DefaultSelector::Labels(wanted))
    }

    fn matches(&self, pod: &PodInfo, namespace: &str) -> bool {
        match self {
            DefaultSelector::Owner(owner) => owner_uid(pod) == Some(*owner),
            DefaultSelector::Labels(wanted) => pod.namespace() == namespace && has_labels(pod, wanted.iter().copied()),
        }
    }
}

fn has_labels<'l>(pod: &PodInfo, wanted: impl IntoIterator<Item = (&'l String, &'l String)>) -> bool {
    wanted.into_iter().all(|(key, value)| pod.labels().and_then(|labels| labels.get(key)) == Some(value))
}

impl SpreadState {
    pub(super) fn new(pod: &PodInfo, cluster: &Cluster, gone: &HashSet<String>) -> Self {
        let all = pod.spec().and_then(|spec| spec.topology_spread_constraints.as_deref()).unwrap_or_default();
        let read = |constraint| Constraint::new(constraint, pod);
        let (mut constraints, mut preferred): (Vec<_>, Vec<_>) = all.iter().map(read).partition(|one| one.required);
        count(&mut constraints, pod, cluster, gone);
        count(&mut preferred, pod, cluster, gone);
        constraints.append(&mut preferred);
        let (mut siblings, mut zones) = (HashMap::new(), HashMap::new());
        if let Some(related) = DefaultSelector::for_pod(pod, cluster).filter(|_| constraints.is_empty()) {
            for node in cluster.nodes() {
                let same =
                    node.pods.iter().filter(|one| !one.is_terminating() && related.matches(one, pod.namespace()));
                let same = i64::try_from(same.count()).unwrap_or(i64::MAX);
                siblings.insert(node.name().to_owned(), same);
                if let Some(zone) = node.label(ZONE) {
                    *zones.entry(zone.to_owned()).or_insert(0) += same;
                }
            }
        }
        Self { constraints, siblings, zones }
    }

    /// Whether the filter may refuse a node.
    pub(super) fn restricts(&self) -> bool {
        self.constraints.iter().any(|constraint| constraint.required)
    }

    pub(super) fn filter(&self, _pod: &PodInfo, node: &NodeInfo) -> Result<(), Rejection> {
        let reason = "node(s) didn't match pod topology spread constraints";
        for constraint in self.constraints.iter().filter(|constraint| constraint.required) {
            let Some(value) = node.label(&constraint.key) else {
                return Err(Rejection::unresolvable(&format!("{reason} (missing required label)")));
            };
            let here = constraint.counts.get(value).copied().unwrap_or(0);
            let skew = here + i64::from(constraint.counts_itself) - constraint.min_count;
            if skew > constraint.max_skew {
                return Err(Rejection::resolvable(vec![reason.to_owned()]));
            }
        }
        Ok(())
    }

    /// Pods that are in the node's domains already: fewer is better.
    pub(super) fn score(&self, _pod: &PodInfo, node: &NodeInfo) -> i64 {
        if self.constraints.is_empty() {
            let here = |counts: &HashMap<String, i64>, domain: Option<&str>| {
                domain.and_then(|domain| counts.get(domain)).map_or(0, |here| weighted(*here, counts.len()))
            };
            return here(&self.siblings, Some(node.name())) + here(&self.zones, node.label(ZONE));
        }
        let preferred = self.constraints.iter().filter(|constraint| !constraint.required);
        let here = preferred.map(|constraint| {
            let value = node.label(&constraint.key);
            let here =
                value.map_or(constraint.max_count + 1, |value| constraint.counts.get(value).copied().unwrap_or(0));
            // A larger `maxSkew` reduces the relative weight of the count.
            weighted(here, constraint.counts.len()) + (constraint.max_skew - 1) * UNIT
        });
        here.sum()
    }
}

/// Scores count in thousandths.
const UNIT: i64 = 1000;

/// Weights a pod count by the logarithm of the number of domains, as upstream does. With fewer domains, each has more
/// pods, so one pod counts for less.
#[expect(clippy::cast_possible_truncation, reason = "the logarithm of a number of domains")]
fn weighted(pods: i64, domains: usize) -> i64 {
    let domains = f64::from(u32::try_from(domains).unwrap_or(u32::MAX));
    pods.saturating_mul(((domains + 2.0).ln() * 1000.0) as i64)
}
