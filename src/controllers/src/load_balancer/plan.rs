//! Services, nodes and pool → who has which addresses. Pure.
//!
//! What a Service has it keeps, as long as it may have it; then the older one comes first. Of an address and a port there is one
//! owner: the others are told who. An address of the pool is one namespace's, unless all who have it say that they share it. A
//! Service of both families gets addresses of both, or of the one that can be had.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::rc::Rc;
use std::sync::Arc;

use client::ObjectKey;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use objects::load_balancers::{self as shared, Doors, Homes, OF_NODES, OF_POOL};

use super::AddressPool;
use super::wishes::{unheard, wishes};

/// Annotations that name what several namespaces share an address by.
const SHARING: [&str; 2] = ["metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip"];

pub(super) struct View<'a> {
    pub(super) services: &'a [Arc<Service>],
    pub(super) slices: &'a [Arc<EndpointSlice>],
    pub(super) nodes: &'a [Arc<Node>],
    /// Without one, Services have the nodes' addresses.
    pub(super) pool: &'a AddressPool,
}

/// What a Service is to have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Share {
    /// These addresses, and whose they are: the nodes' or the pool's.
    Addresses(Vec<IpAddr>, &'static str),
    Nothing(Why),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Why {
    NoNode,
    /// The address, or the node whose it is, the port, and who has it.
    Taken(String, u16, String, Owner),
    NotOfPool(IpAddr),
    /// Somebody of another namespace has it, and one of the two does not share.
    NotShared(IpAddr, ObjectKey),
    PoolIsUsedUp,
    /// The pool has none of the Service's family, IPv4 or IPv6.
    NotInPool(&'static str),
    /// It has the address, but those that share it have their pods on other nodes.
    Apart(IpAddr),
    /// It asks for this, and has something else; whether there is a pool.
    Unheard(String, bool),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Service(ObjectKey),
    NodePort(ObjectKey),
    /// The node says so.
    Machine,
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoNode => f.write_str("There are no available nodes for LoadBalancer"),
            Self::Taken(place, port, protocol, owner) => {
                write!(f, "port {port}/{protocol} of {place} is ")?;
                match owner {
                    Owner::Service(other) => write!(f, "taken by service {other}"),
                    Owner::NodePort(other) => write!(f, "the node port of service {other}"),
                    // Those that rk itself opens.
                    Owner::Machine if matches!(*port, 80 | 443) => {
                        f.write_str("in use there by Ingresses, a program of the node or a pod's host port")
                    }
                    Owner::Machine => f.write_str("in use there by a program of the node or a pod's host port"),
                }
            }
            Self::NotOfPool(ip) => write!(f, "{ip} is not in the pool of --load-balancer-pool"),
            Self::NotShared(ip, other) => write!(
                f,
                "{ip} belongs to service {other} of another namespace: to share it, both need the same annotation {}, and with \
                 externalTrafficPolicy Local the same selector",
                SHARING[0]
            ),
            Self::PoolIsUsedUp => f.write_str("all addresses of --load-balancer-pool are taken"),
            Self::NotInPool(family) => write!(f, "--load-balancer-pool has no {family} addresses"),
            Self::Apart(ip) => write!(
                f,
                "nobody reaches this service at {ip}: with externalTrafficPolicy Local, one node needs pods of all services that share \
                 an address"
            ),
            Self::Unheard(wish, true) => write!(
                f,
                "{wish} is passed over: a Service gets one address of each family, and that of --load-balancer-pool"
            ),
            Self::Unheard(wish, false) => write!(
                f,
                "{wish} is passed over, as no node that serves has this address: for addresses of their own, give Services a pool with it, \
                 by --load-balancer-pool on all servers"
            ),
        }
    }
}

/// The shares of all Services that are rk's to serve.
pub(super) fn plan<'a>(view: &View<'a>) -> Vec<(&'a Arc<Service>, Share)> {
    let is_alive = |service: &&Arc<Service>| service.metadata.deletion_timestamp.is_none();
    let mut services: Vec<&Arc<Service>> = view.services.iter().filter(is_alive).collect();
    let mut book = Book::new(view, &services);
    services.retain(|service| shared::is_ours(service));
    services.sort_by_cached_key(|service| {
        let meta = &service.metadata;
        let has_none = shared::served_by(service).is_none() || shared::all_published(service).is_empty();
        (has_none, meta.creation_timestamp.clone(), ObjectKey::of(&***service))
    });
    let shares = services.into_iter().map(|service| {
        let share = if view.pool.is_empty() { book.of_nodes(service) } else { book.of_pool(service) };
        (service, share)
    });
    shares.collect()
}

