//! `rk agent`: joins the cluster and runs a node. Servers reach its kubelet API through tunnels that the agent opens.

use super::address_change;
use super::heap_trim;
use super::node_startup::{self, Worker};
use super::reaper;
use super::registry_mirror;
use super::shutdown_kind;
use super::write_gate::WriteGate;
use crate::address;
use crate::config::AgentConfig;
use anyhow::{Context, bail};
use client::{Credentials, HttpsConfig, Informers, OfflineCache, ServerList};
use futures::future::BoxFuture;
use host::ExitAction;
use host::{machine_name, startup_requirements};
use membership::https::HttpsClient;
use membership::join::client::{
    Membership, check_backoff, is_node_rejected, machine_secret, membership, rejoin_when_rejected, renew, verified_tls,
};
use membership::join::client_certificate::RotatingClientCert;
use membership::join::renewal;
use membership::server_list;
use membership::tunnel::connections::{self, ClientFactory, TunnelFn};
use node::http::kubelet_port::ServingCertIssuer;
use node::offline::Store;
use node::{LeaseCheck, RegistrationError, StartError};
use objects::nodes::uplink::Uplink;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use upgrade::machine::Machine;

/// The part of the stop's time that is reserved for writing the offline cache.
const FLUSH_TIME: Duration = Duration::from_millis(1500);

/// This machine is a clone of a running node. The service must not restart it.
#[derive(Debug, thiserror::Error)]
#[error(
    "another machine is already running as node {name:?}, and this one is a copy of its disk. To make it a \
     separate node: run `rk kill-all` here, remove {data_dir}/node-name and {data_dir}/agent/pki, and start rk \
     with a token and a different --node-name or hostname"
)]
pub(crate) struct DuplicateNode {
    name: String,
    data_dir: String,
}

pub(crate) async fn run(mut config: AgentConfig) -> anyhow::Result<ExitAction> {
    node_startup::check("rk agent", &mut config.node, None)?;
    let _alone = startup_requirements::lock_data_dir(&config.node.data_dir)?;
    let machine = Machine::open(&config.node.data_dir, &config.node.release_key).await;
    runtime::open_files::raise().context("cannot raise the open file limit")?;
    reaper::start();
    let kept = server_list::path(&config.node.data_dir);
    let servers = ServerList::spread(config.servers.clone(), &config.node.name, server_list::load(&kept));
    detect_address(&mut config).await;
    // Share one signal listener across all stages, so that no signal is lost between them.
    let mut shutdown: ShutdownSignal = Box::pin(super::shutdown_signal());
    let options = config.join_options();
    let membership = tokio::select! {
        biased;
        stopped = &mut shutdown => return stopped.map(|()| ExitAction::Success),
        joined = membership(&options, &servers) => joined?,
    };
    tracing::info!(node = %config.node.name, servers = %servers.candidates().join(" "), "joined the cluster as an \
        agent");
    machine_name::save(&config.node.data_dir, &config.node.name)?;
    config.node.select_address(&membership.network)?;
    // The servers' names may not have resolved earlier.
    detect_address(&mut config).await;
    Box::pin(run_node(config, servers, kept, membership, machine, shutdown)).await
}

/// Resolves on SIGTERM or SIGINT.
type ShutdownSignal = BoxFuture<'static, anyhow::Result<()>>;

