//! WATCH: the initial state if requested, then the changes from the kind's event history.
//!
//! Nothing is queued per watcher. Each reads the history when its client takes the next chunk, so a slow client costs
//! only its position. If that position is not in the history, because the client was slow or the cache started later,
//! the watch reads the store's log ([`backlog`]). Only a compacted revision gets a 410 event.

mod backlog;

use std::{collections::VecDeque, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::stream;
use http::{HeaderValue, Response, header::CONTENT_TYPE};
use objects::{
    field::{Errors, Path},
    nodes::uplink::METERED_HEADER,
    status::{Qualified, Status},
};
use storage::Revision;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;

use self::backlog::Backlog;
use super::get::invalid_version;
use crate::{
    admission::Api,
    persistence::{
        cache::{
            CacheEntry, Change, KindCache, ProtobufBudget, event_history::ChangeBatch, notify::ChangeSubscription,
        },
        crd::converter,
        registry::Resource,
        selection::Selection,
    },
    state::{conversion, request_scope::RequestScope},
    support::{
        body::{Body, BoxError},
        negotiate::{self, Encoding},
    },
    verbs::{
        managed_fields,
        request_context::RequestContext,
        watch_encoder::{EventType, WatchEncoder},
    },
};

const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// Shorter than the compaction interval, so that an agent on a metered link can still resume after a brief outage.
const METERED_BOOKMARK_INTERVAL: Duration = Duration::from_secs(180);
/// The number of changes to read from the history at once.
const BATCH_SIZE: usize = 256;
/// The batch size with a conversion webhook. Changes that do not fit a chunk are converted again for the next.
const CONVERSION_BATCH_SIZE: usize = 16;
/// Size at which a chunk of events is sent.
const CHUNK_BYTES: usize = 256 * 1024;
/// A watch without timeoutSeconds ends after 30 to 60 minutes, so that clients rebalance across servers.
const DEFAULT_SECONDS: std::ops::Range<u64> = 1800..3600;
/// Longer timeouts mean forever, and would overflow the clock.
const MAX_TIMEOUT_SECONDS: u64 = 365 * 24 * 3600;

struct WatchOptions {
    from: WatchStart,
    bookmarks: bool,
    initial_end: bool,
    lifetime: Duration,
    /// Whether the client is an agent on a metered link.
    is_metered: bool,
}

enum WatchStart {
    /// Initial state, then changes.
    State,
    /// Changes from now on.
    Now,
    /// Changes after this revision.
    Revision(Revision),
}

impl WatchOptions {
    fn from_request(call: &RequestContext) -> Result<WatchOptions, Status> {
        let query = &call.query;
        let bookmarks = query.flag("allowWatchBookmarks");
        let initial = query.get("sendInitialEvents").map(|_| query.flag("sendInitialEvents"));
        check_initial_events(initial, query.text("resourceVersionMatch"))?;
        let from = match query.text("resourceVersion") {
            None | Some("0") if initial != Some(false) => WatchStart::State,
            _ if initial == Some(true) => WatchStart::State,
            None | Some("0") => WatchStart::Now,
            Some(version) => WatchStart::Revision(version.parse().map_err(|_| invalid_version(version))?),
        };
        let lifetime = lifetime(query.integer("timeoutSeconds")?);
        let is_metered = call.headers().contains_key(METERED_HEADER);
        Ok(WatchOptions { from, bookmarks, initial_end: initial == Some(true) && bookmarks, lifetime, is_metered })
    }
}

fn lifetime(timeout_seconds: Option<i64>) -> Duration {
    let seconds = match timeout_seconds.and_then(|seconds| u64::try_from(seconds).ok()) {
        Some(seconds) if seconds > 0 => seconds,
        _ => rand::random_range(DEFAULT_SECONDS),
    };
    Duration::from_secs(seconds.min(MAX_TIMEOUT_SECONDS))
}

fn check_initial_events(initial: Option<bool>, rule: Option<&str>) -> Result<(), Status> {
    let mut errors = Errors::default();
    match (initial, rule) {
        (None, Some(_)) => errors.forbidden(
            &Path::root("resourceVersionMatch"),
            "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
        ),
        (Some(_), None) => errors.forbidden(
            &Path::root("resourceVersionMatch"),
            "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
        ),
        (Some(_), Some(rule)) if rule != "NotOlderThan" => {
            errors.not_supported(&Path::root("resourceVersionMatch"), rule, &["NotOlderThan"]);
        }
        _ => return Ok(()),
    }
    Err(Status::invalid(Qualified::new("meta.k8s.io", "ListOptions"), "", errors.as_slice()))
}

/// Serves a watch.
pub(crate) async fn watch(call: &RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let form = negotiate::stream(call.headers(), &call.query, !scope.resource.kind.custom)?;
    let mut selection = Selection::from_query(&call.query, &scope.resource)?;
    if !scope.name.is_empty() {
        selection.only(scope.name);
    }
    let options = WatchOptions::from_request(call)?;
    let api = &call.api;
    match (&options.from, call.query.text("resourceVersion")) {
        (WatchStart::Revision(revision), _) => api.watch_cache.wait_for(*revision).await?,
        (WatchStart::State | WatchStart::Now, None) => api.watch_cache.linearize().await?,
        (WatchStart::State | WatchStart::Now, Some(version)) => {
            api.watch_cache.wait_for(version.parse().map_err(|_| invalid_version(version))?).await?;
        }
    }
    let cache = api.watch_cache.for_resource(&scope.resource)?;
    let shape = call.json_shape(&scope.resource);
    // Only one node reads the events of a watch by node, so caching their encodings would waste memory.
    let budget =
        if selection.node().is_some() { ProtobufBudget::new(0) } else { api.watch_cache.protobuf_budget().clone() };
    let encoder = WatchEncoder::new(&call.query, scope, form, shape, &budget)?;
    let mut watcher = Watcher::new(api.clone(), cache, scope, selection, &options, encoder);
    api.metrics.watchers.inc();
    let initial = std::mem::take(&mut watcher.initial).into();
    let reservation = call.reservation.as_ref();
    let initial =
        conversion::selected_for_view(api, &scope.resource, &watcher.selection, initial, reservation, form.view)
            .await?;
    watcher.initial = initial.into();
    let chunks = stream::unfold(watcher, |mut watcher| async move {
        let chunk = watcher.next().await?;
        Some((Ok::<_, BoxError>(chunk), watcher))
    });
    let mut response = Response::new(Body::stream(chunks));
    let content_type = match form.encoding {
        Encoding::Protobuf => HeaderValue::from_static("application/vnd.kubernetes.protobuf;stream=watch"),
        _ => HeaderValue::from_static("application/json"),
    };
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    Ok(response)
}

struct Watcher {
    api: Arc<Api>,
    cache: Arc<KindCache>,
    subscription: ChangeSubscription,
    namespace: String,
    selection: Selection,
    encoder: WatchEncoder,
    initial: VecDeque<Arc<CacheEntry>>,
    /// Send the bookmark that ends the initial events, with this revision.
    initial_end: Option<Revision>,
    /// The position in the event history.
    next: u64,
    /// Changes to read from the store's log before the history.
    backlog: Option<Backlog>,
    /// All changes up to this revision have been processed.
    processed: Revision,
    /// Sent as the last event.
    failure: Option<Status>,
    prefix: String,
    resource: Arc<Resource>,
    deadline: Instant,
    bookmark: Option<Instant>,
    bookmark_interval: Duration,
    /// Whether to omit updates of Nodes that change only heartbeat times.
    skips_heartbeats: bool,
    /// Whether the bookmark or the deadline is due.
    due: bool,
    /// Fires at the next bookmark or the deadline. It and `stopped` stay registered between events.
    timer: Pin<Box<Sleep>>,
    stopped: Pin<Box<WaitForCancellationFutureOwned>>,
    done: bool,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.api.metrics.watchers.dec();
    }
}

