//! The Service proxy, rk's counterpart of kube-proxy. [`table`] translates Services and EndpointSlices into entries of
//! the service table, and the `net` crate gets the entries of the Services that have changed. A dual-stack cluster has
//! two tables.
//!
//! The loop is level-triggered: events only name the Services to read from the informers. If an input of all Services
//! changes, such as the node's zone, all of them count as changed.

pub mod endpoints;
mod health_check_node_port;
mod kube_proxy_compat;
pub(crate) mod kubelet_port;
mod own_addresses;
mod programming_latency;
pub mod table;
mod translation;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::backoff::Backoff;
use client::{Change, EventType, ObjectKey, Subscription, format_error};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node as NodeObject;
use net::{Net, NetError, Protocol, ServiceTable, ServiceUpdates};
use objects::endpoints::SlicesByService;

use self::health_check_node_port::HealthCheckServers;
pub(crate) use self::kube_proxy_compat::ProxyStatus;
use self::programming_latency::LatencyTracker;
use self::table::{NodeTopology, SkippedServices};
use self::translation::{CommonInputs, GATEWAY_ENTRIES, KUBELET_ENTRY, Translation};
pub use crate::compat::services::*;
use crate::context::{Context, deref_to_base};
use crate::network::dns::replacement;
use crate::network::ingress::{Ingresses, ProxyRedirects};
use crate::network::ip_family::Family;
use crate::network::node_changes::{NodeView, affects_network};
use crate::network::peer_liveness::{DeadPeers, PeerLiveness};
use crate::network::service_changes::{ServiceInformers, ServiceSource as _};
use crate::network::{dual_stack, proxy_service, sleep};

const TOO_LARGE_MESSAGE: &str = "some or all ports of this Service are not served: the Services of this namespace exceed the limit on \
     ports times endpoints";
/// The maximum number of omitted Services that are reported. The rest appear once these are fixed.
const MAX_REPORTED_SERVICES: usize = 20;
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The handles that the Service proxy needs.
pub(crate) struct ServiceContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) ingresses: Arc<Ingresses>,
    pub(crate) proxy_status: Arc<ProxyStatus>,
    pub(crate) peer_liveness: PeerLiveness,
}

deref_to_base!(ServiceContext);

/// Keeps the service table up to date until the node stops.
pub(crate) fn spawn(context: &Arc<ServiceContext>) {
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    let work = async move {
        // If rk's Service proxy is disabled, these ports belong to kube-proxy or its replacement.
        if context.net.config().services {
            tokio::join!(run(&context), kube_proxy_compat::run(&context));
        } else {
            run(&context).await;
        }
    };
    tasks.spawn(async move { stop.run_until_cancelled(work).await });
}

/// This node's inputs of the tables. Computing them does not read other Nodes.
#[derive(PartialEq, Eq)]
struct NodeInputs {
    zone: Option<String>,
    own_addresses: Vec<IpAddr>,
    ipv4: FamilyInputs<Ipv4Addr>,
    /// `None` in an IPv4-only cluster.
    ipv6: Option<FamilyInputs<Ipv6Addr>>,
}

/// The inputs for one IP family.
#[derive(PartialEq, Eq)]
struct FamilyInputs<A: Family> {
    gateway: Option<A>,
    /// The node's own address, which may change.
    node_ip: Option<A>,
    cluster_cidr: A::Net,
    nat_addresses: kubelet_port::NatAddresses<A>,
    /// The address, protocol and port of each Gateway listener, and the port of the node's proxy that serves it.
    gateway_listeners: Vec<(A, Protocol, u16, u16)>,
    /// The ports on which the node's proxy serves Ingresses.
    proxy_ports: BTreeSet<u16>,
}

impl NodeInputs {
    fn current(context: &ServiceContext) -> NodeInputs {
        let (config, node) = (context.net.config(), context.own_node());
        let (own, gateway) = (Ipv4Addr::from_ip(context.net.node_ip()), context.net.gateway());
        let led = context.ingresses.subscribe_redirects().borrow().clone();
        let ipv6 = config.second.as_ref().map(|ipv6| {
            let here = *context.dual_stack.borrow();
            FamilyInputs::new(node.as_deref(), ipv6.cluster_cidr, here.ip, here.gateway()).with_gateway_listeners(&led)
        });
        NodeInputs {
            zone: node.as_deref().and_then(zone_of),
            own_addresses: own_addresses::of(node.as_deref(), &context.ips()),
            ipv4: FamilyInputs::new(node.as_deref(), config.cluster_cidr, own, gateway).with_gateway_listeners(&led),
            ipv6,
        }
    }
}

impl<A: Family> FamilyInputs<A> {
    fn new(node: Option<&NodeObject>, cluster_cidr: A::Net, node_ip: Option<A>, gateway: Option<A>) -> Self {
        let nat_addresses = node.map(kubelet_port::NatAddresses::from_node).unwrap_or_default();
        Self {
            gateway,
            node_ip,
            cluster_cidr,
            nat_addresses,
            gateway_listeners: Vec::new(),
            proxy_ports: BTreeSet::new(),
        }
    }

