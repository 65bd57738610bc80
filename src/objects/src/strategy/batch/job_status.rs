//! Validation of Job status and its transitions.
//!
//! External controllers (`managedBy`) must satisfy all rules. The built-in controller counts pods in several steps, so
//! only its conditions and simple counts are validated.

use std::collections::HashSet;

use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};

use super::job_limits::{count, interval};
use crate::field::{Errors, Path};
use crate::validation::{immutable, non_negative, shown};

const OWN_CONTROLLER: &str = "kubernetes.io/job-controller";

pub(super) fn check(errors: &mut Errors, new: &Job, old: &Job) {
    let (no_spec, no_status) = (JobSpec::default(), JobStatus::default());
    let spec = new.spec.as_ref().unwrap_or(&no_spec);
    let (status, before) = (new.status.as_ref().unwrap_or(&no_status), old.status.as_ref().unwrap_or(&no_status));
    let path = &Path::root("status");
    let counts = [
        ("active", status.active),
        ("succeeded", status.succeeded),
        ("failed", status.failed),
        ("ready", status.ready),
        ("terminating", status.terminating),
    ];
    for (field, count) in counts {
        non_negative(errors, &path.child(field), count.unwrap_or(0));
    }
    if before.completion_time.is_some() {
        immutable(errors, &path.child("completionTime"), &status.completion_time, &before.completion_time);
    }
    for fault in conditions(spec, status, before) {
        errors.invalid(&path.child("conditions"), "", fault);
    }
    if spec.managed_by.as_deref().is_some_and(|manager| manager != OWN_CONTROLLER) {
        uncounted(errors, &path.child("uncountedTerminatedPods"), status);
        times(errors, path, spec, status, before);
        numbers(errors, path, spec, status, before);
        indexes(errors, path, spec, status, before);
    }
}

fn is_condition_true(status: &JobStatus, kind: &str) -> bool {
    status.conditions.iter().flatten().any(|condition| condition.type_ == kind && condition.status == "True")
}

fn is_finished(status: &JobStatus) -> bool {
    is_condition_true(status, "Complete") || is_condition_true(status, "Failed")
}

/// A terminal condition follows its interim condition and cannot be removed. Unchanged conditions are not validated
/// again.
fn conditions(spec: &JobSpec, status: &JobStatus, before: &JobStatus) -> impl Iterator<Item = &'static str> {
    let of = |status| {
        ["Complete", "Failed", "SuccessCriteriaMet", "FailureTarget"].map(|kind| is_condition_true(status, kind))
    };
    let ([complete, failed, met, doomed], [was_complete, had_failed, was_met, was_doomed]) = (of(status), of(before));
    let is_new = [complete, failed, met, doomed] != [was_complete, had_failed, was_met, was_doomed];
    let faults = [
        (complete && failed, "cannot set Complete=True and Failed=true conditions"),
        (complete && doomed, "cannot set Complete=True and FailureTarget=true conditions"),
        (failed && !doomed, "cannot set Failed=True condition without the FailureTarget=true condition"),
        (complete && !met, "cannot set Complete=True condition without the SuccessCriteriaMet=true condition"),
        (met && failed, "cannot set SuccessCriteriaMet=True and Failed=true conditions"),
        (met && doomed, "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions"),
        (
            complete && !met && spec.success_policy.is_some(),
            "cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True",
        ),
        (had_failed && !failed, "cannot disable the terminal Failed=True condition"),
        (was_complete && !complete, "cannot disable the terminal Complete=True condition"),
        (was_doomed && !doomed, "cannot disable the terminal FailureTarget=True condition"),
        (was_met && !met, "cannot disable the SuccessCriteriaMet=True condition"),
        (
            was_complete && !was_met && met,
            "cannot set SuccessCriteriaMet=True for Job already has Complete=true conditions",
        ),
    ];
    faults.into_iter().filter(move |(is_so, _)| is_new && *is_so).map(|(_, fault)| fault)
}

fn uncounted(errors: &mut Errors, path: &Path<'_>, status: &JobStatus) {
    let Some(pods) = &status.uncounted_terminated_pods else { return };
    let mut seen = HashSet::new();
    for (field, list) in [("succeeded", &pods.succeeded), ("failed", &pods.failed)] {
        let path = path.child(field);
        for (n, uid) in list.iter().flatten().enumerate() {
            if uid.is_empty() {
                errors.invalid(&path.index(n), uid, "must not be empty");
            } else if !seen.insert(uid) {
                errors.duplicate(&path.index(n), uid);
            }
        }
    }
}

