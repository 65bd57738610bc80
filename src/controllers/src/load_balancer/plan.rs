//! Assigns addresses to LoadBalancer Services. No I/O.
//!
//! The addresses and ports in the status of Services are reserved first, so that no edit takes them from another
//! Service. Older Services get the free ones. Each address and port has one owner, and the other Services get an event
//! that names it. A pool address belongs to one namespace unless all its Services opt in to sharing. A dual-stack
//! Service gets an address of each available family. What a node reports affects only its own addresses.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::rc::Rc;
use std::sync::Arc;

use client::ObjectKey;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use objects::load_balancers::{
    self as shared, AnnouncerCandidates, EndpointNodes, REASON_NODE_ADDRESSES, REASON_POOL_ADDRESS,
};

use super::AddressPool;
use super::requested_ips::{ignored_request, requested_addresses, unknown_address_note};
use super::reserved_ports::{ALLOWED_PORTS, refused_ports};

/// Annotations with the key by which Services of different namespaces share an address.
const SHARING: [&str; 2] = ["metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip"];

pub(super) struct ClusterSnapshot<'a> {
    pub(super) services: &'a [Arc<Service>],
    pub(super) slices: &'a [Arc<EndpointSlice>],
    pub(super) nodes: &'a [Arc<Node>],
    /// If empty, Services get the nodes' addresses.
    pub(super) pool: &'a AddressPool,
    pub(super) pod_cidrs: &'a [IpNet],
}

/// The addresses assigned to a Service, or why it has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Assignment {
    /// The addresses, their source (the nodes or the pool), and a note for the Service's condition.
    Addresses(Vec<IpAddr>, &'static str, Option<String>),
    Unassigned(AssignmentProblem),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AssignmentProblem {
    NoNode,
    /// A port conflict: the address or node, the port, the protocol and the owner.
    PortConflict(String, u16, String, PortOwner),
    /// The Service's reserved ports, of which at least one is not allowed.
    PortNotAllowed(ObjectKey, BTreeSet<u16>),
    OutsidePool(IpAddr),
    /// A Service in another namespace has the address, and they do not both opt in to sharing.
    NotShared(IpAddr, ObjectKey),
    PoolExhausted,
    /// The pool has none of the Service's family, IPv4 or IPv6.
    FamilyNotInPool(&'static str),
    /// The Service has the address, but the Services that share it have their pods on other nodes.
    NoCommonNode(IpAddr),
    /// The requested address was ignored. The flag says whether a pool is configured.
    RequestIgnored(String, bool),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PortOwner {
    Service(ObjectKey),
    NodePort(ObjectKey),
    /// The node reports the port as in use.
    Host,
}

impl fmt::Display for AssignmentProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoNode => f.write_str("There are no available nodes for LoadBalancer"),
            Self::PortConflict(place, port, protocol, owner) => {
                write!(f, "port {port}/{protocol} of {place} is ")?;
                match owner {
                    PortOwner::Service(other) => write!(f, "already used by Service {other}"),
                    PortOwner::NodePort(other) => write!(f, "the node port of Service {other}"),
                    // rk's Ingress proxy listens on these ports.
                    PortOwner::Host if matches!(*port, 80 | 443) => {
                        f.write_str("in use by the Ingress proxy, a process on the node or a pod's hostPort")
                    }
                    PortOwner::Host => f.write_str("in use by a process on the node or a pod's hostPort"),
                }
            }
            Self::PortNotAllowed(service, ports) => {
                let ports = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
                write!(
                    f,
                    "the Service needs permission to use reserved ports ({ports}) on the nodes' addresses: use other \
                     ports or an Ingress, or ask an administrator to run `kubectl annotate --overwrite -n {} service \
                     {} {ALLOWED_PORTS}={ports}`",
                    service.namespace, service.name
                )
            }
            Self::OutsidePool(ip) => write!(f, "{ip} is not in --load-balancer-pool"),
            Self::NotShared(ip, other) => write!(
                f,
                "{ip} belongs to Service {other} in another namespace: to share it, both need the same value \
                 for the annotation {} and, with externalTrafficPolicy Local, the same selector",
                SHARING[0]
            ),
            Self::PoolExhausted => f.write_str("no free addresses are left in --load-balancer-pool"),
            Self::FamilyNotInPool(family) => write!(f, "--load-balancer-pool has no {family} addresses"),
            Self::NoCommonNode(ip) => write!(
                f,
                "this Service is unreachable at {ip}: with externalTrafficPolicy Local, one node must run pods \
                 of all Services that share an address"
            ),
            Self::RequestIgnored(wish, true) => write!(
                f,
                "requested address {wish} is ignored: a Service gets one address of each IP family, from \
                 --load-balancer-pool"
            ),
            Self::RequestIgnored(wish, false) => write!(
                f,
                "requested address {wish} is ignored because no load balancer node has it: to use it, add it \
                 to --load-balancer-pool on all servers"
            ),
        }
    }
}

/// The assignments of all Services that rk serves.
pub(super) fn plan<'a>(view: &ClusterSnapshot<'a>) -> Vec<(&'a Arc<Service>, Assignment)> {
    let is_alive = |service: &&Arc<Service>| service.metadata.deletion_timestamp.is_none();
    let mut services: Vec<&Arc<Service>> = view.services.iter().filter(is_alive).collect();
    let mut allocator = AddressAllocator::new(view, &services);
    services.retain(|service| shared::is_ours(service));
    services.sort_by_cached_key(|service| {
        let meta = &service.metadata;
        let has_none = shared::served_by(service).is_none() || shared::all_published(service).is_empty();
        (has_none, meta.creation_timestamp.clone(), ObjectKey::of(&***service))
    });
    // If two Services have the same address and port, one was just edited. The unchanged one keeps them.
    let mut by_last_change = services.clone();
    by_last_change.sort_by_cached_key(|service| {
        let revision = service.metadata.resource_version.as_ref().and_then(|text| text.parse::<u64>().ok());
        (shared::served_by(service).is_none(), revision)
    });
    for service in by_last_change {
        allocator.reserve_published(service);
    }
    let shares = services.into_iter().map(|service| {
        let share = if view.pool.is_empty() {
            allocator.assign_node_addresses(service)
        } else {
            allocator.assign_pool_addresses(service)
        };
        (service, share)
    });
    shares.collect()
}

