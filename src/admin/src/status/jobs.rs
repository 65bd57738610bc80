//! Reports Jobs that have failed recently or that wait to retry after an OOM kill, with the cause from their pods.

use super::events::{items, text};
use super::pods::{failed_container, is_oom_killed};
use super::report::{Check, Finding};
use super::workloads::condition;
use crate::requests::Requests;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

/// Users keep failed Jobs, which must not make the cluster look unhealthy permanently.
const REPORTED_FOR: SignedDuration = SignedDuration::from_hours(24);

pub(super) async fn check(api: &Requests, pods: &[Pod]) -> Check {
    let jobs = api.get::<Value>("/apis/batch/v1/jobs").await;

    Check::of("jobs", jobs.map(|jobs| findings(&jobs, pods)))
}

fn findings(jobs: &Value, pods: &[Pod]) -> Vec<Finding> {
    let troubled = items(jobs).filter(|job| condition(job, "Failed").is_some_and(is_recent) || awaits_retry(job));

    troubled.filter(|job| !is_superseded(job, jobs)).filter_map(|job| finding(job, pods)).collect()
}

fn is_recent(condition: &Value) -> bool {
    let time = text(&condition["lastTransitionTime"]).parse::<Timestamp>().ok();

    time.is_none_or(|time| Timestamp::now().duration_since(time) < REPORTED_FOR)
}

fn awaits_retry(job: &Value) -> bool {
    let count = |field: &str| job["status"][field].as_i64().unwrap_or(0);

    count("failed") > 0 && count("active") == 0 && job["spec"]["suspend"] != true && !has_finished(job)
}

fn has_finished(job: &Value) -> bool {
    condition(job, "Complete").is_some() || condition(job, "Failed").is_some()
}

/// A CronJob keeps failed Jobs as its history. Only its last finished run counts.
fn is_superseded(job: &Value, jobs: &Value) -> bool {
    let Some(owner) = cron_job(job) else { return false };
    let created = text(&job["metadata"]["creationTimestamp"]);

    let mut runs = items(jobs).filter(|other| cron_job(other) == Some(owner));
    runs.any(|other| has_finished(other) && text(&other["metadata"]["creationTimestamp"]) > created)
}

/// The UID of the CronJob that owns the Job.
fn cron_job(job: &Value) -> Option<&str> {
    let owners = job["metadata"]["ownerReferences"].as_array()?;
    let owner = owners.iter().find(|owner| owner["kind"] == "CronJob")?;

    owner["uid"].as_str()
}

fn finding(job: &Value, pods: &[Pod]) -> Option<Finding> {
    let namespace = text(&job["metadata"]["namespace"]);
    let name = text(&job["metadata"]["name"]);
    let failed = pods.iter().filter(|pod| is_owned_by(pod, job) && failed_container(pod).is_some());
    let pod = failed.max_by_key(|pod| pod.metadata.creation_timestamp.as_ref().map(|time| time.0));

    let mut what = match condition(job, "Failed") {
        Some(failure) => format!("job {namespace}/{name} has failed: {}", text(&failure["message"])),
        None if pod.is_some_and(is_oom_killed) => format!("job {namespace}/{name} is waiting to retry"),
        None => return None,
    };

    let Some(pod) = pod else {
        return Some(Finding::new(what, format!("rk kubectl -n {namespace} describe job {name}")));
    };
    let container = failed_container(pod)?;
    what.push_str(&format!("; {}", container.what));

    Some(Finding::new(what, container.next))
}

fn is_owned_by(pod: &Pod, job: &Value) -> bool {
    let metadata = &job["metadata"];
    let mut owners = pod.metadata.owner_references.iter().flatten();

    pod.metadata.namespace.as_deref() == metadata["namespace"].as_str()
        && owners.any(|owner| owner.uid == text(&metadata["uid"]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn job(condition: &str, created: &str) -> Value {
        let metadata = json!({"namespace": "n", "name": "train", "uid": "u", "creationTimestamp": created,
            "ownerReferences": [{"kind": "CronJob", "uid": "nightly"}]});
        let conditions = json!([{"type": condition, "status": "True", "message": "backoff limit"}]);

        json!({"metadata": metadata, "status": {"failed": 1, "conditions": conditions}})
    }

    #[test]
    fn reports_an_oom_kill_until_the_job_completes() {
        let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "train", "uid": "u"});
        let container = json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0,
            "state": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}}});
        let pod = json!({"metadata": {"namespace": "n", "name": "train-a", "ownerReferences": [owner]},
            "status": {"phase": "Failed", "containerStatuses": [container]}});
        let pods: [Pod; 1] = [serde_json::from_value(pod).unwrap()];
        let reported = |condition: &str| findings(&json!({"items": [job(condition, "1")]}), &pods);

        assert!(reported("Failed")[0].what.contains("has failed: backoff limit; container c was OOMKilled"));
        assert!(reported("")[0].what.contains("is waiting to retry; container c was OOMKilled"));
        assert!(reported("Complete").is_empty());
    }

    #[test]
    fn only_the_last_run_of_a_cron_job_counts() {
        let recovered = json!({"items": [job("Failed", "1"), job("Complete", "2")]});
        assert!(findings(&recovered, &[]).is_empty());

        let failing = json!({"items": [job("Complete", "1"), job("Failed", "2")]});
        assert_eq!(findings(&failing, &[])[0].next, "rk kubectl -n n describe job train");
    }

    #[test]
    fn an_old_failure_is_not_reported() {
        let mut old = job("Failed", "1");
        old["status"]["conditions"][0]["lastTransitionTime"] = json!("2020-01-01T00:00:00Z");

        assert!(findings(&json!({"items": [old]}), &[]).is_empty());
    }
}
