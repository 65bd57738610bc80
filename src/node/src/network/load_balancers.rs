//! The node's part in LoadBalancer Services, apart from forwarding traffic (`services`). The node announces the pool
//! addresses that it is elected for, and lists the ports that are already in use on its own address in a Node
//! annotation.
//!
//! Every node computes the election from the same objects. A node that has not reached a server for a whole lease
//! duration may have a stale result: it keeps announcing, but yields to any other node that announces the address.

mod election;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::informer::Index;
use client::{Api, Change, ObjectKey};
use dataplane::{Config, DataPlane, Socket, SocketId};
use k8s_openapi::api::core::v1::{Node as NodeObject, Service};
use kube::api::{Patch, PatchParams};
use net::{AnnouncerRole, Net, Protocol};
use objects::load_balancers::{REASON_POOL_ADDRESS, TAKEN_PORTS_ANNOTATION, is_local, is_ours, served_by};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

use self::election::Election;
use crate::context::{Context, deref_to_base};
use crate::network::ingress::Ingresses;
use crate::network::node_changes::NodeView;
use crate::network::peer_liveness::PeerLiveness;
use crate::network::service_changes::{ServiceChanges, ServiceInformers, ServiceSource as _};
use crate::network::services::endpoints;
use crate::network::{node_changes, sleep};

/// Host processes open and close ports without notification. They are polled only while a Service uses the node's own
/// address.
const PORT_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The Ingress proxy closes a port shortly after it has accepted its new configuration.
const PROXY_CLOSE_DELAY: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const ANNOUNCE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// A reachable API server responds within this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// After a boot, the node's endpoints include pods that have not started again yet. So the node takes no address from
/// another node for this time, which is as long as its peers wait before they send traffic to it.
const BOOT_HOLD_TIME: Duration = Duration::from_secs(2);

/// The LoadBalancer Services that rk implements, under the empty value.
const OURS: Index<Service> =
    Index { name: "node/load-balancers", values: |service| is_ours(service).then(String::new).into_iter().collect() };

/// The handles that LoadBalancer Services need.
pub(crate) struct LoadBalancerContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) data_plane: Arc<DataPlane>,
    pub(crate) ingresses: Arc<Ingresses>,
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
    let (own, sources) = (context.config.name.as_str(), ServiceInformers::new(&context.informers));
    let (mut changes, mut nodes, mut lease_freshness) =
        (sources.subscribe(), NodeView::new(&context.node), context.lease_fresh.subscribe());
    tokio::join!(sources.synced(), context.node.synced(), context.ingresses.rules_applied());
    let was_announcing = !context.data_plane.announcer.adopted_sockets().is_empty();
    let hold_until = Instant::now() + if was_announcing { Duration::ZERO } else { BOOT_HOLD_TIME };
    let (mut announced, mut dead_peers) = (Announced::default(), context.peer_liveness.subscribe());
    let (mut proxy, mut previous_proxy_ports) = (context.ingresses.subscribe_redirects(), BTreeSet::new());
    loop {
        let dead = dead_peers.borrow_and_update().clone();
        let is_holding = Instant::now() < hold_until;
        let may_preempt = *lease_freshness.borrow_and_update() && !is_holding;
        changes.take();
        nodes.drain(own);
        let services = sources.services.by_index(&OURS, "");
        let election = Election { own, may_preempt, dead: &dead, previous: announced.roles.as_ref() };
        let desired = if services.is_empty() {
            BTreeMap::new()
        } else {
            election.roles(&services, &sources.slices_of_all(&services), &nodes.list())
        };
        let retry = announced.update(&context.data_plane, desired).await.err().map(|error| {
            tracing::warn!(%error, "cannot announce load balancer IPs; retrying");
            ANNOUNCE_RETRY_DELAY
        });
        let proxy_ports = proxy.borrow_and_update().shared_ports.clone();
        let recheck = (!previous_proxy_ports.is_subset(&proxy_ports)).then_some(PROXY_CLOSE_DELAY);
        let next_check = publish_ports_in_use(context, &services, &proxy_ports).await;
        let delay = [next_check, retry, recheck].into_iter().flatten().min();
        previous_proxy_ports = proxy_ports;
        let is_relevant = |change: &Change<NodeObject>| {
            node_changes::affects_network(change, own) || node_changes::affects_readiness(change)
        };
        let is_alive = tokio::select! {
            is_alive = services_changed(&mut changes, &sources, !services.is_empty()) => is_alive,
            is_alive = nodes.next(is_relevant) => is_alive,
            changed = lease_freshness.changed() => changed.is_ok(),
            changed = dead_peers.changed() => changed.is_ok(),
            changed = proxy.changed() => changed.is_ok(),
            () = sleep(delay) => true,
            () = tokio::time::sleep_until(hold_until), if is_holding => true,
        };
        if !is_alive {
            return;
        }
    }
}

