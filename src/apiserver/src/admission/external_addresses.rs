//! Addresses outside of the cluster's ranges that a Service asks for: every node sends what goes there to the Service.
//!
//! So nobody gets an address that means a node, an API server or something within the cluster: whoever had it would cut
//! others off from it. Any other address may be somebody's too, so it takes a right of its own: the verb `use` on
//! `services/externalips`, where `resourceNames` may name single addresses. It is a right and not a switch, so that an
//! administrator can give it to some; `edit` and `admin` do not have it. As with upstream's DenyServiceExternalIPs, what a
//! Service has already it keeps.
//!
//! A load balancer's addresses come by the status, which `edit` and `admin` cannot write; a balancer may well publish nodes'
//! addresses. What another namespace's Service has already, nobody takes from it.

mod neighbours;

use std::{collections::HashSet, net::IpAddr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Endpoints, Node};
use objects::status::{Status, quote};
use serde::Deserialize;
use serde_json::Value;

use self::neighbours::Outside;
use super::Review;
use crate::{access::authz::Attributes, plain::encoded::meta_str, state::alloc::ranges};

/// Whom an address belongs to, if not to the world outside.
#[derive(Debug, PartialEq, Eq)]
enum Owner {
    /// No single machine.
    Special,
    Services,
    ApiServer,
    Node(String),
    PodsOf(String),
}

/// What counts of other Services, of which there are many: without their metadata, which is the most of them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Face {
    spec: Value,
    status: Value,
}

impl Face {
    fn into_value(self) -> Value {
        Value::from_iter([("spec", self.spec), ("status", self.status)])
    }
}

/// Checks a Service's new external addresses, and those of its load balancer.
pub(super) async fn validate(review: &Review<'_>, object: &Value) -> Result<(), Status> {
    let fresh = |list: fn(&Value) -> Vec<&str>| {
        let known: HashSet<&str> = review.old.map(list).into_iter().flatten().collect();
        list(object)
            .into_iter()
            .filter(move |text| !known.contains(text))
            .filter_map(|text| text.parse::<IpAddr>().ok())
    };
    match review.place.subresource {
        "" => {
            for ip in fresh(external) {
                external_address(review, object, ip).await?;
            }
        }
        "status" => fresh(balanced).try_for_each(|ip| balanced_address(review, object, ip))?,
        _ => return Ok(()),
    }
    spare_neighbours(review, object)
}

