//! Matching of node selectors, taints and inter-pod affinity terms.

use crate::state::{Cluster, NodeInfo, PodInfo};
use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorTerm, Pod, PodAffinityTerm, PodSpec, Taint};
use objects::nodes;
use objects::selector::{Operator, Requirement, Selector, node_requirement_holds};
use std::collections::BTreeSet;

/// Whether a node satisfies a pod's `nodeSelector` and required node affinity.
pub(crate) fn node_matches(spec: &PodSpec, node: &NodeInfo) -> bool {
    let selected = spec.node_selector.iter().flatten().all(|(key, value)| node.label(key) == Some(value.as_str()));
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    selected && required.is_none_or(|selector| selector_matches(selector, node))
}

/// Terms are alternatives; a term without requirements matches nothing.
pub(crate) fn selector_matches(selector: &NodeSelector, node: &NodeInfo) -> bool {
    selector.node_selector_terms.iter().any(|term| term_matches(term, node))
}

pub(crate) fn term_matches(term: &NodeSelectorTerm, node: &NodeInfo) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    let name = |key: &str| (key == "metadata.name").then(|| node.name());
    (!expressions.is_empty() || !fields.is_empty())
        && expressions.iter().all(|one| node_requirement_holds(one, node.label(&one.key)))
        && fields.iter().all(|one| node_requirement_holds(one, name(&one.key)))
}

/// Whether any toleration covers a taint.
pub(crate) fn tolerates(spec: &PodSpec, taint: &Taint) -> bool {
    spec.tolerations.iter().flatten().any(|toleration| nodes::tolerates(toleration, taint))
}

/// The taints of a node that a pod does not tolerate, of the given effects.
pub(crate) fn untolerated<'a>(
    spec: &'a PodSpec,
    node: &'a NodeInfo,
    effects: &'a [&str],
) -> impl Iterator<Item = &'a Taint> {
    let taints = node.node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    taints.iter().filter(move |taint| effects.contains(&taint.effect.as_str()) && !tolerates(spec, taint))
}

/// A term of pod (anti-)affinity, ready to match.
#[derive(Debug)]
pub(crate) struct AffinityTerm {
    selector: Selector,
    namespaces: BTreeSet<String>,
    /// Matches labels of further namespaces; `None` where the term names none.
    namespace_selector: Option<Selector>,
    pub(crate) topology_key: String,
}

impl AffinityTerm {
    /// `owner` is the pod that carries the term. A selector that cannot be read matches nothing.
    fn new(term: &PodAffinityTerm, owner: &Pod) -> Self {
        let read = |selector| Selector::from_label_selector(selector).unwrap_or_else(|_| Selector::nothing());
        let mut selector = read(term.label_selector.as_ref());
        let label = |key: &String| owner.metadata.labels.as_ref().and_then(|labels| labels.get(key)).cloned();
        let mut more = Vec::new();
        for (keys, operator) in [(&term.match_label_keys, Operator::In), (&term.mismatch_label_keys, Operator::NotIn)] {
            let values = keys.iter().flatten().filter_map(|key| Some((key, label(key)?)));
            more.extend(values.filter_map(|(key, value)| Requirement::new(key, operator, vec![value]).ok()));
        }
        if !more.is_empty() && !selector.is_nothing() {
            more.extend(selector.requirements().iter().cloned());
            selector = Selector::new(more);
        }
        let mut namespaces: BTreeSet<_> = term.namespaces.iter().flatten().cloned().collect();
        let namespace_selector = term.namespace_selector.as_ref().map(|selector| read(Some(selector)));
        if namespaces.is_empty() && namespace_selector.is_none() {
            namespaces.insert(owner.metadata.namespace.clone().unwrap_or_default());
        }
        Self { selector, namespaces, namespace_selector, topology_key: term.topology_key.clone() }
    }

    pub(crate) fn matches(&self, pod: &PodInfo, cluster: &Cluster) -> bool {
        let by_label = || {
            let selector = self.namespace_selector.as_ref()?;
            let namespace = cluster.namespaces.get(pod.namespace())?;
            Some(selector.matches_labels(namespace.metadata.labels.as_ref()))
        };
        (self.namespaces.contains(pod.namespace()) || by_label() == Some(true))
            && self.selector.matches_labels(pod.labels())
    }
}

/// A pod's parsed affinity and anti-affinity terms. They are parsed once, because each is matched against every
/// scheduled pod.
#[derive(Debug, Default)]
pub(crate) struct AffinityTerms {
    pub(crate) required_affinity: Vec<AffinityTerm>,
    pub(crate) required_anti_affinity: Vec<AffinityTerm>,
    /// Preferences with their weights; those of anti-affinity count negative.
    pub(crate) preferred: Vec<(AffinityTerm, i64)>,
}

impl AffinityTerms {
    pub(crate) fn from_pod(pod: &Pod) -> Self {
        let Some(affinity) = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()) else { return Self::default() };
        let (near, apart) = (affinity.pod_affinity.as_ref(), affinity.pod_anti_affinity.as_ref());
        let read = |terms: Option<&Vec<PodAffinityTerm>>| {
            terms.into_iter().flatten().map(|t| AffinityTerm::new(t, pod)).collect()
        };
        let near_preferred = near.and_then(|near| near.preferred_during_scheduling_ignored_during_execution.as_ref());
        let apart_preferred = apart.and_then(|far| far.preferred_during_scheduling_ignored_during_execution.as_ref());
        let near_preferred = near_preferred.into_iter().flatten().map(|term| (term, 1));
        let apart_preferred = apart_preferred.into_iter().flatten().map(|term| (term, -1));
        let preferred = near_preferred.chain(apart_preferred);
        Self {
            required_affinity: read(
                near.and_then(|near| near.required_during_scheduling_ignored_during_execution.as_ref()),
            ),
            required_anti_affinity: read(
                apart.and_then(|apart| apart.required_during_scheduling_ignored_during_execution.as_ref()),
            ),
            preferred: preferred
                .map(|(term, sign)| (AffinityTerm::new(&term.pod_affinity_term, pod), i64::from(term.weight) * sign))
                .collect(),
        }
    }
}
