//! The cache of one kind: its objects ordered by key, and the window of their last changes.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use storage::{Event, EventKind, KeyValue, Revision};
use tokio::sync::watch;

use super::{
    Entry, Projector,
    calls::{By, Callers, Calls},
    nodes::Nodes,
    window::{Change, Expired, Window},
};
use crate::{plain::keys, stored::encryption::Encryption};

/// Objects of one kind at one revision.
pub(crate) struct Listing {
    pub(crate) entries: Vec<Arc<Entry>>,
    /// How many more of them there are, or as many of these as were to be counted.
    pub(crate) left: usize,
    /// Revision of the newest change in the cache; the hub's may be higher.
    pub(crate) revision: Revision,
    /// Sequence number behind the last change that `entries` shows.
    pub(crate) next: u64,
}

struct State {
    objects: BTreeMap<Box<str>, Arc<Entry>>,
    nodes: Nodes,
    window: Window,
    revision: Revision,
    /// Of the state that the cache was filled with.
    filled_at: Revision,
    /// Place in the window when everybody was last called.
    called: u64,
    /// The same, when history was last forgotten: by the next time everybody has moved on to there.
    trimmed: u64,
}

impl State {
    fn new(objects: BTreeMap<Box<str>, Arc<Entry>>, projector: &Projector, revision: Revision, first: u64) -> State {
        let (nodes, window) = (Nodes::of(&objects, projector), Window::new(revision, first));
        State { objects, nodes, window, revision, filled_at: revision, called: first, trimmed: first }
    }

    /// What has changed by that, if anything has.
    fn apply(&mut self, key: &str, revision: Revision, after: Option<Arc<Entry>>) -> Option<Change> {
        // The hub may be behind what the cache was filled with.
        if revision <= self.filled_at {
            return None;
        }
        let before = match &after {
            Some(entry) => self.objects.insert(key.into(), entry.clone()),
            None => self.objects.remove(key),
        };
        self.nodes.change(before.as_ref(), after.as_ref());
        self.revision = revision;
        let change = (before.is_some() || after.is_some()).then_some(Change { revision, before, after })?;
        self.window.push(change.clone());
        Some(change)
    }

    /// Whether everybody is to be called, lest the window leaves those behind who wait for something else.
    fn calls_everybody(&mut self) -> bool {
        let presses = self.window.presses(self.called);
        if presses {
            self.called = self.window.next();
        }
        presses
    }
}

/// Written by the hub alone, read by all.
pub(crate) struct KindCache {
    projector: Projector,
    encryption: Arc<Encryption>,
    state: RwLock<State>,
    callers: Arc<Callers>,
    closed: AtomicBool,
}

impl KindCache {
    pub(crate) fn new(projector: Projector, encryption: Arc<Encryption>) -> KindCache {
        KindCache {
            state: RwLock::new(State::new(BTreeMap::new(), &projector, 0, 0)),
            projector,
            encryption,
            callers: Callers::new(),
            closed: AtomicBool::new(false),
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn projector(&self) -> &Projector {
        &self.projector
    }

    /// An object of the kind as the store has it, or had it.
    pub(crate) fn entry(&self, key: &str, kv: &KeyValue) -> Arc<Entry> {
        Arc::new(Entry::new(key, kv, &self.projector, &self.encryption))
    }

    /// Replaces everything. Readers of the window fall out of it.
    pub(super) fn reset(&self, prefix: &str, kvs: Vec<KeyValue>, revision: Revision) {
        let skip = keys::collection(prefix, "").len();
        let objects = kvs
            .iter()
            .filter_map(|kv| {
                let key = std::str::from_utf8(kv.key.get(skip..)?).ok()?;
                Some((key.into(), self.entry(key, kv)))
            })
            .collect();
        let mut state = self.write();
        let first = state.window.next() + 1;
        *state = State::new(objects, &self.projector, revision, first);
        drop(state);
        self.callers.call_everybody();
    }

    /// Applies what one revision of the store's log has of the kind. Readers see all of it or nothing: who lists at a revision
    /// watches from there on, and is not told of it again.
    pub(super) fn apply<'e>(&self, events: impl Iterator<Item = (&'e str, &'e Event)>) {
        let read = events.map(|(key, event)| {
            let after = match event.kind {
                EventKind::Put => Some(self.entry(key, &event.kv)),
                EventKind::Delete => None,
            };
            (key, event.kv.mod_revision, after)
        });
        let read: Vec<_> = read.collect();
        let mut state = self.write();
        let changes = read.into_iter().filter_map(|(key, revision, after)| state.apply(key, revision, after));
        let changes: Vec<Change> = changes.collect();
        let everybody = state.calls_everybody();
        drop(state);
        if everybody {
            self.callers.call_everybody();
        } else {
            self.callers.call(&changes);
        }
    }

    /// Whether a change takes its time: somebody reads, or there are many to be called.
    pub(super) fn is_busy(&self) -> bool {
        self.callers.are_many() || matches!(self.state.try_write(), Err(TryLockError::WouldBlock))
    }

    /// Forgets changes up to `revision`. Those that came since the last time stay: who waits for something else has not been called to
    /// pass them, and the store, to which he would go back, does not have them any more.
    pub(super) fn trim(&self, revision: Revision) {
        let mut state = self.write();
        let passed = state.trimmed;
        state.window.trim(revision, passed);
        drop(state);
        self.call_up();
    }

    /// Lets everybody pass what has changed, so that it can be forgotten.
    pub(super) fn call_up(&self) {
        let mut state = self.write();
        let next = state.window.next();
        if state.trimmed == next {
            return;
        }
        (state.called, state.trimmed) = (next, next);
        drop(state);
        self.callers.call_everybody();
    }

    /// Gives up the protobuf forms that were not read since the call before.
    pub(super) fn give_up_forms(&self) {
        let state = self.read();
        state.objects.values().chain(state.window.superseded()).for_each(|entry| entry.forms.give_up());
    }

    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.callers.call_everybody();
    }

