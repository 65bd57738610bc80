//! Checks that the nodes run the same version of rk, which they do not after an upgrade that was cancelled.

use super::report::{Check, Finding, count};
use crate::requests::Requests;
use k8s_openapi::api::core::v1::Node;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const UPGRADE_PLAN: &str = "/apis/rk.io/v1/upgradeplans/cluster";
const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// `None` if all nodes run the same version.
pub(super) async fn check(api: &Requests, nodes: &[Node]) -> Option<Check> {
    let mut check = compare(nodes)?;
    let plan = check.read(api.optional::<Value>(UPGRADE_PLAN).await).flatten();
    // The check of the upgrade reports a plan that is running or has failed.
    if plan.is_some_and(|plan| plan["status"]["phase"] != "Succeeded") {
        check.findings.clear();
    }
    Some(check)
}

/// Agents may lag behind, so only servers with different versions are a problem.
fn compare(nodes: &[Node]) -> Option<Check> {
    let (mut counts, mut servers) = (BTreeMap::<&str, usize>::new(), BTreeSet::new());
    for node in nodes {
        let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
        let Some((_, version)) = info.and_then(|info| info.kubelet_version.split_once("+rk")) else { continue };
        *counts.entry(version).or_default() += 1;
        if node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(SERVER_LABEL)) {
            servers.insert(version);
        }
    }
    let parts: Vec<_> =
        counts.iter().map(|(version, nodes)| format!("{version} on {}", count(nodes, "node"))).collect();
    let mut check = Check::new("versions");
    check.summary = Some(parts.join(", "));
    if servers.len() > 1 {
        check.findings.push(Finding::new(
            format!("the servers run different versions of rk: {}", Vec::from_iter(servers).join(", ")),
            "finish the upgrade with rk upgrade --to VERSION, or run rk upgrade rollback".to_owned(),
        ));
    }
    (counts.len() > 1).then_some(check)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node(is_server: bool, version: &str) -> Node {
        let labels = if is_server { json!({SERVER_LABEL: "true"}) } else { json!({}) };
        let status = json!({"nodeInfo": {"kubeletVersion": format!("v1.37.0+rk{version}")}});
        serde_json::from_value(json!({"metadata": {"labels": labels}, "status": status})).unwrap()
    }

    #[test]
    fn mixed_versions_are_shown_and_are_a_problem_on_servers() {
        assert!(compare(&[node(true, "0.2.9"), node(false, "0.2.9")]).is_none());
        let lagging = compare(&[node(true, "0.2.9"), node(false, "0.2.8"), node(false, "0.2.8")]).unwrap();
        assert!(lagging.findings.is_empty());
        assert_eq!(lagging.summary.unwrap(), "0.2.8 on 2 nodes, 0.2.9 on 1 node");
        let mixed = compare(&[node(true, "0.2.9"), node(true, "0.2.8")]).unwrap();
        assert_eq!(mixed.findings[0].what, "the servers run different versions of rk: 0.2.8, 0.2.9");
    }
}
