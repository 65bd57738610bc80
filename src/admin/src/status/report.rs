//! Evaluates the cluster's state into findings and formats the report.

use super::memory::Summary;
use super::pods::diagnose;
use super::volumes;
use host::terminal;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, Pod};
use membership::members::certificates::CertificateList;
use membership::members::join_api::MemberList;
use objects::nodes::is_ready;
use serde::Serialize;

/// A server without contact for this many seconds is unreachable.
const UNREACHABLE_AFTER_SECONDS: f64 = 10.0;
/// Further findings are only counted.
const MAX_FINDINGS: usize = 12;
/// How many pods are listed by memory usage.
const TOP_PODS: usize = 3;

/// The data collected from the cluster. `None` means that a request failed.
#[derive(Default)]
pub(super) struct ClusterStatus {
    pub(super) nodes: Vec<Node>,
    pub(super) pods: Vec<Pod>,
    pub(super) members: Option<MemberList>,
    pub(super) certificates: Option<CertificateList>,
    /// The datastore size in bytes.
    pub(super) store: Option<u64>,
    /// Unavailable webhooks that block requests.
    pub(super) webhooks: Vec<Finding>,
    /// Half-replaced components, manifests that fail to apply, and workloads that cannot create pods.
    pub(super) refused: Vec<Finding>,
    pub(super) memory: Vec<Summary>,
    /// The memory usage of the local rk process.
    pub(super) own_memory: Option<u64>,
}

/// A problem that needs attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) what: String,
    /// The suggested next step.
    pub(super) next: String,
}

impl Finding {
    pub(super) fn new(what: String, next: String) -> Self {
        Self { what, next }
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    pub(super) well: bool,
    findings: Vec<Finding>,
    facts: Vec<SummaryLine>,
}

/// One line of the summary.
#[derive(Debug, Serialize)]
struct SummaryLine {
    subject: &'static str,
    state: String,
}

pub(super) fn build_report(facts: &ClusterStatus, within: SignedDuration, now: Timestamp) -> Report {
    let mut findings = Vec::new();
    let mut lines = Vec::new();
    if let Some(members) = &facts.members {
        findings.extend(unreachable_servers(members));
        lines.push(("servers", servers(members)));
    }
    findings.extend(facts.nodes.iter().flat_map(node_findings));
    findings.extend(facts.webhooks.iter().chain(&facts.refused).cloned());
    lines.push(("nodes", nodes(&facts.nodes)));
    let (mut troubles, mut others) = (Vec::new(), Vec::new());
    for pod in &facts.pods {
        match diagnose(pod, now) {
            Some(finding) => troubles.push(finding),
            None => others.push(pod),
        }
    }
    lines.push(("pods", pods(&others, troubles.len())));
    findings.extend(troubles);
    findings.extend(volumes::full(&facts.memory));
    lines.extend(facts.store.map(|bytes| ("store", size(bytes))));
    if let Some(certificates) = &facts.certificates {
        let (line, finding) = first_expiry(certificates, within, now);
        lines.push(("certificates", line));
        findings.extend(finding);
    }
    lines.extend(memory(facts).map(|line| ("memory", line)));
    Report {
        well: findings.is_empty(),
        findings,
        facts: lines.into_iter().map(|(subject, state)| SummaryLine { subject, state }).collect(),
    }
}

fn is_unreachable(seconds: Option<f64>) -> bool {
    seconds.is_none_or(|seconds| seconds > UNREACHABLE_AFTER_SECONDS)
}

fn unreachable_servers(members: &MemberList) -> impl Iterator<Item = Finding> {
    let lost = members.members.iter().filter(|row| row.name != members.told_by && is_unreachable(row.heard_seconds));
    lost.map(|row| {
        let next =
            format!("on that host: systemctl status rk; if it is permanently gone: rk member remove {}", row.name);
        let role = if row.role == "witness" { "witness" } else { "server" };
        Finding::new(format!("{role} {} is unreachable from the other servers", row.name), next)
    })
}

fn servers(members: &MemberList) -> String {
    let answer =
        members.members.iter().filter(|row| row.name == members.told_by || !is_unreachable(row.heard_seconds)).count();
    let leader = members.members.iter().find(|row| row.leader).map_or("none", |row| row.name.as_str());
    let voters = members.members.iter().filter(|row| row.role != "learner").count();
    let advice = if voters == 2 { "; two voters tolerate no failure" } else { "" };
    format!("{answer} of {} reachable, leader: {leader}{advice}", members.members.len())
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

fn nodes(nodes: &[Node]) -> String {
    let ready = nodes.iter().filter(|node| is_ready(node)).count();
    let closed =
        nodes.iter().filter(|node| node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))).count();
    let closed = if closed > 0 { format!(", {closed} cordoned (rk kubectl uncordon)") } else { String::new() };
    format!("{ready} of {} ready{closed}", nodes.len())
}

