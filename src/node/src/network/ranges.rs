//! Which of the ranges that Node objects name this host believes. The control plane gives each node a share of the cluster's
//! pod addresses; a route to anything else would take packets away from somebody, so no host makes one, whoever wrote
//! the range. Nor does a node have an address where pods are, whatever it says: it is left out then, and not the node
//! whose pods these are. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use k8s_openapi::api::core::v1::Node;
use net::{Peer, PublicKey, Tunnel};
use objects::nodes::WIREGUARD;

use crate::network::family::Family;

const SERVER: &str = "node-role.kubernetes.io/control-plane";
/// Of one node, that are tried for WireGuard.
const MOST_ENDPOINTS: usize = 8;

/// What the Node objects come to on this host.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Ranges {
    pub(super) own: Option<Ipv4Net>,
    pub(super) own6: Option<Ipv6Net>,
    pub(super) peers: Vec<Peer>,
    /// By node, what is not believed.
    pub(super) ignored: BTreeMap<(String, IpNet), Unfit>,
}

/// Why a range is not believed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unfit {
    #[error("it is not within the cluster's pod addresses, {0}")]
    Outside(IpNet),
    #[error("it overlaps that of node {0}, which is older")]
    Another(String),
    #[error("it overlaps {0}, a network of this host")]
    Host(IpNet),
    #[error("the node says that its own address is {0}, which is one of pods")]
    Address(IpAddr),
    #[error("the node says that its own address is {0}, which is this host's")]
    Here(IpAddr),
}

/// A node's range that may be believed.
struct Taken<'a> {
    name: &'a str,
    node: &'a Node,
    range: IpNet,
}

/// Sorts out what the nodes say. `cluster`: the pod addresses of the cluster, a range for each family that it has; `host`: the
/// networks of this host that rk did not make.
pub(super) fn sort_out(nodes: &[Arc<Node>], own: &str, cluster: &[IpNet], host: &[IpNet]) -> Ranges {
    let mut nodes: Vec<_> = nodes.iter().map(|node| (name(node), &**node)).collect();
    // Of two that overlap, the older one has it by right.
    nodes.sort_by_key(|(name, node)| (node.metadata.creation_timestamp.as_ref().map(|at| at.0), *name));
    let here = nodes.iter().find(|(name, _)| *name == own).map(|(_, node)| *node);
    let place = Place { here, cluster, host };
    let mut sorted = Ranges::default();
    let mut taken: Vec<Taken<'_>> = Vec::new();
    for (name, node, all) in nodes.iter().flat_map(|(name, node)| cluster.iter().map(move |all| (*name, *node, all))) {
        let Some(range) = pod_cidr(node, all) else { continue };
        // Its own range a host is given: where that lies beside its networks is for whoever set the cluster up.
        let host = if name == own { &[][..] } else { host };
        if let Some(why) = unfit(node, range, all, &taken, host) {
            sorted.ignored.insert((name.to_owned(), range), why);
            continue;
        }
        taken.push(Taken { name, node, range });
    }
    let mut others: BTreeMap<&str, Other<'_>> = BTreeMap::new();
    for one in &taken {
        let ip = address(one.node, &one.range);
        if let Some(ip) = ip.filter(|ip| taken.iter().any(|other| other.range.contains(ip))) {
            sorted.ignored.insert((one.name.to_owned(), one.range), Unfit::Address(ip));
        } else if one.name == own {
            match one.range {
                IpNet::V4(range) => sorted.own = Some(range),
                IpNet::V6(range) => sorted.own6 = Some(range),
            }
        } else if let Some(ip) = ip.filter(|ip| !place.knows_by_key(one.node) && place.is_at(*ip)) {
            // A tunnel to itself: each packet would go round until its time to live is over.
            sorted.ignored.insert((one.name.to_owned(), one.range), Unfit::Here(ip));
        } else {
            others.entry(one.name).or_insert_with(|| Other::new(one.node)).add(one.range, ip);
        }
    }
    sorted.peers = others.into_values().filter_map(|other| other.peer(&place)).collect();
    // Some resolvers ask all their servers at once and believe the first: whoever runs one worker must not be among them.
    // Where this host is the only server, any other node is better than none.
    if !sorted.peers.iter().any(|peer| peer.resolves) {
        sorted.peers.iter_mut().for_each(|peer| peer.resolves = true);
    }
    sorted.peers.sort();
    sorted
}

