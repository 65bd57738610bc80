//! The cache of one kind: its objects sorted by key, and their recent changes.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use storage::{Event, EventKind, KeyValue, Revision};
use tokio::sync::watch;

use super::{
    CacheEntry, Projector,
    event_history::{Change, ChangeBatch, EventHistory, Expired},
    node_index::NodeIndex,
    notify::{ChangeNotifier, ChangeSubscription, WatchIndex},
};
use crate::{persistence::encryption::Encryption, support::keys};

/// Objects of one kind at one revision.
pub(crate) struct Listing {
    pub(crate) entries: Vec<Arc<CacheEntry>>,
    /// The number of remaining objects, up to the requested count limit.
    pub(crate) remaining: usize,
    /// The revision of the kind's latest change. The watch cache's revision may be higher.
    pub(crate) revision: Revision,
    /// The sequence number after the last change that `entries` reflects.
    pub(crate) next: u64,
}

/// The objects that a listing examines.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Candidates<'c> {
    All,
    /// The object with this key.
    Key(&'c str),
    /// The objects with this `spec.nodeName`, which is not empty.
    Node(&'c str),
}

/// The sums of the objects' decoded sizes.
#[derive(Default)]
struct DecodedBytes {
    total: usize,
    namespaces: HashMap<Box<str>, usize>,
}

impl DecodedBytes {
    fn change(&mut self, before: Option<&Arc<CacheEntry>>, after: Option<&Arc<CacheEntry>>) {
        let Some(namespace) = after.or(before).map(|entry| entry.namespace()) else { return };
        let removed = before.map_or(0, |entry| entry.decoded_bytes);
        let added = after.map_or(0, |entry| entry.decoded_bytes);
        if added == removed {
            return;
        }
        self.total = self.total + added - removed;

        let sum = self.namespaces.entry(namespace.into()).or_default();
        *sum = *sum + added - removed;
        if *sum == 0 {
            self.namespaces.remove(namespace);
        }
    }
}

/// The sums of the sizes of a kind's current objects.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct ObjectBytes {
    pub(super) json: usize,
    /// See [`CacheEntry::own_bytes`].
    pub(super) entries: usize,
}

impl ObjectBytes {
    fn change(&mut self, before: Option<&Arc<CacheEntry>>, after: Option<&Arc<CacheEntry>>) {
        if let Some(entry) = after {
            self.json += entry.value.len();
            self.entries += entry.own_bytes();
        }
        if let Some(entry) = before {
            self.json -= entry.value.len();
            self.entries -= entry.own_bytes();
        }
    }
}

struct KindState {
    bytes: ObjectBytes,
    decoded: DecodedBytes,
    objects: BTreeMap<Box<str>, Arc<CacheEntry>>,
    nodes: NodeIndex,
    history: EventHistory,
    revision: Revision,
    /// The revision at which the cache was filled.
    filled_at: Revision,
    /// The position at the last trim. By the next trim, every watcher has passed it.
    trimmed: u64,
}

impl KindState {
    fn new(
        objects: BTreeMap<Box<str>, Arc<CacheEntry>>,
        projector: &Projector,
        revision: Revision,
        first: u64,
    ) -> KindState {
        let (nodes, history) = (NodeIndex::build(&objects, projector), EventHistory::new(revision, first));
        let mut decoded = DecodedBytes::default();
        let mut bytes = ObjectBytes::default();
        for entry in objects.values() {
            decoded.change(None, Some(entry));
            bytes.change(None, Some(entry));
        }
        KindState { bytes, decoded, objects, nodes, history, revision, filled_at: revision, trimmed: first }
    }

    /// Applies an event and returns the resulting change, if any.
    fn apply(&mut self, key: &str, revision: Revision, after: Option<Arc<CacheEntry>>) -> Option<Change> {
        // The store watch may be behind the revision at which the cache was filled.
        if revision <= self.filled_at {
            return None;
        }
        let before = match &after {
            Some(entry) => self.objects.insert(key.into(), entry.clone()),
            None => self.objects.remove(key),
        };
        self.nodes.change(before.as_ref(), after.as_ref());
        self.decoded.change(before.as_ref(), after.as_ref());
        self.bytes.change(before.as_ref(), after.as_ref());
        self.revision = revision;
        let change = (before.is_some() || after.is_some()).then_some(Change { revision, before, after })?;
        self.history.push(change.clone());
        Some(change)
    }
}