/// Waits for a change that can affect the election or the ports in use. Endpoints only matter with
/// `externalTrafficPolicy: Local`. Returns false if the informers have stopped.
async fn services_changed(changes: &mut ServiceChanges, sources: &ServiceInformers, has_load_balancers: bool) -> bool {
    while changes.next().await {
        let changed = changes.take();
        let is_relevant = |key: &ObjectKey| {
            sources.service(key).is_some_and(|service| is_ours(&service) && (changed.has_service || is_local(&service)))
        };
        // Any Service may take a node port that a load balancer needs.
        if (changed.has_service && has_load_balancers) || changed.keys.iter().any(is_relevant) {
            return true;
        }
    }
    false
}

/// The configuration of the announcer process.
#[derive(Default)]
struct Announced {
    roles: Option<BTreeMap<IpAddr, AnnouncerRole>>,
    sockets: Vec<Socket>,
}

impl Announced {
    async fn update(&mut self, data_plane: &DataPlane, roles: BTreeMap<IpAddr, AnnouncerRole>) -> std::io::Result<()> {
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

/// Publishes the Service ports that are already in use on this node's address. Returns the delay until the next check.
///
/// The Ingress proxy's ports are published before any Service requests them. Otherwise a new Service would get them
/// for a moment, and a newly installed ingress controller would seem ready to take over the routes.
async fn publish_ports_in_use(
    context: &LoadBalancerContext,
    services: &[Arc<Service>],
    proxy_ports: &BTreeSet<u16>,
) -> Option<Duration> {
    let wanted: Vec<_> = services
        .iter()
        .filter(|service| served_by(service) != Some(REASON_POOL_ADDRESS))
        .flat_map(|one| ports(one))
        .collect();
    let node = context.own_node()?;
    let mut taken = context.net.taken_ports(&wanted).await;
    taken.extend(proxy_ports.iter().map(|port| (Protocol::Tcp, *port)));
    let kubelet = (Protocol::Tcp, context.config.kubelet_port);
    taken.extend(wanted.iter().any(|(_, protocol, port)| (*protocol, *port) == kubelet).then_some(kubelet));
    let names: Vec<String> =
        taken.iter().map(|(protocol, port)| format!("{port}/{}", protocol_name(*protocol))).collect();
    let text = Some(names.join(" ")).filter(|text| !text.is_empty());
    let delay = (!wanted.is_empty()).then_some(PORT_CHECK_INTERVAL);
    if node.metadata.annotations.as_ref().and_then(|all| all.get(TAKEN_PORTS_ANNOTATION)) == text.as_ref() {
        return delay;
    }
    let patch = json!({"metadata": {"annotations": {TAKEN_PORTS_ANNOTATION: text}}});
    let nodes: Api<NodeObject> = Api::all(context.client.clone());
    let (parameters, patch) = (PatchParams::default(), Patch::Merge(&patch));
    // The election result changes when no server is reachable, so this request must not block the loop.
    match tokio::time::timeout(REQUEST_TIMEOUT, nodes.patch(&context.config.name, &parameters, &patch)).await {
        Ok(Ok(_)) => delay,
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

    #[test]
    fn ports_are_named_as_in_the_service_table() {
        let service = json!({"metadata": {"namespace": "n", "name": "web"}, "spec": {"ports": [
            {"port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]}});
        let ports = ports(&serde_json::from_value(service).unwrap());
        assert_eq!(ports, [("n/web".to_owned(), Protocol::Tcp, 80), ("n/web:dns".to_owned(), Protocol::Udp, 53)]);
    }
}
