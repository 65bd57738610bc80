//! Reads the load balancer addresses that a Service requests, and records which node had each of them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use objects::load_balancers::{REQUESTED_IP_ANNOTATIONS, is_gateway_service};

/// The limit on requested node addresses, so that their notes fit in a condition. Further addresses are ignored.
const MAX_NODE_ADDRESSES: usize = 64;

/// The parts of a note. They are read back from stored conditions, so do not reword them.
const NOTE_SEPARATOR: &str = "; ";
const NOTE_PREFIX: &str = "the requested address ";
const NODE_PREFIX: &str = "belongs to node ";
const NO_NODE: &str = "was not the address of a node";

/// As they are written.
fn texts(service: &Service) -> impl Iterator<Item = &str> {
    let annotations = service.metadata.annotations.as_ref();
    let annotated = REQUESTED_IP_ANNOTATIONS.iter().find_map(|name| annotations?.get(*name));
    let text = annotated.or_else(|| service.spec.as_ref()?.load_balancer_ip.as_ref());
    text.into_iter().flat_map(|text| text.split(',')).map(str::trim).filter(|text| !text.is_empty())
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