/// Written only by the [`super::WatchCache`], and read by everything else.
pub(crate) struct KindCache {
    projector: Projector,
    encryption: Arc<Encryption>,
    state: RwLock<KindState>,
    notifier: Arc<ChangeNotifier>,
    closed: AtomicBool,
    /// A copy of the state's total, because each write reads that of every kind.
    decoded_total: AtomicUsize,
}

impl KindCache {
    pub(crate) fn new(projector: Projector, encryption: Arc<Encryption>) -> KindCache {
        KindCache {
            state: RwLock::new(KindState::new(BTreeMap::new(), &projector, 0, 0)),
            projector,
            encryption,
            notifier: ChangeNotifier::new(),
            closed: AtomicBool::new(false),
            decoded_total: AtomicUsize::new(0),
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, KindState> {
        self.state.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, KindState> {
        self.state.write()
    }

    pub(crate) fn projector(&self) -> &Projector {
        &self.projector
    }

    /// Builds an entry from a current or past value in the store.
    pub(crate) fn entry(&self, key: &str, kv: &KeyValue) -> Arc<CacheEntry> {
        Arc::new(CacheEntry::new(key, kv, &self.projector, &self.encryption))
    }

    /// Replaces all contents. Readers of the history expire.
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
        let first = state.history.next() + 1;
        *state = KindState::new(objects, &self.projector, revision, first);
        self.decoded_total.store(state.decoded.total, Ordering::Relaxed);
        self.notifier.reset(first);
        drop(state);
        self.notifier.notify_all();
    }

    /// Applies this kind's events of one revision atomically. A client that lists at a revision watches from there, and
    /// would miss the rest of a partial revision.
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
        let first = state.history.next();
        let changes = read.into_iter().filter_map(|(key, revision, after)| state.apply(key, revision, after));
        let changes: Vec<Change> = changes.collect();
        self.decoded_total.store(state.decoded.total, Ordering::Relaxed);
        self.notifier.record(&changes, first, state.history.oldest());
        drop(state);
        self.notifier.notify(&changes);
    }

    /// The estimated memory of all decoded objects, or of those of one namespace.
    pub(super) fn decoded_bytes(&self, namespace: Option<&str>) -> usize {
        match namespace {
            Some(namespace) => self.read().decoded.namespaces.get(namespace).copied().unwrap_or(0),
            None => self.decoded_total.load(Ordering::Relaxed),
        }
    }

    pub(super) fn object_bytes(&self) -> ObjectBytes {
        self.read().bytes
    }

    /// The memory of the replaced and deleted objects in the history.
    pub(super) fn history_bytes(&self) -> usize {
        self.read().history.superseded().map(|entry| entry.value.len() + entry.own_bytes()).sum()
    }

    /// Drops most changes up to `revision`; see [`EventHistory::shrink`].
    pub(super) fn shrink_history(&self, revision: Revision) {
        self.write().history.shrink(revision);
    }

    /// Whether applying a change would be slow: the cache is being read, or has many watchers.
    pub(super) fn is_busy(&self) -> bool {
        self.notifier.has_high_fanout() || self.state.is_locked()
    }

    /// Drops changes up to `revision`. Changes since the last trim stay, because a watcher may not have read
    /// them yet, and the store that they would fall back to no longer has them.
    pub(super) fn trim(&self, revision: Revision) {
        let mut state = self.write();
        let passed = state.trimmed;
        state.history.trim(revision, passed);
        drop(state);
        self.advance_watchers();
    }

    /// Wakes all watchers so that their revisions pass the recent changes, which can then be compacted.
    pub(super) fn advance_watchers(&self) {
        let mut state = self.write();
        let next = state.history.next();
        if state.trimmed == next {
            return;
        }
        state.trimmed = next;
        drop(state);
        self.notifier.notify_all();
    }

    /// Evicts the protobuf encodings that were not read since the previous call.
    pub(super) fn evict_unused_encodings(&self) {
        let state = self.read();
        state.objects.values().chain(state.history.superseded()).for_each(|entry| entry.encodings.evict_unused());
    }

    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.notifier.notify_all();
    }

