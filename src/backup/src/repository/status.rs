//! Reads and writes the status ConfigMap ([`objects::backup_status`]).

use super::API_TIMEOUT;
use crate::snapshot::settings::parse_schedule_flag;
use anyhow::Context;
use client::Api;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::api::{ObjectMeta, PostParams};
use objects::backup_status as keys;
use objects::cron::Schedule;
use std::collections::BTreeMap;

/// The repository of scheduled backups. Only a backup to it moves the due time.
pub(super) const SCHEDULED_REPOSITORY: &str = "scheduledRepository";
/// The server that published the schedule, and withdraws it when its flag is removed.
pub(super) const SCHEDULED_BY: &str = "scheduledBy";
/// When the last scheduled backup failed. Unlike a manual backup, it delays the next attempt.
pub(super) const SCHEDULED_FAILURE_TIME: &str = "scheduledFailureTime";
/// Present if that backup was partial.
pub(super) const SCHEDULED_FAILURE_IS_PARTIAL: &str = "scheduledFailureIsPartial";
/// When the scheduled repository last passed a verification of all its data.
pub(super) const LAST_VERIFY_TIME: &str = "lastVerifyTime";
/// When a scheduled verification failed, and why. A later success removes both.
pub(super) const LAST_VERIFY_FAILURE_TIME: &str = "lastVerifyFailureTime";
const LAST_VERIFY_FAILURE_MESSAGE: &str = "lastVerifyFailureMessage";
/// The keys that apply only to the current scheduled repository.
pub(super) const SCHEDULED_RESULTS: [&str; 5] = [
    SCHEDULED_FAILURE_TIME,
    SCHEDULED_FAILURE_IS_PARTIAL,
    LAST_VERIFY_TIME,
    LAST_VERIFY_FAILURE_TIME,
    LAST_VERIFY_FAILURE_MESSAGE,
];
/// The repositories that backups have used, one on each line. The schedule never creates one of them again.
const KNOWN_REPOSITORIES: &str = "knownRepositories";
const MAX_KNOWN_REPOSITORIES: usize = 20;
const MAX_MESSAGE_CHARS: usize = 1000;

/// The data of the ConfigMap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Status(BTreeMap<String, String>);

impl Status {
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    pub(super) fn time(&self, key: &str) -> Option<Timestamp> {
        self.get(key)?.parse().ok()
    }

    pub(super) fn set(&mut self, key: &str, value: &str) {
        self.0.insert(key.to_owned(), value.to_owned());
    }

    pub(super) fn set_time(&mut self, key: &str, time: Timestamp) {
        self.set(key, &format!("{time:.0}"));
    }

    pub(super) fn remove(&mut self, keys: &[&str]) {
        self.0.retain(|key, _| !keys.contains(&key.as_str()));
    }

    /// The published schedule.
    pub(super) fn schedule(&self) -> Option<Schedule> {
        parse_schedule_flag(keys::SCHEDULE, self.get(keys::SCHEDULE)?).ok()?
    }

    /// The due time of a scheduled backup that starts `now`. It moves only after a complete backup, so this is `None`
    /// once the schedule's next time has come.
    pub(super) fn current_due_time(&self, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let due = self.time(keys::NEXT_DUE_TIME)?;
        (due..self.schedule()?.next(due, zone)?).contains(&now).then_some(due)
    }

    /// Whether `repository` is the scheduled one, or there is no schedule.
    pub(super) fn describes(&self, repository: &str) -> bool {
        self.get(SCHEDULED_REPOSITORY).is_none_or(|scheduled| scheduled == repository)
    }

    fn known_repositories(&self) -> impl Iterator<Item = &str> {
        self.get(KNOWN_REPOSITORIES).unwrap_or_default().lines()
    }

