//! What network policies look at of a pod, and nothing else of it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Container, Node, Pod};
use net::Protocol;
use objects::pods::{is_selectable, is_terminal};
use serde::{Deserialize, Serialize};

use crate::network::family::Family;
use crate::network::services::endpoints::protocol;

/// Where pods' questions for names are answered: on every node, by rk itself. Policies name the pods that do it elsewhere.
const DNS: (&str, &str) = ("kube-system", "kube-dns");
const DNS_PORT: u16 = 53;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodFacts {
    pub namespace: String,
    pub name: String,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// `None`: it has none yet.
    pub ip: Option<Ipv4Addr>,
    /// Of the cluster's second address family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip6: Option<Ipv6Addr>,
    /// Those of its containers' ports that have a name.
    #[serde(default)]
    pub ports: Vec<NamedPort>,
    /// Nothing is allowed for its labels' sake, nor for its namespace's ([`is_selectable`]).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stranger: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedPort {
    pub name: String,
    pub protocol: Protocol,
    pub number: u16,
}

/// What rules that name nodes look at of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFacts {
    pub labels: BTreeMap<String, String>,
    pub ips: Vec<IpAddr>,
}

impl NodeFacts {
    pub fn of(node: &Node) -> Self {
        let addresses = node.status.iter().filter_map(|status| status.addresses.as_ref()).flatten();
        Self {
            labels: node.metadata.labels.clone().unwrap_or_default(),
            // Those that are names are none.
            ips: addresses.filter_map(|address| address.address.parse().ok()).collect(),
        }
    }
}

/// Where a node answers its pods' questions for names: at its own address on their network, of the cluster's first family.
pub fn name_server(node: &Node) -> Option<IpAddr> {
    let range: IpNet = node.spec.as_ref()?.pod_cidr.as_deref()?.parse().ok()?;
    Some(match range.network() {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() + 1).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() + 1).into(),
    })
}

impl PodFacts {
    /// `None` for a pod that has no address of its own (any more): on the host's network it is the node, and nobody's peer.
    pub fn of(pod: &Pod) -> Option<Self> {
        let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref());
        if spec.host_network == Some(true) || is_terminal(pod) {
            return None;
        }
        let first = status.and_then(|status| status.pod_ip.as_deref());
        let all =
            status.and_then(|status| status.pod_ips.as_ref()).into_iter().flatten().map(|entry| entry.ip.as_str());
        let ips: Vec<IpAddr> = first.into_iter().chain(all).filter_map(|ip| ip.parse().ok()).collect();
        let sidecars = spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
        Some(Self {
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            name: pod.metadata.name.clone().unwrap_or_default(),
            labels: pod.metadata.labels.clone().unwrap_or_default(),
            ip: ips.iter().copied().find_map(Ipv4Addr::from_ip),
            ip6: ips.iter().copied().find_map(Ipv6Addr::from_ip),
            ports: spec.containers.iter().chain(sidecars).flat_map(named_ports).collect(),
            stranger: !is_selectable(pod),
        })
    }

    /// The server for names at a node's gateway, as the pod that it stands for.
    pub fn dns(gateway: impl Into<IpAddr>) -> Self {
        let gateway = gateway.into();
        let port = |name: &str, protocol| NamedPort { name: name.to_owned(), protocol, number: DNS_PORT };
        Self {
            namespace: DNS.0.to_owned(),
            name: DNS.1.to_owned(),
            labels: BTreeMap::from([("k8s-app".to_owned(), DNS.1.to_owned())]),
            ip: Ipv4Addr::from_ip(gateway),
            ip6: Ipv6Addr::from_ip(gateway),
            ports: vec![port("dns", Protocol::Udp), port("dns-tcp", Protocol::Tcp)],
            stranger: false,
        }
    }

    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        [self.ip.map(IpAddr::V4), self.ip6.map(IpAddr::V6)].into_iter().flatten()
    }

    /// Its address of a family.
    pub fn at<A: Family>(&self) -> Option<A> {
        self.ips().find_map(A::from_ip)
    }

    pub(super) fn has(&self, ip: IpAddr) -> bool {
        self.ips().any(|own| own == ip)
    }

    /// The numbers of the ports of that name.
    pub fn numbers(&self, name: &str, protocol: Protocol) -> impl Iterator<Item = u16> {
        self.ports.iter().filter(move |port| port.name == name && port.protocol == protocol).map(|port| port.number)
    }
}

fn named_ports(container: &Container) -> impl Iterator<Item = NamedPort> {
    container.ports.iter().flatten().filter_map(|port| {
        let name = port.name.clone().filter(|name| !name.is_empty())?;
        let number = u16::try_from(port.container_port).ok()?;
        Some(NamedPort { name, protocol: protocol(port.protocol.as_deref())?, number })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_pod_on_the_hosts_network_is_nobodys_peer_nor_is_one_that_has_ended() {
        let pod = |host: bool, phase: &str| -> Pod {
            let ports = json!([{"name": "http", "containerPort": 8080}, {"containerPort": 9}]);
            let spec = json!({"hostNetwork": host, "containers": [{"name": "c", "ports": ports}]});
            let ips = json!([{"ip": "10.42.0.7"}, {"ip": "fd42::7"}]);
            let status = json!({"phase": phase, "podIP": "10.42.0.7", "podIPs": ips});
            serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n"}, "spec": spec, "status": status}))
                .unwrap()
        };
        let facts = PodFacts::of(&pod(false, "Running")).unwrap();
        assert_eq!(
            (facts.at(), facts.at()),
            (Some(Ipv4Addr::new(10, 42, 0, 7)), Some("fd42::7".parse::<Ipv6Addr>().unwrap()))
        );
        assert_eq!(facts.numbers("http", Protocol::Tcp).collect::<Vec<_>>(), [8080]);
        assert_eq!((PodFacts::of(&pod(true, "Running")), PodFacts::of(&pod(false, "Failed"))), (None, None));
    }

    #[test]
    fn names_are_answered_at_a_nodes_first_address_of_the_first_family() {
        for (range, server) in [("10.42.7.0/24", "10.42.7.1"), ("fd42:0:0:7::/64", "fd42:0:0:7::1")] {
            let node: Node = serde_json::from_value(json!({"metadata": {}, "spec": {"podCIDR": range}})).unwrap();
            let server: IpAddr = server.parse().unwrap();
            assert_eq!(name_server(&node), Some(server));
            assert_eq!(PodFacts::dns(server).ips().collect::<Vec<_>>(), [server]);
        }
    }
}
