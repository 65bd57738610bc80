//! Computes one sync of a Job: pods to create and delete, finalizers to remove, and the status. No I/O.
//!
//! A finished pod is counted exactly once: its UID is added to `uncountedTerminatedPods`, its finalizer is removed, and
//! then the UID is replaced by an increment of the counter. Successes of indexed Jobs need no UIDs, because the
//! completed indexes are the count.
//!
//! One sync creates, deletes and lists at most [`BURST`] pods. Their events trigger the next sync.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus, UncountedTerminatedPods};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use objects::pods::CachedPod;

use super::accessors;
use super::indexes::IndexSet;
use super::per_index::{self, IndexFailure, IndexFailureCount};
use super::policy::{self, FailureAction};
use crate::pods::BURST;
use crate::{conditions, pods};

pub(super) struct JobState<'a> {
    pub(super) job: &'a Job,
    /// All pods it owns.
    pub(super) pods: &'a [Arc<CachedPod>],
    pub(super) now: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// One entry per pod to create, with its index for an indexed Job.
    pub(super) create: Vec<Option<i32>>,
    /// More pods are needed, but must wait until pending ones are scheduled.
    pub(super) throttled: bool,
    /// The failure counts of the indexes in `create`, if `backoffLimitPerIndex` is set.
    counts: Option<BTreeMap<i32, IndexFailureCount>>,
    /// Excess pods. Their finalizer is removed, and then they are deleted.
    pub(super) delete: Vec<Arc<CachedPod>>,
    /// Pods that are accounted for once `status` is written.
    pub(super) release: Vec<Arc<CachedPod>>,
    pub(super) status: JobStatus,
    /// Reason and message of a condition worth an event.
    pub(super) event: Option<(bool, String, String)>,
    pub(super) requeue_after: Option<Duration>,
}

impl Plan {
    /// The previous failures to record on a new pod of this index.
    pub(super) fn count_before(&self, index: Option<i32>) -> Option<IndexFailureCount> {
        self.counts.as_ref().map(|counts| index.and_then(|index| counts.get(&index).copied()).unwrap_or_default())
    }
}

/// The counts so far.
struct PodCounts {
    succeeded: i32,
    failed: i32,
    completed: IndexSet,
    failed_indexes: IndexSet,
    uncounted_succeeded: Uncounted,
    uncounted_failed: Uncounted,
    fail_job: Option<String>,
}

/// Finished pods that the status counters do not include yet.
#[derive(Default)]
struct Uncounted {
    /// The UIDs listed in the status, which has limited space.
    listed: BTreeSet<String>,
    /// Pods that do not fit into the list yet. Decisions still take them into account.
    waiting: i32,
}

impl Uncounted {
    fn add(&mut self, uid: String) {
        if self.listed.len() < BURST {
            self.listed.insert(uid);
        } else if !self.listed.contains(&uid) {
            self.waiting = self.waiting.saturating_add(1);
        }
    }

    fn len(&self) -> i32 {
        i32::try_from(self.listed.len()).unwrap_or(i32::MAX).saturating_add(self.waiting)
    }

    fn list(self) -> Option<Vec<String>> {
        Some(self.listed.into_iter().collect()).filter(|uids: &Vec<String>| !uids.is_empty())
    }
}

fn uid(pod: &CachedPod) -> String {
    pod.metadata.uid.clone().unwrap_or_default()
}

pub(super) fn plan(state: &JobState<'_>) -> Plan {
    let JobState { job, pods, now } = *state;
    let spec = job.spec.clone().unwrap_or_default();
    let old = job.status.clone().unwrap_or_default();
    let mut plan = Plan { status: old.clone(), ..Plan::default() };
    if accessors::finished(job).is_some() || job.metadata.deletion_timestamp.is_some() {
        plan.release = pods.iter().filter(|pod| accessors::has_finalizer(pod)).take(BURST).cloned().collect();
        return plan;
    }
    let mut tally = tally(job, &spec, pods);
    let active: Vec<Arc<CachedPod>> = pods.iter().filter(|pod| is_active(job, pod)).cloned().collect();
    let terminating = pods.iter().filter(|pod| pods::is_terminating(pod) && !pods::is_terminal(pod)).count();
    let suspended = accessors::is_suspended(job);
    if plan.status.start_time.is_none() && !suspended {
        plan.status.start_time = Some(Time(now));
    }
    let result = outcome(job, &spec, &tally, pods, active.len(), plan.status.start_time.as_ref(), now);
    let latest = match result {
        None => per_index::latest(job, &spec, pods),
        Some(_) => BTreeMap::new(),
    };
    // Active pods lose their finalizer when they are deleted.
    let has_ended = |p: &Arc<CachedPod>| accessors::has_finalizer(p) && !is_active(job, p);
    let due = |p: &&Arc<CachedPod>| has_ended(p) && is_accounted(job, p, &tally) && !is_pending(&latest, &tally, p);
    plan.release = pods.iter().filter(due).take(BURST).cloned().collect();
    let mut conditions = old.conditions.clone().unwrap_or_default();
    if let Some(result) = &result {
        plan.delete = if result.complete { active.clone() } else { tally.count_active_as_failed(&spec, &active) };
        conclude(&mut plan, &mut conditions, result, terminating + active.len(), has_uncounted(&tally), now);
    } else if suspended {
        plan.delete.clone_from(&active);
        suspend(&mut plan, &mut conditions, job, now);
    } else {
        resume(&mut plan, &mut conditions, job, now);
        manage(&mut plan, state, &spec, &tally, (&active, &latest));
    }
    plan.delete.truncate(BURST);
    let running = active.len() + plan.create.len() - plan.delete.len();
    deadline(&mut plan, &spec, now);
    write_counts(&mut plan.status, job, tally, running, &active, terminating);
    plan.status.conditions = Some(conditions).filter(|c| !c.is_empty());
    plan
}