    /// Whether a backup has used `repository`. Earlier releases recorded only the last one.
    pub(super) fn knows(&self, repository: &str) -> bool {
        let has_succeeded = self.get(keys::LAST_SUCCESS_TIME).is_some() && self.get(keys::LAST_FAILURE_TIME).is_none();
        self.known_repositories().any(|known| known == repository)
            || (has_succeeded && self.get(keys::REPOSITORY) == Some(repository))
    }

    /// Adds a known repository, and drops the oldest ones except the scheduled one.
    pub(super) fn remember(&mut self, repository: &str) {
        if self.known_repositories().any(|known| known == repository) {
            return;
        }
        let scheduled = self.get(SCHEDULED_REPOSITORY);
        let stays = |(age, known): &(usize, &str)| *age < MAX_KNOWN_REPOSITORIES || scheduled == Some(*known);
        let all = std::iter::once(repository).chain(self.known_repositories()).enumerate();
        let text = all.filter(stays).map(|(_, known)| known).collect::<Vec<_>>().join("\n");
        self.set(KNOWN_REPOSITORIES, &text);
    }

    /// Whether a result in `repository` would replace the failure of the scheduled backups in another one.
    fn would_hide_failure(&self, repository: &str) -> bool {
        let has_failed = [SCHEDULED_FAILURE_TIME, keys::LAST_FAILURE_TIME].iter().all(|key| self.get(key).is_some());
        has_failed && !self.describes(repository)
    }

    pub(super) fn fail(&mut self, repository: &str, message: &str, now: Timestamp) {
        if !self.would_hide_failure(repository) {
            self.set(keys::REPOSITORY, repository);
            self.set(keys::LAST_FAILURE_MESSAGE, &shortened(message));
            self.set_time(keys::LAST_FAILURE_TIME, now);
        }
    }

    /// Records the failure of a scheduled backup.
    pub(super) fn fail_scheduled(&mut self, repository: &str, message: &str, now: Timestamp) {
        self.remove(&[SCHEDULED_FAILURE_TIME, SCHEDULED_FAILURE_IS_PARTIAL]);
        self.fail(repository, message, now);
        self.set_time(SCHEDULED_FAILURE_TIME, now);
        if message.contains(super::create::IS_PARTIAL) {
            self.set(SCHEDULED_FAILURE_IS_PARTIAL, "true");
        }
    }

    /// Records the result of verifying all data of a repository, if it is the scheduled one.
    pub(super) fn verify(&mut self, repository: &str, error: Option<&str>, now: Timestamp) {
        if self.get(SCHEDULED_REPOSITORY) != Some(repository) {
            return;
        }
        if let Some(error) = error {
            self.set_time(LAST_VERIFY_FAILURE_TIME, now);
            self.set(LAST_VERIFY_FAILURE_MESSAGE, &shortened(error));
        } else {
            self.set_time(LAST_VERIFY_TIME, now);
            self.remove(&[LAST_VERIFY_FAILURE_TIME, LAST_VERIFY_FAILURE_MESSAGE]);
        }
    }

    pub(super) fn succeed(&mut self, repository: &str, id: &str, started: Timestamp, now: Timestamp, zone: &TimeZone) {
        if self.would_hide_failure(repository) {
            return;
        }
        self.set(keys::REPOSITORY, repository);
        self.set(keys::LAST_SUCCESS_ID, id);
        self.set_time(keys::LAST_SUCCESS_TIME, now);
        self.remove(&[keys::LAST_FAILURE_TIME, keys::LAST_FAILURE_MESSAGE]);
        self.remove(&[SCHEDULED_FAILURE_TIME, SCHEDULED_FAILURE_IS_PARTIAL]);
        let schedule = self.schedule().filter(|_| self.get(SCHEDULED_REPOSITORY) == Some(repository));
        // Intervals count from the start, so that they do not drift. A slot that passed during the backup is skipped.
        let next = |schedule: Schedule| {
            schedule.next(started, zone).filter(|next| *next > now).or_else(|| schedule.next(now, zone))
        };
        if let Some(next) = schedule.and_then(next) {
            self.set_time(keys::NEXT_DUE_TIME, next);
        }
    }
}