/// What this host knows of where it is.
struct Place<'a> {
    here: Option<&'a Node>,
    cluster: &'a [IpNet],
    host: &'a [IpNet],
}

impl Place<'_> {
    fn is_at(&self, ip: IpAddr) -> bool {
        self.here.and_then(|node| address(node, &ip.into())) == Some(ip)
    }

    /// Boxes behind routers of their own may well have one address. By WireGuard they are told apart by their keys.
    fn knows_by_key(&self, node: &Node) -> bool {
        self.here.and_then(key).and(key(node)).is_some()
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
                // Within the tunnel there is no way to its other end.
                let is_fit = !self.is_at(ip) && !self.cluster.iter().any(|range| range.contains(&ip));
                is_fit.then_some((rank, ip))
            })
            .collect();
        ranked.sort();
        // A node may tell one address as both kinds.
        let mut seen = BTreeSet::new();
        ranked.retain(|(_, ip)| seen.insert(*ip));
        ranked.truncate(MOST_ENDPOINTS);
        let (relays, is_agent) = (is_server(node), self.here.is_some_and(|here| !is_server(here)));
        let endpoints = ranked.into_iter().map(|(_, ip)| SocketAddr::new(ip, port)).collect();
        Some(Tunnel { key, endpoints, relays, by_relay: is_agent && !relays })
    }
}

/// The key and port that a node has told for WireGuard.
fn key(node: &Node) -> Option<(PublicKey, u16)> {
    let (key, port) = node.metadata.annotations.as_ref()?.get(WIREGUARD)?.split_once(':')?;
    Some((key.parse().ok()?, port.parse().ok().filter(|port| *port != 0)?))
}

/// Another node's ranges, with its addresses of the same families.
struct Other<'a> {
    node: &'a Node,
    ranges: Vec<(IpNet, Option<IpAddr>)>,
}

impl<'a> Other<'a> {
    fn new(node: &'a Node) -> Self {
        Self { node, ranges: Vec::new() }
    }

    fn add(&mut self, range: IpNet, ip: Option<IpAddr>) {
        self.ranges.push((range, ip));
    }

    /// `None`: it cannot be reached. All of its pods are, by its IPv4 address; by that of IPv6 where the cluster has nothing else.
    fn peer(self, place: &Place<'_>) -> Option<Peer> {
        let four = self.ranges.iter().find(|(range, _)| matches!(range, IpNet::V4(_))).copied();
        let six = self.ranges.iter().find_map(|(range, ip)| match range {
            IpNet::V4(_) => None,
            IpNet::V6(range) => Some((*range, ip.and_then(Ipv6Addr::from_ip))),
        });
        let has_four = place.cluster.iter().any(|range| matches!(range, IpNet::V4(_)));
        let alone = || six.map(|(range, ip)| (IpNet::V6(range), ip.map(IpAddr::V6)));
        let (pod_cidr, node_ip) = if has_four { four? } else { alone()? };
        let node_ip = node_ip?;
        let (pod_cidr6, node_ip6) = six.filter(|_| has_four).map_or((None, None), |(range, ip)| (Some(range), ip));
        let (resolves, tunnel) = (is_server(self.node), place.tunnel(self.node));
        Some(Peer { node_ip, pod_cidr, resolves, pod_cidr6, node_ip6, tunnel })
    }
}

