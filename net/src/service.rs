//! The Service table: plain data with one entry per Service port.

use std::collections::{BTreeMap, HashMap};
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

/// Identifies a group of entries that change together, such as those of one Service. If two entries conflict, the one
/// with the lower key wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceKey {
    pub priority: i64,
    pub name: String,
}

/// The new entries of some Services. An empty list removes the Service.
pub type ServiceUpdates<A = Ipv4Addr> = BTreeMap<ServiceKey, Vec<ServicePort<A>>>;

/// The Service table, indexed for updates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServiceIndex<A: Address = Ipv4Addr> {
    services: ServiceUpdates<A>,
    /// The name of the entry that owns each node port. The first one wins.
    node_ports: HashMap<(Protocol, u16), String>,
    /// Whether several entries may have the same node port. The API server prevents that, except for a moment.
    has_duplicate_node_ports: bool,
}

/// The entries of the changed Services, in table order.
pub(crate) struct ServiceChange<A: Address> {
    pub(crate) old: Vec<ServicePort<A>>,
    pub(crate) new: Vec<ServicePort<A>>,
    /// The node ports of the Services that have added, removed or renamed one.
    pub(crate) node_ports: Vec<(Protocol, u16)>,
}

impl<A: Address> Default for ServiceIndex<A> {
    fn default() -> Self {
        Self { services: BTreeMap::new(), node_ports: HashMap::new(), has_duplicate_node_ports: false }
    }
}

impl<A: Address> From<ServiceTable<A>> for ServiceIndex<A> {
    fn from(table: ServiceTable<A>) -> Self {
        let mut index = Self { services: [(ServiceKey::default(), table.ports)].into(), ..Self::default() };
        index.index_node_ports();
        index
    }
}

impl<A: Address> ServiceIndex<A> {
    /// All entries, in order of precedence.
    pub(crate) fn ports(&self) -> impl Iterator<Item = &ServicePort<A>> + Clone {
        self.services.values().flatten()
    }

    pub(crate) fn node_ports(&self) -> &HashMap<(Protocol, u16), String> {
        &self.node_ports
    }

    pub(crate) fn update(&mut self, updates: ServiceUpdates<A>) -> ServiceChange<A> {
        let mut change = ServiceChange { old: Vec::new(), new: Vec::new(), node_ports: Vec::new() };
        for (key, mut new) in updates {
            let old = self.services.remove(&key).unwrap_or_default();
            if old != new {
                if !old.iter().filter_map(node_port).eq(new.iter().filter_map(node_port)) {
                    change.node_ports.extend(old.iter().chain(&new).filter_map(node_port).map(|(port, _)| port));
                    self.replace_node_ports(&old, &new);
                }
                change.old.extend(old);
                change.new.extend_from_slice(&new);
            }
            if !new.is_empty() {
                new.shrink_to_fit();
                self.services.insert(key, new);
            }
        }
        if self.has_duplicate_node_ports && !change.node_ports.is_empty() {
            self.index_node_ports();
        }
        change
    }

    /// The result is only correct without duplicates.
    fn replace_node_ports(&mut self, old: &[ServicePort<A>], new: &[ServicePort<A>]) {
        for (port, _) in old.iter().filter_map(node_port) {
            self.node_ports.remove(&port);
        }
        for (port, name) in new.iter().filter_map(node_port) {
            self.has_duplicate_node_ports |= self.node_ports.insert(port, name.to_owned()).is_some();
        }
    }

    fn index_node_ports(&mut self) {
        self.node_ports.clear();
        self.has_duplicate_node_ports = false;
        for (port, name) in self.services.values().flatten().rev().filter_map(node_port) {
            self.has_duplicate_node_ports |= self.node_ports.insert(port, name.to_owned()).is_some();
        }
    }
}

fn node_port<A: Address>(port: &ServicePort<A>) -> Option<((Protocol, u16), &str)> {
    Some(((port.protocol, port.node_port?), port.name.as_str()))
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

impl<A: Address> ServicePort<A> {
    /// The addresses and ports that clients use. `None` means any address of the node.
    pub(crate) fn frontends(&self) -> impl Iterator<Item = (Option<A>, u16)> {
        let addresses = self.cluster_ip.iter().chain(&self.external_ips).chain(&self.load_balancer_ips);
        addresses.map(|ip| (Some(*ip), self.port)).chain(self.node_port.map(|number| (None, number)))
    }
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
