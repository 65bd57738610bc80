//! Shared definitions for rk's built-in load balancer: labels, annotations, and which nodes serve which Service. The
//! control plane writes the addresses to the Service status and marks them as rk's with a condition, which only status
//! writers can set. Nodes forward the traffic and announce pool addresses.
//!
//! Used by `apiserver`, `controllers` and `node`.

mod pool;

pub use crate::compat::in_load_balancers::*;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub use self::pool::AddressPool;
use crate::endpoints;
use crate::gateway::{CLOSED_PORTS_ANNOTATION, GROUP, INGRESS_DISABLED_LABEL};
use crate::nodes::is_ready;

/// rk's `loadBalancerClass`. rk also serves Services without a class.
pub const CLASS: &str = "rk.io/load-balancer";
/// Annotations that request addresses. `spec.loadBalancerIP` is the deprecated alternative.
pub const REQUESTED_IP_ANNOTATIONS: [&str; 2] = ["metallb.io/loadBalancerIPs", "metallb.universe.tf/loadBalancerIPs"];
/// The condition of a Service whose addresses rk assigns. Its reason is one of the two constants below.
pub const CONDITION: &str = "rk.io/LoadBalancer";
pub const REASON_NODE_ADDRESSES: &str = "NodeAddresses";
pub const REASON_POOL_ADDRESS: &str = "PoolAddress";
/// Node annotation: Service ports that another process has bound on the node's address (`80/TCP 53/UDP`).
pub const TAKEN_PORTS_ANNOTATION: &str = "rk.io/taken-ports";
/// The ports that a Service gets on the nodes' addresses only if an administrator allows it: SSH, HTTP, HTTPS and the
/// API server, in any protocol.
pub const RESERVED_PORTS: [u16; 4] = [22, 80, 443, 6443];
/// The Service annotation that lists the allowed reserved ports, such as `80,443`.
pub const ALLOWED_PORTS_ANNOTATION: &str = "rk.io/allowed-ports";
/// Services in this namespace may use all reserved ports.
pub const ADMIN_NAMESPACE: &str = "kube-system";
/// The namespace and name of the Service that stands for the Ingress proxy.
#[doc(hidden)]
pub const INGRESS_SERVICE: (&str, &str) = ("kube-system", "rk-ingress");
/// k3s ServiceLB label. If any node has it, only labelled nodes serve load balancers.
const ENABLED: &str = "svccontroller.k3s.cattle.io/enablelb";
/// Assigns Services to the nodes that have the same label value.
const POOL: &str = "svccontroller.k3s.cattle.io/lbpool";
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Whether the Service belongs to rk's load balancer, if that is enabled.
pub fn is_ours(service: &Service) -> bool {
    let Some(spec) = &service.spec else { return false };
    spec.type_.as_deref() == Some("LoadBalancer")
        && spec.load_balancer_class.as_deref().is_none_or(|name| name == CLASS)
}

/// Whether the Service provides a Gateway's address. Nodes forward its traffic to their own proxy. It is named after
/// the Gateway's ID.
pub fn is_gateway_service(service: &Service) -> bool {
    let owners = service.metadata.owner_references.as_deref().unwrap_or_default();
    let id = service.metadata.name.as_deref().and_then(|name| name.strip_prefix("gateway-"));
    let is_its = |uid: &String| id == Some(uid.as_str());
    owners.iter().any(|owner| owner.kind == "Gateway" && owner.api_version.starts_with(GROUP) && is_its(&owner.uid))
}

#[doc(hidden)]
pub fn is_ingress_service(service: &Service) -> bool {
    key(&service.metadata) == INGRESS_SERVICE
}

/// Whether another process on the node has bound a port that the proxy needs for this Service.
fn has_port_conflict(service: &Service, node: &Node) -> bool {
    let closed = node.metadata.annotations.as_ref().and_then(|all| all.get(CLOSED_PORTS_ANNOTATION));
    let mut closed = closed.into_iter().flat_map(|text| text.split_whitespace()).filter_map(|port| port.parse().ok());
    closed.any(|closed: u16| ports(service).any(|(_, port)| port == closed))
}

/// The source of the Service's addresses: [`REASON_NODE_ADDRESSES`] or [`REASON_POOL_ADDRESS`].
pub fn served_by(service: &Service) -> Option<&str> {
    let conditions = service.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|one| one.type_ == CONDITION && one.status == "True").map(|one| one.reason.as_str())
}

