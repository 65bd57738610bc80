//! ResourceQuota scopes, which select the objects that a quota counts.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodAffinityTerm, PodSpec, ResourceQuotaSpec};

use super::Extract;
use crate::resources::QosClass;

/// One condition on the objects that a quota counts.
#[derive(Debug, Clone)]
struct Term {
    scope: String,
    operator: String,
    values: Vec<String>,
}

/// Which objects a quota counts.
#[derive(Debug, Clone, Default)]
pub struct Scopes(Vec<Term>);

impl Scopes {
    pub fn of(spec: &ResourceQuotaSpec) -> Scopes {
        let plain = spec.scopes.iter().flatten().map(|scope| Term {
            scope: scope.clone(),
            operator: "Exists".to_owned(),
            values: Vec::new(),
        });
        let selected = spec.scope_selector.iter().flat_map(|selector| selector.match_expressions.iter().flatten());
        let selected = selected.map(|term| Term {
            scope: term.scope_name.clone(),
            operator: term.operator.clone(),
            values: term.values.clone().unwrap_or_default(),
        });
        Scopes(plain.chain(selected).collect())
    }

    pub fn cover_pod(&self, pod: &Pod) -> bool {
        self.0.is_empty() || self.cover_attributes(&PodScopeAttributes::of(pod))
    }

    /// [`Self::cover_pod`].
    pub fn cover(&self, pod: &Extract) -> bool {
        self.cover_attributes(&pod.face)
    }

    fn cover_attributes(&self, pod: &PodScopeAttributes) -> bool {
        self.0.iter().all(|term| match term.scope.as_str() {
            _ if !pod.has_spec => false,
            "Terminating" => pod.has_deadline,
            "NotTerminating" => !pod.has_deadline,
            "BestEffort" => pod.is_best_effort,
            "NotBestEffort" => !pod.is_best_effort,
            "PriorityClass" if pod.class.is_empty() => term.selects(&[]),
            "PriorityClass" => term.selects(&[pod.class.as_str()]),
            "CrossNamespacePodAffinity" => pod.reaches_others,
            _ => false,
        })
    }

    pub fn cover_claim(&self, claim: &PersistentVolumeClaim) -> bool {
        let mut classes: Vec<&str> = Vec::new();
        classes.extend(claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref()));
        if let Some(status) = &claim.status {
            classes.extend(status.current_volume_attributes_class_name.as_deref());
            let target = status.modify_volume_status.as_ref();
            classes.extend(target.and_then(|target| target.target_volume_attributes_class_name.as_deref()));
        }
        classes.retain(|class| !class.is_empty());
        self.0.iter().all(|term| term.scope == "VolumeAttributesClass" && term.selects(&classes))
    }

    /// Whether the quota counts objects of kinds to which no scope applies.
    pub fn cover_others(&self) -> bool {
        self.0.is_empty()
    }
}

impl Term {
    fn selects(&self, names: &[&str]) -> bool {
        let listed = |name: &&str| self.values.iter().any(|value| value == name);
        match self.operator.as_str() {
            "Exists" => !names.is_empty(),
            "DoesNotExist" => names.is_empty(),
            "In" => names.iter().any(listed),
            "NotIn" => !names.iter().any(listed),
            _ => false,
        }
    }
}

/// The pod attributes that scopes match on.
#[derive(Debug, Clone)]
pub(super) struct PodScopeAttributes {
    has_spec: bool,
    has_deadline: bool,
    is_best_effort: bool,
    reaches_others: bool,
    class: String,
}

impl PodScopeAttributes {
    pub(super) fn of(pod: &Pod) -> PodScopeAttributes {
        let spec = pod.spec.as_ref();
        PodScopeAttributes {
            has_spec: spec.is_some(),
            has_deadline: spec.and_then(|spec| spec.active_deadline_seconds).is_some_and(|seconds| seconds >= 0),
            is_best_effort: QosClass::of_pod(pod) == QosClass::BestEffort,
            reaches_others: spec.is_some_and(reaches_other_namespaces),
            class: spec.and_then(|spec| spec.priority_class_name.clone()).unwrap_or_default(),
        }
    }
}

fn reaches_other_namespaces(spec: &PodSpec) -> bool {
    let reaches = |term: &PodAffinityTerm| {
        term.namespaces.as_ref().is_some_and(|names| !names.is_empty()) || term.namespace_selector.is_some()
    };
    let Some(affinity) = &spec.affinity else { return false };
    let near = affinity.pod_affinity.iter().flat_map(|affinity| {
        let preferred = affinity.preferred_during_scheduling_ignored_during_execution.iter().flatten();
        let required = affinity.required_during_scheduling_ignored_during_execution.iter().flatten();
        required.chain(preferred.map(|term| &term.pod_affinity_term))
    });
    let far = affinity.pod_anti_affinity.iter().flat_map(|affinity| {
        let preferred = affinity.preferred_during_scheduling_ignored_during_execution.iter().flatten();
        let required = affinity.required_during_scheduling_ignored_during_execution.iter().flatten();
        required.chain(preferred.map(|term| &term.pod_affinity_term))
    });
    near.chain(far).any(reaches)
}