    fn with_gateway_listeners(self, led: &ProxyRedirects) -> Self {
        let all = led.addresses.iter().filter_map(|(ip, ports)| Some((A::from_ip(*ip)?, ports)));
        let connections = all.flat_map(|(ip, ports)| ports.iter().map(move |port| (ip, Protocol::Tcp, *port, *port)));
        let datagrams = led.datagrams.iter();
        let datagrams = datagrams.filter_map(|(at, own)| Some((A::from_ip(at.ip())?, Protocol::Udp, at.port(), *own)));
        Self {
            gateway_listeners: connections.chain(datagrams).collect(),
            proxy_ports: led.shared_ports.clone(),
            ..self
        }
    }

    /// Adds this node's addresses and its proxy to the entries of a Service.
    fn adjust(&self, table: &mut ServiceTable<A>) {
        self.nat_addresses.add_internal_ips(table);
        if let Some(proxy) = self.gateway.or(self.node_ip) {
            proxy_service::add_endpoints(table, proxy, &self.proxy_ports);
        }
    }

    /// The node's own entries. `port` is the kubelet port, or 0.
    fn node_entries(&self, nodes: &[Arc<NodeObject>], port: u16) -> ServiceUpdates<A> {
        let Some(own) = self.node_ip else {
            return BTreeMap::from([(KUBELET_ENTRY, Vec::new()), (GATEWAY_ENTRIES, Vec::new())]);
        };
        let kubelet = self.gateway.filter(|_| port != 0).map(|gateway| {
            kubelet_port::kubelet_entry(
                own,
                gateway,
                port,
                kubelet_port::cluster_cidrs(nodes, self.cluster_cidr, Some(own)),
            )
        });
        let gateways = self.gateway_listeners.iter().map(|one| kubelet_port::gateway_entry(own, *one)).collect();
        BTreeMap::from([(KUBELET_ENTRY, kubelet.into_iter().collect()), (GATEWAY_ENTRIES, gateways)])
    }
}

fn common_inputs(context: &ServiceContext, sources: &ServiceInformers, node: &NodeInputs) -> CommonInputs {
    let config = &context.config;
    let own_dns = replacement::find(&sources.in_namespace(replacement::NAMESPACE));
    let own_dns = own_dns.filter(|(address, _)| config.cluster_dns.contains(address));
    let dns_address = own_dns.as_ref().map(|(address, _)| *address);
    let built_in = config.cluster_dns.iter().copied().filter(|address| dns_address != Some(*address));
    let api_slices = sources.slices_of(&ObjectKey::new("default", "kubernetes"));
    CommonInputs {
        topology: NodeTopology { node: config.name.clone(), zone: node.zone.clone() },
        skip: SkippedServices { dns: built_in.collect() },
        api_servers: SlicesByService::new(&api_slices).api(),
        own_addresses: node.own_addresses.clone(),
        dns_replacement: own_dns.map(|(address, service)| (address, ObjectKey::of(&*service))),
        dns_fallback: config.dns_elsewhere,
        is_proxy_disabled: !context.net.config().services,
    }
}

/// The updates of the IPv4 table and, in a cluster with IPv6, of the IPv6 table.
type TableUpdates = (ServiceUpdates, Option<ServiceUpdates<Ipv6Addr>>);

/// What has been translated so far.
struct Tables {
    inputs: Option<(NodeInputs, CommonInputs)>,
    dead: DeadPeers,
    ipv4: Translation,
    ipv6: Translation,
    health_checks: HealthCheckServers,
    /// The omitted Services that have been reported.
    reported: BTreeSet<ObjectKey>,
}

impl Tables {
    fn new(context: &ServiceContext) -> Self {
        let health_checks = HealthCheckServers::new(Arc::clone(&context.proxy_status));
        let (ipv4, ipv6) = (Translation::default(), Translation::default());
        Self { inputs: None, dead: DeadPeers::default(), ipv4, ipv6, health_checks, reported: BTreeSet::new() }
    }

    fn update(
        &mut self,
        context: &ServiceContext,
        sources: &ServiceInformers,
        mut changed: BTreeSet<ObjectKey>,
        nodes: &NodeView,
        nodes_differ: bool,
        dead: DeadPeers,
    ) -> TableUpdates {
        let node = NodeInputs::current(context);
        let common = common_inputs(context, sources, &node);
        let inputs_differ = self.inputs.as_ref().is_none_or(|old| old.0 != node || old.1 != common);
        if inputs_differ {
            changed.extend(sources.keys());
        } else if dead != self.dead {
            changed.extend(sources.keys_with_endpoint(|endpoint| dead.differs_for(&self.dead, endpoint)));
        }
        self.health_checks.update(sources, &changed, &common, dual_stack::wildcard_address(&context.net));
        let mut ipv4 = self.ipv4.update(sources, &changed, &common, &dead, |table| node.ipv4.adjust(table));
        let mut ipv6 = node
            .ipv6
            .as_ref()
            .map(|inputs| self.ipv6.update(sources, &changed, &common, &dead, |table| inputs.adjust(table)));
        if inputs_differ || nodes_differ {
            let (nodes, port) = (nodes.list(), context.config.kubelet_port);
            ipv4.extend(node.ipv4.node_entries(&nodes, port));
            if let (Some(updates), Some(inputs)) = (&mut ipv6, &node.ipv6) {
                updates.extend(inputs.node_entries(&nodes, port));
            }
        }
        let omitted: BTreeSet<ObjectKey> = self.ipv4.omitted.union(&self.ipv6.omitted).cloned().collect();
        report_omitted(context, sources, &self.reported, &omitted);
        (self.reported, self.inputs, self.dead) = (omitted, Some((node, common)), dead);
        (ipv4, ipv6)
    }