/// The IPv4 and IPv6 addresses in the Service's status.
pub fn all_published(service: &Service) -> Vec<IpAddr> {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let ingress = balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default();
    ingress.iter().filter_map(|one| one.ip.as_deref()?.parse().ok()).collect()
}

/// Whether the Service has the IP family of `ip`.
pub fn has_family_of(service: &Service, ip: IpAddr) -> bool {
    let families = service.spec.as_ref().and_then(|spec| spec.ip_families.as_deref()).unwrap_or_default();
    let name = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
    // A Service without IP families has the primary family.
    if families.is_empty() { ip.is_ipv4() } else { families.iter().any(|family| family == name) }
}

/// The Service's ports with their protocols.
pub fn ports(service: &Service) -> impl Iterator<Item = (&str, u16)> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.filter_map(|port| Some((port.protocol.as_deref().unwrap_or("TCP"), u16::try_from(port.port).ok()?)))
}

/// Whether client source IPs are preserved, so that only nodes with local endpoints serve the Service.
pub fn is_local(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.external_traffic_policy.as_deref() == Some("Local"))
}

fn key(meta: &ObjectMeta) -> (&str, &str) {
    (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
}

/// The nodes with ready endpoints, for each Service with `externalTrafficPolicy: Local`. If a Service has none, those
/// with terminating endpoints that still serve.
#[derive(Debug, Default)]
pub struct EndpointNodes<'a>(HashMap<(&'a str, &'a str), BTreeSet<&'a str>>);

impl<'a> EndpointNodes<'a> {
    pub fn new(services: &'a [Arc<Service>], slices: &'a [Arc<EndpointSlice>]) -> Self {
        let local = services.iter().filter(|service| is_ours(service) && is_local(service));
        let mut endpoint_nodes: HashMap<_, BTreeSet<&str>> =
            local.map(|one| (key(&one.metadata), BTreeSet::new())).collect();
        if endpoint_nodes.is_empty() {
            return Self::default();
        }
        for is_usable in [endpoints::is_ready, endpoints::is_serving_and_terminating] {
            let open: HashSet<_> =
                endpoint_nodes.iter().filter(|(_, all)| all.is_empty()).map(|(key, _)| *key).collect();
            for slice in slices {
                let service = label(&slice.metadata, SERVICE_NAME).map(|name| (key(&slice.metadata).0, name));
                let Some(nodes) = service.filter(|key| open.contains(key)).and_then(|key| endpoint_nodes.get_mut(&key))
                else {
                    continue;
                };
                let usable = slice.endpoints.iter().flatten().filter(|endpoint| is_usable(endpoint));
                nodes.extend(usable.filter_map(|endpoint| endpoint.node_name.as_deref()));
            }
        }
        Self(endpoint_nodes)
    }

    fn has(&self, service: &Service, node: &Node) -> bool {
        self.0.get(&key(&service.metadata)).is_none_or(|nodes| nodes.contains(key(&node.metadata).1))
    }
}

fn label<'m>(meta: &'m ObjectMeta, name: &str) -> Option<&'m str> {
    meta.labels.as_ref()?.get(name).map(String::as_str)
}

/// The nodes that serve a Service externally. If none is ready, readiness is ignored.
pub fn nodes_of<'n>(service: &Service, nodes: &'n [Arc<Node>], endpoint_nodes: &EndpointNodes<'_>) -> Vec<&'n Node> {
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
            && endpoint_nodes.has(service, node)
    });
    if fit.iter().any(|node| is_ready(node)) {
        fit.retain(|node| is_ready(node));
    }
    if is_gateway_service(service) || is_ingress_service(service) {
        fit.retain(|node| label(&node.metadata, INGRESS_DISABLED_LABEL.0) != Some(INGRESS_DISABLED_LABEL.1));
        if fit.iter().any(|node| !has_port_conflict(service, node)) {
            fit.retain(|node| !has_port_conflict(service, node));
        }
    }
    fit
}

/// The nodes that may announce each pool address.
#[derive(Debug, Default)]
pub struct AnnouncerCandidates<'a> {
    /// Nodes by address. Services that share an address use the nodes that serve all of them, if there are any.
    pub nodes: BTreeMap<IpAddr, Vec<&'a Node>>,
    /// Services with `externalTrafficPolicy: Local` that have no endpoint on any of those nodes.
    pub apart: Vec<(&'a Arc<Service>, IpAddr)>,
}

