//! Reports the last backup, the last verification, and each volume's last good backup.

use super::events::{items, text};
use super::report::{Check, Finding, count};
use crate::requests::Fetched;
use jiff::{SignedDuration, Timestamp};
use objects::backup_status;
use serde_json::Value;
use std::collections::{BTreeMap, HashSet};

/// The time that a scheduled backup has to finish.
const OVERDUE_AFTER: SignedDuration = SignedDuration::from_hours(1);
/// How many volumes with the same state the summary names.
const MAX_NAMES: usize = 10;

pub(super) fn backup(record: Fetched<Option<Value>>, now: Timestamp) -> Check {
    let mut check = Check::new("backup");
    let Some(record) = check.read(record) else { return check };
    let record = record.unwrap_or_default();
    let value = |key: &str| record["data"][key].as_str();
    let [success, failure, due] =
        [backup_status::LAST_SUCCESS_TIME, backup_status::LAST_FAILURE_TIME, backup_status::NEXT_DUE_TIME].map(|key| {
            let invalid = |_| format!("{key} in the ConfigMap {} is not a valid time", backup_status::NAME);
            check.read(value(key)?.parse::<Timestamp>().map_err(invalid))
        });
    let last = success.map_or_else(
        || "no complete backup is recorded".to_owned(),
        |time| format!("the last one finished at {time:.0}"),
    );
    if let Some(time) = failure {
        let why = value(backup_status::LAST_FAILURE_MESSAGE).unwrap_or("the cause is not recorded");
        let next = "fix that cause, then on a server: rk backup create".to_owned();
        check.findings.push(Finding::new(format!("the backup failed at {time:.0}: {why}"), next));
    }
    if let Some(due) = due.filter(|due| now.duration_since(*due) > OVERDUE_AFTER) {
        let next = "on a server: rk backup create; journalctl -u rk shows why the schedule did not make one".to_owned();
        check.findings.push(Finding::new(format!("the backup is overdue: it was due at {due:.0}, and {last}"), next));
    }
    if let Some(time) = value("lastVerifyFailureTime") {
        let why = value("lastVerifyFailureMessage").unwrap_or("the cause is not recorded");
        let next = "on a server: rk backup verify".to_owned();
        check.findings.push(Finding::new(format!("the verification of the backups failed at {time}: {why}"), next));
    }
    let verified = value("lastVerifyTime").map(|time| format!("; verified at {time}")).unwrap_or_default();
    check.summary = Some(match due {
        Some(due) => format!("{last}; the next is due at {due:.0}{verified}"),
        None => format!("{last}; no schedule"),
    });
    check
}

/// `None` if no backup has recorded a volume. `existing` is the list of PersistentVolumes.
pub(super) fn volumes(record: &Fetched<Option<Value>>, existing: &Value) -> Option<Check> {
    let data = &record.as_ref().ok()?.as_ref()?["data"];
    let mut check = Check::new("volume backups");
    let invalid = |_| format!("volumes in the ConfigMap {} is not a JSON array", backup_status::NAME);
    let parsed = serde_json::from_str::<Vec<Value>>(data["volumes"].as_str()?).map_err(invalid);
    let Some(recorded) = check.read(parsed) else { return Some(check) };
    let mut states = BTreeMap::<String, Vec<String>>::new();
    for volume in &recorded {
        let name = label(&volume["name"], &volume["namespace"], &volume["claim"]);
        let time = text(&volume["lastBackupTime"]);
        let copy = volume["lastBackupID"].as_str().map(|id| format!("last good backup {id} from {time}"));
        let state = match volume["unsupported"].as_str() {
            Some(why) => format!("not saved, because {why}"),
            None => copy.unwrap_or_else(|| "no backup".to_owned()),
        };
        if let Some(why) = volume["error"].as_str() {
            let next = "fix that cause, then on a server: rk backup create".to_owned();
            check.findings.push(Finding::new(format!("volume {name} was not saved ({state}): {why}"), next));
        }
        states.entry(state).or_default().push(name);
    }
    let known: HashSet<&str> = recorded.iter().map(|volume| text(&volume["name"])).collect();
    let other = if data["volumesOmitted"].is_null() { "no backup yet" } else { "not recorded" };
    for volume in items(existing).filter(|volume| !known.contains(text(&volume["metadata"]["name"]))) {
        let claim = &volume["spec"]["claimRef"];
        let name = label(&volume["metadata"]["name"], &claim["namespace"], &claim["name"]);
        states.entry(other.to_owned()).or_default().push(name);
    }
    let group = |(state, names): (&String, &Vec<String>)| match names.len() {
        ..=MAX_NAMES => format!("{}: {state}", names.join(", ")),
        all => format!("{} (see rk status -o json): {state}", count(all, "volume")),
    };
    check.summary = Some(states.iter().map(group).collect::<Vec<_>>().join("; "));
    check.details = recorded;
    Some(check)
}

