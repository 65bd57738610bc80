//! The node's own port, as its status tells it: led to where rk listens for pods and nodes of the cluster, and closed to
//! everybody else. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use net::{Endpoint, Protocol, ServicePort, ServiceTable, TrafficPolicy};

use crate::network::family::Family;

/// Addresses of pods and nodes, of one family; `own` is this node's.
pub(crate) fn inside<A: Family>(nodes: &[Arc<Node>], pods: A::Net, own: Option<A>) -> Vec<A::Net> {
    let addresses = nodes.iter().filter_map(|node| node.status.as_ref()).flat_map(|s| s.addresses.iter().flatten());
    let addresses = addresses.filter(|address| address.type_ == "InternalIP");
    let mut all: Vec<A> = addresses.filter_map(|address| address.address.parse().ok()).collect();
    all.extend(own);
    all.sort_unstable();
    all.dedup();
    std::iter::once(pods).chain(all.into_iter().map(A::alone)).collect()
}

/// The table's row for it; `own` is the address that the node has now.
pub(super) fn row<A: Family>(own: A, gateway: A, port: u16, inside: Vec<A::Net>) -> ServicePort<A> {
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

/// A row that leads what comes to an address and port of a Gateway to the proxy of this node, to the port `inside`. The proxy is to see
/// the client's address.
pub(super) fn entrance<A: Family>(own: A, (ip, protocol, port, inside): (A, Protocol, u16, u16)) -> ServicePort<A> {
    let kind = if protocol == Protocol::Udp { "/udp" } else { "" };
    ServicePort {
        name: format!("gateway/{ip}:{port}{kind}"),
        protocol,
        load_balancer_ips: vec![ip],
        endpoints: vec![Endpoint { ip: own, port: inside, local: true }],
        external_policy: TrafficPolicy::Local,
        ..row(own, own, port, Vec::new())
    }
}

/// The node's addresses, where it has one for the world outside that a router translates to the other.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Outside<A> {
    external: Vec<A>,
    internal: Vec<A>,
}

impl<A> Default for Outside<A> {
    fn default() -> Self {
        Self { external: Vec::new(), internal: Vec::new() }
    }
}

impl<A: Family> Outside<A> {
    pub(super) fn of(node: &Node) -> Self {
        let of = |kind: &str| {
            let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
            all.filter(|address| address.type_ == kind).filter_map(|address| address.address.parse().ok()).collect()
        };
        Self { external: of("ExternalIP"), internal: of("InternalIP") }
    }

    /// What is published at the external address is served at the internal one as well, where its packets arrive.
    pub(super) fn lead_in(&self, table: &mut ServiceTable<A>) {
        for row in &mut table.ports {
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
    fn pods_and_nodes_are_inside_and_others_are_not() {
        let node = json!({"metadata": {"name": "a"}, "status": {"addresses": [
            {"type": "InternalIP", "address": "192.0.2.7"}, {"type": "ExternalIP", "address": "198.51.100.7"},
            {"type": "Hostname", "address": "a"}]}});
        let pods: Ipv4Net = "10.42.0.0/16".parse().unwrap();
        let inside =
            inside(&[Arc::new(serde_json::from_value(node).unwrap())], pods, Some(Ipv4Addr::new(192, 0, 2, 8)));
        let has = |ip: [u8; 4]| inside.iter().any(|range| range.contains(&Ipv4Addr::from(ip)));
        assert!(has([192, 0, 2, 7]) && has([192, 0, 2, 8]) && has([10, 42, 7, 7]));
        assert!(!has([198, 51, 100, 7]) && !has([192, 0, 2, 9]));
    }

    #[test]
    fn the_address_of_a_gateway_leads_to_this_node() {
        let [own, ip] = [[192, 0, 2, 7], [192, 0, 2, 240]].map(Ipv4Addr::from);
        let row = entrance(own, (ip, Protocol::Tcp, 443, 443));
        assert_eq!((row.port, row.load_balancer_ips, row.source_ranges.len()), (443, vec![ip], 0));
        assert_eq!(row.endpoints, [Endpoint { ip: own, port: 443, local: true }]);
        let row = entrance(own, (ip, Protocol::Udp, 53, 40_000));
        assert_eq!((row.protocol, row.port, row.endpoints[0].port), (Protocol::Udp, 53, 40_000));
    }

    #[test]
    fn what_is_published_outside_a_router_is_served_behind_it() {
        let node = json!({"status": {"addresses": [
            {"type": "InternalIP", "address": "192.0.2.7"}, {"type": "ExternalIP", "address": "198.51.100.7"}]}});
        let outside = Outside::of(&serde_json::from_value(node).unwrap());
        let at = |ip: [u8; 4]| row(Ipv4Addr::from(ip), Ipv4Addr::LOCALHOST, 80, Vec::new());
        let mut table = ServiceTable { ports: vec![at([198, 51, 100, 7]), at([198, 51, 100, 8])] };
        outside.lead_in(&mut table);
        let ips: Vec<usize> = table.ports.iter().map(|row| row.load_balancer_ips.len()).collect();
        assert_eq!((ips, table.ports[0].load_balancer_ips[1]), (vec![2, 1], Ipv4Addr::new(192, 0, 2, 7)));
    }
}
