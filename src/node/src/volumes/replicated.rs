//! The node side of replicated volumes ([`objects::replicated_volumes`]). One `worker` for each replica applies the
//! `plan` to its `files` and its `drbd` device. `access` gives the device to pods and volume transfers.
//!
//! The kernel does the replication, so it continues while rk is stopped. A node without `drbdsetup` watches nothing.

pub(super) mod access;
mod comparison;
mod disk_monitor;
mod drbd;
mod files;
pub(crate) mod host;
mod loop_device;
mod peer_timer;
mod plan;
mod resync_pacing;
pub(crate) mod shutdown;
#[cfg(test)]
mod simulation;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client::{Informer, Scope, format_error};
use exposition::Exposition;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use net::{Net, ReplicationPorts};
use objects::replicated_volumes::{self, NODE_LABELS, PORTS, Replication};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::plan::{Connection, Device, Role};
use self::worker::Worker;
use crate::network::node_changes::affects_readiness;
use crate::network::peer_liveness::{DeadPeers, PeerAddresses};
use crate::volumes::VolumeContext;

/// In the agent's directory. See [`drbd::Resource::unfence`].
const LOCK_FILE: &str = "replicated-volumes.lock";
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The node's state of its replicas.
pub(crate) struct ReplicatedVolumes {
    net: Net,
    peers: watch::Receiver<PeerAddresses>,
    dead_peers: watch::Receiver<DeadPeers>,
    /// One for each of the [`NODE_LABELS`]. Set if the host has DRBD's tools.
    informers: OnceLock<[Informer<PersistentVolume>; 2]>,
    /// By the name of the PersistentVolume.
    replicas: watch::Sender<BTreeMap<String, Arc<ReplicaHandle>>>,
    /// Signals changes of volumes, pods and peers to the workers.
    changes: watch::Sender<()>,
    /// Signals a new [`ReplicaStatus`] to the disk monitor.
    status_changed: Notify,
}

/// What a worker shares with the users of its replica.
#[derive(Default)]
struct ReplicaHandle {
    record_name: String,
    wake: Notify,
    /// `None` until the worker has read the device.
    status: watch::Sender<Option<ReplicaStatus>>,
    /// The number of volume transfers that need the device.
    transfers: AtomicUsize,
    formatting: tokio::sync::Mutex<()>,
    has_formatted: AtomicBool,
    /// The host is shutting down, and no pod uses the device any more. The worker releases the volume and stops the device.
    is_stopping: AtomicBool,
    is_disk_hung: AtomicBool,
    /// Counts the kernel's events about the connection. Each one may have interrupted a comparison.
    connection_changes: AtomicUsize,
}

#[derive(Clone)]
struct ReplicaStatus {
    /// Whether this node may mount the device.
    is_ready: bool,
    /// Whether the DRBD device exists.
    is_running: bool,
    record: Replication,
}

impl ReplicatedVolumes {
    pub(crate) fn new(net: Net, peers: watch::Receiver<PeerAddresses>, dead_peers: watch::Receiver<DeadPeers>) -> Self {
        Self {
            net,
            peers,
            dead_peers,
            informers: OnceLock::new(),
            replicas: watch::Sender::default(),
            changes: watch::Sender::new(()),
            status_changed: Notify::new(),
        }
    }

    pub(super) fn volume(&self, name: &str) -> Option<Arc<PersistentVolume>> {
        self.informers.get()?.iter().find_map(|informer| informer.get("", name))
    }

    fn volumes(&self) -> Vec<Arc<PersistentVolume>> {
        self.informers.get().into_iter().flatten().flat_map(Informer::list).collect()
    }

    /// The metrics in the Prometheus text format. They read the kernel, which sends no events during a resync.
    pub(crate) async fn metrics(&self, node: &str) -> String {
        let replicas = self.replicas.borrow().clone();
        if replicas.is_empty() {
            return String::new();
        }
        let Ok(kernel) = drbd::State::read().await else { return String::new() };
        let mut rows = Vec::new();
        for (volume, handle) in replicas {
            let Some(ReplicaStatus { record, .. }) = handle.status.borrow().clone() else { continue };
            let Ok(device) = kernel.device(&drbd::Resource::new(&record.name, record.port)) else { continue };
            let has = |test: fn(Device) -> bool| u64::from(device.is_some_and(test));
            let is_current = record.replica(node).is_some_and(replicated_volumes::Replica::is_current);
            let (connected, suspended) =
                (has(|one| one.connection == Connection::Connected), has(|one| one.role == Role::Suspended));
            rows.push((
                volume,
                [is_current.into(), connected, suspended, device.map_or(0, |one| one.out_of_sync_bytes)],
            ));
        }
        let families = [
            ("rk_volume_replica_current", "Whether this node's replica has all writes."),
            ("rk_volume_replica_connected", "Whether this node's replica is connected to the other one."),
            ("rk_volume_replica_suspended", "Whether writes wait for the other replica or for quorum."),
            ("rk_volume_replica_out_of_sync_bytes", "Data that remains to be resynchronized."),
        ];
        let mut text = String::new();
        for (index, (name, help)) in families.into_iter().enumerate().filter(|_| !rows.is_empty()) {
            text.family(name, "gauge", help);
            for (volume, values) in &rows {
                text.sample(name, &[("persistentvolume", volume)], values[index]);
            }
        }
        text
    }
}