impl<'a> AnnouncerCandidates<'a> {
    pub fn new(services: &'a [Arc<Service>], nodes: &'a [Arc<Node>], endpoint_nodes: &EndpointNodes<'_>) -> Self {
        let mut announcers = Self::default();
        for service in services.iter().filter(|service| served_by(service) == Some(REASON_POOL_ADDRESS)) {
            let able = nodes_of(service, nodes, endpoint_nodes);
            for ip in all_published(service) {
                let fit = announcers.nodes.entry(ip).or_default();
                if fit.is_empty() {
                    // An earlier Service on this address has no ready pod and must not block the others.
                    fit.clone_from(&able);
                    continue;
                }
                let is_able = |node: &&Node| able.iter().any(|other| std::ptr::eq(*node, *other));
                let both: Vec<&Node> = fit.iter().copied().filter(is_able).collect();
                if !both.is_empty() {
                    *fit = both;
                } else if !able.is_empty() {
                    announcers.apart.push((service, ip));
                }
            }
        }
        announcers
    }
}

/// Orders nodes for announcing an address by rendezvous hashing: deterministic, different per address, and stable when
/// nodes join or leave.
pub fn ranked<'n>(nodes: &[&'n Node], ip: impl Into<IpAddr>) -> Vec<&'n str> {
    let ip = ip.into();
    let mut names: Vec<&str> = nodes.iter().map(|node| key(&node.metadata).1).collect();
    names.sort_by_cached_key(|name| (weight(name, ip), *name));
    names
}

/// FNV-1a, followed by a mixing step so that the last bytes affect all bits.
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
        let found = nodes_of(service, nodes, &EndpointNodes::new(&services, slices));
        found.into_iter().filter_map(|node| node.metadata.name.clone()).collect()
    }

    #[test]
    fn selects_nodes_by_label_and_falls_back_to_unready() {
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
    fn local_traffic_policy_uses_nodes_with_ready_endpoints() {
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
    fn gateways_use_nodes_without_port_conflicts() {
        let owner =
            json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway", "name": "main", "uid": "1-2"});
        let service = |name: &str| -> Arc<Service> {
            let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
            let meta = json!({"namespace": "n", "name": name, "ownerReferences": [owner]});
            Arc::new(serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap())
        };
        let mut taken = Node::clone(&node("b", json!({}), "True"));
        taken.metadata.annotations = Some([(CLOSED_PORTS_ANNOTATION.to_owned(), "8080 80".to_owned())].into());
        let nodes = [
            node("a", json!({}), "True"),
            Arc::new(taken),
            node("c", json!({INGRESS_DISABLED_LABEL.0: INGRESS_DISABLED_LABEL.1}), "True"),
        ];
        assert_eq!(names(&service("gateway-1-2"), &nodes, &[]), ["a"]);
        assert_eq!(names(&service("gateway-1-2"), &nodes[1..], &[]), ["b"], "its other ports may answer there");
        assert_eq!(names(&service("web"), &nodes, &[]), ["a", "b", "c"], "another controller's");
    }

    #[test]
    fn ignores_other_load_balancer_classes() {
        let of =
            |class: Value| is_ours(&service(json!({}), json!({"type": "LoadBalancer", "loadBalancerClass": class})));
        assert!(of(Value::Null) && of(json!(CLASS)) && !of(json!("metallb.io/metallb")));
        assert!(!is_ours(&service(json!({}), json!({"type": "NodePort"}))));
    }

    #[test]
    fn address_assignment_is_balanced_and_stable() {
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

    #[test]
    fn a_local_service_falls_back_to_terminating_endpoints_that_serve() {
        let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"});
        let services = [Arc::new(serde_json::from_value(json!({"metadata": {"name": "web"}, "spec": spec})).unwrap())];
        let nodes = |endpoints: &[(&str, bool, bool)]| {
            let endpoints = endpoints.iter().map(|(node, ready, serving)| {
                let conditions = json!({"ready": ready, "serving": serving, "terminating": !ready});
                json!({"addresses": [], "nodeName": node, "conditions": conditions})
            });
            let slice = json!({"metadata": {"labels": {SERVICE_NAME: "web"}}, "addressType": "IPv4",
                "endpoints": endpoints.collect::<Vec<_>>()});
            let slices = [Arc::new(serde_json::from_value(slice).unwrap())];
            EndpointNodes::new(&services, &slices).0[&("", "web")].iter().copied().collect::<String>()
        };
        assert_eq!(nodes(&[("a", false, true), ("b", true, true)]), "b");
        assert_eq!(nodes(&[("a", false, true), ("b", false, false)]), "a");
    }
}
