//! Validates the pod CIDRs in Node objects. The control plane gives each node a part of the cluster CIDR. A route to
//! anything else would hijack traffic, so no host creates one, regardless of who set the CIDR. If a node reports an
//! address inside a pod CIDR, that node is ignored, not the node that owns the CIDR. Addresses and keys
//! that several nodes report are resolved by [`conflicts`]. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use k8s_openapi::api::core::v1::Node;
use net::{Peer, PublicKey, Tunnel, VxlanOverrides};
use objects::nodes::WIREGUARD;

use crate::network::conflicts;
use crate::network::external_ip::ExternalEndpoints;
use crate::network::ip_family::Family;

const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// The maximum number of WireGuard endpoints that are tried per node.
const MAX_ENDPOINTS: usize = 8;

/// This host's network configuration, derived from the Node objects.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ValidatedCidrs {
    pub(super) own: Option<Ipv4Net>,
    pub(super) own6: Option<Ipv6Net>,
    pub(super) peers: Vec<Peer>,
    pub(super) vxlan: VxlanOverrides,
    /// The node that owns each of the peers' CIDRs.
    pub(super) owners: BTreeMap<IpNet, String>,
    /// The rejected CIDRs, by node.
    pub(super) ignored: BTreeMap<(String, IpNet), CidrRejection>,
}

/// Why a pod CIDR is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CidrRejection {
    #[error("it is outside the cluster CIDR {0}")]
    OutsideCluster(IpNet),
    #[error("it overlaps the pod CIDR of the older node {0}")]
    OverlapsNode(String),
    #[error("it overlaps this host's network {0}")]
    OverlapsHost(IpNet),
    #[error("the node's address {0} is inside a pod CIDR")]
    AddressInPodCidr(IpAddr),
    #[error("the node's address {0} is the same as this host's")]
    SameAddress(IpAddr),
    #[error("the node's address {0} is not a unicast address")]
    NotUnicast(IpAddr),
}

/// An accepted pod CIDR of a node.
struct AcceptedCidr<'a> {
    name: &'a str,
    node: &'a Node,
    range: IpNet,
}

/// Validates the nodes' pod CIDRs and addresses. `cluster` has the cluster CIDR of each IP family. `host` has this
/// host's networks, except those that rk created.
pub(super) fn validate(nodes: &[Arc<Node>], own: &str, cluster: &[IpNet], host: &[IpNet]) -> ValidatedCidrs {
    // Tunnels use IPv4 if the cluster has it.
    let Some(family) = cluster.iter().map(IpNet::addr).min() else { return ValidatedCidrs::default() };
    let external = ExternalEndpoints::new(nodes);
    let cidr_macs = conflicts::nodes_with_cidr_mac(nodes, family);
    let copied_keys = conflicts::copied_keys(nodes);

    let mut nodes: Vec<_> = nodes.iter().map(|node| (name(node), &**node)).collect();
    // If two CIDRs overlap, the older node wins.
    nodes.sort_by_key(|(name, node)| (node.metadata.creation_timestamp.as_ref().map(|at| at.0), *name));
    let here = nodes.iter().find(|(name, _)| *name == own).map(|(_, node)| *node);
    let local = LocalHost { node: here, cluster, host, family, external };
    let mut sorted = ValidatedCidrs::default();
    let mut accepted: Vec<AcceptedCidr<'_>> = Vec::new();
    for (name, node, all) in nodes.iter().flat_map(|(name, node)| cluster.iter().map(move |all| (*name, *node, all))) {
        let Some(range) = pod_cidr(node, all) else { continue };
        // This node's own CIDR is not checked against the host's networks: that is the administrator's choice.
        let host = if name == own { &[][..] } else { host };
        if let Some(why) = rejection(node, range, all, &accepted, host) {
            sorted.ignored.insert((name.to_owned(), range), why);
            continue;
        }
        accepted.push(AcceptedCidr { name, node, range });
    }
    let mut others: BTreeMap<&str, RemoteNode<'_>> = BTreeMap::new();
    for one in &accepted {
        let ip = address(one.node, &one.range);
        if let Some(ip) = ip.filter(|ip| accepted.iter().any(|other| other.range.contains(ip))) {
            sorted.ignored.insert((one.name.to_owned(), one.range), CidrRejection::AddressInPodCidr(ip));
        } else if one.name == own {
            if cidr_macs.contains(own) && is_same_family(&one.range, family) {
                sorted.vxlan.own_cidr_mac = Some(one.range);
            }
            match one.range {
                IpNet::V4(range) => sorted.own = Some(range),
                IpNet::V6(range) => sorted.own6 = Some(range),
            }
        } else if let Some(ip) = ip.filter(|ip| !is_unicast(*ip)) {
            sorted.ignored.insert((one.name.to_owned(), one.range), CidrRejection::NotUnicast(ip));
        } else if let Some(ip) = ip.filter(|ip| local.has_ip(*ip) && !local.can_tell_apart(one.node)) {
            // A tunnel to this host would loop each packet until its TTL expires.
            sorted.ignored.insert((one.name.to_owned(), one.range), CidrRejection::SameAddress(ip));
        } else {
            sorted.owners.insert(one.range, one.name.to_owned());
            others.entry(one.name).or_insert_with(|| RemoteNode::new(one.node)).add(one.range, ip);
        }
    }
    for (name, other) in others {
        let node = other.node;
        let Some(mut peer) = other.peer(&local) else { continue };
        sorted.vxlan.endpoints.extend(local.external_endpoint(node).map(|ip| (peer.pod_cidr, ip)));
        if cidr_macs.contains(name) {
            sorted.vxlan.cidr_macs.insert(peer.pod_cidr);
        }
        if copied_keys.contains_key(name) {
            peer.tunnel = None;
        }
        sorted.peers.push(peer);
    }
    // Some resolvers query all their nameservers at once and trust the first response, so a worker node must not be
    // among them. If this host is the only server, any other node is better than none.
    if !sorted.peers.iter().any(|peer| peer.resolves) {
        sorted.peers.iter_mut().for_each(|peer| peer.resolves = true);
    }
    sorted.peers.sort();
    sorted
}