fn is_active(job: &Job, pod: &CachedPod) -> bool {
    pods::is_active(pod) && !accessors::has_failed(job, pod)
}

fn is_accounted(job: &Job, pod: &CachedPod, tally: &PodCounts) -> bool {
    let uid = uid(pod);
    let indexed = accessors::is_indexed(job) && pods::is_succeeded(pod);
    let listed = |uncounted: &Uncounted| uncounted.listed.contains(&uid);
    indexed || listed(&tally.uncounted_succeeded) || listed(&tally.uncounted_failed) || is_ignored(job, pod)
}

/// Whether the pod is the latest failure of an index that will be retried, and so carries the index's count.
fn is_pending(latest: &BTreeMap<i32, IndexFailure<'_>>, tally: &PodCounts, pod: &Arc<CachedPod>) -> bool {
    let index = accessors::index(pod).filter(|i| !tally.failed_indexes.contains(*i) && !tally.completed.contains(*i));
    index.and_then(|index| latest.get(&index)).is_some_and(|failure| Arc::ptr_eq(failure.pod, pod))
}

/// Whether a failed pod is not counted, because of the pod failure policy or because its index is out of range.
fn is_ignored(job: &Job, pod: &CachedPod) -> bool {
    let by = |spec: &JobSpec| {
        policy::failure_action(spec, pod) == FailureAction::Ignore || !accessors::is_of_job(job, spec, pod)
    };
    accessors::has_failed(job, pod) && job.spec.as_ref().is_some_and(by)
}

fn has_uncounted(tally: &PodCounts) -> bool {
    tally.uncounted_succeeded.len() > 0 || tally.uncounted_failed.len() > 0
}

fn tally(job: &Job, spec: &JobSpec, pods: &[Arc<CachedPod>]) -> PodCounts {
    let old = job.status.clone().unwrap_or_default();
    let completions = spec.completions.unwrap_or(i32::MAX);
    let uncounted = old.uncounted_terminated_pods.unwrap_or_default();
    let held: BTreeSet<String> = pods.iter().filter(|pod| accessors::has_finalizer(pod)).map(|pod| uid(pod)).collect();
    let split = |uids: Option<Vec<String>>| -> (Uncounted, i32) {
        let (listed, closed): (BTreeSet<_>, BTreeSet<_>) =
            uids.unwrap_or_default().into_iter().partition(|uid| held.contains(uid));
        (Uncounted { listed, waiting: 0 }, i32::try_from(closed.len()).unwrap_or(i32::MAX))
    };
    let (mut uncounted_succeeded, newly_succeeded) = split(uncounted.succeeded);
    let (mut uncounted_failed, newly_failed) = split(uncounted.failed);
    let completed = IndexSet::parse(old.completed_indexes.as_deref().unwrap_or_default(), completions);
    let failed_indexes = IndexSet::parse(old.failed_indexes.as_deref().unwrap_or_default(), completions);
    let (mut newly_completed, mut newly_given_up) = (Vec::new(), Vec::new());
    let index = |pod: &CachedPod| accessors::index(pod).filter(|index| *index < completions);
    let mut fail_job = None;
    for pod in pods.iter().filter(|pod| accessors::has_finalizer(pod)) {
        if pods::is_succeeded(pod) {
            if accessors::is_indexed(job) {
                newly_completed.extend(index(pod));
            } else {
                uncounted_succeeded.add(uid(pod));
            }
        } else if accessors::has_failed(job, pod) {
            let matched_rule = policy::failure_action(spec, pod);
            if per_index::is_last(spec, pod, &matched_rule) {
                newly_given_up.extend(index(pod));
            }
            if let FailureAction::FailJob(message) = &matched_rule {
                fail_job.get_or_insert(message.clone());
            }
            if matched_rule != FailureAction::Ignore && accessors::is_of_job(job, spec, pod) {
                uncounted_failed.add(uid(pod));
            }
        }
    }
    let (completed, failed_indexes) = (completed.with(newly_completed), failed_indexes.with(newly_given_up));
    let succeeded = match accessors::is_indexed(job) {
        true => completed.len(),
        false => old.succeeded.unwrap_or(0).saturating_add(newly_succeeded),
    };
    let failed = old.failed.unwrap_or(0).saturating_add(newly_failed);
    PodCounts { succeeded, failed, completed, failed_indexes, uncounted_succeeded, uncounted_failed, fail_job }
}

