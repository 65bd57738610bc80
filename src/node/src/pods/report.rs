//! Tells the API a pod's status: the newest only, and only what differs from what it knows.
//!
//! A task of its own per pod, so that a slow or absent API server never holds up the pod. Of a static pod, its [`mirror`] is told.

mod mirror;

use std::sync::Arc;
use std::time::Duration;

use client::{Api, chain};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::offline;
use crate::pods::PodContext;
use crate::pods::statics::is_static;
use crate::status::conditions::{RESIZE, is_own};

/// Conditions of others in the status are theirs to write.
const OWNED: [&str; 5] = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"];

/// How long the states of a pod that does not run yet are gathered.
const MOMENT: Duration = Duration::from_millis(200);
/// The same of a container whose definition was changed: clients do not expect that the pod is unready by that.
const REPLACEMENT: Duration = Duration::from_secs(3);
/// A server that is there has answered by then.
const SOON: Duration = Duration::from_secs(5);
/// Until a status that was refused is told again: policies refuse in the same words, and theirs may pass.
const AGAIN: Duration = Duration::from_secs(60);

pub(super) struct Reporter {
    wanted: watch::Sender<Wanted>,
    /// Counts the statuses the API has.
    told: watch::Receiver<Told>,
    _stop: DropGuard,
}

#[derive(Clone, Default)]
struct Wanted {
    status: PodStatus,
    /// Revision of a pod whose conditions somebody else overwrote: the status is to be told again.
    contradicted: u64,
    /// A container that the API knows to run is of an image that the pod has no more.
    replaced: bool,
}

#[derive(Clone, Default)]
struct Told {
    status: PodStatus,
    /// The pod's revision with that status.
    revision: u64,
    /// The API does not know the pod any more.
    gone: bool,
    /// What the API has just refused.
    refused: Option<PodStatus>,
}

impl Told {
    /// Whether there is nothing left to do for the status.
    fn is_done_with(&self, status: &PodStatus) -> bool {
        self.status == *status || self.refused.as_ref() == Some(status)
    }

    /// The same is not told again at once, unless somebody else has changed the pod.
    fn refuse(&mut self, status: PodStatus, contradicted: u64) {
        self.refused = Some(status);
        self.revision = self.revision.max(contradicted);
    }
}

impl Reporter {
    pub(super) fn start(context: &Arc<PodContext>, pod: &Pod) -> Reporter {
        let known = pod.status.clone().unwrap_or_default();
        let (wanted, receiver) = watch::channel(Wanted { status: known.clone(), ..Wanted::default() });
        let (sender, told) = watch::channel(Told { status: known, revision: revision(pod), ..Told::default() });
        let stop = context.stop.child_token();
        let guard = CancellationToken::clone(&stop).drop_guard();
        let task: BoxFuture<'static, ()> = if is_static(pod) {
            Box::pin(mirror::run(context.clone(), pod.clone(), receiver, sender))
        } else {
            Box::pin(run(context.clone(), Identity::of(pod), receiver, sender))
        };
        context.tasks.spawn(async move { stop.run_until_cancelled(task).await });
        Reporter { wanted, told, _stop: guard }
    }

    /// `pod` is what the API holds; the node lifecycle controller, for one, writes conditions of a node it gave up.
    pub(super) fn report(&self, pod: &Pod, status: &PodStatus) {
        let newer = revision(pod);
        let overwritten = newer > self.told.borrow().revision && pod.status.as_ref().is_some_and(|s| differ(status, s));
        let replaced = is_replaced(pod, &self.told.borrow().status);
        self.wanted.send_if_modified(|wanted| {
            wanted.replaced = replaced;
            let differs = wanted.status != *status;
            if differs {
                wanted.status.clone_from(status);
            }
            let again = overwritten && wanted.contradicted < newer;
            if again {
                wanted.contradicted = newer;
            }
            differs || again
        });
    }

    /// Waits until the API has the last status, or has refused it; false when it has forgotten the pod.
    pub(super) async fn flush(&mut self) -> bool {
        let wanted = self.wanted.borrow().status.clone();
        let known = self.told.wait_for(|told| told.gone || told.is_done_with(&wanted)).await.map(|told| !told.gone);
        match known {
            Ok(known) => known,
            // The node is stopping: what is left to do for the pod is for its next life.
            Err(_) => std::future::pending().await,
        }
    }
}