/// This host's own Node and networks.
struct LocalHost<'a> {
    node: Option<&'a Node>,
    cluster: &'a [IpNet],
    host: &'a [IpNet],
    /// An address in the IP family of the tunnels.
    family: IpAddr,
    external: ExternalEndpoints,
}

impl LocalHost<'_> {
    fn has_ip(&self, ip: IpAddr) -> bool {
        self.node.and_then(|node| address(node, &ip.into())) == Some(ip)
    }

    /// The external IP at which this host reaches the node. Nodes behind the same router use their internal IPs.
    fn external_endpoint(&self, node: &Node) -> Option<IpAddr> {
        let own = self.node.and_then(|own| address_of_type(own, "ExternalIP", &self.family.into()));
        let is_usable = |ip: &IpAddr| {
            !self.has_ip(*ip) && !egress::is_special(*ip) && !self.cluster.iter().any(|range| range.contains(ip))
        };
        self.external.of(node, self.family).filter(|ip| is_usable(ip) && own != Some(*ip))
    }

    /// Hosts behind separate routers can have the same address. WireGuard distinguishes them by their keys, and VXLAN
    /// by their external IPs.
    fn can_tell_apart(&self, node: &Node) -> bool {
        self.node.and_then(key).and(key(node)).is_some() || self.external_endpoint(node).is_some()
    }

    fn tunnel(&self, node: &Node) -> Option<Tunnel> {
        let (key, port) = key(node)?;
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let mut ranked: Vec<_> = addresses
            .filter_map(|address| {
                let ip = address.address.parse::<IpAddr>().ok()?.to_canonical();
                let is_near = self.host.iter().any(|network| network.contains(&ip));
                let rank = match address.type_.as_str() {
                    "InternalIP" if is_near => 0,
                    "ExternalIP" => 1,
                    "InternalIP" => 2,
                    _ => return None,
                };
                // An endpoint cannot be reached through its own tunnel.
                let is_usable = !self.has_ip(ip) && !self.cluster.iter().any(|range| range.contains(&ip));
                is_usable.then_some((rank, ip))
            })
            .collect();
        ranked.sort();
        // A node may report the same address as both internal and external.
        let mut seen = BTreeSet::new();
        ranked.retain(|(_, ip)| seen.insert(*ip));
        ranked.truncate(MAX_ENDPOINTS);
        let (relays, is_agent) = (is_server(node), self.node.is_some_and(|here| !is_server(here)));
        let endpoints = ranked.into_iter().map(|(_, ip)| SocketAddr::new(ip, port)).collect();
        Some(Tunnel { key, endpoints, relays, by_relay: is_agent && !relays })
    }
}

