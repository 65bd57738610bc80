//! Cluster DNS on this node: a server on the pods' gateway address, its zone built from Services and EndpointSlices,
//! and the redirect from the cluster DNS address to it. Every node serves its own pods from a data plane
//! process. If it does not respond, pods fall back to their second nameserver, on the server nodes. With a CNI plugin,
//! the process also listens in the node's DNS pod ([`pod_listener`]).

mod coredns_custom;
mod corefile;
mod extra_records;
mod pod_listener;
pub mod replacement;
mod service_records;
pub mod zone;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::format_error;
use dataplane::{Config, DataPlane, Socket, SocketId, Supervisor};
use k8s_openapi::api::core::v1::Pod;
use net::dns::{Custom, HostResolvers, Zone};
use net::{DnsRedirect, Net, NetError};
use runtime::Runtime;
use tokio::sync::watch;

pub(crate) use self::extra_records::collection;
use self::extra_records::{ExtraRecords, ExtrasChange};
use self::pod_listener::PodListener;
use self::service_records::ServiceRecords;
pub use crate::compat::dns::*;
use crate::context::{Context, deref_to_base};
use crate::network::cni_networks::CniNetworks;
use crate::network::ip_family::Family;
use crate::network::service_changes::ServiceInformers;
use crate::node_status::health::NodeHealth;
use crate::pods::static_pods::PodSources;

const PORT: u16 = 53;
/// A port on which nothing listens.
const CLOSED_PORT: u16 = 1;
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The handles that cluster DNS needs.
pub(crate) struct DnsContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) health: watch::Sender<NodeHealth>,
    pub(crate) data_plane: Arc<DataPlane>,
    pub(crate) runtime: Runtime,
    pub(crate) cni_networks: Arc<CniNetworks>,
    pub(crate) pod_sources: Arc<PodSources>,
    /// The definition of the DNS pod, if this network mode has one.
    pub(crate) pod: Option<Arc<Pod>>,
    pub(crate) pod_listener: watch::Sender<Option<PodListener>>,
}

deref_to_base!(DnsContext);

