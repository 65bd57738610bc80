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

    fn succeed(&mut self, repository: &str, id: &str, started: Timestamp, now: Timestamp, zone: &TimeZone) {
        self.set(keys::REPOSITORY, repository);
        self.set(keys::LAST_SUCCESS_ID, id);
        self.set_time(keys::LAST_SUCCESS_TIME, now);
        self.remove(&[keys::LAST_FAILURE_TIME, keys::LAST_FAILURE_MESSAGE]);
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
    updated.with_context(|| format!("update the ConfigMap {}/{}", keys::NAMESPACE, keys::NAME))
}

pub(super) async fn record_success(
    client: &Client,
    repository: &str,
    id: &str,
    started: Timestamp,
) -> anyhow::Result<()> {
    let (now, zone) = (Timestamp::now(), TimeZone::system());
    update(client, &|status| status.succeed(repository, id, started, now, &zone)).await.map(drop)
}

pub(super) async fn record_failure(client: &Client, repository: &str, message: &str) -> anyhow::Result<()> {
    let message: String = message.chars().take(MAX_MESSAGE_CHARS).collect();
    let change = |status: &mut Status| {
        status.set(keys::REPOSITORY, repository);
        status.set(keys::LAST_FAILURE_MESSAGE, &message);
        status.set_time(keys::LAST_FAILURE_TIME, Timestamp::now());
    };
    update(client, &change).await.map(drop)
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
}
