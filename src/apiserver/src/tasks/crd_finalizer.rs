//! The CRD finalizer. It deletes the custom resources of a terminating CRD, waits for those that have finalizers, and
//! then releases the CRD. As upstream, no webhooks are called, because they are often deleted together with their CRDs.
//! Runs on the leader.

use std::{borrow::Cow, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, join_all},
    stream::FuturesUnordered,
};
use jiff::{SignedDuration, Timestamp};
use objects::{
    status::Status,
    strategy::{
        Part,
        extensions::crd_finalizer::{CLEANUP, TERMINATING},
    },
};
use serde_json::Value;

use crate::{
    admission::Api,
    persistence::{
        cache::{CacheEntry, KindCache},
        crd::registrar::{PREFIX, condition, definitions, is_true, outline, stored_row},
        registry::Resource,
    },
    state::request_scope::RequestScope,
    support::encoded::{child_mut, finalizers, meta_str},
    tasks::{crd_controller::set_condition, writer::LoopbackWriter},
    verbs::rest::{delete::delete_without_admission, update::UpdateMode},
};

/// Concurrent deletes, which share one disk flush.
const MAX_CONCURRENT_DELETES: usize = 32;
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// How long objects may wait for their finalizers before the CRD reports that some remain.
const FINALIZER_TIMEOUT: SignedDuration = SignedDuration::from_secs(60);

/// The events that may release a CRD or change its condition.
type Wakeups = Vec<BoxFuture<'static, ()>>;

/// The state of the deletion, as reported in the Terminating condition.
struct Progress {
    is_finished: bool,
    reason: &'static str,
    message: Cow<'static, str>,
}

impl Progress {
    const fn new(is_finished: bool, reason: &'static str, message: &'static str) -> Progress {
        Progress { is_finished, reason, message: Cow::Borrowed(message) }
    }
}

const NEVER_ESTABLISHED: Progress = Progress::new(true, "NeverEstablished", "resource was never established");
const OVERLAPS_BUILT_IN: Progress =
    Progress::new(true, "OverlappingBuiltInResource", "instances overlap with built-in resources in storage");
const COMPLETED: Progress = Progress::new(true, "InstanceDeletionCompleted", "removed all instances");
const IN_PROGRESS: Progress =
    Progress::new(false, "InstanceDeletionInProgress", "CustomResource deletion is in progress");
const STUCK: Progress = Progress::new(
    false,
    "InstanceDeletionCheck",
    "could not confirm zero CustomResources remaining: context deadline exceeded",
);

/// Runs until the server stops.
pub(crate) async fn run(api: Arc<Api>) {
    let mut changes = match api.watch_cache.kind(PREFIX) {
        Ok(cache) => cache.changes(),
        Err(error) => return tracing::error!(%error, "cannot watch custom resource definitions"),
    };
    loop {
        let mut wakeups = Wakeups::new();
        let outcome = sync(&api, &mut wakeups).await;
        if let Err(error) = &outcome {
            tracing::warn!(%error, "cannot delete the custom resources of a terminating CustomResourceDefinition");
        }
        let mut wakeups: FuturesUnordered<_> = wakeups.into_iter().collect();
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = tokio::time::sleep(RETRY_DELAY), if outcome.is_err() => {}
            Some(()) = wakeups.next() => {}
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Processes all terminating CRDs.
async fn sync(api: &Arc<Api>, wakeups: &mut Wakeups) -> Result<(), Status> {
    let mut outcome = Ok(());
    let mut terminating = definitions(&api.watch_cache)?;
    terminating.retain(|entry| entry.projection.terminating);
    for entry in &terminating {
        // A failure does not block the other CRDs.
        outcome = outcome.and(advance(api, entry, wakeups).await);
    }
    outcome
}

async fn advance(api: &Arc<Api>, entry: &CacheEntry, wakeups: &mut Wakeups) -> Result<(), Status> {
    let definition = &outline(entry)?;
    if !finalizers(definition).any(|finalizer| finalizer == CLEANUP) {
        return Ok(());
    }
    let row = if is_true(definition, "Established") { stored_row(entry)? } else { None };
    let Some(row) = row else { return update_status(api, entry.name(), &NEVER_ESTABLISHED).await };
    if api.registry.table().rows().iter().any(|known| !known.kind.custom && known.prefix() == row.prefix()) {
        return update_status(api, entry.name(), &OVERLAPS_BUILT_IN).await;
    }
    let cache = api.watch_cache.for_resource(&row)?;
    let mut changes = cache.changes();
    let has_begun =
        condition(definition, TERMINATING).is_some_and(|known| known["reason"] != "InstanceDeletionPending");
    if cache.count() > 0 && !has_begun {
        update_status(api, entry.name(), &IN_PROGRESS).await?;
    }
    if let Err(error) = delete_all(api, &row, &cache).await {
        let message = format!("could not issue all deletes: {error}").into();
        update_status(api, entry.name(), &Progress { is_finished: false, reason: "InstanceDeletionFailed", message })
            .await?;
        return Err(error);
    }
    // Include objects that were just created through another server.
    api.watch_cache.linearize().await?;
    if cache.count() == 0 {
        return update_status(api, entry.name(), &COMPLETED).await;
    }
    wakeups.push(async move { drop(changes.changed().await) }.boxed());
    let began = meta_str(definition, "deletionTimestamp").parse().unwrap_or(Timestamp::UNIX_EPOCH);
    let left = FINALIZER_TIMEOUT - Timestamp::now().duration_since(began);
    if !left.is_positive() {
        return update_status(api, entry.name(), &STUCK).await;
    }
    wakeups.push(tokio::time::sleep(left.unsigned_abs()).boxed());
    update_status(api, entry.name(), &IN_PROGRESS).await
}

/// Deletes all objects, continuing after failures, and returns the first error.
async fn delete_all(api: &Arc<Api>, row: &Arc<Resource>, cache: &KindCache) -> Result<(), Status> {
    let left = cache.list("", |object| !object.projection.terminating).entries;
    let mut outcome = Ok(());
    for some in left.chunks(MAX_CONCURRENT_DELETES) {
        let mut deletes = Vec::with_capacity(some.len());
        for object in some {
            deletes.push(Box::pin(delete(api, row, object)));
        }
        outcome = join_all(deletes).await.into_iter().fold(outcome, Result::and);
        if outcome.as_ref().is_err_and(|error| matches!(error.code(), 503 | 504)) {
            // The store is unavailable, and every further delete would wait for it.
            break;
        }
    }
    outcome
}

async fn delete(api: &Api, row: &Arc<Resource>, object: &CacheEntry) -> Result<(), Status> {
    let place =
        RequestScope { resource: row.clone(), namespace: object.namespace(), name: object.name(), subresource: "" };
    delete_without_admission(api, &place).await
}

/// Writes the Terminating condition, and removes the finalizer when the deletion is finished.
async fn update_status(api: &Arc<Api>, name: &str, progress: &Progress) -> Result<(), Status> {
    let next = |old: &Value| {
        let mut new = old.clone();
        child_mut(&mut new, "status");
        set_condition(&mut new["status"], TERMINATING, !progress.is_finished, progress.reason, &progress.message);
        if progress.is_finished {
            let remaining: Vec<Value> = finalizers(old).filter(|one| *one != CLEANUP).map(Value::from).collect();
            child_mut(&mut new, "metadata").insert("finalizers".into(), remaining.into());
        }
        new
    };
    let place = ("apiextensions.k8s.io/v1", "customresourcedefinitions", name);
    LoopbackWriter::new(api).try_update(place, Part::Main, UpdateMode::Direct, next).await
}
