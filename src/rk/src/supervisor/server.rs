//! `rk server`: the whole control plane, and a node on the same box.

mod leaves;
mod loops;
mod open;
mod own_node;
mod rise;

use super::dialer::Dialer;
use super::files::keep_fresh;
use super::moves::Moves;
use super::network_policies::NetworkPolicies;
use super::serving::Serving;
use super::worker::{self, Worker};
use super::{down, etcd, orphans};
use crate::config::ServerConfig;
use crate::process::notify;
use crate::process::progress::Progress;
use crate::process::threads::Beside;
use anyhow::{Context, anyhow, bail};
use apiserver::{ApiServer, User};
use backup::snapshot::Snapshots;
use client::Informers;
use host::{Next, machine_name, preflight};
use ingress::controller::Ingresses;
use jiff::Timestamp;
use kube::Client;
use membership::join::going_over;
use membership::members::authority::Authority;
use membership::members::encryption::ClusterKeys;
use membership::members::enter::{Removed, enter};
use membership::members::kept::{self, Kept};
use membership::members::presence::Presence;
use membership::members::tokens::shared::ClusterTokens;
use membership::members::{second, tokens};
use membership::network::Second;
use pki::{Ca, Identity, files};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use storage::{Exclusion, Store, StoreThread};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// A start that takes longer says what it waits for.
const PATIENCE: Duration = Duration::from_secs(1);
const DRAIN: Duration = Duration::from_secs(5);
const STORE_FAILED: &str =
    "the store has failed, for its disk most likely: see above; what was acknowledged is there at the next start";

pub(crate) async fn run(mut config: ServerConfig) -> anyhow::Result<Next> {
    let progress = Progress::new();
    orphans::adopt();
    if let Some(node) = &mut config.node {
        worker::check("rk server", node, Some(&config.network))?;
    }
    let listen = config.listen;
    let mut listener = preflight::bind(listen)?;
    let etcd_listener = config.etcd_listen.map(etcd::bind).transpose()?;
    let joining = enter(&config.join_options(), &mut config).await?;
    if config.listen != listen {
        // The cluster that it has joined is one of IPv6.
        drop(listener);
        listener = preflight::bind(config.listen)?;
    }
    let server = Server::open(&config, listener, joining).await?;
    machine_name::keep(&config.data_dir, &config.name)?;
    let stop = CancellationToken::new();
    let (files, authorities) = (server.issue_files(&config)?, server.authority.changes());
    let fresh = tokio::spawn(keep_fresh(files, Timestamp::now, authorities, stop.clone()));
    let own = watch::Sender::new(config.own);
    let mut running = Running { etcd_listener, own, stop, loops: vec![fresh], worker: None };
    let ended = tokio::select! {
        failed = server.live(&config, joining.is_some(), &progress, &mut running) => Err(failed),
        stopped = super::asked_to_stop() => stopped.map(|()| Ended::Asked),
        exclusion = server.store.excluded() => Ok(Ended::Excluded(exclusion)),
        () = server.store.failed() => Err(anyhow!(STORE_FAILED)),
        second = second::learnt(&server.store, config.network.second) => Ok(Ended::Behind(second)),
    };
    let is_asked = matches!(ended, Ok(Ended::Asked));
    let node = running.worker.as_ref().map(|worker| &worker.node).filter(|_| is_asked);
    progress.line(down::settle(node).await);
    running.stop().await;
    server.stop().await;
    server.node_threads.end().await;
    match ended? {
        Ended::Asked => Ok(Next::End),
        Ended::Excluded(exclusion) => leave(&config, exclusion),
        Ended::Behind(second) => second::keep(&config.data_dir, second).map(|()| Next::Again),
    }
}

/// Why a server stops.
enum Ended {
    Asked,
    Excluded(Exclusion),
    /// The cluster has a second address family, of which it did not know.
    Behind(Second),
}

/// What runs on top of the API server.
struct Running {
    /// Until it serves.
    etcd_listener: Option<std::net::TcpListener>,
    /// This machine's address.
    own: watch::Sender<IpAddr>,
    stop: CancellationToken,
    loops: Vec<JoinHandle<()>>,
    worker: Option<Worker>,
}

impl Running {
    async fn stop(&mut self) {
        self.stop.cancel();
        if let Some(worker) = &self.worker {
            worker.node.stopped().await;
        }
        for task in self.loops.drain(..) {
            if let Err(error) = task.await {
                tracing::error!(%error, "a component ended badly");
            }
        }
    }
}

