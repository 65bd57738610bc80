//! Checks backups, upgrades, and local volumes that a restore or move has locked.

use super::backups;
use super::events::{items, text};
use super::report::{Check, Finding};
use crate::requests::{Fetched, Requests};
use futures::future::join3;
use jiff::Timestamp;
use objects::backup_status;
use objects::local_volumes::MAINTENANCE;
use serde_json::Value;

const UPGRADE_PLAN: &str = "/apis/rk.io/v1/upgradeplans/cluster";

pub(super) async fn checks(api: &Requests) -> Vec<Check> {
    let path = format!("/api/v1/namespaces/{}/configmaps/{}", backup_status::NAMESPACE, backup_status::NAME);
    let (record, plan, volumes) =
        join3(api.optional(&path), api.optional(UPGRADE_PLAN), api.get::<Value>("/api/v1/persistentvolumes")).await;
    let per_volume = backups::volumes(&record, volumes.as_ref().unwrap_or(&Value::Null));
    let locked = volumes.map(|list| items(&list).filter_map(locked_volume).collect());
    let (whole, locked) = (backups::backup(record, Timestamp::now()), Check::of("volume maintenance", locked));
    std::iter::once(whole).chain(per_volume).chain([upgrade(plan), locked]).collect()
}

fn upgrade(plan: Fetched<Option<Value>>) -> Check {
    let mut check = Check::new("upgrade");
    let Some(plan) = check.read(plan).flatten() else { return check };
    let is_current = plan["status"]["observedGeneration"] == plan["metadata"]["generation"];
    let status = if is_current { &plan["status"] } else { &Value::Null };
    let (version, message) = (text(&plan["spec"]["version"]), text(&status["message"]));
    let [upgraded, total] = ["upgraded", "total"].map(|key| status[key].as_u64().unwrap_or(0));
    let phase = status["phase"].as_str().unwrap_or("Pending");
    let progress = format!("{upgraded} of {total} machines");
    check.summary = Some(match phase {
        "Succeeded" => format!("to {version} has finished on {progress}"),
        "Failed" => format!("to {version} has failed after {progress}"),
        _ => format!(
            "to {version} is running ({phase}, {progress}){}{message}",
            if message.is_empty() { "" } else { ": " }
        ),
    });
    let problem = match phase {
        "Failed" if upgraded == 0 => {
            Some(("has failed", "rk upgrade status; then repeat rk upgrade, or run rk upgrade cancel"))
        }
        "Failed" => Some(("has failed", "rk upgrade status; then repeat rk upgrade, or run rk upgrade rollback")),
        "Succeeded" if upgraded < total => Some(("is incomplete", "rk upgrade status shows the remaining machines")),
        _ => None,
    };
    let finding =
        |(state, next): (&str, &str)| Finding::new(format!("the upgrade to {version} {state}: {message}"), next.into());
    check.findings.extend(problem.map(finding));
    check
}

fn locked_volume(volume: &Value) -> Option<Finding> {
    let why = volume["metadata"]["annotations"][MAINTENANCE].as_str().filter(|why| !why.is_empty())?;
    let (name, claim) = (text(&volume["metadata"]["name"]), &volume["spec"]["claimRef"]);
    let of_claim = |claim_name: &str| format!(" of PVC {}/{claim_name}", text(&claim["namespace"]));
    let owner = claim["name"].as_str().map(of_claim).unwrap_or_default();
    Some(Finding::new(
        format!("volume {name}{owner} is in maintenance, so no pod can start with it: {why}"),
        format!(
            "wait for the restore or move, or run it again if it was interrupted; cancel a move with rk volume move \
             NAMESPACE/PVC --cancel, and a restore with: rk kubectl annotate pv {name} {MAINTENANCE}-"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn problems(check: &Check) -> Vec<&str> {
        check.findings.iter().map(|finding| finding.what.as_str()).collect()
    }

    #[test]
    fn a_running_upgrade_is_shown_and_a_failed_one_is_a_problem() {
        let check = |phase: &str, upgraded: u64, generation: u64| {
            let status =
                json!({"phase": phase, "message": "why", "upgraded": upgraded, "total": 3, "observedGeneration": 1});
            upgrade(Ok(Some(
                json!({"metadata": {"generation": generation}, "spec": {"version": "0.3.0"}, "status": status}),
            )))
        };
        let running = check("UpgradingAgents", 1, 1);
        assert!(running.findings.is_empty() && check("Succeeded", 3, 1).findings.is_empty());
        assert_eq!(running.summary.unwrap(), "to 0.3.0 is running (UpgradingAgents, 1 of 3 machines): why");
        assert_eq!(problems(&check("Failed", 1, 1)), ["the upgrade to 0.3.0 has failed: why"]);
        assert_eq!(problems(&check("Succeeded", 2, 1)), ["the upgrade to 0.3.0 is incomplete: why"]);
        assert!(check("Failed", 0, 1).findings[0].next.ends_with("rk upgrade cancel"));
        assert!(check("Failed", 1, 2).findings.is_empty(), "the status belongs to the previous plan");
    }
}