/// The WireGuard key and port that a node has published.
pub(super) fn key(node: &Node) -> Option<(PublicKey, u16)> {
    let (key, port) = node.metadata.annotations.as_ref()?.get(WIREGUARD)?.split_once(':')?;
    Some((key.parse().ok()?, port.parse().ok().filter(|port| *port != 0)?))
}

/// Another node's pod CIDRs, with its addresses in the same families.
struct RemoteNode<'a> {
    node: &'a Node,
    ranges: Vec<(IpNet, Option<IpAddr>)>,
}

impl<'a> RemoteNode<'a> {
    fn new(node: &'a Node) -> Self {
        Self { node, ranges: Vec::new() }
    }

    fn add(&mut self, range: IpNet, ip: Option<IpAddr>) {
        self.ranges.push((range, ip));
    }

    /// `None` if the node is unreachable. All of its pods are reached through its IPv4 address, or through its IPv6
    /// address in an IPv6-only cluster.
    fn peer(self, local: &LocalHost<'_>) -> Option<Peer> {
        let four = self.ranges.iter().find(|(range, _)| matches!(range, IpNet::V4(_))).copied();
        let six = self.ranges.iter().find_map(|(range, ip)| match range {
            IpNet::V4(_) => None,
            IpNet::V6(range) => Some((*range, ip.and_then(Ipv6Addr::from_ip))),
        });
        let has_four = local.cluster.iter().any(|range| matches!(range, IpNet::V4(_)));
        let alone = || six.map(|(range, ip)| (IpNet::V6(range), ip.map(IpAddr::V6)));
        let (pod_cidr, node_ip) = if has_four { four? } else { alone()? };
        let node_ip = node_ip?;
        let (pod_cidr6, node_ip6) = six.filter(|_| has_four).map_or((None, None), |(range, ip)| (Some(range), ip));
        let (resolves, tunnel) = (is_server(self.node), local.tunnel(self.node));
        Some(Peer { node_ip, pod_cidr, resolves, pod_cidr6, node_ip6, tunnel })
    }
}

fn rejection(
    node: &Node,
    range: IpNet,
    cluster: &IpNet,
    accepted: &[AcceptedCidr<'_>],
    host: &[IpNet],
) -> Option<CidrRejection> {
    if !cluster.contains(&range) {
        return Some(CidrRejection::OutsideCluster(*cluster));
    }
    if let Some(other) = accepted.iter().find(|other| overlap(other.range, range)) {
        return Some(CidrRejection::OverlapsNode(other.name.to_owned()));
    }
    if let Some(network) = host.iter().find(|network| overlap(**network, range)) {
        return Some(CidrRejection::OverlapsHost(*network));
    }
    // Such a CIDR covers node addresses, so it must not be used to reject the other nodes in it.
    address(node, &range).filter(|ip| range.contains(ip)).map(CidrRejection::AddressInPodCidr)
}

fn is_unicast(ip: IpAddr) -> bool {
    !ip.is_unspecified() && !ip.is_multicast() && ip != IpAddr::from([u8::MAX; 4])
}

fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other.network()) || other.contains(&one.network())
}

pub(super) fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

/// A node cannot set this label on itself.
pub(super) fn is_server(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(CONTROL_PLANE_LABEL))
}

fn is_same_family(one: &IpNet, ip: IpAddr) -> bool {
    matches!((one, ip), (IpNet::V4(_), IpAddr::V4(_)) | (IpNet::V6(_), IpAddr::V6(_)))
}

/// The node's pod CIDR in the same family as `cluster`.
fn pod_cidr(node: &Node, cluster: &IpNet) -> Option<IpNet> {
    let spec = node.spec.as_ref()?;
    let mut all = spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr).filter_map(|range| range.parse().ok());
    all.find(|range: &IpNet| is_same_family(cluster, range.addr()))
}

/// The node's internal IP in the same family as `range`.
fn address(node: &Node, range: &IpNet) -> Option<IpAddr> {
    address_of_type(node, "InternalIP", range)
}

