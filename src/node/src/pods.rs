//! The pods of this node: every change of a pod and every event of the runtime goes to the worker of that pod.
//!
//! One worker task per pod UID does everything for it in order (`worker`, `start`, `stop`); a pod that comes back
//! under the same name is another pod. What the runtime holds of pods the API does not know is cleared at the start.

pub(crate) mod admit;
mod arrival;
mod claims;
pub(crate) mod classes;
pub(crate) mod cleanup;
mod closed;
pub(crate) mod ended;
mod handler;
mod hooks;
mod observe;
pub(crate) mod probes;
mod report;
mod resize;
pub(crate) mod rest;
mod room;
mod sandbox;
mod start;
pub(crate) mod statics;
mod stop;
mod users;
mod wishes;
mod worker;
pub(crate) mod workers;

use std::sync::Arc;
use std::time::Duration;

use client::persist::persist;
use client::{Change, EventType, Informer};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Node as NodeObject, Pod, Service};
use net::Net;
use objects::pods::is_terminal;
use runtime::{Event, Runtime};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;

use self::admit::Admission;
use self::ended::Ended;
use self::probes::ProbeContext;
use self::statics::{Statics, is_static};
use self::workers::Workers;
use crate::context::{Context, deref_to_base};
use crate::devices::Devices;
use crate::devices::claims::Claims;
use crate::images::{ImageContext, Puller};
use crate::metrics::deeds::Deeds;
use crate::network::NetworkContext;
use crate::network::policies::Covered;
use crate::network::wires::Wires;
use crate::node_status::health::Health;
use crate::node_status::machine::Machine;
use crate::volumes::VolumeContext;
use crate::volumes::csi::Csi;

/// Between what devices have to tell: a plugin may change its mind all the time, and each time the statuses of all pods with devices are
/// written. Upstream's kubelet has this period for all statuses.
const SPACING: Duration = Duration::from_secs(10);

/// The handles that pod workers need. A worker drives most other subsystems, so it also holds their contexts.
pub(crate) struct PodContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) net: Net,
    pub(crate) services: Informer<Service>,
    pub(crate) machine: Arc<Machine>,
    pub(crate) health: watch::Sender<Health>,
    pub(crate) deeds: Arc<Deeds>,
    pub(crate) statics: Arc<Statics>,
    pub(crate) admission: Admission,
    pub(crate) workers: Arc<Workers>,
    pub(crate) ended: Ended,
    pub(crate) devices: Arc<Devices>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) csi: Arc<Csi>,
    pub(crate) puller: Arc<Puller>,
    pub(crate) wires: Arc<Wires>,
    pub(crate) policies: Arc<Covered>,
    pub(crate) image_context: Arc<ImageContext>,
    pub(crate) volume_context: Arc<VolumeContext>,
    pub(crate) probe_context: Arc<ProbeContext>,
    pub(crate) network_context: Arc<NetworkContext>,
}

deref_to_base!(PodContext);

impl PodContext {
    /// This node's Node object without devices, which are not counted by requests.
    pub(crate) fn node_to_fit(&self) -> Option<Arc<NodeObject>> {
        self.own_node().map(|node| self.devices.without(node))
    }
}

/// Dispatches for ever.
pub(crate) fn task(context: &Arc<PodContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(run(context))
}

async fn run(context: Arc<PodContext>) {
    let mut events = context.runtime.events();
    context.pods.synced().await;
    context.node.synced().await;
    context.services.synced().await;
    // Before the first look: what is deleted after that is told.
    let mut changes = context.pods.subscribe();
    let mut cleared = context.pods.is_told();
    if cleared {
        cleanup::orphans(&context).await;
    }
    let devices = context.devices.changes();
    let mut health =
        Box::pin(spaced(devices, || context.devices.holders().iter().for_each(|uid| context.workers.wake(uid))));
    loop {
        tokio::select! {
            // While no server answers, a pod that nobody knows here may well be one that is to run.
            () = context.pods.told(), if !cleared => {
                cleared = true;
                cleanup::orphans(&context).await;
            }
            change = changes.next() => match change {
                Some(change) => {
                    let more = std::iter::from_fn(|| changes.try_next());
                    let known = ends_first(std::iter::once(change).chain(more).collect());
                    known.iter().for_each(|change| dispatch(&context, change));
                }
                None => return,
            },
            event = events.recv() => if !pass_on(&context, event) { return },
            () = &mut health => return,
        }
    }
}