/// Runs the node's replicas. Never returns.
pub(crate) fn task(context: &Arc<VolumeContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(async move {
        let support = host::support().await;
        let replicas = async {
            while support.is_some() {
                let Err(error) = run(&context).await else { return };
                tracing::warn!(%error, "cannot run the replicas of volumes; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        tokio::join!(
            host::publish(&context, support.as_deref()),
            replicas,
            forward_drbd_events(&context),
            disk_monitor::run(&context.replicated)
        );
    })
}

async fn run(context: &Arc<VolumeContext>) -> io::Result<()> {
    let state = &context.replicated;
    let scope = |label| Scope { labels: Some(format!("{label}={}", context.config.name)), ..Scope::all() };
    let informers = state.informers.get_or_init(|| NODE_LABELS.map(|label| context.informers.scoped(scope(label))));
    let path = context.config.root.join(LOCK_FILE);
    let lock = tokio::task::spawn_blocking(move || File::create(path).and_then(|file| file.lock().map(|()| file)));
    let lock = Arc::new(lock.await??);
    access::remove_stale_mounts(context)?;
    let [mut first, mut second] = informers.each_ref().map(Informer::subscribe);
    let (mut pods, mut nodes, mut peers) = (context.pods.subscribe(), context.node.subscribe(), state.peers.clone());
    let mut dead_peers = state.dead_peers.clone();
    tokio::join!(informers[0].synced(), informers[1].synced(), context.pods.synced());
    state.replicas.send_replace(BTreeMap::new());
    let (mut workers, mut ports, mut sweep_at) = (FuturesUnordered::new(), None, Some(Instant::now()));
    let (mut has_new_volumes, mut retry_at) = (true, None);
    loop {
        if std::mem::take(&mut has_new_volumes) {
            let is_restricted = restrict_ports(context, &mut ports).await;
            retry_at = (!is_restricted).then(|| Instant::now() + RETRY_DELAY);
            // A new replica must not listen before its port is restricted. A running one listens already, and needs its
            // worker to resume after a suspension.
            let running = if is_restricted {
                Vec::new()
            } else {
                drbd::resources(&context.config.root).await.unwrap_or_default()
            };
            let is_running = |record: &Replication| running.iter().any(|one| one.record_name() == record.name);
            workers.extend(start_workers(context, &lock, |record| is_restricted || is_running(record)));
        }
        state.changes.send_replace(());
        let sweep = async {
            client::backoff::until(sweep_at).await;
            tokio::join!(informers[0].synced_from_server(), informers[1].synced_from_server());
        };
        let node_changed = async {
            while let Some(change) = nodes.next().await {
                if affects_readiness(&change) {
                    return true;
                }
            }
            false
        };
        let pod_changed = async {
            while let Some(change) = pods.next().await {
                if has_claims(change.object()) {
                    return true;
                }
            }
            false
        };
        tokio::select! {
            Some(_) = first.next() => has_new_volumes = true,
            Some(_) = second.next() => has_new_volumes = true,
            Ok(()) = peers.changed() => has_new_volumes = true,
            () = client::backoff::until(retry_at) => has_new_volumes = true,
            is_running = pod_changed => if !is_running { return Ok(()) },
            is_running = node_changed => if !is_running { return Ok(()) },
            Ok(()) = dead_peers.changed() => {}
            Some(name) = workers.next() => {
                state.replicas.send_modify(|replicas| drop(replicas.remove::<String>(&name)));
                (has_new_volumes, sweep_at) = (true, Some(Instant::now()));
            }
            () = sweep => sweep_at = remove_orphans(context).await.err().map(|error| {
                tracing::debug!(%error, "cannot stop a replica that has no volume; retrying");
                Instant::now() + RETRY_DELAY
            }),
        }
    }
}

/// Updates the packet rules, which are those of `applied`. Returns whether they are up to date.
async fn restrict_ports(context: &VolumeContext, applied: &mut Option<ReplicationPorts>) -> bool {
    let wanted = replication_ports(context);
    if wanted != *applied
        && let Err(error) = context.replicated.net.set_replication_ports(wanted.clone()).await
    {
        tracing::warn!(error = %format_error(&error), "cannot restrict the replication ports; retrying");
        return false;
    }
    *applied = wanted;
    true
}

fn has_claims(pod: &Pod) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.any(|volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some())
}

/// Starts a worker for each new volume. It is aborted if its future is dropped, and returns the volume's name.
fn start_workers(
    context: &Arc<VolumeContext>,
    lock: &Arc<File>,
    may_start: impl Fn(&Replication) -> bool,
) -> Vec<BoxFuture<'static, String>> {
    let state = &context.replicated;
    let start = |volume: Arc<PersistentVolume>| -> Option<BoxFuture<'static, String>> {
        let name = volume.metadata.name.clone().filter(|name| !state.replicas.borrow().contains_key(name))?;
        let record = replicated_volumes::record(&volume).filter(&may_start)?;
        let handle = Arc::new(ReplicaHandle { record_name: record.name.clone(), ..ReplicaHandle::default() });
        state.replicas.send_modify(|replicas| drop(replicas.insert(name.clone(), handle.clone())));
        let worker = Worker::new(context, handle, (volume, record), lock.clone());
        let task = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(worker.run()));
        Some(Box::pin(async move {
            if let Err(error) = task.await {
                tracing::error!(volume = name, %error, "the task of a replica failed; restarting it");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            name
        }))
    };
    state.volumes().into_iter().filter_map(start).collect()
}

