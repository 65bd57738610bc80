//! Reports that two nodes have the same IP address. The node that got the address later reports the conflict in its
//! status, because the other nodes can reach only one of them.

use client::EventType;
use k8s_openapi::api::core::v1::NodeStatus;
use net::Backend;

use crate::network::conflicts::earlier_node_with_ip;
use crate::node_status::NodeStatusContext;

/// The condition type and event reason. Upstream's NetworkUnavailable is not used because it prevents scheduling: hosts
/// behind separate routers can share an address and still run pods that need no other node.
pub(crate) const CONFLICT: &str = "AddressConflict";

/// The condition message if a Ready node had the same address first.
pub(crate) fn conflict(context: &NodeStatusContext) -> Option<String> {
    // WireGuard identifies nodes by their keys.
    if context.net.config().backend == Backend::Wireguard {
        return None;
    }
    let nodes = context.node.list();
    let found = |ip| Some((ip, earlier_node_with_ip(&nodes, &context.config.name, ip)?));
    let (ip, owner) = context.ips().into_iter().find_map(found)?;
    Some(format!(
        "address {ip} is also used by node {owner}, which had it first: choose another address with --node-ip or \
         --iface, or behind NAT give each of the two nodes its own --node-external-ip and set --network-external-ip"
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
