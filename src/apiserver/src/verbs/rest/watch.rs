//! WATCH: initial state where asked for, then the changes of the kind's window, each watcher at its own pace.
//!
//! Nothing is queued for a watcher: it reads the window when its client takes the next chunk, so a slow client costs
//! nothing but its place. A place that is not in the window, because the client was slow or the cache of the kind has
//! started later, is found in the store's log ([`backlog`]); only what is compacted there is answered with a 410 event.

mod backlog;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::stream;
use http::{HeaderValue, Response, header::CONTENT_TYPE};
use objects::{
    field::{Errors, Path},
    status::{Qualified, Status},
};
use storage::Revision;
use tokio::time::Instant;

use self::backlog::Backlog;
use super::get::invalid_version;
use crate::{
    admission::Api,
    plain::{
        body::{Body, BoxError},
        negotiate::{self, Encoding},
    },
    state::{conversion, place::Place},
    stored::{
        cache::{Change, Entry, KindCache, calls::Calls},
        crd::converter,
        registry::Resource,
        selection::Selection,
    },
    verbs::{
        call::Call,
        frames::{EventType, Frames},
    },
};

const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// Changes read from the window at once.
const BATCH: usize = 256;
/// As many where a webhook converts them: what does not fit into a chunk is converted again for the next.
const CONVERTED: usize = 16;
/// Size at which a chunk of events is sent.
const CHUNK: usize = 256 * 1024;
/// A watch without timeoutSeconds ends after half an hour to an hour, so that clients spread again.
const DEFAULT_SECONDS: std::ops::Range<u64> = 1800..3600;
/// What is asked for beyond this means for ever, and no clock counts that far.
const LONGEST_SECONDS: u64 = 365 * 24 * 3600;

struct Options {
    from: From,
    bookmarks: bool,
    initial_end: bool,
    lifetime: Duration,
}

enum From {
    /// Initial state, then changes.
    State,
    /// Changes from now on.
    Now,
    /// Changes behind this revision.
    Revision(Revision),
}

impl Options {
    fn of(call: &Call) -> Result<Options, Status> {
        let query = &call.query;
        let bookmarks = query.flag("allowWatchBookmarks");
        let initial = query.get("sendInitialEvents").map(|_| query.flag("sendInitialEvents"));
        check_initial_events(initial, query.text("resourceVersionMatch"))?;
        let from = match query.text("resourceVersion") {
            None | Some("0") if initial != Some(false) => From::State,
            _ if initial == Some(true) => From::State,
            None | Some("0") => From::Now,
            Some(version) => From::Revision(version.parse().map_err(|_| invalid_version(version))?),
        };
        let lifetime = lifetime(query.integer("timeoutSeconds")?);
        Ok(Options { from, bookmarks, initial_end: initial == Some(true) && bookmarks, lifetime })
    }
}

