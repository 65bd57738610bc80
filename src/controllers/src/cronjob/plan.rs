//! Computes the Jobs to create and delete and the new status for one CronJob. No I/O: the time and time zone are
//! parameters.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use client::EventType;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use objects::cron::Schedule;

use crate::conditions;
use crate::controller_ref::controller_reference;

const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// More consecutive missed starts than this cause a warning event.
const MANY_MISSED: i64 = 100;
/// A last start that is less far in the future comes from another server's clock.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(1);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct PlannedEvent(pub(super) EventType, pub(super) &'static str, pub(super) String);

fn normal(reason: &'static str, message: impl Into<String>) -> PlannedEvent {
    PlannedEvent(EventType::Normal, reason, message.into())
}

fn warning(reason: &'static str, message: impl Into<String>) -> PlannedEvent {
    PlannedEvent(EventType::Warning, reason, message.into())
}

#[derive(Debug, Default)]
pub(super) struct CronJobPlan {
    pub(super) status: CronJobStatus,
    pub(super) events: Vec<PlannedEvent>,
    /// Jobs to delete before anything is created.
    pub(super) delete: Vec<Arc<Job>>,
    /// A job to create, and when it was due.
    pub(super) create: Option<(Job, Timestamp)>,
    pub(super) next: Option<Duration>,
}

pub(super) fn name(job: &Job) -> &str {
    job.metadata.name.as_deref().unwrap_or_default()
}

/// `Complete` or `Failed`, for a job that has ended.
fn ended(job: &Job) -> Option<&'static str> {
    let all = job.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    ["Complete", "Failed"].into_iter().find(|type_| conditions::is_true(all, type_))
}

pub(super) fn reference(job: &Job) -> ObjectReference {
    ObjectReference {
        api_version: Some("batch/v1".into()),
        kind: Some("Job".into()),
        name: job.metadata.name.clone(),
        namespace: job.metadata.namespace.clone(),
        uid: job.metadata.uid.clone(),
        resource_version: job.metadata.resource_version.clone(),
        field_path: None,
    }
}

/// `jobs` are the CronJob's Jobs. `zone` is an error if the time zone is unknown. `edited` is when the schedule
/// changed; earlier times are ignored.
pub(super) fn plan(
    cron: &CronJob,
    jobs: &[Arc<Job>],
    zone: Result<&TimeZone, String>,
    edited: Option<Timestamp>,
    now: Timestamp,
) -> CronJobPlan {
    let mut plan = CronJobPlan { status: cron.status.clone().unwrap_or_default(), ..CronJobPlan::default() };
    sync_active_jobs(jobs, &mut plan);
    if cron.metadata.deletion_timestamp.is_some() {
        return plan;
    }
    let spec = &cron.spec;
    prune_history(spec, jobs, &mut plan);
    let zone = match zone {
        Ok(zone) => zone,
        Err(error) => {
            plan.events.push(warning("UnknownTimeZone", error));
            return plan;
        }
    };
    if spec.suspend == Some(true) {
        return plan;
    }
    match Schedule::parse(bare(&spec.schedule)) {
        Ok(schedule) => start(cron, (&schedule, zone), jobs, (edited, now), &mut plan),
        Err(error) => {
            let message = format!("unparseable schedule: \"{}\" : {error}", spec.schedule);
            plan.events.push(warning("UnparseableSchedule", message));
        }
    }
    plan
}

/// The schedule without a leading `TZ=…`, and the zone it names.
fn prefixed_zone(schedule: &str) -> Option<(&str, &str)> {
    let rest = schedule.strip_prefix("CRON_TZ=").or_else(|| schedule.strip_prefix("TZ="))?;
    rest.split_once(' ').map(|(zone, rest)| (zone, rest.trim()))
}

/// The time zone that the CronJob names, if any.
pub(super) fn zone_name(spec: &CronJobSpec) -> Option<&str> {
    spec.time_zone.as_deref().or_else(|| prefixed_zone(&spec.schedule).map(|(zone, _)| zone))
}

fn bare(schedule: &str) -> &str {
    prefixed_zone(schedule).map_or(schedule, |(_, rest)| rest)
}

