//! The CronJob controller. It creates a Job at each scheduled time, with one timer for the next run. The Job's name
//! encodes the time, so no run starts twice.

mod plan;
mod schedule_changes;
mod time_zone;

use std::sync::Arc;
use std::time::Duration;

use client::retry::{is_already_exists, is_conflict, is_namespace_terminating, optional};
use client::{EventRecorder, EventType, Informer, ObjectKey};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use kube::api::{DeleteParams, PostParams, Preconditions};

use self::schedule_changes::ScheduleChanges;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::{Expectations, RECHECK_DELAY};
use crate::job::accessors::finished;
use crate::runner::{Next, Reconcile};
use crate::{controller_ref, pod_control};

/// Timers use the monotonic clock, but schedules use the wall clock, which can be adjusted in small steps. This
/// bounds the drift.
const MAX_REQUEUE_DELAY: Duration = Duration::from_secs(600);

struct Controller {
    context: Context,
    crons: Informer<CronJob>,
    jobs: Informer<Job>,
    /// Expectations for created and deleted Jobs.
    expectations: Expectations,
    /// Expectations for status updates: a stale status would start a Job again.
    statuses: Expectations,
    edits: ScheduleChanges,
    events: EventRecorder,
    host_zone: TimeZone,
}

pub(crate) fn start(context: &Context) {
    let (crons, jobs) = (context.informers.of::<CronJob>(), context.informers.of::<Job>());
    let queue = context.queue("cronjob");
    context.feed_own(&crons, &queue);
    context.feed(&jobs, &queue, controller_ref::controller_keys::<Job, CronJob>);
    let ready = vec![synced(&crons), synced(&jobs)];
    let events = context.recorder("cronjob-controller");
    let (expectations, statuses, edits) =
        (Expectations::default(), Expectations::default(), ScheduleChanges::default());
    let host_zone = time_zone::of_host(std::env::var("TZ").ok().as_deref());

    context.run(
        queue,
        Controller { context: context.clone(), crons, jobs, expectations, statuses, edits, events, host_zone },
        ready,
    );
}

/// The schedule's time zone. The default is the host's.
fn zone_of(cron: &CronJob, host_zone: &TimeZone) -> Result<TimeZone, String> {
    let Some(name) = plan::zone_name(&cron.spec) else { return Ok(host_zone.clone()) };
    time_zone::find(name).ok_or_else(|| format!("invalid timeZone: \"{name}\": unknown time zone {name}"))
}

impl Controller {
    async fn delete(&self, key: &ObjectKey, cron: &CronJob, job: &Job) -> Result<(), ReconcileError> {
        let preconditions = Preconditions { uid: job.metadata.uid.clone(), resource_version: None };
        let params = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::background() };
        let name = plan::name(job);
        match optional(self.context.api::<Job>(&key.namespace).delete(name, &params).await) {
            Err(error) if !is_conflict(&error) => {
                self.events.event(
                    cron,
                    EventType::Warning,
                    "FailedDelete",
                    format!("Deleted job: {}", pod_control::message(&error)),
                );
                Err(error.into())
            }
            done => {
                self.expectations.expect_deletion(key, job);
                if matches!(done, Ok(Some(_))) {
                    self.events.event(cron, EventType::Normal, "SuccessfulDelete", format!("Deleted job {name}"));
                }
                Ok(())
            }
        }
    }

    /// Creates the job, or finds that an earlier attempt did.
    async fn create(&self, key: &ObjectKey, cron: &CronJob, job: &Job) -> Result<Option<Job>, ReconcileError> {
        let api = self.context.api::<Job>(&key.namespace);
        match api.create(&PostParams::default(), job).await {
            Ok(created) => {
                self.expectations.expect_write(key, &created);
                let message = format!("Created job {}", plan::name(&created));
                self.events.event(cron, EventType::Normal, "SuccessfulCreate", message);
                Ok(Some(created))
            }
            Err(error) if is_already_exists(&error) => {
                let found = api.get(plan::name(job)).await?;
                if controller_ref::is_controlled_by(&found.metadata, cron.metadata.uid.as_deref().unwrap_or_default()) {
                    return Ok(Some(found));
                }
                let message = format!("Error creating job: {}", pod_control::message(&error));
                self.events.event(cron, EventType::Warning, "FailedCreate", message);
                Err(error.into())
            }
            Err(error) if is_namespace_terminating(&error) => Ok(None),
            Err(error) => {
                let message = format!("Error creating job: {}", pod_control::message(&error));
                self.events.event(cron, EventType::Warning, "FailedCreate", message);
                Err(error.into())
            }
        }
    }

    async fn write_status(&self, key: &ObjectKey, cron: &CronJob, status: CronJobStatus) -> Result<(), ReconcileError> {
        if cron.status.clone().unwrap_or_default() == status {
            return Ok(());
        }
        let written = CronJob { status: Some(status), ..cron.clone() };
        let api = self.context.api::<CronJob>(&key.namespace);
        if let Some(stored) = optional(api.replace_status(&key.name, &PostParams::default(), &written).await)? {
            self.statuses.expect_write(key, &stored);
        }
        Ok(())
    }

    async fn apply_plan(&self, key: &ObjectKey, cron: &CronJob, plan: plan::CronJobPlan) -> Result<(), ReconcileError> {
        for plan::PlannedEvent(kind, reason, message) in plan.events {
            self.events.event(cron, kind, reason, message);
        }
        for job in &plan.delete {
            match self.delete(key, cron, job).await {
                // A finished Job blocks nothing and can be deleted later.
                Err(_) if finished(job).is_some() => {}
                other => other?,
            }
        }
        let mut status = plan.status;
        if let Some((job, at)) = plan.create
            && let Some(created) = self.create(key, cron, &job).await?
        {
            plan::started(&mut status, &created, at);
        }
        self.write_status(key, cron, status).await
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(cron) = self.crons.get_key(&key) else {
            self.expectations.forget(&key);
            self.statuses.forget(&key);
            self.edits.forget(&key);
            return Ok(Next::Done);
        };
        let now = Timestamp::now();
        let edited = self.edits.observe(&key, &cron, now);
        if !self.expectations.satisfied(&key, &self.jobs) || !self.statuses.satisfied(&key, &self.crons) {
            return Ok(Next::After(RECHECK_DELAY));
        }
        let uid = cron.metadata.uid.as_deref().unwrap_or_default();
        let mut jobs: Vec<Arc<Job>> = controller_ref::owned(&self.jobs, &key.namespace, uid);
        jobs.retain(|job| controller_ref::is_controlled_by(&job.metadata, uid));
        let zone = zone_of(&cron, &self.host_zone);
        let plan = plan::plan(&cron, &jobs, zone.as_ref().map_err(Clone::clone), edited, now);
        let next = plan.next;
        self.apply_plan(&key, &cron, plan).await?;
        Ok(Next::soonest([next.map(|wait| wait.min(MAX_REQUEUE_DELAY))]))
    }
}

