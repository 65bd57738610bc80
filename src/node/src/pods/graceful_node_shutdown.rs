//! Graceful node shutdown: stops the pods' containers in priority order, within a time limit. The pods stay in the API
//! and start again after the reboot.

use std::sync::Arc;
use std::time::Duration;

use client::EventType;
use runtime::ContainerState;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, timeout_at};

use crate::eviction::node_pressure::is_critical;
use crate::pods::PodContext;

/// The grace period for regular pods: Kubernetes' default, and the maximum that any pod gets here.
const REGULAR_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The grace period for critical pods, which stop last because other pods may need them.
const CRITICAL_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The time allowed for a killed container's exit to be observed.
const KILL_WAIT: Duration = Duration::from_secs(3);

pub(crate) async fn stop_all_pods(context: &Arc<PodContext>) {
    context.node_event(EventType::Normal, "NodeShutdown", "Shutdown manager detected shutdown event");
    // Stop receiving Service traffic and admitting pods.
    context.health.send_modify(|health| health.shutting_down = true);
    let mut events = context.runtime.events();
    for (critical, time) in [(false, REGULAR_GRACE_PERIOD), (true, CRITICAL_GRACE_PERIOD)] {
        let by = Instant::now() + time;
        let pods =
            context.pods.list().into_iter().filter(|pod| context.is_bound_here(pod) && is_critical(pod) == critical);
        let uids: Vec<String> = pods.filter_map(|pod| pod.metadata.uid.clone()).collect();
        uids.iter().for_each(|uid| context.workers.stop_for_shutdown(uid, by));
        let ended = async {
            // Stopped containers are not restarted.
            for uid in &uids {
                while has_running_containers(context, uid) {
                    if matches!(events.recv().await, Err(RecvError::Closed)) {
                        return;
                    }
                }
            }
        };
        if timeout_at(by + KILL_WAIT, ended).await.is_err() {
            tracing::warn!(
                "some containers did not stop within the shutdown grace period; they will be killed when the \
                 host shuts down"
            );
        }
    }
}

fn has_running_containers(context: &PodContext, uid: &str) -> bool {
    let status = context.runtime.pod_status(&uid.into());
    status.is_ok_and(|status| status.containers.iter().any(|one| one.state == ContainerState::Running))
}