/// Has pods tell how their devices are: at once what is new after a while, and always what came last.
async fn spaced(mut changes: watch::Receiver<()>, tell: impl Fn()) {
    while changes.changed().await.is_ok() {
        tell();
        tokio::time::sleep(SPACING).await;
    }
}

/// Wakes whom an event of the runtime concerns. False: there will be none any more.
fn pass_on(context: &PodContext, event: Result<Event, RecvError>) -> bool {
    match event {
        Ok(Event::ContainerStarted { pod, .. }) => context.workers.wake(pod.as_str()),
        Ok(Event::ContainerExited { pod, .. }) => context.workers.wake(pod.as_str()),
        Ok(Event::PodGone { pod, reason }) => {
            tell_of_loss(context, pod.as_str(), &reason);
            context.workers.wake(pod.as_str());
        }
        Ok(Event::Resync) | Err(RecvError::Lagged(_)) => context.workers.wake_all(),
        Err(RecvError::Closed) => return false,
    }
    true
}

/// What is known by now, deletions first: a pod may have been put here only because another one has gone.
fn ends_first(mut changes: Vec<Change<Pod>>) -> Vec<Change<Pod>> {
    changes.sort_by_key(|change| !matches!(change, Change::Deleted(_)));
    changes
}

fn dispatch(context: &Arc<PodContext>, change: &Change<Pod>) {
    let pod = change.object();
    if !context.is_mine(pod) {
        return;
    }
    let Some(uid) = pod.metadata.uid.as_deref() else { return };
    let gone = matches!(change, Change::Deleted(_));
    // The scheduler has given its room away already, even while its containers still end.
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
            Box::pin(worker::Worker::new(context.clone(), desired.clone(), wake.clone()).run())
        };
        tasks.spawn(Box::pin(async move { stop.run_until_cancelled(persist(&uid, run)).await }));
    }
}

/// Nobody asked for the end of these containers: what the restart policy does next would look like a riddle.
fn tell_of_loss(context: &PodContext, uid: &str, reason: &str) {
    let Some(pod) = context.workers.pod(uid) else { return };
    tracing::warn!(namespace = pod.metadata.namespace, name = pod.metadata.name, reason, "pod lost its sandbox");
    let message = format!("Pod sandbox was lost and its containers were ended: {reason}");
    context.pod_event(&pod, EventType::Warning, "SandboxLost", message);
}

/// A pod that has finished, or that the API has forgotten, needs somebody only while anything of it `is_left` here, or its object
/// waits for its end.
fn needs_worker(pod: &Pod, gone: bool, is_left: impl Fn() -> bool) -> bool {
    // The mirror of a static pod comes back whenever it is deleted.
    let is_awaited = !gone && (!is_terminal(pod) || pod.metadata.deletion_timestamp.is_some() || is_static(pod));
    is_awaited || is_left()
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn devices_that_change_all_the_time_are_told_of_now_and_then_and_in_the_end() {
        let (health, changes) = watch::channel(());
        let (now, told) = (Cell::new(0), RefCell::new(Vec::new()));
        let flap = async {
            for _ in 0..250 {
                now.set(now.get() + 1);
                health.send_replace(());
                tokio::time::advance(Duration::from_millis(100)).await;
            }
            tokio::time::advance(SPACING).await;
            drop(health);
        };
        tokio::join!(spaced(changes, || told.borrow_mut().push(now.get())), flap);
        let told = told.into_inner();
        assert!(told.len() <= 5 && told.first() <= Some(&2) && told.last() == Some(&250), "{told:?}");
    }

    #[test]
    fn a_pod_that_went_while_nobody_looked_after_it_leaves_nothing_behind() {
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
    fn room_is_given_back_before_it_is_given_away() {
        let pod = |uid: &str| {
            let metadata = serde_json::json!({"metadata": {"uid": uid}});
            Arc::new(serde_json::from_value::<Pod>(metadata).unwrap())
        };
        let bound = Change::Modified { old: pod("new"), new: pod("new") };
        let changes = ends_first(vec![bound, Change::Deleted(pod("old")), Change::Added(pod("same-name"))]);
        let order: Vec<_> = changes.iter().map(|change| change.object().metadata.uid.as_deref().unwrap()).collect();
        assert_eq!(order, ["old", "new", "same-name"]);
    }
}
