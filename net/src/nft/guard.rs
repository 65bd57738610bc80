//! Whose a port of the node is, whatever the objects say that services and host ports come from. What the host's own
//! programs listen on stays theirs, on the very addresses they chose; a node port is its service's; the rest is open to
//! pods' host ports, and what these leave to services that are published on the node's own address. Addresses of the
//! cluster's own ranges and of other nodes are nobody's to take. Pure.
//!
//! The API refuses most such objects; those that it took earlier, and whoever may write a Service's status, end here.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};

use super::render::Inputs;
use crate::config::{HostPort, PortConflict, Protocol};
use crate::family::{Address, contains, has_port};
use crate::service::ServicePort;

/// The inputs, with what has to be looked up for each port.
pub(crate) struct Guard<'a, A: Address = Ipv4Addr> {
    inputs: &'a Inputs<A>,
    /// The service port that has a node port; of two the first.
    node_ports: HashMap<(Protocol, u16), &'a str>,
    /// Those of pods on the node's own address.
    host_ports: HashSet<(Protocol, u16)>,
}

impl<'a, A: Address> Guard<'a, A> {
    pub(crate) fn new(inputs: &'a Inputs<A>) -> Self {
        let mut node_ports = HashMap::new();
        for port in &inputs.services.ports {
            if let Some(number) = port.node_port {
                node_ports.entry((port.protocol, number)).or_insert(port.name.as_str());
            }
        }
        let on_node = |port: &&HostPort| address::<A>(port).is_none_or(|ip| ip == inputs.node_ip);
        let host_ports = inputs.host_ports.iter().map(|(_, port)| port).filter(on_node);
        let host_ports = host_ports.map(|port| (port.protocol, port.host_port)).collect();
        Self { inputs, node_ports, host_ports }
    }

    /// The service's row without what is not its to take.
    pub(crate) fn service(&self, port: &ServicePort<A>) -> ServicePort<A> {
        let is_free = |ip: &A| !self.is_taken(&port.name, port.protocol, port.port, *ip);
        let mut row = port.clone();
        row.external_ips.retain(is_free);
        row.load_balancer_ips.retain(is_free);
        row.node_port = port.node_port.filter(|number| !self.is_listened_on(port.protocol, None, *number));
        // The node would send there from within: to what listens for the node alone.
        row.endpoints.retain(|endpoint| !egress::is_special(endpoint.ip));
        row
    }

    /// The host ports that lead to pods.
    pub(crate) fn host_ports(&self) -> impl Iterator<Item = &'a (A, HostPort)> {
        let is_free = |port: &HostPort| {
            !self.node_ports.contains_key(&(port.protocol, port.host_port)) && !self.is_host_port_taken(port)
        };
        self.inputs.host_ports.iter().filter(move |(_, port)| is_free(port))
    }

    /// Whether the host itself answers there.
    pub(crate) fn is_host_port_taken(&self, port: &HostPort) -> bool {
        has_port::<A>(port) && self.is_listened_on(port.protocol, address(port), port.host_port)
    }

    /// Where the host answers on one address while a service or a pod has the port on all others.
    pub(crate) fn kept(&self) -> BTreeSet<(Protocol, A, u16)> {
        let host_ports = self.inputs.host_ports.iter().map(|(_, port)| (port.protocol, port.host_port));
        let wanted: BTreeSet<_> = host_ports.chain(self.node_ports.keys().copied()).collect();
        let all = self.inputs.listeners.single().chain(self.dns());
        all.filter(|(protocol, _, port)| wanted.contains(&(*protocol, *port))).collect()
    }

    /// Service ports whose node port a program of the host has on the node's own address.
    pub(crate) fn unreachable(&self) -> BTreeSet<(String, u16)> {
        let taken = self.node_ports.iter().filter(|((protocol, port), _)| self.is_listened_on(*protocol, None, *port));
        taken.map(|((_, port), service)| ((*service).to_owned(), *port)).collect()
    }

    /// The node's DNS server, which may not listen yet.
    fn dns(&self) -> impl Iterator<Item = (Protocol, A, u16)> {
        let server = self.inputs.dns.and_then(|dns| dns.place());
        let both = move |protocol| server.map(|(ip, port)| (protocol, ip, port));
        [Protocol::Udp, Protocol::Tcp].into_iter().filter_map(both)
    }

    /// On an address of the host; `None`: on any, of which the node's own is the one that counts.
    fn is_listened_on(&self, protocol: Protocol, ip: Option<A>, port: u16) -> bool {
        let (listeners, ip) = (&self.inputs.listeners, ip.unwrap_or(self.inputs.node_ip));
        listeners.everywhere(protocol, port)
            || listeners.at(protocol, ip, port)
            || self.dns().any(|server| server == (protocol, ip, port))
    }

    /// Whether the service port of that `name` may not have an address.
    pub(crate) fn is_taken(&self, name: &str, protocol: Protocol, number: u16, ip: A) -> bool {
        let inputs = self.inputs;
        let is_anothers_node_port = || self.node_ports.get(&(protocol, number)).is_some_and(|service| *service != name);
        egress::is_special(ip)
            || contains(inputs.cluster_cidr, ip)
            || contains(inputs.service_cidr, ip)
            // What is for another node is that one's to lead on. This one's own address is no other's, whoever says so.
            || ip != inputs.node_ip && inputs.nodes.contains(&ip)
            || inputs.listeners.at(protocol, ip, number)
            || ip == inputs.node_ip
                && (inputs.listeners.everywhere(protocol, number)
                    || is_anothers_node_port()
                    || self.host_ports.contains(&(protocol, number)))
    }

    /// Where else than at the pod a host port ends that is not taken as a whole.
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
        // That pods' names are resolved is no news, nor that no host port answers at `::1`.
        let programs = programs.filter(|ip| !self.dns().any(|(_, server, _)| server == *ip)).map(Into::into);
        let programs = programs.filter(|ip: &IpAddr| ip.is_ipv4() || !ip.is_loopback());
        programs.map(|ip| PortConflict::Program { ip, port: number, protocol }).collect()
    }
}

/// The only address at which the port answers.
pub(super) fn address<A: Address>(port: &HostPort) -> Option<A> {
    A::host_ip(port).filter(|ip| *ip != A::ANY)
}
