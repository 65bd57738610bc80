//! The last section of `rk gpu ls`: pods that are pending for a GPU, and why each node cannot run them. Skipped without
//! a kubeconfig.

use super::top::summarize_names;
use anyhow::Context;
use client::Api;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::ListParams;
use membership::kubeconfig;
use objects::pods::is_terminal;
use objects::quantity::Quantity;
use objects::resources::pod_requests;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Errors here do not fail the command, because the GPU list is already printed.
pub(super) async fn print_pending_pods(kubeconfig: &Path) {
    if !kubeconfig::is_configured(kubeconfig) {
        return;
    }
    match tokio::time::timeout(QUERY_TIMEOUT, query(kubeconfig)).await {
        Ok(Ok(text)) => print!("{text}"),
        Ok(Err(error)) => eprintln!("cannot list the pods that are waiting for a GPU: {error:#}"),
        Err(_) => eprintln!("cannot list the pods that are waiting for a GPU: the API server did not respond"),
    }
}

async fn query(kubeconfig: &Path) -> anyhow::Result<String> {
    let client = client::https(kubeconfig::load(kubeconfig)?.into_https())?;
    let pods: Api<Pod> = Api::all(client.clone());
    let pending =
        pods.list(&ListParams::default().fields("status.phase=Pending")).await.context("cannot list the pods")?;
    if !pending.iter().any(is_waiting) {
        return Ok(String::new());
    }
    let all = pods.list(&ListParams::default()).await.context("cannot list the pods")?;
    let nodes: Vec<Node> = Api::all(client).list(&ListParams::default()).await.context("cannot list the nodes")?;
    let nodes: Vec<Arc<Node>> = nodes.into_iter().map(Arc::new).collect();
    Ok(all.iter().filter(|pod| is_waiting(pod)).map(|pod| describe(pod, &nodes, &all)).collect())
}

/// The pod's requests for GPUs and GPU partitions.
fn gpu_requests(pod: &Pod) -> Vec<(String, i64)> {
    let requests = pod.spec.as_ref().map(pod_requests).unwrap_or_default();
    let gpus = requests.into_iter().filter(|(name, _)| name.starts_with("nvidia.com/"));
    gpus.map(|(name, amount)| (name, amount.value())).filter(|(_, amount)| *amount > 0).collect()
}

fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

fn is_waiting(pod: &Pod) -> bool {
    phase(pod) == "Pending" && node_of(pod).is_none() && !gpu_requests(pod).is_empty()
}

fn named(pod: &Pod) -> String {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    format!("{}/{}", text(&pod.metadata.namespace), text(&pod.metadata.name))
}

/// A line for the pod, and one for each node that has such GPUs.
fn describe(pod: &Pod, nodes: &[Arc<Node>], all: &[Pod]) -> String {
    let wanted = gpu_requests(pod);
    let amounts: Vec<String> = wanted.iter().map(|(name, amount)| format!("{name}: {amount}")).collect();
    let mut text = format!("{} is waiting for {}\n", named(pod), amounts.join(", "));
    let before = text.len();
    for node in nodes.iter().filter(|node| wanted.iter().any(|(name, _)| capacity(node, name) > 0)) {
        let lacks = || wanted.iter().find_map(|(name, amount)| shortage(node, name, *amount, all));
        let reason = objects::nodes::rejection_reason(pod, node).or_else(lacks);
        let reason =
            reason.unwrap_or_else(|| format!("has enough GPUs; scheduler message: {}", scheduler_message(pod)));
        text.push_str(&format!("  {}: {reason}\n", node.metadata.name.as_deref().unwrap_or_default()));
    }
    if text.len() == before {
        text.push_str("  no node has this resource\n");
    }
    text
}

fn capacity(node: &Node, resource: &str) -> i64 {
    let all = node.status.as_ref().and_then(|status| status.capacity.as_ref());
    all.and_then(|all| all.get(resource)).map_or(0, |amount| Quantity::of(amount).value())
}

