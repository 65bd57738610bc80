//! `rk server`: the control plane and a node on the same host.

mod background_tasks;
mod certificates;
mod heap_metrics;
mod local_node;
mod node_connection;
mod open_datastore;
mod startup;
mod upgrades;

use self::local_node::{LocalNode, NodeSignals};
use super::address_change::AddressUpdater;
use super::admin_policy_server::AdminPolicyServer;
use super::api_vip::ApiVip;
use super::certificate_files::run_renewal;
use super::dialer::KubeletDialer;
use super::node_startup;
use super::serving_certificate::ServingCertificate;
use super::{etcd, reaper, shutdown_kind, wait_for_task};
use crate::config::{ServerConfig, api_vip};
use crate::process::progress::Progress;
use crate::process::threads::SecondaryRuntime;
use crate::process::{notify, stop};
use anyhow::{Context, anyhow, bail};
use apiserver::{ApiServer, User};
use backup::snapshot::Snapshotter;
use client::Informers;
use host::{ExitAction, machine_name, startup_requirements};
use ingress::controller::IngressServer;
use jiff::Timestamp;
use kube::Client;
use membership::join::network_switch;
use membership::members::bootstrap::{ServerRemoved, resolve_cluster};
use membership::members::cluster_ca::ClusterCa;
use membership::members::encryption::ClusterKeys;
use membership::members::local_state::{self, LocalClusterState};
use membership::members::self_registration::SelfRegistration;
use membership::members::tokens::replicated::ClusterTokens;
use membership::members::{data_formats, dual_stack, tokens};
use membership::network_settings::SecondaryCidrs;
use pki::{Ca, Identity, files};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;
use storage::{ClusterId, Exclusion, Store, StoreThread};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// A startup step that takes longer logs what it is waiting for.
const SLOW_START_THRESHOLD: Duration = Duration::from_secs(1);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// After a signal, each step of the stop leaves this much time for the later steps.
const RESERVE_AFTER_COMPONENTS: Duration = Duration::from_millis(2500);
const RESERVE_AFTER_DRAIN: Duration = Duration::from_millis(1500);
const RESERVE_AFTER_DATASTORE: Duration = Duration::from_millis(900);
const RESERVE_AFTER_LISTENER: Duration = Duration::from_millis(500);
const STORE_FAILED: &str = "the datastore has failed, most likely because of its disk: see the errors above; all acknowledged writes \
     are preserved for the next start";

pub(crate) async fn run(mut config: ServerConfig) -> anyhow::Result<ExitAction> {
    let progress = Progress::new();
    data_formats::check_supported(&config.data_dir)?;
    reaper::start();
    if let Some(node) = &mut config.node {
        node_startup::check("rk server", node, Some(&config.network))?;
    }
    let listener = startup_requirements::bind(config.listen)?;
    let etcd_listener = config.etcd_listen.map(etcd::bind).transpose()?;
    let (listener, joining) = join(&mut config, listener).await?;
    let server = Server::open(&config, listener, joining).await?;
    machine_name::save(&config.data_dir, &config.name)?;
    let stop = CancellationToken::new();
    let (files, cas) = (server.issue_files(&config)?, server.authority.changes());
    let fresh = tokio::spawn(run_renewal(files, config.timings.certificate_check, Timestamp::now, cas, stop.clone()));
    // The virtual IP outlives the other components, because the API still serves while they stop.
    let vip_stop = CancellationToken::new();
    let vip = tokio::spawn(server.vip.clone().run(vip_stop.clone()));
    let own = watch::Sender::new(config.own);
    let mut running = Components { etcd_listener, own, stop, background_tasks: vec![fresh] };
    let mut local = LocalNode::default();
    let ended = tokio::select! {
        failed = server.run_until_failure(&config, joining.is_some(), &progress, &mut running, &mut local) => Err(failed),
        stopped = super::shutdown_signal() => stopped.map(|()| StopReason::Signal),
        exclusion = server.store.excluded() => Ok(StopReason::Excluded(exclusion)),
        () = backup::restore::committed(&config.data_dir) => Ok(StopReason::Restore),
        () = server.store.failed() => Err(anyhow!(STORE_FAILED)),
        second = dual_stack::wait_until_enabled(&server.store, config.network.second) => Ok(StopReason::DualStackEnabled(second)),
    };
    let is_requested = matches!(ended, Ok(StopReason::Signal));
    local.connection.iter().for_each(|connection| connection.cache.freeze_network_state());
    let node = local.worker.as_ref().map(|worker| &worker.node).filter(|_| is_requested);
    progress.line(shutdown_kind::stop_pods_if_host_shuts_down(node, Some(&server.informers)).await);
    stop::step("node and controllers", RESERVE_AFTER_COMPONENTS, running.stop(&local)).await;
    server.stop().await;
    vip_stop.cancel();
    wait_for_task(vip).await;
    server.node_threads.shutdown().await;
    match ended? {
        StopReason::Signal => Ok(ExitAction::Success),
        StopReason::Restore => Ok(ExitAction::Restart),
        StopReason::Excluded(exclusion) => handle_exclusion(&config, exclusion),
        StopReason::DualStackEnabled(second) => {
            dual_stack::save(&config.data_dir, second).map(|()| ExitAction::Restart)
        }
    }
}

