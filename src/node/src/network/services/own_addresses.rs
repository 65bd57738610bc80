//! Limits load balancers on node addresses to this node's own addresses. Nobody verifies the addresses that another
//! node reports, so forwarding them would let that node divert this node's traffic for any address. Pure.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use objects::load_balancers::{REASON_NODE_ADDRESSES, served_by};

/// The addresses in the node's status, and its local addresses `ips`.
pub(super) fn of(node: Option<&Node>, ips: &[IpAddr]) -> Vec<IpAddr> {
    let status = node.and_then(|node| node.status.as_ref());
    let reported = status.into_iter().flat_map(|status| status.addresses.iter().flatten());
    reported.filter_map(|one| one.address.parse().ok()).chain(ips.iter().copied()).collect()
}

/// Removes the addresses of other nodes from the Services' status.
pub(super) fn retain(services: &mut [Arc<Service>], own: &[IpAddr]) {
    let is_own = |text: &str| text.parse::<IpAddr>().is_ok_and(|ip| own.contains(&ip));
    for service in services.iter_mut().filter(|service| served_by(service) == Some(REASON_NODE_ADDRESSES)) {
        let balancer = Arc::make_mut(service).status.as_mut().and_then(|status| status.load_balancer.as_mut());
        if let Some(ingress) = balancer.and_then(|balancer| balancer.ingress.as_mut()) {
            ingress.retain(|one| one.ip.as_deref().is_some_and(is_own));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::load_balancers::{CONDITION, REASON_POOL_ADDRESS, all_published};
    use serde_json::json;

    #[test]
    fn forwards_pool_addresses_and_only_its_own_node_addresses() {
        let service = |reason: &str| -> Arc<Service> {
            let condition = json!({"type": CONDITION, "status": "True", "reason": reason, "message": "",
                "lastTransitionTime": "2026-01-01T00:00:00Z"});
            let ingress = json!([{"ip": "192.0.2.1"}, {"ip": "198.51.100.1"}, {"ip": "203.0.113.9"}]);
            let status = json!({"loadBalancer": {"ingress": ingress}, "conditions": [condition]});
            Arc::new(serde_json::from_value(json!({ "status": status })).unwrap())
        };
        let node = json!({"status": {"addresses": [{"type": "ExternalIP", "address": "198.51.100.1"}]}});
        let mut services = [service(REASON_NODE_ADDRESSES), service(REASON_POOL_ADDRESS)];
        retain(&mut services, &of(Some(&serde_json::from_value(node).unwrap()), &[[192, 0, 2, 1].into()]));
        assert_eq!(all_published(&services[0]), [[192, 0, 2, 1], [198, 51, 100, 1]].map(IpAddr::from));
        assert_eq!(all_published(&services[1]).len(), 3);
    }
}