/// Only the node of the other replica may connect to a port. `None` without replicas.
fn replication_ports(context: &VolumeContext) -> Option<ReplicationPorts> {
    let records: Vec<_> =
        context.replicated.volumes().iter().filter_map(|one| replicated_volumes::record(one)).collect();
    let addresses = context.replicated.peers.borrow();
    let of_record =
        |record: &Replication| Some((addresses.of(&record.pair(&context.config.name)?[1].node)?, record.port));
    let peers: BTreeSet<_> = records.iter().filter_map(of_record).collect();
    let address = addresses.own().filter(|_| !records.is_empty())?;
    Some(ReplicationPorts { address, ports: PORTS, peers: peers.into_iter().collect() })
}

/// Stops the resources whose volume no longer names this node. Their files stay.
async fn remove_orphans(context: &VolumeContext) -> io::Result<()> {
    let resources = drbd::resources(&context.config.root).await?;
    let records: Option<Vec<_>> =
        context.replicated.volumes().iter().map(|one| replicated_volumes::record(one)).collect();
    // Any resource may belong to a volume whose record is damaged.
    let Some(records) = records else { return Ok(()) };
    // A resource that is being started has no minor number yet.
    let has_volume = |resource: &drbd::Resource| {
        records.iter().any(|record| record.name == resource.record_name() && [0, record.port].contains(&resource.minor))
    };
    for resource in resources.iter().filter(|resource| !has_volume(resource)) {
        if resource.state().await?.is_some_and(|device| device.role == Role::Suspended) {
            host::abort(&context.runtime, &context.config.root, resource).await?;
        }
        host::stop(resource).await?;
        tracing::warn!(replica = resource.record_name(), "stopped a replica that has no volume; its files remain");
    }
    Ok(())
}

/// Wakes a worker when the kernel reports a change of its device.
async fn forward_drbd_events(context: &VolumeContext) {
    let state = &context.replicated;
    let mut replicas = state.replicas.subscribe();
    let mut last_error = None;
    while replicas.wait_for(|all| !all.is_empty()).await.is_ok() {
        let forward = async {
            drbd::load(&context.config.root).await?;
            let mut child = drbd::watch()?;
            let mut lines = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?).lines();
            while let Some(line) = lines.next_line().await? {
                let (name, replicas) = (drbd::record_name(&line), state.replicas.borrow());
                for handle in replicas.values().filter(|one| name == Some(&one.record_name)) {
                    handle.connection_changes.fetch_add(drbd::is_connection_change(&line).into(), Ordering::Relaxed);
                    handle.wake.notify_one();
                }
            }
            Err::<(), _>(io::Error::other("the process has exited"))
        };
        let ended = tokio::select! {
            ended = forward => ended,
            _ = replicas.wait_for(BTreeMap::is_empty) => Ok(()),
        };
        if let Err(error) = ended {
            let text = error.to_string();
            if last_error.replace(text.clone()) != Some(text) {
                tracing::warn!(%error, "cannot watch DRBD's events; retrying");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
