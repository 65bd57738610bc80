//! Checks the servers' scheduled snapshots.

use super::events::text;
use super::report::{Check, Finding};
use crate::requests::Requests;
use membership::members::MEMBERS_PATH;
use membership::members::join_api::MemberList;
use serde_json::Value;

/// Each key is a server whose last attempt has failed. Its value is the time and the error.
const FAILURES: &str = "/api/v1/namespaces/kube-system/configmaps/rk-snapshot-failures";

pub(super) async fn check(api: &Requests) -> Check {
    let findings = async {
        let Some(record) = api.optional::<Value>(FAILURES).await? else { return Ok(Vec::new()) };
        let list = api.get::<MemberList>(MEMBERS_PATH).await?;
        Ok(failures(&record, list.members.iter().map(|member| member.name.as_str())))
    };
    Check::of("snapshots", findings.await)
}

/// A server that was removed cannot delete its entry, so only those of `servers` count.
fn failures<'a>(record: &Value, servers: impl Iterator<Item = &'a str>) -> Vec<Finding> {
    let finding = |server: &str| {
        let failure = text(record["data"].get(server)?);
        Some(Finding::new(
            format!("the scheduled snapshot of server {server} failed at {failure}"),
            "fix that cause; the server tries again within an hour, and one minute after a restart".to_owned(),
        ))
    };
    servers.filter_map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_the_failures_of_current_servers() {
        let record = serde_json::json!({"data": {"a": "2026-06-01T11:30:00Z: disk full", "removed": "old"}});
        let found: Vec<_> = failures(&record, ["a", "b"].into_iter()).into_iter().map(|finding| finding.what).collect();
        assert_eq!(found, ["the scheduled snapshot of server a failed at 2026-06-01T11:30:00Z: disk full"]);
    }
}