/// Finds or joins the cluster and adopts its settings. Returns the API listener, and the cluster if the datastore is new.
async fn join(
    config: &mut ServerConfig,
    mut listener: TcpListener,
) -> anyhow::Result<(TcpListener, Option<ClusterId>)> {
    let listen = config.listen;
    let joining = resolve_cluster(&config.join_options(), config).await?;
    if config.listen != listen {
        // The joined cluster uses IPv6, so bind the listener again.
        drop(listener);
        listener = startup_requirements::bind(config.listen)?;
    }
    if !local_state::has_store(&config.data_dir) {
        api_vip::check_flag(config)?;
    }
    Ok((listener, joining))
}

/// Why a server stops.
enum StopReason {
    Signal,
    Excluded(Exclusion),
    /// `rk backup restore` has committed a restore, which the next start applies.
    Restore,
    /// The cluster became dual-stack.
    DualStackEnabled(SecondaryCidrs),
}

/// The components that run on top of the API server.
struct Components {
    /// Held until the etcd endpoint starts.
    etcd_listener: Option<TcpListener>,
    /// This machine's address.
    own: watch::Sender<IpAddr>,
    stop: CancellationToken,
    background_tasks: Vec<JoinHandle<()>>,
}

impl Components {
    async fn stop(&mut self, node: &LocalNode) {
        self.stop.cancel();
        node.stopped().await;
        for task in self.background_tasks.drain(..) {
            wait_for_task(task).await;
        }
    }
}

/// Handles this server's removal or a newer cluster generation. Called after shutdown.
fn handle_exclusion(config: &ServerConfig, exclusion: Exclusion) -> anyhow::Result<ExitAction> {
    match exclusion {
        Exclusion::Removed => {
            local_node::remove(config);
            files::write_private(&local_state::removed_path(&config.data_dir), b"removed from the cluster\n")?;
            bail!(ServerRemoved::new(&config.join_options()))
        }
        Exclusion::Forked { generation } => {
            node_connection::remove_cache(config);
            if let Some(kept) = LocalClusterState::load(&config.data_dir)? {
                LocalClusterState { generation, ..kept }.store(&config.data_dir)?;
            }
            let store = storage::Config::new(local_state::store_dir(&config.data_dir), 0);
            let aside = storage::move_aside(&store).context("cannot move the datastore aside")?;
            tracing::warn!(
                generation,
                aside = %aside.display(),
                "the cluster was recovered or restored without this server; moved its datastore aside and \
                 rejoining"
            );
            Ok(ExitAction::Restart)
        }
        Exclusion::Twin => bail!(exclusion),
    }
}

/// The API server and its dependencies.
struct Server {
    store: Store,
    /// The thread of the datastore and its etcd endpoint.
    thread: StoreThread,
    api: ApiServer,
    ca: Ca,
    authority: ClusterCa,
    serving: Arc<ServingCertificate>,
    vip: Arc<ApiVip>,
    dialer: KubeletDialer,
    registration: SelfRegistration,
    /// One watch per kind for all components of the control plane.
    informers: Informers,
    ingresses: IngressServer,
    policies: AdminPolicyServer,
    snapshots: Snapshotter,
    upgrades: Arc<upgrade::cluster::Routes>,
    tokens: ClusterTokens,
    keys: ClusterKeys,
    token_flags: tokens::TokenFlags,
    port: u16,
    /// The runtime for user requests. It must outlive the API server.
    _user_threads: SecondaryRuntime,
    /// The runtime for the node and for the informers that compile tables.
    node_threads: SecondaryRuntime,
}

