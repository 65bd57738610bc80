//! The node ports that the proxy listens on. They are open while there is something to serve, unless something else
//! already uses them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use client::{Api, EventType};
use dataplane::{ListenerMode, Socket, SocketId};
use ingress::table_entries::{Addresses, ListenPorts, UdpPorts};
use k8s_openapi::api::core::v1::{Node as NodeObject, Pod, Service};
use kube::api::{Patch, PatchParams};
use objects::gateway::CLOSED_PORTS_ANNOTATION;
use objects::pods::is_terminal;
use serde_json::json;
use tokio::sync::watch;

use super::{IngressContext, ProxyRedirects, RETRY_INTERVAL};
use crate::network::sleep;

/// The timeout for patching the Node.
const PATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The proxy's sockets. A port that could not be opened has the description of its holder instead.
#[derive(Default)]
pub(super) struct ProxyPorts {
    tcp: BTreeMap<u16, Result<Vec<Socket>, String>>,
    udp: BTreeMap<UdpBinding, Result<Socket, String>>,
    tls: ListenPorts,
}

impl ProxyPorts {
    /// Opens and closes ports to match the arguments. Emits an event when a port has a new holder.
    pub(super) fn update(&mut self, context: &IngressContext, tcp: &ListenPorts, udp: &UdpPorts) {
        self.tls.clone_from(tcp);
        self.tcp = reopen(std::mem::take(&mut self.tcp), tcp.keys().copied(), |port, previous_holder| {
            let opened = open_tcp(context, port);
            match &opened {
                Ok(_) => tracing::info!(port, "listening for Ingress and Gateway traffic"),
                Err(holder) if Some(holder) != previous_holder => report_port_in_use(context, port, holder),
                Err(_) => {}
            }
            opened
        });
        let bindings = udp_bindings(&context.ips(), udp);
        self.udp = reopen(std::mem::take(&mut self.udp), bindings.into_iter(), |binding, previous_holder| {
            open_udp(context, binding).inspect_err(|holder| {
                if Some(holder) != previous_holder {
                    report_port_in_use(context, binding.1.unwrap_or(binding.0).port(), holder);
                }
            })
        });
    }

    pub(super) fn sockets(&self) -> Vec<Socket> {
        self.tcp.values().flatten().flatten().chain(self.udp.values().flatten()).cloned().collect()
    }

    pub(super) fn modes(&self) -> BTreeMap<u16, ListenerMode> {
        self.tls.iter().map(|(port, tls)| (*port, ListenerMode { tls: *tls, dedicated: !is_shared(*port) })).collect()
    }

    /// No traffic is redirected to a port that another program holds.
    pub(super) fn redirects(&self, mut addresses: Addresses) -> ProxyRedirects {
        let is_open = |port: &u16| self.tcp.get(port).is_some_and(Result::is_ok);
        addresses.values_mut().for_each(|ports| ports.retain(is_open));
        let datagrams = self.udp.iter().filter_map(|((_, destination), socket)| {
            Some(((*destination)?, socket.as_ref().ok()?.local_address()?.port()))
        });
        let shared_ports = self.tcp.keys().copied().filter(|port| is_shared(*port) && is_open(port)).collect();
        ProxyRedirects { addresses, datagrams: datagrams.collect(), shared_ports }
    }

    /// In the format of the Node annotation.
    pub(super) fn closed_tcp_ports(&self) -> String {
        let closed = self.tcp.iter().filter(|(_, sockets)| sockets.is_err());
        closed.map(|(port, _)| port.to_string()).collect::<Vec<_>>().join(" ")
    }

    pub(super) fn are_all_open(&self) -> bool {
        self.tcp.values().all(Result::is_ok) && self.udp.values().all(Result::is_ok)
    }
}