/// Pods with problems are not counted in any phase.
fn pods(others: &[&Pod], troubled: usize) -> String {
    let in_phase = |wanted: &str| {
        let phase = |pod: &&&Pod| pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some(wanted);
        others.iter().filter(phase).count()
    };
    let mut text = format!("{} running", in_phase("Running"));
    for (phase, word) in [("Pending", "pending"), ("Succeeded", "succeeded"), ("Failed", "failed")] {
        let count = in_phase(phase);
        if count > 0 {
            text.push_str(&format!(", {count} {word}"));
        }
    }
    if troubled > 0 { format!("{text}; {troubled} with problems") } else { text }
}

fn first_expiry(certificates: &CertificateList, within: SignedDuration, now: Timestamp) -> (String, Option<Finding>) {
    let all = certificates.authorities.iter().chain(&certificates.leaves);
    let first = all.filter_map(|held| Some((held.end?, held.holder.as_str()))).min();
    let Some((end, holder)) = first else { return ("expiry dates unknown".to_owned(), None) };
    let left = end.duration_since(now);
    let days = left.as_hours() / 24;
    let ends =
        if left.is_negative() { format!("expired {} days ago", -days) } else { format!("expires in {days} days") };
    let next = match holder {
        "authority" => "rk certificate rotate-ca",
        _ if left.is_negative() => {
            "start rk on that machine, which renews its certificate automatically; on this server: rk \
             certificate rotate"
        }
        _ => "rk certificate rotate",
    };
    let finding = (left < within).then(|| Finding::new(format!("the certificate of {holder} {ends}"), next.to_owned()));
    (format!("the first {ends} ({holder})"), finding)
}

fn size(bytes: u64) -> String {
    if bytes >= 10 << 30 { format!("{} GiB", bytes >> 30) } else { format!("{} MiB", bytes >> 20) }
}