fn allocatable(node: &Node, resource: &str) -> i64 {
    let all = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
    all.and_then(|all| all.get(resource)).map_or(0, |amount| Quantity::of(amount).value())
}

/// Why the node cannot satisfy the request.
fn shortage(node: &Node, resource: &str, wanted: i64, pods: &[Pod]) -> Option<String> {
    let (all, healthy) = (capacity(node, resource), allocatable(node, resource));
    if wanted > all {
        return Some(format!("has only {all} {resource} in total"));
    }
    if wanted > healthy {
        return Some(format!("{} of {all} are unhealthy: run `rk gpu ls` on that node for details", all - healthy));
    }
    let here = pods.iter().filter(|pod| node_of(pod) == node.metadata.name.as_deref());
    let live = here.filter(|pod| !is_terminal(pod));
    let held =
        |pod: &Pod| self::gpu_requests(pod).into_iter().find(|(name, _)| name == resource).map(|(_, amount)| amount);
    let holders: Vec<(String, i64)> = live.filter_map(|pod| Some((named(pod), held(pod)?))).collect();
    let free = healthy - holders.iter().map(|(_, amount)| amount).sum::<i64>();
    let names =
        summarize_names(holders.into_iter().map(|(name, amount)| format!("{name} ({amount})"))).unwrap_or_default();
    (wanted > free).then(|| format!("{} of {healthy} are free; the others are used by {names}", free.max(0)))
}

/// The message of the PodScheduled condition.
fn scheduler_message(pod: &Pod) -> &str {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let scheduled = conditions.iter().find(|condition| condition.type_ == "PodScheduled");
    scheduled.and_then(|condition| condition.message.as_deref()).unwrap_or("none yet")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    const GPU: &str = "nvidia.com/gpu";

    fn pod(name: &str, node: Option<&str>, gpus: i64) -> Pod {
        let amounts = json!({GPU: gpus.to_string()});
        serde_json::from_value(json!({
            "metadata": {"namespace": "ml", "name": name},
            "spec": {"nodeName": node, "containers": [{"name": "c", "resources": {"requests": amounts, "limits": amounts}}]},
            "status": {"phase": if node.is_some() { "Running" } else { "Pending" }},
        }))
        .unwrap()
    }

    fn node(name: &str, capacity: i64, healthy: i64, spec: Value) -> Arc<Node> {
        let status = json!({"capacity": {GPU: capacity.to_string()}, "allocatable": {GPU: healthy.to_string()}});
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec, "status": status})).unwrap())
    }

    #[test]
    fn explains_the_shortage_on_each_node() {
        let nodes = [
            node("closed", 8, 8, json!({"unschedulable": true})),
            node("full", 2, 2, json!({})),
            node("ill", 4, 1, json!({})),
            node("other", 4, 4, json!({})),
            node("small", 1, 1, json!({})),
            node("without", 0, 0, json!({})),
        ];
        let pods = [pod("new", None, 2), pod("old", Some("full"), 1), pod("elsewhere", Some("other"), 1)];
        assert!(is_waiting(&pods[0]) && !is_waiting(&pods[1]) && !is_waiting(&pod("plain", None, 0)));
        let text = describe(&pods[0], &nodes, &pods);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "ml/new is waiting for nvidia.com/gpu: 2");
        assert!(lines[1].starts_with("  closed: cordoned"));
        assert_eq!(lines[2], "  full: 1 of 2 are free; the others are used by ml/old (1)");
        assert_eq!(lines[3], "  ill: 3 of 4 are unhealthy: run `rk gpu ls` on that node for details");
        assert_eq!(lines[4], "  other: has enough GPUs; scheduler message: none yet");
        assert_eq!(lines[5..], ["  small: has only 1 nvidia.com/gpu in total"]);
        assert!(describe(&pods[0], &nodes[5..], &pods).ends_with("  no node has this resource\n"));
    }
}
