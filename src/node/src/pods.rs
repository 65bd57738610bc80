//! The pod dispatcher: routes every pod update and every runtime event to that pod's worker.
//!
//! One worker task per pod UID performs all of the pod's steps in order (`worker`, `start`, `stop`). A pod that is
//! recreated under the same name is a different pod. At startup, pods that exist in the runtime but not in the API are
//! removed.

pub(crate) mod address_policy;
pub(crate) mod admission;
mod admission_step;
pub(crate) mod cleanup;
mod condition_admission;
mod container_memory;
mod container_users;
mod critical_pod_preemption;
mod deferred_resize;
pub(crate) mod directory;
mod file_names;
pub(crate) mod graceful_node_shutdown;
mod hooks;
mod log_files;
mod observe;
pub(crate) mod probes;
pub(crate) mod qos_cgroups;
mod resize;
mod resource_claims;
pub(crate) mod runtime_class;
mod sandbox;
mod start;
pub(crate) mod static_pods;
mod status_reporter;
mod stop;
pub(crate) mod termination_metrics;
mod worker;
pub(crate) mod worker_registry;

use std::sync::Arc;
use std::time::Duration;

use client::restart_on_panic::run_with_restart;
use client::{Change, EventType, Informer};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Node as NodeObject, Pod, Service};
use net::Net;
use objects::pods::is_terminal;
use runtime::{Event, Runtime};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;

use self::admission::PodAdmission;
use self::probes::ProbeContext;
use self::static_pods::{PodSources, is_static};
use self::termination_metrics::TerminationCounter;
use self::worker_registry::PodWorkers;
use crate::context::{Context, deref_to_base};
use crate::devices::DeviceManager;
use crate::devices::dra::DraManager;
use crate::images::{ImageContext, ImagePuller};
use crate::metrics::kubelet_metrics::KubeletMetrics;
use crate::network::NetworkContext;
use crate::network::cni_networks::CniNetworks;
use crate::network::policies::PolicyCoverage;
use crate::node_status::health::NodeHealth;
use crate::node_status::machine::MachineInfo;
use crate::volumes::VolumeContext;
use crate::volumes::csi::CsiManager;

/// The minimum interval between status updates caused by device health. A plugin may flap, and each change rewrites the
/// statuses of all pods with devices. Upstream's kubelet uses this period for all statuses.
const MIN_DEVICE_UPDATE_INTERVAL: Duration = Duration::from_secs(10);

/// The handles that pod workers need. A worker drives most other subsystems, so it also holds their contexts.
pub(crate) struct PodContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) net: Net,
    pub(crate) services: Informer<Service>,
    pub(crate) machine: Arc<MachineInfo>,
    pub(crate) health: watch::Sender<NodeHealth>,
    pub(crate) metrics: Arc<KubeletMetrics>,
    pub(crate) static_pods: Arc<PodSources>,
    pub(crate) admission: PodAdmission,
    pub(crate) workers: Arc<PodWorkers>,
    pub(crate) terminations: TerminationCounter,
    pub(crate) devices: Arc<DeviceManager>,
    pub(crate) claims: Arc<DraManager>,
    pub(crate) csi: Arc<CsiManager>,
    pub(crate) puller: Arc<ImagePuller>,
    pub(crate) cni_networks: Arc<CniNetworks>,
    pub(crate) policies: Arc<PolicyCoverage>,
    pub(crate) image_context: Arc<ImageContext>,
    pub(crate) volume_context: Arc<VolumeContext>,
    pub(crate) probe_context: Arc<ProbeContext>,
    pub(crate) network_context: Arc<NetworkContext>,
}

deref_to_base!(PodContext);

impl PodContext {
    /// This node's Node object without devices, which are not counted by requests.
    pub(crate) fn node_for_admission(&self) -> Option<Arc<NodeObject>> {
        self.own_node().map(|node| self.devices.strip_device_resources(node))
    }
}

/// Dispatches events. Never returns.
pub(crate) fn task(context: &Arc<PodContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(run(context))
}

async fn run(context: Arc<PodContext>) {
    let mut events = context.runtime.events();
    context.pods.synced().await;
    context.node.synced().await;
    context.services.synced().await;
    // Subscribe before the first list, so that no deletion is missed.
    let mut changes = context.pods.subscribe();
    let mut cleared = context.pods.is_synced_from_server();
    if cleared {
        cleanup::remove_orphans(&context).await;
    } else {
        crate::offline::restore_pod_ips(&context, &context.net);
    }
    let devices = context.devices.changes();
    let users = || [context.devices.holders(), context.claims.users()].concat();
    let mut health = Box::pin(rate_limited(devices, || users().iter().for_each(|uid| context.workers.wake(uid))));
    loop {
        tokio::select! {
            // While no server responds, a pod that is unknown here may still be meant to run.
            () = context.pods.synced_from_server(), if !cleared => {
                cleared = true;
                cleanup::remove_orphans(&context).await;
            }
            change = changes.next() => match change {
                Some(change) => {
                    let more = std::iter::from_fn(|| changes.try_next());
                    let known = deletions_first(std::iter::once(change).chain(more).collect());
                    known.iter().for_each(|change| dispatch(&context, change));
                }
                None => return,
            },
            event = events.recv() => if !dispatch_runtime_event(&context, event) { return },
            () = &mut health => return,
        }
    }
}

/// Calls `notify` on changes, rate-limited: the first change at once, and always after the last one.
async fn rate_limited(mut changes: watch::Receiver<()>, notify: impl Fn()) {
    while changes.changed().await.is_ok() {
        notify();
        tokio::time::sleep(MIN_DEVICE_UPDATE_INTERVAL).await;
    }
}

