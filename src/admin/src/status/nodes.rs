//! Checks the nodes' conditions, and what each node reports about its firewall, volumes and pods.

use super::memory::{self, Summary};
use super::pending::{PendingCauses, PendingPvc};
use super::report::{Check, Finding, count};
use super::{pods, volumes};
use crate::requests::{Failure, Fetched, Requests};
use futures::StreamExt;
use futures::future::join;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use net::InboundVerdict;
use node::http::diagnostics::{self, Diagnostics};
use objects::nodes::is_ready;
use std::collections::HashMap;

pub(super) const SUMMARY_PATH: &str = "/stats/summary";
/// How many nodes are queried at the same time.
pub(super) const CONCURRENT_NODES: usize = 32;

/// The responses of one node's kubelet API.
pub(super) struct NodeReport {
    pub(super) name: String,
    pub(super) summary: Fetched<Summary>,
    pub(super) diagnostics: Fetched<Diagnostics>,
}

/// Runs the queries, and sorts the reports by name. A node that hangs does not delay the others.
pub(super) async fn collect(queries: impl Iterator<Item = impl Future<Output = NodeReport>>) -> Vec<NodeReport> {
    let mut reports: Vec<NodeReport> =
        futures::stream::iter(queries).buffer_unordered(CONCURRENT_NODES).collect().await;
    reports.sort_by(|one, other| one.name.cmp(&other.name));
    reports
}

/// Only a Ready node is queried, because others would just time out.
pub(super) async fn query(api: &Requests, node: &Node) -> NodeReport {
    let name = node.metadata.name.clone().unwrap_or_default();
    let [summary, diagnostics] =
        [SUMMARY_PATH, diagnostics::PATH].map(|path| format!("/api/v1/nodes/{name}/proxy{path}"));
    let (summary, diagnostics) = if is_ready(node) {
        join(api.get(&summary), api.optional(&diagnostics)).await
    } else {
        (Err(Failure::new("it is not ready")), Err(Failure::new("it is not ready")))
    };
    let diagnostics = diagnostics.and_then(|found| found.ok_or(Failure::new("its version of rk lacks this check")));
    NodeReport { name, summary, diagnostics }
}

pub(super) fn conditions(nodes: Result<&[Node], &Failure>) -> Check {
    let mut check = Check::new("nodes");
    let Some(nodes) = check.read(nodes) else { return check };
    check.findings = nodes.iter().flat_map(node_findings).collect();
    let ready = nodes.iter().filter(|node| is_ready(node)).count();
    let closed =
        nodes.iter().filter(|node| node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))).count();
    let closed = if closed > 0 { format!(", {closed} cordoned (rk kubectl uncordon)") } else { String::new() };
    check.summary = Some(format!("{ready} of {} ready{closed}", nodes.len()));
    check
}

fn node_findings(node: &Node) -> Vec<Finding> {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let bad = conditions.filter(|condition| (condition.type_ == "Ready") != (condition.status == "True"));
    bad.map(|condition| {
        let message = condition.message.as_deref().unwrap_or_default();
        match condition.type_.as_str() {
            "Ready" => {
                let next = "on that host: rk check, and systemctl status rk rk-agent".to_owned();
                Finding::new(format!("node {name} is not ready: {message}"), next)
            }
            "DiskPressure" => {
                let next = "on that host: df -h; rk images ls and rk volume ls show what uses the space".to_owned();
                Finding::new(format!("node {name} has disk pressure: {message}"), next)
            }
            "GPUUnavailable" => Finding::new(
                format!("node {name} has an unusable GPU: {message}"),
                "on that host: rk gpu ls".to_owned(),
            ),
            kind => {
                Finding::new(format!("node {name} has {kind}: {message}"), format!("rk kubectl describe node {name}"))
            }
        }
    })
    .collect()
}

/// One kind of response from all nodes. The check records the nodes for which it is missing.
fn responses<'r, T>(
    check: &mut Check,
    reports: Result<&'r [NodeReport], &Failure>,
    part: fn(&NodeReport) -> &Fetched<T>,
) -> Vec<(&'r str, &'r T)> {
    let reports = check.read(reports).unwrap_or_default();
    let response = |report: &'r NodeReport| {
        let found = part(report).as_ref().map_err(|failure| format!("node {}: {failure}", report.name));
        Some((report.name.as_str(), check.read(found)?))
    };
    reports.iter().filter_map(response).collect()
}

/// `own_memory` is that of the local rk process.
pub(super) fn checks(
    reports: Result<&[NodeReport], &Failure>,
    all_pods: Result<&[Pod], &Failure>,
    causes: &PendingCauses,
    own_memory: Option<u64>,
) -> [Check; 4] {
    let [mut firewall, mut pods, mut volumes, mut memory] = ["firewall", "pods", "volumes", "memory"].map(Check::new);
    let diagnostics = responses(&mut firewall, reports, |report| &report.diagnostics);
    check_firewalls(&mut firewall, &diagnostics);
    if let Some(all) = pods.read(all_pods) {
        // A node can report only on its own pods.
        let waits: HashMap<_, _> = responses(&mut pods, reports, |report| &report.diagnostics).into_iter().collect();
        let volume_wait = |pod: &Pod| {
            let node = waits.get(pod.spec.as_ref()?.node_name.as_deref()?)?;
            node.volume_waits.get(pod.metadata.uid.as_ref()?).cloned()
        };
        let silent = reports.unwrap_or_default().iter().filter(|one| one.summary.is_err() && one.diagnostics.is_err());
        let silent: Vec<&str> = silent.map(|report| report.name.as_str()).collect();
        pods::check(&mut pods, all, &silent, volume_wait, causes, Timestamp::now());
        pods.read(causes.steps.as_ref());
    }
    let summaries = responses(&mut volumes, reports, |report| &report.summary);
    let summaries: Vec<&Summary> = summaries.into_iter().map(|(_, summary)| summary).collect();
    volumes.findings = volumes::full(&summaries);
    memory.gaps.clone_from(&volumes.gaps);
    memory.summary = memory::summary(own_memory, &summaries);

    let pending = volumes.read(causes.pvcs.as_deref()).unwrap_or_default();
    volumes.findings.extend(pending.iter().filter_map(PendingPvc::finding));

    [pods, firewall, volumes, memory]
}

