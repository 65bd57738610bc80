//! Services of type LoadBalancer that rk itself serves: the names by which the control plane and the nodes agree on them, and
//! which nodes are for which. The control plane writes the addresses into a Service's status; a condition there, which only who
//! may write the status can make, says that they are rk's. The nodes lead on what comes, and answer for addresses of the pool.
//!
//! Used by `controllers` and `node`.

mod pool;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub use self::pool::AddressPool;
use crate::gateway::{CLOSED, GROUP, LEFT_OUT};
use crate::nodes::is_ready;

/// What a Service may call rk's load balancer by in `loadBalancerClass`; without a class it is meant, too.
pub const CLASS: &str = "rk.io/load-balancer";
/// Annotations by which people ask for an address; `spec.loadBalancerIP` is the old way.
pub const ADDRESS_WISHES: [&str; 2] = ["metallb.io/loadBalancerIPs", "metallb.universe.tf/loadBalancerIPs"];
/// The condition of a Service that has its addresses from rk; its reason is one of the two below.
pub const CONDITION: &str = "rk.io/LoadBalancer";
pub const OF_NODES: &str = "NodeAddresses";
pub const OF_POOL: &str = "PoolAddress";
/// Annotation by a node: ports that Services want on its own address, and that something else has there (`80/TCP 53/UDP`).
pub const TAKEN: &str = "rk.io/taken-ports";
/// Labels of k3s's load balancer. Where any node has the first, only those do that have it.
const ENABLED: &str = "svccontroller.k3s.cattle.io/enablelb";
/// Of Services and nodes: these are for each other.
const POOL: &str = "svccontroller.k3s.cattle.io/lbpool";
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Whether rk is to serve it, unless it is switched off.
pub fn is_ours(service: &Service) -> bool {
    let Some(spec) = &service.spec else { return false };
    spec.type_.as_deref() == Some("LoadBalancer")
        && spec.load_balancer_class.as_deref().is_none_or(|name| name == CLASS)
}

/// Whether it gives a Gateway an address: nodes lead to their own proxy what comes there. It is called by the Gateway's id.
pub fn is_entrance(service: &Service) -> bool {
    let owners = service.metadata.owner_references.as_deref().unwrap_or_default();
    let id = service.metadata.name.as_deref().and_then(|name| name.strip_prefix("gateway-"));
    let is_its = |uid: &String| id == Some(uid.as_str());
    owners.iter().any(|owner| owner.kind == "Gateway" && owner.api_version.starts_with(GROUP) && is_its(&owner.uid))
}

/// Whether a program has one of the Service's ports on a node, where the proxy was to listen.
fn is_shut(service: &Service, node: &Node) -> bool {
    let closed = node.metadata.annotations.as_ref().and_then(|all| all.get(CLOSED));
    let mut closed = closed.into_iter().flat_map(|text| text.split_whitespace()).filter_map(|port| port.parse().ok());
    closed.any(|closed: u16| ports(service).any(|(_, port)| port == closed))
}

/// By whose addresses rk serves it: [`OF_NODES`] or [`OF_POOL`].
pub fn served_by(service: &Service) -> Option<&str> {
    let conditions = service.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|one| one.type_ == CONDITION && one.status == "True").map(|one| one.reason.as_str())
}

/// The addresses of both families that the status has.
pub fn all_published(service: &Service) -> Vec<IpAddr> {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let ingress = balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default();
    ingress.iter().filter_map(|one| one.ip.as_deref()?.parse().ok()).collect()
}

/// Whether it is reached by addresses of that family, IPv4 or IPv6.
pub fn has_family_of(service: &Service, ip: IpAddr) -> bool {
    let families = service.spec.as_ref().and_then(|spec| spec.ip_families.as_deref()).unwrap_or_default();
    let name = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
    // One that says nothing is of the first family.
    if families.is_empty() { ip.is_ipv4() } else { families.iter().any(|family| family == name) }
}

/// Its ports with their protocols.
pub fn ports(service: &Service) -> impl Iterator<Item = (&str, u16)> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.filter_map(|port| Some((port.protocol.as_deref().unwrap_or("TCP"), u16::try_from(port.port).ok()?)))
}

/// Whether clients' addresses are to be kept, and so only nodes with endpoints serve it.
pub fn is_local(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.external_traffic_policy.as_deref() == Some("Local"))
}

fn key(meta: &ObjectMeta) -> (&str, &str) {
    (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
}

/// On which nodes the ready endpoints of Services are that keep their clients' addresses.
#[derive(Debug, Default)]
pub struct Homes<'a>(HashMap<(&'a str, &'a str), BTreeSet<&'a str>>);