impl PodCounts {
    fn all_succeeded(&self) -> i32 {
        self.succeeded.saturating_add(self.uncounted_succeeded.len())
    }

    /// Counts the active pods of a failed Job as failed. Returns those that are accounted for and may be deleted.
    fn count_active_as_failed(&mut self, spec: &JobSpec, active: &[Arc<CachedPod>]) -> Vec<Arc<CachedPod>> {
        let mut going = active.to_vec();
        going.retain(|pod| {
            let counts = accessors::has_finalizer(pod) && policy::failure_action(spec, pod) != FailureAction::Ignore;
            if counts {
                self.uncounted_failed.add(uid(pod));
            }
            !counts || self.uncounted_failed.listed.contains(&uid(pod))
        });
        going
    }

    fn all_failed(&self) -> i32 {
        self.failed.saturating_add(self.uncounted_failed.len())
    }
}

/// How the job ends.
#[derive(Debug)]
struct JobOutcome {
    complete: bool,
    reason: String,
    message: String,
}

fn failure(reason: &str, message: impl Into<String>) -> JobOutcome {
    JobOutcome { complete: false, reason: reason.to_owned(), message: message.into() }
}

fn success(reason: &str, message: impl Into<String>) -> JobOutcome {
    JobOutcome { complete: true, reason: reason.to_owned(), message: message.into() }
}

fn outcome(
    job: &Job,
    spec: &JobSpec,
    tally: &PodCounts,
    pods: &[Arc<CachedPod>],
    active: usize,
    started: Option<&Time>,
    now: Timestamp,
) -> Option<JobOutcome> {
    for (target, complete) in [("SuccessCriteriaMet", true), ("FailureTarget", false)] {
        let decided = conditions::find(accessors::conditions(job), target).filter(|c| c.status == "True");
        if let Some(JobCondition { reason, message, .. }) = decided {
            let (reason, message) = (reason.clone().unwrap_or_default(), message.clone().unwrap_or_default());
            return Some(JobOutcome { complete, reason, message });
        }
    }
    if let Some(message) = &tally.fail_job {
        return Some(failure("PodFailurePolicy", message.clone()));
    }
    let limit = spec.backoff_limit.unwrap_or(6);
    if tally.all_failed() > limit || restarts_exceed(spec, pods, limit) {
        return Some(failure("BackoffLimitExceeded", "Job has reached the specified backoff limit"));
    }
    let late = started.zip(spec.active_deadline_seconds).is_some_and(|(started, seconds)| {
        !accessors::is_suspended(job) && now.duration_since(started.0) >= SignedDuration::from_secs(seconds)
    });
    if late {
        return Some(failure("DeadlineExceeded", "Job was active longer than specified deadline"));
    }
    if !tally.failed_indexes.is_empty() {
        if spec.max_failed_indexes.is_some_and(|most| tally.failed_indexes.len() > most) {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return Some(failure("MaxFailedIndexesExceeded", message));
        }
        let settled = tally.failed_indexes.union(&tally.completed).len();
        if spec.completions.is_some_and(|completions| settled >= completions) {
            return Some(failure("FailedIndexes", "Job has failed indexes"));
        }
    }
    if let Some(rule) = policy::success_rule(spec, &tally.completed) {
        return Some(success("SuccessPolicy", format!("Matched rules at index {rule}")));
    }
    let complete = match spec.completions {
        None => tally.all_succeeded() > 0 && active == 0,
        Some(completions) => tally.all_succeeded() >= completions,
    };
    complete.then(|| success("CompletionsReached", "Reached expected number of succeeded pods"))
}

