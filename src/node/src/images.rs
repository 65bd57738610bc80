//! Ensures that a container's image is present: pull policy, pull secrets, back-off and events.
//!
//! A pod may use a present image only if it could have pulled it ([`pull_authorization`]); otherwise the registry
//! decides. While no server has responded since startup, pods run as before, and present images are not pulled again
//! whatever the pull policy.
//!
//! The pod worker calls this before each container start. Concurrent pulls are limited, but one slow registry cannot
//! block other namespaces ([`ImagePuller::acquire_permit`]). The runtime deduplicates concurrent pulls of the same
//! image.

mod node_credentials;
pub(crate) mod pull_authorization;
mod pull_progress;
mod secrets;

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{EventType, format_error};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, Secret};
use parking_lot::{Mutex, MutexGuard};
use runtime::images::{ImageUse, Requester, TransferStatus};
use runtime::{Auth, ImageError, ImageRecord, ImageRef, Runtime};
use tokio::sync::{Semaphore, SemaphorePermit, watch};

use crate::context::{Context, deref_to_base};
use crate::metrics::kubelet_metrics::KubeletMetrics;
use crate::plan::WaitingState;
use crate::plan::backoff::Backoff;

/// The limit on the text of a pull's error. The registry chooses parts of it, and each failing pod keeps a copy.
const MAX_ERROR_CHARS: usize = 4096;

/// How long a namespace with no pull in progress waits for a slot.
const SLOT_TIMEOUT: Duration = Duration::from_secs(20);

/// The handles that image pulls need.
pub(crate) struct ImageContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) puller: Arc<ImagePuller>,
    pub(crate) metrics: Arc<KubeletMetrics>,
}

deref_to_base!(ImageContext);

/// Why the image is unavailable, as the container's waiting state.
#[derive(Debug)]
pub(crate) struct ImageUnavailable {
    pub(crate) waiting: WaitingState,
    /// When to try again.
    pub(crate) retry_at: Timestamp,
}

/// Limits concurrent pulls and tracks the back-off of failed ones.
pub(crate) struct ImagePuller {
    slots: Semaphore,
    /// The number of pulls in progress, by namespace.
    pulling: Mutex<HashMap<String, usize>>,
    /// By image and pod.
    failing: Mutex<HashMap<(String, String), PullFailure>>,
    changed: watch::Sender<()>,
}

#[derive(Clone)]
struct PullFailure {
    backoff: Backoff,
    /// The earliest retry time that the registry asked for (`Retry-After`).
    not_before: Option<Timestamp>,
    error: String,
}

/// The cap on `Retry-After`, so that a wrong value cannot block an image for days.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);

impl PullFailure {
    fn new(known: Option<&PullFailure>, error: &ImageError, now: Timestamp) -> PullFailure {
        let wait = error.retry_after().map(|wait| wait.min(MAX_RETRY_AFTER));
        PullFailure {
            backoff: Backoff::next(known.map(|known| &known.backoff), now, now),
            not_before: wait.and_then(|wait| now.checked_add(wait).ok()),
            error: format_error(error).chars().take(MAX_ERROR_CHARS).collect(),
        }
    }

    /// When to try again. `None` means now.
    fn until(&self, now: Timestamp) -> Option<Timestamp> {
        let retry_after = self.not_before.filter(|moment| *moment > now);
        Backoff::until(Some(&self.backoff), self.backoff.updated, now).max(retry_after)
    }
}

impl ImagePuller {
    pub(crate) fn new(parallel: usize) -> ImagePuller {
        ImagePuller {
            slots: Semaphore::new(parallel.max(1)),
            pulling: Mutex::default(),
            failing: Mutex::default(),
            changed: watch::channel(()).0,
        }
    }