type Port = (String, u16);

/// Whether it is IPv4.
const FAMILIES: [bool; 2] = [true, false];

/// A node that may serve a Service.
struct Candidate {
    /// Why the node cannot serve it.
    conflict: Option<AssignmentProblem>,
    addresses: Vec<IpAddr>,
}

/// The Service that holds a port on each address. Ports that were always published together share one map, so that
/// memory never grows with ports times nodes.
type Holders = Rc<HashMap<IpAddr, Rc<ObjectKey>>>;

/// The assignments made so far.
struct AddressAllocator<'v, 'a> {
    view: &'v ClusterSnapshot<'a>,
    homes: EndpointNodes<'a>,
    holders: HashMap<Port, Holders>,
    used: BTreeSet<IpAddr>,
    /// The published pool addresses that each Service may keep.
    kept: HashMap<ObjectKey, Vec<IpAddr>>,
    node_addresses: BTreeSet<IpAddr>,
    /// Per family, the pool addresses that automatic assignment has not tried yet.
    untried: [Box<dyn Iterator<Item = IpAddr> + 'a>; 2],
    /// The Services on each pool address, by namespace.
    tenants: HashMap<IpAddr, BTreeMap<&'a str, Vec<&'a Service>>>,
    /// The first address of each sharing group, per family.
    shared_addresses: HashMap<(SharingGroup, bool), IpAddr>,
    /// Excluded from automatic assignment, because a Service requests them or a node has them.
    reserved: BTreeSet<IpAddr>,
    node_ports: HashMap<Port, ObjectKey>,
    /// Ports that each node reports as in use.
    taken: BTreeMap<&'a str, BTreeSet<Port>>,
    /// The ports that are in use on any node.
    taken_somewhere: HashSet<Port>,
}

impl<'v, 'a> AddressAllocator<'v, 'a> {
    fn new(view: &'v ClusterSnapshot<'a>, services: &[&Arc<Service>]) -> Self {
        let mut node_ports = HashMap::new();
        for service in services {
            let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
            for port in ports {
                let Some(number) = port.node_port.and_then(|number| u16::try_from(number).ok()) else { continue };
                let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
                node_ports.entry((protocol, number)).or_insert_with(|| ObjectKey::of(&***service));
            }
        }
        let ours = services.iter().filter(|service| shared::is_ours(service));
        // Reserve only the first requested address per family, so that a long list cannot exhaust the pool.
        let requested = ours.flat_map(|service| {
            let wishes = requested_addresses(service);
            FAMILIES.map(|is_ipv4| wishes.iter().copied().find(|ip| ip.is_ipv4() == is_ipv4)).into_iter().flatten()
        });
        let of_nodes = view.nodes.iter().flat_map(|node| [reported(node, "ExternalIP"), reported(node, "InternalIP")]);
        let node_addresses: BTreeSet<IpAddr> = of_nodes.flatten().collect();
        let reserved = requested.chain(node_addresses.iter().copied()).collect();
        let taken: BTreeMap<&str, BTreeSet<Port>> = view.nodes.iter().map(|node| (name(node), taken(node))).collect();
        let pool: &'a AddressPool = view.pool;
        Self {
            view,
            homes: EndpointNodes::new(view.services, view.slices),
            holders: HashMap::new(),
            used: BTreeSet::new(),
            kept: HashMap::new(),
            node_addresses,
            untried: FAMILIES
                .map(|is_ipv4| -> Box<dyn Iterator<Item = IpAddr> + 'a> { Box::new(pool.addresses(is_ipv4)) }),
            tenants: HashMap::new(),
            shared_addresses: HashMap::new(),
            reserved,
            node_ports,
            taken_somewhere: taken.values().flatten().cloned().collect(),
            taken,
        }
    }

    /// Reserves the addresses in the Service's status, including pool addresses that another load balancer assigned.
    fn reserve_published(&mut self, service: &'a Service) {
        let (own, pool, mut ips) = (ObjectKey::of(service), self.view.pool, shared::all_published(service));
        let holders = self.port_holders(service);
        ips.retain(|ip| conflict(&holders, *ip, &own).is_none());
        // `record` would copy the maps that are still referenced here.
        drop(holders);
        if !pool.is_empty() {
            ips.retain(|ip| pool.contains(*ip) && self.sharing_conflict(service, *ip).is_none());
            self.record_pool_addresses(service, &ips);
            self.kept.insert(own, ips);
        } else if shared::served_by(service) == Some(REASON_NODE_ADDRESSES) && refused_ports(service).is_none() {
            self.record(service, &ips);
        }
    }

    fn record_pool_addresses(&mut self, service: &'a Service, ips: &[IpAddr]) {
        self.record(service, ips);
        for ip in ips {
            self.tenants.entry(*ip).or_default().entry(namespace_of(service)).or_default().push(service);
        }
    }

    fn record(&mut self, service: &Service, ips: &[IpAddr]) {
        self.used.extend(ips);
        let owner = Rc::new(ObjectKey::of(service));
        let mut lists: HashMap<_, (Holders, Vec<Port>)> = HashMap::new();
        for port in ports(service).collect::<BTreeSet<Port>>() {
            let known = self.holders.remove(&port);
            let at = known.as_ref().map(Rc::as_ptr);
            lists.entry(at).or_insert_with(|| (known.unwrap_or_default(), Vec::new())).1.push(port);
        }
        for (mut list, ports) in lists.into_values() {
            Rc::make_mut(&mut list).extend(ips.iter().map(|ip| (*ip, Rc::clone(&owner))));
            self.holders.extend(ports.into_iter().map(|port| (port, Rc::clone(&list))));
        }
    }

    /// The holders of the Service's ports. Of ports that share a map, only the first is listed.
    fn port_holders(&self, service: &Service) -> Vec<(Port, Holders)> {
        let mut seen = HashSet::new();
        let lists = ports(service).filter_map(|port| Some((self.holders.get(&port).cloned()?, port)));
        lists.filter(|(list, _)| seen.insert(Rc::as_ptr(list))).map(|(list, port)| (port, list)).collect()
    }

    /// A Service on the address that does not share it with this Service.
    fn sharing_conflict(&self, service: &Service, ip: IpAddr) -> Option<AssignmentProblem> {
        // Within a namespace, distinct ports are enough.
        let others = self.tenants.get(&ip)?.iter().filter(|(namespace, _)| **namespace != namespace_of(service));
        let other = others.flat_map(|(_, tenants)| tenants).find(|other| !may_share(service, other))?;
        Some(AssignmentProblem::NotShared(ip, ObjectKey::of(*other)))
    }

    /// The Service's ports that are node ports of another Service or in use on some node.
    fn contested(&self, service: &Service) -> Vec<Port> {
        let own = ObjectKey::of(service);
        let is_anothers = |port: &Port| self.node_ports.get(port).is_some_and(|other| *other != own);
        ports(service).filter(|port| is_anothers(port) || self.taken_somewhere.contains(port)).collect()
    }

    /// The conflict for one of the [`contested`](Self::contested) ports on a node.
    fn conflict_on(&self, own: &ObjectKey, contested: &[Port], node: &Node) -> Option<AssignmentProblem> {
        contested.iter().find_map(|port| {
            let is_taken = self.taken.get(name(node)).is_some_and(|taken| taken.contains(port));
            let owner = match self.node_ports.get(port).filter(|other| *other != own) {
                Some(other) => PortOwner::NodePort(other.clone()),
                None if is_taken => PortOwner::Host,
                None => return None,
            };
            Some(AssignmentProblem::PortConflict(format!("node {}", name(node)), port.1, port.0.clone(), owner))
        })
    }

    fn assign_node_addresses(&mut self, service: &Service) -> Assignment {
        if let Some(ports) = refused_ports(service) {
            return Assignment::Unassigned(AssignmentProblem::PortNotAllowed(ObjectKey::of(service), ports));
        }
        let nodes = shared::nodes_of(service, self.view.nodes, &self.homes);
        let (own, contested, holders) = (ObjectKey::of(service), self.contested(service), self.port_holders(service));
        let nodes: Vec<Candidate> = nodes
            .into_iter()
            .map(|node| Candidate {
                conflict: self.conflict_on(&own, &contested, node),
                addresses: addresses_to_publish(node, self.view.pod_cidrs),
            })
            .collect();
        // Like other implementations, ignore a requested address that no node has.
        let note = unknown_address_note(service, &self.node_addresses);
        let requested = if note.is_none() { requested_addresses(service) } else { Vec::new() };
        let (mut chosen, mut why) = (BTreeSet::new(), None);
        for is_ipv4 in FAMILIES {
            let mut free = free_on(&nodes, service, &holders, is_ipv4, &mut why);
            if requested.iter().any(|ip| free.contains(ip)) {
                free.retain(|ip| requested.contains(ip));
            }
            chosen.append(&mut free);
        }
        if chosen.is_empty() {
            return Assignment::Unassigned(why.unwrap_or(AssignmentProblem::NoNode));
        }
        let chosen: Vec<IpAddr> = chosen.into_iter().collect();
        self.record(service, &chosen);
        Assignment::Addresses(chosen, REASON_NODE_ADDRESSES, note)
    }

    fn assign_pool_addresses(&mut self, service: &'a Service) -> Assignment {
        let (mut given, mut why) = (Vec::new(), None);
        for is_ipv4 in FAMILIES {
            match self.pool_address(service, is_ipv4) {
                Some(Ok(ip)) => given.push(ip),
                Some(Err(conflict)) => why = why.or(Some(conflict)),
                None => {}
            }
        }
        if given.is_empty() {
            return Assignment::Unassigned(why.unwrap_or(AssignmentProblem::PoolExhausted));
        }
        self.record_pool_addresses(service, &given);
        if let Some(company) = sharing_group(service) {
            for ip in &given {
                self.shared_addresses.entry((company.clone(), ip.is_ipv4())).or_insert(*ip);
            }
        }
        Assignment::Addresses(given, REASON_POOL_ADDRESS, None)
    }

    /// The address of the Service's sharing group, if its ports are free there.
    fn shared_address(&self, service: &Service, is_ipv4: bool) -> Option<IpAddr> {
        let ip = *self.shared_addresses.get(&(sharing_group(service)?, is_ipv4))?;
        self.pool_conflict(service, ip).is_none().then_some(ip)
    }

    /// Why the Service cannot have the pool address. Services with different ports may share it.
    fn pool_conflict(&self, service: &Service, ip: IpAddr) -> Option<AssignmentProblem> {
        let port_conflict = || conflict(&self.port_holders(service), ip, &ObjectKey::of(service));
        self.sharing_conflict(service, ip).or_else(port_conflict)
    }

    /// An address from the pool; `None` if the Service does not use that IP family.
    fn pool_address(&mut self, service: &Service, is_ipv4: bool) -> Option<Result<IpAddr, AssignmentProblem>> {
        let pool = self.view.pool;
        let any: IpAddr = if is_ipv4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        if !shared::has_family_of(service, any) {
            return None;
        }
        let requested = requested_addresses(service).into_iter().find(|ip| ip.is_ipv4() == is_ipv4);
        Some(match requested {
            Some(ip) if !pool.contains(ip) => Err(AssignmentProblem::OutsidePool(ip)),
            Some(ip) => self.pool_conflict(service, ip).map_or(Ok(ip), Err),
            None if pool.addresses(is_ipv4).next().is_none() => {
                Err(AssignmentProblem::FamilyNotInPool(if is_ipv4 { "IPv4" } else { "IPv6" }))
            }
            None => {
                let mut kept = self.kept.get(&ObjectKey::of(service)).into_iter().flatten().copied();
                let kept = kept.find(|ip| ip.is_ipv4() == is_ipv4);
                let kept = kept.or_else(|| self.shared_address(service, is_ipv4));
                let Self { untried, used, reserved, .. } = self;
                let free = || {
                    let untried = &mut untried[usize::from(!is_ipv4)];
                    untried.find(|ip| !used.contains(ip) && !reserved.contains(ip))
                };
                kept.or_else(free).ok_or(AssignmentProblem::PoolExhausted)
            }
        })
    }
}

/// The port conflict on the address with a Service other than `own`, if any.
fn conflict(holders: &[(Port, Holders)], ip: IpAddr, own: &ObjectKey) -> Option<AssignmentProblem> {
    let mut owners = holders.iter().filter_map(|(port, list)| Some((port, list.get(&ip)?)));
    let ((protocol, port), owner) = owners.find(|(_, owner)| ***owner != *own)?;
    Some(AssignmentProblem::PortConflict(
        ip.to_string(),
        *port,
        protocol.clone(),
        PortOwner::Service((**owner).clone()),
    ))
}

/// The nodes' addresses of one IP family on which the Service's ports are free.
fn free_on(
    nodes: &[Candidate],
    service: &Service,
    holders: &[(Port, Holders)],
    is_ipv4: bool,
    why: &mut Option<AssignmentProblem>,
) -> BTreeSet<IpAddr> {
    let is_wanted = |ip: &IpAddr| ip.is_ipv4() == is_ipv4 && shared::has_family_of(service, *ip);
    let (own, mut free) = (ObjectKey::of(service), BTreeSet::new());
    for node in nodes {
        for ip in node.addresses.iter().copied().filter(is_wanted) {
            match node.conflict.clone().or_else(|| conflict(holders, ip, &own)) {
                None => {
                    free.insert(ip);
                }
                Some(conflict) => *why = why.take().or(Some(conflict)),
            }
        }
    }
    free
}

fn namespace_of(service: &Service) -> &str {
    service.metadata.namespace.as_deref().unwrap_or_default()
}

fn key_of(service: &Service) -> Option<&String> {
    let annotations = service.metadata.annotations.as_ref()?;
    SHARING.iter().find_map(|name| annotations.get(*name)).filter(|key| !key.is_empty())
}

fn selector(service: &Service) -> Option<&BTreeMap<String, String>> {
    service.spec.as_ref()?.selector.as_ref()
}

/// MetalLB's rule for sharing across namespaces: the same sharing key, and either both use the Cluster traffic policy
/// or both select the same pods.
fn may_share(one: &Service, other: &Service) -> bool {
    let has_key = key_of(one).is_some_and(|wanted| key_of(other) == Some(wanted));
    has_key && (!(shared::is_local(one) || shared::is_local(other)) || selector(one) == selector(other))
}

/// The sharing key, plus the selector for `externalTrafficPolicy: Local`. As in MetalLB, equal groups get the same
/// address.
type SharingGroup = (String, Option<BTreeMap<String, String>>);

fn sharing_group(service: &Service) -> Option<SharingGroup> {
    let pods = selector(service).filter(|_| shared::is_local(service));
    Some((key_of(service)?.clone(), pods.cloned()))
}

/// Services that have a pool address but are unreachable there.
fn unreachable_services<'a>(view: &ClusterSnapshot<'a>) -> Vec<(&'a Arc<Service>, AssignmentProblem)> {
    if !view.services.iter().any(|service| shared::is_ours(service) && shared::is_local(service)) {
        return Vec::new();
    }
    let doors = AnnouncerCandidates::new(view.services, view.nodes, &EndpointNodes::new(view.services, view.slices));
    doors.apart.into_iter().map(|(service, ip)| (service, AssignmentProblem::NoCommonNode(ip))).collect()
}

/// Warnings for Services that have an address: it is unreachable, or they requested another one.
pub(super) fn warnings<'a>(
    view: &ClusterSnapshot<'a>,
    shares: &[(&'a Arc<Service>, Assignment)],
) -> Vec<(&'a Arc<Service>, AssignmentProblem)> {
    let mut all = unreachable_services(view);
    let reported: HashSet<_> = all.iter().map(|(service, _)| Arc::as_ptr(service)).collect();
    let others = shares.iter().filter(|(service, _)| !reported.contains(&Arc::as_ptr(service)));
    all.extend(others.filter_map(|(service, share)| {
        let Assignment::Addresses(given, ..) = share else { return None };
        Some((*service, AssignmentProblem::RequestIgnored(ignored_request(service, given)?, !view.pool.is_empty())))
    }));
    all
}

fn ports(service: &Service) -> impl Iterator<Item = Port> {
    shared::ports(service).map(|(protocol, port)| (protocol.to_owned(), port))
}

fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

/// A node's IP addresses of one type.
fn reported(node: &Node, kind: &str) -> Vec<IpAddr> {
    let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    all.filter(|address| address.type_ == kind).filter_map(|address| address.address.parse().ok()).collect()
}

/// For each IP family, the node's external addresses, or else its internal ones. Addresses that a load balancer cannot
/// have are omitted, because the API server would reject the addresses of all other nodes with them.
fn addresses_to_publish(node: &Node, pod_cidrs: &[IpNet]) -> Vec<IpAddr> {
    let is_usable = |ip: &IpAddr| !egress::is_special(*ip) && !pod_cidrs.iter().any(|cidr| cidr.contains(ip));
    let usable = |kind: &str| reported(node, kind).into_iter().filter(is_usable).collect::<Vec<_>>();
    let (external, mut internal) = (usable("ExternalIP"), usable("InternalIP"));
    internal.retain(|ip| external.iter().all(|other| other.is_ipv4() != ip.is_ipv4()));
    [external, internal].concat()
}

fn taken(node: &Node) -> BTreeSet<Port> {
    let text = node.metadata.annotations.as_ref().and_then(|all| all.get(shared::TAKEN_PORTS_ANNOTATION));
    let ports = text.into_iter().flat_map(|text| text.split_whitespace());
    ports
        .filter_map(|one| one.split_once('/'))
        .filter_map(|(port, of)| Some((of.to_owned(), port.parse().ok()?)))
        .collect()
}

/// Tests of load balancer address assignment.
#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn service(name: &str, port: u16, extra: Value) -> Arc<Service> {
        let annotations = json!({ALLOWED_PORTS: "22,80,443,6443"});
        let mut object = json!({"metadata": {"namespace": "n", "name": name, "annotations": annotations},
        "spec": {"type": "LoadBalancer", "ports": [{"port": port, "protocol": "TCP"}]}});
        merge(&mut object, extra);
        Arc::new(serde_json::from_value(object).unwrap())
    }