/// Refuses an address and port that lead to a Service of another namespace.
fn spare_neighbours(review: &Review<'_>, object: &Value) -> Result<(), Status> {
    let (now, before) = (Outside::of(object), review.old.map(Outside::of).unwrap_or_default());
    if !now.is_new(&before) {
        return Ok(());
    }
    let taken = |what: String| {
        let why = format!("{what} leads to a Service of another namespace, which had it first");
        Err(review.forbid(meta_str(object, "name"), &why))
    };
    let mut on_node = None;
    for entry in review.api.hub.kind("services")?.list("", |one| one.namespace() != review.place.namespace).entries {
        let other = entry.typed::<Face>()?.into_value();
        let other = Outside::of(&other);
        if let Some((ip, port)) = now.takes(&before, &other) {
            return taken(format!("port {port} of {ip}"));
        }
        let Some(port) = now.node_port(&before, &other) else { continue };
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

fn is_on_node(review: &Review<'_>, service: &Outside<'_>) -> Result<bool, Status> {
    for ip in &service.ips {
        if matches!(owner(review, *ip)?, Some(Owner::Node(_) | Owner::ApiServer)) {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(super) fn external(service: &Value) -> Vec<&str> {
    let list = service.pointer("/spec/externalIPs").and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).collect()
}

pub(super) fn balanced(service: &Value) -> Vec<&str> {
    let list = service.pointer("/status/loadBalancer/ingress").and_then(Value::as_array);
    list.into_iter().flatten().filter_map(|ingress| ingress["ip"].as_str()).collect()
}

async fn external_address(review: &Review<'_>, object: &Value, ip: IpAddr) -> Result<(), Status> {
    let name = meta_str(object, "name");
    if let Some(owner) = owner(review, ip)? {
        let why = format!(
            "spec.externalIPs: {ip} is {}, which a Service cannot take: use type NodePort or LoadBalancer, or an address \
             outside of the cluster that is routed to its nodes",
            owner.text()
        );
        return Err(review.forbid(name, &why));
    }
    let address = ip.to_string();
    let wanted = Attributes {
        verb: "use",
        resource: "services",
        subresource: "externalips",
        namespace: review.place.namespace,
        name: &address,
        ..Attributes::of(review.user)
    };
    if review.api.authz.allows(&wanted).await {
        return Ok(());
    }
    let user = quote(&review.user.name);
    let why = format!(
        "spec.externalIPs: user {user} may not give {ip} to a Service: an administrator allows it by a role with the verb \
         \"use\" on \"services/externalips\""
    );
    Err(review.forbid(name, &why))
}

fn balanced_address(review: &Review<'_>, object: &Value, ip: IpAddr) -> Result<(), Status> {
    let api = i64::from(review.api.config.advertise.port());
    let mut ports = object.pointer("/spec/ports").and_then(Value::as_array).into_iter().flatten();
    let takes_api = ports.any(|port| port["port"].as_i64() == Some(api));
    let owner = match owner(review, ip)? {
        None | Some(Owner::Node(_)) => return Ok(()),
        Some(Owner::ApiServer) if !takes_api => return Ok(()),
        Some(owner) => owner.text(),
    };
    let why = format!("status.loadBalancer.ingress: {ip} is {owner}, which a load balancer cannot take");
    Err(review.forbid(meta_str(object, "name"), &why))
}

impl Owner {
    fn text(&self) -> String {
        match self {
            Self::Special => "of a range that means no single machine".to_owned(),
            Self::Services => "of the range of cluster IPs".to_owned(),
            Self::ApiServer => "the address of an API server".to_owned(),
            Self::Node(name) => format!("the address of node {}", quote(name)),
            Self::PodsOf(name) => format!("of the range of node {}'s pods", quote(name)),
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

fn owner(review: &Review<'_>, ip: IpAddr) -> Result<Option<Owner>, Status> {
    let hub = &review.api.hub;
    // An IPv4 address in IPv6 clothes is that IPv4 address.
    let ip = ip.to_canonical();
    if is_special(ip) {
        return Ok(Some(Owner::Special));
    }
    if ranges::all(review.api)?.iter().any(|range| range.contains(&ip)) {
        return Ok(Some(Owner::Services));
    }
    let is_it = |text: &str| text.parse() == Ok(ip);
    let servers = hub.kind("endpoints")?.get_in("default", "kubernetes");
    let servers: Endpoints = servers.map(|entry| entry.typed()).transpose()?.unwrap_or_default();
    let mut servers = servers.subsets.iter().flatten().flat_map(|subset| subset.addresses.iter().flatten());
    if review.api.advertise.borrow().ip() == ip || servers.any(|server| is_it(&server.ip)) {
        return Ok(Some(Owner::ApiServer));
    }
    for entry in hub.kind("nodes")?.list("", |_| true).entries {
        let node: Node = entry.typed()?;
        let addresses = node.status.and_then(|status| status.addresses).unwrap_or_default();
        if addresses.iter().any(|address| is_it(&address.address)) {
            return Ok(Some(Owner::Node(entry.name().to_owned())));
        }
        let spec = node.spec.unwrap_or_default();
        let mut ranges = spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten());
        if ranges.any(|range| range.parse::<IpNet>().is_ok_and(|range| range.contains(&ip))) {
            return Ok(Some(Owner::PodsOf(entry.name().to_owned())));
        }
    }
    Ok(None)
}
