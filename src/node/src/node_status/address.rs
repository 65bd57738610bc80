//! The node's address: it may change while the node runs, and no two nodes can have the same one. Whoever is the younger of two
//! says so in its status: to the others there is only one of them.

use std::net::IpAddr;
use std::sync::Arc;

use client::EventType;
use k8s_openapi::api::core::v1::{Node as NodeObject, NodeStatus};
use net::Backend;
use objects::nodes::is_ready;

use crate::node_status::NodeStatusContext;

/// The condition, and its event. Not upstream's NetworkUnavailable, which keeps pods away: boxes behind routers of their own may well
/// have one address, and run pods that need no others.
pub(crate) const CONFLICT: &str = "AddressConflict";

/// What to say of a living node that had this node's address before it did.
pub(crate) fn conflict(context: &NodeStatusContext) -> Option<String> {
    // By WireGuard, nodes are told apart by their keys.
    if context.net.config().backend == Backend::Wireguard {
        return None;
    }
    let nodes = context.node.list();
    let found = |ip| Some((ip, elder(&nodes, &context.config.name, ip)?));
    let (ip, elder) = context.ips().into_iter().find_map(found)?;
    Some(format!(
        "address {ip} is that of node {elder} as well: start rk on one of them with --node-ip or --iface, for an address by which \
         the others reach it"
    ))
}

/// Whether the status that was written says something else of the node's address than holds now.
pub(crate) fn is_news(context: &NodeStatusContext, written: &NodeStatus) -> bool {
    conflict(context).is_some() != holds(written)
}

/// Tells of a conflict that has come.
pub(crate) fn announce(context: &NodeStatusContext, old: Option<&NodeStatus>, new: &NodeStatus) {
    if holds(new)
        && !old.is_some_and(holds)
        && let Some(message) = conflict(context)
    {
        tracing::warn!("{message}");
        context.node_event(EventType::Warning, CONFLICT, message);
    }
}

fn holds(status: &NodeStatus) -> bool {
    status.conditions.iter().flatten().any(|one| one.type_ == CONFLICT && one.status == "True")
}

fn elder(nodes: &[Arc<NodeObject>], own: &str, ip: IpAddr) -> Option<String> {
    let age = |node: &NodeObject| {
        let made = node.metadata.creation_timestamp.as_ref().map(|at| at.0);
        (made, node.metadata.name.clone().unwrap_or_default())
    };
    let me = nodes.iter().map(|node| age(node)).find(|(_, name)| name == own)?;
    let rivals = nodes.iter().filter(|node| is_at(node, ip) && is_ready(node)).map(|node| age(node));
    rivals.filter(|rival| *rival < me).min().map(|(_, name)| name)
}

fn is_at(node: &NodeObject, ip: IpAddr) -> bool {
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
    fn of_two_nodes_with_one_address_the_younger_is_told() {
        let ip = "10.0.2.15".parse().unwrap();
        let nodes = [node("b", 1, "10.0.2.15", "True"), node("a", 2, "10.0.2.15", "True")];
        assert_eq!(elder(&nodes, "a", ip).as_deref(), Some("b"));
        assert_eq!(elder(&nodes, "b", ip), None);
        assert_eq!(elder(&nodes, "a", "10.0.2.16".parse().unwrap()), None);
        assert_eq!(elder(&nodes, "not there yet", ip), None);
    }

    #[test]
    fn a_machine_that_is_gone_keeps_no_address() {
        let nodes = [node("b", 1, "10.0.2.15", "Unknown"), node("a", 2, "10.0.2.15", "True")];
        assert_eq!(elder(&nodes, "a", "10.0.2.15".parse().unwrap()), None);
    }
}