struct Identity {
    namespace: String,
    name: String,
    uid: String,
}

impl Identity {
    fn of(pod: &Pod) -> Identity {
        let text = |field: &Option<String>| field.clone().unwrap_or_default();
        let meta = &pod.metadata;
        Identity { namespace: text(&meta.namespace), name: text(&meta.name), uid: text(&meta.uid) }
    }
}

async fn run(context: Arc<PodContext>, pod: Identity, mut wanted: watch::Receiver<Wanted>, told: watch::Sender<Told>) {
    let api: Api<Pod> = Api::namespaced(context.client.clone(), &pod.namespace);
    let mut pause = Duration::from_millis(100);
    let mut noted = PodStatus::default();
    loop {
        let Wanted { status, contradicted, .. } = wanted.borrow_and_update().clone();
        let before = told.borrow().clone();
        if !before.is_done_with(&status) || contradicted > before.revision {
            let body = Patch::Strategic(patch(&pod.uid, &before.status, &status));
            let params = PatchParams::default();
            let note = || offline::note_status(&context, &pod.namespace, &pod.name, &pod.uid, &status);
            let outcome = answer(api.patch_status(&pod.name, &params, &body), note).await;
            match outcome {
                Ok(written) => {
                    pause = Duration::from_millis(100);
                    told.send_modify(|told| {
                        told.status = status;
                        told.revision = revision(&written).max(contradicted);
                        told.refused = None;
                    });
                    continue;
                }
                Err(error) if is_gone(&error) => {
                    told.send_modify(|told| told.gone = true);
                    return;
                }
                Err(error) if is_refusal(&error) => {
                    note();
                    let name = format!("{}/{}", pod.namespace, pod.name);
                    tracing::warn!(pod = %name, error = %chain(&error), "the API refuses a pod's status: it is told the next one, or the same in a minute");
                    told.send_modify(|told| told.refuse(status, contradicted));
                    continue;
                }
                Err(error) => {
                    tracing::debug!(namespace = %pod.namespace, name = %pod.name, error = %chain(&error), "cannot write a pod's status");
                    if noted != status {
                        offline::note_status(&context, &pod.namespace, &pod.name, &pod.uid, &status);
                        noted = status;
                    }
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(Duration::from_secs(10));
                    continue;
                }
            }
        }
        if !is_due(&mut wanted, &told).await {
            return;
        }
        let known = told.borrow().status.clone();
        settle(&mut wanted, &known).await;
    }
}

/// Waits until there is something to tell; false when there never will be.
async fn is_due(wanted: &mut watch::Receiver<Wanted>, told: &watch::Sender<Told>) -> bool {
    if told.borrow().refused.is_none() {
        return wanted.changed().await.is_ok();
    }
    let changed = tokio::time::timeout(AGAIN, wanted.changed()).await;
    if changed.is_err() {
        told.send_modify(|told| told.refused = None);
    }
    !matches!(changed, Ok(Err(_)))
}

/// Whether the pod is no more, or its name another one's.
fn is_gone(error: &kube::Error) -> bool {
    let kube::Error::Api(answer) = error else { return false };
    matches!(answer.code, 404 | 409) || answer.code == 422 && answer.message.contains("metadata.uid: Invalid value")
}

/// Whether the API would say the same again at once: what is written breaks its rules, or is too large.
fn is_refusal(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(answer) if matches!(answer.code, 413 | 422))
}

/// Waits for an answer as long as it takes; `late` is for those who get none soon.
async fn answer<T>(asked: impl Future<Output = T>, late: impl FnOnce()) -> T {
    let mut asked = std::pin::pin!(asked);
    if let Ok(answer) = tokio::time::timeout(SOON, &mut asked).await {
        return answer;
    }
    late();
    asked.await
}

/// A pod that starts passes through several states within a moment, and so does a container that is replaced. Of those
/// the API is told the last: each write costs the store a flush, and the one that matters would wait behind the others.
async fn settle(wanted: &mut watch::Receiver<Wanted>, known: &PodStatus) {
    let moment = if wanted.borrow().replaced { REPLACEMENT } else { MOMENT };
    let arrived = wanted.wait_for(|wanted| !is_on_its_way(&wanted.status, known));
    // Whether it has arrived or not: now is the time.
    drop(tokio::time::timeout(moment, arrived).await);
}

