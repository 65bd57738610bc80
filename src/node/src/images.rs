//! Makes sure a container's image is here: pull policy, pull secrets, back-off, events.
//!
//! An image that is here is given to a pod only if that could have pulled it ([`access`]); else its registry decides. While no
//! server has answered since the start, pods run as they did, and no registry is asked for what is here, whatever the policy says.
//!
//! Called by a pod's worker before each container start. Concurrent pulls are limited, though nobody's slow registry keeps
//! other namespaces waiting ([`Puller::turn`]); the same name is downloaded once (the runtime sees to that).

pub(crate) mod access;
mod secrets;

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use client::{EventType, chain};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, Secret};
use runtime::{Auth, ImageError, ImageRecord, ImageRef, Runtime};
use tokio::sync::{Semaphore, SemaphorePermit, watch};

use crate::context::{Context, deref_to_base};
use crate::metrics::deeds::Deeds;
use crate::plan::Waiting;
use crate::plan::backoff::Backoff;

/// Images of this domain are made on the machine; no registry has it, whatever the pull policy says.
const OWN_DOMAIN: &str = "rk.local";

/// How long a namespace that pulls nothing waits for others.
const PATIENCE: Duration = Duration::from_secs(20);

/// The handles that image pulls need.
pub(crate) struct ImageContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) puller: Arc<Puller>,
    pub(crate) deeds: Arc<Deeds>,
}

deref_to_base!(ImageContext);

/// Why there is no image, as the container's waiting state says it.
#[derive(Debug)]
pub(crate) struct NoImage {
    pub(crate) waiting: Waiting,
    /// When another try makes sense.
    pub(crate) retry_at: Timestamp,
}

/// Limits pulls and remembers those that fail.
pub(crate) struct Puller {
    slots: Semaphore,
    /// Pulls under way, by namespace.
    pulling: Mutex<HashMap<String, usize>>,
    /// By image and pod.
    failing: Mutex<HashMap<(String, String), Failing>>,
    changed: watch::Sender<()>,
}

#[derive(Clone)]
struct Failing {
    backoff: Backoff,
    /// When the registry wants to be asked again.
    not_before: Option<Timestamp>,
    error: String,
}

/// What a registry may ask for; a wrong answer is not to keep an image away for days.
const LONGEST_WAIT: Duration = Duration::from_secs(3600);

impl Failing {
    fn new(known: Option<&Failing>, error: &ImageError, now: Timestamp) -> Failing {
        let wait = error.retry_after().map(|wait| wait.min(LONGEST_WAIT));
        Failing {
            backoff: Backoff::next(known.map(|known| &known.backoff), now, now),
            not_before: wait.and_then(|wait| now.checked_add(wait).ok()),
            error: chain(error),
        }
    }

    /// When another try makes sense; `None`: now.
    fn until(&self, now: Timestamp) -> Option<Timestamp> {
        let asked = self.not_before.filter(|moment| *moment > now);
        Backoff::until(Some(&self.backoff), self.backoff.updated, now).max(asked)
    }
}

impl Puller {
    pub(crate) fn new(parallel: usize) -> Puller {
        Puller {
            slots: Semaphore::new(parallel.max(1)),
            pulling: Mutex::default(),
            failing: Mutex::default(),
            changed: watch::channel(()).0,
        }
    }

    /// Waits for a slot. Whoever chooses an image chooses its registry, which may take as long as it likes: so a namespace that
    /// has no pull under way goes on without one after a while. `None`: the node stops.
    async fn turn(&self, namespace: &str) -> Option<Turn<'_>> {
        let mut slot = pin!(self.slots.acquire());
        loop {
            let slot = match tokio::time::timeout(PATIENCE, slot.as_mut()).await {
                Ok(slot) => Some(slot.ok()?),
                Err(_) => None,
            };
            if let Some(turn) = self.begin(namespace, slot) {
                return Some(turn);
            }
        }
    }

    /// Without a slot only the first pull of a namespace may begin.
    fn begin<'p>(&'p self, namespace: &str, slot: Option<SemaphorePermit<'p>>) -> Option<Turn<'p>> {
        let mut pulling = self.pulling();
        let own = pulling.entry(namespace.to_owned()).or_default();
        if slot.is_none() && *own > 0 {
            return None;
        }
        *own += 1;
        drop(pulling);
        Some(Turn { puller: self, namespace: namespace.to_owned(), _slot: slot })
    }

    fn pulling(&self) -> MutexGuard<'_, HashMap<String, usize>> {
        self.pulling.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes when images come or go.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    pub(crate) fn note_change(&self) {
        self.changed.send_replace(());
    }

    fn failing(&self) -> MutexGuard<'_, HashMap<(String, String), Failing>> {
        self.failing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets the failures of a pod that is gone.
    pub(crate) fn forget(&self, uid: &str) {
        self.failing().retain(|(_, of), _| of != uid);
    }
}

