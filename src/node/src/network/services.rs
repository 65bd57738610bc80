//! Feeds the node network what the API says of services: [`table`] makes the whole table from Services, EndpointSlices
//! and the node's zone, and it is set whenever it differs from the one before. A cluster of two address families has two.
//!
//! Level-triggered: no single event matters, only what the informers hold after it.

pub mod endpoints;
mod follower;
mod health;
pub(crate) mod own;
mod stand_in;
pub mod table;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::backoff::Backoff;
use client::{EventType, Informer, Informers, ObjectKey, Observed, Subscription, chain};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node as NodeObject, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use net::{Net, NetError, Protocol, ServiceTable};

use self::follower::Follower;
pub(crate) use self::stand_in::Upkeep;
use self::table::{Place, Skip};
pub use crate::compat::services::*;
use crate::context::{Context, deref_to_base};
use crate::network::family::Family;
use crate::network::ingress::{Ingresses, Led};
use crate::network::pace::Pace;
use crate::network::{second, sleep};

const TOO_LARGE: &str = "not all of its ports are served, if any: those of this namespace's services, times the addresses that each \
                         leads to, are too many";
/// Told of; the others come when these are mended.
const MOST_TOLD: usize = 20;
const RETRY: Duration = Duration::from_millis(500);
const SLOWEST_RETRY: Duration = Duration::from_secs(30);

/// The handles that the Service proxy needs.
pub(crate) struct ServiceContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) ingresses: Arc<Ingresses>,
    pub(crate) upkeep: Arc<Upkeep>,
}

deref_to_base!(ServiceContext);

/// Keeps the node's service table until the node stops.
pub(crate) fn spawn(context: &Arc<ServiceContext>) {
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    let work = async move {
        // Without rk's Services the ports are kube-proxy's, or its successor's.
        if context.net.config().services {
            tokio::join!(run(&context), stand_in::run(&context));
        } else {
            run(&context).await;
        }
    };
    tasks.spawn(async move { stop.run_until_cancelled(work).await });
}

/// Services and their endpoints, as both the service table and the DNS zone are made from.
pub(crate) struct Sources {
    pub(crate) services: Informer<Service>,
    pub(crate) slices: Informer<EndpointSlice>,
}

/// Tells when the sources have changed.
pub(crate) struct Changes {
    services: Subscription<Service>,
    slices: Subscription<EndpointSlice>,
    pace: Pace,
}

impl Sources {
    pub(crate) fn of(informers: &Informers) -> Sources {
        Sources { services: informers.of(), slices: informers.of() }
    }

    pub(crate) fn subscribe(&self) -> Changes {
        let (services, slices) = (self.services.subscribe(), self.slices.subscribe());
        Changes { services, slices, pace: Pace::default() }
    }

    pub(crate) async fn synced(&self) {
        tokio::join!(self.services.synced(), self.slices.synced());
    }
}

impl Changes {
    /// Waits for a change and takes those that come with it. False: the informers have stopped.
    pub(crate) async fn next(&mut self) -> bool {
        self.next_or(std::future::pending()).await
    }

    /// The same, or waits for something else, which tells whether to go on.
    pub(crate) async fn next_or(&mut self, other: impl Future<Output = bool>) -> bool {
        let Changes { services, slices, pace } = self;
        let change = async {
            tokio::select! {
                change = services.next() => change.is_some(),
                change = slices.next() => change.is_some(),
                alive = other => alive,
            }
        };
        let alive = pace.after(change).await;
        drain(services);
        drain(slices);
        alive
    }
}

fn drain<K: Observed>(changes: &mut Subscription<K>) {
    while changes.try_next().is_some() {}
}

/// What the tables depend on beside services, as it is now.
#[derive(PartialEq, Eq)]
struct Around {
    zone: Option<String>,
    first: Side<Ipv4Addr>,
    /// `None`: the cluster has IPv4 alone.
    second: Option<Side<Ipv6Addr>>,
}

/// The same for one address family.
#[derive(PartialEq, Eq)]
struct Side<A: Family> {
    gateway: Option<A>,
    /// The node's own address, which may change.
    own: Option<A>,
    inside: Vec<A::Net>,
    outside: own::Outside<A>,
    /// Addresses and ports of Gateways, with the port of the node's proxy, whose they are.
    led: Vec<(A, Protocol, u16, u16)>,
}

impl Around {
    fn of(context: &ServiceContext) -> Around {
        let (config, node, nodes) = (context.net.config(), context.own_node(), context.node.list());
        let (own, gateway) = (Ipv4Addr::from_ip(context.net.node_ip()), context.net.gateway());
        let led = context.ingresses.led().borrow().clone();
        let second = config.second.as_ref().map(|second| {
            let here = *context.second.borrow();
            Side::of(&nodes, node.as_deref(), second.cluster_cidr, here.ip, here.gateway()).leading(&led)
        });
        Around {
            zone: node.as_deref().and_then(zone_of),
            first: Side::of(&nodes, node.as_deref(), config.cluster_cidr, own, gateway).leading(&led),
            second,
        }
    }
}

impl<A: Family> Side<A> {
    fn of(
        nodes: &[Arc<NodeObject>],
        node: Option<&NodeObject>,
        pods: A::Net,
        own: Option<A>,
        gateway: Option<A>,
    ) -> Self {
        let outside = node.map(own::Outside::of).unwrap_or_default();
        Self { gateway, own, inside: own::inside(nodes, pods, own), outside, led: Vec::new() }
    }

