//! Accessors for Deployment and ReplicaSet fields, with defaults applied.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;

use crate::intstr::surge_and_unavailable;
use crate::template_hash::are_equivalent;

pub(super) const REVISION: &str = "deployment.kubernetes.io/revision";
pub(super) const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
pub(super) const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
pub(super) const MAX: &str = "deployment.kubernetes.io/max-replicas";
pub(super) const HASH: &str = "pod-template-hash";

pub(super) fn replicas(deployment: &Deployment) -> i32 {
    deployment.spec.replicas.unwrap_or(1)
}

pub(super) fn is_paused(deployment: &Deployment) -> bool {
    deployment.spec.paused.unwrap_or(false)
}

pub(super) fn is_recreate(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.strategy.as_ref();
    strategy.and_then(|s| s.type_.as_deref()) == Some("Recreate")
}

/// The progress deadline in seconds; the largest number means there is none.
pub(super) fn deadline(deployment: &Deployment) -> Option<i32> {
    let seconds = deployment.spec.progress_deadline_seconds.unwrap_or(600);
    (seconds != i32::MAX).then_some(seconds)
}

/// (maxSurge, maxUnavailable) as numbers.
fn bounds(deployment: &Deployment) -> (i32, i32) {
    if is_recreate(deployment) {
        return (0, 0);
    }
    let rolling = deployment.spec.strategy.as_ref().and_then(|s| s.rolling_update.as_ref());
    surge_and_unavailable(
        rolling.and_then(|r| r.max_surge.as_ref()),
        rolling.and_then(|r| r.max_unavailable.as_ref()),
        replicas(deployment),
        &IntOrString::String("25%".into()),
    )
}

pub(super) fn max_surge(deployment: &Deployment) -> i32 {
    bounds(deployment).0
}

pub(super) fn max_unavailable(deployment: &Deployment) -> i32 {
    bounds(deployment).1.min(replicas(deployment))
}

pub(super) fn set_replicas(set: &ReplicaSet) -> i32 {
    set.spec.replicas.unwrap_or(1)
}

pub(super) fn available(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|s| s.available_replicas).unwrap_or(0)
}

/// Whether the ReplicaSet may have been scaled down and up again since its status was written. The status would then
/// count deleted pods as available.
pub(super) fn may_overcount(set: &ReplicaSet) -> bool {
    let observed = set.status.as_ref().and_then(|s| s.observed_generation).unwrap_or(0);
    available(set) > 0 && set.metadata.generation.unwrap_or(0).saturating_sub(observed) > 1
}

/// A copy for planning. The plan reads only the template of the new ReplicaSet, and templates are large.
pub(super) fn working_copy(set: &ReplicaSet, is_new: bool) -> ReplicaSet {
    let spec = ReplicaSetSpec {
        replicas: set.spec.replicas,
        min_ready_seconds: set.spec.min_ready_seconds,
        template: if is_new { set.spec.template.clone() } else { None },
        ..ReplicaSetSpec::default()
    };
    ReplicaSet { metadata: set.metadata.clone(), spec, status: set.status.clone() }
}

/// The sum may exceed `i32`.
pub(super) fn total_replicas<'a>(sets: impl IntoIterator<Item = &'a ReplicaSet>) -> i64 {
    sets.into_iter().map(|set| i64::from(set_replicas(set))).sum()
}

pub(super) fn total_available<'a>(sets: impl IntoIterator<Item = &'a ReplicaSet>) -> i64 {
    sets.into_iter().map(|set| i64::from(available(set))).sum()
}

/// Clamps a pod count to a non-negative `i32`.
pub(super) fn count(number: i64) -> i32 {
    i32::try_from(number.max(0)).unwrap_or(i32::MAX)
}

pub(super) fn annotation<'a>(set: &'a ReplicaSet, name: &str) -> Option<&'a str> {
    set.metadata.annotations.as_ref()?.get(name).map(String::as_str)
}

pub(super) fn revision(set: &ReplicaSet) -> i64 {
    annotation(set, REVISION).and_then(|r| r.parse().ok()).unwrap_or(0)
}

pub(super) fn name(set: &ReplicaSet) -> &str {
    set.metadata.name.as_deref().unwrap_or_default()
}

/// Whether two pod templates are equal, ignoring the hash label. Unless `is_exact`, empty fields are ignored too.
pub(super) fn same_template(a: &PodTemplateSpec, b: &PodTemplateSpec, is_exact: bool) -> bool {
    let plain = |template: &PodTemplateSpec| {
        let mut meta = template.metadata.clone().unwrap_or_default();
        if let Some(labels) = &mut meta.labels {
            labels.remove(HASH);
        }
        meta.labels = meta.labels.take().filter(|labels| !labels.is_empty());
        meta.annotations = meta.annotations.take().filter(|annotations| !annotations.is_empty());
        meta.creation_timestamp = None;
        meta
    };
    if is_exact {
        return a.spec == b.spec && plain(a) == plain(b);
    }
    let [a, b] = [a, b].map(|template| json!({"metadata": plain(template), "spec": template.spec}));
    are_equivalent(&a, &b)
}
