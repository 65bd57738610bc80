//! The properties of pods and nodes that network policies can match.

pub use crate::compat::in_network_policies_peer_info::*;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Container, Node, Pod};
use net::Protocol;
use objects::pods::AnyPod;
use serde::{Deserialize, Serialize};

use super::model::Direction;
use crate::network::ip_family::Family;
use crate::network::proxy_service;
use crate::network::services::endpoints::protocol;

/// The namespace and name under which policies select the DNS pods. rk serves DNS on every node itself, and stands in
/// for those pods.
const DNS: (&str, &str) = ("kube-system", "kube-dns");
const DNS_PORT: u16 = 53;
/// The labels of Traefik's pods in k3s. The Ingress proxy of every node stands in for those pods.
const PROXY_LABELS: [(&str, &str); 2] =
    [("app.kubernetes.io/name", "traefik"), ("app.kubernetes.io/instance", "traefik-kube-system")];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodPeerInfo {
    pub namespace: String,
    pub name: String,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// `None` until the pod has an address.
    pub ip: Option<Ipv4Addr>,
    /// The pod's IPv6 address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip6: Option<Ipv6Addr>,
    /// The named ports of its containers.
    #[serde(default)]
    pub ports: Vec<NamedPort>,
    /// The pod's labels and namespace never cause traffic to be allowed ([`objects::pods::is_selectable`]).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stranger: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedPort {
    pub name: String,
    pub protocol: Protocol,
    pub number: u16,
}

/// The properties of a node that rules can match.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodePeerInfo {
    pub labels: BTreeMap<String, String>,
    pub ips: Vec<IpAddr>,
}

impl NodePeerInfo {
    pub fn from_node(node: &Node) -> Self {
        let addresses = node.status.iter().filter_map(|status| status.addresses.as_ref()).flatten();
        Self {
            labels: node.metadata.labels.clone().unwrap_or_default(),
            // Host names are skipped.
            ips: addresses.filter_map(|address| address.address.parse().ok()).collect(),
        }
    }
}

/// The address of a node's DNS server: the first address of its primary pod CIDR.
pub fn name_server(node: &Node) -> Option<IpAddr> {
    let range: IpNet = node.spec.as_ref()?.pod_cidr.as_deref()?.parse().ok()?;
    Some(match range.network() {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() + 1).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() + 1).into(),
    })
}

/// The addresses from which a node's Ingress proxy connects to pods on other nodes, one for each IP family.
pub fn proxy_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.as_deref().unwrap_or(spec.pod_cidr.as_slice()));
    cidrs.filter_map(|cidr| cidr.parse().ok()).map(net::proxy_source_address)
}

impl PodPeerInfo {
    /// Returns `None` for a pod without an address of its own: a finished pod, or a host-network pod, which counts as
    /// its node.
    pub fn from_pod(pod: &Pod) -> Option<Self> {
        Self::from_any_pod(pod)
    }

    pub(super) fn from_any_pod(pod: &impl AnyPod) -> Option<Self> {
        let (metadata, spec, status) = (pod.pod_metadata(), pod.pod_spec()?, pod.pod_status());
        if spec.host_network == Some(true) || pod.is_terminal() {
            return None;
        }
        let first = status.and_then(|status| status.pod_ip.as_deref());
        let all =
            status.and_then(|status| status.pod_ips.as_ref()).into_iter().flatten().map(|entry| entry.ip.as_str());
        let ips: Vec<IpAddr> = first.into_iter().chain(all).filter_map(|ip| ip.parse().ok()).collect();
        let sidecars = spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
        Some(Self {
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
            labels: metadata.labels.clone().unwrap_or_default(),
            ip: ips.iter().copied().find_map(Ipv4Addr::from_ip),
            ip6: ips.iter().copied().find_map(Ipv6Addr::from_ip),
            ports: spec.containers.iter().chain(sidecars).flat_map(named_ports).collect(),
            stranger: !pod.is_selectable(),
        })
    }

    /// The DNS server at a node's gateway address, represented as the kube-dns pod.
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

