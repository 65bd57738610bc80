//! Finds out why pods and PersistentVolumeClaims are Pending. Only Events have most of these causes.
//!
//! An Event counts only for the object with its UID in its own namespace, and only while that object is Pending.

use super::events::{items, message, newest, text};
use super::pods::GRACE_PERIOD;
use super::report::Finding;
use crate::requests::{Fetched, Requests};
use futures::future::{join, try_join};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Volume};
use serde_json::Value;
use std::collections::BTreeMap;

const POD_EVENTS: &str = "/api/v1/events?fieldSelector=involvedObject.kind%3DPod";
const PVC_EVENTS: &str = "/api/v1/events?fieldSelector=involvedObject.kind%3DPersistentVolumeClaim";
const STORAGE_CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";

/// A step in the start of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartStep {
    Mount,
    Sandbox,
    Pull,
    /// The other steps are complete, so their Events are outdated.
    Containers,
}

impl StartStep {
    fn of(event: &Value) -> Option<Self> {
        match text(&event["reason"]) {
            "FailedMount" | "FailedAttachVolume" | "FailedMapVolume" => Some(Self::Mount),
            "FailedCreatePodSandBox" | "NetworkNotReady" => Some(Self::Sandbox),
            "Pulling" | "PullProgress" => Some(Self::Pull),
            "Pulled" | "Created" | "Started" => Some(Self::Containers),
            _ => None,
        }
    }
}

/// The newest step and its message, by the pod's namespace and UID.
type StartSteps = BTreeMap<(String, String), (StartStep, String)>;

#[derive(Debug)]
pub(super) struct PendingPvc {
    namespace: String,
    pub(super) name: String,
    pub(super) cause: String,
    /// False if the PVC is new, or if a provisioner may still be working on it.
    has_failed: bool,
}

impl PendingPvc {
    pub(super) fn next_step(&self) -> String {
        format!("rk kubectl -n {} describe pvc {}; rk kubectl get storageclass", self.namespace, self.name)
    }

    pub(super) fn finding(&self) -> Option<Finding> {
        let Self { namespace, name, cause, has_failed } = self;
        let what = format!("PersistentVolumeClaim {namespace}/{name} cannot be provisioned: {cause}");

        has_failed.then(|| Finding::new(what, self.next_step()))
    }
}

#[derive(Debug)]
pub(super) struct PendingCauses {
    pub(super) pvcs: Fetched<Vec<PendingPvc>>,
    pub(super) steps: Fetched<StartSteps>,
}

impl PendingCauses {
    /// For an agent, which may not list Events or PVCs.
    pub(super) fn none() -> Self {
        Self { pvcs: Ok(Vec::new()), steps: Ok(StartSteps::new()) }
    }

    pub(super) async fn fetch(api: &Requests, pods: &[Pod]) -> Self {
        let (pvcs, steps) = join(fetch_pvcs(api), fetch_steps(api, pods)).await;

        Self { pvcs, steps }
    }

    /// A Pending PVC that the pod uses.
    pub(super) fn pvc_of(&self, pod: &Pod) -> Option<&PendingPvc> {
        let namespace = pod.metadata.namespace.as_deref()?;
        let volumes = pod.spec.as_ref()?.volumes.as_ref()?;
        let names: Vec<String> = volumes.iter().filter_map(|volume| pvc_name(pod, volume)).collect();

        let pvcs = self.pvcs.as_ref().ok()?;
        let used = pvcs.iter().filter(|pvc| pvc.namespace == namespace && names.contains(&pvc.name));
        used.max_by_key(|pvc| pvc.has_failed)
    }

    pub(super) fn step_of(&self, pod: &Pod) -> Option<(StartStep, &str)> {
        let key = (pod.metadata.namespace.clone()?, pod.metadata.uid.clone()?);
        let (step, message) = self.steps.as_ref().ok()?.get(&key)?;

        Some((*step, message.as_str()))
    }
}

fn pvc_name(pod: &Pod, volume: &Volume) -> Option<String> {
    if volume.ephemeral.is_some() {
        return Some(format!("{}-{}", pod.metadata.name.as_deref()?, volume.name));
    }

    volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.clone())
}

async fn fetch_steps(api: &Requests, pods: &[Pod]) -> Fetched<StartSteps> {
    // The list of Events can be long.
    if !pods.iter().any(is_starting) {
        return Ok(StartSteps::new());
    }

    let events = api.get::<Value>(POD_EVENTS).await?;
    Ok(start_steps(&events))
}

fn is_starting(pod: &Pod) -> bool {
    let is_scheduled = pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some());
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());

    is_scheduled && phase == Some("Pending")
}

