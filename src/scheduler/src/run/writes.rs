//! The scheduler's API writes: bindings, nominations, conditions and events. Each runs in its own task.

use super::claim_prebind::ClaimPreBind;
use crate::preempt::PreemptionPlan;
use crate::state::PodInfo;
use crate::volume_binding::VolumeBinding;
use client::Api;
use client::retry::is_conflict;
use client::{EventRecorder, EventType, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Binding, ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::serde::de::IgnoredAny;
use kube::Client;
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions};
use objects::pods::CachedPod;
use objects::volumes::{SELECTED_NODE, annotation, binding};
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc};

/// Maximum attempts of a status update that conflicts.
const ATTEMPTS: u32 = 5;

/// The condition of a PodGroup.
const GROUP_SCHEDULED: &str = "PodGroupInitiallyScheduled";

/// The scheduling state of a PodGroup.
pub(super) enum GroupStatus {
    /// Enough of its pods are scheduled.
    Scheduled,
    Unschedulable(String),
    /// The group itself is invalid.
    Invalid(String),
}

/// The result of a write, for the main loop.
#[derive(Debug)]
pub(super) enum WriteOutcome {
    NotBound {
        uid: String,
        key: ObjectKey,
    },
    /// A preemption victim was not deleted.
    EvictionFailed,
    /// The resource versions of the volume binding writes, in order, or the error.
    VolumesWritten {
        uid: String,
        written: Result<Vec<u64>, String>,
    },
}

#[derive(Clone)]
pub(super) struct ApiWriter {
    pub(super) client: Client,
    pub(super) recorder: EventRecorder,
    outcomes: mpsc::UnboundedSender<WriteOutcome>,
    /// Serializes conflicting writes to a ResourceClaim.
    pub(super) claim_lock: Arc<Semaphore>,
    /// The scheduler's name, for the victims' conditions.
    name: Arc<str>,
}

impl ApiWriter {
    pub(super) fn new(
        client: Client,
        recorder: EventRecorder,
        outcomes: mpsc::UnboundedSender<WriteOutcome>,
        name: &str,
    ) -> Self {
        Self { client, recorder, outcomes, claim_lock: Arc::new(Semaphore::new(1)), name: name.into() }
    }

    fn pods(&self, pod: &PodInfo) -> Api<CachedPod> {
        Api::namespaced(self.client.clone(), pod.namespace())
    }

    pub(super) fn bind(&self, pod: Arc<PodInfo>, node: String, devices: ClaimPreBind) {
        let writer = self.clone();
        tokio::spawn(async move {
            let binding = Binding {
                metadata: ObjectMeta {
                    name: Some(pod.name().to_owned()),
                    namespace: Some(pod.namespace().to_owned()),
                    uid: Some(pod.uid().to_owned()),
                    ..ObjectMeta::default()
                },
                target: ObjectReference {
                    kind: Some("Node".into()),
                    name: Some(node.clone()),
                    ..ObjectReference::default()
                },
            };
            let api = writer.pods(&pod);
            let bound = match writer.prebind_claims(&pod, &node, &devices).await {
                Ok(given) => {
                    let bound: kube::Result<IgnoredAny> =
                        api.create_subresource("binding", pod.name(), &PostParams::default(), &binding).await;
                    // After a transport error the pod may be bound anyway.
                    if matches!(bound, Err(kube::Error::Api(_))) {
                        writer.roll_back_claims(&pod, &devices.reservations, &given).await;
                    }
                    bound.map(drop).map_err(|error| client::format_error(&error))
                }
                Err(why) => Err(why),
            };
            match bound {
                Ok(()) => {
                    let message = format!("Successfully assigned {}/{} to {node}", pod.namespace(), pod.name());
                    writer.recorder.event(pod.pod.as_ref(), EventType::Normal, "Scheduled", message);
                }
                Err(error) => {
                    tracing::debug!(namespace = pod.namespace(), name = pod.name(), %node, %error, "cannot bind pod");
                    let outcome =
                        WriteOutcome::NotBound { uid: pod.uid().to_owned(), key: ObjectKey::of(pod.pod.as_ref()) };
                    if writer.outcomes.send(outcome).is_err() {
                        tracing::trace!("the scheduler has stopped");
                    }
                }
            }
        });
    }

    /// Binds the matched PVs, and sets the selected node on PVCs that need provisioning.
    pub(super) fn bind_volumes(&self, pod: Arc<PodInfo>, node: String, volume_bindings: Vec<VolumeBinding>) {
        let writer = self.clone();
        tokio::spawn(async move {
            let written = writer
                .write_volume_bindings(&volume_bindings, &node)
                .await
                .map_err(|error| client::format_error(&error));
            let outcome = WriteOutcome::VolumesWritten { uid: pod.uid().to_owned(), written };
            if writer.outcomes.send(outcome).is_err() {
                tracing::trace!("the scheduler has stopped");
            }
        });
    }