    fn merge(into: &mut Value, from: Value) {
        match (into, from) {
            (Value::Object(into), Value::Object(from)) => {
                from.into_iter().for_each(|(name, value)| merge(into.entry(name).or_insert(Value::Null), value));
            }
            (into, from) => *into = from,
        }
    }

    /// The status of a Service that has been served before.
    fn served(ip: &str, reason: &str) -> Value {
        let condition = json!({"type": shared::CONDITION, "status": "True", "reason": reason, "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z"});
        json!({"status": {"loadBalancer": {"ingress": [{"ip": ip, "ipMode": "VIP"}]}, "conditions": [condition]}})
    }

    fn node(name: &str, internal: &str, extra: Value) -> Arc<Node> {
        let mut object = json!({"metadata": {"name": name}, "status": {
        "addresses": [{"type": "InternalIP", "address": internal}, {"type": "Hostname", "address": name}],
        "conditions": [{"type": "Ready", "status": "True"}]}});
        merge(&mut object, extra);
        Arc::new(serde_json::from_value(object).unwrap())
    }

    fn two_nodes() -> Vec<Arc<Node>> {
        vec![node("a", "192.0.2.1", json!({})), node("b", "192.0.2.2", json!({}))]
    }

    /// What each Service gets, by name: its addresses, or the reason.
    fn assignments(services: &[Arc<Service>], nodes: &[Arc<Node>], pool: &str) -> BTreeMap<String, String> {
        let pool = AddressPool::parse([pool]).unwrap();
        let pod_cidrs = ["10.42.0.0/16".parse().unwrap()];
        let shares = plan(&ClusterSnapshot { services, slices: &[], nodes, pool: &pool, pod_cidrs: &pod_cidrs });
        let text = |share: Assignment| match share {
            Assignment::Addresses(ips, ..) => ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
            Assignment::Unassigned(why) => why.to_string(),
        };
        shares.into_iter().map(|(service, share)| (service.metadata.name.clone().unwrap(), text(share))).collect()
    }