fn lifetime(timeout_seconds: Option<i64>) -> Duration {
    let seconds = match timeout_seconds.and_then(|seconds| u64::try_from(seconds).ok()) {
        Some(seconds) if seconds > 0 => seconds,
        _ => rand::random_range(DEFAULT_SECONDS),
    };
    Duration::from_secs(seconds.min(LONGEST_SECONDS))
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

/// Answers a watch.
pub(crate) async fn watch(call: &Call, place: &Place<'_>) -> Result<Response<Body>, Status> {
    let form = negotiate::stream(call.headers(), &call.query, !place.resource.kind.custom)?;
    let mut selection = Selection::of(&call.query, &place.resource)?;
    if !place.name.is_empty() {
        selection.only(place.name);
    }
    let options = Options::of(call)?;
    let api = &call.api;
    match (&options.from, call.query.text("resourceVersion")) {
        (From::Revision(revision), _) => api.hub.wait_for(*revision).await?,
        (From::State | From::Now, None) => api.hub.linearize().await?,
        (From::State | From::Now, Some(version)) => {
            api.hub.wait_for(version.parse().map_err(|_| invalid_version(version))?).await?;
        }
    }
    let cache = api.hub.of(&place.resource)?;
    let frames = Frames::new(&call.query, place, form, api.hub.shelf())?;
    let mut watcher = Watcher::new(api.clone(), cache, place, selection, &options, frames);
    api.metrics.watchers.inc();
    let initial = std::mem::take(&mut watcher.initial).into();
    let hold = call.hold.as_ref();
    let initial = conversion::viewed(api, &place.resource, &watcher.selection, initial, hold, form.view).await?;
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
    calls: Calls,
    namespace: String,
    selection: Selection,
    frames: Frames,
    initial: VecDeque<Arc<Entry>>,
    /// Send the bookmark that ends the initial events, with this revision.
    initial_end: Option<Revision>,
    /// Place in the window.
    next: u64,
    /// What is to be read before the window.
    backlog: Option<Backlog>,
    /// All changes up to here have been looked at.
    asked: Revision,
    /// Sent as the last event.
    failure: Option<Status>,
    prefix: String,
    resource: Arc<Resource>,
    ends: Instant,
    bookmark: Option<Instant>,
    /// It is time for the bookmark, or the end.
    due: bool,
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
        place: &Place<'_>,
        selection: Selection,
        options: &Options,
        frames: Frames,
    ) -> Watcher {
        let now = Instant::now();
        let mut watcher = Watcher {
            // Before anything is read.
            calls: cache.calls(selection.common(place.namespace)),
            namespace: place.namespace.to_owned(),
            selection,
            frames,
            initial: VecDeque::new(),
            initial_end: None,
            next: 0,
            backlog: None,
            asked: 0,
            failure: None,
            prefix: place.resource.prefix().to_owned(),
            resource: place.resource.clone(),
            ends: now + options.lifetime,
            bookmark: options.bookmarks.then_some(now + BOOKMARK_EVERY),
            due: false,
            done: false,
            api,
            cache,
        };
        match options.from {
            From::State => {
                let seen = watcher.api.hub.revision();
                let listing = watcher.cache.list(place.namespace, |entry| watcher.selection.may_match(entry));
                watcher.initial_end = options.initial_end.then_some(seen.max(listing.revision));
                watcher.next = listing.next;
                watcher.asked = seen.max(listing.revision);
                watcher.initial = listing.entries.into();
            }
            From::Now => watcher.begin_after(watcher.api.hub.revision()),
            From::Revision(revision) => watcher.begin_after(revision),
        }
        watcher
    }

    fn begin_after(&mut self, revision: Revision) {
        self.asked = revision;
        match self.cache.after(revision) {
            Ok(next) => self.next = next,
            Err(_) => self.look_back(),
        }
    }

    /// Goes on in the store's log, from which the window has moved away.
    fn look_back(&mut self) {
        match Backlog::open(&self.api, &self.cache, &self.prefix, &self.namespace, self.asked) {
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
                self.frames.error(&mut out, &status);
                self.done = true;
            }
            if !out.is_empty() {
                return Some(out.into());
            }
            // Read before the window: all changes up to this revision are in what the window yields next.
            let seen = self.api.hub.revision();
            if !self.write_changes(&mut out).await && out.is_empty() {
                // Should the window leave it behind, the log need not go back to its last event, which may be forgotten.
                self.asked = self.asked.max(seen);
                if std::mem::take(&mut self.due) {
                    self.mark(seen, &mut out);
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
        while out.len() < CHUNK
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
        while out.len() < CHUNK {
            let Some(entry) = self.initial.pop_front() else { break };
            self.frames.event(out, EventType::Added, &entry, entry.revision);
        }
        if self.initial.is_empty()
            && let Some(revision) = self.initial_end.take()
        {
            self.frames.bookmark(out, revision, true);
        }
    }

    /// Writes pending changes; false when there was nothing to do.
    async fn write_changes(&mut self, out: &mut Vec<u8>) -> bool {
        let batch = if converter::is_needed(&self.resource) { CONVERTED } else { BATCH };
        let Ok(changes) = self.cache.read_changes(self.next, batch) else {
            self.look_back();
            return true;
        };
        let changes = self.converted(changes).await;
        if self.failure.is_some() {
            return true;
        }
        for change in &changes {
            // The rest comes with the next chunk; what belongs to one revision stays together.
            if out.len() >= CHUNK && change.revision != self.asked {
                break;
            }
            self.next += 1;
            self.write_change(out, change);
        }
        !changes.is_empty()
    }

    /// Changes in the version that is watched; none when that fails, which ends the watch.
    async fn converted(&mut self, changes: Vec<Change>) -> Vec<Change> {
        if !converter::is_needed(&self.resource) {
            return changes;
        }
        // What is in other namespaces is not sent, and an object there that cannot be converted is none of this watch's.
        let ours = changes.iter().filter(|change| self.is_near(change)).cloned().collect();
        match conversion::changes(&self.api, &self.resource, ours).await {
            Ok(ours) => {
                let mut ours = ours.into_iter();
                let turned =
                    |change: Change| if self.is_near(&change) { ours.next().unwrap_or(change) } else { change };
                changes.into_iter().map(turned).collect()
            }
            Err(failure) => conversion::or_stored(self.frames.view(), changes, failure).unwrap_or_else(|status| {
                self.failure = Some(status);
                Vec::new()
            }),
        }
    }

    /// Whether a change is in the namespace that is watched, or all are.
    fn is_near(&self, change: &Change) -> bool {
        let entry = change.after.as_ref().or(change.before.as_ref());
        self.namespace.is_empty() || entry.is_some_and(|entry| entry.namespace() == self.namespace)
    }

    fn write_change(&mut self, out: &mut Vec<u8>, change: &Change) {
        self.asked = change.revision;
        let ours = |entry: &&Arc<Entry>| {
            (self.namespace.is_empty() || entry.namespace() == self.namespace) && self.selection.matches(entry)
        };
        let (before, after) = (change.before.as_ref().filter(ours), change.after.as_ref().filter(ours));
        match (before, after) {
            (None, Some(entry)) => self.frames.event(out, EventType::Added, entry, entry.revision),
            (Some(_), Some(entry)) => self.frames.event(out, EventType::Modified, entry, entry.revision),
            (Some(entry), None) => self.frames.event(out, EventType::Deleted, entry, change.revision),
            (None, None) => {}
        }
    }

    /// Says how far it is when it is time for that, and notices the end.
    fn mark(&mut self, seen: Revision, out: &mut Vec<u8>) {
        if self.bookmark.is_some() {
            // Also at the end, so that the client resumes from here and not from its last event.
            self.frames.bookmark(out, seen, false);
            self.bookmark = Some(Instant::now() + BOOKMARK_EVERY);
        }
        self.done = Instant::now() >= self.ends;
    }

    /// Waits for a change, the next bookmark or the end.
    async fn wait(&mut self) {
        if self.cache.is_closed() {
            self.done = true;
            return;
        }
        self.frames.rest();
        let bookmark = self.bookmark.unwrap_or(self.ends);
        tokio::select! {
            () = self.calls.next() => {}
            () = self.api.stop.cancelled() => self.done = true,
            // What others were called for is passed over first, so that the bookmark is behind it.
            () = tokio::time::sleep_until(self.ends.min(bookmark)) => self.due = true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lifetime_is_one_that_a_clock_can_count() {
        assert_eq!(lifetime(Some(5)), Duration::from_secs(5));
        assert!(Instant::now().checked_add(lifetime(Some(i64::MAX))).is_some());
        for unset in [None, Some(0), Some(-1)] {
            assert!(DEFAULT_SECONDS.contains(&lifetime(unset).as_secs()), "{unset:?}");
        }
    }
}
