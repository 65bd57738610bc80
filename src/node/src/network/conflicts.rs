//! Resolves conflicts between nodes that report the same address or WireGuard key. The node that reported the value
//! first keeps it, and nothing about the way to that node changes. Every host computes the same result. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use objects::nodes::{claims, is_ready};

use super::external_ip::ExternalEndpoints;
use super::pod_cidrs::{address_of_type, key, name};

/// The nodes that derive their VXLAN MAC address from their pod CIDR, because their node IP would give them the MAC
/// address of an earlier node. `family` is any address in the IP family of the tunnels.
///
/// Nodes with the same IP and no external one keep their common MAC address. It leads to the host that really has the
/// IP, as it must when DHCP gives a dead node's address to another node.
pub(super) fn nodes_with_cidr_mac(nodes: &[Arc<Node>], family: IpAddr) -> BTreeSet<&str> {
    let external = ExternalEndpoints::new(nodes);
    // IPv6 addresses are hashed, so different addresses can collide too.
    let mut by_mac: BTreeMap<[u8; 6], Vec<(&Node, IpAddr)>> = BTreeMap::new();
    for node in nodes {
        if let Some(ip) = address_of_type(node, "InternalIP", &family.into()) {
            by_mac.entry(net::mac_of_node(ip)).or_default().push((node, ip));
        }
    }

    let mut newcomers = BTreeSet::new();
    for mut group in by_mac.into_values().filter(|group| group.len() > 1) {
        group.sort_by_cached_key(|(node, ip)| claims::address_rank(node, *ip));
        let (owner, owner_ip) = group[0];
        for (node, ip) in &group[1..] {
            if *ip != owner_ip || external.of(node, family).or(external.of(owner, family)).is_some() {
                newcomers.insert(name(node));
            }
        }
    }
    newcomers
}

/// Maps each node that publishes the WireGuard key of an earlier node to that node.
pub(super) fn copied_keys(nodes: &[Arc<Node>]) -> BTreeMap<&str, &str> {
    let mut by_key: BTreeMap<net::PublicKey, Vec<&Node>> = BTreeMap::new();
    for node in nodes {
        if let Some((key, _)) = key(node) {
            by_key.entry(key).or_default().push(node);
        }
    }

    let mut copies = BTreeMap::new();
    for mut group in by_key.into_values().filter(|group| group.len() > 1) {
        group.sort_by_cached_key(|node| claims::wireguard_rank(node));
        copies.extend(group[1..].iter().map(|node| (name(node), name(group[0]))));
    }
    copies
}

/// A Ready node that had the internal IP `ip` before the node `own`, unless external IPs tell the two apart.
pub(crate) fn earlier_node_with_ip<'a>(nodes: &'a [Arc<Node>], own: &str, ip: IpAddr) -> Option<&'a str> {
    let own = nodes.iter().find(|node| name(node) == own).filter(|node| has_internal_ip(node, ip))?;
    let rivals = nodes.iter().filter(|node| has_internal_ip(node, ip) && is_ready(node));
    let earlier = rivals.filter(|node| claims::address_rank(node, ip) < claims::address_rank(own, ip));

    let mut conflicting = earlier.filter(|rival| !are_at_separate_sites(nodes, own, rival, ip));
    conflicting.next().map(|node| name(node))
}

fn are_at_separate_sites(nodes: &[Arc<Node>], one: &Node, other: &Node, ip: IpAddr) -> bool {
    let external = ExternalEndpoints::new(nodes);
    // Tunnels use IPv4 if the nodes have it.
    let family = address_of_type(one, "InternalIP", &IpAddr::from([0; 4]).into()).unwrap_or(ip);
    external.of(one, family).zip(external.of(other, family)).is_some_and(|(one, other)| one != other)
}

fn has_internal_ip(node: &Node, ip: IpAddr) -> bool {
    let mut addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.any(|one| one.type_ == "InternalIP" && one.address.parse() == Ok(ip))
}

#[cfg(test)]
mod tests {
    use ipnet::IpNet;
    use objects::nodes::WIREGUARD;
    use serde_json::json;

    use super::*;
    use crate::network::external_ip;
    use crate::network::pod_cidrs::{ValidatedCidrs, validate};

    const SHARED: &str = "192.168.1.2";
    const KEY: &str = "BBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBA=";

