//! Chooses a Service's cluster IPs and node ports: the requested ones, the previous ones, or free ones.

use std::{
    collections::{HashMap, HashSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use objects::{
    field::{BadValue, Errors, Path},
    status::{Qualified, Status},
};
use serde_json::Value;

use super::{Allocators, address_is_free, families, port_is_free};
use crate::state::ServerState;

const KIND: Qualified<'static> = Qualified { group: "", name: "Service" };
const ALLOCATED: &str = "provided port is already allocated";

/// Fills in cluster IPs, IP families and node ports.
pub(super) fn assign(
    allocators: &Allocators,
    state: &ServerState,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let read = |value: &Value| objects::decode::decode_ref::<Service>(value).map_err(Status::internal);
    let mut service = read(object)?;
    let old = old.map(read).transpose()?;
    let name = service.metadata.name.clone().unwrap_or_default();
    let Some(spec) = service.spec.as_mut() else { return Ok(()) };
    let before = old.as_ref().and_then(|old| old.spec.as_ref());
    let mut errors = Errors::default();
    carry_over(spec, before);
    assign_addresses(allocators, state, spec, before, &mut errors)?;
    assign_ports(allocators, state, spec, before, &mut errors)?;
    if !errors.is_empty() {
        return Err(Status::invalid(KIND, &name, errors.as_slice()));
    }
    object["spec"] = serde_json::to_value(spec).map_err(Status::internal)?;
    Ok(())
}

fn type_of(spec: &ServiceSpec) -> &str {
    spec.type_.as_deref().unwrap_or("ClusterIP")
}

pub(super) fn has_address(spec: &ServiceSpec) -> bool {
    type_of(spec) != "ExternalName"
}

pub(super) fn is_headless(spec: &ServiceSpec) -> bool {
    spec.cluster_ip.as_deref() == Some("None") || spec.cluster_ips.iter().flatten().any(|ip| ip == "None")
}

fn wants_ports(spec: &ServiceSpec) -> bool {
    match type_of(spec) {
        "NodePort" => true,
        "LoadBalancer" => spec.allocate_load_balancer_node_ports != Some(false),
        _ => false,
    }
}

fn wants_health_port(spec: &ServiceSpec) -> bool {
    type_of(spec) == "LoadBalancer" && spec.external_traffic_policy.as_deref() == Some("Local")
}

/// Keeps the allocated values that an update omits, if the Service type still uses them.
fn carry_over(spec: &mut ServiceSpec, before: Option<&ServiceSpec>) {
    families::sync_cluster_ips(spec, before);
    let Some(before) = before else { return };
    if wants_ports(spec) && wants_ports(before) {
        let taken: HashSet<i32> = spec.ports.iter().flatten().filter_map(|port| port.node_port).collect();
        let mut former: HashMap<(i32, Option<&str>), Option<i32>> = HashMap::new();
        for port in before.ports.iter().flatten() {
            former.entry((port.port, port.protocol.as_deref())).or_insert(port.node_port);
        }
        for port in spec.ports.iter_mut().flatten().filter(|port| port.node_port.unwrap_or(0) == 0) {
            let former = former.get(&(port.port, port.protocol.as_deref())).copied().flatten();
            port.node_port = former.filter(|former| !taken.contains(former));
        }
    }
    if wants_health_port(spec) && spec.health_check_node_port.unwrap_or(0) == 0 {
        spec.health_check_node_port = before.health_check_node_port;
    }
}

fn family_of(cidr: &IpNet) -> &'static str {
    families::family(cidr.addr())
}

/// The cluster's IP families, primary first.
fn served(allocators: &Allocators) -> Vec<&'static str> {
    let mut served: Vec<&str> = Vec::new();
    for family in allocators.cidrs.iter().map(family_of) {
        if !served.contains(&family) {
            served.push(family);
        }
    }
    served
}

fn assign_addresses(
    allocators: &Allocators,
    state: &ServerState,
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
    errors: &mut Errors,
) -> Result<(), Status> {
    if !has_address(spec) {
        spec.cluster_ip = None;
        spec.cluster_ips = None;
        spec.ip_families = None;
        spec.ip_family_policy = None;
        return Ok(());
    }
    families::init_ip_families(spec, before, &served(allocators), errors);
    if !errors.is_empty() || is_headless(spec) {
        return Ok(());
    }
    let path = Path::root("spec");
    let requested = spec.cluster_ips.take().unwrap_or_default();
    let families = spec.ip_families.as_deref().unwrap_or_default();
    let settled = before.map_or(0, immutable_address_count);
    let mut given = Vec::new();
    for index in 0..families.len().max(requested.len()) {
        let address = match (requested.get(index), families.get(index)) {
            (Some(text), _) if index < settled => Some(text.clone()),
            (Some(text), _) => check_requested_ip(allocators, state, text, &requested, errors)?,
            (None, Some(family)) => match free_address(allocators, state, family)? {
                Some(address) => Some(address.to_string()),
                None => {
                    errors.internal(&path.child("clusterIPs"), "failed to allocate a serviceIP: range is full");
                    None
                }
            },
            (None, None) => None,
        };
        given.extend(address);
    }
    spec.cluster_ip = given.first().cloned();
    spec.cluster_ips = Some(given);
    Ok(())
}

