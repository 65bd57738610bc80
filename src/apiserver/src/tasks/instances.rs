//! The objects of custom resource definitions that are being deleted. They go first; those on which somebody has put finalizers are left to
//! him. Then the definition is let go. As upstream, nobody is asked: webhooks often go together with the definitions that they came with.
//! Done by the server whose store leads.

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
        extensions::removal::{CLEANUP, TERMINATING},
    },
};
use serde_json::Value;

use crate::{
    admission::Api,
    plain::encoded::{child_mut, finalizers, meta_str},
    state::place::Place,
    stored::{
        cache::{Entry, KindCache},
        crd::registrar::{PREFIX, condition, definitions, is_true, outline, stored_row},
        registry::Resource,
    },
    tasks::{definitions::set, writer::Writer},
    verbs::rest::{delete::clear_away, update::Mode},
};

/// Objects that are deleted side by side: their writes share a flush.
const TOGETHER: usize = 32;
/// Until what failed is tried again.
const PAUSE: Duration = Duration::from_secs(10);

/// How long objects may wait for their finalizers before the definition says that some are left.
const PATIENCE: SignedDuration = SignedDuration::from_secs(60);

/// What may let a definition go, or has it say something else.
type Awaited = Vec<BoxFuture<'static, ()>>;

/// How far the removal of a definition's objects is, as its condition says.
struct Progress {
    is_over: bool,
    reason: &'static str,
    message: Cow<'static, str>,
}

impl Progress {
    const fn new(is_over: bool, reason: &'static str, message: &'static str) -> Progress {
        Progress { is_over, reason, message: Cow::Borrowed(message) }
    }
}

const NEVER_THERE: Progress = Progress::new(true, "NeverEstablished", "resource was never established");
const NOT_ITS_OWN: Progress =
    Progress::new(true, "OverlappingBuiltInResource", "instances overlap with built-in resources in storage");
const GONE: Progress = Progress::new(true, "InstanceDeletionCompleted", "removed all instances");
const UNDER_WAY: Progress =
    Progress::new(false, "InstanceDeletionInProgress", "CustomResource deletion is in progress");
const STUCK: Progress = Progress::new(
    false,
    "InstanceDeletionCheck",
    "could not confirm zero CustomResources remaining: context deadline exceeded",
);

/// Removes them until the server stops.
pub(crate) async fn remove(api: Arc<Api>) {
    let mut changes = match api.hub.kind(PREFIX) {
        Ok(cache) => cache.changes(),
        Err(error) => return tracing::error!(%error, "cannot watch custom resource definitions"),
    };
    loop {
        let mut awaited = Awaited::new();
        let outcome = once(&api, &mut awaited).await;
        if let Err(error) = &outcome {
            tracing::warn!(%error, "cannot remove the objects of a custom resource definition");
        }
        let mut awaited: FuturesUnordered<_> = awaited.into_iter().collect();
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = tokio::time::sleep(PAUSE), if outcome.is_err() => {}
            Some(()) = awaited.next() => {}
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Looks at all definitions that are being deleted.
async fn once(api: &Arc<Api>, awaited: &mut Awaited) -> Result<(), Status> {
    let mut outcome = Ok(());
    let mut leaving = definitions(&api.hub)?;
    leaving.retain(|entry| entry.projection.terminating);
    for entry in &leaving {
        // The others go all the same.
        outcome = outcome.and(advance(api, entry, awaited).await);
    }
    outcome
}

async fn advance(api: &Arc<Api>, entry: &Entry, awaited: &mut Awaited) -> Result<(), Status> {
    let definition = &outline(entry)?;
    if !finalizers(definition).any(|finalizer| finalizer == CLEANUP) {
        return Ok(());
    }
    let row = if is_true(definition, "Established") { stored_row(entry)? } else { None };
    let Some(row) = row else { return tell(api, entry.name(), &NEVER_THERE).await };
    if api.registry.table().rows().iter().any(|known| !known.kind.custom && known.prefix() == row.prefix()) {
        return tell(api, entry.name(), &NOT_ITS_OWN).await;
    }
    let cache = api.hub.of(&row)?;
    let mut changes = cache.changes();
    let has_begun =
        condition(definition, TERMINATING).is_some_and(|known| known["reason"] != "InstanceDeletionPending");
    if cache.count() > 0 && !has_begun {
        tell(api, entry.name(), &UNDER_WAY).await?;
    }
    if let Err(error) = clear(api, &row, &cache).await {
        let message = format!("could not issue all deletes: {error}").into();
        tell(api, entry.name(), &Progress { is_over: false, reason: "InstanceDeletionFailed", message }).await?;
        return Err(error);
    }
    // What was made through another server until now counts.
    api.hub.linearize().await?;
    if cache.count() == 0 {
        return tell(api, entry.name(), &GONE).await;
    }
    awaited.push(async move { drop(changes.changed().await) }.boxed());
    let began = meta_str(definition, "deletionTimestamp").parse().unwrap_or(Timestamp::UNIX_EPOCH);
    let left = PATIENCE - Timestamp::now().duration_since(began);
    if !left.is_positive() {
        return tell(api, entry.name(), &STUCK).await;
    }
    awaited.push(tokio::time::sleep(left.unsigned_abs()).boxed());
    tell(api, entry.name(), &UNDER_WAY).await
}

/// Deletes all objects, whatever becomes of one; says what went wrong first.
async fn clear(api: &Arc<Api>, row: &Arc<Resource>, cache: &KindCache) -> Result<(), Status> {
    let left = cache.list("", |object| !object.projection.terminating).entries;
    let mut outcome = Ok(());
    for some in left.chunks(TOGETHER) {
        let mut going = Vec::with_capacity(some.len());
        for object in some {
            going.push(Box::pin(delete(api, row, object)));
        }
        outcome = join_all(going).await.into_iter().fold(outcome, Result::and);
        if outcome.as_ref().is_err_and(|error| matches!(error.code(), 503 | 504)) {
            // The store does not answer, and each of them would wait for it.
            break;
        }
    }
    outcome
}

async fn delete(api: &Api, row: &Arc<Resource>, object: &Entry) -> Result<(), Status> {
    let place = Place { resource: row.clone(), namespace: object.namespace(), name: object.name(), subresource: "" };
    clear_away(api, &place).await
}

/// Writes how far it is; when all is over, the definition may go as well.
async fn tell(api: &Arc<Api>, name: &str, progress: &Progress) -> Result<(), Status> {
    let next = |old: &Value| {
        let mut new = old.clone();
        child_mut(&mut new, "status");
        set(&mut new["status"], TERMINATING, !progress.is_over, progress.reason, &progress.message);
        if progress.is_over {
            let kept: Vec<Value> = finalizers(old).filter(|one| *one != CLEANUP).map(Value::from).collect();
            child_mut(&mut new, "metadata").insert("finalizers".into(), kept.into());
        }
        new
    };
    let place = ("apiextensions.k8s.io/v1", "customresourcedefinitions", name);
    Writer::new(api).keep(place, Part::Main, Mode::Direct, next).await
}