/// With the restart policy OnFailure the containers' restarts are the failures, those of init containers too.
fn restarts_exceed(spec: &JobSpec, pods: &[Arc<CachedPod>], limit: i32) -> bool {
    let on_failure = spec.template.spec.as_ref().and_then(|s| s.restart_policy.as_deref()) == Some("OnFailure");
    let live = pods.iter().filter(|pod| matches!(pods::phase(pod), "Running" | "Pending"));
    let statuses = live.filter_map(|pod| pod.status.as_ref()).flat_map(|status| {
        status.init_container_statuses.iter().flatten().chain(status.container_statuses.iter().flatten())
    });
    let restarts = statuses.map(|c| i64::from(c.restart_count)).sum::<i64>();
    on_failure && if limit == 0 { restarts > 0 } else { restarts >= i64::from(limit) }
}

fn condition(type_: &str, status: &str, reason: &str, message: &str, now: Timestamp) -> JobCondition {
    JobCondition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_probe_time: Some(Time(now)),
        last_transition_time: None,
    }
}

/// Sets the interim condition, then the terminal condition once all pods have terminated and are counted.
fn conclude(
    plan: &mut Plan,
    conditions: &mut Vec<JobCondition>,
    result: &JobOutcome,
    pods_left: usize,
    open: bool,
    now: Timestamp,
) {
    let (target, end) = if result.complete { ("SuccessCriteriaMet", "Complete") } else { ("FailureTarget", "Failed") };
    conditions::set(conditions, condition(target, "True", &result.reason, &result.message, now), now);
    if pods_left > 0 || open {
        return;
    }
    conditions::set(conditions, condition(end, "True", &result.reason, &result.message, now), now);
    if result.complete {
        plan.status.completion_time = Some(Time(now));
        plan.event = Some((true, "Completed".to_owned(), "Job completed".to_owned()));
    } else {
        plan.event = Some((false, result.reason.clone(), result.message.clone()));
    }
}

fn suspend(plan: &mut Plan, conditions: &mut Vec<JobCondition>, job: &Job, now: Timestamp) {
    conditions::set(conditions, condition("Suspended", "True", "JobSuspended", "Job suspended", now), now);
    plan.status.start_time = None;
    if !accessors::was_suspended(job) {
        plan.event = Some((true, "Suspended".to_owned(), "Job suspended".to_owned()));
    }
}

fn resume(plan: &mut Plan, conditions: &mut Vec<JobCondition>, job: &Job, now: Timestamp) {
    if accessors::was_suspended(job) {
        conditions::set(conditions, condition("Suspended", "False", "JobResumed", "Job resumed", now), now);
        plan.status.start_time = Some(Time(now));
        plan.event = Some((true, "Resumed".to_owned(), "Job resumed".to_owned()));
    }
}

