//! Reads the load balancer addresses that a Service requests.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use objects::load_balancers::{REQUESTED_IP_ANNOTATIONS, is_gateway_service};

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

/// A note for the Service's condition if no node had the requested address. The note stays until the request changes,
/// because a node could otherwise remove the Service from all other nodes by reporting that address.
pub(super) fn unknown_address_note(service: &Service, node_addresses: &BTreeSet<IpAddr>) -> Option<String> {
    let requested = requested_addresses(service);
    let note = format!("the requested address {} was not the address of a node", requested.first()?);
    let is_noted = super::own_condition(service).is_some_and(|condition| condition.message.ends_with(&note));
    (is_noted || !requested.iter().any(|ip| node_addresses.contains(ip))).then_some(note)
}

/// The first requested address that was not assigned, valid or not. A Gateway's requests are reported in its own
/// status.
pub(super) fn ignored_request(service: &Service, given: &[IpAddr]) -> Option<String> {
    let is_given = |text: &str| text.parse::<IpAddr>().is_ok_and(|ip| given.contains(&ip));
    let found = texts(service).find(|text| !is_given(text)).filter(|_| !is_gateway_service(service));
    // Event messages are limited to 1 kB.
    found.map(|text| text.chars().take(99).collect())
}