    #[test]
    fn services_have_the_nodes_addresses_and_share_them_by_port() {
        let other_class = json!({"spec": {"loadBalancerClass": "metallb.io/metallb"}});
        let services = [
            service("web", 80, json!({})),
            service("tls", 443, json!({})),
            service("zweb", 80, json!({})),
            service("foreign", 81, other_class),
        ];
        let shares = assignments(&services, &two_nodes(), "");
        assert_eq!((shares["web"].as_str(), shares["tls"].as_str()), ("192.0.2.1 192.0.2.2", "192.0.2.1 192.0.2.2"));
        assert_eq!(shares["zweb"], "port 80/TCP of 192.0.2.1 is already used by Service n/web");
        assert_eq!(shares.len(), 3, "classes of others are not rk's");
    }

    #[test]
    fn served_service_keeps_port_against_older_service() {
        let older = json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"}});
        let mut newer = json!({"metadata": {"creationTimestamp": "2026-01-02T00:00:00Z"}});
        let fresh = [service("a", 80, newer.clone()), service("b", 80, older.clone())];
        assert!(assignments(&fresh, &two_nodes(), "")["a"].ends_with("already used by Service n/b"));
        merge(&mut newer, served("192.0.2.1", REASON_NODE_ADDRESSES));
        let known = [service("a", 80, newer), service("b", 80, older)];
        assert!(assignments(&known, &two_nodes(), "")["b"].ends_with("already used by Service n/a"));
    }