fn is_replaced(pod: &Pod, known: &PodStatus) -> bool {
    let image = |name: &str| crate::spec::find(pod, name).and_then(|(_, container)| container.image.clone());
    let mut running = known.container_statuses.iter().flatten().filter(|c| is_running(c));
    running.any(|c| image(&c.name).is_some_and(|image| image != c.image))
}

fn is_running(container: &ContainerStatus) -> bool {
    container.state.as_ref().is_some_and(|state| state.running.is_some())
}

/// Whether the pod is starting, or one of its containers, running as the API knows, has just ended or begins anew.
fn is_on_its_way(status: &PodStatus, known: &PodStatus) -> bool {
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

/// Whether the API holds another condition than the node has.
fn differ(own: &PodStatus, stored: &PodStatus) -> bool {
    let owned = stored.conditions.iter().flatten().filter(|c| OWNED.contains(&c.type_.as_str()));
    owned.into_iter().any(|condition| {
        let own = own.conditions.iter().flatten().find(|c| c.type_ == condition.type_);
        own.is_some_and(|own| own.status != condition.status)
    })
}

/// The patch from one status to the next. Others' conditions are left out; lists that shrink are replaced.
fn patch(uid: &str, known: &PodStatus, status: &PodStatus) -> Value {
    let mut body = to_value(status);
    let before = to_value(known);
    if let Some(conditions) = body.get_mut("conditions").and_then(Value::as_array_mut) {
        let text = |c: &Value, field: &str| c.get(field).and_then(Value::as_str).map(str::to_owned);
        conditions.retain(|c| text(c, "type").is_some_and(|kind| is_own(&kind, text(c, "reason").as_deref())));
        // What is merged by type keeps the words of the former state, unless they are taken back.
        let former = before.get("conditions").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        for condition in conditions.iter_mut() {
            let same = former.iter().find(|c| c.get("type") == condition.get("type")).and_then(Value::as_object);
            let said = same.into_iter().flat_map(|c| c.keys()).filter(|f| matches!(f.as_str(), "reason" | "message"));
            if let Some(condition) = condition.as_object_mut() {
                for field in said {
                    condition.entry(field).or_insert(Value::Null);
                }
            }
        }
        let gone = former.iter().filter_map(|c| c.get("type")?.as_str()).filter(|kind| RESIZE.contains(kind));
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
        // The node does not write what others put there, and clears what it put there itself.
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
    async fn states_on_the_way_are_gathered_and_the_arrival_is_told_at_once() {
        let began = tokio::time::Instant::now();
        let in_phase = |phase: &str| Wanted { status: status(json!({"phase": phase})), ..Wanted::default() };
        let (sender, mut receiver) = watch::channel(in_phase("Pending"));
        settle(&mut receiver, &PodStatus::default()).await;
        assert_eq!(began.elapsed(), MOMENT);
        let waiting = tokio::spawn(async move { settle(&mut receiver, &PodStatus::default()).await });
        tokio::task::yield_now().await;
        sender.send_replace(in_phase("Running"));
        waiting.await.unwrap();
        assert_eq!(began.elapsed(), MOMENT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_container_with_another_image_has_more_time_to_come_back() {
        let began = tokio::time::Instant::now();
        let with = |state: Value| {
            status(json!({"phase": "Running", "containerStatuses": [{"name": "c", "image": "a:1", "imageID": "",
                "ready": true, "restartCount": 0, "state": state}]}))
        };
        let known = with(json!({"running": {}}));
        let pod = |image: &str| {
            let pod = json!({"metadata": {}, "spec": {"containers": [{"name": "c", "image": image}]}});
            serde_json::from_value::<Pod>(pod).unwrap()
        };
        assert!(!is_replaced(&pod("a:1"), &known));
        let replaced = is_replaced(&pod("a:2"), &known);
        let ended = Wanted { status: with(json!({"terminated": {"exitCode": 0}})), replaced, ..Wanted::default() };
        let (_sender, mut receiver) = watch::channel(ended);
        settle(&mut receiver, &known).await;
        assert_eq!(began.elapsed(), REPLACEMENT);
    }

    #[test]
    fn a_container_between_two_lives_is_waited_for_and_one_that_stays_away_is_told_once() {
        let with = |phase: &str, state: Value| {
            status(json!({"phase": phase, "containerStatuses": [{"name": "c", "image": "", "imageID": "",
                "ready": false, "restartCount": 0, "state": state}]}))
        };
        let (running, ended) = (json!({"running": {}}), json!({"terminated": {"exitCode": 0}}));
        let creating = json!({"waiting": {"reason": "ContainerCreating"}});
        let known = with("Running", running.clone());
        assert!(is_on_its_way(&with("Running", ended.clone()), &known));
        assert!(is_on_its_way(&with("Running", creating), &known));
        assert!(!is_on_its_way(&with("Running", running), &known));
        assert!(!is_on_its_way(&with("Failed", ended.clone()), &known));
        assert!(!is_on_its_way(&with("Running", ended.clone()), &with("Running", ended)));
    }

    #[test]
    fn a_status_that_the_api_never_takes_holds_up_no_pod() {
        let refusal = |code: u16| {
            let answer = json!({"status": "Failure", "message": "", "reason": "", "code": code});
            kube::Error::Api(serde_json::from_value(answer).unwrap())
        };
        assert!(is_refusal(&refusal(422)) && !is_refusal(&refusal(500)) && !is_refusal(&refusal(403)));
        let last = status(json!({"phase": "Failed", "message": "x"}));
        let (wanted, _) = watch::channel(Wanted { status: last.clone(), ..Wanted::default() });
        let (sender, told) = watch::channel(Told::default());
        let mut reporter = Reporter { wanted, told, _stop: CancellationToken::new().drop_guard() };
        assert_eq!(reporter.flush().now_or_never(), None);
        sender.send_modify(|told| told.refuse(last, 0));
        assert_eq!(reporter.flush().now_or_never(), Some(true));
    }

    #[test]
    fn a_pod_is_gone_whose_name_another_one_has() {
        let answer = |message: &str| {
            let answer = json!({"status": "Failure", "message": message, "reason": "Invalid", "code": 422});
            kube::Error::Api(serde_json::from_value(answer).unwrap())
        };
        assert!(is_gone(&answer(r#"Pod "a" is invalid: metadata.uid: Invalid value: "1": field is immutable"#)));
        assert!(!is_gone(&answer(r#"Pod "a" is invalid: status.podIP: Invalid value: "1""#)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_status_that_was_refused_is_told_again_though_nothing_changes() {
        let last = status(json!({"phase": "Succeeded"}));
        let (_wish, mut wanted) = watch::channel(Wanted { status: last.clone(), ..Wanted::default() });
        let told = watch::Sender::new(Told::default());
        told.send_modify(|told| told.refuse(last.clone(), 0));
        assert!(is_due(&mut wanted, &told).await && !told.borrow().is_done_with(&last));
        assert!(tokio::time::timeout(AGAIN * 10, is_due(&mut wanted, &told)).await.is_err(), "nothing else polls");
    }

    #[test]
    fn others_conditions_are_not_written() {
        let new =
            status(json!({"conditions": [{"type": "Ready", "status": "True"}, {"type": "mine", "status": "True"}]}));
        let body = patch("u", &PodStatus::default(), &new);
        assert_eq!(body["metadata"]["uid"], "u");
        assert_eq!(body["status"]["conditions"].as_array().unwrap().len(), 1);
    }

    #[test]
    fn a_condition_that_holds_again_says_no_longer_why_it_did_not() {
        let old = status(json!({"conditions": [{"type": "Ready", "status": "False", "reason": "r", "message": "m"}]}));
        let new = status(json!({"conditions": [{"type": "Ready", "status": "True"}]}));
        let body = patch("u", &old, &new);
        let ready = &body["status"]["conditions"][0];
        assert_eq!((ready.get("reason"), ready.get("message")), (Some(&Value::Null), Some(&Value::Null)));
        assert!(patch("u", &new, &new)["status"]["conditions"][0].get("reason").is_none());
    }

    #[test]
    fn a_resize_that_is_over_is_no_longer_told() {
        let old = status(json!({"conditions": [{"type": "PodResizeInProgress", "status": "True"}]}));
        let new = status(json!({"conditions": [{"type": "Ready", "status": "True"}]}));
        let told = &patch("u", &old, &new)["status"]["conditions"];
        assert_eq!(told[1], json!({"type": "PodResizeInProgress", "$patch": "delete"}));
    }

    #[test]
    fn an_overwritten_condition_is_noticed() {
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
