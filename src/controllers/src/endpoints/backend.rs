//! Computes a pod's endpoint for a Service: address, ports and conditions. No I/O.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ObjectReference, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::pods::CachedPod;

use crate::pods;

/// An address family, in the words of the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Family {
    V4,
    V6,
}

impl Family {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }

    fn from_address(address: &str) -> Option<Self> {
        Some(if address.parse::<IpAddr>().ok()?.is_ipv4() { Self::V4 } else { Self::V6 })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Port {
    pub(super) name: String,
    pub(super) protocol: String,
    pub(super) port: i32,
    pub(super) app_protocol: Option<String>,
}

/// A Service's sorted ports on a pod. Shared between pods, because there may be thousands of both.
#[derive(Clone, Debug)]
pub(super) struct Ports(Arc<[Port]>);

impl From<Vec<Port>> for Ports {
    fn from(mut ports: Vec<Port>) -> Self {
        ports.sort();
        Self(ports.into())
    }
}

impl Deref for Ports {
    type Target = [Port];

    fn deref(&self) -> &[Port] {
        &self.0
    }
}

impl Ord for Ports {
    fn cmp(&self, other: &Self) -> Ordering {
        if Arc::ptr_eq(&self.0, &other.0) { Ordering::Equal } else { self.0.cmp(&other.0) }
    }
}

impl PartialOrd for Ports {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Ports {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Ports {}

/// One pod behind a service.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Backend {
    pub(super) address: String,
    pub(super) ports: Ports,
    pub(super) serving: bool,
    pub(super) terminating: bool,
    pub(super) ready: bool,
    pub(super) hostname: Option<String>,
    pub(super) node: Option<String>,
    pub(super) target: ObjectReference,
}

pub(super) fn is_headless(service: &Service) -> bool {
    service.spec.as_ref().and_then(|s| s.cluster_ip.as_deref()) == Some("None")
}

/// The families a service has addresses of.
pub(super) fn families(service: &Service) -> Vec<Family> {
    let spec = service.spec.as_ref();
    let listed: Vec<Family> = spec
        .and_then(|s| s.ip_families.as_ref())
        .into_iter()
        .flatten()
        .filter_map(|family| [Family::V4, Family::V6].into_iter().find(|f| f.as_str() == family))
        .collect();
    if !listed.is_empty() {
        return listed;
    }
    let by_address = spec.and_then(|s| s.cluster_ip.as_deref()).and_then(Family::from_address);
    vec![by_address.unwrap_or(Family::V4)]
}

pub(super) fn publishes_not_ready(service: &Service) -> bool {
    service.spec.as_ref().and_then(|s| s.publish_not_ready_addresses).unwrap_or(false)
}

/// The backend that `pod` is in `family`; `None` if it has ended or has no address yet.
pub(super) fn backend(targets: &mut PortResolver<'_>, pod: &CachedPod, family: Family) -> Option<Backend> {
    if pods::is_terminal(pod) {
        return None;
    }
    let address = pods::addresses(pod).into_iter().find(|address| Family::from_address(address) == Some(family))?;
    let (service, ports) = (targets.service, targets.resolve(pod));
    let (serving, terminating) = (pods::is_ready(pod), pods::is_terminating(pod));
    Some(Backend {
        address: address.to_owned(),
        ports,
        serving,
        terminating,
        ready: publishes_not_ready(service) || (serving && !terminating),
        hostname: hostname(service, pod),
        node: pods::node_name(pod).map(str::to_owned),
        target: ObjectReference {
            kind: Some("Pod".to_owned()),
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            ..ObjectReference::default()
        },
    })
}

fn hostname(service: &Service, pod: &CachedPod) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let ours = spec.subdomain.is_some() && spec.subdomain == service.metadata.name;
    spec.hostname.clone().filter(|name| ours && !name.is_empty())
}

fn protocol(port: &ServicePort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

/// The named `targetPort`, if any.
fn target_port_name(port: &ServicePort) -> Option<&str> {
    match port.target_port.as_ref()? {
        IntOrString::Int(_) => None,
        IntOrString::String(name) => Some(name.as_str()).filter(|name| !name.is_empty()),
    }
}

/// The numeric `targetPort`, which defaults to the Service port.
fn target_port_number(port: &ServicePort) -> i32 {
    match port.target_port {
        Some(IntOrString::Int(number)) if number != 0 => number,
        _ => port.port,
    }
}

/// Resolves a Service's target ports for each pod, with caching.
pub(super) struct PortResolver<'a> {
    service: &'a Service,
    /// Name and protocol of the named target ports.
    named: Vec<(&'a str, &'a str)>,
    /// Results, keyed by the resolved port numbers.
    cache: HashMap<Vec<Option<i32>>, Ports>,
}

impl<'a> PortResolver<'a> {
    pub(super) fn new(service: &'a Service) -> Self {
        let listed = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let named = listed.filter_map(|port| Some((target_port_name(port)?, protocol(port)))).collect();
        Self { service, named, cache: HashMap::new() }
    }

    fn resolve(&mut self, pod: &CachedPod) -> Ports {
        let numbers = if self.named.is_empty() { HashMap::new() } else { names(pod) };
        let numbers: Vec<Option<i32>> = self.named.iter().map(|name| numbers.get(name).copied()).collect();
        if let Some(known) = self.cache.get(&numbers) {
            return known.clone();
        }
        let mut said = numbers.iter();
        let listed = self.service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let on_pod = listed.filter_map(|port| {
            // A named target that the pod lacks is left out.
            let target = if target_port_name(port).is_some() { *said.next()? } else { Some(target_port_number(port)) };
            Some(Port {
                name: port.name.clone().unwrap_or_default(),
                protocol: protocol(port).to_owned(),
                port: target?,
                app_protocol: port.app_protocol.clone(),
            })
        });
        let ports = Ports::from(on_pod.collect::<Vec<_>>());
        self.cache.insert(numbers, ports.clone());
        ports
    }
}

/// The numbers of a pod's ports by name and protocol; restartable init containers have ports too.
fn names(pod: &CachedPod) -> HashMap<(&str, &str), i32> {
    let Some(spec) = pod.spec.as_ref() else { return HashMap::new() };
    let sidecars = spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let mut numbers = HashMap::new();
    for port in spec.containers.iter().chain(sidecars).flat_map(|c| c.ports.iter().flatten()) {
        if let Some(name) = port.name.as_deref() {
            numbers.entry((name, port.protocol.as_deref().unwrap_or("TCP"))).or_insert(port.container_port);
        }
    }
    numbers
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{pod, service};
    use super::*;

    #[test]
    fn pods_share_ports_unless_named_port_differs() {
        let mut service = service();
        let ports = (1..=5_000).map(|n| json!({"name": format!("p-{n}"), "port": n, "protocol": "TCP"}));
        let named = json!({"name": "web", "port": 80, "targetPort": "http", "protocol": "TCP"});
        let all: Vec<_> = ports.chain([named]).collect();
        service.spec.as_mut().unwrap().ports = serde_json::from_value(json!(all)).unwrap();
        let mut targets = PortResolver::new(&service);
        let mut other = pod("c", "10.0.0.3", true);
        other.spec.as_mut().unwrap().containers[0].ports.as_mut().unwrap()[0].container_port = 9_999;
        let mut bare = pod("d", "10.0.0.4", true);
        bare.spec.as_mut().unwrap().containers[0].ports = None;
        let ports: Vec<_> = [pod("a", "10.0.0.1", true), pod("b", "10.0.0.2", true), other, bare]
            .iter()
            .map(|p| targets.resolve(p))
            .collect();
        assert!(Arc::ptr_eq(&ports[0].0, &ports[1].0), "the same list twice");
        let web = |ports: &Ports| ports.iter().find(|port| port.name == "web").map(|port| port.port);
        assert_eq!((web(&ports[1]), web(&ports[2]), web(&ports[3])), (Some(8_080), Some(9_999), None));
        assert_eq!((ports[0].len(), ports[3].len()), (5_001, 5_000));
    }
}
