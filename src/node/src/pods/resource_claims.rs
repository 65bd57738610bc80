//! The worker's steps for DRA: prepares a pod's ResourceClaims before its first container starts, and unprepares them
//! after its last one stops.

use std::sync::Arc;
use std::time::Duration;

use client::{EventType, format_error};
use k8s_openapi::api::core::v1::Pod;
use tokio::time::timeout;

use super::start::StartFailure;
use super::worker::PodWorker;

/// How long termination waits for DRA drivers. Unfinished calls are retried later.
const UNPREPARE_TIMEOUT: Duration = Duration::from_secs(30);

impl PodWorker {
    pub(super) async fn prepare_claims(&mut self, pod: &Arc<Pod>) -> Result<(), Option<StartFailure>> {
        let ending = self.termination_requested();
        let prepared = tokio::select! {
            prepared = self.context.claims.prepare(pod) => prepared,
            () = ending => return Err(None),
        };
        prepared.map_err(|error| {
            let message = format!("Failed to prepare dynamic resources: {}", format_error(&error));
            self.context.pod_event(pod, EventType::Warning, "FailedPrepareDynamicResources", message);
            Some(StartFailure::new("ContainerCreating", String::new()))
        })
    }

    pub(super) async fn release_claims(&mut self) {
        if timeout(UNPREPARE_TIMEOUT, self.context.claims.release(&self.uid)).await.is_err() {
            tracing::warn!(uid = %self.uid, "timed out unpreparing the pod's ResourceClaims; continuing termination and retrying in the \
                 background");
        }
    }
}