    /// The Ingress proxy at one of its addresses, represented as k3s's Traefik pod.
    pub fn ingress_proxy(address: IpAddr) -> Self {
        let port = |name: &str, number| NamedPort { name: name.to_owned(), protocol: Protocol::Tcp, number };
        Self {
            namespace: proxy_service::NAMESPACE.to_owned(),
            name: proxy_service::NAME.to_owned(),
            labels: PROXY_LABELS.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            ip: Ipv4Addr::from_ip(address),
            ip6: Ipv6Addr::from_ip(address),
            ports: vec![port("web", 80), port("websecure", 443)],
            stranger: false,
        }
    }

    pub(super) fn has_address(&self) -> bool {
        self.ip.is_some() || self.ip6.is_some()
    }

    /// Whether selectors can match this peer in rules of a direction. The IPv6 address of a DNS server is also the one
    /// to which its node masquerades the clients of node ports, so it is only a destination.
    pub(super) fn is_peer_for(&self, direction: Direction) -> bool {
        direction == Direction::Egress || self.ip.is_some() || (self.namespace.as_str(), self.name.as_str()) != DNS
    }

    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        [self.ip.map(IpAddr::V4), self.ip6.map(IpAddr::V6)].into_iter().flatten()
    }

    /// The pod's address in this IP family.
    pub fn ip_in_family<A: Family>(&self) -> Option<A> {
        self.ips().find_map(A::from_ip)
    }

    pub(super) fn has_ip(&self, ip: IpAddr) -> bool {
        self.ips().any(|own| own == ip)
    }

    /// The numbers of the ports with this name.
    pub fn port_numbers(&self, name: &str, protocol: Protocol) -> impl Iterator<Item = u16> {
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
    fn host_network_and_finished_pods_are_not_peers() {
        let pod = |host: bool, phase: &str| -> Pod {
            let ports = json!([{"name": "http", "containerPort": 8080}, {"containerPort": 9}]);
            let spec = json!({"hostNetwork": host, "containers": [{"name": "c", "ports": ports}]});
            let ips = json!([{"ip": "10.42.0.7"}, {"ip": "fd42::7"}]);
            let status = json!({"phase": phase, "podIP": "10.42.0.7", "podIPs": ips});
            serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n"}, "spec": spec, "status": status}))
                .unwrap()
        };
        let facts = PodPeerInfo::from_pod(&pod(false, "Running")).unwrap();
        assert_eq!(
            (facts.ip_in_family(), facts.ip_in_family()),
            (Some(Ipv4Addr::new(10, 42, 0, 7)), Some("fd42::7".parse::<Ipv6Addr>().unwrap()))
        );
        assert_eq!(facts.port_numbers("http", Protocol::Tcp).collect::<Vec<_>>(), [8080]);
        assert_eq!(
            (PodPeerInfo::from_pod(&pod(true, "Running")), PodPeerInfo::from_pod(&pod(false, "Failed"))),
            (None, None)
        );
    }

    #[test]
    fn proxy_has_an_address_in_each_pod_cidr() {
        let addresses = |spec| {
            let node: Node = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
            proxy_addresses(&node).map(|ip| ip.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(addresses(json!({"podCIDR": "10.42.7.0/24"})), ["10.42.7.1"]);
        assert_eq!(addresses(json!({"podCIDRs": ["10.42.7.0/24", "fd42:0:0:7::/64"]})), ["10.42.7.1", "fd42:0:0:7::"]);
        assert_eq!(net::PROXY_USER, *runtime::sandbox::USERS.start(), "the rule must match the proxy's sandbox");
    }

    #[test]
    fn dns_server_is_first_address_of_primary_pod_cidr() {
        for (range, server) in [("10.42.7.0/24", "10.42.7.1"), ("fd42:0:0:7::/64", "fd42:0:0:7::1")] {
            let node: Node = serde_json::from_value(json!({"metadata": {}, "spec": {"podCIDR": range}})).unwrap();
            let server: IpAddr = server.parse().unwrap();
            assert_eq!(name_server(&node), Some(server));
            assert_eq!(PodPeerInfo::dns(server).ips().collect::<Vec<_>>(), [server]);
        }
    }
}