/// Creates or deletes pods to reach the desired number. `latest` holds the failures whose index is in back-off.
fn manage(
    plan: &mut Plan,
    state: &JobState<'_>,
    spec: &JobSpec,
    tally: &PodCounts,
    (active, latest): (&[Arc<CachedPod>], &BTreeMap<i32, IndexFailure<'_>>),
) {
    let parallelism = spec.parallelism.unwrap_or(1).max(0);
    let wanted = match spec.completions {
        None if tally.all_succeeded() > 0 => i32::try_from(active.len()).unwrap_or(i32::MAX).min(parallelism),
        None => parallelism,
        Some(completions) => parallelism.min(completions.saturating_sub(tally.all_succeeded())).max(0),
    };
    let wanted = usize::try_from(wanted).unwrap_or(0);
    let indexed = accessors::is_indexed(state.job);
    let mut keep: Vec<&Arc<CachedPod>> = active.iter().collect();
    keep.sort_by_key(|pod| {
        (!pods::is_ready(pod), pods::node_name(pod).is_none(), pod.metadata.creation_timestamp.clone())
    });
    let completions = spec.completions.unwrap_or(0);
    let mut taken = BTreeSet::new();
    if indexed {
        // Delete duplicates of an index, and pods whose index is finished or out of range.
        keep.retain(|pod| {
            let open = |index: &i32| *index < completions && !tally.completed.contains(*index);
            let needed = accessors::index(pod).filter(open).is_some_and(|index| taken.insert(index));
            if !needed {
                plan.delete.push((*pod).clone());
            }
            needed
        });
    }
    if keep.len() > wanted {
        plan.delete.extend(keep.split_off(wanted).into_iter().cloned());
        return;
    }
    // Pods that are not replaced before they have ended.
    let leaving = |pod: &&Arc<CachedPod>| pods::is_terminating(pod) && !pods::is_terminal(pod);
    let leaving: Vec<_> =
        state.pods.iter().filter(|_| accessors::replaces_failed_only(state.job)).filter(leaving).collect();
    let (missing, remaining) = (wanted.saturating_sub(keep.len() + leaving.len()), pods::creation_budget(active));
    plan.throttled = missing > 0 && remaining == 0;
    let missing = missing.min(remaining);
    if missing == 0 {
        return;
    }
    if spec.backoff_limit_per_index.is_none()
        && let Some(wait) = backoff(state)
    {
        plan.requeue_after = Some(Duration::try_from(wait).unwrap_or_default());
        return;
    }
    if !indexed {
        plan.create = vec![None; missing];
        return;
    }
    let taken = taken.into_iter().chain(leaving.iter().filter_map(|pod| accessors::index(pod)));
    let closed = tally.completed.union(&tally.failed_indexes).with(taken);
    for index in closed.missing(completions) {
        match latest.get(&index).and_then(|failure| failure.wait(state.now)) {
            Some(wait) => {
                let wait = Duration::try_from(wait).unwrap_or_default();
                plan.requeue_after = Some(plan.requeue_after.map_or(wait, |again| again.min(wait)));
            }
            None => plan.create.push(Some(index)),
        }
        if plan.create.len() == missing {
            break;
        }
    }
    if spec.backoff_limit_per_index.is_some() {
        plan.counts = Some(latest.iter().map(|(index, failure)| (*index, failure.count)).collect());
    }
}

/// The Job-wide back-off. Failures that the policy ignores also extend it.
fn backoff(state: &JobState<'_>) -> Option<SignedDuration> {
    let pods = || state.pods.iter().map(|pod| &**pod);
    let failed: Vec<&CachedPod> = pods().filter(|pod| accessors::has_failed(state.job, pod)).collect();
    let succeeded: Vec<&CachedPod> = pods().filter(|pod| pods::is_succeeded(pod)).collect();
    accessors::backoff(&failed, &succeeded, state.now)
}

/// Requeues the Job at its active deadline.
fn deadline(plan: &mut Plan, spec: &JobSpec, now: Timestamp) {
    if let (Some(started), Some(seconds)) = (&plan.status.start_time, spec.active_deadline_seconds) {
        let left = SignedDuration::from_secs(seconds).saturating_sub(now.duration_since(started.0));
        if let Ok(left) = Duration::try_from(left) {
            plan.requeue_after = Some(plan.requeue_after.map_or(left, |again| again.min(left)));
        }
    }
}

fn write_counts(
    status: &mut JobStatus,
    job: &Job,
    tally: PodCounts,
    running: usize,
    active: &[Arc<CachedPod>],
    terminating: usize,
) {
    let count = |n: usize| i32::try_from(n).unwrap_or(i32::MAX);
    let some = |n: i32| Some(n).filter(|n| *n > 0);
    status.active = some(count(running));
    status.ready = Some(count(active.iter().filter(|pod| pods::is_ready(pod)).count()));
    status.terminating = Some(count(terminating));
    status.succeeded = some(tally.succeeded);
    status.failed = some(tally.failed);
    if accessors::is_indexed(job) {
        status.completed_indexes = Some(tally.completed.text()).filter(|text| !text.is_empty());
        // With `backoffLimitPerIndex`, write an empty string so that clients can see that no index has failed.
        let may_fail = job.spec.as_ref().is_some_and(|spec| spec.backoff_limit_per_index.is_some());
        status.failed_indexes = may_fail.then(|| tally.failed_indexes.text());
    }
    status.uncounted_terminated_pods = Some(UncountedTerminatedPods {
        succeeded: tally.uncounted_succeeded.list(),
        failed: tally.uncounted_failed.list(),
    });
}

/// Tests of the Job plan.
#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pods::fixture::{at, pod as plain};

    fn job(spec: serde_json::Value) -> Job {
        let mut spec = spec;
        spec["template"] = json!({"spec": {"containers": [], "restartPolicy": "Never"}});
        serde_json::from_value(json!({"metadata": {"name": "j", "namespace": "ns"}, "spec": spec})).unwrap()
    }

    fn pod(name: &str, phase: &str) -> Arc<CachedPod> {
        let mut pod = plain(name, phase);
        pod.metadata.finalizers = Some(vec![accessors::FINALIZER.into()]);
        Arc::new(pod)
    }

    fn released(pod: &Arc<CachedPod>) -> Arc<CachedPod> {
        let mut pod = (**pod).clone();
        pod.metadata.finalizers = None;
        Arc::new(pod)
    }

    /// Runs the plan and stores its status in the job.
    fn step(job: &mut Job, pods: &[Arc<CachedPod>], second: i64) -> Plan {
        let plan = plan(&JobState { job, pods, now: at(second) });
        job.status = Some(plan.status.clone());
        plan
    }

    fn reason(job: &Job, type_: &str) -> Option<String> {
        conditions::find(accessors::conditions(job), type_)?.reason.clone()
    }

    #[test]
    fn counts_success_once_and_completes_job() {
        let mut job = job(json!({"completions": 1, "parallelism": 1}));
        assert_eq!(step(&mut job, &[], 0).create.len(), 1);
        let done = pod("p", "Succeeded");
        let plan = step(&mut job, std::slice::from_ref(&done), 10);
        assert_eq!((plan.create.len(), plan.release.len(), plan.status.succeeded), (0, 1, None));
        assert_eq!(reason(&job, "Complete"), None);
        let plan = step(&mut job, &[released(&done)], 11);
        assert_eq!((plan.release.len(), plan.status.succeeded), (0, Some(1)));
        assert_eq!(reason(&job, "Complete").as_deref(), Some("CompletionsReached"));
        assert_eq!(plan.event.unwrap().1, "Completed");
        assert!(step(&mut job, &[released(&done)], 12).create.is_empty());
    }

    #[test]
    fn parallelism_and_completions_limit_active_pods() {
        let mut job = job(json!({"completions": 5, "parallelism": 3}));
        assert_eq!(step(&mut job, &[], 0).create.len(), 3);
        let pods = [pod("a", "Succeeded"), pod("b", "Succeeded"), pod("c", "Succeeded"), pod("d", "Running")];
        assert_eq!(step(&mut job, &pods, 1).create.len(), 1);
    }

    #[test]
    fn failures_are_retried_with_growing_delays_until_the_limit() {
        let mut job = job(json!({"completions": 1, "backoffLimit": 1}));
        let failed = [pod("a", "Failed")];
        let plan = step(&mut job, &failed, 5);
        assert_eq!((plan.create.len(), plan.requeue_after), (0, Some(Duration::from_secs(5))));
        assert_eq!(step(&mut job, &[released(&failed[0])], 10).create.len(), 1);
        let twice = [released(&failed[0]), pod("b", "Failed")];
        let plan = step(&mut job, &twice, 20);
        assert!(plan.create.is_empty());
        assert_eq!(reason(&job, "FailureTarget").as_deref(), Some("BackoffLimitExceeded"));
        step(&mut job, &[released(&twice[0]), released(&twice[1])], 21);
        assert_eq!(reason(&job, "Failed").as_deref(), Some("BackoffLimitExceeded"));
        assert_eq!(job.status.unwrap().failed, Some(2));
    }

    #[test]
    fn restarts_count_as_failures_also_those_of_init_containers() {
        let mut job = job(json!({"completions": 1, "backoffLimit": 2}));
        job.spec.as_mut().unwrap().template.spec.as_mut().unwrap().restart_policy = Some("OnFailure".into());
        let after = |restarts: i32| {
            let mut pod = (*pod("p", "Pending")).clone();
            let statuses =
                json!([{"name": "i", "image": "i", "imageID": "", "ready": false, "restartCount": restarts}]);
            pod.status.as_mut().unwrap().init_container_statuses = serde_json::from_value(statuses).unwrap();
            [Arc::new(pod)]
        };
        step(&mut job, &after(1), 5);
        assert_eq!(reason(&job, "FailureTarget"), None);
        step(&mut job, &after(2), 6);
        assert_eq!(reason(&job, "FailureTarget").as_deref(), Some("BackoffLimitExceeded"));
    }

    #[test]
    fn ignored_failures_still_back_off() {
        let rule = json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]});
        let mut job = job(json!({"completions": 1, "podFailurePolicy": {"rules": [rule]}}));
        let mut ignored = (*pod("a", "Failed")).clone();
        let condition = json!([{"type": "DisruptionTarget", "status": "True"}]);
        ignored.status.as_mut().unwrap().conditions = serde_json::from_value(condition).unwrap();
        let plan = step(&mut job, &[Arc::new(ignored)], 5);
        assert_eq!((plan.create.len(), plan.requeue_after), (0, Some(Duration::from_secs(5))));
        assert_eq!(job.status.unwrap().uncounted_terminated_pods.unwrap().failed, None);
    }

    #[test]
    fn the_deadline_ends_the_job_and_its_pods() {
        let mut job = job(json!({"completions": 1, "activeDeadlineSeconds": 30}));
        assert_eq!(step(&mut job, &[], 0).requeue_after, Some(Duration::from_secs(30)));
        let plan = step(&mut job, &[pod("a", "Running")], 30);
        assert_eq!(plan.delete.len(), 1);
        assert_eq!(reason(&job, "FailureTarget").as_deref(), Some("DeadlineExceeded"));
        assert_eq!(reason(&job, "Failed"), None);
        assert!(plan.release.is_empty(), "it is released once");
        step(&mut job, &[], 31);
        assert_eq!(reason(&job, "Failed").as_deref(), Some("DeadlineExceeded"));
        assert_eq!(job.status.unwrap().failed, Some(1), "what had to end has failed");
    }

    #[test]
    fn suspend_deletes_pods_and_resume_resets_start_time() {
        let mut job = job(json!({"completions": 1, "suspend": true}));
        let plan = step(&mut job, &[pod("a", "Running")], 0);
        assert_eq!((plan.delete.len(), plan.status.start_time), (1, None));
        assert_eq!(plan.event.unwrap().1, "Suspended");
        job.spec.as_mut().unwrap().suspend = Some(false);
        let plan = step(&mut job, &[], 50);
        assert_eq!((plan.create.len(), plan.status.start_time), (1, Some(Time(at(50)))));
    }

    #[test]
    fn an_indexed_job_runs_each_index_until_it_succeeds() {
        let mut job = job(json!({"completions": 3, "parallelism": 2, "completionMode": "Indexed"}));
        assert_eq!(step(&mut job, &[], 0).create, [Some(0), Some(1)]);
        let indexed = |name: &str, phase: &str, index: i32| {
            let mut made = accessors::pod(&job, Some(index), None);
            made.metadata.name = Some(name.into());
            made.metadata.uid = Some(name.into());
            made.status = plain(name, phase).status;
            Arc::new(made)
        };
        let pods = [indexed("a", "Running", 0), indexed("b", "Succeeded", 1)];
        let mut job2 = job.clone();
        let plan = step(&mut job2, &pods, 1);
        assert_eq!((plan.create, plan.release.len()), (vec![Some(2)], 1));
        assert_eq!(job2.status.unwrap().completed_indexes.as_deref(), Some("1"));
    }

    #[test]
    fn success_policy_completes_job_early() {
        let mut job = job(json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededIndexes": "0"}]}}));
        let indexed = |name: &str, phase: &str, index: i32| {
            let mut made = accessors::pod(&job, Some(index), None);
            made.metadata.name = Some(name.into());
            made.metadata.uid = Some(name.into());
            made.status = plain(name, phase).status;
            Arc::new(made)
        };
        let pods = [indexed("a", "Succeeded", 0), indexed("b", "Running", 1)];
        let plan = step(&mut job, &pods, 1);
        assert_eq!((plan.create.len(), plan.delete.len()), (0, 1));
        assert_eq!(reason(&job, "SuccessCriteriaMet").as_deref(), Some("SuccessPolicy"));
        assert_eq!(reason(&job, "Complete"), None);
        step(&mut job, &[released(&pods[0])], 2);
        assert_eq!(reason(&job, "Complete").as_deref(), Some("SuccessPolicy"));
        let conditions = job.status.unwrap().conditions.unwrap();
        assert!(conditions.iter().all(|c| c.message.as_deref() == Some("Matched rules at index 0")));
    }

    #[test]
    fn a_work_queue_job_starts_no_pods_after_the_first_success() {
        let mut job = job(json!({"parallelism": 2}));
        let pods = [pod("a", "Succeeded"), pod("b", "Running")];
        let plan = step(&mut job, &pods, 0);
        assert!(plan.create.is_empty() && plan.delete.is_empty());
        assert_eq!(reason(&job, "SuccessCriteriaMet"), None);
    }

    /// A pod as the plan would have it made.
    fn made(job: &Job, plan: &Plan, name: &str, phase: &str, index: i32) -> Arc<CachedPod> {
        let mut made = accessors::pod(job, Some(index), plan.count_before(Some(index)));
        made.metadata.name = Some(name.into());
        made.metadata.uid = Some(name.into());
        made.status = plain(name, phase).status;
        made.metadata.creation_timestamp = plain(name, phase).metadata.creation_timestamp;
        Arc::new(made)
    }

    #[test]
    fn retries_each_index_up_to_its_own_limit() {
        let mut job = job(json!({"completions": 2, "parallelism": 2, "completionMode": "Indexed",
        "backoffLimit": i32::MAX, "backoffLimitPerIndex": 1}));
        let plan = step(&mut job, &[], 0);
        assert_eq!(
            (plan.create.as_slice(), plan.status.failed_indexes.as_deref()),
            ([Some(0), Some(1)].as_slice(), Some(""))
        );
        let (first, other) = (made(&job, &plan, "a", "Failed", 0), made(&job, &plan, "b", "Succeeded", 1));
        // The failed pod keeps its finalizer, and so its failure count, until its index has a replacement pod.
        let plan = step(&mut job, &[first.clone(), other.clone()], 5);
        assert_eq!((plan.create.len(), plan.requeue_after), (0, Some(Duration::from_secs(5))));
        assert_eq!(plan.release.iter().map(|p| uid(p)).collect::<Vec<_>>(), ["b"]);
        let plan = step(&mut job, &[first.clone(), released(&other)], 10);
        assert_eq!((plan.create.clone(), plan.release.len()), (vec![Some(0)], 0));
        let second = made(&job, &plan, "c", "Running", 0);
        assert_eq!(second.metadata.annotations.as_ref().unwrap()[per_index::FAILURES], "1");
        let plan = step(&mut job, &[first.clone(), released(&other), second.clone()], 11);
        assert_eq!((plan.create.len(), plan.release.len()), (0, 1));
        let mut failed = (*second).clone();
        failed.status = plain("c", "Failed").status;
        let failed = Arc::new(failed);
        step(&mut job, &[released(&first), released(&other), failed.clone()], 20);
        assert_eq!(reason(&job, "FailureTarget").as_deref(), Some("FailedIndexes"));
        step(&mut job, &[released(&first), released(&other), released(&failed)], 21);
        assert_eq!(reason(&job, "Failed").as_deref(), Some("FailedIndexes"));
        let status = job.status.unwrap();
        assert_eq!((status.failed, status.succeeded), (Some(2), Some(1)));
        assert_eq!((status.failed_indexes.as_deref(), status.completed_indexes.as_deref()), (Some("0"), Some("1")));
    }

    #[test]
    fn ignores_failure_of_out_of_range_index() {
        let mut job = job(json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed", "backoffLimit": 0}));
        let plan = step(&mut job, &[], 0);
        let (kept, beyond) = (made(&job, &plan, "a", "Running", 0), made(&job, &plan, "b", "Failed", 2));
        job.spec.as_mut().unwrap().completions = Some(1);
        job.spec.as_mut().unwrap().parallelism = Some(1);
        let plan = step(&mut job, &[kept, beyond], 1);
        assert_eq!(plan.release.iter().map(|p| uid(p)).collect::<Vec<_>>(), ["b"]);
        assert_eq!((reason(&job, "FailureTarget"), plan.status.failed), (None, None));
    }

    #[test]
    fn too_many_failed_indexes_end_the_job() {
        let mut job = job(json!({"completions": 4, "parallelism": 1, "completionMode": "Indexed",
        "backoffLimit": i32::MAX, "backoffLimitPerIndex": 0, "maxFailedIndexes": 0}));
        let plan = step(&mut job, &[], 0);
        let failed = made(&job, &plan, "a", "Failed", 0);
        let plan = step(&mut job, std::slice::from_ref(&failed), 1);
        assert_eq!((plan.create.len(), plan.release.len()), (0, 1));
        assert_eq!(reason(&job, "FailureTarget").as_deref(), Some("MaxFailedIndexesExceeded"));
        step(&mut job, &[released(&failed)], 2);
        assert_eq!(reason(&job, "Failed").as_deref(), Some("MaxFailedIndexesExceeded"));
        let status = job.status.unwrap();
        assert_eq!((status.failed, status.failed_indexes.as_deref()), (Some(1), Some("0")));
    }

    #[test]
    fn huge_completion_count_is_cheap() {
        let most = json!({"completions": i32::MAX, "parallelism": i32::MAX});
        assert_eq!(step(&mut job(most), &[], 0).create.len(), BURST);
        let mut indexed = job(json!({"completions": i32::MAX, "parallelism": 2, "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededIndexes": "0-2147483646"}]}}));
        // The status may contain arbitrary values.
        let status = json!({"completedIndexes": "0-2147483640", "failedIndexes": "2147483642", "failed": i32::MAX - 1,
        "conditions": [], "uncountedTerminatedPods": {"failed": ["gone", "gone-too"]}});
        indexed.spec.as_mut().unwrap().backoff_limit = Some(i32::MAX);
        indexed.status = serde_json::from_value(status).unwrap();
        let plan = step(&mut indexed, &[], 0);
        assert_eq!(plan.create, [Some(2_147_483_641), Some(2_147_483_643)]);
        assert_eq!((plan.status.failed, plan.status.succeeded), (Some(i32::MAX), Some(2_147_483_641)));
    }

    #[test]
    fn counts_finished_pods_in_batches_without_replacing_them() {
        let mut job = job(json!({"completions": 1_200, "parallelism": 1_200}));
        let mut pods: Vec<_> = (0..1_200).map(|n| pod(&format!("p-{n}"), "Succeeded")).collect();
        let mut rounds = 0;
        while reason(&job, "Complete").is_none() {
            let plan = step(&mut job, &pods, 10);
            assert!(plan.create.is_empty() && plan.release.len() <= BURST);
            for done in &plan.release {
                let at = pods.iter().position(|pod| uid(pod) == uid(done)).unwrap();
                pods[at] = released(done);
            }
            rounds += 1;
            assert!(rounds < 9, "{:?}", job.status);
        }
        assert_eq!(job.status.unwrap().succeeded, Some(1_200));
    }
}
