//! Shows the API a pod that a file has made, by an object that follows it: its mirror. One that is deleted comes back, one of an earlier
//! version is replaced, and neither ends the pod. What is left of those whose files are gone, [`crate::pods::statics`] takes away.

use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::{Api, EventType, ObjectKey, Subscription, chain};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions};
use objects::pods::MIRROR;
use tokio::sync::watch;

use super::{Told, Wanted, is_refusal, patch, revision, settle};
use crate::pods::PodContext;
use crate::pods::statics::mirrored;
use crate::pods::worker::is_final;

/// Between attempts; and after how many in vain somebody is told.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));
const PATIENCE: u32 = 6;

/// What is to be done next.
#[derive(Debug, PartialEq)]
enum Step {
    Make,
    /// The object with this UID is in the way.
    Remove(String),
    Tell(String),
    Rest,
}

/// `shown`: the UID of the mirror that has the status told last.
fn next(pod: &Pod, found: Option<&Pod>, wanted: &Wanted, told: &Told, shown: Option<&str>) -> Step {
    let Some(found) = found else { return Step::Make };
    let uid = found.metadata.uid.as_deref().unwrap_or_default();
    let is_current = mirrored(found) == pod.metadata.uid.as_ref() && found.metadata.deletion_timestamp.is_none();
    // An end is one: the next life has another mirror.
    let is_over = found.status.as_ref().is_some_and(is_final) && !is_final(&wanted.status);
    if !is_current || is_over {
        return Step::Remove(uid.to_owned());
    }
    let is_told = shown == Some(uid) && told.status == wanted.status && wanted.contradicted <= told.revision;
    if is_told { Step::Rest } else { Step::Tell(uid.to_owned()) }
}

/// Follows the pod for as long as it is there.
pub(super) async fn run(
    context: Arc<PodContext>,
    pod: Pod,
    mut wanted: watch::Receiver<Wanted>,
    told: watch::Sender<Told>,
) {
    let mirror = Mirror { key: ObjectKey::of(&pod), context, pod };
    let mut changes = mirror.context.pods.subscribe();
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    let (mut shown, mut failures): (Option<String>, u32) = (None, 0);
    loop {
        let (now, known) = (wanted.borrow_and_update().clone(), told.borrow().clone());
        let found = mirror.context.statics.told(&mirror.context, &mirror.key);
        let step = next(&mirror.pod, found.as_deref(), &now, &known, shown.as_deref());
        if step == Step::Rest {
            tokio::select! {
                changed = wanted.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    settle(&mut wanted, &known.status).await;
                }
                () = touched(&mut changes, &mirror.key) => {}
            }
            continue;
        }
        match mirror.take(&step, found.as_deref(), &now.status).await {
            Ok(Some(written)) => {
                shown = written.metadata.uid.clone();
                let revision = revision(&written).max(now.contradicted);
                told.send_replace(Told { status: now.status, revision, ..Told::default() });
                failures = 0;
                backoff.reset();
            }
            // The informer tells of it in a moment.
            Ok(None) => tokio::time::sleep(PAUSES.0).await,
            Err(error) => {
                failures = failures.saturating_add(1);
                if is_refusal(&error) {
                    told.send_modify(|told| told.refuse(now.status, now.contradicted));
                }
                mirror.complain(&error, failures);
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// Waits until the API has something else under that name.
async fn touched(changes: &mut Subscription<Pod>, key: &ObjectKey) {
    while let Some(change) = changes.next().await {
        if ObjectKey::of(&**change.object()) == *key {
            return;
        }
    }
    std::future::pending().await
}

struct Mirror {
    context: Arc<PodContext>,
    pod: Pod,
    key: ObjectKey,
}

impl Mirror {
    /// Does the step; what was written, if that was the status.
    async fn take(&self, step: &Step, found: Option<&Pod>, status: &PodStatus) -> kube::Result<Option<Pod>> {
        let api: Api<Pod> = Api::namespaced(self.context.client.clone(), &self.key.namespace);
        match step {
            Step::Rest => {}
            Step::Make => {
                let object = object(&self.pod, self.owner().await);
                api.create(&PostParams::default(), &object).await?;
            }
            Step::Remove(uid) => {
                tracing::debug!(pod = %self.key, "an object gives way to the mirror of a static pod");
                let params = DeleteParams {
                    grace_period_seconds: Some(0),
                    preconditions: Some(Preconditions { uid: Some(uid.clone()), resource_version: None }),
                    ..DeleteParams::default()
                };
                api.delete(&self.key.name, &params).await?;
            }
            Step::Tell(uid) => {
                let known = found.and_then(|found| found.status.clone()).unwrap_or_default();
                let body = Patch::Strategic(patch(uid, &known, status));
                return api.patch_status(&self.key.name, &PatchParams::default(), &body).await.map(Some);
            }
        }
        Ok(None)
    }

    /// The node, once the API has it.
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

    /// Says once what does not pass by itself: a name that somebody else has, or a rule of the namespace.
    fn complain(&self, error: &kube::Error, failures: u32) {
        if failures != PATIENCE || !matches!(error, kube::Error::Api(_)) {
            return tracing::debug!(pod = %self.key, error = %chain(error), "the mirror of a static pod waits");
        }
        let text = format!("static pod {} runs, and the API cannot show it: {}", self.key, chain(error));
        tracing::warn!("{text}");
        self.context.node_event(EventType::Warning, "FailedMirrorPod", text);
    }
}

/// What the API is to have of the pod.
fn object(pod: &Pod, owner: OwnerReference) -> Pod {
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
    fn a_mirror_is_made_told_and_made_anew() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"uid": "f"}})).unwrap();
        let wanted = Wanted { status: status("Running"), ..Wanted::default() };
        let told = Told { status: status("Running"), ..Told::default() };
        let step = |found: Option<Pod>, shown: Option<&str>| next(&pod, found.as_ref(), &wanted, &told, shown);
        let sound = || Some(mirror("m", "f", "Running", &Value::Null));
        assert_eq!(step(None, Some("m")), Step::Make);
        assert_eq!(step(sound(), None), Step::Tell("m".to_owned()));
        assert_eq!(step(sound(), Some("m")), Step::Rest);
        for other in [
            mirror("m", "f", "Running", &json!("2026-01-01T00:00:00Z")),
            mirror("m", "older", "Running", &Value::Null),
            mirror("m", "f", "Succeeded", &Value::Null),
        ] {
            assert_eq!(step(Some(other), Some("m")), Step::Remove("m".to_owned()));
        }
    }

    #[test]
    fn a_mirror_names_the_pod_and_its_node() {
        let pod = json!({"metadata": {"name": "p-n", "uid": "f", "resourceVersion": "7", "labels": {"a": "b"}},
            "spec": {"containers": []}, "status": {"phase": "Running"}});
        let made =
            object(&serde_json::from_value(pod).unwrap(), OwnerReference { uid: "n".to_owned(), ..Default::default() });
        assert_eq!(mirrored(&made).map(String::as_str), Some("f"));
        assert!(made.metadata.uid.is_none() && made.metadata.resource_version.is_none() && made.status.is_none());
        assert_eq!(made.metadata.owner_references.unwrap()[0].uid, "n");
    }
}
