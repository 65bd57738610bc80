//! Matching of node requirements, taints and inter-pod affinity terms.

use crate::label_index::{Property, Token, TokenLists};
use crate::pod_index::PodQuery;
use crate::state::{NodeInfo, PodInfo};
use k8s_openapi::api::core::v1::{Namespace, NodeSelector, PodAffinityTerm, PodSpec, PreferredSchedulingTerm, Taint};
use objects::nodes;
use objects::pods::CachedPod;
use objects::selector::{Operator, Requirement, Selector};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{Hash, Hasher};
use std::sync::{Arc, LazyLock};

/// By name.
pub(crate) type Namespaces = HashMap<String, Arc<Namespace>>;

/// A pod's `nodeSelector` and required node affinity.
pub(crate) fn node_requirements(spec: &PodSpec) -> (Option<&BTreeMap<String, String>>, Option<&NodeSelector>) {
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    (spec.node_selector.as_ref(), required)
}

pub(crate) fn preferred_node_terms(spec: &PodSpec) -> &[PreferredSchedulingTerm] {
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let terms = affinity.and_then(|affinity| affinity.preferred_during_scheduling_ignored_during_execution.as_deref());
    terms.unwrap_or_default()
}

/// The only nodes that can match, if every required term names its nodes, as the term of a DaemonSet's pod does.
pub(crate) fn pinned_nodes(spec: &PodSpec) -> Option<BTreeSet<&str>> {
    let (_, required) = node_requirements(spec);
    let mut names: BTreeSet<&str> = BTreeSet::new();
    for term in &required?.node_selector_terms {
        let mut fields = term.match_fields.iter().flatten();
        let by_name = fields.find(|field| field.key == "metadata.name" && field.operator == "In")?;
        names.extend(by_name.values.iter().flatten().map(String::as_str));
    }
    Some(names)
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

/// Selects pods by labels and namespace.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PodSelector {
    labels: Selector,
    namespaces: BTreeSet<String>,
    /// Matches labels of further namespaces; `None` where the term names none.
    namespace_selector: Option<Selector>,
}

impl Hash for PodSelector {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.namespaces.hash(state);
        for selector in std::iter::once(&self.labels).chain(&self.namespace_selector) {
            selector.requirements().len().hash(state);
            for requirement in selector.requirements() {
                (requirement.key(), std::mem::discriminant(&requirement.operator()), requirement.values()).hash(state);
            }
        }
    }
}

impl PodSelector {
    pub(crate) fn in_namespace(labels: Selector, namespace: &str) -> Self {
        Self { labels, namespaces: BTreeSet::from([namespace.to_owned()]), namespace_selector: None }
    }

    /// The approximate memory that the selector uses, in bytes.
    pub(crate) fn size(&self) -> usize {
        let selectors = std::iter::once(&self.labels).chain(&self.namespace_selector);
        let requirements = selectors.flat_map(Selector::requirements);
        let strings =
            requirements.flat_map(|one| std::iter::once(one.key()).chain(one.values().iter().map(String::as_str)));
        let strings = strings.chain(self.namespaces.iter().map(String::as_str));
        size_of::<Self>() + strings.map(|text| size_of::<String>() + text.len()).sum::<usize>()
    }

    pub(crate) fn reads_namespace_labels(&self) -> bool {
        self.namespace_selector.is_some()
    }

    pub(crate) fn matches(&self, pod: &PodInfo, namespaces: &Namespaces) -> bool {
        let by_label = || {
            let selector = self.namespace_selector.as_ref()?;
            let namespace = namespaces.get(pod.namespace())?;
            Some(selector.matches_labels(namespace.metadata.labels.as_ref()))
        };
        (self.namespaces.contains(pod.namespace()) || by_label() == Some(true))
            && self.labels.matches_labels(pod.labels())
    }

    /// One list for each requirement that names label values. Without one, the selector is indexed by namespace.
    pub(crate) fn token_lists(&self) -> TokenLists {
        if self.labels.is_nothing() {
            return vec![Vec::new()];
        }
        let has_one_namespace = self.namespaces.len() == 1 && self.namespace_selector.is_none();
        let namespace = self.namespaces.first().filter(|_| has_one_namespace).map(String::as_str);
        let tokens = |requirement: &Requirement| -> Vec<Token> {
            let key = requirement.key();
            requirement.values().iter().map(|value| Property::Label { namespace, key, value }.token()).collect()
        };
        let requirements = self.labels.requirements().iter();
        let with_values = requirements
            .filter(|one| matches!(one.operator(), Operator::In | Operator::Equals | Operator::DoubleEquals));
        let mut lists: TokenLists = with_values.map(tokens).collect();
        if lists.is_empty() {
            lists.push(match self.namespace_selector {
                Some(_) => vec![Property::AnyPod.token()],
                None => self.namespaces.iter().map(|name| Property::Namespace(name).token()).collect(),
            });
        }
        lists
    }
}

