//! Writes a pod's status to the API: only the latest status, and only if it differs from the stored one.
//!
//! Each pod has its own task for this, so that a slow or unreachable API server never blocks the pod. The status of a
//! static pod is written to its [`mirror_pod`].

mod mirror_pod;

use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::{Api, format_error};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::offline;
use crate::pods::PodContext;
use crate::pods::static_pods::is_static;
use crate::pods::static_pods::self_test::is_self_test;
use crate::status::conditions::{RESIZE, is_own};

/// The conditions that the kubelet owns. Other components write the rest.
const OWNED_CONDITIONS: [&str; 5] =
    ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"];

/// How long the statuses of a starting pod are coalesced.
const COALESCE_DELAY: Duration = Duration::from_millis(200);
/// The same for a container whose image changed. The kubelet stops it and starts the new one within one sync, and
/// writes no status in between, so clients do not expect the pod to become unready.
const REPLACEMENT_COALESCE_DELAY: Duration = Duration::from_secs(3);
/// A reachable API server responds within this time.
const SLOW_RESPONSE: Duration = Duration::from_secs(5);
/// The delay before a rejected status is sent again. Admission policies use the same status codes, and their rejections
/// may be temporary.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(60);

pub(super) struct StatusReporter {
    desired: watch::Sender<DesiredStatus>,
    /// The status that the API has.
    reported: watch::Receiver<ReportedStatus>,
    _stop: DropGuard,
}

#[derive(Clone, Default)]
struct DesiredStatus {
    status: PodStatus,
    /// The resource version at which another component overwrote the pod's conditions. The status must be written
    /// again.
    overwritten_at: u64,
    /// See [`is_replacing`].
    replacing: bool,
}

#[derive(Clone, Default)]
struct ReportedStatus {
    status: PodStatus,
    /// The pod's resource version with that status.
    revision: u64,
    /// The pod no longer exists in the API.
    gone: bool,
    /// The status that the API has just rejected.
    rejected: Option<PodStatus>,
}

impl ReportedStatus {
    /// Whether there is nothing left to do for the status.
    fn is_done_with(&self, status: &PodStatus) -> bool {
        self.status == *status || self.rejected.as_ref() == Some(status)
    }

    /// Records a rejection. The same status is not sent again at once, unless another component changes the pod.
    fn record_rejection(&mut self, status: PodStatus, overwritten_at: u64) {
        self.rejected = Some(status);
        self.revision = self.revision.max(overwritten_at);
    }
}

impl StatusReporter {
    pub(super) fn start(context: &Arc<PodContext>, pod: &Pod) -> StatusReporter {
        let known = pod.status.clone().unwrap_or_default();
        let (desired, receiver) = watch::channel(DesiredStatus { status: known.clone(), ..DesiredStatus::default() });
        let (sender, reported) =
            watch::channel(ReportedStatus { status: known, revision: revision(pod), ..ReportedStatus::default() });
        let stop = context.stop.child_token();
        let guard = CancellationToken::clone(&stop).drop_guard();
        let task: BoxFuture<'static, ()> = if is_self_test(pod) {
            Box::pin(report_to_self_test(context.clone(), pod.metadata.uid.clone(), receiver, sender))
        } else if is_static(pod) {
            Box::pin(mirror_pod::run(context.clone(), pod.clone(), receiver, sender))
        } else {
            Box::pin(run(context.clone(), PodIdentity::from_pod(pod), receiver, sender))
        };
        context.tasks.spawn(async move { stop.run_until_cancelled(task).await });
        StatusReporter { desired, reported, _stop: guard }
    }

    /// `pod` is the object in the API. Other components may overwrite its conditions, as the node lifecycle controller
    /// does for an unreachable node.
    pub(super) fn report(&self, pod: &Pod, status: &PodStatus) {
        let newer = revision(pod);
        let overwritten =
            newer > self.reported.borrow().revision && pod.status.as_ref().is_some_and(|s| differ(status, s));
        self.desired.send_if_modified(|desired| {
            desired.replacing = is_replacing(pod, status);
            let differs = desired.status != *status;
            if differs {
                desired.status.clone_from(status);
            }
            let again = overwritten && desired.overwritten_at < newer;
            if again {
                desired.overwritten_at = newer;
            }
            differs || again
        });
    }

    /// Waits until the API has accepted or rejected the latest status. Returns false if the pod no longer exists.
    pub(super) async fn flush(&mut self) -> bool {
        let desired = self.desired.borrow().status.clone();
        let known = self
            .reported
            .wait_for(|reported| reported.gone || reported.is_done_with(&desired))
            .await
            .map(|reported| !reported.gone);
        match known {
            Ok(known) => known,
            // The node is stopping. The rest of the pod's work is done after the restart.
            Err(_) => std::future::pending().await,
        }
    }
}

