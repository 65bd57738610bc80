//! Filters Node changes. Most are status updates of other nodes, which must not cause work that grows with the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::{Change, Informer, Subscription};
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

/// The Nodes as of the changes that have been consumed.
///
/// Code that filters changes must read Nodes here, and not from the informer. Changes are coalesced, so the informer
/// can have a state that is never delivered. If that state is reverted, the delivered change looks irrelevant.
pub(crate) struct NodeView {
    changes: Subscription<Node>,
    nodes: BTreeMap<String, Arc<Node>>,
}

impl NodeView {
    /// The view is empty until the first changes are consumed.
    pub(crate) fn new(informer: &Informer<Node>) -> Self {
        Self { changes: informer.subscribe(), nodes: BTreeMap::new() }
    }

    /// All Nodes, ordered by name.
    pub(crate) fn list(&self) -> Vec<Arc<Node>> {
        self.nodes.values().cloned().collect()
    }

    /// Waits for a relevant change. Returns false if the informers have stopped. Cancel safe.
    pub(crate) async fn next(&mut self, is_relevant: impl Fn(&Change<Node>) -> bool) -> bool {
        while let Some(change) = self.changes.next().await {
            self.apply(&change);
            if is_relevant(&change) {
                return true;
            }
        }
        false
    }

    /// Consumes the pending changes, and returns whether any of them can affect the network of the node `own`.
    pub(crate) fn drain(&mut self, own: &str) -> bool {
        let mut is_affected = false;
        while let Some(change) = self.changes.try_next() {
            self.apply(&change);
            is_affected |= affects_network(&change, own);
        }
        is_affected
    }

    fn apply(&mut self, change: &Change<Node>) {
        let name = change.object().metadata.name.clone().unwrap_or_default();
        if matches!(change, Change::Deleted(_)) {
            self.nodes.remove(&name);
        } else {
            self.nodes.insert(name, Arc::clone(change.object()));
        }
    }
}

#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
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

    #[tokio::test]
    async fn a_label_that_is_reverted_before_delivery_is_never_read() {
        async fn set_zone(fake: &FakeApi, informer: &Informer<Node>, zone: &str) {
            let node = json!({"metadata": {"name": "a", "uid": "u", "labels": {"zone": zone}}});
            fake.put(&serde_json::from_value::<Node>(node).unwrap()).unwrap();
            assert!(informer.until("", "a", |node| zone_of(node) == zone).await);
        }
        fn zone_of(node: &Node) -> String {
            node.metadata.labels.as_ref().unwrap()["zone"].clone()
        }
        let zones = |view: &NodeView| -> Vec<String> { view.list().iter().map(|node| zone_of(node)).collect() };
        let fake = FakeApi::new();
        let informers = Informers::new(fake.client());
        let informer: Informer<Node> = informers.of();
        set_zone(&fake, &informer, "east").await;
        let mut view = NodeView::new(&informer);
        assert!(view.drain("b"));

        set_zone(&fake, &informer, "west").await;
        let read = zones(&view);
        set_zone(&fake, &informer, "east").await;
        assert!(!view.drain("b"), "the two changes are coalesced");
        assert_eq!(read, ["east"]);

        set_zone(&fake, &informer, "west").await;
        assert!(view.next(|change| affects_network(change, "b")).await);
        assert_eq!(zones(&view), ["west"]);
        fake.delete::<Node>("", "a").unwrap();
        assert!(view.next(|change| affects_network(change, "b")).await);
        assert!(view.list().is_empty());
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
