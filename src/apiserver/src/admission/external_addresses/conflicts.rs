//! Finds conflicts between the external addresses of Services in different namespaces. An address and port belong to
//! the Service that had them first. No I/O.
//!
//! Services in the same namespace may overlap, for example while one replaces another.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Service, ServicePort};

/// A port with its protocol.
type Port<'v> = (&'v str, i32);

/// The external addresses and ports of a Service. Every address serves all ports.
#[derive(Debug, Default)]
pub(super) struct ExposedAddresses<'v> {
    pub(super) ips: BTreeSet<IpAddr>,
    ports: BTreeSet<Port<'v>>,
    node_ports: BTreeSet<Port<'v>>,
}

impl<'v> ExposedAddresses<'v> {
    pub(super) fn from_service(service: &'v Service) -> Self {
        let addresses = super::external_ips(service).into_iter().chain(super::load_balancer_ips(service));
        let ports = |number: fn(&ServicePort) -> Option<i32>| {
            let all = super::service_ports(service);
            all.filter_map(move |port| Some((port.protocol.as_deref().unwrap_or("TCP"), number(port)?)))
        };
        Self {
            ips: addresses.filter_map(|ip| ip.parse::<IpAddr>().ok()).map(|ip| ip.to_canonical()).collect(),
            ports: ports(|port| Some(port.port)).collect(),
            node_ports: ports(|port| port.node_port).filter(|(_, number)| *number > 0).collect(),
        }
    }

    /// Whether the Service has an address or port that it did not have `before`.
    pub(super) fn is_new(&self, before: &Self) -> bool {
        let is_known = self.ips.is_subset(&before.ips) && self.ports.is_subset(&before.ports);
        !self.ips.is_empty() && !is_known
    }

    /// An address and port of `other` that the Service newly claims, compared with `before`.
    pub(super) fn conflicting_address(&self, before: &Self, other: &Self) -> Option<(IpAddr, i32)> {
        let ips: Vec<&IpAddr> = self.ips.intersection(&other.ips).collect();
        let ports: Vec<&Port<'_>> = self.ports.intersection(&other.ports).collect();
        let (ip, port) = (ips.first()?, ports.first()?);
        let fresh_ip = ips.iter().find(|ip| !before.ips.contains(ip)).map(|ip| (**ip, port.1));
        fresh_ip.or_else(|| ports.iter().find(|port| !before.ports.contains(port)).map(|port| (**ip, port.1)))
    }

    /// A node port of `other` that the Service would newly claim on a node's address, compared with `before`.
    pub(super) fn conflicting_node_port(&self, before: &Self, other: &Self) -> Option<i32> {
        let has_new_ip = !self.ips.is_subset(&before.ips);
        let mut ports = self.ports.intersection(&other.node_ports);
        ports.find(|port| has_new_ip || !before.ports.contains(port)).map(|(_, number)| *number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn service(ip: &str, port: i32, node_port: i32) -> Service {
        let service = json!({"spec": {"ports": [{"port": port, "nodePort": node_port}]},
               "status": {"loadBalancer": {"ingress": [{"ip": ip}]}}});
        serde_json::from_value(service).unwrap()
    }

    #[test]
    fn services_may_share_an_address_but_not_its_port() {
        let (own, other) = (service("203.0.113.5", 80, 0), service("203.0.113.5", 443, 30080));
        let (own, other, none) =
            (ExposedAddresses::from_service(&own), ExposedAddresses::from_service(&other), ExposedAddresses::default());
        assert_eq!(own.conflicting_address(&none, &other), None);
        let https = service("::ffff:203.0.113.5", 443, 0);
        let https = ExposedAddresses::from_service(&https);
        let taken = Some(("203.0.113.5".parse().unwrap(), 443));
        assert_eq!(
            (https.conflicting_address(&none, &other), https.conflicting_address(&own, &other)),
            (taken, taken),
            "a new port counts too"
        );
        assert_eq!(https.conflicting_address(&https, &other), None, "what it had it keeps");
        assert!(https.is_new(&own) && !own.is_new(&own) && !none.is_new(&own));
        let on_node = service("192.0.2.1", 30080, 0);
        let on_node = ExposedAddresses::from_service(&on_node);
        assert_eq!(
            (on_node.conflicting_node_port(&none, &other), on_node.conflicting_node_port(&on_node, &other)),
            (Some(30080), None)
        );
    }
}