async fn fetch_pvcs(api: &Requests) -> Fetched<Vec<PendingPvc>> {
    let pvcs = api.get::<Value>("/api/v1/persistentvolumeclaims").await?;
    if !items(&pvcs).any(is_pending) {
        return Ok(Vec::new());
    }

    let (classes, events) = try_join(api.get::<Value>(STORAGE_CLASSES), api.get::<Value>(PVC_EVENTS)).await?;
    Ok(pending_pvcs(&pvcs, &classes, &events, Timestamp::now()))
}

fn is_pending(pvc: &Value) -> bool {
    pvc["status"]["phase"] == "Pending"
}

/// The namespace and UID of the Event's object.
fn object_key(event: &Value) -> (&str, &str) {
    (text(&event["metadata"]["namespace"]), text(&event["involvedObject"]["uid"]))
}

pub(super) fn start_steps(events: &Value) -> StartSteps {
    let mut steps = StartSteps::new();
    for ((namespace, uid), event) in newest(events, |event| StartStep::of(event).map(|_| object_key(event))) {
        if let Some(step) = StartStep::of(event) {
            steps.insert((namespace.to_owned(), uid.to_owned()), (step, message(event).to_owned()));
        }
    }

    steps
}

/// Leaves out a PVC that only waits for its first pod.
pub(super) fn pending_pvcs(pvcs: &Value, classes: &Value, events: &Value, now: Timestamp) -> Vec<PendingPvc> {
    let is_failure = |event: &Value| event["type"] == "Warning" || event["reason"] == "FailedBinding";
    let failures = newest(events, |event| is_failure(event).then(|| object_key(event)));
    let waits = newest(events, |event| (event["reason"] == "ExternalProvisioning").then(|| object_key(event)));

    let mut pending = Vec::new();
    for pvc in items(pvcs).filter(|pvc| is_pending(pvc)) {
        let metadata = &pvc["metadata"];
        let namespace = text(&metadata["namespace"]);
        let key = (namespace, text(&metadata["uid"]));

        let failure = failures.get(&key).map(|event| message(event).to_owned());
        let failure = failure.or_else(|| missing_class(pvc, classes));
        let created = text(&metadata["creationTimestamp"]).parse::<Timestamp>();
        let has_failed = failure.is_some() && created.is_ok_and(|time| now.duration_since(time) > GRACE_PERIOD);

        if let Some(cause) = failure.or_else(|| waits.get(&key).map(|event| message(event).to_owned())) {
            let name = text(&metadata["name"]).to_owned();
            pending.push(PendingPvc { namespace: namespace.to_owned(), name, cause, has_failed });
        }
    }

    pending
}

/// Finds this cause even after its Event has expired.
fn missing_class(pvc: &Value, classes: &Value) -> Option<String> {
    let name = text(&pvc["spec"]["storageClassName"]);
    let exists = items(classes).any(|class| class["metadata"]["name"] == name);

    (!name.is_empty() && !exists).then(|| format!("StorageClass {name:?} does not exist"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn reported(phase: &str, class: &str, event_uid: &str) -> Option<String> {
        let metadata =
            json!({"namespace": "n", "name": "homes", "uid": "u", "creationTimestamp": "2026-06-01T00:00:00Z"});
        let pvc = json!({"metadata": metadata, "spec": {"storageClassName": class}, "status": {"phase": phase}});
        let classes = json!({"items": [{"metadata": {"name": "local-path"}}]});
        let event = json!({"metadata": {"namespace": "n"}, "involvedObject": {"uid": event_uid}, "type": "Warning",
            "reason": "ProvisioningFailed", "message": "no ReadWriteMany"});
        let now = "2026-06-01T00:05:00Z".parse().unwrap();

        let pending = pending_pvcs(&json!({"items": [pvc]}), &classes, &json!({"items": [event]}), now);
        pending.first()?.finding().map(|finding| finding.what)
    }

    #[test]
    fn reports_why_a_pvc_cannot_be_provisioned() {
        let failed = reported("Pending", "local-path", "u").unwrap();
        assert_eq!(failed, "PersistentVolumeClaim n/homes cannot be provisioned: no ReadWriteMany");

        let without_event = reported("Pending", "fast", "former").unwrap();
        assert!(without_event.ends_with("StorageClass \"fast\" does not exist"), "{without_event}");
    }

    #[test]
    fn ignores_events_of_a_bound_or_former_pvc() {
        assert_eq!(reported("Bound", "local-path", "u"), None);
        assert_eq!(reported("Pending", "local-path", "former"), None);
    }
}