fn memory(facts: &ClusterStatus) -> Option<String> {
    let mut parts: Vec<String> = facts.own_memory.iter().map(|bytes| format!("local rk {}", size(*bytes))).collect();
    let mut pods: Vec<_> = facts.memory.iter().flat_map(|summary| &summary.pods).collect();
    pods.sort_by_key(|pod| std::cmp::Reverse(pod.memory.working_set_bytes));
    if !pods.is_empty() {
        let all: u64 = pods.iter().map(|pod| pod.memory.working_set_bytes).sum();
        let named = pods.iter().take(TOP_PODS);
        let named: Vec<_> = named
            .map(|pod| format!("{}/{} {}", pod.pod_ref.namespace, pod.pod_ref.name, size(pod.memory.working_set_bytes)))
            .collect();
        parts.push(format!("pods {} ({})", size(all), named.join(", ")));
    }
    let free = facts.memory.iter().map(|summary| &summary.node).min_by_key(|node| node.memory.available_bytes);
    parts.extend(free.map(|node| format!("{} free on {}", size(node.memory.available_bytes), node.node_name)));
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// The datastore size in bytes, from the server's metrics.
pub(super) fn store_size(metrics: &str) -> Option<u64> {
    let line = metrics.lines().find(|line| line.starts_with("apiserver_storage_size_bytes"))?;
    let number = line.rsplit(' ').next()?;
    // Large numbers may be written with an exponent.
    let bytes = number.parse::<f64>().ok().filter(|bytes| (0.0..1e18).contains(bytes))?;
    format!("{bytes:.0}").parse().ok()
}

impl Report {
    /// Formats the report for a terminal of this width. Commands are not wrapped, so that they can be copied.
    pub(super) fn text(&self, columns: usize) -> String {
        let mut text = match self.findings.len() {
            0 => "No problems found.\n\n".to_owned(),
            1 => "1 problem found:\n\n".to_owned(),
            count => format!("{count} problems found:\n\n"),
        };
        for finding in self.findings.iter().take(MAX_FINDINGS) {
            let what = kubectl::wrap_text(&finding.what, columns.saturating_sub(2), 2);
            text.push_str(&format!("{what}\n    > {}\n", finding.next));
        }
        if self.findings.len() > MAX_FINDINGS {
            text.push_str(&format!("  and {} more: rk status -o json\n", self.findings.len() - MAX_FINDINGS));
        }
        text.push_str(if self.findings.is_empty() { "" } else { "\n" });
        let width = self.facts.iter().map(|fact| fact.subject.len()).max().unwrap_or(0);
        for SummaryLine { subject, state } in &self.facts {
            let state = kubectl::wrap_text(state, columns.saturating_sub(width + 2), width + 2);
            text.push_str(&format!("{subject:<width$}  {}\n", state.trim_start()));
        }
        terminal::sanitize_lines(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::join::certificates::CertificateInfo;
    use membership::members::join_api::MemberRow;
    use serde_json::json;

    fn node(ready: &str) -> Node {
        let conditions =
            json!([{"type": "Ready", "status": ready, "message": "why"}, {"type": "DiskPressure", "status": "False"}]);
        serde_json::from_value(json!({"metadata": {"name": "one"}, "status": {"conditions": conditions}})).unwrap()
    }

    fn server(name: &str, heard_seconds: Option<f64>) -> MemberRow {
        let (id, role, leader) = ("1".into(), "voter".into(), name == "a");
        MemberRow { name: name.into(), id, role, leader, addresses: vec![], lag: None, heard_seconds }
    }

    fn told(facts: &ClusterStatus) -> Report {
        build_report(facts, SignedDuration::from_hours(720), "2026-06-01T00:00:00Z".parse().unwrap())
    }

    #[test]
    fn only_an_unusable_gpu_is_a_finding() {
        let findings = |status: &str| {
            let conditions = json!([{"type": "GPUUnavailable", "status": status, "message": "no libcuda"}]);
            let node = json!({"metadata": {"name": "one"}, "status": {"conditions": conditions}});
            node_findings(&serde_json::from_value(node).unwrap()).len()
        };
        assert_eq!((findings("True"), findings("False")), (1, 0));
    }

    #[test]
    fn healthy_cluster_has_a_short_report() {
        let members = MemberList {
            cluster: "1/0".into(),
            told_by: "a".into(),
            members: vec![server("a", None), server("b", Some(0.1))],
        };
        let facts = ClusterStatus {
            nodes: vec![node("True")],
            members: Some(members),
            store: Some(13 << 20),
            ..ClusterStatus::default()
        };
        let report = told(&facts);
        assert!(report.well);
        let text = "No problems found.\n\nservers  2 of 2 reachable, leader: a; two voters tolerate no failure\nnodes    1 of 1 ready\npods     0 \
             running\nstore    13 MiB\n";
        assert_eq!(report.text(80), text);
    }

    #[test]
    fn crashing_pod_is_not_counted_as_running() {
        let pod = |state: serde_json::Value| -> Pod {
            let container =
                json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 3, "state": state});
            let ready = json!([{"type": "Ready", "status": "True"}]);
            let status = json!({"phase": "Running", "conditions": ready, "containerStatuses": [container]});
            serde_json::from_value(json!({"metadata": {"name": "p"}, "status": status})).unwrap()
        };
        let crashing = pod(json!({"waiting": {"reason": "CrashLoopBackOff"}}));
        let report =
            told(&ClusterStatus { pods: vec![pod(json!({"running": {}})), crashing], ..ClusterStatus::default() });
        assert!(report.text(80).ends_with("pods   1 running; 1 with problems\n"), "{}", report.text(80));
    }

    #[test]
    fn long_summary_lines_wrap_with_indent() {
        let state = "pods 20 MiB (shop/report 20 MiB); 19 GiB free".to_owned();
        let report = Report { well: true, findings: Vec::new(), facts: vec![SummaryLine { subject: "memory", state }] };
        let text = "No problems found.\n\nmemory  pods 20 MiB\n        (shop/report 20\n        MiB); 19 GiB\n        \
             free\n";
        assert_eq!(report.text(24), text);
        assert!(report.text(usize::MAX).ends_with("MiB (shop/report 20 MiB); 19 GiB free\n"));
    }

    #[test]
    fn problems_come_first_with_a_next_step() {
        let members = MemberList {
            cluster: "1/0".into(),
            told_by: "a".into(),
            members: vec![server("a", None), server("b", None)],
        };
        let held = CertificateInfo {
            holder: "node one".into(),
            end: Some("2026-06-11T00:00:00Z".parse().unwrap()),
            authority: None,
        };
        let certificates = CertificateList { authorities: vec![], leaves: vec![held] };
        let report = told(&ClusterStatus {
            nodes: vec![node("False")],
            members: Some(members),
            certificates: Some(certificates),
            ..ClusterStatus::default()
        });
        assert!(!report.well);
        let text = report.text(80);
        for line in [
            "3 problems found:",
            "  server b is unreachable from the other servers",
            "  node one is not ready: why",
            "    > rk certificate rotate",
        ] {
            assert!(text.lines().any(|it| it == line), "{line}\n{text}");
        }
    }

    #[test]
    fn expired_certificate_advises_renewal_on_its_host() {
        let ended = |holder: &str| {
            let end = Some("2026-05-29T00:00:00Z".parse().unwrap());
            let leaves = vec![CertificateInfo { holder: holder.into(), end, authority: None }];
            told(&ClusterStatus {
                certificates: Some(CertificateList { authorities: vec![], leaves }),
                ..ClusterStatus::default()
            })
            .text(200)
        };
        let node = ended("node one");
        assert!(
            node.contains("the certificate of node one expired 3 days ago\n    > start rk on that machine"),
            "{node}"
        );
        assert!(ended("authority").contains("    > rk certificate rotate-ca\n"));
    }

    #[test]
    fn sanitizes_node_messages() {
        let conditions = json!([{"type": "Ready", "status": "False", "message": "\u{1b}[2Jgone\nfor good"}]);
        let node = json!({"metadata": {"name": "one"}, "status": {"conditions": conditions}});
        let text =
            told(&ClusterStatus { nodes: vec![serde_json::from_value(node).unwrap()], ..ClusterStatus::default() })
                .text(80);
        assert!(text.contains("[2Jgone\n  for good\n") && !text.contains('\u{1b}'), "{text}");
    }

    #[test]
    fn finds_the_datastore_size_in_metrics() {
        let metrics = "# TYPE apiserver_storage_size_bytes gauge\napiserver_storage_size_bytes{storage_cluster_id=\"x\"} 1.048576e6\n";
        assert_eq!(store_size(metrics), Some(1 << 20));
        assert_eq!(store_size("other 1\n"), None);
    }
}