/// How many of a Service's leading addresses are immutable. Validation reports a change, with a better message, so no
/// replacement is allocated here.
fn immutable_address_count(before: &ServiceSpec) -> usize {
    if !has_address(before) {
        0
    } else if is_headless(before) {
        usize::MAX
    } else {
        before.cluster_ips.as_ref().map_or(1, Vec::len)
    }
}

fn check_requested_ip(
    allocators: &Allocators,
    state: &ServerState,
    text: &str,
    requested: &[String],
    errors: &mut Errors,
) -> Result<Option<String>, Status> {
    let spec = Path::root("spec");
    let mut refuse = |detail: String| {
        errors.invalid(&spec.child("clusterIPs"), BadValue::json(&requested), &detail);
        Ok(None)
    };
    let Ok(address) = text.parse::<IpAddr>() else {
        return refuse(format!("failed to allocate IP {text}: not a valid IP address"));
    };
    let Some(cidr) = allocators.cidrs.iter().find(|cidr| cidr.contains(&address)) else {
        let of_family = |cidr: &&IpNet| cidr.addr().is_ipv4() == address.is_ipv4();
        let ranges: Vec<String> = allocators.cidrs.iter().filter(of_family).map(ToString::to_string).collect();
        return refuse(format!(
            "failed to allocate IP {text}: the provided IP ({text}) is not in the valid range. The range of valid IPs is {}",
            ranges.join(",")
        ));
    };
    if address == cidr.network() || (cidr.addr().is_ipv4() && address == cidr.broadcast()) {
        return refuse(format!("failed to allocate IP {text}: it is the network address"));
    }
    if !address_is_free(state, address)? {
        return refuse(format!("failed to allocate IP {text}: provided IP is already allocated"));
    }
    Ok(Some(text.to_owned()))
}

/// The first offset of the dynamic band. The static band before it is left for explicit requests.
fn dynamic_start(size: u128, divisor: u128, max: u128) -> u128 {
    let band = (size / divisor).clamp(16, max);
    if size <= 16 || band >= size { 0 } else { band }
}

/// Returns offsets in allocation order: the dynamic band from a random start, then the static band.
fn candidates(size: u128, dynamic: u128) -> impl Iterator<Item = u128> {
    let width = size - dynamic;
    let from = if width == 0 { 0 } else { rand::random_range(0..width) };
    (0..width).map(move |step| dynamic + (from + step) % width).chain(0..dynamic)
}

fn free_address(allocators: &Allocators, state: &ServerState, family: &str) -> Result<Option<IpAddr>, Status> {
    for cidr in allocators.cidrs.iter().filter(|cidr| family_of(cidr) == family) {
        if let Some(address) = free_address_in(cidr, state)? {
            return Ok(Some(address));
        }
    }
    Ok(None)
}

fn free_address_in(cidr: &IpNet, state: &ServerState) -> Result<Option<IpAddr>, Status> {
    let bits = u32::from(cidr.max_prefix_len() - cidr.prefix_len()).min(20);
    // Exclude the network address and, for IPv4, the broadcast address.
    let size = (1_u128 << bits).saturating_sub(if cidr.addr().is_ipv4() { 2 } else { 1 });
    for offset in candidates(size, dynamic_start(size, 16, 256)) {
        let address = nth(cidr, offset + 1);
        if address_is_free(state, address)? {
            return Ok(Some(address));
        }
    }
    Ok(None)
}

/// The address at `offset` from the network address.
pub(crate) fn nth(cidr: &IpNet, offset: u128) -> IpAddr {
    match cidr.network() {
        IpAddr::V4(base) => {
            let offset = u32::try_from(offset).unwrap_or(u32::MAX);
            Ipv4Addr::from(u32::from(base).saturating_add(offset)).into()
        }
        IpAddr::V6(base) => Ipv6Addr::from(u128::from(base).saturating_add(offset)).into(),
    }
}

