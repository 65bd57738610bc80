//! Implements `backoffLimitPerIndex`: each index's failure count, back-off and final failure. No I/O.
//!
//! Each pod is annotated with its index's previous failures. An index's latest failed pod therefore keeps its finalizer
//! until a replacement exists.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use objects::pods::CachedPod;

use super::accessors;
use super::policy::{self, FailureAction};
use crate::pods;

/// Failures that count, before this pod.
pub(super) const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
/// Failures that the failure policy ignores, before this pod.
pub(super) const IGNORED: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

/// How often an index has failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct IndexFailureCount {
    pub(super) failures: i32,
    pub(super) ignored: i32,
}

impl IndexFailureCount {
    fn before(pod: &CachedPod) -> IndexFailureCount {
        let read = |name: &str| pod.metadata.annotations.as_ref().and_then(|a| a.get(name)?.parse().ok());
        let read = |name: &str| read(name).filter(|count: &i32| *count > 0).unwrap_or(0);
        IndexFailureCount { failures: read(FAILURES), ignored: read(IGNORED) }
    }

    fn total(self) -> i32 {
        self.failures.saturating_add(self.ignored)
    }
}

/// The latest pod of an index, which has failed.
pub(super) struct IndexFailure<'a> {
    pub(super) pod: &'a Arc<CachedPod>,
    /// The count including this failure.
    pub(super) count: IndexFailureCount,
}

impl IndexFailure<'_> {
    /// The remaining back-off of the index.
    pub(super) fn wait(&self, now: Timestamp) -> Option<SignedDuration> {
        accessors::wait_after(pods::ended_at(self.pod)?, self.count.total(), now)
    }
}

/// Whether this failure exhausts the index's retries.
pub(super) fn is_last(spec: &JobSpec, pod: &CachedPod, action: &FailureAction) -> bool {
    match action {
        FailureAction::FailIndex => true,
        FailureAction::Count => {
            spec.backoff_limit_per_index.is_some_and(|limit| IndexFailureCount::before(pod).failures >= limit)
        }
        _ => false,
    }
}

/// The failed pods that have no replacement yet, by index. Empty without `backoffLimitPerIndex`.
pub(super) fn latest<'a>(job: &Job, spec: &JobSpec, pods: &'a [Arc<CachedPod>]) -> BTreeMap<i32, IndexFailure<'a>> {
    let mut newest: BTreeMap<i32, &Arc<CachedPod>> = BTreeMap::new();
    if spec.backoff_limit_per_index.is_none() {
        return BTreeMap::new();
    }
    for pod in pods {
        let Some(index) = accessors::index(pod) else { continue };
        let rank = |pod: &CachedPod| (IndexFailureCount::before(pod).total(), !accessors::has_failed(job, pod));
        let held = newest.entry(index).or_insert(pod);
        if rank(pod) > rank(held) {
            *held = pod;
        }
    }
    newest.retain(|_, pod| accessors::has_failed(job, pod));
    let count = |pod: &CachedPod| {
        let mut count = IndexFailureCount::before(pod);
        match policy::failure_action(spec, pod) {
            FailureAction::Ignore => count.ignored = count.ignored.saturating_add(1),
            _ => count.failures = count.failures.saturating_add(1),
        }
        count
    };
    newest.into_iter().map(|(index, pod)| (index, IndexFailure { pod, count: count(pod) })).collect()
}