/// Passes each status to the caller of the self-test. The pod has no object in the API.
async fn report_to_self_test(
    context: Arc<PodContext>,
    uid: Option<String>,
    mut desired: watch::Receiver<DesiredStatus>,
    reported: watch::Sender<ReportedStatus>,
) {
    loop {
        let status = desired.borrow_and_update().status.clone();
        context.static_pods.self_test.set_status(uid.as_deref(), &status);
        reported.send_modify(|reported| reported.status = status);
        if desired.changed().await.is_err() {
            return;
        }
    }
}

struct PodIdentity {
    namespace: String,
    name: String,
    uid: String,
}

impl PodIdentity {
    fn from_pod(pod: &Pod) -> PodIdentity {
        let text = |field: &Option<String>| field.clone().unwrap_or_default();
        let meta = &pod.metadata;
        PodIdentity { namespace: text(&meta.namespace), name: text(&meta.name), uid: text(&meta.uid) }
    }
}

async fn run(
    context: Arc<PodContext>,
    pod: PodIdentity,
    mut desired: watch::Receiver<DesiredStatus>,
    reported: watch::Sender<ReportedStatus>,
) {
    let api: Api<Pod> = Api::namespaced(context.client.clone(), &pod.namespace);
    let mut backoff = Backoff::without_jitter(Duration::from_millis(100), Duration::from_secs(10));
    let mut cached = PodStatus::default();
    loop {
        let before = reported.borrow().clone();
        // Every status is coalesced, including one that changed during the previous write.
        coalesce(&mut desired, &before.status).await;
        let DesiredStatus { status, overwritten_at, .. } = desired.borrow_and_update().clone();
        if !before.is_done_with(&status) || overwritten_at > before.revision {
            let body = Patch::Strategic(patch(&pod.uid, &before.status, &status));
            let params = PatchParams::default();
            let note = || offline::cache_status(&context, &pod.namespace, &pod.name, &pod.uid, &status);
            let outcome = await_response(api.patch_status(&pod.name, &params, &body), note).await;
            match outcome {
                Ok(written) => {
                    backoff.reset();
                    reported.send_modify(|reported| {
                        reported.status = status;
                        reported.revision = revision(&written).max(overwritten_at);
                        reported.rejected = None;
                    });
                    continue;
                }
                Err(error) if is_gone(&error) => {
                    reported.send_modify(|reported| reported.gone = true);
                    return;
                }
                Err(error) if is_rejection(&error) => {
                    note();
                    let name = format!("{}/{}", pod.namespace, pod.name);
                    tracing::warn!(pod = %name, error = %format_error(&error), "the API server rejected the pod's status; retrying with the next change or in a minute");
                    reported.send_modify(|reported| reported.record_rejection(status, overwritten_at));
                    continue;
                }
                Err(error) => {
                    tracing::debug!(namespace = %pod.namespace, name = %pod.name, error = %format_error(&error), "cannot write a pod's status");
                    if cached != status {
                        offline::cache_status(&context, &pod.namespace, &pod.name, &pod.uid, &status);
                        cached = status;
                    }
                    backoff.sleep().await;
                    continue;
                }
            }
        }
        if !wait_for_change(&mut desired, &reported).await {
            return;
        }
    }
}

/// Waits until there is a status to send. Returns false if there never will be.
async fn wait_for_change(
    desired: &mut watch::Receiver<DesiredStatus>,
    reported: &watch::Sender<ReportedStatus>,
) -> bool {
    if reported.borrow().rejected.is_none() {
        return desired.changed().await.is_ok();
    }
    let changed = tokio::time::timeout(REJECTED_RETRY_DELAY, desired.changed()).await;
    if changed.is_err() {
        reported.send_modify(|reported| reported.rejected = None);
    }
    !matches!(changed, Ok(Err(_)))
}

/// Whether the pod was deleted or replaced by another pod of the same name.
fn is_gone(error: &kube::Error) -> bool {
    let kube::Error::Api(response) = error else { return false };
    matches!(response.code, 404 | 409)
        || response.code == 422 && response.message.contains("metadata.uid: Invalid value")
}