/// A term of pod (anti-)affinity, ready to match.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct AffinityTerm {
    pub(crate) pods: Arc<PodSelector>,
    pub(crate) topology_key: String,
}

impl AffinityTerm {
    /// `owner` is the pod that carries the term. A selector that cannot be read matches nothing.
    fn new(term: &PodAffinityTerm, owner: &CachedPod) -> Self {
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
        let pods = Arc::new(PodSelector { labels: selector, namespaces, namespace_selector });
        Self { pods, topology_key: term.topology_key.clone() }
    }

    /// The pods that the term selects.
    pub(crate) fn query(&self) -> PodQuery {
        PodQuery::Selected(Arc::from([self.pods.clone()]))
    }
}

/// The effect of a placed pod's term on the incoming pods that it selects. Replicas have equal terms.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct PlacedTerm {
    pub(crate) term: AffinityTerm,
    /// The score for the pod's topology domain. `None` forbids the domain.
    pub(crate) weight: Option<i64>,
}

/// A pod's parsed affinity and anti-affinity terms.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AffinityTerms {
    pub(crate) required_affinity: Vec<AffinityTerm>,
    pub(crate) required_anti_affinity: Vec<AffinityTerm>,
    /// Preferences with their weights; those of anti-affinity count negative.
    pub(crate) preferred: Vec<(AffinityTerm, i64)>,
    /// The same terms, as they affect other pods once this pod is placed.
    pub(crate) placed: HashSet<Arc<PlacedTerm>>,
}

/// Shared by all pods that have no terms.
static NO_TERMS: LazyLock<Arc<AffinityTerms>> = LazyLock::new(Arc::default);

impl AffinityTerms {
    pub(crate) fn from_pod(pod: &CachedPod) -> Arc<Self> {
        let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref());
        let affinity = affinity.filter(|one| one.pod_affinity.is_some() || one.pod_anti_affinity.is_some());
        let Some(affinity) = affinity else { return Arc::clone(&NO_TERMS) };
        let (near, apart) = (affinity.pod_affinity.as_ref(), affinity.pod_anti_affinity.as_ref());
        let read = |terms: Option<&Vec<PodAffinityTerm>>| {
            terms.into_iter().flatten().map(|t| AffinityTerm::new(t, pod)).collect()
        };
        let near_preferred = near.and_then(|near| near.preferred_during_scheduling_ignored_during_execution.as_ref());
        let apart_preferred = apart.and_then(|far| far.preferred_during_scheduling_ignored_during_execution.as_ref());
        let near_preferred = near_preferred.into_iter().flatten().map(|term| (term, 1));
        let apart_preferred = apart_preferred.into_iter().flatten().map(|term| (term, -1));
        let preferred = near_preferred.chain(apart_preferred);
        let mut terms = Self {
            required_affinity: read(
                near.and_then(|near| near.required_during_scheduling_ignored_during_execution.as_ref()),
            ),
            required_anti_affinity: read(
                apart.and_then(|apart| apart.required_during_scheduling_ignored_during_execution.as_ref()),
            ),
            preferred: preferred
                .map(|(term, sign)| (AffinityTerm::new(&term.pod_affinity_term, pod), i64::from(term.weight) * sign))
                .collect(),
            placed: HashSet::new(),
        };
        terms.placed = terms.placed_terms();
        Arc::new(terms)
    }

    fn placed_terms(&self) -> HashSet<Arc<PlacedTerm>> {
        let mut weights: HashMap<&AffinityTerm, i64> = HashMap::new();
        // A required affinity term adds a small score, like upstream's `hardPodAffinityWeight`.
        let required = self.required_affinity.iter().map(|term| (term, 1));
        for (term, weight) in self.preferred.iter().map(|(term, weight)| (term, *weight)).chain(required) {
            *weights.entry(term).or_default() += weight;
        }
        let scoring = weights.into_iter().map(|(term, weight)| (term, Some(weight)));
        let all = scoring.chain(self.required_anti_affinity.iter().map(|term| (term, None)));
        all.map(|(term, weight)| Arc::new(PlacedTerm { term: term.clone(), weight })).collect()
    }
}
