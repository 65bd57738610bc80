//! Wakes the watchers of a kind. A change wakes those that watch the whole kind, and only those filtered watchers whose
//! key it matches. Each group of filtered watchers also records where its changes are in the event history. So a
//! thousand nodes that each watch their own pods neither wake each other nor read each other's changes.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::{CacheEntry, Change};

/// Waking more watchers than this takes as long as a write.
const HIGH_FANOUT: usize = 100;

/// The attribute that a watcher filters on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum WatchIndex {
    Namespace,
    Name,
    /// `namespace/name`, or `name` for a cluster-scoped kind.
    Key,
    /// A field, by its position in projections.
    Field(usize),
}

impl WatchIndex {
    fn value_of(self, entry: &CacheEntry) -> &str {
        match self {
            WatchIndex::Namespace => entry.namespace(),
            WatchIndex::Name => entry.name(),
            WatchIndex::Key => &entry.key,
            WatchIndex::Field(position) => entry.projection.fields.get(position).unwrap_or_default(),
        }
    }
}

/// The watchers of one index value.
struct WatcherGroup {
    changed: watch::Sender<()>,
    watchers: usize,
    /// The history positions of the matching changes, in ascending order. It is never longer than the history can be.
    positions: VecDeque<u64>,
    /// `positions` has every matching change at or after this position.
    complete_from: u64,
}

impl WatcherGroup {
    /// Adds a matching change, and forgets those before `oldest`.
    fn record(&mut self, position: u64, oldest: u64) {
        while let Some(expired) = self.positions.front().copied().filter(|first| *first < oldest) {
            self.positions.pop_front();
            self.complete_from = expired + 1;
        }
        if self.positions.back() != Some(&position) {
            self.positions.push_back(position);
        }
    }
}

/// All watchers of a kind.
pub(super) struct ChangeNotifier {
    all: watch::Sender<()>,
    groups: Mutex<HashMap<WatchIndex, HashMap<Box<str>, WatcherGroup>>>,
    /// The number of groups with more than `HIGH_FANOUT` watchers.
    large_groups: AtomicUsize,
}

impl ChangeNotifier {
    pub(super) fn new() -> Arc<ChangeNotifier> {
        Arc::new(ChangeNotifier {
            all: watch::Sender::new(()),
            groups: Mutex::default(),
            large_groups: AtomicUsize::new(0),
        })
    }

    /// Notifies of every change.
    pub(super) fn all(&self) -> watch::Receiver<()> {
        self.all.subscribe()
    }

    /// Notifies of changes to objects that match the filter, and occasionally of others. Without a filter, notifies of
    /// every change. `next` is the position of the next change, so the caller holds the history's lock.
    pub(super) fn subscribe(self: &Arc<Self>, filter: Option<(WatchIndex, &str)>, next: u64) -> ChangeSubscription {
        let Some((by, value)) = filter else { return ChangeSubscription { changed: self.all(), group: None } };
        let mut groups = self.groups.lock();
        let new = || WatcherGroup {
            changed: watch::Sender::new(()),
            watchers: 0,
            positions: VecDeque::new(),
            complete_from: next,
        };
        let group = groups.entry(by).or_default().entry(value.into()).or_insert_with(new);
        if group.watchers == HIGH_FANOUT {
            self.large_groups.fetch_add(1, Ordering::Relaxed);
        }
        group.watchers += 1;
        ChangeSubscription { changed: group.changed.subscribe(), group: Some((self.clone(), by, value.into())) }
    }

    /// Whether one change may wake many watchers.
    pub(super) fn has_high_fanout(&self) -> bool {
        self.all.receiver_count() > HIGH_FANOUT || self.large_groups.load(Ordering::Relaxed) > 0
    }

    /// Records consecutive changes, the first at position `first`, in the groups that they match. `oldest` is the
    /// oldest position in the history. The caller holds the history's write lock.
    pub(super) fn record(&self, changes: &[Change], first: u64, oldest: u64) {
        for (by, groups) in self.groups.lock().iter_mut().filter(|(_, groups)| !groups.is_empty()) {
            for (position, change) in (first..).zip(changes) {
                for entry in [&change.before, &change.after].into_iter().flatten() {
                    if let Some(group) = groups.get_mut(by.value_of(entry)) {
                        group.record(position, oldest);
                    }
                }
            }
        }
    }

    /// Forgets all positions, because a new history begins at `first`. The caller holds the history's write lock.
    pub(super) fn reset(&self, first: u64) {
        for group in self.groups.lock().values_mut().flat_map(HashMap::values_mut) {
            group.positions.clear();
            group.complete_from = first;
        }
    }

    pub(super) fn notify(&self, changes: &[Change]) {
        self.all.send_replace(());
        for (by, groups) in self.groups.lock().iter().filter(|(_, groups)| !groups.is_empty()) {
            let entries = changes.iter().flat_map(|change| [&change.before, &change.after]).flatten();
            entries.filter_map(|entry| groups.get(by.value_of(entry))).for_each(|group| {
                group.changed.send_replace(());
            });
        }
    }

    pub(super) fn notify_all(&self) {
        self.all.send_replace(());
        self.groups.lock().values().flat_map(HashMap::values).for_each(|group| {
            group.changed.send_replace(());
        });
    }
}

/// Notifies one watcher that there may be changes for it.
pub(crate) struct ChangeSubscription {
    changed: watch::Receiver<()>,
    /// The group that it belongs to.
    group: Option<(Arc<ChangeNotifier>, WatchIndex, Box<str>)>,
}

impl ChangeSubscription {
    /// Calls `read` with the positions of the matching changes at or after `from`. `None` if there is no filter, or if
    /// the positions are not recorded that far back. The caller holds the history's lock.
    pub(super) fn with_positions<T>(
        &self,
        from: u64,
        read: impl FnOnce(&mut dyn Iterator<Item = u64>) -> T,
    ) -> Option<T> {
        let (notifier, by, value) = self.group.as_ref()?;
        let groups = notifier.groups.lock();
        let group = groups.get(by)?.get(value).filter(|group| group.complete_from <= from)?;
        let start = group.positions.partition_point(|position| *position < from);
        let mut positions = group.positions.range(start..).copied();
        Some(read(&mut positions))
    }

    /// Completes when there may be changes since the last call. Cancel-safe.
    pub(crate) async fn next(&mut self) {
        if self.changed.changed().await.is_err() {
            // The kind is gone, so no notification can come.
            std::future::pending().await
        }
    }
}

impl Drop for ChangeSubscription {
    fn drop(&mut self) {
        let Some((notifier, by, value)) = &self.group else { return };
        let mut groups = notifier.groups.lock();
        let Some(of_kind) = groups.get_mut(by) else { return };
        if let Some(group) = of_kind.get_mut(value) {
            group.watchers -= 1;
            match group.watchers {
                0 => drop(of_kind.remove(value)),
                HIGH_FANOUT => {
                    notifier.large_groups.fetch_sub(1, Ordering::Relaxed);
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_high_fanout_until_the_watchers_leave() {
        let notifier = ChangeNotifier::new();
        let follow = |name| notifier.subscribe(Some((WatchIndex::Name, name)), 0);
        let _apart: Vec<_> = (0..HIGH_FANOUT).flat_map(|_| ["a", "b"].map(follow)).collect();
        assert!(!notifier.has_high_fanout());
        let one_more = follow("a");
        assert!(notifier.has_high_fanout());
        drop(one_more);
        assert!(!notifier.has_high_fanout());
    }
}