    #[test]
    fn external_addresses_come_before_internal_ones() {
        let outside = json!({"status": {"addresses": [
        {"type": "InternalIP", "address": "192.0.2.3"}, {"type": "ExternalIP", "address": "198.51.100.3"}]}});
        let mut nodes = two_nodes();
        nodes.push(node("c", "", outside));
        assert_eq!(
            assignments(&[service("web", 80, json!({}))], &nodes, "")["web"],
            "192.0.2.1 192.0.2.2 198.51.100.3"
        );
    }

    #[test]
    fn unusable_address_of_one_node_is_not_published() {
        for ip in ["127.0.0.1", "169.254.0.9", "224.0.0.1", "10.42.9.9"] {
            let nodes = [node("a", "192.0.2.1", json!({})), node("b", ip, json!({}))];
            assert_eq!(assignments(&[service("web", 80, json!({}))], &nodes, "")["web"], "192.0.2.1", "{ip}");
        }
    }

    #[test]
    fn node_that_reports_an_ignored_address_does_not_replace_the_others() {
        let mut extra = served("192.0.2.1", REASON_NODE_ADDRESSES);
        merge(&mut extra, json!({"spec": {"loadBalancerIP": "192.0.2.2"}}));
        let note = unknown_address_note(&service("web", 80, extra.clone()), &BTreeSet::new());
        extra["status"]["conditions"][0]["message"] = json!(note.unwrap());
        assert_eq!(assignments(&[service("web", 80, extra.clone())], &two_nodes(), "")["web"], "192.0.2.1 192.0.2.2");
        extra["spec"]["loadBalancerIP"] = json!("192.0.2.1");
        assert_eq!(assignments(&[service("web", 80, extra)], &two_nodes(), "")["web"], "192.0.2.1");
    }