/// Runs a joined agent until shutdown or restart. `kept` is the path of the saved server list.
async fn run_node(
    config: AgentConfig,
    servers: ServerList,
    kept: PathBuf,
    membership: Membership,
    machine: Machine,
    mut shutdown: ShutdownSignal,
) -> anyhow::Result<ExitAction> {
    let presented = RotatingClientCert::new(&membership.client)?;
    let stop = CancellationToken::new();
    let https = HttpsConfig {
        servers: servers.clone(),
        ca_pem: membership.ca_pem.clone().into_bytes(),
        credentials: Credentials::Changing(presented.clone()),
        by_name: true,
    };
    let client = client::https::https_over(https, config.node.uplink)?;
    let store = open_offline_cache(&config);
    let informers =
        Informers::with_offline_cache(client.clone(), store.clone().map(|store| OfflineCache::new(Arc::new(store))));
    tokio::spawn(server_list::watch(servers.clone(), informers.clone(), Some(kept)));
    tokio::spawn(heap_trim::trim_after_startup(stop.clone()));
    let gate = WriteGate::new(lease_check(&config), client);
    let duplicate =
        || DuplicateNode { name: config.node.name.clone(), data_dir: config.node.data_dir.display().to_string() };
    let worker =
        node_startup::start(&config.node, &membership.network, gate.client(), informers.clone(), None, stop.clone());
    let started = tokio::select! {
        started = Box::pin(start_or_rejoin(worker, &config, &servers, &membership, &presented, informers.offline_cache(), &stop)) => started?,
        () = gate.refused() => bail!(duplicate()),
        stopped = &mut shutdown => return stopped.map(|()| ExitAction::Success),
    };
    let Some(worker) = started else { return Ok(ExitAction::Restart) };
    crate::process::notify::ready();
    worker.runtime.images().share_with(registry_mirror::peers(caller(&membership, &presented), servers.clone()));
    worker.node.serve_kubelet_port(ServingCertIssuer::ControlPlane(membership.ca_pem.clone()));
    let tunnel_client = over(config.node.uplink, caller(&membership, &presented));
    let serving = after_gate(&gate, connections::serve(tunnel_client, worker.node.clone()));
    tokio::spawn(upgrade_worker(machine, &worker.node, &servers, caller(&membership, &presented)).run(stop.clone()));
    let own = watch::Sender::new(config.node.ip);
    tokio::spawn(address::follow(
        config.node.address_source.clone(),
        config.servers.clone(),
        own.clone(),
        stop.clone(),
    ));
    tokio::spawn(address_change::update_node_address(worker.node.clone(), own.subscribe(), stop.clone()));
    let list = servers.clone();
    let tunnels = tokio::spawn(address_change::restart_on_change(own.subscribe(), stop.clone(), move |turn| {
        connections::maintain(list.watch_active(), None, serving.clone(), turn)
    }));
    let (watched, node) = (informers.clone(), worker.node.clone());
    let mut renewing = tokio::spawn(renewal::run_renewal(
        config.join_options(),
        servers,
        membership,
        presented,
        watched,
        node,
        stop.clone(),
    ));
    let next = tokio::select! {
        stopped = &mut shutdown => stopped.map(|()| ExitAction::Success)?,
        ended = &mut renewing => ended?,
        () = worker.node.duplicate_detected() => bail!(duplicate()),
        () = gate.refused() => bail!(duplicate()),
    };
    store.iter().for_each(Store::freeze_network_state);

    let node = Some(&worker.node).filter(|_| next == ExitAction::Success);
    let what = shutdown_kind::stop_pods_if_host_shuts_down(node, None).await;
    tracing::info!("{what}");

    stop.cancel();
    let stopped = async {
        informers.shutdown().await;
        worker.node.stopped().await;
        super::wait_for_task(tunnels).await;

        if !renewing.is_finished() {
            super::wait_for_task(renewing).await;
        }
    };
    crate::process::stop::step("node", FLUSH_TIME, stopped).await;
    store.iter().for_each(Store::flush);

    Ok(next)
}

fn lease_check(config: &AgentConfig) -> LeaseCheck {
    let node = &config.node;
    LeaseCheck::new(&node.name, &node.data_dir.join("agent"), node.ip, node.timings.node_lease_renewal)
}

