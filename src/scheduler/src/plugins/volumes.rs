//! The volume plugins: filter nodes by access to a pod's bound PVs, and by whether its unbound PVCs can be matched or
//! provisioned there.
//!
//! PVCs with `Immediate` binding must be bound first. `WaitForFirstConsumer` PVCs are matched here for each node, and
//! `binding` completes them.

mod limits;
mod provision;
mod restrictions;

use super::Rejection;
use crate::state::{ClaimName, Cluster, NodeInfo, PodInfo};
use crate::volume_binding::VolumeBinding;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use objects::replicated_volumes;
use objects::selector::node_selector_matches;
use objects::volumes::{
    Fit, SELECTED_NODE, VolumeMatcher, annotation, awaits_consumer, class_of, is_ready, requested, volume_of,
};
use std::collections::HashSet;
use std::sync::Arc;

const NODE_AFFINITY_CONFLICT: &str = "node(s) didn't match PersistentVolume's node affinity";
const BIND_CONFLICT: &str = "node(s) didn't find available persistent volumes to bind";
const NOT_ENOUGH_SPACE: &str = "node(s) did not have enough free storage";
const ZONE_CONFLICT: &str = "node(s) had no available volume zone";

#[derive(Debug, Clone)]
pub(super) struct VolumeState<'a> {
    pod: &'a PodInfo,
    cluster: &'a Cluster,
    /// Volumes of the claims that are bound.
    bound: Vec<&'a PersistentVolume>,
    /// The unbound PVCs, smallest first.
    unbound_claims: Vec<UnboundClaim<'a>>,
    /// UIDs of pods that use one of the pod's `ReadWriteOncePod` PVCs.
    conflicting_pods: Vec<String>,
    /// Whether any volume of the pod can reject a node.
    restricts: bool,
}

/// An unbound `WaitForFirstConsumer` PVC.
#[derive(Debug, Clone)]
struct UnboundClaim<'a> {
    claim: &'a Arc<PersistentVolumeClaim>,
    class: &'a StorageClass,
    /// The selected node, if provisioning has started.
    chosen: Option<&'a str>,
    /// A PV that is pre-bound or assumed for it.
    own: Option<&'a Arc<PersistentVolume>>,
    /// Available PVs, best match first.
    free: Vec<&'a Arc<PersistentVolume>>,
}

impl<'a> VolumeState<'a> {
    /// `Err` says why the pod cannot be placed anywhere before its claims change.
    pub(super) fn new(pod: &'a PodInfo, cluster: &'a Cluster) -> Result<Self, String> {
        let (mut bound, mut unbound_claims, mut unbound) = (Vec::new(), Vec::new(), false);
        for name in &pod.claims {
            let claim = usable(pod, name, cluster)?;
            let class = cluster.classes.get(class_of(claim)).filter(|class| awaits_consumer(claim, class));
            match (volume_of(claim), class) {
                (Some(volume), _) if is_ready(claim) => {
                    let missing = || format!("persistentvolume {volume:?} not found");
                    bound.push(cluster.volumes.get(volume).map(|volume| &**volume).ok_or_else(missing)?);
                }
                (None, Some(class)) => unbound_claims.push(UnboundClaim::new(claim, class, cluster)),
                _ => unbound = true,
            }
        }
        if unbound {
            return Err("pod has unbound immediate PersistentVolumeClaims".to_owned());
        }
        unbound_claims.sort_by_key(|one| requested(one.claim));
        let conflicting_pods = restrictions::conflicting_pods(pod, cluster);
        let restricts = !pod.claims.is_empty() || restrictions::has_disk(pod);
        Ok(Self { pod, cluster, bound, unbound_claims, conflicting_pods, restricts })
    }

    /// A copy of this state without the pods with these UIDs.
    pub(super) fn without(&self, gone: &HashSet<String>) -> Self {
        let conflicting_pods = self.conflicting_pods.iter().filter(|uid| !gone.contains(*uid)).cloned().collect();
        Self { conflicting_pods, ..self.clone() }
    }

    /// The filters in upstream's order.
    pub(super) fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        if !self.restricts {
            return Ok(());
        }
        restrictions::filter(self.pod, node, &self.conflicting_pods)?;
        limits::filter(self.pod, node, self.cluster)?;
        self.choose(node)?;
        match self.bound.iter().all(|volume| in_zone(volume, node)) {
            true => Ok(()),
            false => Err(Rejection::unresolvable(ZONE_CONFLICT)),
        }
    }

    /// The volume bindings that the pod needs to run on the node.
    pub(super) fn choose(&self, node: &NodeInfo) -> Result<Vec<VolumeBinding>, Rejection> {
        if !self.bound.iter().all(|volume| reaches(volume, node)) {
            return Err(Rejection::unresolvable(NODE_AFFINITY_CONFLICT));
        }
        let mut volume_bindings: Vec<VolumeBinding> = Vec::new();
        for one in &self.unbound_claims {
            let volume = match (one.chosen, one.own) {
                (Some(chosen), _) if chosen != node.name() => return Err(Rejection::unresolvable(BIND_CONFLICT)),
                (_, Some(own)) if !reaches(own, node) => return Err(Rejection::unresolvable(BIND_CONFLICT)),
                // Provisioning is in progress or has just finished.
                (Some(_), _) => None,
                (None, Some(own)) => Some(own),
                (None, None) => one.free_for(node, &volume_bindings),
            };
            if volume.is_none() && one.own.is_none() {
                provision::possible(one.claim, one.class, node, self.cluster).map_err(Rejection::unresolvable)?;
            }
            volume_bindings.push(VolumeBinding { claim: one.claim.clone(), volume: volume.cloned() });
        }
        Ok(volume_bindings)
    }
}

