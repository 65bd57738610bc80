//! Resolves conflicts over the node's ports and addresses. In order of precedence: host processes keep the addresses
//! that they listen on, then node ports, then pods' host ports, then Services exposed on the node IP. No Service may
//! use an address in the cluster's CIDRs or another node's IP.
//!
//! The API server rejects most conflicting objects. This module handles those admitted earlier, and addresses written
//! to a Service's status.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};

use super::render::Inputs;
use crate::config::{HostPort, PortConflict, Protocol};
use crate::family::{Address, contains, has_port};
use crate::service::ServicePort;

/// The inputs, indexed for per-port lookups.
pub(crate) struct PortArbiter<'a, A: Address = Ipv4Addr> {
    inputs: &'a Inputs<A>,
    /// The Service port that owns each node port. The first one wins.
    node_ports: &'a HashMap<(Protocol, u16), String>,
    /// Pods' host ports on the node IP.
    host_ports: HashSet<(Protocol, u16)>,
}

impl<'a, A: Address> PortArbiter<'a, A> {
    pub(crate) fn new(inputs: &'a Inputs<A>) -> Self {
        let node_ports = inputs.services.node_ports();
        let on_node = |port: &&HostPort| address::<A>(port).is_none_or(|ip| ip == inputs.node_ip);
        let host_ports = inputs.host_ports.iter().map(|(_, port)| port).filter(on_node);
        let host_ports = host_ports.map(|port| (port.protocol, port.host_port)).collect();
        Self { inputs, node_ports, host_ports }
    }

    /// The Service port without the addresses and node port that it may not use.
    pub(crate) fn service(&self, port: &ServicePort<A>) -> ServicePort<A> {
        let is_free = |ip: &A| !self.is_taken(&port.name, port.protocol, port.port, *ip);
        let mut row = port.clone();
        row.external_ips.retain(is_free);
        row.load_balancer_ips.retain(is_free);
        row.node_port = port.node_port.filter(|number| !self.is_listened_on(port.protocol, None, *number));
        // Such an endpoint would expose services that listen only for the node itself.
        row.endpoints.retain(|endpoint| !egress::is_special(endpoint.ip));
        row
    }

    /// The host ports that are forwarded to pods.
    pub(crate) fn host_ports(&self) -> impl Iterator<Item = &'a (A, HostPort)> {
        let is_free = |port: &HostPort| {
            !self.node_ports.contains_key(&(port.protocol, port.host_port)) && !self.is_host_port_taken(port)
        };
        self.inputs.host_ports.iter().filter(move |(_, port)| is_free(port))
    }

    /// Whether a host process listens on the port.
    pub(crate) fn is_host_port_taken(&self, port: &HostPort) -> bool {
        has_port::<A>(port) && self.is_listened_on(port.protocol, address(port), port.host_port)
    }

    /// The specific addresses on which the host listens while a Service or pod has the same port on all other
    /// addresses.
    pub(crate) fn host_exceptions(&self) -> BTreeSet<(Protocol, A, u16)> {
        let host_ports = self.inputs.host_ports.iter().map(|(_, port)| (port.protocol, port.host_port));
        let wanted: BTreeSet<_> = host_ports.chain(self.node_ports.keys().copied()).collect();
        self.bound_addresses().filter(|(protocol, _, port)| wanted.contains(&(*protocol, *port))).collect()
    }

    /// The specific addresses and ports that belong to the host.
    fn bound_addresses(&self) -> impl Iterator<Item = (Protocol, A, u16)> {
        // Peers test this node's kernel at the gateway address, where the DNS server is too. Nothing listens there.
        let probes = self.dns().map(|(_, gateway, _)| (Protocol::Tcp, gateway, crate::PROBE_PORT));
        self.inputs.listeners.single().chain(self.dns()).chain(probes)
    }

    /// Whether a host process or a pod's host port has this port, on any address.
    pub(crate) fn is_used_on_host(&self, protocol: Protocol, number: u16) -> bool {
        self.inputs.listeners.everywhere(protocol, number)
            || self.bound_addresses().any(|(of, _, port)| (of, port) == (protocol, number))
            || self.inputs.host_ports.iter().any(|(_, port)| (port.protocol, port.host_port) == (protocol, number))
    }

    /// Service ports whose node port is used by a host process on the node IP.
    pub(crate) fn unreachable(&self) -> BTreeSet<(String, u16)> {
        let taken = self.node_ports.iter().filter(|((protocol, port), _)| self.is_listened_on(*protocol, None, *port));
        taken.map(|((_, port), service)| (service.clone(), *port)).collect()
    }

    /// The node's DNS server, which may not be listening yet.
    fn dns(&self) -> impl Iterator<Item = (Protocol, A, u16)> {
        let server = self.inputs.dns.and_then(|dns| dns.server_endpoint());
        let both = move |protocol| server.map(|(ip, port)| (protocol, ip, port));
        [Protocol::Udp, Protocol::Tcp].into_iter().filter_map(both)
    }

    /// Whether the host listens on `ip`, which defaults to the node IP.
    fn is_listened_on(&self, protocol: Protocol, ip: Option<A>, port: u16) -> bool {
        let (listeners, ip) = (&self.inputs.listeners, ip.unwrap_or(self.inputs.node_ip));
        listeners.everywhere(protocol, port)
            || listeners.at(protocol, ip, port)
            || self.dns().any(|server| server == (protocol, ip, port))
    }

    /// Whether the Service port `name` may not use this address.
    pub(crate) fn is_taken(&self, name: &str, protocol: Protocol, number: u16, ip: A) -> bool {
        let inputs = self.inputs;
        let is_anothers_node_port = || self.node_ports.get(&(protocol, number)).is_some_and(|service| service != name);
        egress::is_special(ip)
            || contains(inputs.cluster_cidr, ip)
            || contains(inputs.service_cidr, ip)
            // Traffic for another node is that node's to forward. Ignore another node that reports this node's IP.
            || ip != inputs.node_ip && inputs.nodes.contains(&ip)
            || inputs.listeners.at(protocol, ip, number)
            || ip == inputs.node_ip
                && (inputs.listeners.everywhere(protocol, number)
                    || is_anothers_node_port()
                    || self.host_ports.contains(&(protocol, number)))
    }

    /// The conflicts of a host port that was not rejected outright.
    pub(crate) fn conflicts(&self, port: &HostPort) -> Vec<PortConflict> {
        if !has_port::<A>(port) {
            return Vec::new();
        }
        let HostPort { host_port: number, protocol, .. } = *port;
        if self.node_ports.contains_key(&(protocol, number)) {
            return vec![PortConflict::NodePort { port: number, protocol }];
        }
        let programs = self.inputs.listeners.single().filter(|(of, _, at)| (*of, *at) == (protocol, number));
        let programs = programs.filter(|_| address::<A>(port).is_none()).map(|(_, ip, _)| ip);
        // Do not report the node's DNS server, or `::1`, where host ports never work.
        let programs = programs.filter(|ip| !self.dns().any(|(_, server, _)| server == *ip)).map(Into::into);
        let programs = programs.filter(|ip: &IpAddr| ip.is_ipv4() || !ip.is_loopback());
        programs.map(|ip| PortConflict::Program { ip, port: number, protocol }).collect()
    }
}

/// The address to which the host port is restricted, if any.
pub(super) fn address<A: Address>(port: &HostPort) -> Option<A> {
    A::host_ip(port).filter(|ip| *ip != A::ANY)
}
