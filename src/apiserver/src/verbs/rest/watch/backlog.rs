//! The part of a watch that precedes the kind's event history. It is read from the store's log, up to the revision from
//! which the history is complete.

use objects::status::Status;
use storage::{Event, EventKind, KeyValue, Revision, WatchError, WatchRequest, prefix_end};

use crate::{
    persistence::cache::{Change, KindCache},
    state::ServerState,
    support::keys,
};

/// How often to look for a position in the history while it keeps advancing.
const MAX_ATTEMPTS: usize = 8;

/// Changes from the log, revision by revision.
pub(super) struct Backlog {
    log: storage::Watcher,
    /// The history takes over after this revision.
    until: Revision,
    /// The length of the kind's key prefix.
    skip: usize,
    processed: Revision,
}

impl Backlog {
    /// The changes after `after`, and the history position that follows them.
    ///
    /// # Errors
    /// If the log is compacted beyond `after`.
    pub(super) fn open(
        state: &ServerState,
        cache: &KindCache,
        prefix: &str,
        namespace: &str,
        after: Revision,
    ) -> Result<(Backlog, u64), Status> {
        let scope = keys::collection(prefix, namespace);
        let end = Some(prefix_end(scope.as_bytes()));
        let request = WatchRequest { key: scope.into(), end, from: after + 1, prev_kv: true };
        let log = state.config.store.watch(request).map_err(|error| ended(after, &error))?;
        // The progress notification arrives after all changes so far.
        log.progress_handle().request();
        for _ in 0..MAX_ATTEMPTS {
            let until = state.watch_cache.revision();
            if let Ok(next) = cache.after(until) {
                let skip = keys::collection(prefix, "").len();
                return Ok((Backlog { log, until, skip, processed: after }, next));
            }
        }
        Err(Status::too_old(after, state.config.store.compacted() + 1))
    }

    /// The next revision's changes; `None` when the history has the rest.
    pub(super) async fn next(&mut self, cache: &KindCache) -> Result<Option<Vec<Change>>, Status> {
        let batch = self.log.next().await.map_err(|error| ended(self.processed, &error))?;
        if batch.events.is_empty() || batch.revision > self.until {
            return Ok(None);
        }
        self.processed = batch.revision;
        Ok(Some(batch.events.iter().filter_map(|event| self.change(event, cache)).collect()))
    }

    fn change(&self, event: &Event, cache: &KindCache) -> Option<Change> {
        let key = std::str::from_utf8(event.kv.key.get(self.skip..)?).ok()?;
        let entry = |kv: &KeyValue| cache.entry(key, kv);
        let after = (event.kind == EventKind::Put).then(|| entry(&event.kv));
        Some(Change { revision: event.kv.mod_revision, before: event.prev.as_ref().map(entry), after })
    }
}

fn ended(after: Revision, error: &WatchError) -> Status {
    match error {
        WatchError::Compacted { oldest, .. } => Status::too_old(after, *oldest),
        WatchError::TooSlow { resume_from } => Status::too_old(after, *resume_from),
        WatchError::Closed => Status::unavailable("the server is shutting down"),
    }
}
