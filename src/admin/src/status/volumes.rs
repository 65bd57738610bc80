//! Claims that are nearly full, as the nodes count them. Pure.

use super::judge::Finding;
use super::memory::{PodRef, Summary};
use serde::Deserialize;
use std::collections::BTreeMap;

/// So many hundredths of a volume are little room.
const LITTLE: u64 = 5;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Disk {
    capacity_bytes: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Volume {
    pvc_ref: Option<PodRef>,
    available_bytes: u64,
    capacity_bytes: u64,
}

/// Each claim once. What shares the node's own disk is left to the node, which says itself when that is full.
pub(super) fn full(nodes: &[Summary]) -> Vec<Finding> {
    let mut found = BTreeMap::new();
    for node in nodes {
        for volume in node.pods.iter().flat_map(|pod| &pod.volume) {
            let Some(claim) = &volume.pvc_ref else { continue };
            let Volume { available_bytes, capacity_bytes, .. } = *volume;
            let is_own = capacity_bytes != node.node.fs.capacity_bytes;
            if is_own && available_bytes.saturating_mul(100) < capacity_bytes.saturating_mul(LITTLE) {
                found.insert((&claim.namespace, &claim.name), (available_bytes, capacity_bytes));
            }
        }
    }
    let told = found.into_iter().map(|((namespace, name), (free, all))| {
        let what = format!("claim {namespace}/{name} is full: {} of {} MiB are free", free >> 20, all >> 20);
        let next = format!("make room in it; rk kubectl -n {namespace} describe pvc {name} says which pods use it");
        Finding::new(what, next)
    });
    told.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_full_claim_is_told_once_and_the_disk_of_the_node_is_not_its_matter() {
        let volume = |name: &str, free: u64, all: u64| {
            let claim = json!({"namespace": "shop", "name": name});
            json!({"name": "v", "pvcRef": claim, "availableBytes": free << 20, "capacityBytes": all << 20})
        };
        let volumes = json!([volume("db", 0, 10), volume("roomy", 5, 10), volume("shared", 1, 1000), {"name": "tmp"}]);
        let pod = json!({"podRef": {"namespace": "shop", "name": "a"}, "volume": volumes});
        let node = json!({"node": {"nodeName": "n", "fs": {"capacityBytes": 1000 << 20}}, "pods": [pod, pod]});
        let found = full(&[serde_json::from_value(node).unwrap()]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].what, "claim shop/db is full: 0 of 10 MiB are free");
    }
}