fn unfit(node: &Node, range: IpNet, cluster: &IpNet, taken: &[Taken<'_>], host: &[IpNet]) -> Option<Unfit> {
    if !cluster.contains(&range) {
        return Some(Unfit::Outside(*cluster));
    }
    if let Some(other) = taken.iter().find(|other| overlap(other.range, range)) {
        return Some(Unfit::Another(other.name.to_owned()));
    }
    if let Some(network) = host.iter().find(|network| overlap(**network, range)) {
        return Some(Unfit::Host(*network));
    }
    // Then the range lies where machines are: it must not count against the others there.
    address(node, &range).filter(|ip| range.contains(ip)).map(Unfit::Address)
}

fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other.network()) || other.contains(&one.network())
}

fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

/// No node gives itself this label.
fn is_server(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(SERVER))
}

fn is_alike(one: &IpNet, ip: IpAddr) -> bool {
    matches!((one, ip), (IpNet::V4(_), IpAddr::V4(_)) | (IpNet::V6(_), IpAddr::V6(_)))
}

/// The node's range of the family that `cluster` is of.
fn pod_cidr(node: &Node, cluster: &IpNet) -> Option<IpNet> {
    let spec = node.spec.as_ref()?;
    let mut all = spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr).filter_map(|range| range.parse().ok());
    all.find(|range: &IpNet| is_alike(cluster, range.addr()))
}

