//! The addresses that Services ask for. Pure.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use objects::load_balancers::{ADDRESS_WISHES, is_entrance};

/// As they are written.
fn texts(service: &Service) -> impl Iterator<Item = &str> {
    let annotations = service.metadata.annotations.as_ref();
    let annotated = ADDRESS_WISHES.iter().find_map(|name| annotations?.get(*name));
    let text = annotated.or_else(|| service.spec.as_ref()?.load_balancer_ip.as_ref());
    text.into_iter().flat_map(|text| text.split(',')).map(str::trim).filter(|text| !text.is_empty())
}

pub(super) fn wishes(service: &Service) -> Vec<IpAddr> {
    texts(service).filter_map(|text| text.parse().ok()).collect()
}

/// The first wish that has not come true, whatever is written there. Those of a Gateway are told of in its status.
pub(super) fn unheard(service: &Service, given: &[IpAddr]) -> Option<String> {
    let is_given = |text: &str| text.parse::<IpAddr>().is_ok_and(|ip| given.contains(&ip));
    let found = texts(service).find(|text| !is_given(text)).filter(|_| !is_entrance(service));
    // Events have room for a thousand bytes.
    found.map(|text| text.chars().take(99).collect())
}