type Port = (String, u16);

/// Whether it is IPv4.
const FAMILIES: [bool; 2] = [true, false];

/// A node that may serve a Service.
struct Candidate {
    /// What keeps it from that.
    conflict: Option<Why>,
    external: Vec<IpAddr>,
    internal: Vec<IpAddr>,
}

/// Who answers at which addresses on a port. Ports that were always published together have one list: users choose how many ports a
/// Service has, and clusters have many nodes, so the two are never multiplied.
type Holders = Rc<HashMap<IpAddr, Rc<ObjectKey>>>;

/// Who has what so far.
struct Book<'v, 'a> {
    view: &'v View<'a>,
    homes: Homes<'a>,
    holders: HashMap<Port, Holders>,
    used: BTreeSet<IpAddr>,
    /// Of the pool, those behind the last that was given to somebody who has no wish; what comes before stays taken. By family.
    untried: [Box<dyn Iterator<Item = IpAddr> + 'a>; 2],
    /// Who has an address of the pool, by namespace.
    tenants: HashMap<IpAddr, BTreeMap<&'a str, Vec<&'a Service>>>,
    /// Where the first of those is that name a key to share addresses by. By family.
    companies: HashMap<(Company, bool), IpAddr>,
    /// Given to nobody who does not ask for them: somebody did, or a node has them.
    reserved: BTreeSet<IpAddr>,
    node_ports: HashMap<Port, ObjectKey>,
    /// Ports that the nodes say are taken there.
    taken: BTreeMap<&'a str, BTreeSet<Port>>,
    /// All of these together.
    taken_somewhere: HashSet<Port>,
}

impl<'v, 'a> Book<'v, 'a> {
    fn new(view: &'v View<'a>, services: &[&Arc<Service>]) -> Self {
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
        // The first of a family is the one that counts: nobody keeps the rest of the pool from others by a list.
        let asked = ours.flat_map(|service| {
            let wishes = wishes(service);
            FAMILIES.map(|is_ipv4| wishes.iter().copied().find(|ip| ip.is_ipv4() == is_ipv4)).into_iter().flatten()
        });
        let reserved = asked.chain(view.nodes.iter().flat_map(|node| {
            let (external, internal) = addresses(node);
            external.into_iter().chain(internal)
        }));
        let taken: BTreeMap<&str, BTreeSet<Port>> = view.nodes.iter().map(|node| (name(node), taken(node))).collect();
        let pool: &'a AddressPool = view.pool;
        Self {
            view,
            homes: Homes::new(view.services, view.slices),
            holders: HashMap::new(),
            used: BTreeSet::new(),
            untried: FAMILIES
                .map(|is_ipv4| -> Box<dyn Iterator<Item = IpAddr> + 'a> { Box::new(pool.addresses(is_ipv4)) }),
            tenants: HashMap::new(),
            companies: HashMap::new(),
            reserved: reserved.collect(),
            node_ports,
            taken_somewhere: taken.values().flatten().cloned().collect(),
            taken,
        }
    }

    fn enter(&mut self, service: &Service, ips: &[IpAddr]) {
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

    /// Who is published with the Service's ports. Of ports with the same list the first is there.
    fn rivals(&self, service: &Service) -> Vec<(Port, Holders)> {
        let mut seen = HashSet::new();
        let lists = ports(service).filter_map(|port| Some((self.holders.get(&port).cloned()?, port)));
        lists.filter(|(list, _)| seen.insert(Rc::as_ptr(list))).map(|(list, port)| (port, list)).collect()
    }

    /// Somebody who does not share the address with the Service.
    fn stranger(&self, service: &Service, ip: IpAddr) -> Option<Why> {
        // Within a namespace ports of their own are enough.
        let others = self.tenants.get(&ip)?.iter().filter(|(namespace, _)| **namespace != namespace_of(service));
        let other = others.flat_map(|(_, tenants)| tenants).find(|other| !may_share(service, other))?;
        Some(Why::NotShared(ip, ObjectKey::of(*other)))
    }

    /// Of the Service's ports those that something else than such a Service has, on one node at least.
    fn contested(&self, service: &Service) -> Vec<Port> {
        let own = ObjectKey::of(service);
        let is_anothers = |port: &Port| self.node_ports.get(port).is_some_and(|other| *other != own);
        ports(service).filter(|port| is_anothers(port) || self.taken_somewhere.contains(port)).collect()
    }

    /// What has one of the [`contested`](Self::contested) ports on a node.
    fn conflict_on(&self, own: &ObjectKey, contested: &[Port], node: &Node) -> Option<Why> {
        contested.iter().find_map(|port| {
            let is_taken = self.taken.get(name(node)).is_some_and(|taken| taken.contains(port));
            let owner = match self.node_ports.get(port).filter(|other| *other != own) {
                Some(other) => Owner::NodePort(other.clone()),
                None if is_taken => Owner::Machine,
                None => return None,
            };
            Some(Why::Taken(format!("node {}", name(node)), port.1, port.0.clone(), owner))
        })
    }

    fn of_nodes(&mut self, service: &Service) -> Share {
        let nodes = shared::nodes_of(service, self.view.nodes, &self.homes);
        let (own, contested, rivals) = (ObjectKey::of(service), self.contested(service), self.rivals(service));
        let nodes: Vec<Candidate> = nodes
            .into_iter()
            .map(|node| {
                let (external, internal) = addresses(node);
                Candidate { conflict: self.conflict_on(&own, &contested, node), external, internal }
            })
            .collect();
        let (mut chosen, mut why) = (BTreeSet::new(), None);
        for is_ipv4 in FAMILIES {
            chosen.append(&mut free_on(&nodes, service, &rivals, is_ipv4, &mut why));
        }
        if chosen.is_empty() {
            return Share::Nothing(why.unwrap_or(Why::NoNode));
        }
        let chosen: Vec<IpAddr> = chosen.into_iter().collect();
        self.enter(service, &chosen);
        Share::Addresses(chosen, OF_NODES)
    }

    fn of_pool(&mut self, service: &'a Service) -> Share {
        let (mut given, mut why) = (Vec::new(), None);
        for is_ipv4 in FAMILIES {
            match self.one_of_pool(service, is_ipv4) {
                Some(Ok(ip)) => given.push(ip),
                Some(Err(conflict)) => why = why.or(Some(conflict)),
                None => {}
            }
        }
        if given.is_empty() {
            return Share::Nothing(why.unwrap_or(Why::PoolIsUsedUp));
        }
        self.enter(service, &given);
        for ip in &given {
            self.tenants.entry(*ip).or_default().entry(namespace_of(service)).or_default().push(service);
        }
        if let Some(company) = company(service) {
            for ip in &given {
                self.companies.entry((company.clone(), ip.is_ipv4())).or_insert(*ip);
            }
        }
        Share::Addresses(given, OF_POOL)
    }

    /// The address of those who name the same key, if the Service's ports are free there.
    fn beside_company(&self, service: &Service, is_ipv4: bool) -> Option<IpAddr> {
        let ip = *self.companies.get(&(company(service)?, is_ipv4))?;
        let is_free = self.stranger(service, ip).is_none() && conflict(&self.rivals(service), ip).is_none();
        is_free.then_some(ip)
    }

    /// `None`: the Service is not of that family.
    fn one_of_pool(&mut self, service: &Service, is_ipv4: bool) -> Option<Result<IpAddr, Why>> {
        let pool = self.view.pool;
        let any: IpAddr = if is_ipv4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        if !shared::has_family_of(service, any) {
            return None;
        }
        let asked = wishes(service).into_iter().find(|ip| ip.is_ipv4() == is_ipv4);
        Some(match asked {
            Some(ip) if !pool.contains(ip) => Err(Why::NotOfPool(ip)),
            // With other ports, others may have it as well.
            Some(ip) => {
                let conflict = self.stranger(service, ip).or_else(|| conflict(&self.rivals(service), ip));
                conflict.map_or(Ok(ip), Err)
            }
            None if pool.addresses(is_ipv4).next().is_none() => {
                Err(Why::NotInPool(if is_ipv4 { "IPv4" } else { "IPv6" }))
            }
            None => {
                // Whoever gave it: the pool may have been another load balancer's.
                let mut known = shared::all_published(service).into_iter().filter(|ip| ip.is_ipv4() == is_ipv4);
                let kept = known.find(|ip| pool.contains(*ip) && !self.used.contains(ip));
                let kept = kept.or_else(|| self.beside_company(service, is_ipv4));
                let Self { untried, used, reserved, .. } = self;
                let free = || {
                    let untried = &mut untried[usize::from(!is_ipv4)];
                    untried.find(|ip| !used.contains(ip) && !reserved.contains(ip))
                };
                kept.or_else(free).ok_or(Why::PoolIsUsedUp)
            }
        })
    }
}

/// Who of them has the address.
fn conflict(rivals: &[(Port, Holders)], ip: IpAddr) -> Option<Why> {
    let ((protocol, port), owner) = rivals.iter().find_map(|(port, list)| Some((port, list.get(&ip)?)))?;
    Some(Why::Taken(ip.to_string(), *port, protocol.clone(), Owner::Service((**owner).clone())))
}

/// The external addresses of the nodes, or where none has one, the internal ones; of a family, if the Service is of it.
fn free_on(
    nodes: &[Candidate],
    service: &Service,
    rivals: &[(Port, Holders)],
    is_ipv4: bool,
    why: &mut Option<Why>,
) -> BTreeSet<IpAddr> {
    let is_wanted = |ip: &IpAddr| ip.is_ipv4() == is_ipv4 && shared::has_family_of(service, *ip);
    let is_outside = nodes.iter().any(|node| node.external.iter().any(is_wanted));
    let mut free = BTreeSet::new();
    for node in nodes {
        let addresses = if is_outside { &node.external } else { &node.internal };
        for ip in addresses.iter().copied().filter(is_wanted) {
            match node.conflict.clone().or_else(|| conflict(rivals, ip)) {
                None => {
                    free.insert(ip);
                }
                Some(conflict) => *why = why.take().or(Some(conflict)),
            }
        }
    }
    // Elsewhere such a wish is passed over, and so it is here where no node has the address.
    let wishes = wishes(service);
    if wishes.iter().any(|ip| free.contains(ip)) {
        free.retain(|ip| wishes.contains(ip));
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

/// Between namespaces MetalLB's rules count: both name the same key, and both take connections at every node, or lead to the same
/// pods.
fn may_share(one: &Service, other: &Service) -> bool {
    let has_key = key_of(one).is_some_and(|wanted| key_of(other) == Some(wanted));
    has_key && (!(shared::is_local(one) || shared::is_local(other)) || selector(one) == selector(other))
}

/// The key, and the pods of those that are served only where these are: who has the same goes to the same address, as with MetalLB.
type Company = (String, Option<BTreeMap<String, String>>);

fn company(service: &Service) -> Option<Company> {
    let pods = selector(service).filter(|_| shared::is_local(service));
    Some((key_of(service)?.clone(), pods.cloned()))
}

/// Services of the pool that nobody reaches, though they have an address.
fn apart<'a>(view: &View<'a>) -> Vec<(&'a Arc<Service>, Why)> {
    if !view.services.iter().any(|service| shared::is_ours(service) && shared::is_local(service)) {
        return Vec::new();
    }
    let doors = Doors::new(view.services, view.nodes, &Homes::new(view.services, view.slices));
    doors.apart.into_iter().map(|(service, ip)| (service, Why::Apart(ip))).collect()
}

/// What owners of Services are to know that have an address: nobody reaches them there, or they have asked for another one.
pub(super) fn remarks<'a>(view: &View<'a>, shares: &[(&'a Arc<Service>, Share)]) -> Vec<(&'a Arc<Service>, Why)> {
    let mut all = apart(view);
    let told: HashSet<_> = all.iter().map(|(service, _)| Arc::as_ptr(service)).collect();
    let others = shares.iter().filter(|(service, _)| !told.contains(&Arc::as_ptr(service)));
    all.extend(others.filter_map(|(service, share)| {
        let Share::Addresses(given, _) = share else { return None };
        Some((*service, Why::Unheard(unheard(service, given)?, !view.pool.is_empty())))
    }));
    all
}

fn ports(service: &Service) -> impl Iterator<Item = Port> {
    shared::ports(service).map(|(protocol, port)| (protocol.to_owned(), port))
}

fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

/// A node's external and internal addresses.
fn addresses(node: &Node) -> (Vec<IpAddr>, Vec<IpAddr>) {
    let of = |kind: &str| {
        let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        all.filter(|address| address.type_ == kind).filter_map(|address| address.address.parse().ok()).collect()
    };
    (of("ExternalIP"), of("InternalIP"))
}

fn taken(node: &Node) -> BTreeSet<Port> {
    let text = node.metadata.annotations.as_ref().and_then(|all| all.get(shared::TAKEN));
    let ports = text.into_iter().flat_map(|text| text.split_whitespace());
    ports
        .filter_map(|one| one.split_once('/'))
        .filter_map(|(port, of)| Some((of.to_owned(), port.parse().ok()?)))
        .collect()
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
