//! DELETE of a collection: every object that the selectors match. Several deletes run concurrently so that the store
//! flushes them together; they start and are reported in list order. After a failure no more start, and the running
//! ones are awaited.

use std::{future::Future, sync::Arc};

use futures::{StreamExt, stream::FuturesOrdered};
use http::Response;
use objects::{status::Status, strategy::deletion::DeleteOptions};
use serde_json::Value;

use super::{body, delete, options};
use crate::{
    access::{audit::request_context::AuditTrail, authn::User},
    admission::Api,
    persistence::{cache::CacheEntry, convert, registry::Resource, selection::Selection},
    state::{conversion, request_scope::RequestScope},
    support::{
        body::Body,
        memory_budget::{MAX_ESTIMATE, MemoryReservation, json_tree_size},
    },
    verbs::{request_context::RequestContext, respond},
};

/// Concurrent deletes. Each takes one flow control seat.
pub(crate) const MAX_CONCURRENT_DELETES: usize = 16;
/// The memory limit for the deleted objects in the response, and separately for the deletes in flight, unless there is
/// only one.
const MAX_TREE_BYTES: usize = 16 << 20;
/// The minimum memory that is charged per object.
const MIN_TREE_BYTES: usize = 16 << 10;
/// More warnings than fit in the response headers.
const MAX_WARNINGS: usize = 1024;

/// The result of deleting one object.
struct DeleteResult {
    /// The memory that was reserved for it.
    tree: usize,
    /// The object, unless another client deleted it first.
    deleted: Result<Option<Value>, Status>,
    warnings: Vec<String>,
}

/// The deleted objects for the response, charged to the request's memory.
struct DeletedItems<'h> {
    items: Vec<Value>,
    warnings: Vec<String>,
    reservation: Option<&'h MemoryReservation>,
    /// Bytes reserved for `items`.
    item_bytes: usize,
    /// Bytes reserved for the deletes in flight.
    in_flight_bytes: usize,
    /// The items did not all fit, so none is returned.
    is_truncated: bool,
}

impl DeletedItems<'_> {
    fn new(reservation: Option<&MemoryReservation>) -> DeletedItems<'_> {
        DeletedItems {
            items: Vec::new(),
            warnings: Vec::new(),
            reservation,
            item_bytes: 0,
            in_flight_bytes: 0,
            is_truncated: false,
        }
    }

    /// Reserves memory for the next object, discarding the collected items if necessary.
    fn reserve(&mut self, tree: usize) -> Result<(), Status> {
        if let Some(reservation) = self.reservation
            && reservation.grow(tree).is_err()
        {
            self.discard_items();
            reservation.grow(tree)?;
        }
        self.in_flight_bytes += tree;
        Ok(())
    }

    fn add(&mut self, done: DeleteResult) -> Result<(), Status> {
        let remaining = MAX_WARNINGS.saturating_sub(self.warnings.len());
        self.warnings.extend(done.warnings.into_iter().take(remaining));
        self.in_flight_bytes -= done.tree;
        self.item_bytes += done.tree;
        let deleted = done.deleted.map(|deleted| self.items.extend(deleted));
        if self.is_truncated || self.item_bytes >= MAX_TREE_BYTES {
            self.discard_items();
        }
        deleted
    }

    fn discard_items(&mut self) {
        self.items.clear();
        self.is_truncated = true;
        let held = std::mem::take(&mut self.item_bytes);
        self.reservation.iter().for_each(|reservation| reservation.shrink(held));
    }
}