    /// Waits for a pull slot. A user can choose an arbitrarily slow registry, so a namespace with no pull in progress
    /// proceeds without a slot after a timeout. Returns `None` if the node is stopping.
    async fn acquire_permit(&self, namespace: &str) -> Option<PullPermit<'_>> {
        let mut slot = pin!(self.slots.acquire());
        loop {
            let slot = match tokio::time::timeout(SLOT_TIMEOUT, slot.as_mut()).await {
                Ok(slot) => Some(slot.ok()?),
                Err(_) => None,
            };
            if let Some(permit) = self.begin(namespace, slot) {
                return Some(permit);
            }
        }
    }

    /// Without a slot, only a namespace's first pull may start.
    fn begin<'p>(&'p self, namespace: &str, slot: Option<SemaphorePermit<'p>>) -> Option<PullPermit<'p>> {
        let mut pulling = self.pulling();
        let own = pulling.entry(namespace.to_owned()).or_default();
        if slot.is_none() && *own > 0 {
            return None;
        }
        *own += 1;
        drop(pulling);
        Some(PullPermit { puller: self, namespace: namespace.to_owned(), _slot: slot })
    }

    fn pulling(&self) -> MutexGuard<'_, HashMap<String, usize>> {
        self.pulling.lock()
    }

    /// Notifies the receiver when images are added or removed.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    pub(crate) fn notify_changed(&self) {
        self.changed.send_replace(());
    }

    fn failing(&self) -> MutexGuard<'_, HashMap<(String, String), PullFailure>> {
        self.failing.lock()
    }

    /// Forgets the failures of a deleted pod.
    pub(crate) fn forget(&self, uid: &str) {
        self.failing().retain(|(_, of), _| of != uid);
    }
}

/// Counts as a pull in progress until it is dropped.
struct PullPermit<'p> {
    puller: &'p ImagePuller,
    namespace: String,
    _slot: Option<SemaphorePermit<'p>>,
}

impl Drop for PullPermit<'_> {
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

/// Whether the pull policy requires a pull.
fn should_pull(container: &Container, reference: &ImageRef, present: bool) -> bool {
    let latest = reference.to_string().ends_with(":latest");
    let default = if latest { "Always" } else { "IfNotPresent" };
    match container.image_pull_policy.as_deref().unwrap_or(default) {
        "Always" => true,
        "Never" => false,
        _ => !present,
    }
}

/// Returns the image of `container`, pulling it if the policy requires that. A missing image may still be in an archive
/// of the images directory, so this waits for the import at startup.
pub(crate) async fn ensure(
    context: &ImageContext,
    pod: &Pod,
    container: &Container,
    pull_secrets: &[std::sync::Arc<Secret>],
    usage: ImageUse,
) -> Result<ImageRecord, ImageUnavailable> {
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
    let present = context.runtime.images().get_or_await_preload(&reference.to_string()).await.map(without_metadata);
    let secrets::PodCredentials { matching, unusable } = secrets::for_image(&reference.to_string(), pull_secrets);
    let credentials = with_grants(matching);
    let grants: Vec<String> = credentials.iter().flat_map(|(_, grants)| grants.iter().cloned()).collect();
    let verification = &context.config.image_verification;
    let is_local = reference.domain() == pull_authorization::LOCAL_IMAGE_DOMAIN;
    let needs_no_pull = is_local || context.is_offline() || !should_pull(container, &reference, true);
    if let Some(record) = present
        && needs_no_pull
        && pull_authorization::may_use(verification, &record, &reference, &grants)
    {
        let message = format!("Container image \"{image}\" already present on machine and can be accessed by the pod");
        event(EventType::Normal, "Pulled", message);
        return Ok(record);
    }

    // As upstream does, report an image that this pod may not use as not present.
    if !should_pull(container, &reference, false) {
        let message = format!("Container image \"{image}\" is not present with pull policy of Never");
        event(EventType::Warning, "ErrImageNeverPull", message.clone());
        event(EventType::Warning, "Failed", "Error: ErrImageNeverPull".to_owned());
        return Err(no_image("ErrImageNeverPull", message, 10));
    }
    pull(context, pod, container, &reference, &credentials, &unusable, usage).await
}

