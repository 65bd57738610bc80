//! The set of dead peers, and how it changes the choice of endpoints. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use k8s_openapi::api::discovery::v1::Endpoint;

/// The nodes that do not respond to this node's probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeadPeers {
    names: BTreeSet<String>,
    /// The pod CIDRs and node addresses, by their first address. They do not overlap.
    networks: BTreeMap<IpAddr, IpNet>,
}

impl DeadPeers {
    /// Takes each node's name and networks.
    pub(crate) fn new(nodes: impl IntoIterator<Item = (String, Vec<IpNet>)>) -> Self {
        let mut dead = Self::default();
        for (name, networks) in nodes {
            dead.names.insert(name);
            dead.networks.extend(networks.into_iter().map(|network| (network.network(), network)));
        }
        dead
    }

    pub(super) fn names(&self) -> &BTreeSet<String> {
        &self.names
    }

    pub(crate) fn contains_node(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Whether this is the address of a dead peer or of one of its pods.
    pub(crate) fn contains_ip(&self, ip: IpAddr) -> bool {
        self.networks.range(..=ip).next_back().is_some_and(|(_, network)| network.contains(&ip))
    }

    /// Whether the endpoint is on a dead peer in only one of the two sets.
    pub(crate) fn differs_for(&self, other: &Self, endpoint: &Endpoint) -> bool {
        if let Some(node) = &endpoint.node_name {
            return self.contains_node(node) != other.contains_node(node);
        }
        let mut ips = endpoint.addresses.iter().filter_map(|address| address.parse::<IpAddr>().ok());
        ips.any(|ip| self.contains_ip(ip) != other.contains_ip(ip))
    }

    /// Removes the endpoints on dead peers, unless none would remain.
    pub(crate) fn retain_reachable(&self, endpoints: &mut Vec<SocketAddr>) {
        let is_reachable = |endpoint: &SocketAddr| !self.contains_ip(endpoint.ip());
        if endpoints.iter().any(is_reachable) {
            endpoints.retain(is_reachable);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dead() -> DeadPeers {
        let networks = |all: &[&str]| all.iter().map(|network| network.parse().unwrap()).collect();
        DeadPeers::new([
            ("a".to_owned(), networks(&["10.42.1.0/24", "fd42:0:0:1::/64", "192.0.2.1/32"])),
            ("b".to_owned(), networks(&["10.42.3.0/24"])),
        ])
    }

    #[test]
    fn removes_endpoints_on_dead_peers_but_never_the_last() {
        let parse = |all: &[&str]| -> Vec<SocketAddr> { all.iter().map(|one| one.parse().unwrap()).collect() };
        let lost = parse(&["10.42.1.255:80", "10.42.3.2:80", "192.0.2.1:80", "[fd42:0:0:1::2]:80"]);
        let live = parse(&["10.42.0.2:80", "10.42.2.0:80", "192.0.2.2:80", "[fd42:0:0:2::2]:80", "[fd41::2]:80"]);
        let mut endpoints = [lost.clone(), live.clone()].concat();
        dead().retain_reachable(&mut endpoints);
        assert_eq!(endpoints, live);
        let mut endpoints = lost.clone();
        dead().retain_reachable(&mut endpoints);
        assert_eq!(endpoints, lost);
    }

    #[test]
    fn only_endpoints_on_a_peer_that_died_or_recovered_differ() {
        let before = DeadPeers::new([("b".to_owned(), vec!["10.42.3.0/24".parse().unwrap()])]);
        let differs = |ip: &str, node: Option<&str>| {
            let endpoint =
                Endpoint { addresses: vec![ip.to_owned()], node_name: node.map(str::to_owned), ..Endpoint::default() };
            [dead().differs_for(&before, &endpoint), before.differs_for(&dead(), &endpoint)]
        };
        assert_eq!([differs("10.42.1.2", Some("a")), differs("192.0.2.1", None)], [[true; 2]; 2]);
        assert_eq!(
            [differs("10.42.3.2", Some("b")), differs("10.42.2.2", Some("c")), differs("10.42.3.2", None)],
            [[false; 2]; 3]
        );
    }
}
