//! The machine goes down: the containers of its pods end in order and in time. For the API the pods go on, and they begin anew with
//! the machine.

use std::sync::Arc;
use std::time::Duration;

use client::EventType;
use runtime::ContainerState;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, timeout_at};

use crate::eviction::pressure::is_critical;
use crate::pods::PodContext;

/// What Kubernetes gives a pod that names no time, and the most that any gets.
const ORDINARY: Duration = Duration::from_secs(30);
/// For those that the others may need until then.
const CRITICAL: Duration = Duration::from_secs(10);
/// Until a container that was killed is seen to have ended.
const AFTERWARDS: Duration = Duration::from_secs(3);

pub(crate) async fn all(context: &Arc<PodContext>) {
    context.node_event(EventType::Normal, "NodeShutdown", "Shutdown manager detected shutdown event");
    // Services send nobody here any more, and no pod comes.
    context.health.send_modify(|health| health.leaving = true);
    let mut events = context.runtime.events();
    for (critical, time) in [(false, ORDINARY), (true, CRITICAL)] {
        let by = Instant::now() + time;
        let pods = context.pods.list().into_iter().filter(|pod| context.is_mine(pod) && is_critical(pod) == critical);
        let uids: Vec<String> = pods.filter_map(|pod| pod.metadata.uid.clone()).collect();
        uids.iter().for_each(|uid| context.workers.rest(uid, by));
        let ended = async {
            // One that has ended does not come back.
            for uid in &uids {
                while runs(context, uid) {
                    if matches!(events.recv().await, Err(RecvError::Closed)) {
                        return;
                    }
                }
            }
        };
        if timeout_at(by + AFTERWARDS, ended).await.is_err() {
            tracing::warn!("some containers have not ended in time, and end with the machine");
        }
    }
}

fn runs(context: &PodContext, uid: &str) -> bool {
    let status = context.runtime.pod_status(&uid.into());
    status.is_ok_and(|status| status.containers.iter().any(|one| one.state == ContainerState::Running))
}