/// Whether an immediate retry would fail again, because the status is invalid or too large.
fn is_rejection(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(response) if matches!(response.code, 413 | 422))
}

/// Waits for the response without a timeout, and calls `late` if it is slow.
async fn await_response<T>(request: impl Future<Output = T>, late: impl FnOnce()) -> T {
    let mut request = std::pin::pin!(request);
    if let Ok(response) = tokio::time::timeout(SLOW_RESPONSE, &mut request).await {
        return response;
    }
    late();
    request.await
}

/// Coalesces the transient states of a starting pod or a restarting container. Each write costs the datastore an fsync,
/// and the final status would have to wait behind the others.
async fn coalesce(desired: &mut watch::Receiver<DesiredStatus>, known: &PodStatus) {
    let began = Instant::now();
    let replaced = desired.wait_for(|desired| !(desired.replacing && is_transient(&desired.status, known)));
    drop(timeout_at(began + REPLACEMENT_COALESCE_DELAY, replaced).await);
    let arrived = desired.wait_for(|desired| !is_transient(&desired.status, known));
    // Send the status now, whether or not it has stabilized.
    drop(timeout_at(began + COALESCE_DELAY, arrived).await);
}

/// Whether a container with an outdated image has exited, and the start of the new one has not failed.
fn is_replacing(pod: &Pod, status: &PodStatus) -> bool {
    let image = |name: &str| crate::spec::find(pod, name).and_then(|(_, container)| container.image.clone());
    let has_exited = |c: &ContainerStatus| c.state.as_ref().is_some_and(|state| state.terminated.is_some());
    let mut containers = status.container_statuses.iter().flatten();
    containers.any(|c| has_exited(c) && image(&c.name).is_some_and(|image| image != c.image))
}

fn is_running(container: &ContainerStatus) -> bool {
    container.state.as_ref().is_some_and(|state| state.running.is_some())
}

/// Whether the pod is starting, or a container that the API shows as running has just exited or is restarting.
fn is_transient(status: &PodStatus, known: &PodStatus) -> bool {
    let runs = |status: &PodStatus, name: &str| {
        let mut containers = status.container_statuses.iter().flatten();
        containers.any(|c| c.name == name && is_running(c))
    };
    match status.phase.as_deref() {
        Some("Pending") => true,
        Some("Running") => {
            let mut containers = status.container_statuses.iter().flatten();
            containers.any(|c| runs(known, &c.name) && !runs(status, &c.name))
        }
        _ => false,
    }
}