impl Server {
    /// Starts the control plane and the node. Returns only on failure.
    async fn run_until_failure(
        &self,
        config: &ServerConfig,
        joining: bool,
        progress: &Progress,
        running: &mut Components,
        local: &mut LocalNode,
    ) -> anyhow::Error {
        let api_started = CancellationToken::new();
        let signals = NodeSignals {
            api_started: api_started.clone(),
            address: running.own.subscribe(),
            stop: running.stop.clone(),
        };
        config.network.exempt_from_proxies();
        let started = Box::pin(self.start_upgrade_worker(config, &running.stop)).await;
        let control_plane = async {
            self.start_control_plane(config, joining, progress, running).await?;
            api_started.cancel();
            anyhow::Ok(())
        };
        let node = self.node_threads.enter(Box::pin(self.start_node(config, joining, progress, signals, local)));
        if let Err(error) = tokio::try_join!(control_plane, node) {
            return error;
        }
        started.get_or_init(|| local.worker.as_ref().map(|worker| worker.node.clone()));
        std::future::pending().await
    }

    async fn start_control_plane(
        &self,
        config: &ServerConfig,
        joining: bool,
        progress: &Progress,
        running: &mut Components,
    ) -> anyhow::Result<()> {
        self.start_api(joining).await?;
        if joining {
            progress.step(&format!("joined as server {} of {}", config.name, self.store.members().len()));
        }
        if let Some(listener) = running.etcd_listener.take() {
            let (store, thread) = (&self.store, self.thread.handle());
            // The CA may have been rotated while this server was down.
            self.authority.catch_up();
            let ca = (&self.ca, self.authority.changes());
            etcd::start(config, listener, (store, thread), ca, self.serving.clone()).await?;
        }
        let local = self.local_address(config);
        progress.step(&format!("server ready at https://{local}, kubeconfig {}", config.kubeconfig.display()));
        notify::ready();
        running.background_tasks.extend(self.start_background_tasks(config, &running.stop));
        if config.node.is_none() {
            let (client, stop) = (self.manifests_client(), running.stop.clone());
            running.background_tasks.push(tokio::spawn(network_switch::notify_agents(
                client,
                config.network.pods,
                stop,
            )));
        }
        running.background_tasks.extend(self.address_updater().start(config, &running.own, &running.stop));
        Ok(())
    }

    /// The API address for clients on this host.
    fn local_address(&self, config: &ServerConfig) -> SocketAddr {
        SocketAddr::new(startup_requirements::local_address(config.listen).ip(), self.port)
    }

    fn address_updater(&self) -> AddressUpdater {
        let (serving, registration) = (self.serving.clone(), self.registration.clone());
        AddressUpdater { serving, api: self.api.clone(), registration, port: self.port }
    }

    fn client(&self, identity: &Identity) -> Client {
        client::in_process(self.api.service_for(User::new(&identity.user, &identity.groups)))
    }

    /// A client with only the permissions needed for joins.
    fn join_client(&self) -> Client {
        self.client(&Identity::new("system:rk:join", &[]))
    }

    /// A cluster-admin client for the manifests directory, which may contain any object.
    fn manifests_client(&self) -> Client {
        self.client(&Identity::new("system:rk:manifests", &["system:masters"]))
    }

    async fn stop(&self) {
        // Transfer leadership while the other servers can still reach this one.
        stop::step("Raft leader", RESERVE_AFTER_DRAIN, Box::pin(self.store.hand_over())).await;
        if let Err(error) = self.registration.save_state() {
            tracing::warn!(error = format!("{error:#}"), "cannot save the addresses of the other servers");
        }

        stop::step("informers", RESERVE_AFTER_DATASTORE, self.informers.shutdown()).await;
        self.api.drain(stop::time_left(RESERVE_AFTER_DRAIN).min(DRAIN_TIMEOUT)).await;
        stop::step("datastore", RESERVE_AFTER_DATASTORE, Box::pin(self.store.shutdown())).await;
        stop::step("API listener", RESERVE_AFTER_LISTENER, self.api.close()).await;
    }
}
