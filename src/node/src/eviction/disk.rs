//! Disk that pods take: those that keep more than their own limits allow are ended, before any neighbour has to go.
//!
//! Files are counted by walking them, which costs. So only pods with a limit are walked, and of those only the ones that
//! may have grown ([`schedule`]); an idle node reads two figures a pod and no folder. Project quotas would count for free,
//! but file systems have them only when they were made and mounted for it, which those of edge boxes are not.

mod limits;
mod schedule;
mod usage;
mod walks;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use schedule::{Look, Signs, Watch};
pub(crate) use usage::{Usage, measure};
use walks::{Walked, Walks};

use crate::eviction::pressure::{EvictionContext, evict_pod, is_alive};
use crate::metrics::deeds::Signal;
use crate::node_status::machine;
use crate::pods::statics::is_static;

/// Looks for ever.
pub(crate) fn task(context: &Arc<EvictionContext>) -> BoxFuture<'static, ()> {
    Box::pin(run(context.clone()))
}

async fn run(context: Arc<EvictionContext>) {
    let mut ticks = tokio::time::interval(context.config.timing.pressure_check);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut watched: HashMap<String, Watch> = HashMap::new();
    let mut walks: Walks<Usage> = Walks::new();
    loop {
        ticks.tick().await;
        let mut pods = context.pods.list();
        pods.retain(|pod| context.is_mine(pod) && is_limited(pod));
        let is_there = |uid: &str| pods.iter().any(|pod| pod.metadata.uid.as_deref() == Some(uid));
        watched.retain(|uid, _| is_there(uid));
        walks.retain(is_there);
        for pod in pods {
            let uid = pod.metadata.uid.clone().unwrap_or_default();
            if !walks.is_under_way(&uid) {
                let signs = signs(&context, &uid);
                if watched.get(&uid).is_some_and(|watch| !watch.is_due(Instant::now(), signs)) {
                    continue;
                }
                walks.begin(&uid, signs, measure(&context, &pod, None));
            }
            let Some(Walked { began, signs, found: usage }) = walks.end(&uid).await else { continue };
            let look =
                Look { began, took: began.elapsed(), signs, used: usage.total(), room: limits::room(&pod, &usage) };
            let is_over = enforce(&context, &pod, &usage);
            let next = if is_over { Watch::over() } else { Watch::after(watched.get(&uid), look) };
            watched.insert(uid, next);
        }
    }
}

/// Whether the pod is to be watched. How important it is does not matter.
fn is_limited(pod: &Pod) -> bool {
    is_alive(pod) && limits::has_any(pod) && !is_static(pod)
}

/// What tells cheaply that a pod may have written something.
fn signs(context: &EvictionContext, uid: &str) -> Signs {
    let free = machine::file_system(&context.config.root).map_or(0, |(_, available, ..)| available);
    Signs { cpu_ns: context.runtime.pod_cpu_time(&uid.into()).unwrap_or(0), free }
}

/// Ends the pod if it takes more than it may; not one of a file, which would never come back.
pub(crate) fn enforce(context: &EvictionContext, pod: &Pod, usage: &Usage) -> bool {
    let message = limits::exceeded(pod, usage).filter(|_| !is_static(pod));
    if let Some(message) = &message {
        evict_pod(context, pod, Signal::Limit, message.clone());
    }
    message.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_pod_that_calls_itself_critical_keeps_its_limits() {
        let spec = json!({"priority": 2_000_001_000, "priorityClassName": "system-node-critical", "containers": [],
            "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}]});
        let mut pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        assert!(is_limited(&pod));
        pod.metadata.uid = Some("0123456789abcdef0123456789abcdef".to_owned());
        assert!(!is_limited(&pod), "nobody would make a static pod anew");
    }
}