#[derive(Debug, thiserror::Error)]
enum DnsStartError {
    #[error("the pod network has no gateway yet")]
    NoGateway,
    #[error("cannot listen for DNS queries")]
    Listen(#[from] io::Error),
    #[error("the DNS process has failed")]
    Process,
    #[error(transparent)]
    Net(#[from] NetError),
}

struct DnsSettings {
    domain: String,
    vip: IpAddr,
    fallback: Option<IpAddr>,
    resolv_conf: std::path::PathBuf,
}

/// Serves DNS from the time the pod network is up until the node stops. Does nothing without a cluster DNS address.
pub(crate) fn spawn(context: &Arc<DnsContext>) {
    let config = &context.config;
    let Some(vip) = config.cluster_dns.first().copied() else { return };
    let settings = DnsSettings {
        domain: config.cluster_domain.clone(),
        vip,
        fallback: config.dns_elsewhere,
        resolv_conf: config.resolv_conf.clone(),
    };
    let (tasks, context) = (&context.tasks, Arc::clone(context));
    let mut health = context.health.subscribe();
    let stop = context.stop.clone();
    let task = async move {
        if health.wait_for(|health| health.network_ready).await.is_ok() {
            tokio::join!(run(&context, settings), pod_listener::run(&context));
        }
    };
    tasks.spawn(async move { stop.run_until_cancelled(task).await });
}

/// The address of this node's DNS server, in the family of the cluster DNS address.
pub(crate) fn server_ip(context: &Context, net: &Net) -> Option<IpAddr> {
    gateway(net, *context.config.cluster_dns.first()?)
}

fn gateway(net: &Net, vip: IpAddr) -> Option<IpAddr> {
    match vip {
        IpAddr::V4(_) => net.gateway().map(IpAddr::V4),
        IpAddr::V6(_) => net.gateway6().map(IpAddr::V6),
    }
}

/// Redirects DNS queries to the server. `None`: they reach it without a redirect.
async fn redirect_queries(
    net: &Net,
    vip: IpAddr,
    server: Option<SocketAddr>,
    elsewhere: Option<IpAddr>,
) -> Result<(), NetError> {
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

/// Until the server is up, rejects queries at once so that clients try their next nameserver. A dropped query would
/// cost them seconds.
pub(crate) async fn reject_queries_until_started(context: &Context, net: &Net) {
    let (Some(vip), Some(own)) = (context.config.cluster_dns.first().copied(), server_ip(context, net)) else { return };
    let server = SocketAddr::new(own, CLOSED_PORT);
    if let Err(error) = redirect_queries(net, vip, Some(server), context.config.dns_elsewhere).await {
        tracing::debug!(error = %format_error(&error), "cannot reject DNS queries during startup; they are dropped until the DNS server is up");
    }
}

/// Keeps queries going to a DNS process that has outlived rk, from the first time that this rk writes the rules.
pub(crate) async fn resume(context: &DnsContext) {
    pod_listener::resume(context).await;

    let adopted = context.data_plane.dns.adopted_sockets();
    let server =
        adopted.iter().filter_map(Socket::local_address).find(|at| Some(at.ip()) == server_ip(context, &context.net));
    let (Some(vip), Some(server)) = (context.config.cluster_dns.first(), server) else { return };
    if let Err(error) = redirect_to_server(&context.net, *vip, server, context.config.dns_elsewhere).await {
        tracing::debug!(error = %format_error(&error), "cannot redirect DNS queries during startup");
    }
}

async fn redirect_to_server(
    net: &Net,
    vip: IpAddr,
    server: SocketAddr,
    elsewhere: Option<IpAddr>,
) -> Result<(), NetError> {
    // Pods may query the server directly.
    redirect_queries(net, vip, Some(server).filter(|server| *server != SocketAddr::new(vip, PORT)), elsewhere).await
}

async fn run(context: &DnsContext, settings: DnsSettings) {
    let sources = ServiceInformers::new(&context.informers);
    let mut changes = sources.subscribe();
    sources.synced().await;
    let own = [Some(settings.vip), settings.fallback, server_ip(context, &context.net)];
    let mut extras = ExtraRecords::open(context, own.into_iter().flatten().collect()).await;
    // The subscription starts with all Services.
    let mut records = ServiceRecords::new(&settings.domain);
    let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    // The supervisor keeps the sockets after a failure, so they could not be bound again.
    let mut sockets = Vec::new();
    let mut pod_listener = context.pod_listener.subscribe();
    let address = loop {
        records.update(&sources, changes.take().keys);
        match open(context, &settings, &mut sockets, whole_zone(&records, &extras), extras.custom()).await {
            Ok(address) => break address,
            Err(error) => wait_before_retry(&error, &mut backoff).await,
        }
    };
    tracing::info!(%address, vip = %settings.vip, domain = %settings.domain, "cluster DNS is up");
    loop {
        let mut extras_change = None;
        let mut has_new_sockets = false;
        let other = async {
            tokio::select! {
                change = extras.changed() => extras_change = Some(change),
                Ok(()) = pod_listener.changed() => has_new_sockets = true,
            }
            true
        };
        if !changes.next_or(other).await {
            return;
        }
        // After a failure, the supervisor starts another process with the whole zone.
        let delta = records.update(&sources, changes.take().keys);
        if let Some(ExtrasChange::Nodes(nodes)) = &extras_change {
            context.data_plane.dns.update_zone(nodes.clone()).await;
        }
        if has_new_sockets || matches!(extras_change, Some(ExtrasChange::Config)) {
            let config = Config::Dns { zone: whole_zone(&records, &extras), custom: extras.custom() };
            context.data_plane.dns.apply(config, with_pod_sockets(context, &sockets)).await;
        } else if !delta.is_empty() {
            context.data_plane.dns.update_zone(delta).await;
        }
    }
}

async fn wait_before_retry(error: &DnsStartError, backoff: &mut Backoff) {
    let delay = backoff.next_delay();
    tracing::warn!(error = %format_error(error), ?delay, "cannot start the DNS server; retrying");
    tokio::time::sleep(delay).await;
}

fn with_pod_sockets(context: &DnsContext, host_sockets: &[Socket]) -> Vec<Socket> {
    let listener = context.pod_listener.borrow();
    host_sockets.iter().chain(listener.iter().flat_map(|listener| &listener.sockets)).cloned().collect()
}

fn whole_zone(records: &ServiceRecords, extras: &ExtraRecords<'_>) -> Zone {
    let mut zone = records.zone();
    extras.add_to(&mut zone);
    zone
}

/// Starts the server with the complete zone, then redirects queries to it. Opens `sockets` if there are none.
async fn open(
    context: &DnsContext,
    settings: &DnsSettings,
    sockets: &mut Vec<Socket>,
    zone: Zone,
    custom: Custom,
) -> Result<SocketAddr, DnsStartError> {
    let process = &context.data_plane.dns;
    let own = gateway(&context.net, settings.vip).ok_or(DnsStartError::NoGateway)?;
    if sockets.is_empty() {
        // Packets are redirected, so any port works. But a third-party CNI's policies and Service proxy expect port 53.
        let port = if context.net.config().stand.is_some() { PORT } else { net::DNS_LISTEN_PORT };
        *sockets = bind(process, SocketAddr::new(own, port)).or_else(|error| {
            tracing::warn!(%error, port, "cannot bind the DNS port; using another one, which NetworkPolicies may block");
            bind(process, SocketAddr::new(own, 0))
        })?;
    }
    let address = sockets.iter().find_map(Socket::local_address).ok_or(DnsStartError::NoGateway)?;
    process.set_resolvers(HostResolvers::new(settings.resolv_conf.clone(), SocketAddr::new(own, PORT))).await;
    if !process.apply(Config::Dns { zone, custom }, with_pod_sockets(context, sockets)).await {
        return Err(DnsStartError::Process);
    }
    redirect_to_server(&context.net, settings.vip, address, settings.fallback).await?;
    Ok(address)
}

/// Opens a UDP and a TCP socket on the same port.
fn bind(process: &Supervisor, address: SocketAddr) -> io::Result<Vec<Socket>> {
    let udp = process.open(SocketId::Udp { address, destination: None })?;
    let tcp = process.open(SocketId::Tcp(udp.local_address().unwrap_or(address)))?;
    Ok(vec![udp, tcp])
}
