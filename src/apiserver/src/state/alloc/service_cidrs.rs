//! The CIDRs that cluster IPs are allocated from: the configured ones, and those that ServiceCIDR objects add to a
//! running cluster.
//!
//! A ServiceCIDR is used once it is `Ready`, which the leader sets ([`crate::tasks::service_cidr_controller`]). A
//! deleted one allocates nothing, and remains until no Service has an address that only it covers. The configured CIDRs
//! always apply, whatever their ServiceCIDR object says, and they determine the IP families.

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use objects::status::Status;

use crate::state::ServerState;

pub(crate) const STORAGE_PREFIX: &str = "networking.k8s.io/servicecidrs";

/// The CIDRs for new allocations, the configured ones first.
pub(super) fn usable(state: &ServerState) -> Result<Vec<IpNet>, Status> {
    with_objects(state, |range| !is_terminating(range) && has_ready_status(range, "True"))
}

/// All CIDRs in which Services may have addresses.
pub(crate) fn all(state: &ServerState) -> Result<Vec<IpNet>, Status> {
    with_objects(state, |_| true)
}

fn with_objects(state: &ServerState, filter: impl Fn(&ServiceCIDR) -> bool) -> Result<Vec<IpNet>, Status> {
    let configured = &state.config.service_cidrs;
    let is_served = |cidr: &IpNet| configured.iter().any(|own| own.addr().is_ipv4() == cidr.addr().is_ipv4());
    let mut ranges = configured.clone();
    for range in stored(state)?.iter().filter(|range| filter(range)) {
        for cidr in cidrs(range).filter(is_served) {
            if !ranges.contains(&cidr) {
                ranges.push(cidr);
            }
        }
    }
    Ok(ranges)
}

pub(crate) fn stored(state: &ServerState) -> Result<Vec<ServiceCIDR>, Status> {
    let listing = state.watch_cache.kind(STORAGE_PREFIX)?.list("", |_| true);
    listing.entries.iter().map(|entry| entry.typed()).collect()
}

pub(crate) fn is_terminating(range: &ServiceCIDR) -> bool {
    range.metadata.deletion_timestamp.is_some()
}

pub(crate) fn cidrs(range: &ServiceCIDR) -> impl Iterator<Item = IpNet> {
    let texts = range.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
    texts.filter_map(|text| text.parse::<IpNet>().ok()).map(|cidr| cidr.trunc())
}

/// Whether the `Ready` condition has this status.
pub(crate) fn has_ready_status(range: &ServiceCIDR, status: &str) -> bool {
    let mut conditions = range.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == status)
}
