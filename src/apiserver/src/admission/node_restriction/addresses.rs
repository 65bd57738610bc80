//! Restricts the addresses that a node reports. Every host trusts them, so a new address must not belong to a pod or
//! Service, whose traffic it would cut off, or be the API server's virtual IP. Another node's address is allowed,
//! because hosts behind NAT often share one; [`super::claims`] records which node had it first.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use objects::{
    load_balancers::{REASON_NODE_ADDRESSES, REASON_POOL_ADDRESS},
    status::Status,
};
use serde_json::Value;

use super::{AdmissionContext, AdmissionOperation};
use crate::{
    admission::{
        compiled_cache::CompiledCache,
        external_addresses::{external_ips, load_balancer_ips, virtual_ip},
        reserved_ports::address_source,
        stored_addresses::{self, NodeAddresses},
    },
    state::alloc::service_cidrs,
};

/// The limit on a node's IP addresses, because each is copied into the status of every load balancer and Ingress.
const MAX_ADDRESSES: usize = 16;

/// The networks that Nodes and Services use. Only changed objects are parsed again, because every node that registers
/// needs all of them.
pub(crate) struct ReservedNetworks {
    nodes: CompiledCache<Result<Vec<IpNet>, Status>>,
    services: CompiledCache<Result<ServiceNetworks, Status>>,
}

/// The addresses of a Service that a new Node, and an existing Node, may not report.
struct ServiceNetworks {
    on_create: Vec<IpNet>,
    on_update: Vec<IpNet>,
}

impl ReservedNetworks {
    pub(crate) fn new() -> ReservedNetworks {
        ReservedNetworks { nodes: CompiledCache::new("nodes"), services: CompiledCache::new("services") }
    }

    fn current(&self, review: &AdmissionContext<'_>) -> Result<Vec<IpNet>, Status> {
        let nodes = self.nodes.get_with(review.api, |entry| {
            vec![entry.typed::<NodeAddresses>().map(|node| node.pod_cidrs().collect())]
        })?;
        let services = self.services.get_with(review.api, |entry| {
            vec![stored_addresses::service(&entry.value).map(|service| ServiceNetworks {
                on_create: service_addresses(&service, AdmissionOperation::Create),
                on_update: service_addresses(&service, AdmissionOperation::Update),
            })]
        })?;
        let mut networks = Vec::new();
        for node in nodes.iter() {
            networks.extend_from_slice(Result::as_ref(node).map_err(Status::clone)?);
        }
        let is_create = review.operation == AdmissionOperation::Create;
        for service in services.iter() {
            let service = Result::as_ref(service).map_err(Status::clone)?;
            networks.extend_from_slice(if is_create { &service.on_create } else { &service.on_update });
        }
        Ok(networks)
    }
}

/// The reason to deny the node's addresses, if any. Pod CIDRs that are assigned later are protected by the hosts
/// themselves.
pub(super) fn denial_reason(review: &AdmissionContext<'_>, object: Option<&Value>) -> Result<Option<String>, Status> {
    let fresh = new_addresses(object, review.old);
    if fresh.is_empty() {
        return Ok(None);
    }
    if object.is_some_and(|node| addresses(node).len() > MAX_ADDRESSES) {
        return Ok(Some(format!("a node cannot report more than {MAX_ADDRESSES} IP addresses")));
    }
    if let Some(ip) = virtual_ip(review)?.filter(|ip| fresh.contains(ip)) {
        return Ok(Some(format!("a node cannot have the address {ip}, which is the API server's virtual IP")));
    }
    let mut taken = service_cidrs::all(review.api)?;
    taken.extend(review.api.reserved_networks.current(review)?);
    let found = fresh.into_iter().find(|ip| taken.iter().any(|range| range.contains(ip)));
    Ok(found.map(|ip| format!("a node cannot have the address {ip}, which belongs to a pod CIDR or a Service")))
}