/// Updates `status.active` to match the existing Jobs.
fn sync_active_jobs(jobs: &[Arc<Job>], plan: &mut CronJobPlan) {
    let mut active = plan.status.active.take().unwrap_or_default();
    let listed: HashSet<Option<&str>> = active.iter().map(|reference| reference.uid.as_deref()).collect();
    for job in jobs {
        match (listed.contains(&job.metadata.uid.as_deref()), ended(job)) {
            (true, Some(condition)) => {
                let message = format!("Saw completed job: {}, condition: {condition}", name(job));
                plan.events.push(normal("SawCompletedJob", message));
            }
            (false, None) => {
                let message = format!("Saw a job that the controller did not create or forgot: {}", name(job));
                plan.events.push(warning("UnexpectedJob", message));
            }
            _ => {}
        }
        let completed = job.status.as_ref().and_then(|s| s.completion_time.as_ref());
        if ended(job) == Some("Complete")
            && completed.is_some_and(|at| plan.status.last_successful_time.as_ref().is_none_or(|last| last.0 < at.0))
        {
            plan.status.last_successful_time = completed.cloned();
        }
    }
    let running: HashMap<Option<&str>, bool> =
        jobs.iter().map(|job| (job.metadata.uid.as_deref(), ended(job).is_none())).collect();
    active.retain(|reference| {
        running.get(&reference.uid.as_deref()).copied().unwrap_or_else(|| {
            let name = reference.name.as_deref().unwrap_or_default();
            plan.events.push(normal("MissingJob", format!("Active job went missing: {name}")));
            false
        })
    });
    plan.status.active = Some(active).filter(|active| !active.is_empty());
}

/// Deletes the oldest finished Jobs that exceed the history limits.
fn prune_history(spec: &CronJobSpec, jobs: &[Arc<Job>], plan: &mut CronJobPlan) {
    let limits = [
        ("Complete", spec.successful_jobs_history_limit.unwrap_or(3)),
        ("Failed", spec.failed_jobs_history_limit.unwrap_or(1)),
    ];
    for (condition, limit) in limits {
        let mut old: Vec<_> = jobs.iter().filter(|job| ended(job) == Some(condition)).cloned().collect();
        old.sort_by_key(|job| {
            (job.status.as_ref().and_then(|s| s.start_time.as_ref()).map(|t| t.0), name(job).to_owned())
        });
        let surplus = old.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
        old.retain(|job| job.metadata.deletion_timestamp.is_none());
        plan.delete.extend(old.into_iter().take(surplus));
    }
}

/// The most recent scheduled time up to `now`, and the next one.
struct Due {
    at: Option<Timestamp>,
    next: Option<Timestamp>,
    missed: i64,
}

/// Upstream's message for a schedule that never fires, such as February 31.
const NEVER: &str = "time difference between two schedules is less than 1 second";

/// Finds the last scheduled time up to `now`, without stepping through all that were missed.
fn due(schedule: &Schedule, zone: &TimeZone, earliest: Timestamp, now: Timestamp) -> Result<Due, &'static str> {
    let first = schedule.next(earliest, zone).ok_or(NEVER)?;
    if first > now {
        return Ok(Due { at: None, next: Some(first), missed: 0 });
    }
    let Some(second) = schedule.next(first, zone).filter(|second| *second <= now) else {
        return Ok(Due { at: Some(first), next: schedule.next(first, zone), missed: 0 });
    };
    let between = second.duration_since(first).as_secs();
    if between < 1 {
        return Err(NEVER);
    }
    let missed = now.duration_since(first).as_secs() / between + 1;
    let (at, next) = match schedule {
        Schedule::Every(_) => {
            let latest = first + SignedDuration::from_secs((missed - 1) * between);
            (latest, schedule.next(latest, zone))
        }
        Schedule::At(_) => last_before(schedule, zone, first, now),
    };
    Ok(Due { at: Some(at), next, missed })
}

