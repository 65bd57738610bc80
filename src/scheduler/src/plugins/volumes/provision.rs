//! Checks whether a volume can be provisioned for a node, from `allowedTopologies` and CSIStorageCapacity.

use super::{BIND_CONFLICT, NOT_ENOUGH_SPACE};
use crate::state::{Cluster, NodeInfo};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, TopologySelectorTerm};
use k8s_openapi::api::storage::v1::{CSIStorageCapacity, StorageClass};
use objects::quantity::Quantity;
use objects::selector::Selector;
use objects::volumes::{NO_PROVISIONER, requested};

/// `Err` is the reason why not.
pub(super) fn possible(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &NodeInfo,
    cluster: &Cluster,
) -> Result<(), &'static str> {
    let topologies = class.allowed_topologies.as_deref().unwrap_or_default();
    let allowed = topologies.is_empty() || topologies.iter().any(|term| includes(term, node));
    if class.provisioner.is_empty() || class.provisioner == NO_PROVISIONER || !allowed {
        return Err(BIND_CONFLICT);
    }
    // Only drivers with `storageCapacity` report capacity.
    let driver = cluster.csi_drivers.get(&class.provisioner);
    if driver.is_none_or(|driver| driver.spec.storage_capacity != Some(true)) {
        return Ok(());
    }
    let size = requested(claim);
    let name = class.metadata.name.as_deref().unwrap_or_default();
    let mut capacities = cluster.capacities.values().filter(|capacity| capacity.storage_class_name == name);
    match capacities.any(|capacity| suffices(capacity, size) && is_near(capacity, node)) {
        true => Ok(()),
        false => Err(NOT_ENOUGH_SPACE),
    }
}

/// A term without requirements includes nothing.
fn includes(term: &TopologySelectorTerm, node: &NodeInfo) -> bool {
    let wanted = term.match_label_expressions.as_deref().unwrap_or_default();
    let holds = |key: &str, values: &[String]| node.label(key).is_some_and(|own| values.iter().any(|one| one == own));
    !wanted.is_empty() && wanted.iter().all(|one| holds(&one.key, &one.values))
}

fn suffices(capacity: &CSIStorageCapacity, size: Quantity) -> bool {
    let limit = capacity.maximum_volume_size.as_ref().or(capacity.capacity.as_ref());
    limit.is_some_and(|limit| Quantity::of(limit) >= size)
}

/// A capacity without a topology is accessible from no node.
fn is_near(capacity: &CSIStorageCapacity, node: &NodeInfo) -> bool {
    let Some(topology) = &capacity.node_topology else { return false };
    Selector::from_label_selector(Some(topology)).is_ok_and(|selector| selector.matches_labels(node.labels()))
}