pub(super) fn address_of_type(node: &Node, kind: &str, range: &IpNet) -> Option<IpAddr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let mut all = addresses.iter().filter(|address| address.type_ == kind);
    all.find_map(|address| address.address.parse().ok().filter(|ip| is_same_family(range, *ip)))
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;
    use std::str::FromStr;

    use super::*;
    use crate::network::external_ip;
    use k8s_openapi::api::core::v1::NodeAddress;
    use serde_json::json;

    /// A node created at this minute.
    fn node(name: &str, minute: u8, range: &str, address: &str) -> Arc<Node> {
        let made = format!("2026-01-02T03:{minute:02}:00Z");
        let node = json!({"metadata": {"name": name, "creationTimestamp": made}, "spec": {"podCIDR": range},
            "status": {"addresses": [{"type": "InternalIP", "address": address}]}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    fn net<T: FromStr<Err: Debug>>(text: &str) -> T {
        text.parse().unwrap()
    }

    /// The CIDRs that host `a` routes to, and the nodes that it ignores.
    fn at_a(nodes: &[Arc<Node>]) -> (Vec<String>, Vec<String>) {
        let ranges = validate(nodes, "a", &[net("10.42.0.0/16")], &[net("192.168.0.0/24"), net("10.42.9.0/24")]);
        let peers = ranges.peers.iter().map(|peer| peer.pod_cidr.to_string()).collect();
        (peers, ranges.ignored.into_keys().map(|(node, _)| node).collect())
    }

    #[test]
    fn no_route_to_cidr_outside_the_cluster_or_overlapping() {
        let own = node("a", 1, "10.42.0.0/24", "192.168.0.1");
        let good = node("b", 2, "10.42.1.0/24", "192.168.0.2");
        for bad in ["203.0.113.0/24", "0.0.0.0/0", "10.0.0.0/8", "10.42.0.128/25", "10.42.1.0/24", "10.42.9.0/24"] {
            let nodes = [own.clone(), node("late", 9, bad, "192.168.0.9"), good.clone()];
            assert_eq!(at_a(&nodes), (vec!["10.42.1.0/24".to_owned()], vec!["late".to_owned()]), "{bad}");
        }
    }

    #[test]
    fn node_with_address_in_pod_cidr_is_the_only_one_ignored() {
        let nodes = |ip: &str| {
            [
                node("old", 0, "10.42.8.0/24", ip),
                node("a", 1, "10.42.0.0/24", "192.168.0.1"),
                node("b", 2, "10.42.7.0/24", "192.168.0.2"),
            ]
        };
        for ip in ["10.42.7.3", "10.42.0.77", "10.42.8.1"] {
            assert_eq!(at_a(&nodes(ip)), (vec!["10.42.7.0/24".to_owned()], vec!["old".to_owned()]), "{ip}");
            let own = validate(&nodes(ip), "a", &[net("10.42.0.0/16")], &[]).own;
            assert_eq!(own, Some(net("10.42.0.0/24")), "{ip}: a keeps its range");
        }
        let among_machines = [node("b", 1, "10.42.5.0/24", "10.42.5.2"), node("c", 2, "10.42.7.0/24", "10.42.5.3")];
        assert_eq!(at_a(&among_machines), (vec!["10.42.7.0/24".to_owned()], vec!["b".to_owned()]));
    }

    #[test]
    fn node_with_this_hosts_address_is_no_peer() {
        let nodes = [
            node("b", 0, "10.42.1.0/24", "192.168.0.1"),
            node("a", 1, "10.42.0.0/24", "192.168.0.1"),
            node("c", 2, "10.42.2.0/24", "192.168.0.3"),
        ];
        assert_eq!(at_a(&nodes), (vec!["10.42.2.0/24".to_owned()], vec!["b".to_owned()]));
        assert_eq!(validate(&nodes, "a", &[net("10.42.0.0/16")], &[]).own, Some(net("10.42.0.0/24")));
    }

    /// Adds a WireGuard key and an external IP to the node.
    fn with_wireguard(node: &Arc<Node>, key: u8, external: &str) -> Arc<Node> {
        let mut node = (**node).clone();
        let key = format!("{}A=:51820", char::from(b'A' + key).to_string().repeat(42));
        node.metadata.annotations = Some([(WIREGUARD.to_owned(), key)].into());
        let address = NodeAddress { type_: "ExternalIP".to_owned(), address: external.to_owned() };
        node.status.as_mut().unwrap().addresses.as_mut().unwrap().push(address);
        Arc::new(node)
    }

    #[test]
    fn wireguard_endpoints_are_ranked_by_reachability() {
        let endpoints = |address: &str, external: &str| -> Vec<String> {
            let own = with_wireguard(&node("a", 1, "10.42.0.0/24", "10.0.2.15"), 0, "203.0.113.1");
            let other = with_wireguard(&node("b", 2, "10.42.1.0/24", address), 1, external);
            let peers = validate(&[own, other], "a", &[net("10.42.0.0/16")], &[net("10.0.2.0/24")]).peers;
            let tunnel = peers.into_iter().next().unwrap().tunnel.unwrap();
            assert!(tunnel.by_relay && !tunnel.relays);
            tunnel.endpoints.iter().map(ToString::to_string).collect()
        };
        assert_eq!(endpoints("10.0.2.16", "203.0.113.2"), ["10.0.2.16:51820", "203.0.113.2:51820"]);
        assert_eq!(endpoints("10.0.9.16", "203.0.113.2"), ["203.0.113.2:51820", "10.0.9.16:51820"]);
        assert_eq!(endpoints("10.0.2.15", "203.0.113.2"), ["203.0.113.2:51820"], "that is this host's own address");
        assert_eq!(endpoints("10.0.2.16", "10.42.7.7"), ["10.0.2.16:51820"], "a pod's address is no node's");
    }

    #[test]
    fn vxlan_uses_an_external_ip_only_on_request() {
        let endpoint = |is_requested: bool, external: &str| {
            let mut own = (*with_wireguard(&node("a", 1, "10.42.0.0/24", "10.0.2.15"), 0, "203.0.113.1")).clone();
            own.metadata.labels = Some([(CONTROL_PLANE_LABEL.to_owned(), "true".to_owned())].into());
            own.metadata.annotations = Some([(external_ip::ANNOTATION.to_owned(), is_requested.to_string())].into());
            let other = with_wireguard(&node("b", 2, "10.42.1.0/24", "10.0.9.16"), 1, external);
            let endpoints = validate(&[Arc::new(own), other], "a", &[net("10.42.0.0/16")], &[]).vxlan.endpoints;
            endpoints.into_values().next().map(|ip| ip.to_string())
        };
        assert_eq!(endpoint(true, "203.0.113.2").as_deref(), Some("203.0.113.2"));
        assert_eq!(endpoint(false, "203.0.113.2"), None);
        for unusable in ["203.0.113.1", "10.0.2.15", "10.42.7.7", "127.0.0.1"] {
            assert_eq!(endpoint(true, unusable), None, "{unusable}");
        }
    }

    #[test]
    fn wireguard_endpoints_are_deduplicated() {
        let own = with_wireguard(&node("a", 1, "10.42.0.0/24", "10.0.2.15"), 0, "203.0.113.1");
        let other = with_wireguard(&node("b", 2, "10.42.1.0/24", "10.0.9.16"), 1, "10.0.9.16");
        let other = with_wireguard(&other, 1, "203.0.113.2");
        let peers = validate(&[own, other], "a", &[net("10.42.0.0/16")], &[]).peers;
        let endpoints = peers.into_iter().next().unwrap().tunnel.unwrap().endpoints;
        let endpoints: Vec<String> = endpoints.iter().map(ToString::to_string).collect();
        assert_eq!(endpoints, ["10.0.9.16:51820", "203.0.113.2:51820"]);
    }

    #[test]
    fn node_without_valid_key_has_no_tunnel() {
        let own = node("a", 1, "10.42.0.0/24", "192.168.0.1");
        for text in ["", "A", "AAAA:51820", "51820"] {
            let mut other = (*node("b", 2, "10.42.1.0/24", "192.168.0.2")).clone();
            other.metadata.annotations = Some([(WIREGUARD.to_owned(), text.to_owned())].into());
            let peers = validate(&[own.clone(), Arc::new(other)], "a", &[net("10.42.0.0/16")], &[]).peers;
            assert_eq!(peers[0].tunnel, None, "{text}");
        }
    }

    #[test]
    fn dns_fallback_prefers_server_nodes() {
        let mut server = (*node("s", 0, "10.42.1.0/24", "192.168.0.3")).clone();
        server.metadata.labels = Some([(CONTROL_PLANE_LABEL.to_owned(), "true".to_owned())].into());
        let others = [node("a", 1, "10.42.0.0/24", "192.168.0.1"), node("b", 2, "10.42.2.0/24", "192.168.0.2")];
        let asked = |nodes: &[Arc<Node>]| -> Vec<String> {
            let peers = validate(nodes, "a", &[net("10.42.0.0/16")], &[]).peers;
            peers.iter().filter(|peer| peer.resolves).map(|peer| peer.pod_cidr.to_string()).collect()
        };
        assert_eq!(asked(&others), ["10.42.2.0/24"]);
        assert_eq!(asked(&[&others[..], &[Arc::new(server)][..]].concat()), ["10.42.1.0/24"]);
    }

    #[test]
    fn own_pod_cidr_must_be_in_the_cluster_cidr() {
        let cluster: [IpNet; 1] = [net("10.42.0.0/16")];
        let own = |range: &str| validate(&[node("a", 1, range, "192.168.0.1")], "a", &cluster, &cluster).own;
        assert_eq!(own("10.42.3.0/24"), Some(net("10.42.3.0/24")));
        assert_eq!(own("203.0.113.0/24"), None);
    }

    #[test]
    fn node_without_cidr_or_address_is_no_peer() {
        let nodes = [node("b", 1, "", "192.168.0.2"), node("c", 1, "10.42.1.0/24", "::1")];
        assert_eq!(at_a(&nodes), (Vec::new(), Vec::new()));
    }

    #[test]
    fn ipv6_only_cluster_reaches_nodes_over_ipv6() {
        let nodes = [node("a", 1, "fd42:0:0:1::/64", "2001:db8::1"), node("b", 2, "fd42:0:0:2::/64", "2001:db8::2")];
        let ranges = validate(&nodes, "a", &[net("fd42::/48")], &[]);
        assert_eq!((ranges.own, ranges.own6), (None, Some(net("fd42:0:0:1::/64"))));
        let [peer] = ranges.peers.as_slice() else { panic!("{ranges:?}") };
        assert_eq!(format!("{} {}", peer.node_ip, peer.pod_cidr), "2001:db8::2 fd42:0:0:2::/64");
        assert_eq!((peer.pod_cidr6, peer.node_ip6), (None, None));
    }

    /// A dual-stack node.
    fn dual(name: &str, minute: u8, range: &str, address: &str) -> Arc<Node> {
        let mut node = (*node(name, minute, &format!("10.42.{minute}.0/24"), &format!("192.168.0.{minute}"))).clone();
        let first = node.spec.as_ref().and_then(|spec| spec.pod_cidr.clone()).unwrap();
        node.spec.as_mut().unwrap().pod_cidrs = Some(vec![first, range.to_owned()]);
        let second = NodeAddress { type_: "InternalIP".to_owned(), address: address.to_owned() };
        node.status.as_mut().unwrap().addresses.as_mut().unwrap().push(second);
        Arc::new(node)
    }

    #[test]
    fn both_families_are_validated_alike() {
        let at_a = |nodes: &[Arc<Node>]| {
            let cluster: [IpNet; 2] = [net("10.42.0.0/16"), net("fd42::/48")];
            let ranges = validate(nodes, "a", &cluster, &[net("2001:db8::/64"), net("fd42:0:0:9::/64")]);
            let text = |peer: &Peer| peer.pod_cidr6.zip(peer.node_ip6).map(|(range, ip)| format!("{range} {ip}"));
            (ranges.own6, ranges.peers.iter().map(text).collect::<Vec<_>>(), ranges.ignored.len())
        };
        let own = dual("a", 1, "fd42:0:0:1::/64", "2001:db8::1");
        let range: Option<Ipv6Net> = Some(net("fd42:0:0:1::/64"));
        let good = [own.clone(), dual("b", 2, "fd42:0:0:2::/64", "2001:db8::2")];
        assert_eq!(at_a(&good), (range, vec![Some("fd42:0:0:2::/64 2001:db8::2".to_owned())], 0));
        for (bad, address) in [
            ("fd43::/64", "2001:db8::2"),
            ("::/0", "2001:db8::2"),
            ("fd42:0:0:1::/64", "2001:db8::2"),
            ("fd42:0:0:9::/64", "2001:db8::2"),
            ("fd42:0:0:2::/64", "fd42:0:0:1::7"),
            ("fd42:0:0:2::/64", "2001:db8::1"),
        ] {
            let nodes = [own.clone(), dual("b", 2, bad, address)];
            assert_eq!(at_a(&nodes), (range, vec![None], 1), "{bad} {address}: b stays a peer by IPv4");
        }
        let alone = validate(&good, "a", &[net("10.42.0.0/16")], &[]);
        assert_eq!((alone.own6, alone.peers[0].pod_cidr6, alone.ignored.len()), (None, None, 0));
    }
}
