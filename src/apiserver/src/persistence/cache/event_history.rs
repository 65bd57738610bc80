//! A kind's recent changes, which watches read at their own pace. The history is bounded: a reader that falls behind
//! gets [`Expired`] and falls back to the store's log, so it never blocks others.

use std::{collections::VecDeque, sync::Arc};

use storage::Revision;

use super::CacheEntry;

const MAX_CHANGES: usize = 4096;
const MAX_BYTES: usize = 4 << 20;
/// The size to which the history shrinks after a burst.
const RESTING_BYTES: usize = 256 << 10;
/// This many changes are kept regardless of their size.
const MIN_CHANGES: usize = 128;
/// The JSON of replaced objects is limited by the store's compaction. Their parsed labels need a limit here.
const MAX_LABELS: usize = 50_000;
/// The buffer is never shrunk if its capacity is at most this.
const MIN_CAPACITY: usize = 64;

/// A change to one object. At least one of `before` and `after` is set.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) revision: Revision,
    pub(crate) before: Option<Arc<CacheEntry>>,
    pub(crate) after: Option<Arc<CacheEntry>>,
}

impl Change {
    fn size(&self) -> usize {
        self.after.as_ref().or(self.before.as_ref()).map_or(0, |entry| entry.value.len())
    }

    fn replaced_labels(&self) -> usize {
        self.before.as_ref().map_or(0, |entry| entry.projection.labels.len())
    }
}

/// Changes that need not be consecutive.
#[derive(Debug, Default)]
pub(crate) struct ChangeBatch {
    /// The sequence number of each change.
    pub(crate) positions: Vec<u64>,
    pub(crate) changes: Vec<Change>,
}

/// The reader's position is no longer in the history.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Expired;

/// A ring buffer of changes with consecutive sequence numbers.
#[derive(Debug)]
pub(crate) struct EventHistory {
    changes: VecDeque<Change>,
    /// The sequence number of the oldest retained change.
    first: u64,
    /// All changes after this revision are retained.
    complete_after: Revision,
    bytes: usize,
    replaced_labels: usize,
}

impl EventHistory {
    /// An empty history that is complete from `revision` on. Sequence numbers continue at `first`.
    pub(crate) fn new(revision: Revision, first: u64) -> EventHistory {
        EventHistory { changes: VecDeque::new(), first, complete_after: revision, bytes: 0, replaced_labels: 0 }
    }

    /// Sequence number that the next change will get.
    pub(crate) fn next(&self) -> u64 {
        self.first + self.changes.len() as u64
    }

    pub(crate) fn push(&mut self, change: Change) {
        self.bytes += change.size();
        self.replaced_labels += change.replaced_labels();
        self.changes.push_back(change);
        while self.changes.len() > MAX_CHANGES
            || (self.bytes > MAX_BYTES && self.changes.len() > MIN_CHANGES)
            || (self.replaced_labels > MAX_LABELS && self.changes.len() > 1)
        {
            self.drop_first();
        }
    }

    /// The sequence number of the oldest retained change.
    pub(crate) fn oldest(&self) -> u64 {
        self.first
    }

    /// Drops changes up to `revision`, but only those before `position`.
    pub(crate) fn trim(&mut self, revision: Revision, position: u64) {
        while self.first < position && self.changes.front().is_some_and(|change| change.revision <= revision) {
            self.drop_first();
        }
        self.free_capacity();
    }

    /// Drops changes up to `revision` until the history is small. The store holds them in far less memory.
    pub(crate) fn shrink(&mut self, revision: Revision) {
        while self.bytes > RESTING_BYTES && self.changes.front().is_some_and(|change| change.revision <= revision) {
            self.drop_first();
        }
        self.free_capacity();
    }

    fn free_capacity(&mut self) {
        if self.changes.capacity() > MIN_CAPACITY && self.changes.len() < self.changes.capacity() / 4 {
            self.changes.shrink_to(self.changes.len() * 2);
        }
    }

    fn drop_first(&mut self) {
        if let Some(change) = self.changes.pop_front() {
            self.bytes -= change.size();
            self.replaced_labels -= change.replaced_labels();
            self.first += 1;
            self.complete_after = change.revision;
        }
    }

    /// The replaced and deleted objects, each once. All other entries in the history are still current.
    pub(crate) fn superseded(&self) -> impl Iterator<Item = &Arc<CacheEntry>> {
        self.changes.iter().filter_map(|change| change.before.as_ref())
    }