/// Applies `change` and returns the result. It writes only if something has changed.
pub(super) async fn update(client: &Client, change: &(dyn Fn(&mut Status) + Sync)) -> anyhow::Result<Status> {
    let api = Api::<ConfigMap>::namespaced(client.clone(), keys::NAMESPACE);
    let attempt = || async {
        let existing = api.get_opt(keys::NAME).await?;
        let before = Status(existing.as_ref().and_then(|map| map.data.clone()).unwrap_or_default());
        let mut status = before.clone();
        change(&mut status);
        if status != before {
            let (data, params) = (Some(status.0.clone()), PostParams::default());
            match existing {
                Some(map) => api.replace_meta(keys::NAME, &params, &ConfigMap { data, ..map }).await?,
                None => {
                    let metadata = ObjectMeta { name: Some(keys::NAME.to_owned()), ..ObjectMeta::default() };
                    api.create_meta(&params, &ConfigMap { metadata, data, ..ConfigMap::default() }).await?
                }
            };
        }
        kube::Result::<Status>::Ok(status)
    };
    let updated = tokio::time::timeout(API_TIMEOUT, Box::pin(client::retry_on_conflict(attempt))).await;
    let updated = updated.context("the API server did not respond in time")?;
    updated.with_context(|| format!("cannot update the ConfigMap {}/{}", keys::NAMESPACE, keys::NAME))
}

fn shortened(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The due time after a backup from 03:00 until `end`.
    fn due_after(schedule: &str, repository: &str, end: &str) -> Option<String> {
        let mut status = Status::default();
        status.set(keys::SCHEDULE, schedule);
        status.set(SCHEDULED_REPOSITORY, "/scheduled");
        status.set(keys::LAST_FAILURE_MESSAGE, "full");
        let time = |time: &str| format!("2026-03-01T{time}:00Z").parse().unwrap();
        status.succeed(repository, "id", time("03:00"), time(end), &TimeZone::UTC);
        assert_eq!(status.get(keys::LAST_FAILURE_MESSAGE), None);
        status.get(keys::NEXT_DUE_TIME).map(str::to_owned)
    }

    #[test]
    fn a_success_in_the_scheduled_repository_moves_the_due_time() {
        assert_eq!(due_after("2h", "/scheduled", "03:10").unwrap(), "2026-03-01T05:00:00Z");
        assert_eq!(due_after("2h", "/scheduled", "05:10").unwrap(), "2026-03-01T07:10:00Z");
        assert_eq!(due_after("0 3 * * *", "/scheduled", "03:10").unwrap(), "2026-03-02T03:00:00Z");
        assert_eq!(due_after("2h", "/other", "03:10"), None);
    }

    #[test]
    fn backups_to_other_repositories_do_not_hide_the_scheduled_one() {
        let (mut status, now) = (Status::default(), Timestamp::UNIX_EPOCH);
        status.set(SCHEDULED_REPOSITORY, "/scheduled");
        assert!(!status.knows("/scheduled"));
        status.remember("/scheduled");
        status.fail_scheduled("/scheduled", "not mounted", now);
        for number in 0..100 {
            let other = format!("/usb/{number}");
            status.remember(&other);
            status.fail(&other, "full", now);
            status.succeed(&other, "id", now, now, &TimeZone::UTC);
        }
        assert!(status.knows("/scheduled") && status.known_repositories().count() == MAX_KNOWN_REPOSITORIES + 1);
        assert_eq!(status.get(keys::LAST_FAILURE_MESSAGE), Some("not mounted"));
        status.succeed("/scheduled", "id", now, now, &TimeZone::UTC);
        assert_eq!(status.get(keys::LAST_FAILURE_MESSAGE).or(status.get(SCHEDULED_FAILURE_TIME)), None);
    }
}
