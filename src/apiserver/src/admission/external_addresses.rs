//! Restricts the external IPs and load balancer addresses of Services. Every node routes traffic for these addresses to
//! the Service.
//!
//! An external IP must not belong to a node, an API server or a cluster CIDR, because the Service would hijack that
//! traffic. Any other address may belong to someone too, so it requires the verb `use` on `services/externalips`;
//! `resourceNames` can list single addresses. This is a permission instead of a flag so that administrators can grant
//! it selectively. `edit` and `admin` do not have it. As with upstream's DenyServiceExternalIPs, existing addresses may
//! stay.
//!
//! Load balancer addresses are set through the status, which `edit` and `admin` cannot write, and they may be node
//! addresses. No Service may take an address and port that a Service in another namespace already has.

mod conflicts;

use std::{collections::HashSet, net::IpAddr};

use k8s_openapi::api::core::v1::{Endpoints, Service, ServicePort};
use objects::status::{Status, quote};
use serde_json::Value;
use storage::RangeRequest;

use self::conflicts::ExposedAddresses;
use super::{
    AdmissionContext, name_of,
    stored_addresses::{self, NodeAddresses},
};
use crate::{
    access::authz::Attributes,
    state::{alloc::service_cidrs, store},
};

/// The store key of a JSON record whose `address` is the API server's virtual IP. It has no API kind.
pub const API_VIP_RECORD: &str = "/registry/rk.io/api-vip";

/// What an address belongs to, if it is not external.
#[derive(Debug, PartialEq, Eq)]
enum AddressOwner {
    /// An unspecified, loopback, link-local, broadcast or multicast address.
    Special,
    Services,
    ApiServer,
    Node(String),
    PodsOf(String),
}

/// Validates a Service's new external IPs and load balancer addresses.
pub(super) async fn validate(
    review: &AdmissionContext<'_>,
    new: &Service,
    old: Option<&Service>,
) -> Result<(), Status> {
    let fresh = |list: fn(&Service) -> Vec<&str>| {
        let known: HashSet<&str> = old.map(list).into_iter().flatten().collect();
        list(new).into_iter().filter(move |text| !known.contains(text)).filter_map(|text| text.parse::<IpAddr>().ok())
    };
    match review.scope.subresource {
        "" => {
            for ip in fresh(external_ips) {
                validate_external_ip(review, new, ip).await?;
            }
        }
        "status" => fresh(load_balancer_ips).try_for_each(|ip| validate_load_balancer_ip(review, new, ip))?,
        _ => return Ok(()),
    }
    check_conflicts(review, new, old)
}

/// Rejects an address and port that a Service in another namespace already uses.
fn check_conflicts(review: &AdmissionContext<'_>, new: &Service, old: Option<&Service>) -> Result<(), Status> {
    let (now, before) =
        (ExposedAddresses::from_service(new), old.map(ExposedAddresses::from_service).unwrap_or_default());
    if !now.is_new(&before) {
        return Ok(());
    }
    let taken = |what: String| {
        let why = format!("{what} is already used by a Service in another namespace");
        Err(review.forbid(name_of(&new.metadata), &why))
    };
    let mut on_node = None;
    for entry in
        review.api.watch_cache.kind("services")?.list("", |one| one.namespace() != review.scope.namespace).entries
    {
        let other = stored_addresses::service(&entry.value)?;
        let other = ExposedAddresses::from_service(&other);
        if let Some((ip, port)) = now.conflicting_address(&before, &other) {
            return taken(format!("port {port} of {ip}"));
        }
        let Some(port) = now.conflicting_node_port(&before, &other) else { continue };
        let on_node = match on_node {
            Some(known) => known,
            None => *on_node.insert(is_on_node(review, &now)?),
        };
        if on_node {
            return taken(format!("node port {port}"));
        }
    }
    Ok(())
}