fn assign_ports(
    allocators: &Allocators,
    state: &ServerState,
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
    errors: &mut Errors,
) -> Result<(), Status> {
    let wants = wants_ports(spec);
    let held: HashSet<i32> = before
        .map(|b| b.ports.iter().flatten().filter_map(|p| p.node_port).chain(b.health_check_node_port).collect())
        .unwrap_or_default();
    let requested = spec.ports.iter().flatten().filter_map(|port| port.node_port).chain(spec.health_check_node_port);
    let mut taken: HashSet<i32> = requested.collect();
    let path = Path::root("spec");
    let ports = path.child("ports");
    // One port number may serve two protocols of the same Service.
    let mut by_number: HashMap<i32, i32> = HashMap::new();
    let mut full = false;
    for (index, port) in spec.ports.iter_mut().flatten().enumerate() {
        let requested = port.node_port.unwrap_or(0);
        if requested != 0 {
            if !held.contains(&requested) {
                check_port(allocators, state, requested, &ports.index(index).child("nodePort"), errors)?;
            }
        } else if wants {
            port.node_port = match by_number.get(&port.port) {
                Some(node) => Some(*node),
                None if full => None,
                None => free_port(allocators, state, &taken)?,
            };
            match port.node_port {
                Some(node) => {
                    taken.insert(node);
                }
                // Search and report only once, however many ports the Service has.
                None if full => {}
                None => {
                    full = true;
                    let path = ports.index(index);
                    errors.internal(&path.child("nodePort"), "failed to allocate a nodePort: range is full");
                }
            }
        }
        if let Some(node) = port.node_port.filter(|node| *node != 0) {
            by_number.entry(port.port).or_insert(node);
        }
    }
    // Validation decides whether an update may change it.
    let is_settled = before.is_some_and(wants_health_port) && wants_health_port(spec);
    if is_settled && spec.health_check_node_port.unwrap_or(0) != 0 {
        return Ok(());
    }
    assign_health_port(allocators, state, spec, (&held, &taken), errors)
}

/// Nodes listen on this port themselves. A port outside the range could be taken from another program, which would not
/// get it back.
fn assign_health_port(
    allocators: &Allocators,
    state: &ServerState,
    spec: &mut ServiceSpec,
    (held, taken): (&HashSet<i32>, &HashSet<i32>),
    errors: &mut Errors,
) -> Result<(), Status> {
    let requested = spec.health_check_node_port.unwrap_or(0);
    if !wants_health_port(spec) {
        spec.health_check_node_port = None;
    } else if requested == 0 {
        spec.health_check_node_port = free_port(allocators, state, taken)?;
    } else if !held.contains(&requested) {
        let root = Path::root("spec");
        let path = root.child("healthCheckNodePort");
        if spec.ports.iter().flatten().any(|port| port.node_port == Some(requested)) {
            errors.invalid(&path, requested, ALLOCATED);
        } else {
            check_port(allocators, state, requested, &path, errors)?;
        }
    }
    Ok(())
}

fn check_port(
    allocators: &Allocators,
    state: &ServerState,
    port: i32,
    path: &Path<'_>,
    errors: &mut Errors,
) -> Result<(), Status> {
    let range = &allocators.ports;
    match u16::try_from(port).ok().filter(|port| range.contains(port)) {
        None => {
            let detail = format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                range.start(),
                range.end()
            );
            errors.invalid(path, port, &detail);
        }
        Some(number) if !port_is_free(state, number)? => {
            errors.invalid(path, port, ALLOCATED);
        }
        Some(_) => {}
    }
    Ok(())
}

fn free_port(allocators: &Allocators, state: &ServerState, taken: &HashSet<i32>) -> Result<Option<i32>, Status> {
    let start = *allocators.ports.start();
    let size = u128::from(allocators.ports.end().saturating_sub(start)) + 1;
    for offset in candidates(size, dynamic_start(size, 32, 128)) {
        let Ok(port) = u16::try_from(u128::from(start) + offset) else { continue };
        if !taken.contains(&i32::from(port)) && port_is_free(state, port)? {
            return Ok(Some(i32::from(port)));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dynamic_allocation_avoids_the_static_band() {
        assert_eq!(dynamic_start(65534, 16, 256), 256);
        assert_eq!(dynamic_start(254, 16, 256), 16);
        assert_eq!(dynamic_start(14, 16, 256), 0);
        let order: Vec<u128> = candidates(20, 16).collect();
        assert!(order[..4].iter().all(|offset| *offset >= 16));
        assert_eq!(order.len(), 20);
        assert_eq!(order[4..], (0..16).collect::<Vec<_>>());
    }

    #[test]
    fn an_update_keeps_its_address_and_ports() {
        let before: ServiceSpec = serde_json::from_value(serde_json::json!({
            "type": "NodePort", "clusterIP": "10.0.0.9", "clusterIPs": ["10.0.0.9"],
            "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30080}]}))
        .unwrap();
        let mut spec: ServiceSpec =
            serde_json::from_value(serde_json::json!({"type": "NodePort", "ports": [{"port": 80, "protocol": "TCP"}]}))
                .unwrap();
        carry_over(&mut spec, Some(&before));
        assert_eq!(spec.cluster_ip.as_deref(), Some("10.0.0.9"));
        assert_eq!(spec.ports.unwrap()[0].node_port, Some(30080));
    }

    #[test]
    fn nth_counts_from_network_address() {
        assert_eq!(nth(&"10.43.0.0/16".parse().unwrap(), 1).to_string(), "10.43.0.1");
    }
}