    #[test]
    fn reserved_ports_on_node_addresses_must_be_allowed() {
        let given = |port: u16, allowed: Option<&str>, more: Value, pool: &str| {
            let mut extra = json!({"metadata": {"annotations": allowed.map(|list| json!({ALLOWED_PORTS: list}))}});
            merge(&mut extra, more);
            assignments(&[service("web", port, extra)], &two_nodes()[..1], pool)["web"].clone()
        };
        let published = || served("192.0.2.1", REASON_NODE_ADDRESSES);
        for port in [22, 80, 443, 6443] {
            let advice = format!("annotate --overwrite -n n service web rk.io/allowed-ports={port}`");
            assert!(given(port, None, json!({}), "").ends_with(&advice));
            assert!(given(port, Some("8"), published(), "").ends_with(&advice), "revoked");
            assert!(given(port, None, served("192.0.2.9", REASON_POOL_ADDRESS), "").ends_with(&advice));
            assert_eq!(given(port, Some("22, 80,443,6443"), json!({}), ""), "192.0.2.1");
            assert_eq!(given(port, None, published(), ""), "192.0.2.1", "an earlier release published it");
            assert_eq!(given(port, None, json!({"metadata": {"namespace": "kube-system"}}), ""), "192.0.2.1");
            assert_eq!(given(port, None, json!({}), "192.0.2.9"), "192.0.2.9");
        }
        assert_eq!(given(8080, None, json!({}), ""), "192.0.2.1");
    }

    #[test]
    fn editing_an_older_service_takes_nothing_from_a_live_one() {
        let pair = |reason: &str, old_ip: &str, edit: Value| {
            let meta = |namespace: &str, day: u8, revision: &str| {
                let created = format!("2026-01-0{day}T00:00:00Z");
                json!({"metadata": {"namespace": namespace, "creationTimestamp": created, "resourceVersion": revision}})
            };
            let (mut old, mut live) = (meta("a", 1, "10"), meta("b", 2, "9"));
            merge(&mut old, served(old_ip, reason));
            merge(&mut old, edit);
            merge(&mut live, served("192.0.2.2", reason));
            [service("old", 8080, old), service("live", 8080, live)]
        };
        let request = json!({"spec": {"loadBalancerIP": "192.0.2.2"}});
        for (old_ip, edit) in [("192.0.2.1", json!({})), ("192.0.2.1", request.clone()), ("192.0.2.2", json!({}))] {
            let given = assignments(&pair(REASON_NODE_ADDRESSES, old_ip, edit), &two_nodes(), "");
            assert!(given["live"] == "192.0.2.2" && given["old"] == "192.0.2.1", "{given:?}");
        }
        let given = assignments(&pair(REASON_POOL_ADDRESS, "192.0.2.1", request), &[], "192.0.2.1-192.0.2.3");
        assert_eq!(given["live"], "192.0.2.2");
        assert!(given["old"].starts_with("192.0.2.2 belongs to Service b/live"), "{given:?}");
    }

    #[test]
    fn skips_nodes_where_port_is_in_use() {
        let busy = json!({"metadata": {"annotations": {(shared::TAKEN_PORTS_ANNOTATION): "22/TCP 80/TCP"}}});
        let mut nodes = two_nodes();
        nodes[0] = node("a", "192.0.2.1", busy.clone());
        let services = [
            service("web", 80, json!({})),
            service("dns", 22, json!({"spec": {"ports": [{"port": 22, "protocol": "UDP"}]}})),
        ];
        let some = assignments(&services, &nodes, "");
        assert_eq!((some["web"].as_str(), some["dns"].as_str()), ("192.0.2.2", "192.0.2.1 192.0.2.2"));
        let none = assignments(&services, &[node("a", "192.0.2.1", busy)], "");
        assert!(none["web"].starts_with("port 80/TCP of node a is in use by the Ingress proxy, a process"), "{none:?}");
        let taking =
            json!({"spec": {"type": "NodePort", "ports": [{"port": 1, "nodePort": 30080, "protocol": "TCP"}]}});
        let services = [service("web", 30080, json!({})), service("old", 1, taking)];
        assert_eq!(
            assignments(&services, &two_nodes(), "")["web"],
            "port 30080/TCP of node a is the node port of Service n/old"
        );
        assert_eq!(assignments(&services, &[], "")["web"], "There are no available nodes for LoadBalancer");
    }

