//! Reads the load balancer addresses that a Service requests, and records which node had each of them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use objects::load_balancers::{REQUESTED_IP_ANNOTATIONS, is_gateway_service};

/// The limit on requested node addresses, so that their notes fit in a condition. Further addresses are ignored.
const MAX_NODE_ADDRESSES: usize = 64;

/// The annotations with which other load balancers request addresses.
const OTHER_ANNOTATIONS: [&str; 6] = [
    "kube-vip.io/loadbalancerIPs",
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
    "projectcalico.org/loadBalancerIPs",
    "purelb.io/addresses",
    "eip.openelb.kubesphere.io/v1alpha1",
];

/// The parts of a note. They are read back from stored conditions, so do not reword them.
const NOTE_SEPARATOR: &str = "; ";
const NOTE_PREFIX: &str = "the requested address ";
const NODE_PREFIX: &str = "belongs to node ";
const NO_NODE: &str = "was not the address of a node";

fn annotation<'a>(service: &'a Service, names: &[&str]) -> Option<&'a String> {
    let annotations = service.metadata.annotations.as_ref()?;
    names.iter().find_map(|name| annotations.get(*name))
}

/// The request in MetalLB's annotation or in `spec.loadBalancerIP`.
fn own_request(service: &Service) -> Option<&String> {
    annotation(service, &REQUESTED_IP_ANNOTATIONS).or_else(|| service.spec.as_ref()?.load_balancer_ip.as_ref())
}

/// Whether the Service stays pending if its requested address is unavailable. This does not apply to the
/// annotations of other load balancers: earlier releases ignored them, and an upgrade must not take an address away.
pub(super) fn is_request_binding(service: &Service) -> bool {
    own_request(service).is_some_and(|text| !text.is_empty())
}

/// As they are written.
fn texts(service: &Service) -> impl Iterator<Item = &str> {
    // A Gateway's annotations are copied to its Service, but only its `spec.addresses` may request an address.
    let other = annotation(service, &OTHER_ANNOTATIONS).filter(|_| !is_gateway_service(service));
    let text = own_request(service).filter(|text| !text.is_empty()).or(other);
    // Calico's value is a JSON array.
    let is_padding = |c: char| c.is_whitespace() || "[]\"".contains(c);
    let items = text.into_iter().flat_map(|text| text.split(','));
    items.map(move |item| item.trim_matches(is_padding)).filter(|item| !item.is_empty())
}

pub(super) fn requested_addresses(service: &Service) -> Vec<IpAddr> {
    texts(service).filter_map(|text| text.parse().ok()).collect()
}

/// The node that had a requested address when it was first requested. The Service's condition stores this until the
/// request changes. Only that node can pin the Service to the address, because any other node could remove the Service
/// from all other nodes by reporting the address. A node's name is authenticated, and stays when its Node is recreated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AddressOwner {
    pub(super) address: IpAddr,
    /// `None` if no node had the address.
    pub(super) node: Option<String>,
}

impl AddressOwner {
    fn parse(note: &str) -> Option<Self> {
        let (address, rest) = note.strip_prefix(NOTE_PREFIX)?.split_once(' ')?;
        let node = if rest == NO_NODE { None } else { Some(rest.strip_prefix(NODE_PREFIX)?.to_owned()) };
        Some(Self { address: address.parse().ok()?, node })
    }

    fn note(&self) -> String {
        match &self.node {
            Some(node) => format!("{NOTE_PREFIX}{} {NODE_PREFIX}{node}", self.address),
            None => format!("{NOTE_PREFIX}{} {NO_NODE}", self.address),
        }
    }
}

/// The owners in the Service's condition, of the addresses that it still requests.
pub(super) fn recorded_owners(service: &Service) -> Vec<AddressOwner> {
    let message = super::own_condition(service).map_or("", |condition| condition.message.as_str());
    let requested = requested_addresses(service);
    let owners = message.split(NOTE_SEPARATOR).filter_map(AddressOwner::parse);
    owners.filter(|owner| requested.contains(&owner.address)).collect()
}

/// The owners of the requested addresses. `nodes` has the name of the node that reports each address now.
pub(super) fn address_owners(service: &Service, nodes: &BTreeMap<IpAddr, &str>) -> Vec<AddressOwner> {
    let recorded = recorded_owners(service);
    let owners = requested_addresses(service).into_iter().take(MAX_NODE_ADDRESSES).map(|address| {
        let known = recorded.iter().find(|owner| owner.address == address).cloned();
        known.unwrap_or_else(|| AddressOwner { address, node: nodes.get(&address).map(|name| (*name).to_owned()) })
    });
    owners.collect()
}

/// The message of a condition that records the owners.
pub(super) fn with_owner_notes(text: String, owners: &[AddressOwner]) -> String {
    std::iter::once(text).chain(owners.iter().map(AddressOwner::note)).collect::<Vec<_>>().join(NOTE_SEPARATOR)
}

/// The first requested address that was not assigned, valid or not. A Gateway's requests are reported in its own
/// status.
pub(super) fn ignored_request(service: &Service, given: &[IpAddr]) -> Option<String> {
    let is_given = |text: &str| text.parse::<IpAddr>().is_ok_and(|ip| given.contains(&ip));
    let found = texts(service).find(|text| !is_given(text)).filter(|_| !is_gateway_service(service));
    // Event messages are limited to 1 kB.
    found.map(|text| text.chars().take(99).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn reads_the_annotations_of_other_load_balancers() {
        let requested = |annotations| {
            let service = json!({"metadata": {"annotations": annotations}});
            let service: Service = serde_json::from_value(service).unwrap();
            texts(&service).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(requested(json!({"kube-vip.io/loadbalancerIPs": "192.0.2.1"})), "192.0.2.1");
        assert_eq!(requested(json!({"lbipam.cilium.io/ips": "192.0.2.1, 2001:db8::1"})), "192.0.2.1 2001:db8::1");
        let calico = json!({"projectcalico.org/loadBalancerIPs": r#"["192.0.2.1", "2001:db8::1"]"#});
        assert_eq!(requested(calico), "192.0.2.1 2001:db8::1");
        let both = json!({"kube-vip.io/loadbalancerIPs": "192.0.2.1", "metallb.io/loadBalancerIPs": "192.0.2.2"});
        assert_eq!(requested(both), "192.0.2.2");
    }
}