impl Watcher {
    fn new(
        api: Arc<Api>,
        cache: Arc<KindCache>,
        scope: &RequestScope<'_>,
        selection: Selection,
        options: &WatchOptions,
        encoder: WatchEncoder,
    ) -> Watcher {
        let now = Instant::now();
        let filter = selection.watch_filter(scope.namespace);
        let bookmark_interval = if options.is_metered { METERED_BOOKMARK_INTERVAL } else { BOOKMARK_INTERVAL };
        let mut watcher = Watcher {
            // Subscribe before reading, so that no change is missed.
            subscription: cache.subscribe(filter.as_ref().map(|(by, value)| (*by, value.as_str()))),
            namespace: scope.namespace.to_owned(),
            selection,
            encoder,
            initial: VecDeque::new(),
            initial_end: None,
            next: 0,
            backlog: None,
            processed: 0,
            failure: None,
            prefix: scope.resource.prefix().to_owned(),
            resource: scope.resource.clone(),
            deadline: now + options.lifetime,
            bookmark: options.bookmarks.then_some(now + bookmark_interval),
            bookmark_interval,
            skips_heartbeats: options.is_metered && scope.resource.is("", "nodes"),
            due: false,
            timer: Box::pin(tokio::time::sleep_until(now + options.lifetime)),
            stopped: Box::pin(api.stop.clone().cancelled_owned()),
            done: false,
            api,
            cache,
        };
        match options.from {
            WatchStart::State => {
                let seen = watcher.api.watch_cache.revision();
                let listing = watcher.selection.list(&watcher.cache, scope.namespace);
                watcher.initial_end = options.initial_end.then_some(seen.max(listing.revision));
                watcher.next = listing.next;
                watcher.processed = seen.max(listing.revision);
                watcher.initial = listing.entries.into();
            }
            WatchStart::Now => watcher.begin_after(watcher.api.watch_cache.revision()),
            WatchStart::Revision(revision) => watcher.begin_after(revision),
        }
        watcher
    }

