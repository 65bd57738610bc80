//! `rk agent`: join, then run a node, its API reached through the tunnels this side opens to
//! every server.

use super::down;
use super::heap;
use super::moves;
use super::orphans;
use super::sharing;
use super::worker::{self, Worker};
use crate::address;
use crate::config::AgentConfig;
use anyhow::{Context, bail};
use client::{Credentials, HttpsConfig, Informers, Kept, ServerList};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use host::Next;
use host::{machine_name, preflight};
use membership::https::Https;
use membership::join::client::{Membership, looks, machine_secret, membership, readmitted, renew, verified_tls};
use membership::join::identity::Presented;
use membership::join::renewal;
use membership::server_list;
use membership::tunnel::standing::{self, Caller};
use node::http::port::Authority;
use node::offline::Store;
use node::{RegistrationError, StartError};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Two machines have one identity, and this is the later one. It must not be started again and again.
#[derive(Debug, thiserror::Error)]
#[error(
    "another machine is node {name:?} already, and this one has a copy of its disk. To make it a node of its own: `rk kill-all` here, \
     remove {data_dir}/node-name and {data_dir}/agent/pki, and start rk with a token and another --node-name or host name"
)]
pub(crate) struct Copied {
    name: String,
    data_dir: String,
}

pub(crate) async fn run(mut config: AgentConfig) -> anyhow::Result<Next> {
    worker::check("rk agent", &mut config.node, None)?;
    let _alone = preflight::alone(&config.node.data_dir)?;
    runtime::open_files::raise().context("raise the limit of open files")?;
    orphans::adopt();
    let kept = server_list::path(&config.node.data_dir);
    let servers = ServerList::spread(config.servers.clone(), &config.node.name, server_list::load(&kept));
    find_address(&mut config).await;
    // One for all stages: nobody would hear what comes between two.
    let mut asked: Asked = Box::pin(super::asked_to_stop());
    let options = config.join_options();
    let membership = tokio::select! {
        biased;
        stopped = &mut asked => return stopped.map(|()| Next::End),
        joined = membership(&options, &servers) => joined?,
    };
    tracing::info!(node = %config.node.name, servers = %servers.candidates().join(" "), "joined");
    machine_name::keep(&config.node.data_dir, &config.node.name)?;
    config.node.settle_in(&membership.network)?;
    // The names of servers may not have been known before.
    find_address(&mut config).await;
    Box::pin(work(config, servers, kept, membership, asked)).await
}

/// Ends when somebody wants rk to.
type Asked = BoxFuture<'static, anyhow::Result<()>>;