fn revision(pod: &Pod) -> u64 {
    pod.metadata.resource_version.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Whether a kubelet-owned condition in the API differs from the node's.
fn differ(own: &PodStatus, stored: &PodStatus) -> bool {
    let owned = stored.conditions.iter().flatten().filter(|c| OWNED_CONDITIONS.contains(&c.type_.as_str()));
    owned.into_iter().any(|condition| {
        let own = own.conditions.iter().flatten().find(|c| c.type_ == condition.type_);
        own.is_some_and(|own| own.status != condition.status)
    })
}

/// The patch from one status to the next. It omits other components' conditions and replaces lists that shrink.
fn patch(uid: &str, known: &PodStatus, status: &PodStatus) -> Value {
    let mut body = to_value(status);
    let before = to_value(known);
    if let Some(conditions) = body.get_mut("conditions").and_then(Value::as_array_mut) {
        let text = |c: &Value, field: &str| c.get(field).and_then(Value::as_str).map(str::to_owned);
        conditions.retain(|c| text(c, "type").is_some_and(|kind| is_own(&kind, text(c, "reason").as_deref())));
        // Conditions are merged by type, so the previous reason and message remain unless they are cleared explicitly.
        let previous = before.get("conditions").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        for condition in conditions.iter_mut() {
            let same = previous.iter().find(|c| c.get("type") == condition.get("type")).and_then(Value::as_object);
            let said = same.into_iter().flat_map(|c| c.keys()).filter(|f| matches!(f.as_str(), "reason" | "message"));
            if let Some(condition) = condition.as_object_mut() {
                for field in said {
                    condition.entry(field).or_insert(Value::Null);
                }
            }
        }
        let gone = previous.iter().filter_map(|c| c.get("type")?.as_str()).filter(|kind| RESIZE.contains(kind));
        let gone = gone.filter(|kind| conditions.iter().all(|c| c.get("type").and_then(Value::as_str) != Some(*kind)));
        let gone: Vec<Value> = gone.map(|kind| json!({"type": kind, "$patch": "delete"})).collect();
        conditions.extend(gone);
    }
    for list in ["podIPs", "hostIPs"] {
        let changed = before.get(list).is_some_and(|b| Some(b) != body.get(list));
        if changed && let Some(items) = body.get_mut(list).and_then(Value::as_array_mut) {
            items.insert(0, json!({"$patch": "replace"}));
        }
    }
    if let (Some(new), Some(old)) = (body.as_object_mut(), before.as_object()) {
        // The node leaves other components' fields alone, and clears its own.
        new.remove("resourceClaimStatuses");
        new.remove("nominatedNodeName");
        for field in old.keys().filter(|f| matches!(f.as_str(), "reason" | "message" | "podIP" | "podIPs")) {
            new.entry(field).or_insert(Value::Null);
        }
    }
    json!({"metadata": {"uid": uid}, "status": body})
}

fn to_value(status: &PodStatus) -> Value {
    // A status is plain data: it always has a JSON form.
    serde_json::to_value(status).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn status(value: Value) -> PodStatus {
        serde_json::from_value(value).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn transient_states_are_coalesced_and_final_state_is_sent_at_once() {
        let began = Instant::now();
        let in_phase =
            |phase: &str| DesiredStatus { status: status(json!({"phase": phase})), ..DesiredStatus::default() };
        let (sender, mut receiver) = watch::channel(in_phase("Pending"));
        coalesce(&mut receiver, &PodStatus::default()).await;
        assert_eq!(began.elapsed(), COALESCE_DELAY);
        let waiting = tokio::spawn(async move { coalesce(&mut receiver, &PodStatus::default()).await });
        tokio::task::yield_now().await;
        sender.send_replace(in_phase("Running"));
        waiting.await.unwrap();
        assert_eq!(began.elapsed(), COALESCE_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn container_with_new_image_is_coalesced_longer() {
        let with = |state: Value| {
            status(json!({"phase": "Running", "containerStatuses": [{"name": "c", "image": "a:1", "imageID": "",
                "ready": true, "restartCount": 0, "state": state}]}))
        };
        let known = with(json!({"running": {}}));
        let pod = |image: &str| {
            let pod = json!({"metadata": {}, "spec": {"containers": [{"name": "c", "image": image}]}});
            serde_json::from_value::<Pod>(pod).unwrap()
        };
        for (image, state, delay) in [
            ("a:2", json!({"terminated": {"exitCode": 0}}), REPLACEMENT_COALESCE_DELAY),
            ("a:2", json!({"waiting": {"reason": "ErrImagePull"}}), COALESCE_DELAY),
            ("a:1", json!({"terminated": {"exitCode": 0}}), COALESCE_DELAY),
            ("a:2", json!({"running": {}}), Duration::ZERO),
        ] {
            let (began, status) = (Instant::now(), with(state));
            let replacing = is_replacing(&pod(image), &status);
            let (_sender, mut receiver) = watch::channel(DesiredStatus { status, replacing, overwritten_at: 0 });
            coalesce(&mut receiver, &known).await;
            assert_eq!(began.elapsed(), delay, "{image}");
        }
    }

    #[test]
    fn restarting_container_is_coalesced_and_lasting_exit_is_sent_once() {
        let with = |phase: &str, state: Value| {
            status(json!({"phase": phase, "containerStatuses": [{"name": "c", "image": "", "imageID": "",
                "ready": false, "restartCount": 0, "state": state}]}))
        };
        let (running, ended) = (json!({"running": {}}), json!({"terminated": {"exitCode": 0}}));
        let creating = json!({"waiting": {"reason": "ContainerCreating"}});
        let known = with("Running", running.clone());
        assert!(is_transient(&with("Running", ended.clone()), &known));
        assert!(is_transient(&with("Running", creating), &known));
        assert!(!is_transient(&with("Running", running), &known));
        assert!(!is_transient(&with("Failed", ended.clone()), &known));
        assert!(!is_transient(&with("Running", ended.clone()), &with("Running", ended)));
    }

    #[test]
    fn rejected_status_does_not_block_the_pod() {
        let refusal = |code: u16| {
            let response = json!({"status": "Failure", "message": "", "reason": "", "code": code});
            kube::Error::Api(serde_json::from_value(response).unwrap())
        };
        assert!(is_rejection(&refusal(422)) && !is_rejection(&refusal(500)) && !is_rejection(&refusal(403)));
        let last = status(json!({"phase": "Failed", "message": "x"}));
        let (desired, _) = watch::channel(DesiredStatus { status: last.clone(), ..DesiredStatus::default() });
        let (sender, reported) = watch::channel(ReportedStatus::default());
        let mut reporter = StatusReporter { desired, reported, _stop: CancellationToken::new().drop_guard() };
        assert_eq!(reporter.flush().now_or_never(), None);
        sender.send_modify(|reported| reported.record_rejection(last, 0));
        assert_eq!(reporter.flush().now_or_never(), Some(true));
    }

    #[test]
    fn pod_replaced_under_the_same_name_counts_as_gone() {
        let response = |message: &str| {
            let response = json!({"status": "Failure", "message": message, "reason": "Invalid", "code": 422});
            kube::Error::Api(serde_json::from_value(response).unwrap())
        };
        assert!(is_gone(&response(r#"Pod "a" is invalid: metadata.uid: Invalid value: "1": field is immutable"#)));
        assert!(!is_gone(&response(r#"Pod "a" is invalid: status.podIP: Invalid value: "1""#)));
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_status_is_retried_without_a_change() {
        let last = status(json!({"phase": "Succeeded"}));
        let (_wish, mut desired) = watch::channel(DesiredStatus { status: last.clone(), ..DesiredStatus::default() });
        let reported = watch::Sender::new(ReportedStatus::default());
        reported.send_modify(|reported| reported.record_rejection(last.clone(), 0));
        assert!(wait_for_change(&mut desired, &reported).await && !reported.borrow().is_done_with(&last));
        assert!(
            tokio::time::timeout(REJECTED_RETRY_DELAY * 10, wait_for_change(&mut desired, &reported)).await.is_err(),
            "nothing else polls"
        );
    }

    #[test]
    fn conditions_of_other_components_are_not_written() {
        let new =
            status(json!({"conditions": [{"type": "Ready", "status": "True"}, {"type": "mine", "status": "True"}]}));
        let body = patch("u", &PodStatus::default(), &new);
        assert_eq!(body["metadata"]["uid"], "u");
        assert_eq!(body["status"]["conditions"].as_array().unwrap().len(), 1);
    }

    #[test]
    fn recovered_condition_clears_reason_and_message() {
        let old = status(json!({"conditions": [{"type": "Ready", "status": "False", "reason": "r", "message": "m"}]}));
        let new = status(json!({"conditions": [{"type": "Ready", "status": "True"}]}));
        let body = patch("u", &old, &new);
        let ready = &body["status"]["conditions"][0];
        assert_eq!((ready.get("reason"), ready.get("message")), (Some(&Value::Null), Some(&Value::Null)));
        assert!(patch("u", &new, &new)["status"]["conditions"][0].get("reason").is_none());
    }

    #[test]
    fn finished_resize_condition_is_removed() {
        let old = status(json!({"conditions": [{"type": "PodResizeInProgress", "status": "True"}]}));
        let new = status(json!({"conditions": [{"type": "Ready", "status": "True"}]}));
        let reported = &patch("u", &old, &new)["status"]["conditions"];
        assert_eq!(reported[1], json!({"type": "PodResizeInProgress", "$patch": "delete"}));
    }

    #[test]
    fn detects_overwritten_condition() {
        let ready = |holds: &str| status(json!({"conditions": [{"type": "Ready", "status": holds}]}));
        assert!(differ(&ready("True"), &ready("False")));
        assert!(!differ(&ready("True"), &ready("True")));
        assert!(!differ(&ready("True"), &status(json!({"conditions": [{"type": "mine", "status": "False"}]}))));
    }

    #[test]
    fn a_new_address_replaces_the_old_one() {
        let old = status(json!({"podIP": "1.1.1.1", "podIPs": [{"ip": "1.1.1.1"}], "reason": "x"}));
        let new = status(json!({"podIP": "1.1.1.2", "podIPs": [{"ip": "1.1.1.2"}]}));
        let body = patch("u", &old, &new);
        assert_eq!(body["status"]["podIPs"], json!([{"$patch": "replace"}, {"ip": "1.1.1.2"}]));
        assert_eq!(body["status"]["reason"], Value::Null);
    }
}