impl<'a> Homes<'a> {
    pub fn new(services: &'a [Arc<Service>], slices: &'a [Arc<EndpointSlice>]) -> Self {
        let local = services.iter().filter(|service| is_ours(service) && is_local(service));
        let mut homes: HashMap<_, BTreeSet<&str>> = local.map(|one| (key(&one.metadata), BTreeSet::new())).collect();
        if homes.is_empty() {
            return Self::default();
        }
        for slice in slices {
            let Some(name) = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_NAME)) else {
                continue;
            };
            let Some(nodes) = homes.get_mut(&(key(&slice.metadata).0, name.as_str())) else { continue };
            let ready = slice.endpoints.iter().flatten().filter(|endpoint| {
                endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
            });
            nodes.extend(ready.filter_map(|endpoint| endpoint.node_name.as_deref()));
        }
        Self(homes)
    }

    fn has(&self, service: &Service, node: &Node) -> bool {
        self.0.get(&key(&service.metadata)).is_none_or(|nodes| nodes.contains(key(&node.metadata).1))
    }
}

fn label<'m>(meta: &'m ObjectMeta, name: &str) -> Option<&'m str> {
    meta.labels.as_ref()?.get(name).map(String::as_str)
}

/// The nodes that serve a Service to the outside. Where none is ready, all are as good as before.
pub fn nodes_of<'n>(service: &Service, nodes: &'n [Arc<Node>], homes: &Homes<'_>) -> Vec<&'n Node> {
    let is_enabled = |node: &Node| label(&node.metadata, ENABLED) == Some("true");
    let some_are = nodes.iter().any(|node| is_enabled(node));
    let pool = label(&service.metadata, POOL).filter(|pool| !pool.is_empty());
    let mut fit: Vec<&Node> = nodes.iter().map(|node| &**node).collect();
    fit.retain(|node| {
        let meta = &node.metadata;
        meta.deletion_timestamp.is_none()
            && label(meta, EXCLUDED).is_none()
            && (!some_are || is_enabled(node))
            && (pool.is_none() || label(meta, POOL) == pool)
            && homes.has(service, node)
    });
    if fit.iter().any(|node| is_ready(node)) {
        fit.retain(|node| is_ready(node));
    }
    if is_entrance(service) {
        fit.retain(|node| label(&node.metadata, LEFT_OUT.0) != Some(LEFT_OUT.1));
        if fit.iter().any(|node| !is_shut(service, node)) {
            fit.retain(|node| !is_shut(service, node));
        }
    }
    fit
}

/// Who may answer for the addresses of the pool.
#[derive(Debug, Default)]
pub struct Doors<'a> {
    /// The nodes for each address. Services that share one go together, as far as any node serves them all.
    pub nodes: BTreeMap<IpAddr, Vec<&'a Node>>,
    /// Services that no such node serves: all pods are elsewhere, and clients' addresses are to be kept.
    pub apart: Vec<(&'a Arc<Service>, IpAddr)>,
}

impl<'a> Doors<'a> {
    pub fn new(services: &'a [Arc<Service>], nodes: &'a [Arc<Node>], homes: &Homes<'_>) -> Self {
        let mut doors = Self::default();
        for service in services.iter().filter(|service| served_by(service) == Some(OF_POOL)) {
            let able = nodes_of(service, nodes, homes);
            for ip in all_published(service) {
                let fit = doors.nodes.entry(ip).or_default();
                if fit.is_empty() {
                    // Who had the address before has no pod that is ready, and does not keep others from theirs.
                    fit.clone_from(&able);
                    continue;
                }
                let is_able = |node: &&Node| able.iter().any(|other| std::ptr::eq(*node, *other));
                let both: Vec<&Node> = fit.iter().copied().filter(is_able).collect();
                if !both.is_empty() {
                    *fit = both;
                } else if !able.is_empty() {
                    doors.apart.push((service, ip));
                }
            }
        }
        doors
    }
}

/// The names of nodes in the order in which they are to answer for an address: the same wherever it is worked out, another one
/// for the next address, and hardly changed by a node that comes or goes.
pub fn ranked<'n>(nodes: &[&'n Node], ip: impl Into<IpAddr>) -> Vec<&'n str> {
    let ip = ip.into();
    let mut names: Vec<&str> = nodes.iter().map(|node| key(&node.metadata).1).collect();
    names.sort_by_cached_key(|name| (weight(name, ip), *name));
    names
}

