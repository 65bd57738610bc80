//! The service table entries of the node itself. The kubelet port is redirected to rk's listener for the cluster's pods
//! and nodes, and is closed to everyone else. Gateway addresses are redirected to the node's proxy. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use net::{Endpoint, Protocol, ServicePort, ServiceTable, TrafficPolicy};

use crate::network::ip_family::Family;

/// The CIDRs of the cluster's pods and nodes in one IP family. `own` is this node's address.
pub(crate) fn cluster_cidrs<A: Family>(nodes: &[Arc<Node>], pods: A::Net, own: Option<A>) -> Vec<A::Net> {
    let addresses = nodes.iter().filter_map(|node| node.status.as_ref()).flat_map(|s| s.addresses.iter().flatten());
    let addresses = addresses.filter(|address| address.type_ == "InternalIP");
    let mut all: Vec<A> = addresses.filter_map(|address| address.address.parse().ok()).collect();
    all.extend(own);
    all.sort_unstable();
    all.dedup();
    std::iter::once(pods).chain(all.into_iter().map(A::alone)).collect()
}

/// The entry for the kubelet port. `own` is the node's current address.
pub(super) fn kubelet_entry<A: Family>(own: A, gateway: A, port: u16, inside: Vec<A::Net>) -> ServicePort<A> {
    ServicePort {
        name: "kubelet".to_owned(),
        protocol: Protocol::Tcp,
        port,
        cluster_ip: None,
        external_ips: Vec::new(),
        load_balancer_ips: vec![own],
        source_ranges: inside,
        node_port: None,
        endpoints: vec![Endpoint { ip: gateway, port, local: true }],
        lasting: Vec::new(),
        affinity: None,
        internal_policy: TrafficPolicy::Cluster,
        external_policy: TrafficPolicy::Cluster,
    }
}

/// An entry that redirects a Gateway's address and port to the port `inside` of this node's proxy, preserving the
/// client's address.
pub(super) fn gateway_entry<A: Family>(
    own: A,
    (ip, protocol, port, inside): (A, Protocol, u16, u16),
) -> ServicePort<A> {
    let kind = if protocol == Protocol::Udp { "/udp" } else { "" };
    ServicePort {
        name: format!("gateway/{ip}:{port}{kind}"),
        protocol,
        load_balancer_ips: vec![ip],
        endpoints: vec![Endpoint { ip: own, port: inside, local: true }],
        external_policy: TrafficPolicy::Local,
        ..kubelet_entry(own, own, port, Vec::new())
    }
}

/// The node's addresses, if it has an external one that a router translates to its internal one.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NatAddresses<A> {
    external: Vec<A>,
    internal: Vec<A>,
}

impl<A> Default for NatAddresses<A> {
    fn default() -> Self {
        Self { external: Vec::new(), internal: Vec::new() }
    }
}

impl<A: Family> NatAddresses<A> {
    pub(super) fn from_node(node: &Node) -> Self {
        let of = |kind: &str| {
            let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
            all.filter(|address| address.type_ == kind).filter_map(|address| address.address.parse().ok()).collect()
        };
        Self { external: of("ExternalIP"), internal: of("InternalIP") }
    }

    /// Also serves load balancer IPs that equal the external address on the internal address, where their packets
    /// arrive. Pods reach their own node's API server directly, because many routers do not send packets back inside.
    pub(super) fn add_internal_ips(&self, table: &mut ServiceTable<A>) {
        for row in &mut table.ports {
            if let Some(internal) = self.internal.first().filter(|_| row.name.starts_with("default/kubernetes:")) {
                let own = row.endpoints.iter_mut().filter(|endpoint| self.external.contains(&endpoint.ip));
                own.for_each(|endpoint| endpoint.ip = *internal);
            }
            if row.load_balancer_ips.iter().any(|ip| self.external.contains(ip)) {
                let more: Vec<_> =
                    self.internal.iter().copied().filter(|ip| !row.load_balancer_ips.contains(ip)).collect();
                row.load_balancer_ips.extend(more);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use ipnet::Ipv4Net;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_pods_and_nodes_may_reach_the_kubelet_port() {
        let node = json!({"metadata": {"name": "a"}, "status": {"addresses": [
            {"type": "InternalIP", "address": "192.0.2.7"}, {"type": "ExternalIP", "address": "198.51.100.7"},
            {"type": "Hostname", "address": "a"}]}});
        let pods: Ipv4Net = "10.42.0.0/16".parse().unwrap();
        let inside =
            cluster_cidrs(&[Arc::new(serde_json::from_value(node).unwrap())], pods, Some(Ipv4Addr::new(192, 0, 2, 8)));
        let has = |ip: [u8; 4]| inside.iter().any(|range| range.contains(&Ipv4Addr::from(ip)));
        assert!(has([192, 0, 2, 7]) && has([192, 0, 2, 8]) && has([10, 42, 7, 7]));
        assert!(!has([198, 51, 100, 7]) && !has([192, 0, 2, 9]));
    }

    #[test]
    fn gateway_address_is_redirected_to_this_node() {
        let [own, ip] = [[192, 0, 2, 7], [192, 0, 2, 240]].map(Ipv4Addr::from);
        let row = gateway_entry(own, (ip, Protocol::Tcp, 443, 443));
        assert_eq!((row.port, row.load_balancer_ips, row.source_ranges.len()), (443, vec![ip], 0));
        assert_eq!(row.endpoints, [Endpoint { ip: own, port: 443, local: true }]);
        let row = gateway_entry(own, (ip, Protocol::Udp, 53, 40_000));
        assert_eq!((row.protocol, row.port, row.endpoints[0].port), (Protocol::Udp, 53, 40_000));
    }

    #[test]
    fn external_ip_is_also_served_on_the_internal_ip() {
        let node = json!({"status": {"addresses": [
            {"type": "InternalIP", "address": "192.0.2.7"}, {"type": "ExternalIP", "address": "198.51.100.7"}]}});
        let outside = NatAddresses::from_node(&serde_json::from_value(node).unwrap());
        let at = |ip: [u8; 4]| kubelet_entry(Ipv4Addr::from(ip), Ipv4Addr::LOCALHOST, 80, Vec::new());
        let mut table = ServiceTable { ports: vec![at([198, 51, 100, 7]), at([198, 51, 100, 8])] };
        outside.add_internal_ips(&mut table);
        let ips: Vec<usize> = table.ports.iter().map(|row| row.load_balancer_ips.len()).collect();
        assert_eq!((ips, table.ports[0].load_balancer_ips[1]), (vec![2, 1], Ipv4Addr::new(192, 0, 2, 7)));
    }
}
