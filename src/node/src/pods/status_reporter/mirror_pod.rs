//! Maintains the mirror pod of a static pod in the API. A deleted mirror pod is recreated and an outdated one is
//! replaced; neither stops the static pod. [`crate::pods::static_pods`] deletes the mirror pods of removed manifests.

use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::{Api, EventType, ObjectKey, Subscription, format_error};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions};
use objects::pods::MIRROR;
use tokio::sync::watch;

use super::{DesiredStatus, ReportedStatus, coalesce, is_rejection, patch, revision};
use crate::pods::PodContext;
use crate::pods::static_pods::mirrored;
use crate::pods::worker::is_final;

/// The back-off between attempts, and the number of failures after which a warning is recorded.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));
const FAILURES_BEFORE_WARNING: u32 = 6;

/// The next action on the mirror pod.
#[derive(Debug, PartialEq)]
enum MirrorAction {
    Create,
    /// Delete the conflicting object with this UID.
    Delete(String),
    UpdateStatus(String),
    Idle,
}

/// `shown` is the UID of the mirror pod to which the status was last written.
fn next_action(
    pod: &Pod,
    found: Option<&Pod>,
    desired: &DesiredStatus,
    reported: &ReportedStatus,
    shown: Option<&str>,
) -> MirrorAction {
    let Some(found) = found else { return MirrorAction::Create };
    let uid = found.metadata.uid.as_deref().unwrap_or_default();
    let is_current = mirrored(found) == pod.metadata.uid.as_ref() && found.metadata.deletion_timestamp.is_none();
    // A terminal phase is final, so a restarted static pod needs a new mirror pod.
    let is_over = found.status.as_ref().is_some_and(is_final) && !is_final(&desired.status);
    if !is_current || is_over {
        return MirrorAction::Delete(uid.to_owned());
    }
    let is_reported =
        shown == Some(uid) && reported.status == desired.status && desired.overwritten_at <= reported.revision;
    if is_reported { MirrorAction::Idle } else { MirrorAction::UpdateStatus(uid.to_owned()) }
}

