//! The in-memory multi-version map: the deterministic state machine, without I/O or a clock.
//!
//! Invariants: a key's versions ascend by `mod_revision`. `history` lists every change after `purged` in revision
//! order. Versions superseded at or below `compacted` are not readable; they are freed later, in steps
//! ([`Mvcc::purge_some`]), and never while a snapshot reads them ([`Mvcc::pin`]).

mod compact;
mod delta;
mod hash;
mod history;
mod index;
mod lease;
#[cfg(test)]
mod model;
mod range;
mod size_stats;
mod txn;
mod versions;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;

use crate::types::{Event, LeaseId, Revision};

pub(crate) use hash::Hashing;
use index::Index;
pub(crate) use lease::Lease;
pub(crate) use range::{RangeScan, contains};
use size_stats::SizeStats;
pub(crate) use versions::{Stored, Version, Versions};

#[derive(Clone, Debug)]
struct Change {
    revision: Revision,
    key: Bytes,
}

/// The state that results from the committed log.
#[derive(Debug, Default)]
pub(crate) struct Mvcc {
    keys: Index,
    revision: Revision,
    compacted: Revision,
    purged: Revision,
    history: VecDeque<Change>,
    leases: BTreeMap<LeaseId, Lease>,
    pins: usize,
    live: SizeStats,
    versions: u64,
    /// Bytes of the keys and values of all versions.
    bytes: u64,
    /// The memory that the values of superseded versions occupy.
    superseded_bytes: u64,
}

impl Mvcc {
    /// The state as a snapshot holds it. `keys` may come in any order.
    pub(crate) fn restore(
        keys: Vec<(Bytes, Versions)>,
        revision: Revision,
        compacted: Revision,
        leases: impl IntoIterator<Item = (LeaseId, u64)>,
    ) -> Self {
        let mut state = Self { revision, compacted, ..Self::default() };
        state.leases = leases.into_iter().map(|(id, ttl_secs)| (id, Lease::new(ttl_secs))).collect();
        let mut history = Vec::new();
        for (key, versions) in &keys {
            state.versions += versions.all().len() as u64;
            state.bytes += versions.all().iter().map(|version| size(key, version)).sum::<u64>();
            state.superseded_bytes += memory(versions.superseded());
            if let Some(live) = versions.live() {
                state.live.add(key, live);
                if let Some(lease) = state.leases.get_mut(&live.lease) {
                    lease.keys.insert(key.clone());
                }
            }
            let kept = versions.all().iter().map(|version| Change { revision: version.mod_revision, key: key.clone() });
            history.extend(kept);
        }
        history.sort_by_key(|change| change.revision);
        state.history = history.into();
        state.keys = Index::from_keys(keys);
        state
    }

    pub(crate) fn revision(&self) -> Revision {
        self.revision
    }

    pub(crate) fn compacted(&self) -> Revision {
        self.compacted
    }

    pub(crate) fn live(&self) -> (u64, u64) {
        (self.live.keys, self.live.bytes)
    }

    /// Bytes of the newest versions in all directories with this name; see [`size_stats`].
    pub(crate) fn live_in(&self, name: &[u8]) -> u64 {
        self.live.of_name(name)
    }

    /// Bytes of the newest versions in this directory.
    pub(crate) fn live_at(&self, directory: &[u8]) -> u64 {
        self.live.of_directory(directory)
    }

    /// The size of all retained versions, including superseded ones. This is the uncompressed size of a snapshot.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The memory of everything that compaction can free: superseded values, and the records of past changes.
    pub(crate) fn history_bytes(&self) -> u64 {
        let records = (self.versions - self.live.keys) * size_of::<Version>() as u64;
        self.superseded_bytes + records + (self.history.len() * size_of::<Change>()) as u64
    }

    pub(crate) fn version_count(&self) -> u64 {
        self.versions
    }

    /// Every key above a bound, deleted ones included, in order.
    pub(crate) fn keys_from(&self, from: Bound<&[u8]>) -> impl Iterator<Item = (&Bytes, &Versions)> {
        self.keys.range((from, Bound::Unbounded))
    }

    pub(crate) fn skip(&mut self, revisions: u64) {
        self.revision = self.revision.saturating_add(revisions);
    }

    /// Adds a version at the next revision and returns its event, the previous version included.
    fn write(&mut self, key: &Bytes, value: Option<Bytes>, lease: LeaseId) -> Event {
        let revision = self.revision + 1;
        let place = self.keys.find(key);
        let (shared, previous) = match place.map(|place| self.keys.at(place)) {
            Some((shared, versions)) => (shared.clone(), versions.live().cloned()),
            None => (key.clone(), None),
        };
        let (create_revision, version) = match &previous {
            Some(previous) => (previous.create_revision, previous.version + 1),
            None => (revision, 1),
        };
        let added =
            Version { mod_revision: revision, create_revision, version, lease, value: value.map(Stored::Whole) };
        if let Some(previous) = &previous {
            self.live.remove(&shared, previous);
            self.detach(&shared, previous.lease);
        }
        if added.value.is_some() {
            self.live.add(&shared, &added);
            self.attach(&shared, lease);
        }
        let prev = previous.and_then(|version| Some(version.kv(&shared, version.whole_value()?.clone())));
        self.history.push_back(Change { revision, key: shared.clone() });
        self.bytes += size(&shared, &added);
        self.versions += 1;

        let Some(place) = place else {
            let versions = Versions::One(added);
            let event = versions.event(&shared, 0, prev);
            self.keys.insert(shared, versions);
            return event;
        };
        let versions = self.keys.at_mut(place);
        versions.push(added);
        let superseded = versions.superseded();
        self.superseded_bytes += superseded.last().map_or(0, Version::value_memory) as u64;
        versions.event(&shared, superseded.len(), prev)
    }
}

fn size(key: &[u8], version: &Version) -> u64 {
    (key.len() + version.value_len()) as u64
}

fn memory(versions: &[Version]) -> u64 {
    versions.iter().map(|version| version.value_memory() as u64).sum()
}
