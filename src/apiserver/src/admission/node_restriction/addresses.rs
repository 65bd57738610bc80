//! Addresses that a node says it has. Every host believes them, so a new one must not be where a pod or a Service is: what
//! is for these would be cut off. Another node's address is no such thing: boxes behind NAT often have one and the same.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use objects::status::Status;
use serde_json::Value;

use super::{Operation, Review};
use crate::{
    admission::external_addresses::{balanced, external},
    state::alloc::ranges,
};

/// Why a node may not have these addresses. A range that is given to a node later on is kept by the hosts themselves.
pub(super) fn refusal(review: &Review<'_>, object: Option<&Value>) -> Result<Option<String>, Status> {
    let fresh = fresh(object, review.old);
    if fresh.is_empty() {
        return Ok(None);
    }
    let hub = &review.api.hub;
    let mut taken = ranges::all(review.api)?;
    for entry in hub.kind("nodes")?.list("", |_| true).entries {
        taken.extend(of_pods(&entry.typed::<Node>()?));
    }
    for entry in hub.kind("services")?.list("", |_| true).entries {
        taken.extend(of_service(&entry.decode()?, review.operation));
    }
    let found = fresh.into_iter().find(|ip| taken.iter().any(|range| range.contains(ip)));
    Ok(found.map(|ip| format!("a node cannot have the address {ip}, which leads to pods or to a Service")))
}

/// The addresses that the node did not have before, of whatever type.
fn fresh(new: Option<&Value>, old: Option<&Value>) -> Vec<IpAddr> {
    let known = old.map(addresses).unwrap_or_default();
    let mut all = new.map(addresses).unwrap_or_default();
    all.retain(|ip| !known.contains(ip));
    all
}

fn addresses(node: &Value) -> Vec<IpAddr> {
    let list = node.pointer("/status/addresses").and_then(Value::as_array).into_iter().flatten();
    let texts = list.filter_map(|address| address["address"].as_str());
    texts.filter_map(|text| text.parse::<IpAddr>().ok()).map(|ip| ip.to_canonical()).collect()
}

fn of_pods(node: &Node) -> Vec<IpNet> {
    let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten()));
    ranges.filter_map(|range| range.parse().ok()).collect()
}

/// A load balancer may publish nodes' addresses: a node that comes back finds its own there.
fn of_service(service: &Value, operation: Operation) -> Vec<IpNet> {
    let balanced = if operation == Operation::Create { Vec::new() } else { balanced(service) };
    let all = external(service).into_iter().chain(balanced);
    all.filter_map(|text| text.parse::<IpAddr>().ok()).map(|ip| IpNet::from(ip.to_canonical())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_address_is_new_whatever_its_type_was_called() {
        let node = |list: &[(&str, &str)]| {
            let list: Vec<Value> = list.iter().map(|(kind, ip)| json!({"type": kind, "address": ip})).collect();
            json!({"status": {"addresses": list}})
        };
        let old = node(&[("InternalIP", "192.0.2.1"), ("Hostname", "a")]);
        let new = node(&[("InternalIP", "::ffff:192.0.2.1"), ("Hostname", "10.42.0.77")]);
        assert_eq!(fresh(Some(&new), Some(&old)), ["10.42.0.77".parse::<IpAddr>().unwrap()]);
        assert_eq!(fresh(Some(&old), None), ["192.0.2.1".parse::<IpAddr>().unwrap()]);
        assert!(fresh(None, Some(&old)).is_empty());
    }

    #[test]
    fn a_node_that_comes_back_may_be_what_a_balancer_publishes() {
        let service = json!({"spec": {"externalIPs": ["203.0.113.5"]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});
        let net = |text: &str| text.parse::<IpNet>().unwrap();
        assert_eq!(of_service(&service, Operation::Create), [net("203.0.113.5/32")]);
        assert_eq!(of_service(&service, Operation::Update), [net("203.0.113.5/32"), net("192.0.2.1/32")]);
    }
}
