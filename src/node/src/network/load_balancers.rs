//! The node's part in LoadBalancer Services, apart from forwarding traffic (`services`). The node announces the pool
//! addresses that it is elected for, and lists the ports that are already in use on its own address in a Node
//! annotation.
//!
//! Every node computes the election from the same objects. A node that has not reached a server for a whole lease
//! duration may have a stale result: it keeps announcing, but yields to any other node that announces the address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::Api;
use dataplane::{Config, DataPlane, Socket, SocketId};
use k8s_openapi::api::core::v1::{Node as NodeObject, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Patch, PatchParams};
use net::{Net, Protocol, Role};
use objects::load_balancers::{
    AnnouncerCandidates, EndpointNodes, REASON_POOL_ADDRESS, TAKEN_PORTS_ANNOTATION, is_ours, ranked, served_by,
};
use serde_json::json;
use tokio::sync::watch;

use crate::context::{Context, deref_to_base};
use crate::network::peer_liveness::{DeadPeers, PeerLiveness};
use crate::network::services::{ServiceInformers, endpoints};
use crate::network::sleep;

/// Host processes open and close ports without notification. They are polled only while a Service uses the node's own
/// address.
const PORT_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const ANNOUNCE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// A reachable API server responds within this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The handles that LoadBalancer Services need.
pub(crate) struct LoadBalancerContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) data_plane: Arc<DataPlane>,
    /// Whether the node's Lease was renewed recently.
    pub(crate) lease_fresh: watch::Sender<bool>,
    pub(crate) peer_liveness: PeerLiveness,
}

deref_to_base!(LoadBalancerContext);

/// Starts the task, which runs until the node stops.
pub(crate) fn start(context: &Arc<LoadBalancerContext>) {
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    tasks.spawn(async move { stop.run_until_cancelled(run(&context)).await });
}

async fn run(context: &LoadBalancerContext) {
    let sources = ServiceInformers::new(&context.informers);
    let (mut changes, mut nodes, mut lease_freshness) =
        (sources.subscribe(), context.node.subscribe(), context.lease_fresh.subscribe());
    tokio::join!(sources.synced(), context.node.synced());
    let (mut announced, mut dead_peers) = (Announced::default(), context.peer_liveness.subscribe());
    loop {
        let dead = dead_peers.borrow_and_update().clone();
        let lease_fresh = *lease_freshness.borrow_and_update();
        let mut services = sources.services.list();
        services.retain(|service| is_ours(service));
        let own = context.config.name.as_str();
        let desired = roles(&services, &sources.slices.list(), &context.node.list(), own, lease_fresh, &dead);
        let retry = announced.update(&context.data_plane, desired).await.err().map(|error| {
            tracing::warn!(%error, "cannot announce load balancer IPs; retrying");
            ANNOUNCE_RETRY_DELAY
        });
        let pause = publish_ports_in_use(context, &services).await.into_iter().chain(retry).min();
        let is_alive = tokio::select! {
            is_alive = changes.next() => is_alive,
            change = nodes.next() => change.is_some(),
            changed = lease_freshness.changed() => changed.is_ok(),
            changed = dead_peers.changed() => changed.is_ok(),
            () = sleep(pause) => true,
        };
        if !is_alive {
            return;
        }
        while nodes.try_next().is_some() {}
    }
}

/// The configuration of the announcer process.
#[derive(Default)]
struct Announced {
    roles: Option<BTreeMap<IpAddr, Role>>,
    sockets: Vec<Socket>,
}

impl Announced {
    async fn update(&mut self, data_plane: &DataPlane, roles: BTreeMap<IpAddr, Role>) -> std::io::Result<()> {
        if self.roles.as_ref() == Some(&roles) {
            return Ok(());
        }
        if roles.is_empty() {
            self.sockets.clear();
        } else if self.sockets.is_empty() {
            self.sockets = vec![data_plane.announcer.open(SocketId::Arp)?, data_plane.announcer.open(SocketId::Ndp)?];
        }
        self.roles = Some(roles.clone());
        data_plane.announcer.apply(Config::Announcer(roles), self.sockets.clone()).await;
        Ok(())
    }
}

/// This node's role for each pool address.
fn roles(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    nodes: &[Arc<NodeObject>],
    own: &str,
    lease_fresh: bool,
    dead: &DeadPeers,
) -> BTreeMap<IpAddr, Role> {
    let placement = AnnouncerCandidates::new(services, nodes, &EndpointNodes::new(services, slices));
    let role = |ip: IpAddr, nodes: &[&NodeObject]| match dead.announcer_rank(&ranked(nodes, ip), own)? {
        0 if lease_fresh => Some(Role::First),
        0 | 1 => Some(Role::Deputy),
        _ => None,
    };
    placement.nodes.iter().filter_map(|(ip, nodes)| Some((*ip, role(*ip, nodes)?))).collect()
}