    fn begin_after(&mut self, revision: Revision) {
        self.processed = revision;
        match self.cache.after(revision) {
            Ok(next) => self.next = next,
            Err(_) => self.fall_back_to_log(),
        }
    }

    /// Falls back to the store's log, because the history no longer has the position.
    fn fall_back_to_log(&mut self) {
        match Backlog::open(&self.api, &self.cache, &self.prefix, &self.namespace, self.processed) {
            Ok((backlog, next)) => {
                self.backlog = Some(backlog);
                self.next = next;
            }
            Err(status) => self.failure = Some(status),
        }
    }

    /// The next chunk of events; `None` ends the watch.
    async fn next(&mut self) -> Option<Bytes> {
        let mut out = Vec::new();
        loop {
            if self.done {
                return None;
            }
            self.write_initial(&mut out);
            self.write_backlog(&mut out).await;
            if let Some(status) = self.failure.take() {
                self.encoder.error(&mut out, &status);
                self.done = true;
            }
            if !out.is_empty() {
                return Some(out.into());
            }
            // Read the revision first, so that the next read of the history covers it.
            let seen = self.api.watch_cache.revision();
            if !self.write_changes(&mut out).await && out.is_empty() {
                // If the watcher falls out of the history, it can resume here instead of at its last event, which may
                // be compacted.
                self.processed = self.processed.max(seen);
                if std::mem::take(&mut self.due) {
                    self.write_bookmark(seen, &mut out);
                } else {
                    self.wait().await;
                }
            }
            if !out.is_empty() {
                return Some(out.into());
            }
        }
    }

    async fn write_backlog(&mut self, out: &mut Vec<u8>) {
        while out.len() < CHUNK_BYTES
            && let Some(backlog) = self.backlog.as_mut()
        {
            match backlog.next(&self.cache).await {
                Ok(Some(changes)) => {
                    let changes = self.converted(changes).await;
                    changes.iter().for_each(|change| self.write_change(out, change));
                    if self.failure.is_some() {
                        self.backlog = None;
                    }
                }
                Ok(None) => self.backlog = None,
                Err(status) => {
                    self.failure = Some(status);
                    self.backlog = None;
                }
            }
        }
    }

    fn write_initial(&mut self, out: &mut Vec<u8>) {
        while out.len() < CHUNK_BYTES {
            let Some(entry) = self.initial.pop_front() else { break };
            self.encoder.event(out, EventType::Added, &entry, entry.revision);
        }
        if self.initial.is_empty()
            && let Some(revision) = self.initial_end.take()
        {
            self.encoder.bookmark(out, revision, true);
        }
    }

    /// Writes the pending changes. Returns false if there were none.
    async fn write_changes(&mut self, out: &mut Vec<u8>) -> bool {
        let batch = if converter::is_needed(&self.resource) { CONVERSION_BATCH_SIZE } else { BATCH_SIZE };
        let Ok(ChangeBatch { positions, changes }) = self.cache.read_matching(&self.subscription, self.next, batch)
        else {
            self.fall_back_to_log();
            return true;
        };
        let changes = self.converted(changes).await;
        if self.failure.is_some() {
            return true;
        }
        for (position, change) in positions.into_iter().zip(&changes) {
            // Leave the rest for the next chunk, but never split a revision.
            if out.len() >= CHUNK_BYTES && change.revision != self.processed {
                break;
            }
            self.next = position + 1;
            self.write_change(out, change);
        }
        !changes.is_empty()
    }