/// Opens tunnels only once the gate is open, because a new tunnel replaces the node's current one.
fn after_gate(gate: &WriteGate, serve: TunnelFn) -> TunnelFn {
    let gate = gate.clone();
    Arc::new(move |server| {
        let gate = gate.clone();
        let tunnel = serve(server);
        Box::pin(async move {
            gate.opened().await;
            tunnel.await
        })
    })
}

fn upgrade_worker(
    machine: Machine,
    node: &node::Node,
    servers: &ServerList,
    caller: ClientFactory,
) -> upgrade::cluster::Worker {
    let (node, servers) = (node.clone(), servers.clone());
    upgrade::cluster::Worker {
        machine,
        client: Some(node.client().clone()),
        servers: upgrade::cluster::Servers::new(move || servers.candidates(), caller),
        cache: None,
        runs_node: true,
        local_problem: Box::new(move || node.problem()),
    }
}

/// Opens the offline cache, or removes it if offline start is disabled. A failure does not stop the node.
fn open_offline_cache(config: &AgentConfig) -> Option<Store> {
    let directory = config.offline_cache_dir();
    let opened = if config.node.offline_start {
        machine_secret(&config.join_options()).and_then(|secret| Ok(Some(Store::open(directory, secret.as_bytes())?)))
    } else {
        Store::remove(&directory).map(|()| None).with_context(|| format!("cannot remove {}", directory.display()))
    };
    opened.unwrap_or_else(|error| {
        tracing::warn!(
            error = format!("{error:#}"),
            "cannot set up the offline cache; pods will not start without a server after a reboot"
        );
        None
    })
}

/// Uses the source address of the route to the servers, unless a flag sets the address.
async fn detect_address(config: &mut AgentConfig) {
    if let Some(ip) = address::towards(&config.servers, &config.node.address_source, config.node.ip).await {
        config.node.ip = ip;
    }
}

/// Creates HTTPS clients that present the node's current certificate.
fn caller(membership: &Membership, presented: &Arc<RotatingClientCert>) -> ClientFactory {
    let (ca_pem, identity) = (membership.ca_pem.clone(), presented.clone());
    Arc::new(move |server| Ok(HttpsClient::new(server, verified_tls(&ca_pem, Some(&identity))?).by_name()))
}

fn over(uplink: Uplink, caller: ClientFactory) -> ClientFactory {
    Arc::new(move |server| Ok(caller(server)?.over(uplink)))
}

/// Starts the node. If its certificate is rejected, tries to rejoin and returns `None`, so that the agent restarts with
/// the new certificate.
async fn start_or_rejoin(
    start: impl Future<Output = anyhow::Result<Worker>>,
    config: &AgentConfig,
    servers: &ServerList,
    membership: &Membership,
    presented: &Arc<RotatingClientCert>,
    kept: Option<&OfflineCache>,
    stop: &CancellationToken,
) -> anyhow::Result<Option<Worker>> {
    let options = config.join_options();
    let mut backoff = check_backoff();
    // A rejected node must not keep the cluster's objects or serve its traffic.
    let forget = || {
        stop.cancel();
        kept.into_iter().for_each(|kept| kept.keeper().wipe());
    };
    let leave = |error: &anyhow::Error| {
        if is_node_rejected(error) {
            node_startup::remove_data_plane(&config.node.data_dir, &config.node.state_dir, &config.node.cgroup_root);
        }
    };
    let started = tokio::select! {
        started = start => started,
        readmitted = rejoin_when_rejected(&options, servers, membership, &mut backoff) => {
            forget();
            readmitted.inspect_err(leave)?;
            tracing::info!("the node got a certificate from the cluster's new CA; restarting the agent");
            return Ok(None);
        }
    };
    if let Err(error) = &started
        && is_refused(error)
    {
        forget();
        renew(&options, servers, membership, presented).await.inspect_err(leave)?;
    }
    started.map(Some)
}

/// Whether the API server rejected the node's registration.
fn is_refused(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StartError::Registration(RegistrationError::Refused { .. })))
}