/// Publishes the Service ports that are already in use on this node's address. Returns the delay until the next check.
async fn publish_ports_in_use(context: &LoadBalancerContext, services: &[Arc<Service>]) -> Option<Duration> {
    let wanted: Vec<_> = services
        .iter()
        .filter(|service| served_by(service) != Some(REASON_POOL_ADDRESS))
        .flat_map(|one| ports(one))
        .collect();
    let node = context.own_node()?;
    let mut taken = context.net.taken_ports(&wanted).await;
    let kubelet = (Protocol::Tcp, context.config.kubelet_port);
    taken.extend(wanted.iter().any(|(_, protocol, port)| (*protocol, *port) == kubelet).then_some(kubelet));
    let names: Vec<String> =
        taken.iter().map(|(protocol, port)| format!("{port}/{}", protocol_name(*protocol))).collect();
    let text = Some(names.join(" ")).filter(|text| !text.is_empty());
    let pause = (!wanted.is_empty()).then_some(PORT_CHECK_INTERVAL);
    if node.metadata.annotations.as_ref().and_then(|all| all.get(TAKEN_PORTS_ANNOTATION)) == text.as_ref() {
        return pause;
    }
    let patch = json!({"metadata": {"annotations": {TAKEN_PORTS_ANNOTATION: text}}});
    let nodes: Api<NodeObject> = Api::all(context.client.clone());
    let (parameters, patch) = (PatchParams::default(), Patch::Merge(&patch));
    // The election result changes when no server is reachable, so this request must not block the loop.
    match tokio::time::timeout(REQUEST_TIMEOUT, nodes.patch(&context.config.name, &parameters, &patch)).await {
        Ok(Ok(_)) => pause,
        Err(_) => Some(RETRY_DELAY),
        Ok(Err(error)) => {
            tracing::debug!(%error, "cannot publish the ports that are in use on this node; retrying");
            Some(RETRY_DELAY)
        }
    }
}

/// The Service's ports, named as in the service table.
fn ports(service: &Service) -> Vec<(String, Protocol, u16)> {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let (namespace, service_name) = (text(&service.metadata.namespace), text(&service.metadata.name));
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let ports = ports.filter_map(|port| {
        let name = match port.name.as_deref().filter(|name| !name.is_empty()) {
            Some(name) => format!("{namespace}/{service_name}:{name}"),
            None => format!("{namespace}/{service_name}"),
        };
        Some((name, endpoints::protocol(port.protocol.as_deref())?, u16::try_from(port.port).ok()?))
    });
    ports.collect()
}

fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "TCP",
        Protocol::Udp => "UDP",
        Protocol::Sctp => "SCTP",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::load_balancers::CONDITION;
    use serde_json::Value;

    fn node(name: &str) -> Arc<NodeObject> {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name}, "status": status})).unwrap())
    }

    fn service(name: &str, ip: &str, reason: &str, policy: &str) -> Arc<Service> {
        let condition = json!({"type": CONDITION, "status": "True", "reason": reason, "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let object = json!({"metadata": {"namespace": "n", "name": name},
            "spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy, "ports": [{"port": 80}]},
            "status": {"loadBalancer": {"ingress": [{"ip": ip, "ipMode": "VIP"}]}, "conditions": [condition]}});
        Arc::new(serde_json::from_value(object).unwrap())
    }

    fn slice(service: &str, node: &str) -> Arc<EndpointSlice> {
        let endpoints: Value = json!([{"addresses": ["10.42.0.2"], "nodeName": node, "conditions": {"ready": true}}]);
        let meta = json!({"namespace": "n", "name": service, "labels": {"kubernetes.io/service-name": service}});
        let object = json!({"metadata": meta, "addressType": "IPv4", "endpoints": endpoints});
        Arc::new(serde_json::from_value(object).unwrap())
    }

    #[test]
    fn one_node_announces_an_address_and_one_stands_by() {
        let nodes = [node("a"), node("b"), node("c")];
        let services = [
            service("web", "192.0.2.10", REASON_POOL_ADDRESS, "Cluster"),
            service("own", "192.0.2.1", "NodeAddresses", "Cluster"),
        ];
        let of = |own: &str, lease_fresh: bool| roles(&services, &[], &nodes, own, lease_fresh, &DeadPeers::default());
        let ip = IpAddr::from([192, 0, 2, 10]);
        let all: Vec<Option<Role>> = ["a", "b", "c"].iter().map(|own| of(own, true).get(&ip).copied()).collect();
        let count = |role: Option<Role>| all.iter().filter(|one| **one == role).count();
        assert_eq!((count(Some(Role::First)), count(Some(Role::Deputy)), count(None)), (1, 1, 1));
        for own in ["a", "b", "c"] {
            assert!(!of(own, true).contains_key(&IpAddr::from([192, 0, 2, 1])), "nodes have their own addresses");
            assert_ne!(of(own, false).get(&ip), Some(&Role::First), "who hears nothing insists on nothing");
        }
    }

    #[test]
    fn local_traffic_policy_is_announced_by_a_node_with_endpoints() {
        let nodes = [node("a"), node("b"), node("c")];
        let ip = "192.0.2.10";
        let mut services = vec![service("web", ip, REASON_POOL_ADDRESS, "Local")];
        let slices = [slice("web", "b"), slice("tls", "b"), slice("tls", "c")];
        let first = |services: &[Arc<Service>], slices: &[Arc<EndpointSlice>]| {
            let is_first = |own: &&str| {
                roles(services, slices, &nodes, own, true, &DeadPeers::default())
                    .values()
                    .any(|role| *role == Role::First)
            };
            ["a", "b", "c"].into_iter().filter(is_first).collect::<Vec<_>>()
        };
        assert_eq!(first(&services, &slices), ["b"]);
        assert_eq!(first(&services, &[]), [""; 0]);
        services.push(service("tls", ip, REASON_POOL_ADDRESS, "Local"));
        assert_eq!(first(&services, &slices), ["b"], "the one that has both");
        assert_eq!(first(&services, &slices[2..]), ["c"], "who has no pods keeps nobody else from the address");
    }

    #[test]
    fn ports_are_named_as_in_the_service_table() {
        let service = json!({"metadata": {"namespace": "n", "name": "web"}, "spec": {"ports": [
            {"port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]}});
        let ports = ports(&serde_json::from_value(service).unwrap());
        assert_eq!(ports, [("n/web".to_owned(), Protocol::Tcp, 80), ("n/web:dns".to_owned(), Protocol::Udp, 53)]);
    }
}