fn times(errors: &mut Errors, path: &Path<'_>, spec: &JobSpec, status: &JobStatus, before: &JobStatus) {
    let (start, end) = (&status.start_time, &status.completion_time);
    let (start_path, end_path) = (&path.child("startTime"), &path.child("completionTime"));
    let (start_changed, end_changed) = (*start != before.start_time, *end != before.completion_time);
    let is_complete = is_condition_true(status, "Complete");
    if end_changed || is_complete != is_condition_true(before, "Complete") {
        match end {
            Some(_) if !is_complete => {
                let detail = "cannot set completionTime when there is no Complete=True condition";
                errors.invalid(end_path, shown(end), detail);
            }
            None if is_complete => errors.required(end_path, "completionTime is required for Complete jobs"),
            _ => {}
        }
    }
    if (start_changed || end_changed) && start.as_ref().zip(end.as_ref()).is_some_and(|(start, end)| end < start) {
        errors.invalid(end_path, shown(end), "must be equal to or after `startTime`");
    }
    let is_suspended = spec.suspend == Some(true);
    let may_end_unstarted = is_suspended && spec.completions == Some(0);
    let is_news = start_changed || is_finished(status) != is_finished(before);
    if is_news && start.is_none() && is_finished(status) && !may_end_unstarted {
        errors.required(start_path, "startTime is required for finished job");
    }
    let suspended = |status: &JobStatus, value: &str| {
        status.conditions.iter().flatten().any(|one| one.type_ == "Suspended" && one.status == value)
    };
    let is_resumed = suspended(before, "True") && suspended(status, "False");
    if start_changed && before.start_time.is_some() && !is_suspended && !is_resumed {
        errors.invalid(start_path, shown(start), "field is immutable for unsuspended job once set");
    }
}

fn numbers(errors: &mut Errors, path: &Path<'_>, spec: &JobSpec, status: &JobStatus, before: &JobStatus) {
    let ends = is_finished(status) && !is_finished(before);
    let of = |count: Option<i32>| count.unwrap_or(0);
    let (active, ready) = (of(status.active), of(status.ready));
    for (field, now, then) in
        [("active", status.active, before.active), ("terminating", status.terminating, before.terminating)]
    {
        if is_finished(status) && of(now) > 0 && (ends || now != then) {
            errors.invalid(&path.child(field), of(now), &format!("{field}>0 is invalid for finished job"));
        }
    }
    let pods = &status.uncounted_terminated_pods;
    let is_open =
        pods.as_ref().is_some_and(|pods| pods.succeeded.iter().chain(&pods.failed).any(|all| !all.is_empty()));
    if is_finished(status) && is_open && (ends || *pods != before.uncounted_terminated_pods) {
        errors.invalid(&path.child("uncountedTerminatedPods"), shown(pods), "must be empty for finished job");
    }
    if ready > active && (status.ready, status.active) != (before.ready, before.active) {
        errors.invalid(&path.child("ready"), ready, "cannot set more ready pods than active");
    }
    if of(status.failed) < of(before.failed) {
        errors.invalid(&path.child("failed"), of(status.failed), "cannot decrease the failed counter");
    }
    // Such a Job may be scaled down.
    let is_elastic = is_indexed(spec) && spec.completions == spec.parallelism;
    if of(status.succeeded) < of(before.succeeded) && !is_elastic {
        errors.invalid(&path.child("succeeded"), of(status.succeeded), "cannot decrease the succeeded counter");
    }
}

fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

fn indexes(errors: &mut Errors, path: &Path<'_>, spec: &JobSpec, status: &JobStatus, before: &JobStatus) {
    let completed = status.completed_indexes.as_deref().unwrap_or_default();
    let failed = status.failed_indexes.as_deref();
    let is_new = status.completed_indexes != before.completed_indexes;
    let (completed_path, failed_path) = (&path.child("completedIndexes"), &path.child("failedIndexes"));
    if is_new && !completed.is_empty() && !is_indexed(spec) {
        let detail = "cannot set non-empty completedIndexes when non-indexed completion mode";
        errors.invalid(completed_path, completed, detail);
    }
    let failures_changed = status.failed_indexes != before.failed_indexes;
    if let Some(failed) = failed.filter(|_| failures_changed && spec.backoff_limit_per_index.is_none()) {
        errors.invalid(failed_path, failed, "cannot set non-null failedIndexes when backoffLimitPerIndex is null");
    }
    let Some(completions) = spec.completions else { return };
    let failed = failed.unwrap_or_default();
    let lists = [
        ("completedIndexes", completed, is_new),
        ("failedIndexes", failed, failures_changed && spec.backoff_limit_per_index.is_some()),
    ];
    for (field, text, _) in lists.into_iter().filter(|(_, _, is_new)| *is_new) {
        if let Err(error) = count(text, completions) {
            errors.invalid(&path.child(field), text, &format!("error parsing {field}: {error}"));
        }
    }
    if let Some(index) = common(completed, failed, completions).filter(|_| is_new || failures_changed) {
        let detail = format!("failedIndexes and completedIndexes overlap at index: {index}");
        errors.invalid(failed_path, failed, &detail);
    }
}

