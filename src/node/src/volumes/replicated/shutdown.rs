//! Hands the replicated volumes over to their other nodes when the host shuts down.
//!
//! ```text
//! each volume: its pods stop ─► unmount ─► the worker stops the device ─► the worker releases it
//! ```
//! The volume controller then deletes the pods, as in a failover.
//!
//! Invariant: every wait has a time limit, after which the `device` is stopped by force. A primary that outlived the
//! network would be suspended, and would block the host's unmounts permanently.

pub(crate) mod device;
mod rules;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client::ObjectKey;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use objects::pods::{is_terminal, uses_claim};
use objects::replicated_volumes::is_replicated;
use tokio::time::timeout;

use super::drbd::Resource;
use super::{ReplicaHandle, ReplicaStatus};
use crate::pods::graceful_node_shutdown::{StoppingPod, has_running_containers};
use crate::volumes::VolumeContext;

/// For the unmount, which writes the page cache, and for the worker.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(12);
/// For the change in the API, which may have no quorum.
const API_TIMEOUT: Duration = Duration::from_secs(5);

struct StoppingVolume {
    name: String,
    handle: Arc<ReplicaHandle>,
    /// `None` unless pods get the volume from its device.
    claim: Option<ObjectKey>,
}

/// Stops all replicas. Returns the PVCs whose pods are expected to start on another node.
pub(crate) async fn hand_over(context: &VolumeContext, pods: &[StoppingPod]) -> Vec<ObjectKey> {
    let replicas = context.replicated.replicas.borrow().clone();
    let volumes: Vec<_> =
        replicas.into_iter().map(|(name, handle)| StoppingVolume::new(context, name, handle)).collect();

    // A transfer would keep a device open, and must not report success for a volume that was unmounted meanwhile.
    context.transfers.disconnect_all();

    join_all(volumes.iter().map(|volume| volume.stop(context, pods))).await;

    // These have no worker, or one that has not read its device yet.
    device::force_stop_all(&context.config.root).await;

    volumes.into_iter().filter(|volume| volume.is_moving(context, pods)).filter_map(|volume| volume.claim).collect()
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

        Self { name, handle, claim }
    }

    fn is_used_by(&self, pod: &Pod) -> bool {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();

        !is_terminal(pod)
            && self.claim.as_ref().is_some_and(|claim| claim.namespace == namespace && uses_claim(pod, &claim.name))
    }

    fn is_moving(&self, context: &VolumeContext, pods: &[StoppingPod]) -> bool {
        let Some(status) = self.handle.status.borrow().clone() else { return false };
        let successor = rules::successor(&status.record, &context.config.name);
        let Some(successor) = successor.and_then(|name| context.node.get("", name)) else { return false };

        pods.iter().any(|one| self.is_used_by(&one.pod) && rules::is_recreated_on(&one.pod, &successor))
    }

    async fn wait_for(&self, is_met: impl Fn(&ReplicaStatus) -> bool) {
        let mut status = self.handle.status.subscribe();

        drop(status.wait_for(|status| status.as_ref().is_some_and(&is_met)).await);
    }

    fn stop_worker(&self) {
        self.handle.is_stopping.store(true, Ordering::Relaxed);
        self.handle.wake.notify_one();
    }

    async fn stop(&self, context: &VolumeContext, pods: &[StoppingPod]) {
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
    let mounts = resource.mounts()?;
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
