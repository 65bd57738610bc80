//! The Service proxy, rk's counterpart of kube-proxy. [`table`] builds the whole service table from Services,
//! EndpointSlices, the node's zone and its dead peers, and it is passed to the `net` crate whenever it changes. A
//! dual-stack cluster has two tables.
//!
//! The loop is level-triggered: only the informers' contents matter, not individual events.

pub mod endpoints;
mod health_check_node_port;
mod kube_proxy_compat;
pub(crate) mod kubelet_port;
mod own_addresses;
mod programming_latency;
pub mod table;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::backoff::Backoff;
use client::{EventType, Informer, Informers, ObjectKey, Observed, Subscription, format_error};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node as NodeObject, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use net::{Net, NetError, Protocol, ServiceTable};

pub(crate) use self::kube_proxy_compat::ProxyStatus;
use self::programming_latency::LatencyTracker;
use self::table::{NodeTopology, SkippedServices};
pub use crate::compat::services::*;
use crate::context::{Context, deref_to_base};
use crate::network::dns::replacement;
use crate::network::ingress::{Ingresses, ProxyRedirects};
use crate::network::ip_family::Family;
use crate::network::peer_liveness::PeerLiveness;
use crate::network::rebuild_throttle::RebuildThrottle;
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

/// The Services and EndpointSlices from which the service table and the DNS zone are built.
pub(crate) struct ServiceInformers {
    pub(crate) services: Informer<Service>,
    pub(crate) slices: Informer<EndpointSlice>,
}

/// A throttled subscription to changes of Services and EndpointSlices.
pub(crate) struct ServiceChanges {
    services: Subscription<Service>,
    slices: Subscription<EndpointSlice>,
    throttle: RebuildThrottle,
}

impl ServiceInformers {
    pub(crate) fn new(informers: &Informers) -> ServiceInformers {
        ServiceInformers { services: informers.of(), slices: informers.of() }
    }

    pub(crate) fn subscribe(&self) -> ServiceChanges {
        let (services, slices) = (self.services.subscribe(), self.slices.subscribe());
        ServiceChanges { services, slices, throttle: RebuildThrottle::default() }
    }

    pub(crate) async fn synced(&self) {
        tokio::join!(self.services.synced(), self.slices.synced());
    }
}

impl ServiceChanges {
    /// Waits for a change and drains those that follow it. Returns false if the informers have stopped.
    pub(crate) async fn next(&mut self) -> bool {
        self.next_or(std::future::pending()).await
    }

    /// Like `next`, but also resolves with `other`, whose result says whether to continue.
    pub(crate) async fn next_or(&mut self, other: impl Future<Output = bool>) -> bool {
        let ServiceChanges { services, slices, throttle } = self;
        let change = async {
            tokio::select! {
                change = services.next() => change.is_some(),
                change = slices.next() => change.is_some(),
                alive = other => alive,
            }
        };
        let alive = throttle.after(change).await;
        drain(services);
        drain(slices);
        alive
    }
}

fn drain<K: Observed>(changes: &mut Subscription<K>) {
    while changes.try_next().is_some() {}
}

/// The current inputs of the tables, other than Services and EndpointSlices.
#[derive(PartialEq, Eq)]
struct NodeInputs {
    zone: Option<String>,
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
    cluster_cidrs: Vec<A::Net>,
    nat_addresses: kubelet_port::NatAddresses<A>,
    /// The address, protocol and port of each Gateway listener, and the port of the node's proxy that serves it.
    gateway_listeners: Vec<(A, Protocol, u16, u16)>,
    /// The ports on which the node's proxy serves Ingresses.
    proxy_ports: BTreeSet<u16>,
}

impl NodeInputs {
    fn current(context: &ServiceContext) -> NodeInputs {
        let (config, node, nodes) = (context.net.config(), context.own_node(), context.node.list());
        let (own, gateway) = (Ipv4Addr::from_ip(context.net.node_ip()), context.net.gateway());
        let led = context.ingresses.subscribe_redirects().borrow().clone();
        let ipv6 = config.second.as_ref().map(|ipv6| {
            let here = *context.dual_stack.borrow();
            FamilyInputs::new(&nodes, node.as_deref(), ipv6.cluster_cidr, here.ip, here.gateway())
                .with_gateway_listeners(&led)
        });
        NodeInputs {
            zone: node.as_deref().and_then(zone_of),
            ipv4: FamilyInputs::new(&nodes, node.as_deref(), config.cluster_cidr, own, gateway)
                .with_gateway_listeners(&led),
            ipv6,
        }
    }
}