/// The first index in both lists. Parse errors are reported elsewhere.
fn common(completed: &str, failed: &str, completions: i32) -> Option<i64> {
    let ranges = |text: &str| -> Vec<(i64, i64)> {
        text.split(',').filter_map(|part| interval(part, completions).ok()).collect()
    };
    let (completed, failed) = (ranges(completed), ranges(failed));
    let (mut completed, mut failed) = (completed.iter().peekable(), failed.iter().peekable());
    while let (Some(one), Some(other)) = (completed.peek(), failed.peek()) {
        if one.0 <= other.1 && other.0 <= one.1 {
            return Some(one.0.max(other.0));
        }
        if one.0 <= other.0 {
            completed.next();
        } else {
            failed.next();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The errors of a status update. `spec` is merged into a Job with `managedBy`.
    fn status_errors(spec: &Value, before: &Value, after: &Value) -> String {
        let job = |status: &Value| -> Job {
            let mut spec = spec.clone();
            spec["template"] = json!({});
            serde_json::from_value(json!({"metadata": {}, "spec": spec, "status": status})).unwrap()
        };
        let mut errors = Errors::default();
        check(&mut errors, &job(after), &job(before));
        errors.as_slice().iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    }

    fn conditions(kinds: &[&str]) -> Value {
        let one = |kind: &&str| json!({"type": kind, "status": "True"});
        json!({"conditions": kinds.iter().map(one).collect::<Vec<_>>()})
    }

    #[test]
    fn terminal_conditions_follow_interim_and_are_final() {
        let cases: [(&[&str], &[&str], &str); 10] = [
            (&[], &["SuccessCriteriaMet"], ""),
            (&["SuccessCriteriaMet"], &["SuccessCriteriaMet", "Complete"], ""),
            (&[], &["FailureTarget", "Failed"], ""),
            (&["Complete"], &["Complete"], ""),
            (&[], &["Failed"], "Failed=True condition without the FailureTarget=true"),
            (&[], &["Complete"], "Complete=True condition without the SuccessCriteriaMet=true"),
            (&[], &["SuccessCriteriaMet", "FailureTarget"], "SuccessCriteriaMet=True and FailureTarget=true"),
            (&["FailureTarget"], &[], "cannot disable the terminal FailureTarget=True condition"),
            (&["SuccessCriteriaMet"], &[], "cannot disable the SuccessCriteriaMet=True condition"),
            (&["Complete"], &["Complete", "SuccessCriteriaMet"], "already has Complete=true conditions"),
        ];
        for (before, after, why) in cases {
            let told = status_errors(&json!({}), &conditions(before), &conditions(after));
            assert!(told.contains(why) && told.is_empty() == why.is_empty(), "{before:?} {after:?}: {told}");
        }
    }

    #[test]
    fn validates_counts_of_externally_managed_jobs() {
        let spec = json!({"managedBy": "example.com/far", "completionMode": "Indexed", "completions": 5, "parallelism": 2,
                          "backoffLimitPerIndex": 1});
        let (early, late) = ("2026-01-02T03:04:05Z", "2026-01-02T03:04:06Z");
        for (before, after, why) in [
            (json!({}), json!({"startTime": early, "active": 2, "ready": 1}), ""),
            (json!({}), json!({"active": 1, "ready": 2}), "status.ready: Invalid value: 2: cannot set more ready"),
            (json!({"failed": 2}), json!({"failed": 1}), "status.failed: Invalid value: 1: cannot decrease"),
            (json!({"succeeded": 2}), json!({}), "status.succeeded: Invalid value: 0: cannot decrease"),
            (json!({"startTime": early}), json!({"startTime": late}), "immutable for unsuspended job once set"),
            (json!({}), json!({"completionTime": late}), "when there is no Complete=True condition"),
            (json!({}), json!({"completedIndexes": "3,1"}), "error parsing completedIndexes: non-increasing order"),
            (json!({"completedIndexes": "9"}), json!({"completedIndexes": "9", "active": 1}), ""),
            (json!({}), json!({"completedIndexes": "0,2-4", "failedIndexes": "1,3"}), "overlap at index: 3"),
            (json!({}), json!({"completedIndexes": "0,2-4", "failedIndexes": "1"}), ""),
            (
                json!({}),
                json!({"uncountedTerminatedPods": {"succeeded": ["a", ""], "failed": ["a"]}}),
                "succeeded[1]: Invalid value: \"\": must not be empty; status.uncountedTerminatedPods.failed[0]: Duplicate value: \"a\"",
            ),
        ] {
            let told = status_errors(&spec, &before, &after);
            assert!(told.contains(why) && told.is_empty() == why.is_empty(), "{before} {after}: {told}");
        }
    }

    #[test]
    fn finished_job_has_start_time_and_no_active_pods() {
        let spec = json!({"managedBy": "example.com/far"});
        let mut after = conditions(&["SuccessCriteriaMet", "Complete"]);
        after["active"] = json!(1);
        let told_of = |after: &Value| status_errors(&spec, &json!({}), after);
        assert_eq!(
            told_of(&after),
            "status.completionTime: Required value: completionTime is required for Complete jobs; \
             status.startTime: Required value: startTime is required for finished job; \
             status.active: Invalid value: 1: active>0 is invalid for finished job"
        );
        after["active"] = json!(0);
        (after["startTime"], after["completionTime"]) = (json!("2026-01-02T03:04:05Z"), json!("2026-01-02T03:04:05Z"));
        assert_eq!(told_of(&after), "");
        let none = json!({"managedBy": "example.com/far", "suspend": true, "completions": 0});
        after["startTime"] = Value::Null;
        assert_eq!(status_errors(&none, &json!({}), &after), "");
    }
}