/// The pod worker holds the record while it waits for other images.
fn without_metadata(mut record: ImageRecord) -> ImageRecord {
    record.config.remove_metadata();
    record
}

/// Returns `NAME@DIGEST` of the stored image `id` in the repository of `image`. Its other repositories may be those of
/// another tenant.
pub(crate) fn repo_digest(runtime: &Runtime, id: &str, image: &str) -> Option<String> {
    let record = runtime.images().get_without_config(id)?;
    let name: ImageRef = image.parse().ok()?;

    let prefix = format!("{}@", name.repository());
    let requested = name.digest().map(|digest| format!("{prefix}{digest}"));
    if let Some(requested) = requested
        && record.repo_digests.contains(&requested)
    {
        return Some(requested);
    }
    record.repo_digests.into_iter().find(|known| known.starts_with(&prefix))
}

/// A credential and the grants that a pull with it records.
type Credential = (Auth, Vec<String>);

/// The credentials that match the registry, or anonymous access if none does.
fn with_grants(matching: Vec<(Auth, &Secret)>) -> Vec<Credential> {
    let marked = |(auth, secret): (Auth, &Secret)| {
        let grants = pull_authorization::grants_for(&auth, Some(secret));
        (auth, grants)
    };
    let mut found: Vec<Credential> = matching.into_iter().map(marked).collect();
    if found.is_empty() {
        found.push((Auth::Anonymous, pull_authorization::grants_for(&Auth::Anonymous, None)));
    }
    found
}

async fn pull(
    context: &ImageContext,
    pod: &Pod,
    container: &Container,
    reference: &ImageRef,
    credentials: &[Credential],
    unusable_secrets: &[&str],
    usage: ImageUse,
) -> Result<ImageRecord, ImageUnavailable> {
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
        return Err(ImageUnavailable { waiting: WaitingState::new("ImagePullBackOff", message), retry_at: until });
    }
    event(EventType::Normal, "Pulling", format!("Pulling image \"{image}\""));
    let retry_after = Instant::now();
    let Some(_permit) = puller.acquire_permit(pod.metadata.namespace.as_deref().unwrap_or_default()).await else {
        return Err(no_image("ErrImagePull", "stopping".to_owned(), 1));
    };
    let began = Instant::now();
    let report = |status| event(EventType::Normal, "PullProgress", format!("Pulling image \"{image}\": {status}"));
    match try_credentials(context, reference, credentials, usage, &report).await {
        Ok(record) => {
            puller.failing().remove(&key);
            puller.notify_changed();
            let message = format!(
                "Successfully pulled image \"{image}\" in {} ({} including waiting). Image size: {} bytes.",
                seconds(began),
                seconds(retry_after),
                record.size
            );
            event(EventType::Normal, "Pulled", message);
            Ok(record)
        }
        Err(error) => {
            let unusable = unusable_secrets.join(", ");
            if !unusable.is_empty() {
                let message = format!("Some image pull secrets ({unusable}) contain no valid registry credentials.");
                event(EventType::Warning, "FailedToRetrieveImagePullSecret", message);
            }

            let now = Timestamp::now();
            let failing = PullFailure::new(known.as_ref(), &error, now);
            let (until, error) = (failing.until(now).unwrap_or(now), failing.error.clone());
            puller.failing().insert(key, failing);
            let message = format!("failed to pull image \"{image}\": {error}");
            event(EventType::Warning, "Failed", format!("Failed to pull image \"{image}\": {error}"));
            event(EventType::Warning, "Failed", "Error: ErrImagePull".to_owned());
            // Report ErrImagePull first. The worker's next attempt reports the back-off.
            let soon = now.checked_add(jiff::SignedDuration::from_secs(1)).unwrap_or(until).min(until);
            Err(ImageUnavailable { waiting: WaitingState::new("ErrImagePull", message), retry_at: soon })
        }
    }
}