fn check_firewalls(check: &mut Check, nodes: &[(&str, &Diagnostics)]) {
    let mut open = 0;
    for (node, diagnostics) in nodes {
        let (mut addresses, mut chains, mut fixes) = (Vec::new(), Vec::new(), Vec::new());
        for port in &diagnostics.ingress_ports {
            match &port.verdict {
                InboundVerdict::Open => {}
                InboundVerdict::Unknown { reason } => check.gaps.push(format!("node {node}: {reason}")),
                InboundVerdict::Blocked { chain, fix } => {
                    addresses.push(port.address.to_string());
                    chains.extend((!chains.contains(&chain.as_str())).then_some(chain.as_str()));
                    fixes.extend((!fixes.contains(&fix.as_str())).then_some(fix.as_str()));
                }
            }
        }
        if !addresses.is_empty() {
            let (addresses, chains) = (addresses.join(" and "), chains.join("; "));
            let what = format!("the host firewall of node {node} blocks Ingress traffic to {addresses} ({chains})");
            check.findings.push(Finding::new(what, format!("on that host: {}", fixes.join(" && "))));
        }
        let ports = &diagnostics.ingress_ports;
        open += usize::from(!ports.is_empty() && ports.iter().all(|port| port.verdict == InboundVerdict::Open));
    }
    check.summary = (open > 0).then(|| format!("the Ingress ports are open on {}", count(open, "node")));
}

#[cfg(test)]
mod tests {
    use super::*;
    use net::InboundCheck;
    use serde_json::json;

    #[test]
    fn only_an_unhealthy_condition_is_a_finding() {
        let findings = |kind: &str, status: &str| {
            let conditions = json!([{"type": kind, "status": status, "message": "why"}]);
            let node = json!({"metadata": {"name": "one"}, "status": {"conditions": conditions}});
            node_findings(&serde_json::from_value(node).unwrap()).pop().map(|finding| finding.what)
        };
        assert_eq!(findings("Ready", "False").unwrap(), "node one is not ready: why");
        assert!(findings("GPUUnavailable", "True").is_some());
        assert_eq!((findings("GPUUnavailable", "False"), findings("Ready", "True")), (None, None));
    }

    #[test]
    fn a_node_without_a_response_or_with_unknown_rules_is_not_checked() {
        let report = |name: &str, verdict: Option<InboundVerdict>| {
            let port = verdict.map(|verdict| InboundCheck { address: "192.0.2.1:80".parse().unwrap(), verdict });
            let found = port.map(|port| Diagnostics { ingress_ports: vec![port], ..Diagnostics::default() });
            NodeReport {
                name: name.into(),
                summary: Ok(Summary::default()),
                diagnostics: found.ok_or(Failure::new("late")),
            }
        };
        let reports = [
            report("a", Some(InboundVerdict::Open)),
            report("b", Some(InboundVerdict::Blocked { chain: "chain c".into(), fix: "ufw allow 80/tcp".into() })),
            report("c", Some(InboundVerdict::Unknown { reason: "odd rule".into() })),
            report("d", None),
        ];
        let [pods, firewall, volumes, _] = checks(Ok(&reports), Ok(&[]), &PendingCauses::none(), None);
        let what = "the host firewall of node b blocks Ingress traffic to 192.0.2.1:80 (chain c)";
        assert_eq!(firewall.findings, [Finding::new(what.into(), "on that host: ufw allow 80/tcp".into())]);
        assert_eq!(firewall.gaps, ["node d: late", "node c: odd rule"]);
        assert_eq!(firewall.summary.unwrap(), "the Ingress ports are open on 1 node");
        assert_eq!((pods.gaps.len(), volumes.gaps.len()), (1, 0));
    }

    #[tokio::test]
    async fn a_node_that_hangs_does_not_delay_the_others() {
        let (last, last_is_queried) = (CONCURRENT_NODES * 2, &tokio::sync::Notify::new());
        let queries = (0..=last).map(|index| async move {
            if index == 0 {
                last_is_queried.notified().await;
            } else if index == last {
                last_is_queried.notify_one();
            }
            let (summary, diagnostics) = (Ok(Summary::default()), Ok(Diagnostics::default()));
            NodeReport { name: format!("{index:03}"), summary, diagnostics }
        });
        let reports = tokio::time::timeout(std::time::Duration::from_secs(60), collect(queries)).await.unwrap();
        assert!(reports.len() == last + 1 && reports.is_sorted_by(|one, other| one.name < other.name));
    }
}