impl<A: Family> FamilyInputs<A> {
    fn new(
        nodes: &[Arc<NodeObject>],
        node: Option<&NodeObject>,
        pods: A::Net,
        node_ip: Option<A>,
        gateway: Option<A>,
    ) -> Self {
        let nat_addresses = node.map(kubelet_port::NatAddresses::from_node).unwrap_or_default();
        Self {
            gateway,
            node_ip,
            cluster_cidrs: kubelet_port::cluster_cidrs(nodes, pods, node_ip),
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

    /// Adds the node's own entries. `port` is the kubelet port, or 0.
    fn add_node_entries(&self, mut table: ServiceTable<A>, port: u16) -> ServiceTable<A> {
        self.nat_addresses.add_internal_ips(&mut table);
        if let Some(proxy) = self.gateway.or(self.node_ip) {
            proxy_service::add_endpoints(&mut table, proxy, &self.proxy_ports);
        }
        if let Some(own) = self.node_ip {
            // They must precede the Services that own these addresses, which have no endpoints.
            table.ports.splice(0..0, self.gateway_listeners.iter().map(|one| kubelet_port::gateway_entry(own, *one)));
        }
        if let (Some(own), Some(gateway)) = (self.node_ip, self.gateway)
            && port != 0
        {
            // It comes first, so that no Service can take the port.
            table.ports.insert(0, kubelet_port::kubelet_entry(own, gateway, port, self.cluster_cidrs.clone()));
        }
        table
    }
}

/// The tables that have been applied.
#[derive(Default)]
struct AppliedTables {
    ipv4: Option<ServiceTable>,
    ipv6: Option<ServiceTable<Ipv6Addr>>,
}

impl AppliedTables {
    /// Applies the tables that have changed.
    async fn apply(
        &mut self,
        net: &Net,
        first: ServiceTable,
        second: Option<ServiceTable<Ipv6Addr>>,
    ) -> Result<(), NetError> {
        if self.ipv4.as_ref() != Some(&first) {
            net.set_services(first.clone()).await?;
            tracing::debug!(ports = first.ports.len(), "service table set");
            self.ipv4 = Some(first);
        }
        if let Some(second) = second.filter(|wanted| self.ipv6.as_ref() != Some(wanted)) {
            net.set_services6(second.clone()).await?;
            tracing::debug!(ports = second.ports.len(), "service table for IPv6 set");
            self.ipv6 = Some(second);
        }
        Ok(())
    }
}

async fn run(context: &ServiceContext) {
    let (config, sources) = (&context.config, ServiceInformers::new(&context.informers));
    let (mut changes, mut nodes) = (sources.subscribe(), context.node.subscribe());
    let (mut here, mut led) = (context.dual_stack.subscribe(), context.ingresses.subscribe_redirects());
    let mut dead_peers = context.peer_liveness.subscribe();
    tokio::join!(sources.synced(), context.node.synced());
    let mut place = NodeTopology { node: config.name.clone(), zone: None };
    let (mut set, mut latency) = (AppliedTables::default(), LatencyTracker::new(Timestamp::now()));
    let (mut checks, mut reported) =
        (health_check_node_port::HealthCheckServers::new(Arc::clone(&context.proxy_status)), BTreeSet::new());
    let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        here.mark_unchanged();
        let began = Instant::now();
        context.proxy_status.sync_started(began);
        led.mark_unchanged();
        let is_proxy_configured = context.ingresses.is_proxy_configured();
        let inputs = NodeInputs::current(context);
        let dead = dead_peers.borrow_and_update().clone();
        place.zone.clone_from(&inputs.zone);
        let (mut services, slices) = (sources.services.list(), sources.slices.list());
        // The address that pods query is served even if another program proxies all other Services.
        let own_dns = replacement::find(&services).filter(|(address, _)| config.cluster_dns.contains(address));
        let (dns_address, dns_service) = own_dns.unzip();
        if !context.net.config().services {
            services = dns_service.into_iter().collect();
        }
        let built_in = config.cluster_dns.iter().copied().filter(|address| dns_address != Some(*address));
        let skip = SkippedServices { dns: built_in.collect() };
        own_addresses::retain(&mut services, context.own_node().as_deref(), &context.ips());
        checks.set(
            health_check_node_port::health_by_port(&services, &slices, &place.node),
            dual_stack::wildcard_address(&context.net),
        );
        let (mut first, mut omitted) = table::build_reachable(&services, &slices, &place, &skip, &dead);
        replacement::redirect_queries(&mut first, dns_address, config.dns_elsewhere);
        let first = inputs.ipv4.add_node_entries(first, config.kubelet_port);
        let second = inputs.ipv6.as_ref().map(|side| {
            let (mut second, more) = table::build_reachable(&services, &slices, &place, &skip, &dead);
            replacement::redirect_queries(&mut second, dns_address, config.dns_elsewhere);
            omitted.extend(more);
            side.add_node_entries(second, config.kubelet_port)
        });
        report_omitted(context, &services, &reported, &omitted);
        reported = omitted;
        let retry = match set.apply(&context.net, first, second).await {
            Ok(()) => {
                backoff.reset();
                context.ingresses.set_rules_applied(is_proxy_configured);
                context.proxy_status.record_latencies(&latency.record_applied(&slices, Timestamp::now()));
                None
            }
            Err(error) => {
                let delay = backoff.next_delay();
                tracing::warn!(error = %format_error(&error), ?delay, "cannot apply the forwarding rules for \
                    Services; retrying");
                Some(delay)
            }
        };
        context.proxy_status.sync_finished(began.elapsed(), retry.is_none());
        let other = async {
            tokio::select! {
                alive = nodes_changed(&mut nodes, || NodeInputs::current(context) != inputs) => alive,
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
    services: &[Arc<Service>],
    reported: &BTreeSet<ObjectKey>,
    omitted: &BTreeSet<ObjectKey>,
) {
    if omitted.is_subset(reported) {
        return;
    }
    let first = context.node.list().iter().filter_map(|node| node.metadata.name.clone()).min();
    let is_new = |service: &&Arc<Service>| {
        let key = ObjectKey::of(&***service);
        omitted.contains(&key) && !reported.contains(&key)
    };
    for service in services.iter().filter(is_new).take(MAX_REPORTED_SERVICES) {
        tracing::warn!(service = %ObjectKey::of(&**service), "{TOO_LARGE_MESSAGE}");
        if first.as_ref() == Some(&context.config.name) {
            context.events.event(&**service, EventType::Warning, "ServiceTooLarge", TOO_LARGE_MESSAGE);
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