/// Keeps the desired ports that are open, and calls `open` for the others with their previous holder.
fn reopen<K: Copy + Ord, T>(
    mut previous: BTreeMap<K, Result<T, String>>,
    desired: impl Iterator<Item = K>,
    open: impl Fn(K, Option<&String>) -> Result<T, String>,
) -> BTreeMap<K, Result<T, String>> {
    let state = |key| match previous.remove(&key) {
        Some(Ok(sockets)) => (key, Ok(sockets)),
        other => (key, open(key, other.and_then(Result::err).as_ref())),
    };
    desired.map(state).collect()
}

/// A UDP socket's address, and the Gateway address redirected to it, if any. A Gateway address uses an ephemeral port.
type UdpBinding = (SocketAddr, Option<SocketAddr>);

/// One socket per node address, so that replies come from the address that the client used.
fn udp_bindings(ips: &[IpAddr], desired: &UdpPorts) -> BTreeSet<UdpBinding> {
    let at = |own: &IpAddr, (led, port): &(Option<IpAddr>, u16)| match led {
        None => Some((SocketAddr::new(*own, *port), None)),
        Some(ip) => {
            (ip.is_ipv4() == own.is_ipv4()).then(|| (SocketAddr::new(*own, 0), Some(SocketAddr::new(*ip, *port))))
        }
    };
    ips.iter().flat_map(|own| desired.iter().filter_map(move |one| at(own, one))).collect()
}

/// Opens a UDP socket, or returns what holds its port.
fn open_udp(context: &IngressContext, (address, destination): UdpBinding) -> Result<Socket, String> {
    if destination.is_none() {
        check_host_ports(context, address.port(), "UDP")?;
    }
    let opened = context.data_plane.proxy.open(SocketId::Udp { address, destination });
    opened.map_err(|error| format!("another program ({error})"))
}

/// Publishes the unavailable ports in a Node annotation. It has its own task, because no server may be reachable.
pub(super) async fn publish_closed_ports(context: &IngressContext, mut ports: watch::Receiver<Option<String>>) {
    loop {
        let closed = ports.borrow_and_update().clone();
        let is_published = match closed {
            Some(closed) => patch_node(context, &closed).await,
            None => true,
        };
        tokio::select! {
            changed = ports.changed() => if changed.is_err() { return },
            () = sleep((!is_published).then_some(RETRY_INTERVAL)) => {}
        }
    }
}

/// Returns whether the annotation is up to date.
async fn patch_node(context: &IngressContext, closed: &str) -> bool {
    let Some(node) = context.own_node() else { return closed.is_empty() };
    let known = node.metadata.annotations.as_ref().and_then(|all| all.get(CLOSED_PORTS_ANNOTATION)).map(String::as_str);
    if known.unwrap_or_default() == closed {
        return true;
    }
    let text = Some(closed).filter(|text| !text.is_empty());
    let patch = Patch::Merge(json!({"metadata": {"annotations": {CLOSED_PORTS_ANNOTATION: text}}}));
    let (nodes, parameters): (Api<NodeObject>, _) = (Api::all(context.client.clone()), PatchParams::default());
    let written = tokio::time::timeout(PATCH_TIMEOUT, nodes.patch(&context.config.name, &parameters, &patch)).await;
    matches!(written, Ok(Ok(_)))
}

fn report_port_in_use(context: &IngressContext, port: u16, holder: &str) {
    let what = if is_shared(port) { "Ingresses" } else { "Gateways" };
    let message = format!("{what} are not served on port {port} of this node: the port is held by {holder}");
    tracing::warn!("{message}");
    context.node_event(EventType::Warning, "IngressPortTaken", message);
}

/// Whether all Ingresses and Gateways share the port.
fn is_shared(port: u16) -> bool {
    matches!(port, 80 | 443)
}

