//! Extended resources that are advertised by patching the node's `status.capacity`. The node copies them to
//! `status.allocatable` and removes them when they are no longer advertised. Pure; called by `node_status`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::NodeStatus;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// The changes that `status.allocatable` needs. `None` removes a resource.
pub(crate) fn allocatable_changes(stored: &NodeStatus) -> BTreeMap<String, Option<Quantity>> {
    // Any domain counts here: node-feature-discovery advertises in `feature.node.kubernetes.io`. Like upstream's
    // kubelet, the node removes only the resources of other domains.
    let advertised = stored.capacity.iter().flatten().filter(|(name, _)| name.contains('/'));
    let allocatable = |name: &String| stored.allocatable.as_ref().and_then(|all| all.get(name));
    let mut changes: BTreeMap<_, _> = advertised
        .filter(|(name, amount)| allocatable(name) != Some(*amount))
        .map(|(name, amount)| (name.clone(), Some(amount.clone())))
        .collect();
    let capacity = |name: &String| stored.capacity.as_ref().is_some_and(|all| all.contains_key(name));
    let gone = stored.allocatable.iter().flatten().map(|(name, _)| name);
    changes.extend(gone.filter(|name| is_extended(name) && !capacity(name)).map(|name| (name.clone(), None)));
    changes
}

/// Whether the name is in a domain other than `kubernetes.io`.
pub(crate) fn is_extended(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn changes(capacity: Value, allocatable: Value) -> Value {
        let stored = serde_json::from_value(json!({"capacity": capacity, "allocatable": allocatable})).unwrap();
        json!(allocatable_changes(&stored))
    }

    #[test]
    fn allocatable_follows_advertised_resources() {
        assert_eq!(
            changes(json!({"cpu": "2", "example.com/a": "4"}), json!({"cpu": "1"})),
            json!({"example.com/a": "4"})
        );
        assert_eq!(changes(json!({"example.com/a": "4"}), json!({"example.com/a": "4"})), json!({}));
        assert_eq!(
            changes(json!({"example.com/a": "5"}), json!({"example.com/a": "4", "example.com/b": "1"})),
            json!({"example.com/a": "5", "example.com/b": null})
        );
        assert_eq!(changes(json!({}), json!({"cpu": "1", "x.kubernetes.io/y": "1"})), json!({}));
    }

    #[test]
    fn a_resource_in_a_kubernetes_io_domain_becomes_allocatable() {
        let advertised = json!({"feature.node.kubernetes.io/dongle": "2"});

        assert_eq!(changes(advertised.clone(), json!({})), advertised);
        assert_eq!(changes(advertised.clone(), advertised), json!({}));
    }
}
