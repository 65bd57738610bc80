//! Hands the replicated volumes over to their other nodes when the host shuts down.
//!
//! ```text
//! each volume: its pods stop ─► unmount ─► the worker stops the device ─► the worker releases it
//! each pod:                                all its volumes are released ─► delete it, so that it is recreated
//! ```
//! Invariant: every wait has a time limit, after which the `device` is stopped by force. A primary that outlived the
//! network would be suspended, and would block the host's unmounts permanently.

pub(crate) mod device;
mod rules;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client::{Api, EventType, ObjectKey};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use objects::pods::{is_terminal, uses_claim};
use objects::replicated_volumes::is_replicated;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::drbd::Resource;
use super::{ReplicaHandle, ReplicaStatus};
use crate::pods::cleanup;
use crate::pods::graceful_node_shutdown::{StoppingPod, has_running_containers};
use crate::volumes::VolumeContext;

/// For the unmount, which writes the page cache, and for the worker.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(12);
/// For each change in the API, which may have no quorum.
const API_TIMEOUT: Duration = Duration::from_secs(5);

struct StoppingVolume {
    name: String,
    handle: Arc<ReplicaHandle>,
    /// `None` unless pods get the volume from its device.
    claim: Option<ObjectKey>,
    /// Cancelled when the volume is released, or its time is over.
    finished: CancellationToken,
}

/// Stops all replicas. Returns the PVCs whose pods are being recreated on another node.
pub(crate) async fn hand_over(context: &VolumeContext, pods: &[StoppingPod]) -> Vec<ObjectKey> {
    let replicas = context.replicated.replicas.borrow().clone();
    let volumes: Vec<_> =
        replicas.into_iter().map(|(name, handle)| StoppingVolume::new(context, name, handle)).collect();

    // A transfer would keep a device open, and must not report success for a volume that was unmounted meanwhile.
    context.transfers.disconnect_all();

    let stops = join_all(volumes.iter().map(|volume| volume.stop(context, pods)));
    let moves = join_all(pods.iter().map(|pod| move_pod(context, pod, &volumes)));
    let (_, claims) = tokio::join!(stops, moves);

    // These have no worker, or one that has not read its device yet.
    device::force_stop_all(&context.config.root).await;

    claims.into_iter().flatten().collect()
}

/// Waits until no primary on another node needs the API to continue without this node.
pub(crate) async fn peers_are_independent(context: &VolumeContext) {
    let replicas = context.replicated.replicas.borrow().clone();
    let is_awaited = |status: &ReplicaStatus| rules::is_counted_on(&status.record, &context.config.name);

    for handle in replicas.values() {
        drop(handle.status.subscribe().wait_for(|status| !status.as_ref().is_some_and(is_awaited)).await);
    }
}

impl StoppingVolume {
    fn new(context: &VolumeContext, name: String, handle: Arc<ReplicaHandle>) -> Self {
        let volume = context.replicated.volume(&name).filter(|volume| is_replicated(volume));
        let claim = volume.and_then(|volume| {
            let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
            Some(ObjectKey::new(reference.namespace.as_deref()?, reference.name.as_deref()?))
        });

        Self { name, handle, claim, finished: CancellationToken::new() }
    }

    fn is_used_by(&self, pod: &Pod) -> bool {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();

        !is_terminal(pod)
            && self.claim.as_ref().is_some_and(|claim| claim.namespace == namespace && uses_claim(pod, &claim.name))
    }

    /// Returns `None` if the volume's stop has finished without such a status.
    async fn wait_for(&self, is_met: impl Fn(&ReplicaStatus) -> bool) -> Option<ReplicaStatus> {
        let mut status = self.handle.status.subscribe();

        tokio::select! {
            biased;
            met = status.wait_for(|status| status.as_ref().is_some_and(&is_met)) => met.ok()?.clone(),
            () = self.finished.cancelled() => None,
        }
    }

    fn stop_worker(&self) {
        self.handle.is_stopping.store(true, Ordering::Relaxed);
        self.handle.wake.notify_one();
    }