/// The last scheduled time up to `now` and the next one, found by binary search from `first`, which is due.
fn last_before(
    schedule: &Schedule,
    zone: &TimeZone,
    first: Timestamp,
    now: Timestamp,
) -> (Timestamp, Option<Timestamp>) {
    let (mut latest, mut end) = (first, now);
    // Scheduled times are whole minutes.
    while end.duration_since(latest) >= SignedDuration::from_mins(1) {
        let middle = latest + end.duration_since(latest) / 2;
        match schedule.next(middle, zone).filter(|time| *time <= now) {
            Some(time) => latest = time,
            None => end = middle,
        }
    }
    (latest, schedule.next(latest, zone))
}

/// Whether the run at `at` has already happened, at the same date and time in UTC. Earlier releases used UTC instead of
/// the host's time zone. West of UTC, the last run of each CronJob would therefore look missed after an upgrade.
fn already_ran_in_utc(cron: &CronJob, schedule: &Schedule, zone: &TimeZone, at: Timestamp) -> bool {
    let Some(last) = cron.status.as_ref().and_then(|status| status.last_schedule_time.as_ref()) else { return false };
    let Ok(just_before) = last.0.checked_sub(SignedDuration::from_secs(1)) else { return false };

    zone_name(&cron.spec).is_none()
        && matches!(schedule, Schedule::At(_))
        && zone.to_datetime(at) == TimeZone::UTC.to_datetime(last.0)
        && schedule.next(just_before, zone) != Some(last.0)
}

fn start(
    cron: &CronJob,
    (schedule, zone): (&Schedule, &TimeZone),
    jobs: &[Arc<Job>],
    (edited, now): (Option<Timestamp>, Timestamp),
    plan: &mut CronJobPlan,
) {
    let spec = &cron.spec;
    let last = plan.status.last_schedule_time.as_ref().or(cron.metadata.creation_timestamp.as_ref());
    let deadline = spec.starting_deadline_seconds.map(SignedDuration::from_secs);
    let mut earliest = last.map_or(now, |t| t.0).max(edited.unwrap_or(Timestamp::MIN));
    // The clock was set back. If it is obviously wrong, as after a boot in 1970, wait until it is corrected.
    if earliest.duration_since(now) > MAX_CLOCK_SKEW && now >= client::clock::EARLIEST_PLAUSIBLE_TIME {
        earliest = now - SignedDuration::from_mins(1);
    }
    if let Some(limit) = deadline.and_then(|deadline| now.checked_sub(deadline).ok()) {
        earliest = earliest.max(limit);
    }
    let due = match due(schedule, zone, earliest, now) {
        Ok(due) => due,
        Err(error) => {
            let message = format!("invalid schedule: {} : {error}", spec.schedule);
            plan.events.push(warning("InvalidSchedule", message));
            return;
        }
    };
    plan.next = due.next.and_then(|next| Duration::try_from(next.duration_since(now)).ok());
    let Some(at) = due.at else { return };
    if edited.is_none() && already_ran_in_utc(cron, schedule, zone, at) {
        return;
    }
    if due.missed > MANY_MISSED {
        let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
        plan.events.push(warning("TooManyMissedTimes", message));
    }
    if deadline.is_some_and(|deadline| at.checked_add(deadline).is_ok_and(|limit| limit < now)) {
        let when = at.strftime("%a, %d %b %Y %H:%M:%S +0000");
        plan.events.push(warning("MissSchedule", format!("Missed scheduled time to start a job: {when}")));
        return;
    }
    if plan.status.last_schedule_time.as_ref().is_some_and(|last| last.0 == at) {
        return;
    }
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if plan.status.active.is_some() => {
            let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
            plan.events.push(normal("JobAlreadyActive", message));
            return;
        }
        Some("Replace") => {
            // Manually created Jobs keep running.
            let own = plan.status.active.take().unwrap_or_default();
            let own: HashSet<Option<&str>> = own.iter().map(|reference| reference.uid.as_deref()).collect();
            plan.delete.extend(jobs.iter().filter(|job| own.contains(&job.metadata.uid.as_deref())).cloned());
        }
        _ => {}
    }
    plan.create = Some((job(cron, at, zone), at));
}

