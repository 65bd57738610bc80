//! A pod's devices by claims: ready before its first container, given back after its last. Part of the worker.

use std::sync::Arc;
use std::time::Duration;

use client::{EventType, chain};
use k8s_openapi::api::core::v1::Pod;
use tokio::time::timeout;

use super::start::NotStarted;
use super::worker::Worker;

/// How long a pod's end waits for drivers; what they do not take back by then is offered to them again later.
const PATIENCE: Duration = Duration::from_secs(30);

impl Worker {
    pub(super) async fn await_claims(&mut self, pod: &Arc<Pod>) -> Result<(), Option<NotStarted>> {
        let ending = self.ending();
        let prepared = tokio::select! {
            prepared = self.context.claims.prepare(pod) => prepared,
            () = ending => return Err(None),
        };
        prepared.map_err(|error| {
            let message = format!("Failed to prepare dynamic resources: {}", chain(&error));
            self.context.pod_event(pod, EventType::Warning, "FailedPrepareDynamicResources", message);
            Some(NotStarted::new("ContainerCreating", String::new()))
        })
    }

    pub(super) async fn release_claims(&mut self) {
        if timeout(PATIENCE, self.context.claims.release(&self.uid)).await.is_err() {
            tracing::warn!(uid = %self.uid, "drivers of devices take long; the pod ends without them");
        }
    }
}