    /// The sequence number of the first change after `revision`.
    pub(crate) fn after(&self, revision: Revision) -> Result<u64, Expired> {
        if revision < self.complete_after {
            return Err(Expired);
        }
        let at = self.changes.partition_point(|change| change.revision <= revision);
        Ok(self.first + at as u64)
    }

    /// About `max` changes from sequence number `from`. A revision is never split.
    pub(crate) fn read(&self, from: u64, max: usize) -> Result<impl Iterator<Item = &Change>, Expired> {
        let skip = from.checked_sub(self.first).ok_or(Expired)?;
        let skip = usize::try_from(skip).unwrap_or(usize::MAX);
        let last = max.checked_sub(1).and_then(|last| self.changes.get(skip.checked_add(last)?));
        let last = last.map_or(Revision::MAX, |change| change.revision);
        Ok(self.changes.iter().skip(skip).take_while(move |change| change.revision <= last))
    }

    /// About `max` of the changes at these ascending sequence numbers. A revision is never split.
    pub(crate) fn read_at(&self, positions: impl Iterator<Item = u64>, max: usize) -> Result<ChangeBatch, Expired> {
        let mut batch = ChangeBatch::default();
        for position in positions {
            let index = position.checked_sub(self.first).ok_or(Expired)?;
            let Some(change) = usize::try_from(index).ok().and_then(|index| self.changes.get(index)) else { break };
            if batch.changes.len() >= max && batch.changes.last().is_some_and(|last| last.revision != change.revision) {
                break;
            }
            batch.positions.push(position);
            batch.changes.push(change.clone());
        }
        Ok(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(revision: Revision) -> Change {
        Change { revision, before: None, after: None }
    }

    #[test]
    fn reader_resumes_after_its_revision() {
        let mut window = EventHistory::new(10, 0);
        for revision in [11, 11, 13] {
            window.push(change(revision));
        }
        let from = window.after(11).unwrap();
        assert_eq!(window.read(from, 9).unwrap().map(|c| c.revision).collect::<Vec<_>>(), [13]);
        assert_eq!(window.after(9), Err(Expired));
        assert_eq!(window.after(99), Ok(window.next()));
    }

    #[test]
    fn never_splits_a_revision() {
        let mut window = EventHistory::new(10, 0);
        [11, 12, 12, 13].into_iter().for_each(|revision| window.push(change(revision)));
        let read = |max| window.read(0, max).unwrap().map(|c| c.revision).collect::<Vec<_>>();
        assert_eq!(read(1), [11]);
        assert_eq!(read(2), [11, 12, 12]);
        assert_eq!(read(9), [11, 12, 12, 13]);
    }

    #[test]
    fn reader_that_fell_behind_expires() {
        let mut window = EventHistory::new(0, 0);
        for revision in 1..=(MAX_CHANGES as u64 + 5) {
            window.push(change(revision));
        }
        assert!(window.read(0, 1).is_err());
        assert!(window.after(4).is_err());
        assert!(window.after(5).is_ok());
    }

    #[test]
    fn trimming_moves_the_oldest_revision() {
        let mut window = EventHistory::new(0, 0);
        (1..=5).for_each(|revision| window.push(change(revision)));
        window.trim(3, 2);
        assert_eq!(window.after(2), Ok(2));
        window.trim(3, 5);
        assert!(window.after(2).is_err());
        assert_eq!(window.after(3), Ok(3));
        assert_eq!(window.next(), 5);
    }

    #[test]
    fn trimming_shrinks_a_full_buffer() {
        let mut window = EventHistory::new(0, 0);
        (1..=4000).for_each(|revision| window.push(change(revision)));
        window.trim(3990, window.next());
        assert!(window.changes.capacity() <= MIN_CAPACITY, "{}", window.changes.capacity());
        assert_eq!(window.read(3990, 99).unwrap().count(), 10);
    }

    #[test]
    fn labels_of_replaced_objects_are_limited() {
        use crate::persistence::{cache::Projector, encryption::Encryption};

        let labels: serde_json::Map<_, _> = (0..20_000).map(|key| (key.to_string(), "".into())).collect();
        let value = serde_json::json!({"metadata": {"labels": labels}}).to_string().into();
        let kv =
            storage::KeyValue { key: "k".into(), value, create_revision: 1, mod_revision: 1, version: 1, lease: 0 };
        let entry = Arc::new(CacheEntry::new("n/a", &kv, &Projector::default(), &Encryption::none()));
        let mut history = EventHistory::new(0, 0);
        for revision in 1..=10 {
            history.push(Change { revision, before: Some(entry.clone()), after: None });
        }
        assert_eq!(history.superseded().count(), 2);
    }
}