/// The node's own address of the family that `range` is of.
fn address(node: &Node, range: &IpNet) -> Option<IpAddr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let mut all = addresses.iter().filter(|address| address.type_ == "InternalIP");
    all.find_map(|address| address.address.parse().ok().filter(|ip| is_alike(range, *ip)))
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;
    use std::str::FromStr;

    use super::*;
    use k8s_openapi::api::core::v1::NodeAddress;
    use serde_json::json;

    /// A node made in that minute.
    fn node(name: &str, minute: u8, range: &str, address: &str) -> Arc<Node> {
        let made = format!("2026-01-02T03:{minute:02}:00Z");
        let node = json!({"metadata": {"name": name, "creationTimestamp": made}, "spec": {"podCIDR": range},
            "status": {"addresses": [{"type": "InternalIP", "address": address}]}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    fn net<T: FromStr<Err: Debug>>(text: &str) -> T {
        text.parse().unwrap()
    }

    /// The ranges that host `a` makes routes to, and whose it ignores.
    fn at_a(nodes: &[Arc<Node>]) -> (Vec<String>, Vec<String>) {
        let ranges = sort_out(nodes, "a", &[net("10.42.0.0/16")], &[net("192.168.0.0/24"), net("10.42.9.0/24")]);
        let peers = ranges.peers.iter().map(|peer| peer.pod_cidr.to_string()).collect();
        (peers, ranges.ignored.into_keys().map(|(node, _)| node).collect())
    }

    #[test]
    fn no_host_makes_a_route_to_a_range_that_is_not_the_clusters_to_give() {
        let own = node("a", 1, "10.42.0.0/24", "192.168.0.1");
        let good = node("b", 2, "10.42.1.0/24", "192.168.0.2");
        for bad in ["203.0.113.0/24", "0.0.0.0/0", "10.0.0.0/8", "10.42.0.128/25", "10.42.1.0/24", "10.42.9.0/24"] {
            let nodes = [own.clone(), node("late", 9, bad, "192.168.0.9"), good.clone()];
            assert_eq!(at_a(&nodes), (vec!["10.42.1.0/24".to_owned()], vec!["late".to_owned()]), "{bad}");
        }
    }

    #[test]
    fn a_node_that_says_it_is_where_pods_are_cuts_off_itself_alone() {
        let nodes = |ip: &str| {
            [
                node("old", 0, "10.42.8.0/24", ip),
                node("a", 1, "10.42.0.0/24", "192.168.0.1"),
                node("b", 2, "10.42.7.0/24", "192.168.0.2"),
            ]
        };
        for ip in ["10.42.7.3", "10.42.0.77", "10.42.8.1"] {
            assert_eq!(at_a(&nodes(ip)), (vec!["10.42.7.0/24".to_owned()], vec!["old".to_owned()]), "{ip}");
            let own = sort_out(&nodes(ip), "a", &[net("10.42.0.0/16")], &[]).own;
            assert_eq!(own, Some(net("10.42.0.0/24")), "{ip}: a keeps its range");
        }
        let among_machines = [node("b", 1, "10.42.5.0/24", "10.42.5.2"), node("c", 2, "10.42.7.0/24", "10.42.5.3")];
        assert_eq!(at_a(&among_machines), (vec!["10.42.7.0/24".to_owned()], vec!["b".to_owned()]));
    }

    #[test]
    fn a_node_that_says_it_is_here_is_no_peer() {
        let nodes = [
            node("b", 0, "10.42.1.0/24", "192.168.0.1"),
            node("a", 1, "10.42.0.0/24", "192.168.0.1"),
            node("c", 2, "10.42.2.0/24", "192.168.0.3"),
        ];
        assert_eq!(at_a(&nodes), (vec!["10.42.2.0/24".to_owned()], vec!["b".to_owned()]));
        assert_eq!(sort_out(&nodes, "a", &[net("10.42.0.0/16")], &[]).own, Some(net("10.42.0.0/24")));
    }

    /// With what it has told for WireGuard, and an address by which the internet knows it.
    fn wired(node: &Arc<Node>, key: u8, external: &str) -> Arc<Node> {
        let mut node = (**node).clone();
        let key = format!("{}A=:51820", char::from(b'A' + key).to_string().repeat(42));
        node.metadata.annotations = Some([(WIREGUARD.to_owned(), key)].into());
        let address = NodeAddress { type_: "ExternalIP".to_owned(), address: external.to_owned() };
        node.status.as_mut().unwrap().addresses.as_mut().unwrap().push(address);
        Arc::new(node)
    }

    #[test]
    fn by_wireguard_a_node_is_looked_for_where_it_may_be() {
        let endpoints = |address: &str, external: &str| -> Vec<String> {
            let own = wired(&node("a", 1, "10.42.0.0/24", "10.0.2.15"), 0, "203.0.113.1");
            let other = wired(&node("b", 2, "10.42.1.0/24", address), 1, external);
            let peers = sort_out(&[own, other], "a", &[net("10.42.0.0/16")], &[net("10.0.2.0/24")]).peers;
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
    fn by_wireguard_an_address_of_both_kinds_is_tried_once() {
        let own = wired(&node("a", 1, "10.42.0.0/24", "10.0.2.15"), 0, "203.0.113.1");
        let other = wired(&node("b", 2, "10.42.1.0/24", "10.0.9.16"), 1, "10.0.9.16");
        let other = wired(&other, 1, "203.0.113.2");
        let peers = sort_out(&[own, other], "a", &[net("10.42.0.0/16")], &[]).peers;
        let endpoints = peers.into_iter().next().unwrap().tunnel.unwrap().endpoints;
        let endpoints: Vec<String> = endpoints.iter().map(ToString::to_string).collect();
        assert_eq!(endpoints, ["10.0.9.16:51820", "203.0.113.2:51820"]);
    }

    #[test]
    fn a_node_without_a_key_or_with_nonsense_has_no_tunnel() {
        let own = node("a", 1, "10.42.0.0/24", "192.168.0.1");
        for text in ["", "A", "AAAA:51820", "51820"] {
            let mut other = (*node("b", 2, "10.42.1.0/24", "192.168.0.2")).clone();
            other.metadata.annotations = Some([(WIREGUARD.to_owned(), text.to_owned())].into());
            let peers = sort_out(&[own.clone(), Arc::new(other)], "a", &[net("10.42.0.0/16")], &[]).peers;
            assert_eq!(peers[0].tunnel, None, "{text}");
        }
    }

    #[test]
    fn names_are_asked_of_servers_and_of_others_where_there_are_none() {
        let mut server = (*node("s", 0, "10.42.1.0/24", "192.168.0.3")).clone();
        server.metadata.labels = Some([(SERVER.to_owned(), "true".to_owned())].into());
        let others = [node("a", 1, "10.42.0.0/24", "192.168.0.1"), node("b", 2, "10.42.2.0/24", "192.168.0.2")];
        let asked = |nodes: &[Arc<Node>]| -> Vec<String> {
            let peers = sort_out(nodes, "a", &[net("10.42.0.0/16")], &[]).peers;
            peers.iter().filter(|peer| peer.resolves).map(|peer| peer.pod_cidr.to_string()).collect()
        };
        assert_eq!(asked(&others), ["10.42.2.0/24"]);
        assert_eq!(asked(&[&others[..], &[Arc::new(server)][..]].concat()), ["10.42.1.0/24"]);
    }

    #[test]
    fn a_hosts_own_range_is_the_clusters_too() {
        let cluster: [IpNet; 1] = [net("10.42.0.0/16")];
        let own = |range: &str| sort_out(&[node("a", 1, range, "192.168.0.1")], "a", &cluster, &cluster).own;
        assert_eq!(own("10.42.3.0/24"), Some(net("10.42.3.0/24")));
        assert_eq!(own("203.0.113.0/24"), None);
    }

    #[test]
    fn a_node_without_range_or_address_is_no_peer() {
        let nodes = [node("b", 1, "", "192.168.0.2"), node("c", 1, "10.42.1.0/24", "::1")];
        assert_eq!(at_a(&nodes), (Vec::new(), Vec::new()));
    }

    #[test]
    fn in_a_cluster_of_ipv6_alone_nodes_are_reached_by_it() {
        let nodes = [node("a", 1, "fd42:0:0:1::/64", "2001:db8::1"), node("b", 2, "fd42:0:0:2::/64", "2001:db8::2")];
        let ranges = sort_out(&nodes, "a", &[net("fd42::/48")], &[]);
        assert_eq!((ranges.own, ranges.own6), (None, Some(net("fd42:0:0:1::/64"))));
        let [peer] = ranges.peers.as_slice() else { panic!("{ranges:?}") };
        assert_eq!(format!("{} {}", peer.node_ip, peer.pod_cidr), "2001:db8::2 fd42:0:0:2::/64");
        assert_eq!((peer.pod_cidr6, peer.node_ip6), (None, None));
    }

    /// A node with a second family.
    fn dual(name: &str, minute: u8, range: &str, address: &str) -> Arc<Node> {
        let mut node = (*node(name, minute, &format!("10.42.{minute}.0/24"), &format!("192.168.0.{minute}"))).clone();
        let first = node.spec.as_ref().and_then(|spec| spec.pod_cidr.clone()).unwrap();
        node.spec.as_mut().unwrap().pod_cidrs = Some(vec![first, range.to_owned()]);
        let second = NodeAddress { type_: "InternalIP".to_owned(), address: address.to_owned() };
        node.status.as_mut().unwrap().addresses.as_mut().unwrap().push(second);
        Arc::new(node)
    }

    #[test]
    fn ranges_of_both_families_are_believed_by_the_same_rules() {
        let at_a = |nodes: &[Arc<Node>]| {
            let cluster: [IpNet; 2] = [net("10.42.0.0/16"), net("fd42::/48")];
            let ranges = sort_out(nodes, "a", &cluster, &[net("2001:db8::/64"), net("fd42:0:0:9::/64")]);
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
        let alone = sort_out(&good, "a", &[net("10.42.0.0/16")], &[]);
        assert_eq!((alone.own6, alone.peers[0].pod_cidr6, alone.ignored.len()), (None, None, 0));
    }
}