    #[test]
    fn ports_and_nodes_are_not_multiplied() {
        let ports: Vec<Value> = (1..=5_000).map(|port| json!({"port": port, "protocol": "TCP"})).collect();
        let wide = service("wide", 80, json!({"spec": {"ports": ports}}));
        let nodes: Vec<_> =
            (1..=200).map(|last| node(&format!("n{last}"), &format!("192.0.2.{last}"), json!({}))).collect();
        let (services, pool) = ([wide, service("web", 80, json!({}))], AddressPool::default());
        let view = ClusterSnapshot { services: &services, slices: &[], nodes: &nodes, pool: &pool, pod_cidrs: &[] };
        let mut book = AddressAllocator::new(&view, &services.iter().collect::<Vec<_>>());
        assert!(matches!(book.assign_node_addresses(&services[0]), Assignment::Addresses(ips, ..) if ips.len() == 200));
        let holders: HashSet<_> = book.holders.values().map(Rc::as_ptr).collect();
        assert_eq!((book.holders.len(), holders.len()), (5_000, 1));
        let refused = book.assign_node_addresses(&services[1]);
        assert!(
            matches!(refused, Assignment::Unassigned(AssignmentProblem::PortConflict(_, 80, _, PortOwner::Service(_)))),
            "{refused:?}"
        );
    }

    #[test]
    fn conflict_check_is_not_quadratic() {
        let mut services: Vec<_> = (0..500).map(|at| service(&format!("s{at}"), 80, json!({}))).collect();
        services.push(service("both", 80, json!({"spec": {"ports": [{"port": 80}, {"port": 443}]}})));
        let pool = AddressPool::parse(["198.51.100.0/22"]).unwrap();
        let view = ClusterSnapshot { services: &services, slices: &[], nodes: &[], pool: &pool, pod_cidrs: &[] };
        let mut book = AddressAllocator::new(&view, &services.iter().collect::<Vec<_>>());
        for service in &services {
            assert!(matches!(book.assign_pool_addresses(service), Assignment::Addresses(..)));
        }
        assert_eq!((book.port_holders(&services[0]).len(), book.port_holders(&services[500]).len()), (1, 2));
        assert_eq!(book.holders[&("TCP".to_owned(), 80)].len(), 501);
        let [four, _] = &mut book.untried;
        assert_eq!(four.next(), Some([198, 51, 101, 246].into()), "no address is looked at again");
    }

    #[test]
    fn grants_requested_node_address_and_ignores_others() {
        for (wish, given) in [("192.0.2.2", "192.0.2.2"), ("203.0.113.1", "192.0.2.1 192.0.2.2")] {
            let web = service("web", 80, json!({"spec": {"loadBalancerIP": wish}}));
            assert_eq!(assignments(&[web], &two_nodes(), "")["web"], given);
        }
    }

    #[test]
    fn every_service_has_an_address_of_the_pool_and_keeps_it() {
        let asks = |ip: &str| json!({"metadata": {"annotations": {"metallb.universe.tf/loadBalancerIPs": ip}}});
        let services = [
            service("a", 80, json!({})),
            service("b", 80, served("192.0.2.11", REASON_POOL_ADDRESS)),
            service("c", 80, asks("192.0.2.10")),
            service("d", 443, asks("192.0.2.11")),
            service("e", 80, asks("192.0.2.11")),
            service("f", 80, asks("192.0.2.99")),
            service("g", 80, json!({})),
        ];
        let shares = assignments(&services, &[node("n", "192.0.2.12", json!({}))], "192.0.2.10-192.0.2.13");
        let of = |name: &str| shares[name].as_str();
        assert_eq!([of("a"), of("b"), of("c"), of("d")], ["192.0.2.13", "192.0.2.11", "192.0.2.10", "192.0.2.11"]);
        assert_eq!(of("e"), "port 80/TCP of 192.0.2.11 is already used by Service n/b");
        assert_eq!(of("f"), "192.0.2.99 is not in --load-balancer-pool");
        assert_eq!(of("g"), "no free addresses are left in --load-balancer-pool");
    }

    #[test]
    fn requesting_whole_pool_gets_one_address() {
        let all = json!({"spec": {"loadBalancerIP": "198.51.100.1,198.51.100.2,198.51.100.3"}});
        let services = [service("greedy", 80, all), service("web", 80, json!({}))];
        let shares = assignments(&services, &two_nodes(), "198.51.100.1-198.51.100.3");
        assert_eq!((shares["greedy"].as_str(), shares["web"].as_str()), ("198.51.100.1", "198.51.100.2"));
    }

    #[test]
    fn sharing_across_namespaces_requires_opt_in() {
        let pool = "198.51.100.1-198.51.100.3";
        let asks = |namespace: &str, key: &str, more: Value| {
            let annotations = json!({"metallb.io/loadBalancerIPs": "198.51.100.1", "metallb.io/allow-shared-ip": key});
            let mut extra = json!({"metadata": {"namespace": namespace, "annotations": annotations}});
            merge(&mut extra, more);
            extra
        };
        let local = |app: &str| json!({"spec": {"externalTrafficPolicy": "Local", "selector": {"app": app}}});
        for (one, other, shared) in [
            (asks("a", "", json!({})), asks("b", "", json!({})), false),
            (asks("a", "k", json!({})), asks("b", "", json!({})), false),
            (asks("a", "k", json!({})), asks("b", "other", json!({})), false),
            (asks("a", "k", json!({})), asks("b", "k", json!({})), true),
            (asks("a", "k", local("x")), asks("b", "k", local("y")), false),
            (asks("a", "k", local("x")), asks("b", "k", local("x")), true),
            (asks("a", "", json!({})), asks("a", "", json!({})), true),
        ] {
            let given = assignments(&[service("one", 80, one), service("two", 443, other)], &two_nodes(), pool);
            assert_eq!(given["one"], "198.51.100.1");
            assert_eq!(given["two"] == "198.51.100.1", shared, "{given:?}");
            assert!(shared || given["two"].starts_with("198.51.100.1 belongs to Service a/one"), "{given:?}");
        }
    }