/// The addresses, of any type, that the node did not have before.
fn new_addresses(new: Option<&Value>, old: Option<&Value>) -> Vec<IpAddr> {
    let known = old.map(addresses).unwrap_or_default();
    let mut all = new.map(addresses).unwrap_or_default();
    all.retain(|ip| !known.contains(ip));
    all
}

pub(super) fn addresses(node: &Value) -> Vec<IpAddr> {
    let list = node.pointer("/status/addresses").and_then(Value::as_array).into_iter().flatten();
    let texts = list.filter_map(|address| address["address"].as_str());
    texts.filter_map(|text| text.parse::<IpAddr>().ok()).map(|ip| ip.to_canonical()).collect()
}

/// A load balancer may publish node addresses, so a node that registers again may find its own address there. That
/// does not apply to pool addresses, which the other nodes would stop forwarding. The node addresses that rk's own
/// load balancer publishes are never reserved: two nodes that swap addresses would wait for each other forever.
fn service_addresses(service: &Service, operation: AdmissionOperation) -> Vec<IpNet> {
    let may_be_own = match address_source(service) {
        Some(REASON_NODE_ADDRESSES) => true,
        Some(REASON_POOL_ADDRESS) => false,
        _ => operation == AdmissionOperation::Create,
    };
    let balanced = if may_be_own { Vec::new() } else { load_balancer_ips(service) };
    let all = external_ips(service).into_iter().chain(balanced);
    all.filter_map(|text| text.parse::<IpAddr>().ok()).map(|ip| IpNet::from(ip.to_canonical())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn address_type_does_not_affect_whether_it_is_new() {
        let node = |list: &[(&str, &str)]| {
            let list: Vec<Value> = list.iter().map(|(kind, ip)| json!({"type": kind, "address": ip})).collect();
            json!({"status": {"addresses": list}})
        };
        let old = node(&[("InternalIP", "192.0.2.1"), ("Hostname", "a")]);
        let new = node(&[("InternalIP", "::ffff:192.0.2.1"), ("Hostname", "10.42.0.77")]);
        assert_eq!(new_addresses(Some(&new), Some(&old)), ["10.42.0.77".parse::<IpAddr>().unwrap()]);
        assert_eq!(new_addresses(Some(&old), None), ["192.0.2.1".parse::<IpAddr>().unwrap()]);
        assert!(new_addresses(None, Some(&old)).is_empty());
    }

    #[test]
    fn node_may_move_to_an_address_that_a_load_balancer_took_from_another_node() {
        let condition = json!({"type": "rk.io/LoadBalancer", "status": "True", "reason": REASON_NODE_ADDRESSES,
            "lastTransitionTime": "2026-01-01T00:00:00Z", "message": ""});
        let status = json!({"conditions": [condition], "loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
        let service = serde_json::from_value(json!({"status": status})).unwrap();
        assert_eq!(service_addresses(&service, AdmissionOperation::Update), []);
    }

    #[test]
    fn reregistering_node_may_have_a_load_balancer_address() {
        let service = json!({"spec": {"externalIPs": ["203.0.113.5"]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});
        let service = serde_json::from_value(service).unwrap();
        let net = |text: &str| text.parse::<IpNet>().unwrap();
        assert_eq!(service_addresses(&service, AdmissionOperation::Create), [net("203.0.113.5/32")]);
        assert_eq!(
            service_addresses(&service, AdmissionOperation::Update),
            [net("203.0.113.5/32"), net("192.0.2.1/32")]
        );
        let condition = json!({"type": "rk.io/LoadBalancer", "status": "True", "reason": REASON_POOL_ADDRESS,
            "lastTransitionTime": "2026-01-01T00:00:00Z", "message": ""});
        let pooled = json!({"status": {"conditions": [condition], "loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}}});
        let pooled = serde_json::from_value(pooled).unwrap();
        assert_eq!(service_addresses(&pooled, AdmissionOperation::Create), [net("192.0.2.9/32")]);
    }
}
