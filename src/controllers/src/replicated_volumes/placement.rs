//! Chooses the nodes of new replicas. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::StorageClass;
use objects::pods::CachedPod;
use objects::replicated_volumes::{Replication, allocated_bytes, obstacle};

/// An event names the reasons of at most this many nodes.
const MAX_REASONS: usize = 5;

pub(super) struct Placement<'a> {
    pub(super) nodes: &'a [Arc<Node>],
    /// The pods that use the volume.
    pub(super) pods: &'a [&'a CachedPod],
    pub(super) class: Option<&'a StorageClass>,
    /// The records of all volumes.
    pub(super) records: &'a [Replication],
    /// These nodes come first, in this order.
    pub(super) preferred: &'a [&'a str],
}

impl<'a> Placement<'a> {
    /// The best `N` nodes other than `except`, or why there are not enough.
    pub(super) fn choose<const N: usize>(&self, except: &str) -> Result<[&'a str; N], String> {
        let specs: Vec<_> = self.pods.iter().filter_map(|pod| pod.spec.as_deref()).collect();
        let (mut fit, mut reasons) = (Vec::new(), Vec::new());
        for node in self.nodes {
            let Some(name) = node.metadata.name.as_deref().filter(|name| *name != except) else { continue };
            match obstacle(node, &specs, self.class) {
                None => fit.push(name),
                Some(reason) => reasons.push(format!("node {name}: {reason}")),
            }
        }
        let rank = |name: &str| self.preferred.iter().position(|one| *one == name).unwrap_or(usize::MAX);
        fit.sort_by_cached_key(|name| (rank(name), allocated_bytes(name, self.records), *name));
        fit.first_chunk().copied().ok_or_else(|| {
            reasons.sort();
            reasons.truncate(MAX_REASONS);
            if reasons.is_empty() {
                reasons.push("add a node, or use the StorageClass local-path".to_owned());
            }
            format!(
                "a replicated volume needs two nodes with DRBD (`rk check` on a node lists what it lacks): {}",
                reasons.join("; ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::replicated_volumes::{SUPPORT, SUPPORTED};
    use serde_json::{from_value, json};

    fn node(name: &str, support: Option<&str>) -> Arc<Node> {
        let annotations = support.map(|support| json!({SUPPORT: support}));
        let metadata = json!({"name": name, "labels": {"zone": name}, "annotations": annotations});
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        Arc::new(from_value(json!({"metadata": metadata, "status": status})).unwrap())
    }

    #[test]
    fn prefers_the_selected_node_and_then_the_emptiest() {
        let nodes = ["a", "b", "c", "d"].map(|name| node(name, Some(SUPPORTED)));
        let records = [Replication::new("v".into(), String::new(), 17000, 1 << 30, ["a", "b"])];
        let placement = Placement { nodes: &nodes, pods: &[], class: None, records: &records, preferred: &["b"] };
        assert_eq!(placement.choose(""), Ok(["b", "c"]));
        assert_eq!(placement.choose("b"), Ok(["c"]));
        let term = json!({"matchLabelExpressions": [{"key": "zone", "values": ["a", "d"]}]});
        let class = from_value(json!({"provisioner": "", "allowedTopologies": [term]})).unwrap();
        assert_eq!(Placement { class: Some(&class), ..placement }.choose(""), Ok(["d", "a"]));
    }

    #[test]
    fn one_suitable_node_is_not_enough() {
        let nodes = [node("a", Some(SUPPORTED)), node("b", None)];
        let error = |nodes| Placement { nodes, pods: &[], class: None, records: &[], preferred: &[] }.choose::<2>("");
        assert!(error(&nodes).unwrap_err().contains("node b: drbdsetup is not installed"));
        assert!(error(&nodes[..1]).unwrap_err().contains("add a node"));
    }
}