    async fn write_volume_bindings(&self, volume_bindings: &[VolumeBinding], node: &str) -> kube::Result<Vec<u64>> {
        let mut revisions = Vec::new();
        for volume_binding in volume_bindings {
            revisions.push(self.write_volume_binding(volume_binding, node).await?);
        }
        Ok(revisions)
    }

    /// Returns the resource version of the write, or 0 if none was needed.
    async fn write_volume_binding(&self, volume_binding: &VolumeBinding, node: &str) -> kube::Result<u64> {
        let (claim, params) = (&volume_binding.claim, PatchParams::default());
        let written = if let Some(volume) = &volume_binding.volume {
            let Some(patch) = binding(volume, claim) else { return Ok(0) };
            let api: Api<PersistentVolume> = Api::all(self.client.clone());
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            api.patch_meta(name, &params, &Patch::Merge(patch)).await?
        } else {
            if annotation(&claim.metadata, SELECTED_NODE) == Some(node) {
                return Ok(0);
            }
            let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
            let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), namespace);
            let patch = json!({"metadata": {"uid": claim.metadata.uid, "annotations": {SELECTED_NODE: node}}});
            let name = claim.metadata.name.as_deref().unwrap_or_default();
            api.patch_meta(name, &params, &Patch::Merge(patch)).await?
        };
        Ok(written.revision)
    }

    /// Reports a failed volume binding.
    pub(super) fn report_volumes(&self, pod: Arc<PodInfo>, why: &str) {
        let message = format!("running PreBind plugin \"VolumeBinding\": {why}");
        self.report(pod, "SchedulerError", message, None);
    }

    /// Reports an unschedulable pod and executes the preemption plan, if any.
    pub(super) fn report_unschedulable(&self, pod: Arc<PodInfo>, message: String, plan: Option<PreemptionPlan>) {
        self.report(pod, "Unschedulable", message, plan);
    }

    fn report(&self, pod: Arc<PodInfo>, reason: &'static str, message: String, plan: Option<PreemptionPlan>) {
        self.recorder.event(pod.pod.as_ref(), EventType::Warning, "FailedScheduling", message.clone());
        let writer = self.clone();
        tokio::spawn(async move {
            if let Err(error) = writer.mark_unscheduled(&pod, (reason, message.as_str()), plan.as_ref()).await {
                tracing::debug!(namespace = pod.namespace(), name = pod.name(), %error, "cannot update pod status");
            }
            if let Some(plan) = plan {
                writer.evict(&plan.victims, "pod", pod.uid(), &plan.node).await;
            }
        });
    }

    /// Evicts the victims of a PodGroup's preemption.
    pub(super) fn evict_for(&self, group: Arc<PodGroup>, victims: Vec<Arc<PodInfo>>) {
        let writer = self.clone();
        tokio::spawn(async move {
            let uid = group.metadata.uid.as_deref().unwrap_or_default();
            writer.evict(&victims, "podgroup", uid, "cluster").await;
        });
    }

    /// Clears `nominatedNodeName` after a higher-priority pod took the nomination.
    pub(super) fn clear_nomination(&self, pod: Arc<PodInfo>) {
        let writer = self.clone();
        tokio::spawn(async move {
            let patch = json!({"metadata": {"uid": pod.uid()}, "status": {"nominatedNodeName": null}});
            let api = writer.pods(&pod);
            if let Err(error) =
                api.patch_status_meta(pod.name(), &PatchParams::default(), &Patch::Strategic(patch)).await
            {
                tracing::debug!(namespace = pod.namespace(), name = pod.name(), %error, "cannot clear the pod's nominated node");
            }
        });
    }

    /// Sets the PodGroup's scheduling condition. Once true, it stays true.
    pub(super) fn report_group(&self, group: Arc<PodGroup>, group_status: GroupStatus) {
        let (status, reason, message) = match group_status {
            GroupStatus::Scheduled => ("True", "Scheduled", String::new()),
            GroupStatus::Unschedulable(why) => ("False", "Unschedulable", why),
            GroupStatus::Invalid(why) => ("False", "SchedulerError", why),
        };
        let conditions = group.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        let known = conditions.iter().find(|condition| condition.type_ == GROUP_SCHEDULED);
        if known.is_some_and(|known| known.status == "True" || (known.status == status && known.message == message)) {
            return;
        }
        let patch = json!({"metadata": {"uid": group.metadata.uid}, "status": {"conditions": [{
            "type": GROUP_SCHEDULED, "status": status, "reason": reason, "message": message,
            "lastTransitionTime": whole_second(Timestamp::now()), "observedGeneration": group.metadata.generation,
        }]}});
        let namespace = group.metadata.namespace.as_deref().unwrap_or_default();
        let api: Api<PodGroup> = Api::namespaced(self.client.clone(), namespace);
        tokio::spawn(async move {
            let name = group.metadata.name.as_deref().unwrap_or_default();
            if let Err(error) = api.patch_status_meta(name, &PatchParams::default(), &Patch::Strategic(patch)).await {
                tracing::debug!(name, %error, "cannot update PodGroup status");
            }
        });
    }

    async fn mark_unscheduled(
        &self,
        pod: &PodInfo,
        (reason, message): (&str, &str),
        plan: Option<&PreemptionPlan>,
    ) -> kube::Result<()> {
        let status = pod.pod.status.as_ref();
        let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        let known = conditions.iter().find(|condition| condition.type_ == "PodScheduled");
        let same = known.is_some_and(|known| known.status == "False" && known.message.as_deref() == Some(message));
        let nomination_ends = plan.is_none() && pod.nominated_node().is_some();
        if same && plan.is_none() && !nomination_ends {
            return Ok(());
        }
        let since = known.filter(|known| known.status == "False").and_then(|known| known.last_transition_time.as_ref());
        let since = since.map_or_else(|| whole_second(Timestamp::now()), |time| time.0);
        let mut patch = json!({"metadata": {"uid": pod.uid()}, "status": {"conditions": [{
            "type": "PodScheduled", "status": "False", "reason": reason, "message": message,
            "lastProbeTime": null, "lastTransitionTime": since, "observedGeneration": pod.pod.metadata.generation,
        }]}});
        if let Some(plan) = plan {
            patch["status"]["nominatedNodeName"] = json!(plan.node);
        } else if nomination_ends {
            patch["status"]["nominatedNodeName"] = Value::Null;
        }
        self.patch_unbound(pod, patch).await
    }

    /// Patches a pod's status only while it is unbound. It may be bound at any moment, which would make the patch
    /// wrong.
    async fn patch_unbound(&self, pod: &PodInfo, mut patch: Value) -> kube::Result<()> {
        let api = self.pods(pod);
        let mut revision = pod.pod.metadata.resource_version.clone();
        for _ in 0..ATTEMPTS {
            patch["metadata"]["resourceVersion"] = json!(revision);
            match api.patch_status_meta(pod.name(), &PatchParams::default(), &Patch::Strategic(&patch)).await {
                Err(error) if is_conflict(&error) => {}
                other => return other.map(drop),
            }
            let now = api.get(pod.name()).await?;
            if now.metadata.uid.as_deref() != Some(pod.uid()) || now.spec.is_some_and(|spec| spec.node_name.is_some()) {
                break;
            }
            revision = now.metadata.resource_version;
        }
        Ok(())
    }

    /// Evicts victims for the preemptor of that `kind` and UID, which is nominated to `node`.
    async fn evict(&self, victims: &[Arc<PodInfo>], kind: &str, uid: &str, node: &str) {
        for victim in victims {
            if victim.is_terminating() {
                continue;
            }
            match self.delete_victim(victim, kind).await {
                Ok(()) => {
                    let message = format!("Preempted by {kind} {uid} on node {node}");
                    self.recorder.event(victim.pod.as_ref(), EventType::Normal, "Preempted", message);
                }
                Err(error) => {
                    tracing::warn!(namespace = victim.namespace(), name = victim.name(), %error, "cannot preempt pod");
                    if self.outcomes.send(WriteOutcome::EvictionFailed).is_err() {
                        tracing::trace!("the scheduler has stopped");
                    }
                }
            }
        }
    }

    async fn delete_victim(&self, victim: &PodInfo, kind: &str) -> kube::Result<()> {
        let condition = json!({"metadata": {"uid": victim.uid()}, "status": {"conditions": [{
            "type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler",
            "message": format!("{}: preempting to accommodate a higher priority {kind}", self.name),
            "lastTransitionTime": whole_second(Timestamp::now()),
        }]}});
        let api = self.pods(victim);
        api.patch_status_meta(victim.name(), &PatchParams::default(), &Patch::Strategic(condition)).await?;
        let uid = Preconditions { uid: Some(victim.uid().to_owned()), ..Preconditions::default() };
        let params = DeleteParams { preconditions: Some(uid), ..DeleteParams::default() };
        api.delete(victim.name(), &params).await.map(drop)
    }
}

fn whole_second(time: Timestamp) -> Timestamp {
    Timestamp::from_second(time.as_second()).unwrap_or(time)
}