impl<'a> UnboundClaim<'a> {
    fn new(claim: &'a Arc<PersistentVolumeClaim>, class: &'a StorageClass, cluster: &'a Cluster) -> Self {
        let (seeker, assumed) = (VolumeMatcher::new(claim), &cluster.assumed_volumes);
        // Ignore a deleted node, so that the provisioner gets a new one.
        let chosen = assumed.node_for(claim).or_else(|| annotation(&claim.metadata, SELECTED_NODE));
        let chosen = chosen.filter(|name| cluster.node(name).is_some());
        let (mut own, mut free): (_, Vec<(Fit, &Arc<PersistentVolume>)>) = (None, Vec::new());
        for volume in cluster.volumes.candidates_for(claim) {
            match assumed.claim_for(volume) {
                Some(uid) if claim.metadata.uid.as_deref() == Some(uid) => own = Some(volume),
                Some(_) => {}
                None if seeker.owns(volume) => own = Some(volume),
                None => free.extend(seeker.fit(volume).map(|fit| (fit, volume))),
            }
        }
        free.sort_by(|a, b| a.0.cmp(&b.0));
        Self { claim, class, chosen, own, free: free.into_iter().map(|(_, volume)| volume).collect() }
    }

    /// The best free volume on a node, other than those that the pod's other claims get.
    fn free_for(&self, node: &NodeInfo, volume_bindings: &[VolumeBinding]) -> Option<&'a Arc<PersistentVolume>> {
        let is_taken = |volume: &Arc<PersistentVolume>| {
            volume_bindings
                .iter()
                .any(|volume_binding| volume_binding.volume.as_ref().is_some_and(|taken| Arc::ptr_eq(taken, volume)))
        };
        self.free.iter().copied().find(|volume| reaches(volume, node) && !is_taken(volume))
    }
}

/// The volume bindings that a pod needs on its selected node.
pub(crate) fn required_bindings(pod: &PodInfo, cluster: &Cluster, node: &str) -> Vec<VolumeBinding> {
    if pod.claims.is_empty() {
        return Vec::new();
    }
    let prepared = VolumeState::new(pod, cluster).ok();
    let volume_bindings = prepared.zip(cluster.node(node)).and_then(|(prepared, node)| prepared.choose(node).ok());
    volume_bindings.unwrap_or_default()
}

/// The claim, if a pod may use it.
fn usable<'a>(pod: &PodInfo, name: &ClaimName, cluster: &'a Cluster) -> Result<&'a Arc<PersistentVolumeClaim>, String> {
    let ClaimName { name, ephemeral } = name;
    let claim = cluster.claim(pod, name).ok_or_else(|| match ephemeral {
        true => format!("waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}"),
        false => format!("persistentvolumeclaim {name:?} not found"),
    })?;
    if claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Lost") {
        let volume = volume_of(claim).unwrap_or_default();
        return Err(format!("persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"));
    }
    if claim.metadata.deletion_timestamp.is_some() {
        return Err(format!("persistentvolumeclaim {name:?} is being deleted"));
    }
    let mut owners = claim.metadata.owner_references.iter().flatten();
    if *ephemeral && !owners.any(|owner| owner.controller == Some(true) && owner.uid == pod.uid()) {
        let (namespace, pod) = (pod.namespace(), pod.name());
        return Err(format!("PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)"));
    }
    Ok(claim)
}

fn reaches(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let has_usable_replica = || {
        let name = node.node.metadata.name.as_deref().unwrap_or_default();
        replicated_volumes::record(volume).is_some_and(|record| record.is_usable_on(name))
    };
    affinity.is_none_or(|selector| node_selector_matches(selector, &node.node))
        && (!replicated_volumes::is_replicated(volume) || has_usable_replica())
}

/// Labels of zones and regions, old name and new.
const ZONES: [(&str, &str); 4] = [
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("topology.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("topology.kubernetes.io/region", "topology.kubernetes.io/region"),
];

/// Whether a volume's labels allow the node's zone. A node without any is in all of them.
fn in_zone(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    let Some(labels) = volume.metadata.labels.as_ref() else { return true };
    let unzoned = ZONES.iter().all(|(key, _)| node.label(key).is_none());
    unzoned
        || ZONES.iter().all(|(key, new)| {
            let Some(zones) = labels.get(*key) else { return true };
            let of_node = node.label(key).or_else(|| node.label(new));
            of_node.is_some_and(|zone| zones.split("__").any(|one| one.trim() == zone))
        })
}
