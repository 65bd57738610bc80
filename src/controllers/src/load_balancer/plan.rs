//! Assigns addresses to LoadBalancer Services. No I/O.
//!
//! The addresses and ports in the status of Services are reserved first, so that no edit takes them from another
//! Service. Older Services get the free ones. Each address and port has one owner, and the other Services get an event
//! that names it. A pool address belongs to one namespace unless all its Services opt in to sharing. A dual-stack
//! Service gets an address of each available family. What a node reports affects only its own addresses.

mod node_addresses;
mod pool_addresses;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use client::ObjectKey;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use objects::load_balancers::{self as shared, AnnouncerCandidates, EndpointNodes, REASON_NODE_ADDRESSES};

use super::AddressPool;
use super::problem::{AssignmentProblem, PortOwner};
use super::requested_ips::{AddressOwner, ignored_request, requested_addresses};
use super::reserved_ports::refused_ports;
use super::sharing::SharingGroup;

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
    /// The addresses, their source (the nodes or the pool), and the owners of requested node addresses.
    Addresses(Vec<IpAddr>, &'static str, Vec<AddressOwner>),
    Unassigned(AssignmentProblem),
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
    /// The name of the node that reports each address. Ready nodes come first, and then older nodes.
    node_addresses: BTreeMap<IpAddr, &'a str>,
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
            let requested_ips = requested_addresses(service);
            FAMILIES
                .map(|is_ipv4| requested_ips.iter().copied().find(|ip| ip.is_ipv4() == is_ipv4))
                .into_iter()
                .flatten()
        });
        let node_addresses = node_address_owners(view.nodes);
        let reserved = requested.chain(node_addresses.keys().copied()).collect();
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

/// Services that have a pool address but are unreachable there.
fn unreachable_services<'a>(view: &ClusterSnapshot<'a>) -> Vec<(&'a Arc<Service>, AssignmentProblem)> {
    if !view.services.iter().any(|service| shared::is_ours(service) && shared::is_local(service)) {
        return Vec::new();
    }
    let announcers =
        AnnouncerCandidates::new(view.services, view.nodes, &EndpointNodes::new(view.services, view.slices));
    announcers.apart.into_iter().map(|(service, ip)| (service, AssignmentProblem::NoCommonNode(ip))).collect()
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

/// The name of the node that owns each node address.
fn node_address_owners(nodes: &[Arc<Node>]) -> BTreeMap<IpAddr, &str> {
    // A host that was reinstalled under another name leaves a NotReady Node with the same address.
    let rank = |node, ip| (!objects::nodes::is_ready(node), objects::nodes::claims::address_rank(node, ip));
    let mut owners: BTreeMap<IpAddr, &Node> = BTreeMap::new();
    for node in nodes {
        for ip in [reported(node, "ExternalIP"), reported(node, "InternalIP")].concat() {
            if owners.get(&ip).is_none_or(|owner| rank(node, ip) < rank(owner, ip)) {
                owners.insert(ip, node);
            }
        }
    }
    owners.into_iter().map(|(ip, node)| (ip, name(node))).collect()
}

/// A node's IP addresses of one type.
fn reported(node: &Node, kind: &str) -> Vec<IpAddr> {
    let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    all.filter(|address| address.type_ == kind).filter_map(|address| address.address.parse().ok()).collect()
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
    pub(super) use objects::load_balancers::{ALLOWED_PORTS_ANNOTATION, REASON_POOL_ADDRESS};
    pub(super) use serde_json::{Value, json};

    pub(super) use super::*;

    pub(super) fn service(name: &str, port: u16, extra: Value) -> Arc<Service> {
        let annotations = json!({ALLOWED_PORTS_ANNOTATION: "22,80,443,6443"});
        let mut object = json!({"metadata": {"namespace": "n", "name": name, "annotations": annotations},
        "spec": {"type": "LoadBalancer", "ports": [{"port": port, "protocol": "TCP"}]}});
        merge(&mut object, extra);
        Arc::new(serde_json::from_value(object).unwrap())
    }

    pub(super) fn merge(into: &mut Value, from: Value) {
        match (into, from) {
            (Value::Object(into), Value::Object(from)) => {
                from.into_iter().for_each(|(name, value)| merge(into.entry(name).or_insert(Value::Null), value));
            }
            (into, from) => *into = from,
        }
    }

    /// The status of a Service that has been served before.
    pub(super) fn served(ip: &str, reason: &str) -> Value {
        let condition = json!({"type": shared::CONDITION, "status": "True", "reason": reason, "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z"});
        json!({"status": {"loadBalancer": {"ingress": [{"ip": ip, "ipMode": "VIP"}]}, "conditions": [condition]}})
    }

    pub(super) fn node(name: &str, internal: &str, extra: Value) -> Arc<Node> {
        let mut object = json!({"metadata": {"name": name}, "status": {
        "addresses": [{"type": "InternalIP", "address": internal}, {"type": "Hostname", "address": name}],
        "conditions": [{"type": "Ready", "status": "True"}]}});
        merge(&mut object, extra);
        Arc::new(serde_json::from_value(object).unwrap())
    }

    pub(super) fn two_nodes() -> Vec<Arc<Node>> {
        vec![node("a", "192.0.2.1", json!({})), node("b", "192.0.2.2", json!({}))]
    }

    /// What each Service gets, by name: its addresses, or the reason.
    pub(super) fn assignments(services: &[Arc<Service>], nodes: &[Arc<Node>], pool: &str) -> BTreeMap<String, String> {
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
        let requesting = |name: &str, port: u16, address: &str| {
            service(name, port, json!({"metadata": {"annotations": {"metallb.io/loadBalancerIPs": address}}}))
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
            requesting("node", 80, "192.0.2.2"),
            requesting("own", 81, " 192.0.2.9"),
            requesting("odd", 82, "pool-a"),
            service("none", 83, json!({})),
        ];
        let found = told(&services, "");
        assert_eq!(found.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["odd", "own"]);
        assert!(found.iter().all(|(_, why)| why.contains("--load-balancer-pool on all servers")), "{found:?}");
        let own = [requesting("own", 81, "192.0.2.9")];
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

    #[test]
    fn ready_node_gets_a_requested_address_unless_an_owner_is_recorded() {
        let created = |name: &str, day: u8, ready: &str| {
            let metadata = json!({"creationTimestamp": format!("2026-01-0{day}T00:00:00Z")});
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            node(name, "192.0.2.2", json!({"metadata": metadata, "status": status}))
        };
        let owner = |extra: &Value, old_is_ready: &str| {
            let (services, pool) = ([service("web", 80, extra.clone())], AddressPool::default());
            let nodes = [created("new", 2, "True"), created("old", 1, old_is_ready)];
            let view = ClusterSnapshot { services: &services, slices: &[], nodes: &nodes, pool: &pool, pod_cidrs: &[] };
            let (_, assignment) = plan(&view).remove(0);
            let Assignment::Addresses(_, _, owners) = assignment else { panic!("no address") };
            owners[0].node.clone().unwrap()
        };
        let mut request = json!({"spec": {"loadBalancerIP": "192.0.2.2"}});
        assert_eq!(owner(&request, "Unknown"), "new");
        assert_eq!(owner(&request, "True"), "old");
        merge(&mut request, served("192.0.2.2", REASON_NODE_ADDRESSES));
        request["status"]["conditions"][0]["message"] = json!("the requested address 192.0.2.2 belongs to node old");
        assert_eq!(owner(&request, "Unknown"), "old");
    }
}