/// Maintains the mirror pod for as long as the static pod exists.
pub(super) async fn run(
    context: Arc<PodContext>,
    pod: Pod,
    mut desired: watch::Receiver<DesiredStatus>,
    reported: watch::Sender<ReportedStatus>,
) {
    let mirror = MirrorPodSync { key: ObjectKey::of(&pod), context, pod };
    let mut changes = mirror.context.pods.subscribe();
    let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
    let (mut shown, mut failures): (Option<String>, u32) = (None, 0);
    loop {
        let (now, known) = (desired.borrow_and_update().clone(), reported.borrow().clone());
        let found = mirror.context.static_pods.api_pod(&mirror.context, &mirror.key);
        let step = next_action(&mirror.pod, found.as_deref(), &now, &known, shown.as_deref());
        if step == MirrorAction::Idle {
            tokio::select! {
                changed = desired.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    coalesce(&mut desired, &known.status).await;
                }
                () = object_changed(&mut changes, &mirror.key) => {}
            }
            continue;
        }
        match mirror.execute(&step, found.as_deref(), &now.status).await {
            Ok(Some(written)) => {
                shown = written.metadata.uid.clone();
                let revision = revision(&written).max(now.overwritten_at);
                reported.send_replace(ReportedStatus { status: now.status, revision, ..ReportedStatus::default() });
                failures = 0;
                backoff.reset();
            }
            // The informer will see the change shortly.
            Ok(None) => tokio::time::sleep(BACKOFF_RANGE.0).await,
            Err(error) => {
                failures = failures.saturating_add(1);
                if is_rejection(&error) {
                    reported.send_modify(|reported| reported.record_rejection(now.status, now.overwritten_at));
                }
                mirror.report_failure(&error, failures);
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// Waits until the object with this name changes in the API.
async fn object_changed(changes: &mut Subscription<Pod>, key: &ObjectKey) {
    while let Some(change) = changes.next().await {
        if ObjectKey::of(&**change.object()) == *key {
            return;
        }
    }
    std::future::pending().await
}

struct MirrorPodSync {
    context: Arc<PodContext>,
    pod: Pod,
    key: ObjectKey,
}

impl MirrorPodSync {
    /// Executes the step. Returns the updated pod if the step wrote the status.
    async fn execute(&self, step: &MirrorAction, found: Option<&Pod>, status: &PodStatus) -> kube::Result<Option<Pod>> {
        let api: Api<Pod> = Api::namespaced(self.context.client.clone(), &self.key.namespace);
        match step {
            MirrorAction::Idle => {}
            MirrorAction::Create => {
                let object = mirror_object(&self.pod, self.owner().await);
                api.create(&PostParams::default(), &object).await?;
            }
            MirrorAction::Delete(uid) => {
                tracing::debug!(pod = %self.key, "deleting an object that conflicts with a static pod's mirror pod");
                let params = DeleteParams {
                    grace_period_seconds: Some(0),
                    preconditions: Some(Preconditions { uid: Some(uid.clone()), resource_version: None }),
                    ..DeleteParams::default()
                };
                api.delete(&self.key.name, &params).await?;
            }
            MirrorAction::UpdateStatus(uid) => {
                let known = found.and_then(|found| found.status.clone()).unwrap_or_default();
                let body = Patch::Strategic(patch(uid, &known, status));
                return api.patch_status(&self.key.name, &PatchParams::default(), &body).await.map(Some);
            }
        }
        Ok(None)
    }

    /// The owner reference to the Node, once that exists in the API.
    async fn owner(&self) -> OwnerReference {
        let name = &self.context.config.name;
        self.context.node.until("", name, |node| node.metadata.uid.is_some()).await;
        OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: name.clone(),
            uid: self.context.own_node().and_then(|node| node.metadata.uid.clone()).unwrap_or_default(),
            controller: Some(true),
            block_owner_deletion: None,
        }
    }

    /// Warns once about a persistent failure, such as a name conflict or a namespace policy.
    fn report_failure(&self, error: &kube::Error, failures: u32) {
        if failures != FAILURES_BEFORE_WARNING || !matches!(error, kube::Error::Api(_)) {
            return tracing::debug!(pod = %self.key, error = %format_error(error), "cannot sync mirror pod; retrying");
        }
        let text = format!(
            "static pod {} is running, but its mirror pod cannot be written to the API: {}",
            self.key,
            format_error(error)
        );
        tracing::warn!("{text}");
        self.context.node_event(EventType::Warning, "FailedMirrorPod", text);
    }
}

/// The mirror pod for a static pod.
fn mirror_object(pod: &Pod, owner: OwnerReference) -> Pod {
    let Pod { metadata: ObjectMeta { name, namespace, labels, annotations, uid, .. }, spec, .. } = pod.clone();
    let mut annotations = annotations.unwrap_or_default();
    annotations.insert(MIRROR.to_owned(), uid.unwrap_or_default());
    let metadata = ObjectMeta {
        name,
        namespace,
        labels,
        annotations: Some(annotations),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    Pod { metadata, spec, status: None }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn status(phase: &str) -> PodStatus {
        PodStatus { phase: Some(phase.to_owned()), ..PodStatus::default() }
    }

    fn mirror(uid: &str, of: &str, phase: &str, deleted: &Value) -> Pod {
        let metadata = json!({"uid": uid, "annotations": {MIRROR: of}, "deletionTimestamp": deleted});
        serde_json::from_value(json!({"metadata": metadata, "status": {"phase": phase}})).unwrap()
    }

    #[test]
    fn mirror_pod_is_created_updated_and_recreated() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"uid": "f"}})).unwrap();
        let desired = DesiredStatus { status: status("Running"), ..DesiredStatus::default() };
        let reported = ReportedStatus { status: status("Running"), ..ReportedStatus::default() };
        let step =
            |found: Option<Pod>, shown: Option<&str>| next_action(&pod, found.as_ref(), &desired, &reported, shown);
        let sound = || Some(mirror("m", "f", "Running", &Value::Null));
        assert_eq!(step(None, Some("m")), MirrorAction::Create);
        assert_eq!(step(sound(), None), MirrorAction::UpdateStatus("m".to_owned()));
        assert_eq!(step(sound(), Some("m")), MirrorAction::Idle);
        for other in [
            mirror("m", "f", "Running", &json!("2026-01-01T00:00:00Z")),
            mirror("m", "older", "Running", &Value::Null),
            mirror("m", "f", "Succeeded", &Value::Null),
        ] {
            assert_eq!(step(Some(other), Some("m")), MirrorAction::Delete("m".to_owned()));
        }
    }

    #[test]
    fn mirror_pod_refers_to_static_pod_and_node() {
        let pod = json!({"metadata": {"name": "p-n", "uid": "f", "resourceVersion": "7", "labels": {"a": "b"}},
            "spec": {"containers": []}, "status": {"phase": "Running"}});
        let made = mirror_object(
            &serde_json::from_value(pod).unwrap(),
            OwnerReference { uid: "n".to_owned(), ..Default::default() },
        );
        assert_eq!(mirrored(&made).map(String::as_str), Some("f"));
        assert!(made.metadata.uid.is_none() && made.metadata.resource_version.is_none() && made.status.is_none());
        assert_eq!(made.metadata.owner_references.unwrap()[0].uid, "n");
    }
}