fn is_on_node(review: &AdmissionContext<'_>, service: &ExposedAddresses<'_>) -> Result<bool, Status> {
    for ip in &service.ips {
        if matches!(owner(review, *ip)?, Some(AddressOwner::Node(_) | AddressOwner::ApiServer)) {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(super) fn external_ips(service: &Service) -> Vec<&str> {
    service.spec.iter().flat_map(|spec| spec.external_ips.iter().flatten()).map(String::as_str).collect()
}

pub(super) fn load_balancer_ips(service: &Service) -> Vec<&str> {
    let list = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    list.into_iter().flatten().filter_map(|ingress| ingress.ip.as_deref()).collect()
}

fn service_ports(service: &Service) -> impl Iterator<Item = &ServicePort> {
    service.spec.iter().flat_map(|spec| spec.ports.iter().flatten())
}

async fn validate_external_ip(review: &AdmissionContext<'_>, new: &Service, ip: IpAddr) -> Result<(), Status> {
    let name = name_of(&new.metadata);
    if let Some(owner) = owner(review, ip)? {
        let why = format!(
            "spec.externalIPs: {ip} is {} and cannot be used by a Service: use type NodePort or LoadBalancer, \
             or an address outside of the cluster that is routed to its nodes",
            owner.text()
        );
        return Err(review.forbid(name, &why));
    }
    let address = ip.to_string();
    let attributes = Attributes {
        verb: "use",
        resource: "services",
        subresource: "externalips",
        namespace: review.scope.namespace,
        name: &address,
        ..Attributes::for_user(review.user)
    };
    if review.api.authz.allows(&attributes).await {
        return Ok(());
    }
    let user = quote(&review.user.name);
    let why = format!(
        "spec.externalIPs: user {user} may not assign {ip} to a Service: this requires a role with the verb \
         \"use\" on \"services/externalips\""
    );
    Err(review.forbid(name, &why))
}

fn validate_load_balancer_ip(review: &AdmissionContext<'_>, new: &Service, ip: IpAddr) -> Result<(), Status> {
    let takes_api = service_ports(new).any(|port| port.port == i32::from(review.api.config.advertise.port()));
    let owner = match owner(review, ip)? {
        None | Some(AddressOwner::Node(_)) => return Ok(()),
        Some(AddressOwner::ApiServer) if !takes_api => return Ok(()),
        Some(owner) => owner.text(),
    };
    let why = format!("status.loadBalancer.ingress: {ip} is {owner} and cannot be used by a load balancer");
    Err(review.forbid(name_of(&new.metadata), &why))
}

impl AddressOwner {
    fn text(&self) -> String {
        match self {
            Self::Special => "a special-purpose address".to_owned(),
            Self::Services => "in the Service CIDR".to_owned(),
            Self::ApiServer => "the address of an API server".to_owned(),
            Self::Node(name) => format!("the address of node {}", quote(name)),
            Self::PodsOf(name) => format!("in the pod CIDR of node {}", quote(name)),
        }
    }
}

fn is_special(ip: IpAddr) -> bool {
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    link_local || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast()
}

/// The API server's virtual IP, if the cluster has one.
pub(super) fn virtual_ip(review: &AdmissionContext<'_>) -> Result<Option<IpAddr>, Status> {
    let record = store::range_local(review.api, &RangeRequest::key(API_VIP_RECORD))?.pop();
    let record = record.and_then(|found| serde_json::from_slice::<Value>(&found.value).ok());
    Ok(record.and_then(|record| record["address"].as_str()?.parse().ok()))
}

fn owner(review: &AdmissionContext<'_>, ip: IpAddr) -> Result<Option<AddressOwner>, Status> {
    let watch_cache = &review.api.watch_cache;
    // Treat an IPv4-mapped IPv6 address as the IPv4 address.
    let ip = ip.to_canonical();
    if is_special(ip) {
        return Ok(Some(AddressOwner::Special));
    }
    if service_cidrs::all(review.api)?.iter().any(|range| range.contains(&ip)) {
        return Ok(Some(AddressOwner::Services));
    }
    let is_it = |text: &str| text.parse() == Ok(ip);
    let servers = watch_cache.kind("endpoints")?.get_in("default", "kubernetes");
    let servers: Endpoints = servers.map(|entry| entry.typed()).transpose()?.unwrap_or_default();
    let mut servers = servers.subsets.iter().flatten().flat_map(|subset| subset.addresses.iter().flatten());
    let is_virtual_ip = virtual_ip(review)? == Some(ip);
    if is_virtual_ip || review.api.advertise.borrow().ip() == ip || servers.any(|server| is_it(&server.ip)) {
        return Ok(Some(AddressOwner::ApiServer));
    }
    for entry in watch_cache.kind("nodes")?.list("", |_| true).entries {
        let node: NodeAddresses = entry.typed()?;
        if node.host().any(is_it) {
            return Ok(Some(AddressOwner::Node(entry.name().to_owned())));
        }
        if node.pod_cidrs().any(|range| range.contains(&ip)) {
            return Ok(Some(AddressOwner::PodsOf(entry.name().to_owned())));
        }
    }
    Ok(None)
}