/// Runs all `jobs`, each of which comes with its memory estimate.
async fn run_all<J>(jobs: impl Iterator<Item = (usize, J)>, collected: &mut DeletedItems<'_>) -> Result<(), Status>
where
    J: Future<Output = DeleteResult>,
{
    let mut in_flight = FuturesOrdered::new();
    let mut ended = begin_all(jobs, collected, &mut in_flight).await;
    // Cancelling would leave it unknown whether they were deleted.
    while let Some(done) = in_flight.next().await {
        ended = ended.and(collected.add(done));
    }
    ended
}

/// Starts the jobs in order, each as soon as concurrency and memory allow.
async fn begin_all<J>(
    jobs: impl Iterator<Item = (usize, J)>,
    collected: &mut DeletedItems<'_>,
    in_flight: &mut FuturesOrdered<J>,
) -> Result<(), Status>
where
    J: Future<Output = DeleteResult>,
{
    for (tree, job) in jobs {
        while in_flight.len() >= MAX_CONCURRENT_DELETES || collected.in_flight_bytes + tree > MAX_TREE_BYTES {
            let Some(done) = in_flight.next().await else { break };
            collected.add(done)?;
        }
        while let Err(refusal) = collected.reserve(tree) {
            let done = in_flight.next().await.ok_or(refusal)?;
            collected.add(done)?;
        }
        in_flight.push_back(job);
    }
    Ok(())
}

/// The parameters that all deletes of the request share.
struct DeleteParams<'c> {
    api: &'c Api,
    user: &'c User,
    trail: &'c AuditTrail,
    resource: &'c Arc<Resource>,
    options: &'c DeleteOptions,
    dry_run: bool,
}

impl DeleteParams<'_> {
    async fn delete(&self, entry: Arc<CacheEntry>, tree: usize) -> DeleteResult {
        let scope = RequestScope {
            resource: self.resource.clone(),
            namespace: entry.namespace(),
            name: entry.name(),
            subresource: "",
        };
        let mut warnings = Vec::new();
        let (collected, trail) = (&mut warnings, Some(self.trail));
        let deleted =
            delete::delete_object(self.api, self.user, &scope, self.options, self.dry_run, collected, trail).await;
        let deleted = match deleted {
            Ok(delete::Deleted::Gone(value) | delete::Deleted::Marked(value)) => {
                convert::from_stored(&scope.resource, value).map(Some)
            }
            Err(status) if status.is_not_found() => Ok(None),
            Err(status) => Err(status),
        };
        DeleteResult { tree, deleted, warnings }
    }
}