    fn node_inputs_differ(&self, context: &ServiceContext) -> bool {
        self.inputs.as_ref().is_none_or(|(node, _)| *node != NodeInputs::current(context))
    }
}

/// Passes on the updates of both families even if one fails, because they are not translated again. The network keeps
/// failed updates, and retries them with the next ones.
async fn apply(net: &Net, (ipv4, ipv6): TableUpdates) -> Result<(), NetError> {
    tracing::debug!(services = ipv4.len(), "updating the service table");
    let result = net.update_services(ipv4).await;
    match ipv6 {
        Some(ipv6) => result.and(net.update_services6(ipv6).await),
        None => result,
    }
}

async fn run(context: &ServiceContext) {
    let (own, sources) = (context.config.name.as_str(), ServiceInformers::new(&context.informers));
    let (mut changes, mut nodes) = (sources.subscribe(), NodeView::new(&context.node));
    let (mut here, mut led) = (context.dual_stack.subscribe(), context.ingresses.subscribe_redirects());
    let mut dead_peers = context.peer_liveness.subscribe();
    tokio::join!(sources.synced(), context.node.synced());
    let (mut tables, mut latency) = (Tables::new(context), LatencyTracker::new(Timestamp::now()));
    let (mut unapplied_slices, mut nodes_differ) = (BTreeMap::new(), false);
    let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        here.mark_unchanged();
        let began = Instant::now();
        context.proxy_status.sync_started(began);
        led.mark_unchanged();
        let is_proxy_configured = context.ingresses.is_proxy_configured();
        let (changed, dead) = (changes.take(), DeadPeers::clone(&dead_peers.borrow_and_update()));
        nodes_differ |= nodes.drain(own);
        unapplied_slices.extend(changed.slices);
        let updates = tables.update(context, &sources, changed.keys, &nodes, std::mem::take(&mut nodes_differ), dead);
        let retry = match apply(&context.net, updates).await {
            Ok(()) => {
                backoff.reset();
                context.ingresses.set_rules_applied(is_proxy_configured);
                let slices: Vec<_> = std::mem::take(&mut unapplied_slices).into_values().collect();
                context.proxy_status.record_latencies(&latency.record_applied(&slices, Timestamp::now()));
                None
            }
            Err(error) => {
                let delay = backoff.next_delay();
                tracing::warn!(error = %format_error(&error), ?delay, "cannot apply the forwarding rules for \
                    Services; retrying");
                unapplied_slices.retain(|key, _| sources.has_slice(key));
                Some(delay)
            }
        };
        context.proxy_status.sync_finished(began.elapsed(), retry.is_none());
        let is_relevant =
            |change: &Change<NodeObject>| affects_network(change, own) || tables.node_inputs_differ(context);
        let other = async {
            tokio::select! {
                alive = nodes.next(is_relevant) => {
                    nodes_differ = true;
                    alive
                }
                Ok(()) = here.changed() => true,
                Ok(()) = led.changed() => true,
                Ok(()) = dead_peers.changed() => true,
                () = sleep(retry) => true,
            }
        };
        if !changes.next_or(other).await {
            return;
        }
    }
}

/// Reports the Services that are newly omitted. All nodes omit the same ones, so only one node records the events.
fn report_omitted(
    context: &ServiceContext,
    sources: &ServiceInformers,
    reported: &BTreeSet<ObjectKey>,
    omitted: &BTreeSet<ObjectKey>,
) {
    if omitted.is_subset(reported) {
        return;
    }
    let first = context.node.list().iter().filter_map(|node| node.metadata.name.clone()).min();
    for service in omitted.difference(reported).filter_map(|key| sources.service(key)).take(MAX_REPORTED_SERVICES) {
        tracing::warn!(service = %ObjectKey::of(&*service), "{TOO_LARGE_MESSAGE}");
        if first.as_ref() == Some(&context.config.name) {
            context.events.event(&*service, EventType::Warning, "ServiceTooLarge", TOO_LARGE_MESSAGE);
        }
    }
}

/// Waits until `differs` is true after a Node change; most changes are irrelevant. Returns false if the informers have
/// stopped.
pub(crate) async fn nodes_changed(changes: &mut Subscription<NodeObject>, differs: impl Fn() -> bool) -> bool {
    while changes.next().await.is_some() {
        if differs() {
            return true;
        }
    }
    false
}

fn zone_of(node: &NodeObject) -> Option<String> {
    node.metadata.labels.as_ref()?.get("topology.kubernetes.io/zone").cloned()
}
