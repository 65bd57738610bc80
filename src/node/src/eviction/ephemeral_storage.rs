//! Enforces ephemeral storage limits: a pod that exceeds its own limits is evicted before disk pressure affects other
//! pods.
//!
//! Usage is measured by walking the pod's files, which is expensive. Only pods with a limit are scanned, and only if
//! they may have grown ([`schedule`]); an idle node reads two counters per pod and no directory. Project quotas would
//! be free, but the file system must be created and mounted for them, which is rare on edge devices.

mod limits;
mod scans;
mod schedule;
mod usage;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use scans::{FinishedScan, RunningScans};
use schedule::{ScanResult, ScanSchedule, WriteIndicators};
pub(crate) use usage::{StorageUsage, measure};

use crate::eviction::node_pressure::{EvictionContext, evict_pod, is_active};
use crate::metrics::kubelet_metrics::EvictionSignal;
use crate::node_status::machine;
use crate::pods::static_pods::is_static;

/// Checks the pods periodically. Never returns.
pub(crate) fn task(context: &Arc<EvictionContext>) -> BoxFuture<'static, ()> {
    Box::pin(run(context.clone()))
}

async fn run(context: Arc<EvictionContext>) {
    let mut ticks = tokio::time::interval(context.config.timing.pressure_check);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut watched: HashMap<String, ScanSchedule> = HashMap::new();
    let mut walks: RunningScans<StorageUsage> = RunningScans::new();
    loop {
        ticks.tick().await;
        let mut pods = context.pods.list();
        pods.retain(|pod| context.is_bound_here(pod) && is_limited(pod));
        let is_there = |uid: &str| pods.iter().any(|pod| pod.metadata.uid.as_deref() == Some(uid));
        watched.retain(|uid, _| is_there(uid));
        walks.retain(is_there);
        for pod in pods {
            let uid = pod.metadata.uid.clone().unwrap_or_default();
            if !walks.is_running(&uid) {
                let indicators = write_indicators(&context, &uid);
                if watched.get(&uid).is_some_and(|watch| !watch.is_due(Instant::now(), indicators)) {
                    continue;
                }
                walks.begin(&uid, indicators, measure(&context, &pod, None));
            }
            let Some(FinishedScan { started_at, indicators, found: usage }) = walks.take_result(&uid).await else {
                continue;
            };
            let look = ScanResult {
                started_at,
                duration: started_at.elapsed(),
                indicators,
                used: usage.total(),
                headroom: limits::headroom(&pod, &usage),
            };
            let is_over = enforce(&context, &pod, &usage);
            let next = if is_over { ScanSchedule::over_limit() } else { ScanSchedule::after(watched.get(&uid), look) };
            watched.insert(uid, next);
        }
    }
}

/// Whether the pod's usage is monitored. Its priority does not matter.
fn is_limited(pod: &Pod) -> bool {
    is_active(pod) && limits::has_any(pod) && !is_static(pod)
}

/// Reads the cheap indicators that a pod may have written something.
fn write_indicators(context: &EvictionContext, uid: &str) -> WriteIndicators {
    let free = machine::file_system(&context.config.root).map_or(0, |(_, available, ..)| available);
    WriteIndicators { cpu_ns: context.runtime.pod_cpu_time(&uid.into()).unwrap_or(0), free }
}

/// Evicts the pod if it exceeds a limit. Static pods are exempt, because they would never be recreated.
pub(crate) fn enforce(context: &EvictionContext, pod: &Pod, usage: &StorageUsage) -> bool {
    let message = limits::exceeded(pod, usage).filter(|_| !is_static(pod));
    if let Some(message) = &message {
        evict_pod(context, pod, EvictionSignal::Limit, message.clone());
    }
    message.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn limits_apply_to_critical_pods() {
        let spec = json!({"priority": 2_000_001_000, "priorityClassName": "system-node-critical", "containers": [],
            "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}]});
        let mut pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        assert!(is_limited(&pod));
        pod.metadata.uid = Some("0123456789abcdef0123456789abcdef".to_owned());
        assert!(!is_limited(&pod), "nobody would make a static pod anew");
    }
}
