//! Cluster DNS on this node: the server on the pods' gateway address, its zone from Services and EndpointSlices, and
//! the redirection of the cluster's DNS address to it. Every node answers for itself; no pod is involved. While rk is not
//! running on a node, pods' resolvers turn to the second address that they have, which leads to the servers' nodes.

mod corefile;
mod custom;
mod extras;
pub mod zone;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client::backoff::Backoff;
use client::chain;
use net::dns::{Custom, Dns, DnsConfig, DnsError, Figures, Zone};
use net::{DnsRedirect, Net, NetError};
use tokio::sync::watch;

use self::extras::Extras;
pub(crate) use self::extras::collection;
pub use crate::compat::dns::*;
use crate::context::{Context, deref_to_base};
use crate::network::family::Family;
use crate::network::services::Sources;
use crate::node_status::health::Health;

const PORT: u16 = 53;
/// Where nobody listens.
const NOBODY: u16 = 1;
const RETRY: Duration = Duration::from_secs(1);
const SLOWEST_RETRY: Duration = Duration::from_secs(30);

/// The handles that cluster DNS needs.
pub(crate) struct DnsContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) health: watch::Sender<Health>,
    pub(crate) answered: Answered,
}

deref_to_base!(DnsContext);

#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error("the pod network has no gateway yet")]
    NoGateway,
    #[error(transparent)]
    Dns(#[from] DnsError),
    #[error(transparent)]
    Net(#[from] NetError),
}

/// What the node's DNS server did, once there is one.
#[derive(Default)]
pub(crate) struct Answered(OnceLock<Figures>);

impl Answered {
    /// In the Prometheus text format.
    pub(crate) fn metrics(&self) -> String {
        self.0.get().map(Figures::text).unwrap_or_default()
    }
}

struct Settings {
    domain: String,
    vip: IpAddr,
    elsewhere: Option<IpAddr>,
    resolv_conf: std::path::PathBuf,
}

/// Serves names from the time the pod network is up until the node stops. Without a DNS address there is nothing to do.
pub(crate) fn spawn(context: &Arc<DnsContext>) {
    let config = &context.config;
    let Some(vip) = config.cluster_dns.first().copied() else { return };
    let settings = Settings {
        domain: config.cluster_domain.clone(),
        vip,
        elsewhere: config.dns_elsewhere,
        resolv_conf: config.resolv_conf.clone(),
    };
    let (tasks, context) = (&context.tasks, Arc::clone(context));
    let mut health = context.health.subscribe();
    let stop = context.stop.clone();
    let task = async move {
        if health.wait_for(|health| health.network).await.is_ok() {
            run(&context, settings).await;
        }
    };
    tasks.spawn(async move { stop.run_until_cancelled(task).await });
}

/// Where this node's server is, of the family that the cluster's DNS address is of.
pub(crate) fn place(context: &Context, net: &Net) -> Option<IpAddr> {
    gateway(net, *context.config.cluster_dns.first()?)
}

fn gateway(net: &Net, vip: IpAddr) -> Option<IpAddr> {
    match vip {
        IpAddr::V4(_) => net.gateway().map(IpAddr::V4),
        IpAddr::V6(_) => net.gateway6().map(IpAddr::V6),
    }
}

/// Leads questions to the server; `None`: they find it by themselves.
async fn lead(net: &Net, vip: IpAddr, server: Option<SocketAddr>, elsewhere: Option<IpAddr>) -> Result<(), NetError> {
    match (vip, server) {
        (IpAddr::V4(vip), Some(SocketAddr::V4(server))) => {
            let elsewhere = elsewhere.and_then(Ipv4Addr::from_ip);
            net.set_dns(Some(DnsRedirect { vip, server, elsewhere })).await
        }
        (IpAddr::V6(vip), Some(SocketAddr::V6(server))) => {
            let elsewhere = elsewhere.and_then(Ipv6Addr::from_ip);
            net.set_dns6(Some(DnsRedirect { vip, server, elsewhere })).await
        }
        (IpAddr::V4(_), _) => net.set_dns(None).await,
        (IpAddr::V6(_), _) => net.set_dns6(None).await,
    }
}

/// Until the server answers, whoever asks is refused at once and turns to the next one: a question that went nowhere would
/// cost him seconds.
pub(crate) async fn announce(context: &Context, net: &Net) {
    let (Some(vip), Some(own)) = (context.config.cluster_dns.first().copied(), place(context, net)) else { return };
    let server = SocketAddr::new(own, NOBODY);
    if let Err(error) = lead(net, vip, Some(server), context.config.dns_elsewhere).await {
        tracing::debug!(error = %chain(&error), "questions get lost until the DNS server is up");
    }
}

async fn run(context: &DnsContext, settings: Settings) {
    let sources = Sources::of(&context.informers);
    let mut changes = sources.subscribe();
    sources.synced().await;
    let own = [Some(settings.vip), settings.elsewhere, place(context, &context.net)];
    let mut extras = Extras::open(context, own.into_iter().flatten().collect()).await;
    let mut told = BTreeSet::new();
    let mut zone = |extras: &Extras<'_>| {
        let (services, slices) = (sources.services.list(), sources.slices.list());
        let (mut zone, full) = zone::build_within_bounds(&settings.domain, &services, &slices);
        for namespace in full.difference(&told) {
            tracing::warn!(namespace, "too many names of services: the others of this namespace are not resolved");
        }
        told = full;
        extras.add_to(&mut zone);
        zone
    };
    let mut backoff = Backoff::new(RETRY, SLOWEST_RETRY);
    let dns = loop {
        match open(&context.net, &settings, zone(&extras), extras.custom()).await {
            Ok(dns) => break dns,
            Err(error) => {
                let delay = backoff.next_delay();
                tracing::warn!(error = %chain(&error), ?delay, "cannot start the DNS server; trying again");
                tokio::time::sleep(delay).await;
            }
        }
    };
    tracing::info!(address = %dns.addr(), vip = %settings.vip, domain = %settings.domain, "cluster DNS is up");
    context.answered.0.set(dns.figures()).unwrap_or_default();
    loop {
        let mut are_others = false;
        let other = async {
            extras.changed().await;
            are_others = true;
            true
        };
        if !changes.next_or(other).await {
            return;
        }
        if are_others {
            dns.set_custom(extras.custom());
        }
        dns.set_zone(zone(&extras));
    }
}

/// Starts the server with all names, then leads questions to it.
async fn open(net: &Net, settings: &Settings, zone: Zone, custom: Custom) -> Result<Dns, OpenError> {
    let own = gateway(net, settings.vip).ok_or(OpenError::NoGateway)?;
    let config = |port| DnsConfig { listen: SocketAddr::new(own, port), resolv_conf: settings.resolv_conf.clone() };
    let dns = match Dns::start(config(PORT)).await {
        Ok(dns) => dns,
        // A resolver of the host has the port on all addresses: any other will do, packets are redirected.
        Err(error) => {
            tracing::debug!(error = %chain(&error), "DNS takes another port");
            Dns::start(config(0)).await?
        }
    };
    dns.set_custom(custom);
    dns.set_zone(zone);
    let (server, vip) = (SocketAddr::new(own, dns.addr().port()), settings.vip);
    // Pods may ask the server itself.
    lead(net, vip, Some(server).filter(|server| *server != SocketAddr::new(vip, PORT)), settings.elsewhere).await?;
    Ok(dns)
}
