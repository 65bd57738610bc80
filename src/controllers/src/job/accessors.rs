//! Accessors for Job fields, back-off computation and pod construction. No I/O.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec};
use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector};
use objects::pods::CachedPod;

use super::per_index::{self, IndexFailureCount};
use crate::controller_ref::{self, controller_reference};
use crate::{conditions, pod_control, pods};

pub(super) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// The initial and maximum back-off.
const BACKOFF: SignedDuration = SignedDuration::from_secs(10);
const BACKOFF_MAX: SignedDuration = SignedDuration::from_mins(10);

pub(super) fn is_indexed(job: &Job) -> bool {
    job.spec.as_ref().and_then(|s| s.completion_mode.as_deref()) == Some("Indexed")
}

pub(super) fn conditions(job: &Job) -> &[JobCondition] {
    job.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default()
}

/// The condition that ended the job, if it has ended.
pub(crate) fn finished(job: &Job) -> Option<&JobCondition> {
    conditions(job).iter().find(|c| matches!(c.type_.as_str(), "Complete" | "Failed") && c.status == "True")
}

pub(super) fn is_suspended(job: &Job) -> bool {
    job.spec.as_ref().and_then(|s| s.suspend).unwrap_or(false)
}

pub(super) fn was_suspended(job: &Job) -> bool {
    conditions::is_true(conditions(job), "Suspended")
}

/// Whether a pod is replaced only when it has ended, not while it is being deleted.
pub(super) fn replaces_failed_only(job: &Job) -> bool {
    let spec = job.spec.as_ref();
    spec.and_then(|s| s.pod_replacement_policy.as_deref())
        .map_or_else(|| spec.is_some_and(|s| s.pod_failure_policy.is_some()), |policy| policy == "Failed")
}

pub(super) fn has_finalizer(pod: &CachedPod) -> bool {
    controller_ref::has_finalizer(&pod.metadata, FINALIZER)
}

/// Whether the pod counts as failed. One being deleted does, unless only ended pods are replaced.
pub(super) fn has_failed(job: &Job, pod: &CachedPod) -> bool {
    pods::is_failed(pod) || (!replaces_failed_only(job) && pods::is_terminating(pod) && !pods::is_succeeded(pod))
}

pub(super) fn index(pod: &CachedPod) -> Option<i32> {
    pod.metadata.annotations.as_ref()?.get(INDEX)?.parse().ok().filter(|index: &i32| *index >= 0)
}

/// Whether the pod counts for the Job. In an indexed Job, its index must be in range.
pub(super) fn is_of_job(job: &Job, spec: &JobSpec, pod: &CachedPod) -> bool {
    !is_indexed(job) || index(pod).is_some_and(|index| spec.completions.is_none_or(|completions| index < completions))
}

/// The remaining back-off, based on the failures since the last success.
pub(super) fn backoff(failed: &[&CachedPod], succeeded: &[&CachedPod], now: Timestamp) -> Option<SignedDuration> {
    let last_success = succeeded.iter().filter_map(|pod| pods::ended_at(pod)).max();
    let since =
        failed.iter().filter_map(|pod| pods::ended_at(pod)).filter(|at| last_success.is_none_or(|last| *at > last));
    let times: Vec<Timestamp> = since.collect();
    let last = times.iter().max()?;
    wait_after(*last, i32::try_from(times.len()).unwrap_or(i32::MAX), now)
}

/// The remaining back-off after `failures` failures, the last of them at `last`.
pub(super) fn wait_after(last: Timestamp, failures: i32, now: Timestamp) -> Option<SignedDuration> {
    let doublings = u32::try_from(failures.saturating_sub(1)).unwrap_or(0).min(10);
    let wait = (BACKOFF * 2_i32.pow(doublings)).min(BACKOFF_MAX);
    // Cap the wait, because a pod may report a finish time in the future.
    let left = (wait - now.duration_since(last)).min(wait);
    left.is_positive().then_some(left)
}

/// Builds a pod for the Job. `index` is the completion index of an Indexed Job, and `count` is that index's failure
/// count if `backoffLimitPerIndex` is set.
pub(super) fn pod(job: &Job, index: Option<i32>, count: Option<IndexFailureCount>) -> CachedPod {
    let (name, namespace) = (job.metadata.name.as_deref().unwrap_or_default(), job.metadata.namespace.as_deref());
    let template = job.spec.as_ref().map(|s| s.template.clone()).unwrap_or_default();
    let prefix = index.map_or_else(|| name.to_owned(), |index| with_index(name, index));
    let mut pod = pod_control::pod(&template, &prefix, namespace.unwrap_or_default(), controller_reference(job));
    let finalizers = pod.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|f| f == FINALIZER) {
        finalizers.push(FINALIZER.to_owned());
    }
    let Some(index) = index else { return pod };
    let value = index.to_string();
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(INDEX.to_owned(), value.clone());
    if let Some(count) = count {
        annotations.insert(per_index::FAILURES.to_owned(), count.failures.to_string());
        if count.ignored > 0 {
            annotations.insert(per_index::IGNORED.to_owned(), count.ignored.to_string());
        }
    }
    pod.metadata.labels.get_or_insert_default().insert(INDEX.to_owned(), value);
    let spec = &mut **pod.spec.get_or_insert_default();
    spec.hostname = Some(format!("{name}-{index}"));
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        let env = container.env.get_or_insert_default();
        if !env.iter().any(|var| var.name == "JOB_COMPLETION_INDEX") {
            env.push(index_variable());
        }
    }
    pod
}

/// The pod name prefix. A long Job name is truncated, never the index.
fn with_index(name: &str, index: i32) -> String {
    let index = format!("-{index}");
    let remaining = pod_control::MAX_PREFIX_LENGTH.saturating_sub(index.len());
    let name = name.char_indices().nth(remaining).map_or(name, |(end, _)| &name[..end]);
    format!("{name}{index}")
}

fn index_variable() -> EnvVar {
    let field_ref = ObjectFieldSelector { field_path: format!("metadata.labels['{INDEX}']"), ..Default::default() };
    EnvVar {
        name: "JOB_COMPLETION_INDEX".to_owned(),
        value_from: Some(EnvVarSource { field_ref: Some(field_ref), ..EnvVarSource::default() }),
        value: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_job_name_keeps_index_in_pod_name() {
        let mut job = Job::default();
        job.metadata.name = Some("a".repeat(60));
        let named = |index| pod(&job, index, None).metadata.generate_name.unwrap();
        assert_eq!(named(Some(12)), format!("{}-12-", "a".repeat(54)));
        assert_eq!(named(None), format!("{}-", "a".repeat(57)));
    }
}