/// What a member does, until somebody stops it or it is to begin anew. `kept` is where it keeps its list of servers.
async fn work(
    config: AgentConfig,
    servers: ServerList,
    kept: PathBuf,
    membership: Membership,
    mut asked: Asked,
) -> anyhow::Result<Next> {
    let presented = Presented::new(&membership.client)?;
    let stop = CancellationToken::new();
    let client = client::https(HttpsConfig {
        servers: servers.clone(),
        ca_pem: membership.ca_pem.clone().into_bytes(),
        credentials: Credentials::Changing(presented.clone()),
        by_name: true,
    })?;
    let store = store_of_pods(&config);
    let informers = Informers::keeping(client.clone(), store.clone().map(|store| Kept::new(Arc::new(store))));
    tokio::spawn(server_list::follow(servers.clone(), informers.clone(), Some(kept)));
    tokio::spawn(heap::keep_small(stop.clone()));
    let worker = worker::start(&config.node, &membership.network, client, informers.clone(), None, stop.clone());
    let started = tokio::select! {
        started = Box::pin(accepted(worker, &config, &servers, &membership, &presented, informers.kept())) => started?,
        stopped = &mut asked => return stopped.map(|()| Next::End),
    };
    let Some(worker) = started else { return Ok(Next::Again) };
    crate::process::notify::ready();
    worker.runtime.images().share_with(sharing::peers(caller(&membership, &presented), servers.clone()));
    worker.node.serve_kubelet_port(Authority::ControlPlane(membership.ca_pem.clone()));
    let serving = standing::serve(caller(&membership, &presented), worker.node.clone());
    let (name, data_dir) = (config.node.name.clone(), config.node.data_dir.display().to_string());
    let own = watch::Sender::new(config.node.ip);
    tokio::spawn(address::follow(config.node.wish.clone(), config.servers.clone(), own.clone(), stop.clone()));
    tokio::spawn(moves::tell(worker.node.clone(), own.subscribe(), stop.clone()));
    let list = servers.clone();
    let tunnels = tokio::spawn(moves::anew(own.subscribe(), stop.clone(), move |turn| {
        standing::keep(list.standing(), None, serving.clone(), turn)
    }));
    let (watched, node) = (informers.clone(), worker.node.clone());
    let mut renewing = tokio::spawn(renewal::keep_fresh(
        config.join_options(),
        servers,
        membership,
        presented,
        watched,
        node,
        stop.clone(),
    ));
    let next = tokio::select! {
        stopped = &mut asked => stopped.map(|()| Next::End)?,
        ended = &mut renewing => ended?,
        () = worker.node.copied() => bail!(Copied { name, data_dir }),
    };
    let what = down::settle(Some(&worker.node).filter(|_| next == Next::End)).await;
    tracing::info!("{what}");
    stop.cancel();
    informers.shutdown().await;
    store.iter().for_each(Store::flush);
    worker.node.stopped().await;
    tunnels.await?;
    if next == Next::End {
        renewing.await?;
    } else if asked.now_or_never().is_some() {
        return Ok(Next::End);
    }
    Ok(next)
}

/// What pods need is kept on this machine, unless that is not wanted; a disk that does not take it keeps nobody from running pods.
fn store_of_pods(config: &AgentConfig) -> Option<Store> {
    let folder = config.kept();
    let opened = if config.offline_start {
        machine_secret(&config.join_options()).and_then(|secret| Ok(Some(Store::open(folder, secret.as_bytes())?)))
    } else {
        Store::remove(&folder).map(|()| None).with_context(|| format!("remove {}", folder.display()))
    };
    opened.unwrap_or_else(|error| {
        tracing::warn!(error = format!("{error:#}"), "nothing is kept for a start without a server");
        None
    })
}

/// The node is where it reaches the servers from, unless something else was said.
async fn find_address(config: &mut AgentConfig) {
    if let Some(ip) = address::towards(&config.servers, &config.node.wish, config.node.ip).await {
        config.node.ip = ip;
    }
}

/// Calls servers as this node, by the certificate that it has then.
fn caller(membership: &Membership, presented: &Arc<Presented>) -> Caller {
    let (ca_pem, identity) = (membership.ca_pem.clone(), presented.clone());
    Arc::new(move |server| Ok(Https::new(server, verified_tls(&ca_pem, Some(&identity))?).by_name()))
}

/// Starts the node. Where its certificate counts no more, the next start has another, if this machine may have one: `None` if it has
/// that already, and is to start anew.
async fn accepted(
    start: impl Future<Output = anyhow::Result<Worker>>,
    config: &AgentConfig,
    servers: &ServerList,
    membership: &Membership,
    presented: &Arc<Presented>,
    kept: Option<&Kept>,
) -> anyhow::Result<Option<Worker>> {
    let options = config.join_options();
    let mut looks = looks();
    // Who is not taken any more has no use for what the cluster's pods need.
    let forget = || kept.into_iter().for_each(|kept| kept.keeper().wipe());
    let started = tokio::select! {
        started = start => started,
        readmitted = readmitted(&options, servers, membership, &mut looks) => {
            forget();
            readmitted?;
            tracing::info!("this node has a certificate of the cluster's new authority, and starts anew");
            return Ok(None);
        }
    };
    if let Err(error) = &started
        && is_refused(error)
    {
        forget();
        renew(&options, servers, membership, presented).await?;
    }
    started.map(Some)
}

/// Whether the API server does not take this node.
fn is_refused(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StartError::Registration(RegistrationError::Refused { .. })))
}