    /// Whether the kind is gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Told of every change.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.callers.all()
    }

    /// Tells of the changes of objects that have this in common, and of others only now and then.
    pub(crate) fn calls(&self, common: Option<(By, &str)>) -> Calls {
        self.callers.follow(common)
    }

    /// One object by its key (`namespace/name` or `name`).
    pub(crate) fn get(&self, key: &str) -> Option<Arc<Entry>> {
        self.read().objects.get(key).cloned()
    }

    /// One object by namespace and name.
    pub(crate) fn get_in(&self, namespace: &str, name: &str) -> Option<Arc<Entry>> {
        if namespace.is_empty() { self.get(name) } else { self.get(&[namespace, "/", name].concat()) }
    }

    /// The same for those who may come before the object: as soon as it is there, or nothing after `patience`.
    pub(crate) async fn expect_in(&self, namespace: &str, name: &str, patience: Duration) -> Option<Arc<Entry>> {
        let mut calls = self.calls(Some((By::Name, name)));
        let there = async {
            loop {
                if let Some(entry) = self.get_in(namespace, name) {
                    return entry;
                }
                calls.next().await;
            }
        };
        tokio::time::timeout(patience, there).await.ok()
    }

    /// The objects that name the node in `spec.nodeName`.
    pub(crate) fn on_node(&self, node: &str) -> Vec<Arc<Entry>> {
        self.read().nodes.on(node)
    }

    /// The objects of a namespace (all when empty) that `wanted` accepts.
    pub(crate) fn list(&self, namespace: &str, wanted: impl Fn(&Entry) -> bool) -> Listing {
        self.page(namespace, "", 0, 0, wanted)
    }

    /// The first `limit` of these (all when 0) from a key on, which is one of the namespace's. At most `counted` behind them are
    /// counted: nobody can write meanwhile.
    pub(crate) fn page(
        &self,
        namespace: &str,
        start: &str,
        limit: usize,
        counted: usize,
        wanted: impl Fn(&Entry) -> bool,
    ) -> Listing {
        let state = self.read();
        let (from, to) = ([namespace, "/"].concat(), [namespace, "0"].concat());
        let bounds = match namespace {
            "" => (Bound::Included(start), Bound::Unbounded),
            _ => (Bound::Included(start.max(&from)), Bound::Excluded(to.as_str())),
        };
        let mut within = state.objects.range::<str, _>(bounds).map(|(_, entry)| entry).filter(|entry| wanted(entry));
        let most = if limit == 0 { usize::MAX } else { limit };
        let entries = within.by_ref().take(most).cloned().collect();
        Listing { entries, left: within.take(counted).count(), revision: state.revision, next: state.window.next() }
    }

    /// How many objects there are.
    pub(crate) fn count(&self) -> usize {
        self.read().objects.len()
    }

    /// Revision of the newest change.
    pub(crate) fn revision(&self) -> Revision {
        self.read().revision
    }

    /// Where a watch that has seen `revision` begins.
    pub(crate) fn after(&self, revision: Revision) -> Result<u64, Expired> {
        self.read().window.after(revision)
    }

    /// About `max` changes from a place in the window on; see [`Window::read`].
    pub(crate) fn read_changes(&self, from: u64, max: usize) -> Result<Vec<Change>, Expired> {
        Ok(self.read().window.read(from, max)?.cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bytes::Bytes;
    use futures::FutureExt;

    use super::*;

    fn event() -> Event {
        let value = Bytes::from_static(br#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{}}"#);
        let kv = KeyValue { key: Bytes::new(), value, create_revision: 7, mod_revision: 7, version: 1, lease: 0 };
        Event { kind: EventKind::Put, kv, prev: None }
    }

    #[test]
    fn no_more_is_looked_at_behind_a_page_than_is_to_be_counted() {
        let (cache, event) = (KindCache::new(Projector::default(), Arc::new(Encryption::none())), event());
        cache.apply(["n/a", "n/b", "n/c", "n/d"].into_iter().map(|key| (key, &event)));
        let page = |counted| {
            let seen = Cell::new(0);
            let listing = cache.page("n", "", 1, counted, |_| {
                seen.set(seen.get() + 1);
                true
            });
            (listing.entries.len(), listing.left, seen.get())
        };
        assert_eq!((page(usize::MAX), page(1)), ((1, 3, 4), (1, 1, 2)));
    }

    #[tokio::test(start_paused = true)]
    async fn who_comes_before_an_object_gets_it_when_it_is_there() {
        let (cache, event) = (KindCache::new(Projector::default(), Arc::new(Encryption::none())), event());
        let make = async { cache.apply([("n/a", &event)].into_iter()) };
        let (early, ()) = tokio::join!(cache.expect_in("n", "a", Duration::from_secs(2)), make);
        assert!(early.is_some());
        assert!(cache.expect_in("n", "b", Duration::from_secs(2)).await.is_none());
    }

    #[test]
    fn who_follows_a_part_is_called_for_that_and_keeps_his_place() {
        let (cache, event) = (KindCache::new(Projector::default(), Arc::new(Encryption::none())), event());
        let mut calls = [(By::Name, "a"), (By::Namespace, "n")].map(|common| cache.calls(Some(common)));
        let mut apply = |key| {
            cache.apply([(key, &event)].into_iter());
            calls.each_mut().map(|calls| calls.next().now_or_never().is_some())
        };
        assert_eq!(apply("m/b"), [false, false]);
        assert_eq!(apply("n/b"), [false, true]);
        assert_eq!(apply("m/a"), [true, false]);
        let mut place = cache.read().window.next();
        for _ in 0..20_000 {
            if apply("m/b") == [true, true] {
                assert!(cache.read_changes(place, 1).is_ok(), "the window has moved on without a word");
                place = cache.read().window.next();
            }
        }
        assert!(cache.read_changes(place, 1).is_ok());
        assert!(cache.read_changes(0, 1).is_err());
    }

    #[test]
    fn who_waits_for_something_else_keeps_his_place_when_history_is_forgotten() {
        let (cache, event) = (KindCache::new(Projector::default(), Arc::new(Encryption::none())), event());
        let mut calls = cache.calls(Some((By::Name, "a")));
        cache.apply([("n/b", &event)].into_iter());
        assert!(calls.next().now_or_never().is_none());
        cache.trim(event.kv.mod_revision);
        assert!(cache.read_changes(0, 1).is_ok(), "he was never called");
        assert!(calls.next().now_or_never().is_some());
        cache.trim(event.kv.mod_revision);
        assert!(cache.read_changes(0, 1).is_err());
    }

    #[test]
    fn nobody_sees_a_part_of_a_revision() {
        let (cache, event) = (KindCache::new(Projector::default(), Arc::new(Encryption::none())), event());
        let events = ["n/a", "n/b"].map(|key| (key, &event));
        cache.apply(events.into_iter().inspect(|_| assert_eq!(cache.count(), 0)));
        assert_eq!((cache.count(), cache.revision()), (2, 7));
        assert_eq!(cache.read_changes(0, 1).unwrap().len(), 2);
    }
}