/// The Job for one scheduled time. Its name encodes the time, which prevents duplicates.
fn job(cron: &CronJob, at: Timestamp, zone: &TimeZone) -> Job {
    let spec = &cron.spec;
    let meta = spec.job_template.metadata.clone().unwrap_or_default();
    let mut annotations = meta.annotations.unwrap_or_default();
    let when = at.to_zoned(zone.clone());
    let is_shifted = spec.time_zone.is_some() && when.offset().seconds() != 0;
    let when = if is_shifted { when.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string() } else { at.to_string() };
    annotations.insert(SCHEDULED_AT.to_owned(), when);
    let name = cron.metadata.name.as_deref().unwrap_or_default();
    Job {
        metadata: ObjectMeta {
            name: Some(format!("{name}-{}", at.as_second().div_euclid(60))),
            namespace: cron.metadata.namespace.clone(),
            labels: meta.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![controller_reference(cron)]),
            ..ObjectMeta::default()
        },
        spec: spec.job_template.spec.clone(),
        status: None,
    }
}

/// Notes in the status that `job` was started for `at`.
pub(super) fn started(status: &mut CronJobStatus, job: &Job, at: Timestamp) {
    let active = status.active.get_or_insert_default();
    if !active.iter().any(|reference| reference.uid == job.metadata.uid) {
        active.push(reference(job));
    }
    status.last_schedule_time = Some(Time(at));
}

/// Tests of CronJob scheduling, concurrency policy and history limits.
#[cfg(test)]
mod tests {
    use k8s_openapi::api::batch::v1::{JobCondition, JobStatus};

    use super::*;

    fn when(text: &str) -> Timestamp {
        format!("2026-01-01T{text}Z").parse().unwrap()
    }

    /// Every ten minutes, created at midnight, changed by `change`.
    fn cron(change: impl FnOnce(&mut CronJobSpec)) -> CronJob {
        let mut spec = CronJobSpec { schedule: "*/10 * * * *".into(), ..CronJobSpec::default() };
        change(&mut spec);
        CronJob {
            metadata: ObjectMeta {
                name: Some("tick".into()),
                namespace: Some("ns".into()),
                creation_timestamp: Some(Time(when("00:00:00"))),
                ..ObjectMeta::default()
            },
            spec,
            status: None,
        }
    }

    /// A job started at `second`, with a condition that is true if it has ended.
    fn job(name: &str, condition: Option<&str>, second: i64) -> Arc<Job> {
        let true_ =
            |type_: &str| JobCondition { type_: type_.into(), status: "True".into(), ..JobCondition::default() };
        Arc::new(Job {
            metadata: ObjectMeta { name: Some(name.into()), uid: Some(format!("uid-{name}")), ..ObjectMeta::default() },
            status: Some(JobStatus {
                conditions: condition.map(|type_| vec![true_(type_)]),
                start_time: Some(Time(Timestamp::from_second(second).unwrap())),
                ..JobStatus::default()
            }),
            ..Job::default()
        })
    }

    fn run(cron: &CronJob, jobs: &[Arc<Job>], now: &str) -> CronJobPlan {
        plan(cron, jobs, Ok(&TimeZone::UTC), None, when(now))
    }

    fn created(plan: &CronJobPlan) -> Option<Timestamp> {
        plan.create.as_ref().map(|(_, at)| *at)
    }

    fn reasons(plan: &CronJobPlan) -> Vec<&str> {
        plan.events.iter().map(|note| note.1).collect()
    }

    fn deleted(plan: &CronJobPlan) -> Vec<&str> {
        plan.delete.iter().map(|job| name(job)).collect()
    }

    #[test]
    fn the_schedule_continues_after_the_clock_was_set_back() {
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        let status = CronJobStatus { last_schedule_time: Some(Time(at("2090-01-01T00:00:00Z"))), ..Default::default() };
        let cron = CronJob { status: Some(status), ..cron(|_| ()) };
        let started = |now| created(&plan(&cron, &[], Ok(&TimeZone::UTC), None, at(now)));
        assert_eq!(started("2027-01-01T00:10:02Z"), Some(at("2027-01-01T00:10:00Z")));
        assert_eq!(["2027-01-01T00:15:00Z", "1970-01-01T00:10:02Z"].map(started), [None; 2]);
    }