/// Tries each credential. The image records the grants of the one that succeeded.
async fn try_credentials(
    context: &ImageContext,
    reference: &ImageRef,
    credentials: &[Credential],
    usage: ImageUse,
    report: &(dyn Fn(TransferStatus) + Sync),
) -> Result<ImageRecord, ImageError> {
    let credentials =
        node_credentials::added_to(credentials, &context.config.kubelet_root, &reference.to_string()).await;

    let mut last = None;
    for (auth, grants) in &credentials {
        let verification = &context.config.image_verification;
        let may_use = |image: &ImageRecord| pull_authorization::may_use_layers(verification, image, grants);
        let requester = Requester { marks: grants, may_use: &may_use, usage };

        let images = context.runtime.images();
        let pull = pull_progress::report_during(Box::pin(images.pull_as(requester, reference, auth)), || {
            images.pull_status(reference, grants).into_iter().for_each(report);
        });
        match context.metrics.runtime_operation("pull_image", pull).await {
            Ok(record) => return Ok(without_metadata(record)),
            // A refusal of later credentials must not hide why the pull failed with accepted ones.
            Err(error) if last.is_some() && error.is_unauthorized() => {}
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| ImageError::NotFound(reference.to_string())))
}

fn no_image(reason: &str, message: String, seconds: i64) -> ImageUnavailable {
    let now = Timestamp::now();
    let retry_at = now.checked_add(jiff::SignedDuration::from_secs(seconds)).unwrap_or(now);
    ImageUnavailable { waiting: WaitingState::new(reason, message), retry_at }
}

fn seconds(since: Instant) -> String {
    let elapsed = since.elapsed();
    if elapsed.as_secs() > 0 { format!("{:.3}s", elapsed.as_secs_f64()) } else { format!("{}ms", elapsed.as_millis()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalled_registry_delays_other_namespaces_only_briefly() {
        let puller = ImagePuller::new(2);
        let slow = [puller.acquire_permit("a").await.unwrap(), puller.acquire_permit("a").await.unwrap()];
        let begun = tokio::time::Instant::now();
        let other = puller.acquire_permit("b").await.unwrap();
        assert_eq!(begun.elapsed(), SLOT_TIMEOUT);
        for namespace in ["a", "b"] {
            assert!(
                tokio::time::timeout(SLOT_TIMEOUT * 5, puller.acquire_permit(namespace)).await.is_err(),
                "{namespace} has one"
            );
        }
        drop((slow, other));
        assert!(puller.pulling().is_empty());
        assert!(puller.acquire_permit("a").await.is_some());
    }

    #[test]
    fn retry_after_is_respected() {
        let now = Timestamp::from_second(1000).unwrap();
        let until = |retry_after| {
            let error = ImageError::TooManyRequests { registry: "r.lab".into(), retry_after };
            PullFailure::new(None, &error, now).until(now).unwrap().as_second()
        };
        assert_eq!((until(None), until(Some(3)), until(Some(600)), until(Some(1 << 40))), (1010, 1010, 1600, 4600));
    }

    #[test]
    fn pull_policies() {
        let wants = |policy: Option<&str>, image: &str, present| {
            let container = Container { image_pull_policy: policy.map(str::to_owned), ..Container::default() };
            should_pull(&container, &image.parse().unwrap(), present)
        };
        assert!(wants(None, "busybox", true), ":latest is pulled always by default");
        assert!(!wants(None, "busybox:1", true));
        assert!(wants(Some("IfNotPresent"), "busybox", false));
        assert!(!wants(Some("IfNotPresent"), "busybox", true));
        assert!(!wants(Some("Never"), "busybox", false));
        assert!(wants(Some("Always"), "busybox:1", true));
    }
}