    async fn stop(&self, context: &VolumeContext, pods: &[StoppingPod]) {
        let _finished = self.finished.clone().drop_guard();
        let users: Vec<_> = pods.iter().filter(|one| self.is_used_by(&one.pod)).collect();

        join_all(users.iter().map(|user| user.finished.cancelled())).await;

        let have_stopped = !users.iter().any(|user| has_running_containers(&context.runtime, &user.uid));

        let status = self.handle.status.borrow().clone();
        let Some(status) = status else { return self.stop_worker() };
        let resource = Resource::new(&status.record.name, status.record.port);

        let are_killed = kill_remaining_processes(context, &resource, &users)
            .inspect_err(|error| tracing::warn!(volume = self.name, %error, "cannot kill the users of a volume"))
            .is_ok();

        let release = async {
            if let Err(error) = device::unmount(&context.config.root, &resource).await {
                tracing::warn!(volume = self.name, %error, "cannot unmount a replicated volume");
            }

            self.stop_worker();
            self.wait_for(|status| !status.is_running).await;
        };

        if have_stopped && are_killed && timeout(RELEASE_TIMEOUT, Box::pin(release)).await.is_ok() {
            tracing::info!(volume = self.name, "stopped the replica for the shutdown");
        } else {
            self.stop_worker();
            device::force_stop(&context.config.root, &resource).await;
        }

        let released = self.wait_for(|status| rules::is_released(&status.record, &context.config.name));
        if timeout(API_TIMEOUT, released).await.is_err() {
            tracing::warn!(volume = self.name, "cannot record that the replica has stopped; failover will take longer");
        }
    }
}

/// Processes can outlive their container in a shared PID namespace, and containers can outlive their Pod object. After
/// the unmount, the worker could no longer find them to fence the device.
fn kill_remaining_processes(
    context: &VolumeContext,
    resource: &Resource,
    users: &[&StoppingPod],
) -> std::io::Result<()> {
    let mounts = device::mounts(resource)?;
    let pods_dir = context.config.pods_root().canonicalize()?;

    for pod in context.runtime.list_pods() {
        let uid = pod.spec.id.as_str();
        let has_mount = mounts.iter().any(|point| point.starts_with(pods_dir.join(uid)));

        if has_mount || users.iter().any(|user| user.uid == uid) {
            context.runtime.kill_cgroup(&pod.cgroup_path)?;
        }
    }

    Ok(())
}

/// Deletes the pod if its replacement can run on the other node, and then returns one of its PVCs.
async fn move_pod(context: &VolumeContext, stopping: &StoppingPod, volumes: &[StoppingVolume]) -> Option<ObjectKey> {
    let node = &context.config.name;
    let used: Vec<_> = volumes.iter().filter(|volume| volume.is_used_by(&stopping.pod)).collect();
    let claim = used.first()?.claim.clone()?;

    stopping.finished.cancelled().await;

    let mut records = Vec::new();
    for volume in used {
        let status = volume.wait_for(|status| rules::is_released(&status.record, node)).await?;
        records.push((volume.claim.as_ref()?.name.as_str(), status.record));
    }

    let key = ObjectKey::of(&*stopping.pod);
    let delete = async {
        // The informer's copy may lack the managed fields.
        let pod = match Api::<Pod>::namespaced(context.client.clone(), &key.namespace).get_opt(&key.name).await {
            // A node may read only its own pods, so it gets 403 for a deleted one.
            Err(kube::Error::Api(status)) if status.code == 403 => None,
            found => found.ok()?,
        };

        // The volume controller may have been faster. A server must then wait for the replacement too.
        let Some(pod) = pod.filter(|pod| pod.metadata.uid == stopping.pod.metadata.uid) else { return Some(claim) };

        if has_running_containers(&context.runtime, &stopping.uid) {
            return None;
        }

        if let Err(reason) = rules::check_move(&pod, &records, node, |name| context.node.get("", name)) {
            tracing::info!(pod = %key, reason, "the pod does not move with its replicated volume");
            return None;
        }

        let message = "Deleting the pod: its node is shutting down, and has released its replicated volumes";
        context.pod_event(&pod, EventType::Normal, "VolumeHandover", message);
        cleanup::delete_object(context, &pod).await;
        tracing::info!(pod = %key, "deleted the pod, so that it is recreated on the other node of its volumes");

        Some(claim)
    };

    timeout(API_TIMEOUT, Box::pin(delete)).await.ok().flatten()
}