/// A pull under way, until it is dropped.
struct Turn<'p> {
    puller: &'p Puller,
    namespace: String,
    _slot: Option<SemaphorePermit<'p>>,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut pulling = self.puller.pulling();
        if let Some(own) = pulling.get_mut(&self.namespace) {
            *own -= 1;
            if *own == 0 {
                pulling.remove(&self.namespace);
            }
        }
    }
}

/// Whether the policy wants a pull, the image being present or not.
fn wants_pull(container: &Container, reference: &ImageRef, present: bool) -> bool {
    let latest = reference.to_string().ends_with(":latest");
    let default = if latest { "Always" } else { "IfNotPresent" };
    match container.image_pull_policy.as_deref().unwrap_or(default) {
        "Always" => true,
        "Never" => false,
        _ => !present,
    }
}

/// The image of `container`, pulled if its policy wants that.
pub(crate) async fn ensure(
    context: &ImageContext,
    pod: &Pod,
    container: &Container,
    pull_secrets: &[std::sync::Arc<Secret>],
) -> Result<ImageRecord, NoImage> {
    let image = container.image.as_deref().unwrap_or_default();
    let event =
        |kind, reason: &str, message: String| context.container_event(pod, &container.name, kind, reason, message);
    let Ok(reference) = image.parse::<ImageRef>() else {
        let message = format!(
            "Failed to apply default image tag \"{image}\": couldn't parse image name \"{image}\": invalid reference format"
        );
        event(EventType::Warning, "InspectFailed", message.clone());
        event(EventType::Warning, "Failed", "Error: InvalidImageName".to_owned());
        return Err(no_image("InvalidImageName", message, 60));
    };
    let own = reference.domain() == OWN_DOMAIN;
    let present = context.runtime.images().get(&reference.to_string());
    let credentials = credentials(&reference, pull_secrets);
    let marks: Vec<String> = credentials.iter().flat_map(|(_, marks)| marks.iter().cloned()).collect();
    let verification = &context.config.image_verification;
    let accessible = present.filter(|record| own || access::may_use(verification, record, &reference, &marks));
    let suffices = own || context.is_offline() || !wants_pull(container, &reference, true);
    if let Some(record) = accessible.filter(|_| suffices) {
        let message = format!("Container image \"{image}\" already present on machine and can be accessed by the pod");
        event(EventType::Normal, "Pulled", message);
        return Ok(record);
    }
    // One that is here but not for this pod is, in upstream's words, not here.
    if !wants_pull(container, &reference, false) {
        let message = format!("Container image \"{image}\" is not present with pull policy of Never");
        event(EventType::Warning, "ErrImageNeverPull", message.clone());
        event(EventType::Warning, "Failed", "Error: ErrImageNeverPull".to_owned());
        return Err(no_image("ErrImageNeverPull", message, 10));
    }
    pull(context, pod, container, &reference, &credentials).await
}

/// Credentials with their marks.
type Credential = (Auth, Vec<String>);

/// All that fit the registry; where none does, a pull without any.
fn credentials(reference: &ImageRef, pull_secrets: &[std::sync::Arc<Secret>]) -> Vec<Credential> {
    let marked = |(auth, secret): (Auth, &Secret)| {
        let marks = access::marks(&auth, Some(secret));
        (auth, marks)
    };
    let mut found: Vec<Credential> =
        secrets::matching(&reference.to_string(), pull_secrets).into_iter().map(marked).collect();
    if found.is_empty() {
        found.push((Auth::Anonymous, access::marks(&Auth::Anonymous, None)));
    }
    found
}

