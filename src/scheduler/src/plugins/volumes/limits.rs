//! Enforces the CSINode volume limit of each driver, and `preventPodSchedulingIfMissing`.

use crate::plugins::Rejection;
use crate::state::{ClaimName, Cluster, NodeInfo, PodInfo};
use objects::volumes::{class_of, volume_of};
use std::collections::{HashMap, HashSet};

const TOO_MANY: &str = "node(s) exceed max volume count";

/// A driver and a volume handle. A volume that is not provisioned yet is identified by its PVC.
type Used<'a> = (&'a str, String);

pub(super) fn filter(pod: &PodInfo, node: &NodeInfo, cluster: &Cluster) -> Result<(), Rejection> {
    if pod.claims.is_empty() {
        return Ok(());
    }
    let drivers = cluster.csi_nodes.get(node.name()).map(|node| node.spec.drivers.as_slice()).unwrap_or_default();
    let missing = used(pod, cluster).map(|(driver, _)| driver).find(|driver| {
        let rules = cluster.csi_drivers.get(*driver);
        let first = rules.is_some_and(|rules| rules.spec.prevent_pod_scheduling_if_missing == Some(true));
        first && !drivers.iter().any(|there| there.name == **driver)
    });
    if let Some(driver) = missing {
        return Err(Rejection::unresolvable(format!("{driver} CSI driver is not installed on the node")));
    }
    let limits = drivers.iter().filter_map(|driver| Some((driver.name.as_str(), driver.allocatable.as_ref()?.count?)));
    let mut limits = limits.peekable();
    if limits.peek().is_none() {
        return Ok(());
    }
    let new: HashSet<Used<'_>> = used(pod, cluster).collect();
    if new.is_empty() {
        return Ok(());
    }
    let mut attached: HashSet<Used<'_>> = node.pods.iter().flat_map(|other| used(other, cluster)).collect();
    // A volume without pods still counts until it is detached.
    attached.extend(attachments(node, cluster));
    for (driver, limit) in limits {
        let of_driver = |used: &&Used<'_>| used.0 == driver;
        let more = new.difference(&attached).filter(of_driver).count();
        let all = attached.iter().filter(of_driver).count() + more;
        if more > 0 && all > usize::try_from(limit).unwrap_or(0) {
            return Err(Rejection::resolvable(TOO_MANY));
        }
    }
    Ok(())
}

fn attachments<'a>(node: &NodeInfo, cluster: &'a Cluster) -> impl Iterator<Item = Used<'a>> {
    let all = cluster.attachments.get(node.name()).into_iter().flat_map(HashMap::values);
    all.filter_map(move |attachment| {
        let volume = cluster.volumes.get(attachment.spec.source.persistent_volume_name.as_deref()?)?;
        Some((attachment.spec.attacher.as_str(), volume.spec.as_ref()?.csi.as_ref()?.volume_handle.clone()))
    })
}

fn used<'a>(pod: &'a PodInfo, cluster: &'a Cluster) -> impl Iterator<Item = Used<'a>> {
    pod.claims.iter().filter_map(move |ClaimName { name, .. }| {
        let claim = cluster.claim(pod, name)?;
        if let Some(volume) = volume_of(claim).and_then(|volume| cluster.volumes.get(volume)) {
            let csi = volume.spec.as_ref()?.csi.as_ref()?;
            return Some((csi.driver.as_str(), csi.volume_handle.clone()));
        }
        let class = cluster.classes.get(class_of(claim))?;
        Some((class.provisioner.as_str(), format!("{}/{name}", pod.namespace())))
    })
}