    #[test]
    fn creates_one_job_for_most_recent_time() {
        let mut cron = cron(|_| ());
        let early = run(&cron, &[], "00:09:30");
        assert_eq!((created(&early), early.next), (None, Some(Duration::from_secs(30))));
        let late = run(&cron, &[], "00:25:00");
        assert_eq!((created(&late), late.next), (Some(when("00:20:00")), Some(Duration::from_secs(300))));
        let (made, at) = late.create.unwrap();
        assert_eq!(name(&made), format!("tick-{}", at.as_second() / 60));
        assert_eq!(made.metadata.annotations.unwrap()[SCHEDULED_AT], "2026-01-01T00:20:00Z");
        started(cron.status.get_or_insert_default(), &job("made", None, 0), at);
        let again = run(&cron, &[job("made", None, 0)], "00:29:00");
        assert_eq!((created(&again), again.next), (None, Some(Duration::from_secs(60))));
        assert!(again.events.is_empty());
    }

    #[test]
    fn changed_schedule_ignores_earlier_times() {
        let (cron, edited) = (cron(|_| ()), Some(when("00:25:00")));
        let at = |now: &str| plan(&cron, &[], Ok(&TimeZone::UTC), edited, when(now));
        assert_eq!((created(&at("00:26:00")), at("00:26:00").next), (None, Some(Duration::from_secs(240))));
        assert_eq!(created(&at("00:30:00")), Some(when("00:30:00")));
    }

    #[test]
    fn change_from_utc_to_the_host_time_zone_neither_repeats_nor_skips_a_run() {
        let in_2027 = |text: &str| format!("2027-{text}:00Z").parse::<Timestamp>().unwrap();

        for (schedule, offset, now, expected) in [
            ("0 3 1 * *", -5, "01-01T08:00", None),
            ("0 3 1 * *", -5, "01-15T12:00", None),
            ("0 3 1 * *", -5, "02-01T08:00", Some("02-01T08:00")),
            ("0 3 * * *", 9, "01-01T12:00", None),
            ("0 3 * * *", 9, "01-01T20:00", Some("01-01T18:00")),
            ("0 3,22 * * *", -5, "01-01T08:00", Some("01-01T08:00")),
            ("@every 5h", -5, "01-01T08:00", Some("01-01T08:00")),
        ] {
            let mut cron = cron(|spec| spec.schedule = schedule.into());
            cron.status.get_or_insert_default().last_schedule_time = Some(Time(in_2027("01-01T03:00")));
            let zone = TimeZone::fixed(jiff::tz::offset(offset));

            let plan = plan(&cron, &[], Ok(&zone), None, in_2027(now));
            assert_eq!(created(&plan), expected.map(in_2027), "{schedule} at {now}");
            assert!(plan.next.is_some());
        }
    }

    #[test]
    fn scheduled_timestamp_uses_time_zone() {
        let cron = cron(|spec| spec.time_zone = Some("Europe/Paris".into()));
        let cases = [
            (TimeZone::UTC, "2026-01-01T00:20:00Z"),
            (TimeZone::fixed(jiff::tz::offset(1)), "2026-01-01T01:20:00+01:00"),
        ];
        for (zone, expected) in cases {
            let (made, _) = plan(&cron, &[], Ok(&zone), None, when("00:25:00")).create.unwrap();
            assert_eq!(made.metadata.annotations.unwrap()[SCHEDULED_AT], expected);
        }
    }

    #[test]
    fn warns_on_many_missed_starts_and_runs_only_last() {
        let plan = run(&cron(|_| ()), &[], "23:59:00");
        assert_eq!(created(&plan), Some(when("23:50:00")));
        assert_eq!(reasons(&plan), ["TooManyMissedTimes"]);
        let limited = run(&cron(|spec| spec.starting_deadline_seconds = Some(900)), &[], "23:59:00");
        assert_eq!(created(&limited), Some(when("23:50:00")));
        assert!(limited.events.is_empty());
        let strict = run(&cron(|spec| spec.starting_deadline_seconds = Some(60)), &[], "23:59:00");
        assert_eq!(created(&strict), None);
    }