    /// The Ready node `n{number}`, which has reported its internal IP and [`KEY`] since this revision. A lower number
    /// is an older Node.
    fn node(number: u8, internal: &str, external: Option<&str>, revision: u64) -> Arc<Node> {
        let mut addresses = vec![json!({"type": "InternalIP", "address": internal})];
        addresses.extend(external.map(|ip| json!({"type": "ExternalIP", "address": ip})));
        let record = json!({internal: revision, KEY: revision}).to_string();
        let node = json!({
            "metadata": {"name": format!("n{number}"), "creationTimestamp": format!("2026-01-02T03:{number:02}:00Z"),
                "annotations": {claims::ANNOTATION: record, external_ip::ANNOTATION: "true"}},
            "spec": {"podCIDR": cidr(number).to_string()},
            "status": {"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    fn cidr(number: u8) -> IpNet {
        format!("10.42.{number}.0/24").parse().unwrap()
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// The network of the node `own` in a cluster of these nodes and n0.
    fn network_of(own: &str, nodes: &[Arc<Node>]) -> ValidatedCidrs {
        let nodes = [nodes, &[node(0, "192.0.2.10", None, 1)]].concat();
        validate(&nodes, own, &["10.42.0.0/16".parse().unwrap()], &[])
    }

    #[test]
    fn newcomer_does_not_change_the_way_to_the_incumbent() {
        let externals = [None, Some("203.0.113.1"), Some("203.0.113.9")];
        for (incumbent, newcomer) in [(1, 2), (2, 1)] {
            for (first, second) in externals.into_iter().flat_map(|first| externals.map(|second| (first, second))) {
                let nodes = [node(incumbent, SHARED, first, 5), node(newcomer, SHARED, second, 6)];
                let vxlan = network_of("n0", &nodes).vxlan;
                let case = format!("n{incumbent} at {first:?}, n{newcomer} at {second:?}");

                assert_eq!(vxlan.endpoints.get(&cidr(incumbent)).copied(), first.map(ip), "{case}");
                let separate = first.or(second).map(|_| cidr(newcomer));
                assert_eq!(vxlan.cidr_macs, separate.into_iter().collect(), "{case}");
                assert_eq!(network_of(&format!("n{incumbent}"), &nodes).vxlan.own_cidr_mac, None, "{case}");
                assert_eq!(network_of(&format!("n{newcomer}"), &nodes).vxlan.own_cidr_mac, separate, "{case}");
            }
        }
    }

    #[test]
    fn two_sites_with_the_same_internal_ip_reach_each_other() {
        let nodes = [node(1, SHARED, Some("203.0.113.1"), 5), node(2, SHARED, Some("203.0.113.2"), 6)];
        for (own, peer) in [(1, 2), (2, 1)] {
            let network = network_of(&format!("n{own}"), &nodes);
            assert!(network.ignored.is_empty(), "{network:?}");
            assert_eq!(network.vxlan.endpoints[&cidr(peer)], ip(&format!("203.0.113.{peer}")));
        }
        assert_eq!(earlier_node_with_ip(&nodes, "n2", ip(SHARED)), None);
    }

    #[test]
    fn only_the_newcomer_reports_a_conflict_and_only_with_a_ready_node() {
        let mut nodes = [node(1, SHARED, None, 6), node(2, SHARED, Some("203.0.113.2"), 5)];
        assert_eq!(earlier_node_with_ip(&nodes, "n1", ip(SHARED)), Some("n2"));
        assert_eq!(earlier_node_with_ip(&nodes, "n2", ip(SHARED)), None);
        assert_eq!(earlier_node_with_ip(&nodes, "not registered", ip(SHARED)), None);

        Arc::make_mut(&mut nodes[1]).status.as_mut().unwrap().conditions = None;
        assert_eq!(earlier_node_with_ip(&nodes, "n1", ip(SHARED)), None);
    }

    #[test]
    fn address_from_before_the_record_is_the_incumbent() {
        let mut unrecorded = node(2, SHARED, None, 9);
        Arc::make_mut(&mut unrecorded).metadata.annotations = None;
        assert_eq!(earlier_node_with_ip(&[node(1, SHARED, None, 6), unrecorded], "n1", ip(SHARED)), Some("n2"));
    }

    #[test]
    fn copied_wireguard_key_gets_no_tunnel() {
        let mut nodes = [node(1, "192.0.2.1", None, 6), node(2, "192.0.2.2", None, 5)];
        for (node, port) in nodes.iter_mut().zip([1, 51820]) {
            let annotations = Arc::make_mut(node).metadata.annotations.get_or_insert_default();
            annotations.insert(WIREGUARD.to_owned(), format!("{KEY}:{port}"));
        }
        assert_eq!(copied_keys(&nodes), [("n1", "n2")].into());
        let peers = network_of("n0", &nodes).peers;
        assert_eq!(peers.iter().map(|peer| peer.tunnel.is_some()).collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn address_of_no_single_host_is_no_tunnel_endpoint() {
        for address in ["0.0.0.0", "224.0.0.1", "255.255.255.255"] {
            let network = network_of("n0", &[node(1, address, None, 5)]);
            assert!(network.peers.is_empty() && network.ignored.len() == 1, "{network:?}");
        }
    }
}