/// FNV-1a, whose last bytes are then spread over all bits.
fn weight(name: &str, ip: IpAddr) -> u64 {
    let octets = match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let bytes = name.bytes().chain(octets);
    let sum = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |sum, byte| (sum ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    let spread = (sum ^ (sum >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    spread ^ (spread >> 33)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use std::net::Ipv4Addr;

    fn node(name: &str, labels: Value, ready: &str) -> Arc<Node> {
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        Arc::new(
            serde_json::from_value(json!({"metadata": {"name": name, "labels": labels}, "status": status})).unwrap(),
        )
    }

    fn service(labels: Value, spec: Value) -> Arc<Service> {
        let meta = json!({"namespace": "n", "name": "web", "labels": labels});
        Arc::new(serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap())
    }

    fn names(service: &Arc<Service>, nodes: &[Arc<Node>], slices: &[Arc<EndpointSlice>]) -> Vec<String> {
        let services = [service.clone()];
        let found = nodes_of(service, nodes, &Homes::new(&services, slices));
        found.into_iter().filter_map(|node| node.metadata.name.clone()).collect()
    }

    #[test]
    fn labels_say_which_nodes_serve_and_unready_ones_do_while_no_other_is_there() {
        let plain = service(json!({}), json!({"type": "LoadBalancer"}));
        let nodes =
            [node("a", json!({}), "True"), node("b", json!({}), "False"), node("c", json!({EXCLUDED: ""}), "True")];
        assert_eq!(names(&plain, &nodes, &[]), ["a"]);
        assert_eq!(names(&plain, &nodes[1..], &[]), ["b"]);
        let labelled = [
            node("a", json!({}), "True"),
            node("b", json!({ENABLED: "true", POOL: "east"}), "True"),
            node("c", json!({ENABLED: "true"}), "True"),
        ];
        assert_eq!(names(&plain, &labelled, &[]), ["b", "c"]);
        let east = service(json!({POOL: "east"}), json!({"type": "LoadBalancer"}));
        assert_eq!(names(&east, &labelled, &[]), ["b"]);
    }

    #[test]
    fn who_keeps_clients_addresses_is_served_where_its_endpoints_are_ready() {
        let local = service(json!({}), json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"}));
        let nodes = [node("a", json!({}), "True"), node("b", json!({}), "True")];
        let slice = json!({"metadata": {"namespace": "n", "name": "web-1", "labels": {SERVICE_NAME: "web"}},
            "addressType": "IPv4", "endpoints": [
                {"addresses": ["10.42.0.2"], "nodeName": "a", "conditions": {"ready": false}},
                {"addresses": ["10.42.1.2"], "nodeName": "b", "conditions": {"ready": true}}]});
        let slices = [Arc::new(serde_json::from_value::<EndpointSlice>(slice).unwrap())];
        assert_eq!(names(&local, &nodes, &slices), ["b"]);
        assert_eq!(names(&local, &nodes, &[]), [""; 0]);
    }

    #[test]
    fn gateways_are_reached_at_nodes_whose_proxy_has_their_ports() {
        let owner =
            json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway", "name": "main", "uid": "1-2"});
        let service = |name: &str| -> Arc<Service> {
            let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
            let meta = json!({"namespace": "n", "name": name, "ownerReferences": [owner]});
            Arc::new(serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap())
        };
        let mut taken = Node::clone(&node("b", json!({}), "True"));
        taken.metadata.annotations = Some([(CLOSED.to_owned(), "8080 80".to_owned())].into());
        let nodes = [node("a", json!({}), "True"), Arc::new(taken), node("c", json!({LEFT_OUT.0: LEFT_OUT.1}), "True")];
        assert_eq!(names(&service("gateway-1-2"), &nodes, &[]), ["a"]);
        assert_eq!(names(&service("gateway-1-2"), &nodes[1..], &[]), ["b"], "its other ports may answer there");
        assert_eq!(names(&service("web"), &nodes, &[]), ["a", "b", "c"], "another controller's");
    }

    #[test]
    fn classes_of_others_are_left_alone() {
        let of =
            |class: Value| is_ours(&service(json!({}), json!({"type": "LoadBalancer", "loadBalancerClass": class})));
        assert!(of(Value::Null) && of(json!(CLASS)) && !of(json!("metallb.io/metallb")));
        assert!(!is_ours(&service(json!({}), json!({"type": "NodePort"}))));
    }

    #[test]
    fn addresses_are_spread_over_the_nodes_and_stay_when_another_goes() {
        let all: Vec<Arc<Node>> = ["a", "b", "c"].into_iter().map(|name| node(name, json!({}), "True")).collect();
        let nodes: Vec<&Node> = all.iter().map(|node| &**node).collect();
        let mut first = BTreeSet::new();
        for last in 1..=50 {
            let ip = Ipv4Addr::new(192, 0, 2, last);
            let order = ranked(&nodes, ip);
            first.insert(order[0]);
            let left: Vec<&Node> = nodes.iter().copied().filter(|node| key(&node.metadata).1 != order[2]).collect();
            assert_eq!(ranked(&left, ip), order[..2]);
        }
        assert_eq!(first.len(), 3);
    }
}