/// The CronJob controller against the fake API server.
#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::batch::v1::{CronJobSpec, JobCondition};
    use k8s_openapi::api::core::v1::Event;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;

    fn started(fake: &FakeApi) -> CancellationToken {
        let stop = CancellationToken::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone()));
        stop
    }

    /// A CronJob whose first scheduled time is long past.
    fn cron(schedule: &str) -> CronJob {
        CronJob {
            metadata: ObjectMeta {
                name: Some("tick".into()),
                namespace: Some("ns".into()),
                creation_timestamp: Some(Time(Timestamp::from_second(1_700_000_000).unwrap())),
                ..ObjectMeta::default()
            },
            spec: CronJobSpec { schedule: schedule.into(), ..CronJobSpec::default() },
            status: None,
        }
    }

    fn status(fake: &FakeApi) -> Option<CronJobStatus> {
        fake.get::<CronJob>("ns", "tick")?.status
    }

    #[tokio::test]
    async fn runs_missed_start_once_and_records_completion() {
        let fake = FakeApi::new();
        let _stop = started(&fake);
        fake.put(&cron("0 0 1 1 *")).unwrap();
        let active = fake.wait_for(|f| status(f)?.active).await.expect("a job is active");
        let mut job = fake.get::<Job>("ns", active[0].name.as_deref().unwrap()).expect("the job exists");
        let done = JobCondition { type_: "Complete".into(), status: "True".into(), ..JobCondition::default() };
        let now = Some(Time(Timestamp::now()));
        job.status = Some(k8s_openapi::api::batch::v1::JobStatus {
            conditions: Some(vec![done]),
            completion_time: now,
            ..Default::default()
        });
        fake.put(&job).unwrap();
        let ended = |s: &CronJobStatus| s.active.is_none() && s.last_successful_time.is_some();
        fake.wait_for(|f| status(f).filter(ended)).await.expect("its end is noted");
        assert_eq!(fake.list::<Job>().len(), 1);
    }

    #[tokio::test]
    async fn failed_history_cleanup_does_not_block_next_job() {
        let fake = FakeApi::new();
        let mut cron = cron("0 0 1 1 *");
        cron.metadata.uid = Some("c".into());
        cron.spec.successful_jobs_history_limit = Some(0);
        fake.put(&cron).unwrap();
        let old = serde_json::json!({
        "metadata": {"name": "old", "namespace": "ns", "ownerReferences":
            [{"apiVersion": "batch/v1", "kind": "CronJob", "name": "tick", "uid": "c", "controller": true}]},
        "spec": {"template": {}}, "status": {"conditions": [{"type": "Complete", "status": "True"}]}});
        fake.put(&serde_json::from_value::<Job>(old).unwrap()).unwrap();
        for _ in 0..1000 {
            fake.fail_once("DELETE", "/jobs/old", Failure::new(403, "Forbidden", "somebody wants to keep it"));
        }
        let _stop = started(&fake);
        fake.wait_for(|f| (f.list::<Job>().len() == 2).then_some(())).await.expect("a new job");
        assert!(fake.writes().iter().any(|write| write.starts_with("DELETE ")));
    }

    #[test]
    fn host_time_zone_is_the_default() {
        let host_zone = time_zone::of_host(Some("Asia/Tokyo"));
        let hour = |cron: &CronJob| zone_of(cron, &host_zone).unwrap().to_datetime(Timestamp::UNIX_EPOCH).hour();

        assert_eq!(hour(&cron("@daily")), 9);
        assert_eq!(hour(&cron("TZ=UTC @daily")), 0);

        let mut explicit = cron("@daily");
        explicit.spec.time_zone = Some("Etc/UTC".into());
        assert_eq!(hour(&explicit), 0);
    }

    #[tokio::test]
    async fn reports_unknown_time_zone() {
        let fake = FakeApi::new();
        let _stop = started(&fake);
        let mut lost = cron("@hourly");
        lost.spec.time_zone = Some("Mars/Olympus".into());
        fake.put(&lost).unwrap();
        let told = |f: &FakeApi| f.list::<Event>().into_iter().find(|e| e.reason.as_deref() == Some("UnknownTimeZone"));
        fake.wait_for(told).await.expect("an event");
        assert!(fake.list::<Job>().is_empty());
    }
}