    /// Converts changes to the watched version. A failure returns none and ends the watch.
    async fn converted(&mut self, changes: Vec<Change>) -> Vec<Change> {
        if !converter::is_needed(&self.resource) {
            return changes;
        }
        // Skip other namespaces, so that an unconvertible object there does not break this watch.
        let ours = changes.iter().filter(|change| self.is_in_scope(change)).cloned().collect();
        match conversion::changes(&self.api, &self.resource, ours).await {
            Ok(ours) => {
                let mut ours = ours.into_iter();
                let turned =
                    |change: Change| if self.is_in_scope(&change) { ours.next().unwrap_or(change) } else { change };
                changes.into_iter().map(turned).collect()
            }
            Err(failure) => conversion::or_stored(self.encoder.view(), changes, failure).unwrap_or_else(|status| {
                self.failure = Some(status);
                Vec::new()
            }),
        }
    }

    /// Whether a change is in the watched namespace, or all namespaces are watched.
    fn is_in_scope(&self, change: &Change) -> bool {
        let entry = change.after.as_ref().or(change.before.as_ref());
        self.namespace.is_empty() || entry.is_some_and(|entry| entry.namespace() == self.namespace)
    }

    fn write_change(&mut self, out: &mut Vec<u8>, change: &Change) {
        self.processed = change.revision;
        let ours = |entry: &&Arc<CacheEntry>| {
            (self.namespace.is_empty() || entry.namespace() == self.namespace) && self.selection.matches(entry)
        };
        let (before, after) = (change.before.as_ref().filter(ours), change.after.as_ref().filter(ours));
        match (before, after) {
            (None, Some(entry)) => self.encoder.event(out, EventType::Added, entry, entry.revision),
            (Some(old), Some(new)) if self.skips_heartbeats && is_node_heartbeat(old, new) => {}
            (Some(_), Some(entry)) => self.encoder.event(out, EventType::Modified, entry, entry.revision),
            (Some(entry), None) => self.encoder.event(out, EventType::Deleted, entry, change.revision),
            (None, None) => {}
        }
    }

    /// Writes a bookmark if they are enabled, and checks the deadline.
    fn write_bookmark(&mut self, seen: Revision, out: &mut Vec<u8>) {
        if self.bookmark.is_some() {
            // A bookmark is also sent when the watch ends, so that the client resumes from here and not from its last
            // event.
            self.encoder.bookmark(out, seen, false);
            self.bookmark = Some(Instant::now() + self.bookmark_interval);
        }
        self.done = Instant::now() >= self.deadline;
    }

    /// Waits for a change, the next bookmark or the deadline.
    async fn wait(&mut self) {
        if self.cache.is_closed() {
            self.done = true;
            return;
        }
        self.encoder.release_buffers();
        let due = self.bookmark.map_or(self.deadline, |bookmark| bookmark.min(self.deadline));
        if self.timer.deadline() != due {
            self.timer.as_mut().reset(due);
        }
        tokio::select! {
            () = self.subscription.next() => {}
            () = self.stopped.as_mut() => self.done = true,
            // Skip the changes for other watchers first, so that the bookmark comes after them.
            () = self.timer.as_mut() => self.due = true,
        }
    }
}

/// All watches share the result. An unusually large Node is not parsed, because an omitted event has no backpressure.
fn is_node_heartbeat(old: &CacheEntry, new: &CacheEntry) -> bool {
    const MAX_NODE_BYTES: usize = 64 << 10;

    let compare = || match (old.decode(), new.decode()) {
        (Ok(old), Ok(new)) => managed_fields::only_heartbeats_differ(&new, &old),
        _ => false,
    };

    old.value.len().max(new.value.len()) <= MAX_NODE_BYTES && *new.is_heartbeat.get_or_init(compare)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_capped_to_avoid_overflow() {
        assert_eq!(lifetime(Some(5)), Duration::from_secs(5));
        assert!(Instant::now().checked_add(lifetime(Some(i64::MAX))).is_some());
        for unset in [None, Some(0), Some(-1)] {
            assert!(DEFAULT_SECONDS.contains(&lifetime(unset).as_secs()), "{unset:?}");
        }
    }
}
