//! The node ports that the proxy listens on. They are open while there is something to serve, unless something else
//! already uses them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use client::{Api, EventType};
use ingress::table_delta::UdpPorts;
use k8s_openapi::api::core::v1::{Node as NodeObject, Pod, Service};
use kube::api::{Patch, PatchParams};
use objects::gateway::CLOSED_PORTS_ANNOTATION;
use objects::pods::is_terminal;
use proxy::{Proxy, ProxyListener};
use serde_json::json;
use tokio::sync::watch;

use super::DesiredListeners;
use crate::network::dual_stack::wildcard_address;
use crate::network::ingress::IngressContext;

/// The interval for retrying a busy port, since there is no notification when it becomes free.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// The timeout for patching the Node.
const PATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens and closes TCP ports to match `desired`.
pub(super) async fn sync_tcp_ports(context: &IngressContext, mut desired: watch::Receiver<DesiredListeners>) {
    let mut ports: BTreeMap<u16, Port> = BTreeMap::new();
    loop {
        let DesiredListeners { listeners, mut addresses, .. } = desired.borrow_and_update().clone();
        let (stay, go) = ports.into_iter().partition(|(port, one)| listeners.get(port) == Some(&one.secure));
        ports = stay;
        close(go).await;
        for (port, secure) in listeners {
            let one = ports.entry(port).or_insert(Port { port, secure, listener: None, holder: None });
            one.ensure_open(context).await;
        }
        // Do not redirect traffic to a port that another program holds.
        let is_open = |port: &u16| ports.get(port).is_some_and(|one| one.listener.is_some());
        addresses.values_mut().for_each(|desired| desired.retain(is_open));
        context.ingresses.update_redirects(|led| led.addresses = addresses);
        let closed = ports.values().filter(|one| one.listener.is_none()).map(|one| one.port.to_string());
        let closed = closed.collect::<Vec<_>>().join(" ");
        let is_told = publish_closed_ports(context, &closed).await;
        tokio::select! {
            changed = desired.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_INTERVAL), if !closed.is_empty() || !is_told => {}
        }
    }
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

/// Opens and closes UDP ports to match `desired`.
pub(super) async fn sync_udp_ports(context: &IngressContext, mut desired: watch::Receiver<DesiredListeners>) {
    let (mut ip, mut second) = (context.ip.subscribe(), context.dual_stack.subscribe());
    let mut ports: BTreeMap<UdpBinding, Option<ProxyListener>> = BTreeMap::new();
    loop {
        ip.mark_unchanged();
        second.mark_unchanged();
        let numbers = desired.borrow_and_update().datagrams.clone();
        let places = if numbers.is_empty() { BTreeSet::new() } else { udp_bindings(&context.ips(), &numbers) };
        let (stay, go): (BTreeMap<_, _>, BTreeMap<_, _>) =
            ports.into_iter().partition(|(place, _)| places.contains(place));
        ports = stay;
        for door in go.into_values().flatten() {
            door.close().await;
        }
        for place in places {
            let is_new = !ports.contains_key(&place);
            let door = ports.entry(place).or_default();
            if door.is_none() {
                *door = open_udp(context, place, is_new).await;
            }
        }
        let led = ports.iter().filter_map(|((_, led), door)| Some(((*led)?, door.as_ref()?.address().port())));
        let led = led.collect();
        context.ingresses.update_redirects(|all| all.datagrams = led);
        let is_whole = ports.values().all(Option::is_some);
        tokio::select! {
            changed = desired.changed() => if changed.is_err() { return },
            Ok(()) = ip.changed() => {}
            Ok(()) = second.changed() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if !is_whole => {}
        }
    }
}

/// Opens a UDP socket. If the port is busy, emits one event that names its holder.
async fn open_udp(context: &IngressContext, (place, led): UdpBinding, is_new: bool) -> Option<ProxyListener> {
    let (port, pods) = (led.unwrap_or(place).port(), context.pods.list());
    let mut own = pods.iter().filter(|pod| led.is_none() && context.is_bound_here(pod));
    let pod = own.find(|pod| has_host_port(pod, port, "UDP"));
    let holder = match (pod, super::proxy(context)) {
        (Some(pod), _) => format!("pod {}/{}", text(&pod.metadata.namespace), text(&pod.metadata.name)),
        (None, None) => "no process (the Ingress proxy is not running)".to_owned(),
        (None, Some(proxy)) => match proxy.open_datagrams(place, led).await {
            Ok(door) => return Some(door),
            Err(error) => format!("another program ({error})"),
        },
    };
    if is_new {
        report_port_in_use(context, port, &holder);
    }
    None
}

/// Waits until the ports are closed, because one may be reopened at once with another protocol.
async fn close(ports: BTreeMap<u16, Port>) {
    for door in ports.into_values().filter_map(|one| one.listener) {
        door.close().await;
    }
}

/// Publishes the unavailable ports in a Node annotation. Returns whether the annotation is up to date.
async fn publish_closed_ports(context: &IngressContext, closed: &str) -> bool {
    context.node.synced().await;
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

struct Port {
    port: u16,
    secure: bool,
    listener: Option<ProxyListener>,
    /// The holder of the port that was last reported in an event.
    holder: Option<String>,
}

impl Port {
    /// Opens the port if it is not open.
    async fn ensure_open(&mut self, context: &IngressContext) {
        if self.listener.is_some() {
            return;
        }
        let port = self.port;
        match open_tcp(context, port, self.secure).await {
            Ok(door) => {
                tracing::info!(port, "listening for Ingress and Gateway traffic");
                (self.listener, self.holder) = (Some(door), None);
            }
            Err(holder) if self.holder.as_ref() != Some(&holder) => {
                report_port_in_use(context, port, &holder);
                self.holder = Some(holder);
            }
            Err(_) => {}
        }
    }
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
async fn open_tcp(context: &IngressContext, port: u16, secure: bool) -> Result<ProxyListener, String> {
    let pods = context.pods.list();
    let pod = pods.iter().filter(|pod| context.is_bound_here(pod)).find(|pod| has_host_port(pod, port, "TCP"));
    if let Some(pod) = pod {
        return Err(format!("pod {}/{}", text(&pod.metadata.namespace), text(&pod.metadata.name)));
    }
    let (ips, services) = (context.ips(), context.services.list());
    if let Some(service) = services.iter().find(|service| is_published(service, &ips, port)) {
        return Err(format!("Service {}/{}", text(&service.metadata.namespace), text(&service.metadata.name)));
    }
    let proxy = super::proxy(context).ok_or_else(|| "no process (the Ingress proxy is not running)".to_owned())?;
    let all = wildcard_address(&context.net);
    let mut opened = open(proxy, SocketAddr::new(all, port), secure).await;
    if opened.is_err() && all.is_ipv6() {
        // Another program may hold the port on IPv6 only.
        opened = open(proxy, SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port), secure).await;
    }
    opened.map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => (context.config.port_owner)(port).unwrap_or_else(|| "another program".to_owned()),
        _ => format!("the system ({error})"),
    })
}

async fn open(proxy: &Proxy, address: SocketAddr, secure: bool) -> io::Result<ProxyListener> {
    match is_shared(address.port()) {
        true => proxy.open(address, secure).await,
        false => proxy.open_dedicated(address, secure).await,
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