/// Opens a TCP port, or returns what holds it.
fn open_tcp(context: &IngressContext, port: u16) -> Result<Vec<Socket>, String> {
    check_host_ports(context, port, "TCP")?;
    let (ips, services) = (context.ips(), context.services.list());
    if let Some(service) = services.iter().find(|service| is_published(service, &ips, port)) {
        return Err(format!("Service {}/{}", text(&service.metadata.namespace), text(&service.metadata.name)));
    }
    let open = |ip: IpAddr| context.data_plane.proxy.open(SocketId::Tcp(SocketAddr::new(ip, port)));
    let ipv4 = open(Ipv4Addr::UNSPECIFIED.into()).map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => (context.config.port_owner)(port).unwrap_or_else(|| "another program".to_owned()),
        _ => format!("the system ({error})"),
    })?;
    let config = context.net.config();
    // Another program may hold the port on IPv6 only.
    let ipv6 = (config.ipv6_alone || config.second.is_some()).then(|| open(Ipv6Addr::UNSPECIFIED.into()));
    Ok(std::iter::once(ipv4).chain(ipv6.and_then(Result::ok)).collect())
}

/// Fails with the name of a pod on this node that uses the port as a hostPort.
fn check_host_ports(context: &IngressContext, port: u16, protocol: &str) -> Result<(), String> {
    let pods = context.pods.list();
    match pods.iter().find(|pod| context.is_bound_here(pod) && has_host_port(pod, port, protocol)) {
        Some(pod) => Err(format!("pod {}/{}", text(&pod.metadata.namespace), text(&pod.metadata.name))),
        None => Ok(()),
    }
}

fn text(name: &Option<String>) -> &str {
    name.as_deref().unwrap_or_default()
}

/// Whether the pod uses the port as a hostPort.
fn has_host_port(pod: &Pod, port: u16, protocol: &str) -> bool {
    let spec = pod.spec.iter().filter(|_| !is_terminal(pod));
    let sidecars = spec.clone().flat_map(|spec| spec.init_containers.iter().flatten());
    let sidecars = sidecars.filter(|one| one.restart_policy.as_deref() == Some("Always"));
    let containers = spec.flat_map(|spec| &spec.containers).chain(sidecars);
    let mut ports = containers.flat_map(|one| one.ports.iter().flatten());
    ports.any(|one| one.host_port == Some(i32::from(port)) && one.protocol.as_deref().unwrap_or("TCP") == protocol)
}

/// Whether a load balancer publishes the Service on this port at one of the node's addresses.
fn is_published(service: &Service, own: &[IpAddr], port: u16) -> bool {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let mut places = status.iter().flat_map(|status| status.ingress.iter().flatten());
    let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.any(|one| one.port == i32::from(port) && one.protocol.as_deref().unwrap_or("TCP") == "TCP")
        && places.any(|place| place.ip.as_deref().and_then(|ip| ip.parse().ok()).is_some_and(|ip| own.contains(&ip)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_ports_used_by_pods_and_services() {
        let pod = |phase: &str, protocol: &str| -> Pod {
            let ports = json!([{"containerPort": 8080, "hostPort": 80, "protocol": protocol}]);
            let spec = json!({"containers": [{"name": "c", "ports": ports}]});
            serde_json::from_value(json!({"spec": spec, "status": {"phase": phase}})).unwrap()
        };
        assert!(has_host_port(&pod("Running", "TCP"), 80, "TCP"));
        assert!(
            !has_host_port(&pod("Running", "TCP"), 443, "TCP") && !has_host_port(&pod("Running", "UDP"), 80, "TCP")
        );
        assert!(!has_host_port(&pod("Failed", "TCP"), 80, "TCP") && has_host_port(&pod("Running", "UDP"), 80, "UDP"));
        let mut sidecar = pod("Running", "TCP");
        let spec = sidecar.spec.as_mut().unwrap();
        let mut one = spec.containers.remove(0);
        one.restart_policy = Some("Always".to_owned());
        spec.init_containers = Some(vec![one]);
        assert!(has_host_port(&sidecar, 80, "TCP"));
        let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
        let service = json!({"spec": {"ports": [{"port": 443}]}, "status": status});
        let service: Service = serde_json::from_value(service).unwrap();
        let node: [IpAddr; 2] = ["2001:db8::1", "192.0.2.1"].map(|ip| ip.parse().unwrap());
        assert!(is_published(&service, &node, 443) && !is_published(&service, &node, 80));
        assert!(!is_published(&service, &[[192, 0, 2, 2].into()], 443));
    }
}
