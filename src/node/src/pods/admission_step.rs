//! The worker's admission step: the pod is rejected, or gets its resources and devices.

use std::sync::Arc;
use std::time::Duration;

use client::{Api, EventType};
use k8s_openapi::api::core::v1::{Node as NodeObject, Pod};

use super::admission::uid;
use super::condition_admission;
use super::critical_pod_preemption::Victims;
use super::static_pods::dns_pod::is_dns_pod;
use super::static_pods::self_test::is_self_test;
use super::worker::{PodWorker, is_final};
use crate::plan::PodFailure;
use crate::status::conditions::PREEMPTING;

/// The timeout for fetching the Node. After it, the cached Node is used.
const NODE_FETCH_TIMEOUT: Duration = Duration::from_secs(5);

impl PodWorker {
    /// Admits the pod and allocates its devices, or returns the rejection.
    pub(super) async fn admit(&self, pod: &Arc<Pod>) -> Result<(), PodFailure> {
        let health = *self.context.health.borrow();
        condition_admission::check(health, pod)?;
        let victims = Box::pin(self.reserve_resources(pod)).await?;
        self.preempt(&victims);
        tokio::select! {
            () = self.context.admission.wait_until_released(&victims.pods) => {}
            () = self.termination_requested() => return Ok(()),
        }
        let (ending, pods) = (self.termination_requested(), self.context.pods.clone());
        // The devices of a finished pod or of a self-test are about to be released.
        let stays = |pod: &Pod| !pod.status.as_ref().is_some_and(is_final) && !is_self_test(pod);
        let lives =
            move |uid: &str| pods.list().iter().any(|pod| pod.metadata.uid.as_deref() == Some(uid) && stays(pod));
        tokio::select! {
            admitted = self.context.devices.admit(pod, &lives) => admitted,
            () = ending => Ok(()),
        }
    }

    async fn reserve_resources(&self, pod: &Arc<Pod>) -> Result<Victims, PodFailure> {
        // They must not preempt other pods on a full node.
        if is_self_test(pod) || is_dns_pod(pod) {
            return Ok(Victims::default());
        }
        let (admission, config) = (&self.context.admission, &self.context.config);
        let node = self.context.node_for_admission();
        let rejection = match admission.admit(config, node.as_deref(), pod) {
            Err(rejection) if matches!(rejection.reason.as_str(), "NodeAffinity" | "TaintToleration") => rejection,
            result => return result,
        };
        // The scheduler may have seen a label or taint change before this node did.
        match self.fetch_node().await {
            Some(node) => admission.admit(config, Some(&*node), pod),
            None => Err(rejection),
        }
    }

    async fn fetch_node(&self) -> Option<Arc<NodeObject>> {
        let nodes: Api<NodeObject> = Api::all(self.context.client.clone());
        let node = tokio::time::timeout(NODE_FETCH_TIMEOUT, nodes.get(&self.context.config.name)).await.ok()?.ok()?;
        Some(self.context.devices.strip_device_resources(Arc::new(node)))
    }

    /// Preempts the pods that must make way for a critical pod.
    fn preempt(&self, victims: &Victims) {
        for other in &victims.pods {
            let message = "Preempted in order to admit critical pod";
            self.context.metrics.preemptions.observe(victims.resource.clone(), Duration::ZERO);
            self.context.pod_event(other, EventType::Warning, PREEMPTING, message);
            let failure = PodFailure { reason: PREEMPTING.to_owned(), message: message.to_owned() };
            self.context.workers.fail_pod(&uid(other), failure);
        }
    }
}
