//! The node's IP address: changing it at run time, and detecting that two nodes have the same one. The newer of the two
//! nodes reports the conflict in its status, because the other nodes can reach only one of them.

use std::net::IpAddr;
use std::sync::Arc;

use client::EventType;
use k8s_openapi::api::core::v1::{Node as NodeObject, NodeStatus};
use net::Backend;
use objects::nodes::is_ready;

use crate::node_status::NodeStatusContext;

/// The condition type and event reason. Upstream's NetworkUnavailable is not used because it prevents scheduling: hosts
/// behind separate routers can share an address and still run pods that need no other node.
pub(crate) const CONFLICT: &str = "AddressConflict";

/// The condition message if an older, ready node has the same address.
pub(crate) fn conflict(context: &NodeStatusContext) -> Option<String> {
    // WireGuard identifies nodes by their keys.
    if context.net.config().backend == Backend::Wireguard {
        return None;
    }
    let nodes = context.node.list();
    let found = |ip| Some((ip, older_node_with_ip(&nodes, &context.config.name, ip)?));
    let (ip, older) = context.ips().into_iter().find_map(found)?;
    Some(format!(
        "address {ip} is also used by node {older}: start rk on one of the two nodes with --node-ip or --iface \
         to choose an address that the other nodes can reach"
    ))
}

/// Whether the address conflict condition in the written status is out of date.
pub(crate) fn is_condition_stale(context: &NodeStatusContext, written: &NodeStatus) -> bool {
    conflict(context).is_some() != has_conflict_condition(written)
}

/// Logs a new conflict and records an event for it.
pub(crate) fn report_conflict(context: &NodeStatusContext, old: Option<&NodeStatus>, new: &NodeStatus) {
    if has_conflict_condition(new)
        && !old.is_some_and(has_conflict_condition)
        && let Some(message) = conflict(context)
    {
        tracing::warn!("{message}");
        context.node_event(EventType::Warning, CONFLICT, message);
    }
}

fn has_conflict_condition(status: &NodeStatus) -> bool {
    status.conditions.iter().flatten().any(|one| one.type_ == CONFLICT && one.status == "True")
}

fn older_node_with_ip(nodes: &[Arc<NodeObject>], own: &str, ip: IpAddr) -> Option<String> {
    let age = |node: &NodeObject| {
        let made = node.metadata.creation_timestamp.as_ref().map(|at| at.0);
        (made, node.metadata.name.clone().unwrap_or_default())
    };
    let me = nodes.iter().map(|node| age(node)).find(|(_, name)| name == own)?;
    let conflicting = nodes.iter().filter(|node| has_internal_ip(node, ip) && is_ready(node)).map(|node| age(node));
    conflicting.filter(|rival| *rival < me).min().map(|(_, name)| name)
}

fn has_internal_ip(node: &NodeObject, ip: IpAddr) -> bool {
    let mut addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.any(|one| one.type_ == "InternalIP" && one.address.parse() == Ok(ip))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node(name: &str, minute: u8, address: &str, ready: &str) -> Arc<NodeObject> {
        let made = format!("2026-01-02T03:{minute:02}:00Z");
        let node = json!({"metadata": {"name": name, "creationTimestamp": made}, "status": {
            "addresses": [{"type": "InternalIP", "address": address}],
            "conditions": [{"type": "Ready", "status": ready}]}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    #[test]
    fn newer_node_reports_address_conflict() {
        let ip = "10.0.2.15".parse().unwrap();
        let nodes = [node("b", 1, "10.0.2.15", "True"), node("a", 2, "10.0.2.15", "True")];
        assert_eq!(older_node_with_ip(&nodes, "a", ip).as_deref(), Some("b"));
        assert_eq!(older_node_with_ip(&nodes, "b", ip), None);
        assert_eq!(older_node_with_ip(&nodes, "a", "10.0.2.16".parse().unwrap()), None);
        assert_eq!(older_node_with_ip(&nodes, "not there yet", ip), None);
    }

    #[test]
    fn node_that_is_not_ready_causes_no_conflict() {
        let nodes = [node("b", 1, "10.0.2.15", "Unknown"), node("a", 2, "10.0.2.15", "True")];
        assert_eq!(older_node_with_ip(&nodes, "a", "10.0.2.15".parse().unwrap()), None);
    }
}
