//! The Service table: plain data with one entry per Service port.

use std::net::Ipv4Addr;
use std::time::Duration;

use crate::config::Protocol;
use crate::family::Address;

/// All services of the cluster that have addresses of one family, as this node sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceTable<A: Address = Ipv4Addr> {
    pub ports: Vec<ServicePort<A>>,
}

impl<A: Address> Default for ServiceTable<A> {
    fn default() -> Self {
        Self { ports: Vec::new() }
    }
}

/// Which endpoints may serve a packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrafficPolicy {
    #[default]
    Cluster,
    /// Only endpoints on this node. The client's source address is preserved.
    Local,
}

/// One port of one Service. Headless Services have no entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePort<A: Address = Ipv4Addr> {
    /// Unique in the table and stable over updates (`namespace/name:port`).
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
    pub cluster_ip: Option<A>,
    pub external_ips: Vec<A>,
    pub load_balancer_ips: Vec<A>,
    /// `loadBalancerSourceRanges`. Empty allows all clients.
    pub source_ranges: Vec<A::Net>,
    pub node_port: Option<u16>,
    /// Ready endpoints (the caller falls back to serving-but-terminating ones).
    pub endpoints: Vec<Endpoint<A>>,
    /// Endpoints that get no new connections but are still serving, such as terminating ones. UDP flows to them are
    /// kept.
    pub lasting: Vec<Endpoint<A>>,
    /// The timeout of ClientIP session affinity.
    pub affinity: Option<Duration>,
    pub internal_policy: TrafficPolicy,
    pub external_policy: TrafficPolicy,
}

/// A backend: pod address and target port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint<A: Address = Ipv4Addr> {
    pub ip: A,
    pub port: u16,
    /// Whether the endpoint is on this node.
    pub local: bool,
}

/// The name prefix of entries that serve cluster DNS. While a table has such an entry, the DNS redirect is not applied.
pub const DNS_REPLACEMENT_PREFIX: &str = "dns-replacement:";
