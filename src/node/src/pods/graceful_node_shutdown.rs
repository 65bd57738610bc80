//! Graceful node shutdown: stops the pods' containers in priority order, within a time limit. The pods stay in the API
//! and start again after the reboot, unless they move with their replicated volumes.

use std::sync::Arc;
use std::time::Duration;

use client::{EventType, ObjectKey};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use runtime::{ContainerState, Runtime};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::eviction::node_pressure::is_critical;
use crate::pods::PodContext;
use crate::volumes::replicated::shutdown::hand_over;

/// The grace period for regular pods: Kubernetes' default, and the maximum that any pod gets here.
const REGULAR_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The grace period for critical pods, which stop last because other pods may need them.
const CRITICAL_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The time allowed for a killed container's exit to be observed.
const KILL_WAIT: Duration = Duration::from_secs(3);

pub(crate) struct StoppingPod {
    pub(crate) pod: Arc<Pod>,
    pub(crate) uid: String,
    /// Cancelled when the pod's containers have stopped, or their time is over.
    pub(crate) finished: CancellationToken,
}

/// Returns the PVCs whose pods are being recreated on another node.
pub(crate) async fn run(context: &PodContext) -> Vec<ObjectKey> {
    context.node_event(EventType::Normal, "NodeShutdown", "Shutdown manager detected shutdown event");
    // Stop receiving Service traffic and admitting pods.
    context.health.send_modify(|health| health.shutting_down = true);

    let pods: Vec<_> = context
        .pods
        .list()
        .into_iter()
        .filter(|pod| context.is_bound_here(pod))
        .filter_map(|pod| Some(StoppingPod { uid: pod.metadata.uid.clone()?, pod, finished: CancellationToken::new() }))
        .collect();

    let stop_pods = async {
        for (critical, grace) in [(false, REGULAR_GRACE_PERIOD), (true, CRITICAL_GRACE_PERIOD)] {
            let deadline = Instant::now() + grace;
            let group = pods.iter().filter(|one| is_critical(&one.pod) == critical);

            join_all(group.map(|pod| stop_pod(context, pod, deadline))).await;
        }
    };

    let ((), claims) = tokio::join!(stop_pods, hand_over(&context.volume_context, &pods));
    claims
}

async fn stop_pod(context: &PodContext, stopping: &StoppingPod, deadline: Instant) {
    let mut events = context.runtime.events();
    context.workers.stop_for_shutdown(&stopping.uid, deadline);

    // Stopped containers are not restarted.
    let ended = async {
        while has_running_containers(&context.runtime, &stopping.uid) {
            if matches!(events.recv().await, Err(RecvError::Closed)) {
                return;
            }
        }
    };

    if timeout_at(deadline + KILL_WAIT, ended).await.is_err() {
        tracing::warn!(
            pod = %ObjectKey::of(&*stopping.pod),
            "some containers did not stop within the shutdown grace period; they will be killed when the host shuts down"
        );
    }

    stopping.finished.cancel();
}

pub(crate) fn has_running_containers(runtime: &Runtime, uid: &str) -> bool {
    let status = runtime.pod_status(&uid.into());
    status.is_ok_and(|status| status.containers.iter().any(|one| one.state == ContainerState::Running))
}