    #[test]
    fn uneven_schedules_find_their_last_time_too() {
        let mut uneven = cron(|spec| spec.schedule = "0,1 0,12 * * *".into());
        uneven.metadata.creation_timestamp = Some(Time("2025-12-01T00:30:00Z".parse().unwrap()));
        assert_eq!(created(&run(&uneven, &[], "11:00:00")), Some(when("00:01:00")));
        // The last Monday was the 29th of December.
        uneven.spec.schedule = "0,1 0 * * 1".into();
        assert_eq!(created(&run(&uneven, &[], "11:00:00")), Some("2025-12-29T00:01:00Z".parse().unwrap()));
        // Half a million minutes were missed, the last of them a year ago less a day.
        uneven.metadata.creation_timestamp = Some(Time("2015-12-01T00:30:00Z".parse().unwrap()));
        uneven.spec.schedule = "* * 2 1 *".into();
        assert_eq!(created(&run(&uneven, &[], "11:00:00")), Some("2025-01-02T23:59:00Z".parse().unwrap()));
        uneven.spec.schedule = "0 0 30 2 *".into();
        let never = run(&uneven, &[], "11:00:00");
        assert_eq!((created(&never), reasons(&never)), (None, vec!["InvalidSchedule"]));
        uneven.spec.schedule = "@every 7s".into();
        let every = created(&run(&uneven, &[], "11:00:00")).unwrap();
        assert!(when("10:59:53") < every && every <= when("11:00:00"));
    }

    #[test]
    fn applies_concurrency_policy() {
        let running = [job("running", None, 0)];
        let status = || {
            let mut status = CronJobStatus::default();
            started(&mut status, &running[0], when("00:00:00"));
            Some(status)
        };
        let mut forbid = cron(|spec| spec.concurrency_policy = Some("Forbid".into()));
        forbid.status = status();
        let plan = run(&forbid, &running, "00:10:00");
        assert_eq!((created(&plan), reasons(&plan)), (None, vec!["JobAlreadyActive"]));
        let mut replace = cron(|spec| spec.concurrency_policy = Some("Replace".into()));
        replace.status = status();
        let jobs = [Arc::clone(&running[0]), job("by-hand", None, 0)];
        let plan = run(&replace, &jobs, "00:10:00");
        assert_eq!((created(&plan), deleted(&plan)), (Some(when("00:10:00")), vec!["running"]));
        assert_eq!(plan.status.active, None);
    }

    #[test]
    fn finished_jobs_leave_active_list_and_are_pruned() {
        let jobs: Vec<_> = (1..=5).map(|n| job(&format!("done-{n}"), Some("Complete"), n)).collect();
        let mut cron = cron(|spec| spec.suspend = Some(true));
        started(cron.status.get_or_insert_default(), &jobs[4], when("00:00:00"));
        started(cron.status.get_or_insert_default(), &job("vanished", None, 0), when("00:00:00"));
        let plan = run(&cron, &jobs, "12:00:00");
        assert_eq!(deleted(&plan), ["done-1", "done-2"]);
        assert_eq!(reasons(&plan), ["SawCompletedJob", "MissingJob"]);
        assert_eq!((plan.status.active.as_ref(), created(&plan)), (None, None));
    }

    #[test]
    fn invalid_schedule_records_event_and_starts_nothing() {
        let plan = run(&cron(|spec| spec.schedule = "often".into()), &[], "12:00:00");
        assert_eq!((created(&plan), reasons(&plan)), (None, vec!["UnparseableSchedule"]));
        let lost = super::plan(&cron(|_| ()), &[], Err("unknown".into()), None, when("12:00:00"));
        assert_eq!((created(&lost), reasons(&lost)), (None, vec!["UnknownTimeZone"]));
        assert_eq!(prefixed_zone("TZ=Asia/Tokyo 0 9 * * *"), Some(("Asia/Tokyo", "0 9 * * *")));
    }
}