/// Wakes the workers that a runtime event concerns. Returns false when the event stream has closed.
fn dispatch_runtime_event(context: &PodContext, event: Result<Event, RecvError>) -> bool {
    match event {
        Ok(Event::ContainerStarted { pod, .. }) => context.workers.wake(pod.as_str()),
        Ok(Event::ContainerExited { pod, .. }) => context.workers.wake(pod.as_str()),
        Ok(Event::PodGone { pod, reason }) => {
            report_sandbox_loss(context, pod.as_str(), &reason);
            context.workers.wake(pod.as_str());
        }
        Ok(Event::Resync) | Err(RecvError::Lagged(_)) => context.workers.wake_all(),
        Err(RecvError::Closed) => return false,
    }
    true
}

/// Sorts deletions first, because a pod may have been scheduled here only because another one was deleted.
fn deletions_first(mut changes: Vec<Change<Pod>>) -> Vec<Change<Pod>> {
    changes.sort_by_key(|change| !matches!(change, Change::Deleted(_)));
    changes
}

fn dispatch(context: &Arc<PodContext>, change: &Change<Pod>) {
    let pod = change.object();
    if !context.is_bound_here(pod) {
        return;
    }
    let Some(uid) = pod.metadata.uid.as_deref() else { return };
    let gone = matches!(change, Change::Deleted(_));
    // The scheduler has already reassigned the pod's resources, even while its containers are still stopping.
    if gone && context.admission.release(uid) {
        context.workers.wake_all();
    }
    let is_left = || context.runtime.pod_status(&uid.into()).is_ok() || context.config.pod_root(uid).exists();
    if (context.workers.has(uid) || needs_worker(pod, gone, is_left))
        && let Some((desired, wake)) = context.workers.update(uid, pod, gone)
    {
        let (stop, context, uid) = (context.stop.clone(), context.clone(), uid.to_owned());
        let tasks = context.tasks.clone();
        let run = move || -> BoxFuture<'static, ()> {
            Box::pin(worker::PodWorker::new(context.clone(), desired.clone(), wake.clone()).run())
        };
        tasks.spawn(Box::pin(async move { stop.run_until_cancelled(run_with_restart(&uid, run)).await }));
    }
}

/// Reports a lost sandbox. Without an event, the following restarts would be unexplained.
fn report_sandbox_loss(context: &PodContext, uid: &str, reason: &str) {
    let Some(pod) = context.workers.pod(uid) else { return };
    tracing::warn!(
        namespace = pod.metadata.namespace,
        name = pod.metadata.name,
        reason,
        "pod sandbox was lost; its \
        containers were killed"
    );
    let message = format!("Pod sandbox was lost and its containers were killed: {reason}");
    context.pod_event(&pod, EventType::Warning, "SandboxLost", message);
}

/// A finished or deleted pod needs a worker only while something of it remains on the node (`is_left`) or its object is
/// waiting for termination.
fn needs_worker(pod: &Pod, gone: bool, is_left: impl Fn() -> bool) -> bool {
    // A static pod's mirror pod is recreated whenever it is deleted.
    let is_awaited = !gone && (!is_terminal(pod) || pod.metadata.deletion_timestamp.is_some() || is_static(pod));
    is_awaited || is_left()
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn device_health_updates_are_rate_limited_and_keep_the_last() {
        let (health, changes) = watch::channel(());
        let (now, told) = (Cell::new(0), RefCell::new(Vec::new()));
        let flap = async {
            for _ in 0..250 {
                now.set(now.get() + 1);
                health.send_replace(());
                tokio::time::advance(Duration::from_millis(100)).await;
            }
            tokio::time::advance(MIN_DEVICE_UPDATE_INTERVAL).await;
            drop(health);
        };
        tokio::join!(rate_limited(changes, || told.borrow_mut().push(now.get())), flap);
        let told = told.into_inner();
        assert!(told.len() <= 5 && told.first() <= Some(&2) && told.last() == Some(&250), "{told:?}");
    }

    #[test]
    fn pod_deleted_without_a_worker_is_cleaned_up() {
        let pod = |deleted: Option<&str>, phase: &str| -> Pod {
            let metadata = serde_json::json!({"deletionTimestamp": deleted});
            serde_json::from_value(serde_json::json!({"metadata": metadata, "status": {"phase": phase}})).unwrap()
        };
        let deleted = Some("2026-01-01T00:00:00Z");
        for last in [pod(None, "Succeeded"), pod(None, "Running"), pod(deleted, "Running")] {
            assert!(needs_worker(&last, true, || true) && !needs_worker(&last, true, || false));
        }
        assert!(needs_worker(&pod(None, "Running"), false, || false));
        assert!(needs_worker(&pod(deleted, "Failed"), false, || false));
        assert!(
            needs_worker(&pod(None, "Failed"), false, || true) && !needs_worker(&pod(None, "Failed"), false, || false)
        );
    }

    #[test]
    fn deletions_are_dispatched_before_additions() {
        let pod = |uid: &str| {
            let metadata = serde_json::json!({"metadata": {"uid": uid}});
            Arc::new(serde_json::from_value::<Pod>(metadata).unwrap())
        };
        let bound = Change::Modified { old: pod("new"), new: pod("new") };
        let changes = deletions_first(vec![bound, Change::Deleted(pod("old")), Change::Added(pod("same-name"))]);
        let order: Vec<_> = changes.iter().map(|change| change.object().metadata.uid.as_deref().unwrap()).collect();
        assert_eq!(order, ["old", "new", "same-name"]);
    }
}