    fn leading(self, led: &Led) -> Self {
        let all = led.addresses.iter().filter_map(|(ip, ports)| Some((A::from_ip(*ip)?, ports)));
        let connections = all.flat_map(|(ip, ports)| ports.iter().map(move |port| (ip, Protocol::Tcp, *port, *port)));
        let datagrams = led.datagrams.iter();
        let datagrams = datagrams.filter_map(|(at, own)| Some((A::from_ip(at.ip())?, Protocol::Udp, at.port(), *own)));
        Self { led: connections.chain(datagrams).collect(), ..self }
    }

    /// Adds what is the node's own; `port` is its port, or 0.
    fn complete(&self, mut table: ServiceTable<A>, port: u16) -> ServiceTable<A> {
        self.outside.lead_in(&mut table);
        if let Some(own) = self.own {
            // Before the Services whose addresses these are, which have no endpoints.
            table.ports.splice(0..0, self.led.iter().map(|one| own::entrance(own, *one)));
        }
        if let (Some(own), Some(gateway)) = (self.own, self.gateway)
            && port != 0
        {
            // Before all others, who would take the port from it.
            table.ports.insert(0, own::row(own, gateway, port, self.inside.clone()));
        }
        table
    }
}

/// The tables that the network has.
#[derive(Default)]
struct Set {
    first: Option<ServiceTable>,
    second: Option<ServiceTable<Ipv6Addr>>,
}

impl Set {
    /// Hands over what is another table than before.
    async fn put(
        &mut self,
        net: &Net,
        first: ServiceTable,
        second: Option<ServiceTable<Ipv6Addr>>,
    ) -> Result<(), NetError> {
        if self.first.as_ref() != Some(&first) {
            net.set_services(first.clone()).await?;
            tracing::debug!(ports = first.ports.len(), "service table set");
            self.first = Some(first);
        }
        if let Some(second) = second.filter(|wanted| self.second.as_ref() != Some(wanted)) {
            net.set_services6(second.clone()).await?;
            tracing::debug!(ports = second.ports.len(), "service table for IPv6 set");
            self.second = Some(second);
        }
        Ok(())
    }
}

async fn run(context: &ServiceContext) {
    let (config, sources) = (&context.config, Sources::of(&context.informers));
    let (mut changes, mut nodes) = (sources.subscribe(), context.node.subscribe());
    let (mut here, mut led) = (context.second.subscribe(), context.ingresses.led());
    tokio::join!(sources.synced(), context.node.synced());
    let mut place = Place { node: config.name.clone(), zone: None };
    let skip = Skip { dns: config.cluster_dns.clone() };
    let (mut set, mut follower) = (Set::default(), Follower::new(Timestamp::now()));
    let (mut checks, mut told) = (health::Servers::new(Arc::clone(&context.upkeep)), BTreeSet::new());
    let mut backoff = Backoff::new(RETRY, SLOWEST_RETRY);
    loop {
        here.mark_unchanged();
        let began = Instant::now();
        context.upkeep.begins(began);
        led.mark_unchanged();
        let around = Around::of(context);
        place.zone.clone_from(&around.zone);
        let (mut services, slices) = (sources.services.list(), sources.slices.list());
        if !context.net.config().services {
            services.clear();
        }
        checks.set(health::answers(&services, &slices, &place.node), second::any(&context.net));
        let (first, mut left_out) = table::build_within_bounds(&services, &slices, &place, &skip);
        let first = around.first.complete(first, config.kubelet_port);
        let second = around.second.as_ref().map(|side| {
            let (second, more) = table::build_within_bounds(&services, &slices, &place, &skip);
            left_out.extend(more);
            side.complete(second, config.kubelet_port)
        });
        tell(context, &services, &told, &left_out);
        told = left_out;
        let retry = match set.put(&context.net, first, second).await {
            Ok(()) => {
                backoff.reset();
                context.upkeep.followed(&follower.reach(&slices, Timestamp::now()));
                None
            }
            Err(error) => {
                let delay = backoff.next_delay();
                tracing::warn!(error = %chain(&error), ?delay, "cannot set the service table; trying again");
                Some(delay)
            }
        };
        context.upkeep.ends(began.elapsed(), retry.is_none());
        let other = async {
            tokio::select! {
                alive = moved(&mut nodes, || Around::of(context) != around) => alive,
                Ok(()) = here.changed() => true,
                Ok(()) = led.changed() => true,
                () = sleep(retry) => true,
            }
        };
        if !changes.next_or(other).await {
            return;
        }
    }
}

/// Says which services are left out that were not before. All nodes leave out the same: one of them tells the owners.
fn tell(
    context: &ServiceContext,
    services: &[Arc<Service>],
    told: &BTreeSet<ObjectKey>,
    left_out: &BTreeSet<ObjectKey>,
) {
    if left_out.is_subset(told) {
        return;
    }
    let first = context.node.list().iter().filter_map(|node| node.metadata.name.clone()).min();
    let is_news = |service: &&Arc<Service>| {
        let key = ObjectKey::of(&***service);
        left_out.contains(&key) && !told.contains(&key)
    };
    for service in services.iter().filter(is_news).take(MOST_TOLD) {
        tracing::warn!(service = %ObjectKey::of(&**service), "{TOO_LARGE}");
        if first.as_ref() == Some(&context.config.name) {
            context.events.event(&**service, EventType::Warning, "ServiceTooLarge", TOO_LARGE);
        }
    }
}

/// Waits until nodes differ in what matters: they change often, and little of that does. False: the informers have stopped.
pub(crate) async fn moved(changes: &mut Subscription<NodeObject>, differs: impl Fn() -> bool) -> bool {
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