    /// Whether the kind was removed.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Notifies of every change.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.notifier.all()
    }

    /// Notifies of changes to objects that match the filter, and only occasionally of others.
    pub(crate) fn subscribe(&self, filter: Option<(WatchIndex, &str)>) -> ChangeSubscription {
        let state = self.read();
        self.notifier.subscribe(filter, state.history.next())
    }

    /// One object by its key (`namespace/name` or `name`).
    pub(crate) fn get(&self, key: &str) -> Option<Arc<CacheEntry>> {
        self.read().objects.get(key).cloned()
    }

    /// One object by namespace and name.
    pub(crate) fn get_in(&self, namespace: &str, name: &str) -> Option<Arc<CacheEntry>> {
        if namespace.is_empty() { self.get(name) } else { self.get(&[namespace, "/", name].concat()) }
    }

    /// Like [`get_in`](Self::get_in), but waits up to `timeout` for the object to appear.
    pub(crate) async fn wait_for_object(
        &self,
        namespace: &str,
        name: &str,
        timeout: Duration,
    ) -> Option<Arc<CacheEntry>> {
        let mut subscription = self.subscribe(Some((WatchIndex::Name, name)));
        let there = async {
            loop {
                if let Some(entry) = self.get_in(namespace, name) {
                    return entry;
                }
                subscription.next().await;
            }
        };
        tokio::time::timeout(timeout, there).await.ok()
    }

    /// Returns the objects whose `spec.nodeName` is `node`.
    pub(crate) fn on_node(&self, node: &str) -> Vec<Arc<CacheEntry>> {
        self.read().nodes.on(node)
    }

    /// The objects of a namespace (all if empty) that `filter` accepts.
    pub(crate) fn list(&self, namespace: &str, filter: impl Fn(&CacheEntry) -> bool) -> Listing {
        self.page(namespace, "", 0, 0, filter)
    }

    /// The first `limit` matching objects (all if 0), starting at a key within the namespace. At most `counted` further
    /// objects are counted, because writes are blocked meanwhile.
    pub(crate) fn page(
        &self,
        namespace: &str,
        start: &str,
        limit: usize,
        counted: usize,
        filter: impl Fn(&CacheEntry) -> bool,
    ) -> Listing {
        self.page_of(Candidates::All, namespace, start, limit, counted, filter)
    }

    /// Like [`page`](Self::page), if `filter` accepts only objects that are among `candidates`.
    pub(crate) fn page_of(
        &self,
        candidates: Candidates<'_>,
        namespace: &str,
        start: &str,
        limit: usize,
        counted: usize,
        filter: impl Fn(&CacheEntry) -> bool,
    ) -> Listing {
        let state = self.read();
        let (from, to) = ([namespace, "/"].concat(), [namespace, "0"].concat());
        let bounds = match namespace {
            "" => (Bound::Included(start), Bound::Unbounded),
            _ => (Bound::Included(start.max(&from)), Bound::Excluded(to.as_str())),
        };
        let (objects, bounds) = match candidates {
            Candidates::Key(key) => {
                ((key >= start).then_some(&state.objects), (Bound::Included(key), Bound::Included(key)))
            }
            Candidates::Node(node) if state.nodes.is_used() => (state.nodes.objects(node), bounds),
            Candidates::Node(_) | Candidates::All => (Some(&state.objects), bounds),
        };
        let range = objects.map(|objects| objects.range::<str, _>(bounds));
        let mut within = range.into_iter().flatten().map(|(_, entry)| entry).filter(|entry| filter(entry));
        let max_entries = if limit == 0 { usize::MAX } else { limit };
        let entries = within.by_ref().take(max_entries).cloned().collect();
        Listing {
            entries,
            remaining: within.take(counted).count(),
            revision: state.revision,
            next: state.history.next(),
        }
    }

    /// Returns the number of objects.
    pub(crate) fn count(&self) -> usize {
        self.read().objects.len()
    }

    /// Revision of the newest change.
    pub(crate) fn revision(&self) -> Revision {
        self.read().revision
    }

    /// The history position for a watch that has seen `revision`.
    pub(crate) fn after(&self, revision: Revision) -> Result<u64, Expired> {
        self.read().history.after(revision)
    }

    /// About `max` changes from a history position; see [`EventHistory::read`].
    pub(crate) fn read_changes(&self, from: u64, max: usize) -> Result<Vec<Change>, Expired> {
        Ok(self.read().history.read(from, max)?.cloned().collect())
    }

    /// About `max` changes from a history position, for a subscription to this cache. Changes that do not match its
    /// filter are skipped without being read, even if they have left the history, unless they precede the subscription.
    pub(crate) fn read_matching(
        &self,
        subscription: &ChangeSubscription,
        from: u64,
        max: usize,
    ) -> Result<ChangeBatch, Expired> {
        let state = self.read();
        let history = &state.history;
        let matching = subscription.with_positions(from, |positions| history.read_at(positions, max));
        matching.unwrap_or_else(|| history.read_at(from.., max))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bytes::Bytes;
    use futures::FutureExt;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;

    fn event() -> Event {
        let value = Bytes::from_static(br#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{}}"#);
        let kv = KeyValue { key: Bytes::new(), value, create_revision: 7, mod_revision: 7, version: 1, lease: 0 };
        Event { kind: EventKind::Put, kv, prev: None }
    }

    fn pods() -> (KindCache, WatchIndex) {
        let projector = Projector::for_built_in("pods");
        let by_node = WatchIndex::Field(projector.position("spec.nodeName").unwrap());
        (KindCache::new(projector, Arc::new(Encryption::none())), by_node)
    }

    fn pod_event(node: usize, revision: Revision) -> Event {
        let value = Bytes::from(format!(r#"{{"metadata":{{}},"spec":{{"nodeName":"{node}"}}}}"#));
        Event { kv: KeyValue { value, mod_revision: revision, ..event().kv }, ..event() }
    }

    #[test]
    fn a_change_is_read_by_one_node_at_any_cluster_size() {
        for nodes in [10, 500] {
            let (cache, by_node) = pods();
            let mut watchers: Vec<_> =
                (0..nodes).map(|node| cache.subscribe(Some((by_node, node.to_string().as_str())))).collect();
            for (node, revision) in (0..10).zip(1..) {
                cache.apply([(format!("n/{node}").as_str(), &pod_event(node, revision))].into_iter());
            }
            let woken = watchers.iter_mut().filter_map(|watcher| watcher.next().now_or_never()).count();
            let read = watchers.iter().map(|watcher| cache.read_matching(watcher, 0, 256).unwrap().changes.len());
            assert_eq!((woken, read.sum::<usize>()), (10, 10), "{nodes} nodes");
        }
    }

    #[test]
    fn listing_by_node_or_key_examines_only_the_matches_at_any_cluster_size() {
        for nodes in [10, 500] {
            let (cache, _) = pods();
            for (node, revision) in (0..nodes).zip(1..) {
                let (keys, event) =
                    (["m", "n"].map(|namespace| format!("{namespace}/{node}")), pod_event(node, revision));
                cache.apply(keys.iter().map(|key| (key.as_str(), &event)));
            }
            let examined = |candidates, namespace, start| {
                let listing = cache.page_of(candidates, namespace, start, 0, 0, |_| true);
                listing.entries.iter().map(|entry| entry.key.to_string()).collect::<Vec<_>>()
            };
            assert_eq!(examined(Candidates::Node("7"), "", ""), ["m/7", "n/7"]);
            assert_eq!(examined(Candidates::Node("7"), "m", ""), ["m/7"]);
            assert_eq!(examined(Candidates::Node("7"), "", "m/8"), ["n/7"]);
            assert_eq!(examined(Candidates::Key("n/7"), "n", ""), ["n/7"]);
            assert!(examined(Candidates::Key("n/7"), "n", "n/8").is_empty());
            assert!(examined(Candidates::Node("none"), "", "").is_empty());
        }
    }

    #[test]
    fn indexed_read_equals_a_scan_of_the_history() {
        let (mut random, (cache, by_node)) = (StdRng::seed_from_u64(1), pods());
        let subscription = cache.subscribe(Some((by_node, "0")));
        let on_node = cache.projector().position("spec.nodeName").unwrap();
        let matches = |change: &Change| {
            [&change.before, &change.after]
                .into_iter()
                .flatten()
                .any(|pod| pod.projection.fields.get(on_node) == Some("0"))
        };
        let mut from = 0;
        for revision in 1..2000 {
            let mut event = pod_event(random.random_range(0..5), revision);
            if random.random_bool(0.2) {
                event.kind = EventKind::Delete;
            }
            cache.apply([(format!("n/{}", random.random_range(0..20_u8)).as_str(), &event)].into_iter());
            if random.random_bool(0.1) {
                let all = (from..).zip(cache.read_changes(from, usize::MAX).unwrap());
                let expected: Vec<u64> = all.filter(|(_, change)| matches(change)).map(|(at, _)| at).take(8).collect();
                assert_eq!(cache.read_matching(&subscription, from, 8).unwrap().positions, expected);
                from = expected.last().map_or(from, |last| last + 1);
            }
        }
    }

    #[test]
    fn filtered_watcher_expires_when_the_cache_is_refilled() {
        let (cache, by_node) = pods();
        let subscription = cache.subscribe(Some((by_node, "0")));
        cache.reset("pods", Vec::new(), 9);
        assert!(cache.read_matching(&subscription, 0, 1).is_err());
    }

    #[test]
    fn page_scans_no_further_than_the_count_limit() {
        let (cache, event) = (KindCache::new(Projector::default(), Arc::new(Encryption::none())), event());
        cache.apply(["n/a", "n/b", "n/c", "n/d"].into_iter().map(|key| (key, &event)));
        let page = |counted| {
            let seen = Cell::new(0);
            let listing = cache.page("n", "", 1, counted, |_| {
                seen.set(seen.get() + 1);
                true
            });
            (listing.entries.len(), listing.remaining, seen.get())
        };
        assert_eq!((page(usize::MAX), page(1)), ((1, 3, 4), (1, 1, 2)));
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_object_returns_when_it_appears() {
        let (cache, event) = (KindCache::new(Projector::default(), Arc::new(Encryption::none())), event());
        let make = async { cache.apply([("n/a", &event)].into_iter()) };
        let (early, ()) = tokio::join!(cache.wait_for_object("n", "a", Duration::from_secs(2)), make);
        assert!(early.is_some());
        assert!(cache.wait_for_object("n", "b", Duration::from_secs(2)).await.is_none());
    }

    #[test]
    fn filtered_watcher_is_woken_for_its_objects_and_does_not_expire() {
        let (cache, event) = (KindCache::new(Projector::default(), Arc::new(Encryption::none())), event());
        let mut subscription =
            [(WatchIndex::Name, "a"), (WatchIndex::Namespace, "n")].map(|filter| cache.subscribe(Some(filter)));
        let mut apply = |key| {
            cache.apply([(key, &event)].into_iter());
            subscription.each_mut().map(|subscription| subscription.next().now_or_never().is_some())
        };
        assert_eq!(apply("m/b"), [false, false]);
        assert_eq!(apply("n/b"), [false, true]);
        assert_eq!(apply("m/a"), [true, false]);
        let next = cache.read().history.next();
        for _ in 0..5000 {
            assert_eq!(apply("m/b"), [false, false]);
        }
        assert_eq!(apply("m/a"), [true, false]);
        let [by_name, by_namespace] = &subscription;
        assert!(cache.read_changes(next, 1).is_err());
        assert_eq!(cache.read_matching(by_name, next, 1).unwrap().positions, [next + 5000]);
        assert!(cache.read_matching(by_namespace, next, 1).unwrap().changes.is_empty());
        for unread in &subscription {
            assert!(cache.read_matching(unread, 0, 1).is_err(), "a matching change has left the history");
        }
    }

    #[test]
    fn idle_watcher_does_not_expire_when_history_is_trimmed() {
        let (cache, event) = (KindCache::new(Projector::default(), Arc::new(Encryption::none())), event());
        let mut subscription = cache.subscribe(Some((WatchIndex::Name, "a")));
        cache.apply([("n/b", &event)].into_iter());
        assert!(subscription.next().now_or_never().is_none());
        cache.trim(event.kv.mod_revision);
        assert!(cache.read_changes(0, 1).is_ok(), "he was never called");
        assert!(subscription.next().now_or_never().is_some());
        cache.trim(event.kv.mod_revision);
        assert!(cache.read_changes(0, 1).is_err());
    }

    #[test]
    fn readers_never_see_a_partial_revision() {
        let (cache, event) = (KindCache::new(Projector::default(), Arc::new(Encryption::none())), event());
        let events = ["n/a", "n/b"].map(|key| (key, &event));
        cache.apply(events.into_iter().inspect(|_| assert_eq!(cache.count(), 0)));
        assert_eq!((cache.count(), cache.revision()), (2, 7));
        assert_eq!(cache.read_changes(0, 1).unwrap().len(), 2);
    }
}
