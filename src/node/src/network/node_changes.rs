//! Filters Node changes. Most are status updates of other nodes, which must not cause work that grows with the cluster.

use client::{Change, Subscription};
use k8s_openapi::api::core::v1::Node;
use objects::nodes::is_ready;

/// Whether the change can affect the network of the node `own`: it adds or deletes a Node, changes its labels,
/// annotations, pod CIDRs or addresses, or concerns the node `own` itself.
pub(crate) fn affects_network(change: &Change<Node>, own: &str) -> bool {
    fn network(node: &Node) -> impl PartialEq + '_ {
        let meta = &node.metadata;
        let cidrs = node.spec.as_ref().map(|spec| (&spec.pod_cidr, &spec.pod_cidrs));
        let addresses = node.status.as_ref().and_then(|status| status.addresses.as_ref());
        (&meta.labels, &meta.annotations, &meta.deletion_timestamp, cidrs, addresses)
    }
    let new = change.object();
    new.metadata.name.as_deref() == Some(own) || change.old().is_none_or(|old| network(old) != network(new))
}

/// Whether a Node has become ready or not ready.
pub(crate) fn affects_readiness(change: &Change<Node>) -> bool {
    change.old().is_some_and(|old| is_ready(old) != is_ready(change.object()))
}

/// Waits for a relevant change. Returns false if the informers have stopped. Cancel safe.
pub(crate) async fn next(changes: &mut Subscription<Node>, is_relevant: impl Fn(&Change<Node>) -> bool) -> bool {
    while let Some(change) = changes.next().await {
        if is_relevant(&change) {
            return true;
        }
    }
    false
}

/// Consumes the pending changes, and returns whether any of them can affect the network of the node `own`.
pub(crate) fn drain(changes: &mut Subscription<Node>, own: &str) -> bool {
    std::iter::from_fn(|| changes.try_next()).filter(|change| affects_network(change, own)).count() > 0
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;

    fn update(pointer: &str, value: Value) -> Change<Node> {
        let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": "2026-01-01T00:00:00Z"});
        let old = json!({"metadata": {"name": "a", "labels": {}, "annotations": {}}, "spec": {"podCIDR": "10.42.1.0/24"},
            "status": {"conditions": [ready], "addresses": [], "images": []}});
        let mut new = old.clone();
        *new.pointer_mut(pointer).unwrap() = value;
        let [old, new] = [old, new].map(|node| Arc::new(serde_json::from_value::<Node>(node).unwrap()));
        Change::Modified { old, new }
    }

    #[test]
    fn status_updates_of_other_nodes_are_ignored() {
        let heartbeat = update("/status/conditions/0/lastHeartbeatTime", json!("2026-01-01T00:05:00Z"));
        for change in [heartbeat, update("/status/images", json!([{"names": ["web"]}]))] {
            assert!(!affects_network(&change, "b") && !affects_readiness(&change));
            assert!(affects_network(&change, "a"));
        }
        let failed = update("/status/conditions/0/status", json!("Unknown"));
        assert!(!affects_network(&failed, "b") && affects_readiness(&failed));
    }

    #[test]
    fn network_properties_of_other_nodes_are_relevant() {
        for change in [
            update("/metadata/labels", json!({"a": "b"})),
            update("/metadata/annotations", json!({"a": "b"})),
            update("/spec/podCIDR", json!("10.42.2.0/24")),
            update("/status/addresses", json!([{"type": "InternalIP", "address": "192.0.2.7"}])),
            Change::Added(Arc::default()),
            Change::Deleted(Arc::default()),
        ] {
            assert!(affects_network(&change, "b"), "{change:?}");
        }
    }
}
