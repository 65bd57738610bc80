//! Reports PersistentVolumeClaims that are nearly full, from the kubelet Summary API.

use super::memory::{PodRef, Summary};
use super::report::Finding;
use serde::Deserialize;
use std::collections::BTreeMap;

const MIN_FREE_PERCENT: u64 = 5;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct FsStats {
    capacity_bytes: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct VolumeStats {
    pvc_ref: Option<PodRef>,
    available_bytes: u64,
    capacity_bytes: u64,
}

/// Reports each PVC once. Volumes on the node's own disk are skipped, because DiskPressure covers them.
pub(super) fn full(nodes: &[&Summary]) -> Vec<Finding> {
    let mut found = BTreeMap::new();
    for node in nodes {
        for volume in node.pods.iter().flat_map(|pod| &pod.volume) {
            let Some(claim) = &volume.pvc_ref else { continue };
            let VolumeStats { available_bytes, capacity_bytes, .. } = *volume;
            let is_own = capacity_bytes != node.node.fs.capacity_bytes;
            if is_own && available_bytes.saturating_mul(100) < capacity_bytes.saturating_mul(MIN_FREE_PERCENT) {
                found.insert((&claim.namespace, &claim.name), (available_bytes, capacity_bytes));
            }
        }
    }
    let findings = found.into_iter().map(|((namespace, name), (free, all))| {
        let what = format!(
            "PersistentVolumeClaim {namespace}/{name} is almost full: {} of {} MiB are free",
            free >> 20,
            all >> 20
        );
        let next =
            format!("free some space in it; rk kubectl -n {namespace} describe pvc {name} shows which pods use it");
        Finding::new(what, next)
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn reports_a_full_pvc_once_and_ignores_the_node_disk() {
        let volume = |name: &str, free: u64, all: u64| {
            let claim = json!({"namespace": "shop", "name": name});
            json!({"name": "v", "pvcRef": claim, "availableBytes": free << 20, "capacityBytes": all << 20})
        };
        let volumes = json!([volume("db", 0, 10), volume("roomy", 5, 10), volume("shared", 1, 1000), {"name": "tmp"}]);
        let pod = json!({"podRef": {"namespace": "shop", "name": "a"}, "volume": volumes});
        let node = json!({"node": {"nodeName": "n", "fs": {"capacityBytes": 1000 << 20}}, "pods": [pod, pod]});
        let found = full(&[&serde_json::from_value(node).unwrap()]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].what, "PersistentVolumeClaim shop/db is almost full: 0 of 10 MiB are free");
    }
}