fn label(volume: &Value, namespace: &Value, claim: &Value) -> String {
    match claim.as_str() {
        Some(claim) => format!("{}/{claim} ({})", text(namespace), text(volume)),
        None => text(volume).to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn problems(check: &Check) -> Vec<&str> {
        check.findings.iter().map(|finding| finding.what.as_str()).collect()
    }

    #[test]
    fn a_backup_is_overdue_one_hour_after_its_time() {
        let check = |data: Value| backup(Ok(Some(json!({"data": data}))), "2026-06-01T12:00:00Z".parse().unwrap());
        assert!(check(json!({"nextDueTime": "2026-06-01T11:00:00Z"})).findings.is_empty());
        let overdue = check(json!({"nextDueTime": "2026-06-01T10:59:00Z", "lastSuccessTime": "2026-05-30T03:00:00Z"}));
        let expected = "the backup is overdue: it was due at 2026-06-01T10:59:00Z, and the last one finished at \
                        2026-05-30T03:00:00Z";
        assert_eq!(problems(&overdue), [expected]);
        let failed = check(json!({"lastFailureTime": "2026-06-01T11:30:00Z", "lastFailureMessage": "wrong password"}));
        assert_eq!(problems(&failed), ["the backup failed at 2026-06-01T11:30:00Z: wrong password"]);
        assert_eq!(check(json!({"nextDueTime": "soon"})).gaps.len(), 1);
        assert_eq!(
            backup(Ok(None), Timestamp::UNIX_EPOCH).summary.unwrap(),
            "no complete backup is recorded; no schedule"
        );
    }

    #[test]
    fn a_failed_verification_is_a_problem() {
        let data = json!({"lastVerifyFailureTime": "2026-06-01T11:30:00Z", "lastVerifyFailureMessage": "damaged"});
        let check = backup(Ok(Some(json!({"data": data}))), Timestamp::UNIX_EPOCH);
        assert_eq!(problems(&check), ["the verification of the backups failed at 2026-06-01T11:30:00Z: damaged"]);
    }

    #[test]
    fn names_the_last_good_backup_of_each_volume() {
        let existing = json!({"items": [{"metadata": {"name": "a"}}, {"metadata": {"name": "new"}}]});
        let check =
            |list: Value| volumes(&Ok(Some(json!({"data": {"volumes": list.to_string()}}))), &existing).unwrap();
        let found = check(json!([
            {"name": "a", "namespace": "shop", "claim": "db", "lastBackupID": "1", "lastBackupTime": "T", "error": "offline"},
            {"name": "nfs", "unsupported": "it is an NFS volume"},
        ]));
        assert_eq!(problems(&found), ["volume shop/db (a) was not saved (last good backup 1 from T): offline"]);
        let expected =
            "shop/db (a): last good backup 1 from T; new: no backup yet; nfs: not saved, because it is an NFS volume";
        assert_eq!(found.summary.unwrap(), expected);
        let many = check(vec![json!({"name": "a"}); 11].into());
        assert!(many.summary.unwrap().starts_with("11 volumes (see") && many.details.len() == 11);
        assert_eq!(check(json!(1)).gaps.len(), 1);
        assert!(volumes(&Ok(None), &existing).is_none());
    }
}