    #[test]
    fn same_sharing_key_shares_address_if_ports_differ() {
        let key = |key: &str| json!({"metadata": {"annotations": {"metallb.universe.tf/allow-shared-ip": key}}});
        let mut local = key("dns");
        merge(&mut local, json!({"spec": {"externalTrafficPolicy": "Local", "selector": {"app": "x"}}}));
        let mut services = vec![
            service("a", 53, key("dns")),
            service("b", 80, key("dns")),
            service("c", 80, key("dns")),
            service("d", 81, key("web")),
            service("e", 82, local),
        ];
        let first = assignments(&services, &two_nodes(), "198.51.100.1-198.51.100.9");
        let of = |name: &str| first[name].clone();
        assert_eq!([of("a"), of("b")], ["198.51.100.1", "198.51.100.1"]);
        assert_eq!([of("c"), of("d"), of("e")], ["198.51.100.2", "198.51.100.3", "198.51.100.4"]);
        for one in &mut services {
            let mut object = serde_json::to_value(&**one).unwrap();
            merge(&mut object, served(&first[one.metadata.name.as_ref().unwrap()], REASON_POOL_ADDRESS));
            *one = Arc::new(serde_json::from_value(object).unwrap());
        }
        assert_eq!(
            assignments(&services, &two_nodes(), "198.51.100.1-198.51.100.9"),
            first,
            "they keep what they have"
        );
    }

    #[test]
    fn warns_when_shared_address_has_no_common_node() {
        let local = |name: &str, port: u16| {
            let mut extra = served("198.51.100.1", REASON_POOL_ADDRESS);
            merge(&mut extra, json!({"spec": {"externalTrafficPolicy": "Local"}}));
            service(name, port, extra)
        };
        let slice = |name: &str, node: &str| -> Arc<EndpointSlice> {
            let meta = json!({"namespace": "n", "name": name, "labels": {"kubernetes.io/service-name": name}});
            let endpoints = json!([{"addresses": ["10.42.0.2"], "nodeName": node}]);
            let slice = json!({"metadata": meta, "addressType": "IPv4", "endpoints": endpoints});
            Arc::new(serde_json::from_value(slice).unwrap())
        };
        let (services, nodes, pool) = ([local("mqtt", 1883), local("web", 80)], two_nodes(), AddressPool::default());
        let told = |slices: &[Arc<EndpointSlice>]| {
            let view = ClusterSnapshot { services: &services, slices, nodes: &nodes, pool: &pool, pod_cidrs: &[] };
            unreachable_services(&view)
                .into_iter()
                .map(|(one, _)| one.metadata.name.clone().unwrap())
                .collect::<Vec<_>>()
        };
        assert_eq!(told(&[slice("mqtt", "a"), slice("web", "b")]), ["web"]);
        assert_eq!(told(&[slice("mqtt", "a"), slice("web", "a")]), [""; 0]);
        assert_eq!(told(&[slice("web", "b")]), [""; 0]);
    }

    #[test]
    fn warns_when_requested_address_is_ignored() {
        let asks = |name: &str, port: u16, wish: &str| {
            service(name, port, json!({"metadata": {"annotations": {"metallb.io/loadBalancerIPs": wish}}}))
        };
        let told = |services: &[Arc<Service>], pool: &str| {
            let (nodes, pool) = (two_nodes(), AddressPool::parse([pool]).unwrap());
            let view = ClusterSnapshot { services, slices: &[], nodes: &nodes, pool: &pool, pod_cidrs: &[] };
            let remarks = warnings(&view, &plan(&view));
            remarks
                .into_iter()
                .map(|(one, why)| (one.metadata.name.clone().unwrap(), why.to_string()))
                .collect::<Vec<_>>()
        };
        let services = [
            asks("node", 80, "192.0.2.2"),
            asks("own", 81, " 192.0.2.9"),
            asks("odd", 82, "pool-a"),
            service("none", 83, json!({})),
        ];
        let found = told(&services, "");
        assert_eq!(found.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["odd", "own"]);
        assert!(found.iter().all(|(_, why)| why.contains("--load-balancer-pool on all servers")), "{found:?}");
        let own = [asks("own", 81, "192.0.2.9")];
        assert!(told(&own, "192.0.2.8-192.0.2.9").is_empty(), "it has it");
    }

    #[test]
    fn dual_stack_service_gets_each_available_family() {
        let with = |families: Value| json!({"spec": {"ipFamilies": families}});
        let both = service("web", 80, with(json!(["IPv4", "IPv6"])));
        let six = service("six", 80, with(json!(["IPv6"])));
        let addresses =
            json!([{"type": "InternalIP", "address": "192.0.2.1"}, {"type": "InternalIP", "address": "2001:db8::1"}]);
        let nodes = [node("a", "", json!({"status": {"addresses": addresses}}))];
        let of_nodes = assignments(&[both.clone(), service("old", 81, json!({}))], &nodes, "");
        assert_eq!((of_nodes["web"].as_str(), of_nodes["old"].as_str()), ("192.0.2.1 2001:db8::1", "192.0.2.1"));
        assert_eq!(assignments(std::slice::from_ref(&both), &nodes, "192.0.2.10")["web"], "192.0.2.10");
        assert_eq!(
            assignments(std::slice::from_ref(&six), &nodes, "192.0.2.10")["six"],
            "--load-balancer-pool has no IPv6 addresses"
        );
        assert_eq!(assignments(&[six], &nodes, "2001:db8:1::/120")["six"], "2001:db8:1::1");
    }
}