/// The others have shut this server out. Called when all has stopped.
fn leave(config: &ServerConfig, exclusion: Exclusion) -> anyhow::Result<Next> {
    match exclusion {
        Exclusion::Removed => {
            files::write_private(&kept::removed_path(&config.data_dir), b"removed from the cluster\n")?;
            bail!(Removed::of(&config.join_options()))
        }
        Exclusion::Forked { generation } => {
            if let Some(kept) = Kept::load(&config.data_dir)? {
                Kept { generation, ..kept }.store(&config.data_dir)?;
            }
            let store = storage::Config::new(kept::store_folder(&config.data_dir), 0);
            let aside = storage::move_aside(&store).context("move the store aside")?;
            tracing::warn!(
                generation,
                aside = %aside.display(),
                "the cluster went on without this server; what it had is kept aside, and it joins again"
            );
            Ok(Next::Again)
        }
        Exclusion::Twin => bail!(exclusion),
    }
}

/// The API server and what it stands on.
struct Server {
    store: Store,
    /// Where it lives, and the endpoint that serves it.
    thread: StoreThread,
    api: ApiServer,
    ca: Ca,
    authority: Authority,
    serving: Arc<Serving>,
    dialer: Dialer,
    presence: Presence,
    /// One watch per kind for all components of this process.
    informers: Informers,
    ingresses: Ingresses,
    policies: NetworkPolicies,
    snapshots: Snapshots,
    tokens: ClusterTokens,
    keys: ClusterKeys,
    given_tokens: tokens::Given,
    port: u16,
    /// Threads for users' requests, as long as there is somebody to serve them.
    _crowd: Beside,
    /// Threads for the node, and for what watches objects and makes tables of them.
    node_threads: Beside,
}

impl Server {
    /// Brings everything up, in order; returns only when something fails.
    async fn live(
        &self,
        config: &ServerConfig,
        joining: bool,
        progress: &Progress,
        running: &mut Running,
    ) -> anyhow::Error {
        match self.bring_up(config, joining, progress, running).await {
            Ok(()) => std::future::pending().await,
            Err(error) => error,
        }
    }

    async fn bring_up(
        &self,
        config: &ServerConfig,
        joining: bool,
        progress: &Progress,
        running: &mut Running,
    ) -> anyhow::Result<()> {
        config.network.exempt_from_proxies();
        self.come_up(joining).await?;
        if joining {
            progress.step(&format!("joined as server {} of {}", config.name, self.store.members().len()));
        }
        if let Some(listener) = running.etcd_listener.take() {
            let (store, thread) = (&self.store, self.thread.handle());
            etcd::start(config, listener, (store, thread), &self.ca, self.serving.clone()).await?;
        }
        let local = self.local_address(config);
        progress.step(&format!("server ready at https://{local}, kubeconfig {}", config.kubeconfig.display()));
        notify::ready();
        running.loops.extend(self.start_loops(config, &running.stop));
        if config.node.is_none() {
            let (client, stop) = (self.administrator(), running.stop.clone());
            running.loops.push(tokio::spawn(going_over::ask(client, config.network.pods, stop)));
        }
        running.loops.extend(self.moves().start(config, &running.own, &running.stop));
        self.node_threads.host(Box::pin(self.start_node(config, progress, running))).await
    }

    /// Where this machine's own clients find the API.
    fn local_address(&self, config: &ServerConfig) -> SocketAddr {
        SocketAddr::new(preflight::local_address(config.listen).ip(), self.port)
    }

    fn moves(&self) -> Moves {
        let (serving, presence) = (self.serving.clone(), self.presence.clone());
        Moves { serving, api: self.api.clone(), presence, port: self.port }
    }

    fn client(&self, identity: &Identity) -> Client {
        client::in_process(self.api.service_for(User::new(&identity.user, &identity.groups)))
    }

    /// Lets machines in, and has the rights for that alone.
    fn doorkeeper(&self) -> Client {
        self.client(&Identity::new("system:rk:join", &[]))
    }

    /// Carries out what the machine's administrator has put into a folder, which may be anything.
    fn administrator(&self) -> Client {
        self.client(&Identity::new("system:rk:manifests", &["system:masters"]))
    }

    async fn stop(&self) {
        // While the others can still reach this server.
        self.store.hand_over().await;
        if let Err(error) = self.presence.remember() {
            tracing::warn!(error = format!("{error:#}"), "where the other servers are could not be kept");
        }
        self.informers.shutdown().await;
        self.api.drain(DRAIN).await;
        self.store.shutdown().await;
        self.api.close().await;
    }
}