async fn pull(
    context: &ImageContext,
    pod: &Pod,
    container: &Container,
    reference: &ImageRef,
    credentials: &[Credential],
) -> Result<ImageRecord, NoImage> {
    let image = container.image.as_deref().unwrap_or_default();
    let event =
        |kind, reason: &str, message: String| context.container_event(pod, &container.name, kind, reason, message);
    let puller = &context.puller;
    let key = (image.to_owned(), pod.metadata.uid.clone().unwrap_or_default());
    let known = puller.failing().get(&key).cloned();
    if let Some(failing) = &known
        && let Some(until) = failing.until(Timestamp::now())
    {
        let message = format!("Back-off pulling image \"{image}\": ErrImagePull: {}", failing.error);
        event(EventType::Normal, "BackOff", format!("Back-off pulling image \"{image}\""));
        event(EventType::Warning, "Failed", "Error: ImagePullBackOff".to_owned());
        return Err(NoImage { waiting: Waiting::new("ImagePullBackOff", message), retry_at: until });
    }
    event(EventType::Normal, "Pulling", format!("Pulling image \"{image}\""));
    let asked = Instant::now();
    let Some(_turn) = puller.turn(pod.metadata.namespace.as_deref().unwrap_or_default()).await else {
        return Err(no_image("ErrImagePull", "stopping".to_owned(), 1));
    };
    let began = Instant::now();
    match try_credentials(context, reference, credentials).await {
        Ok(record) => {
            puller.failing().remove(&key);
            puller.note_change();
            let message = format!(
                "Successfully pulled image \"{image}\" in {} ({} including waiting). Image size: {} bytes.",
                seconds(began),
                seconds(asked),
                record.size
            );
            event(EventType::Normal, "Pulled", message);
            Ok(record)
        }
        Err(error) => {
            let now = Timestamp::now();
            let failing = Failing::new(known.as_ref(), &error, now);
            let (until, error) = (failing.until(now).unwrap_or(now), failing.error.clone());
            puller.failing().insert(key, failing);
            let message = format!("failed to pull image \"{image}\": {error}");
            event(EventType::Warning, "Failed", format!("Failed to pull image \"{image}\": {error}"));
            event(EventType::Warning, "Failed", "Error: ErrImagePull".to_owned());
            // The first word is the error; the back-off that follows is told when the worker asks again.
            let soon = now.checked_add(jiff::SignedDuration::from_secs(1)).unwrap_or(until).min(until);
            Err(NoImage { waiting: Waiting::new("ErrImagePull", message), retry_at: soon })
        }
    }
}

/// Tries every credential; the image keeps the marks of the one that was good.
async fn try_credentials(
    context: &ImageContext,
    reference: &ImageRef,
    credentials: &[Credential],
) -> Result<ImageRecord, ImageError> {
    let mut last = None;
    for (auth, marks) in credentials {
        let pull = context.runtime.images().pull_for(marks, reference, auth, |_| {});
        match context.deeds.asked("pull_image", pull).await {
            Ok(record) => return Ok(record),
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| ImageError::NotFound(reference.to_string())))
}

fn no_image(reason: &str, message: String, seconds: i64) -> NoImage {
    let now = Timestamp::now();
    let retry_at = now.checked_add(jiff::SignedDuration::from_secs(seconds)).unwrap_or(now);
    NoImage { waiting: Waiting::new(reason, message), retry_at }
}

fn seconds(since: Instant) -> String {
    let elapsed = since.elapsed();
    if elapsed.as_secs() > 0 { format!("{:.3}s", elapsed.as_secs_f64()) } else { format!("{}ms", elapsed.as_millis()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_registry_that_never_ends_keeps_other_namespaces_waiting_for_a_while_only() {
        let puller = Puller::new(2);
        let slow = [puller.turn("a").await.unwrap(), puller.turn("a").await.unwrap()];
        let begun = tokio::time::Instant::now();
        let other = puller.turn("b").await.unwrap();
        assert_eq!(begun.elapsed(), PATIENCE);
        for namespace in ["a", "b"] {
            assert!(tokio::time::timeout(PATIENCE * 5, puller.turn(namespace)).await.is_err(), "{namespace} has one");
        }
        drop((slow, other));
        assert!(puller.pulling().is_empty());
        assert!(puller.turn("a").await.is_some());
    }

    #[test]
    fn a_registry_that_wants_to_be_left_alone_is() {
        let now = Timestamp::from_second(1000).unwrap();
        let until = |retry_after| {
            let error = ImageError::TooManyRequests { registry: "r.lab".into(), retry_after };
            Failing::new(None, &error, now).until(now).unwrap().as_second()
        };
        assert_eq!((until(None), until(Some(3)), until(Some(600)), until(Some(1 << 40))), (1010, 1010, 1600, 4600));
    }

    #[test]
    fn pull_policies() {
        let wants = |policy: Option<&str>, image: &str, present| {
            let container = Container { image_pull_policy: policy.map(str::to_owned), ..Container::default() };
            wants_pull(&container, &image.parse().unwrap(), present)
        };
        assert!(wants(None, "busybox", true), ":latest is pulled always by default");
        assert!(!wants(None, "busybox:1", true));
        assert!(wants(Some("IfNotPresent"), "busybox", false));
        assert!(!wants(Some("IfNotPresent"), "busybox", true));
        assert!(!wants(Some("Never"), "busybox", false));
        assert!(wants(Some("Always"), "busybox:1", true));
    }
}