/// Serves a deletecollection request. Returns the deleted objects, or an empty list if they would take too much memory:
/// a terminating namespace can hold any number of objects, and clients check only the status code.
pub(crate) async fn delete_collection(
    call: &mut RequestContext,
    scope: &RequestScope<'_>,
) -> Result<Response<Body>, Status> {
    let selection = Selection::from_query(&call.query, &scope.resource)?;
    call.query.integer("timeoutSeconds")?;
    let body = body::optional_value(call, "DeleteOptions").await?;
    let (options, dry_run) = options::delete_options(&call.query, body.as_ref())?;
    call.warnings.extend(options::default_propagation_warning(&scope.resource, &options));
    call.api.watch_cache.linearize().await?;
    let cache = call.api.watch_cache.for_resource(&scope.resource)?;
    let mut entries = selection.list(&cache, scope.namespace).entries;
    if selection.needs_conversion() {
        entries =
            conversion::selected(&call.api, &scope.resource, &selection, entries, call.reservation.as_ref()).await?;
    }
    let reservation = call.reservation.clone();
    let mut collected = DeletedItems::new(reservation.as_deref());
    let (api, user, trail) = (&*call.api, &*call.user, &call.trail);
    let order = DeleteParams { api, user, trail, resource: &scope.resource, options: &options, dry_run };
    let jobs = entries.into_iter().map(|entry| {
        let tree = json_tree_size(&entry.value).clamp(MIN_TREE_BYTES, MAX_ESTIMATE);
        (tree, Box::pin(order.delete(entry, tree)))
    });
    let ended = run_all(jobs, &mut collected).await;
    call.warnings.append(&mut collected.warnings);
    ended?;
    let list = serde_json::json!({
        "apiVersion": scope.resource.api_version,
        "kind": scope.resource.kind.list_kind,
        "metadata": {"resourceVersion": call.api.config.store.revision().to_string()},
        "items": collected.items,
    });
    respond::value(call, 200, list)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde_json::json;
    use tokio::task::yield_now;

    use super::*;
    use crate::support::memory_budget::MemoryBudget;

    /// Counts the deletes in flight.
    #[derive(Default)]
    struct ConcurrencyProbe {
        now: Cell<usize>,
        most: Cell<usize>,
        begun: Cell<usize>,
    }

    impl ConcurrencyProbe {
        async fn delete(&self, number: usize, tree: usize, deleted: Result<Option<Value>, Status>) -> DeleteResult {
            self.begun.set(self.begun.get() + 1);
            self.now.set(self.now.get() + 1);
            self.most.set(self.most.get().max(self.now.get()));
            // In each group of three, the later ones finish first.
            for _ in 0..3 - number % 3 {
                yield_now().await;
            }
            self.now.set(self.now.get() - 1);
            DeleteResult { tree, deleted, warnings: vec![number.to_string()] }
        }
    }

    #[tokio::test]
    async fn deletes_concurrently_and_reports_in_order() {
        let (busy, mut collected) = (ConcurrencyProbe::default(), DeletedItems::new(None));
        let jobs = (0..100).map(|n| (1, busy.delete(n, 1, Ok(Some(json!(n))))));
        run_all(jobs, &mut collected).await.unwrap();
        assert_eq!(
            (busy.most.get(), collected.item_bytes, collected.in_flight_bytes),
            (MAX_CONCURRENT_DELETES, 100, 0)
        );
        assert_eq!(collected.items, (0..100).map(|n| json!(n)).collect::<Vec<_>>());
        assert_eq!(collected.warnings, (0..100).map(|n| n.to_string()).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn large_objects_are_deleted_one_at_a_time() {
        let (busy, mut collected) = (ConcurrencyProbe::default(), DeletedItems::new(None));
        let jobs = (0..5).map(|n| (MAX_TREE_BYTES, busy.delete(n, MAX_TREE_BYTES, Ok(None))));
        run_all(jobs, &mut collected).await.unwrap();
        assert_eq!((busy.most.get(), busy.begun.get(), collected.in_flight_bytes), (1, 5, 0));
    }

    #[tokio::test]
    async fn failure_stops_new_deletes_but_not_running_ones() {
        let (busy, mut collected) = (ConcurrencyProbe::default(), DeletedItems::new(None));
        let jobs = (0..100).map(|n| {
            let deleted = if n < 20 { Ok(None) } else { Err(Status::bad_request(n.to_string())) };
            (1, busy.delete(n, 1, deleted))
        });
        let status = run_all(jobs, &mut collected).await.unwrap_err();
        assert_eq!(status.message(), "20");
        assert!((21..=20 + MAX_CONCURRENT_DELETES).contains(&busy.begun.get()), "{}", busy.begun.get());
        assert_eq!((busy.now.get(), collected.in_flight_bytes), (0, 0));
    }

    #[tokio::test]
    async fn waits_for_running_deletes_when_memory_is_short() {
        let reservation = MemoryBudget::new().reserve("u").unwrap();
        while reservation.grow(1 << 20).is_ok() {}
        reservation.shrink(3 << 20);
        let (busy, mut collected) = (ConcurrencyProbe::default(), DeletedItems::new(Some(&reservation)));
        let jobs = (0..9).map(|n| (1 << 20, busy.delete(n, 1 << 20, Ok(Some(json!(n))))));
        run_all(jobs, &mut collected).await.unwrap();
        assert_eq!((busy.most.get(), busy.begun.get(), collected.items.len()), (3, 9, 0));
        let jobs = std::iter::once((5 << 20, busy.delete(0, 5 << 20, Ok(None))));
        assert!(run_all(jobs, &mut collected).await.is_err());
    }

    #[test]
    fn deletes_everything_but_returns_no_items_when_memory_is_short() {
        let reservation = MemoryBudget::new().reserve("u").unwrap();
        let mut collected = DeletedItems::new(Some(&reservation));
        let done = |tree| DeleteResult { tree, deleted: Ok(Some(json!({}))), warnings: Vec::new() };
        collected.reserve(8 << 20).unwrap();
        collected.add(done(8 << 20)).unwrap();
        while reservation.grow(1 << 20).is_ok() {}
        assert_eq!(collected.items.len(), 1);
        for _ in 0..3 {
            collected.reserve(7 << 20).unwrap();
            collected.add(done(7 << 20)).unwrap();
            assert!(collected.items.is_empty());
        }
        assert!(collected.reserve(9 << 20).is_err());
    }
}
