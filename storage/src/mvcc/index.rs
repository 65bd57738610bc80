//! The key index: a B-tree for ranges, plus a hash table because most reads and all writes use a single key.
//!
//! A tree lookup has a cache miss at each of about six levels; a table lookup has one. The table stores positions and
//! partial hashes, 11 to 21 bytes per key. It is sharded, because all writes wait while a shard grows.
//!
//! Invariants: `order`, the tables and the slots hold the same keys, and there are no empty slots.

mod positions;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::hint::black_box;
use std::ops::Bound;

use bytes::Bytes;

use super::{Version, Versions};
use positions::Positions;

/// The number of hash table shards.
const SHARDS: usize = 256;

/// The slot vector never shrinks below this capacity.
const MIN_CAPACITY: usize = 1024;

#[derive(Debug)]
struct Slot {
    key: Bytes,
    versions: Versions,
}

impl Slot {
    /// Whether this slot holds `key`. The caller will clone the key and the newest value, so their reference counts are
    /// prefetched here, in parallel with the cache miss on the key's bytes.
    fn is(&self, key: &[u8]) -> bool {
        let value = self.versions.live().and_then(Version::whole_value);
        black_box((self.key.is_unique(), value.is_some_and(Bytes::is_unique)));
        self.key == key
    }
}

#[derive(Debug)]
pub(super) struct Index {
    slots: Vec<Slot>,
    order: BTreeMap<Bytes, u32>,
    /// There are [`SHARDS`] tables.
    tables: Vec<Positions>,
    hasher: RandomState,
}

impl Default for Index {
    fn default() -> Self {
        Self {
            slots: Vec::new(),
            order: BTreeMap::new(),
            tables: std::iter::repeat_with(Positions::default).take(SHARDS).collect(),
            hasher: RandomState::new(),
        }
    }
}

/// The position of a key's slot. Valid until any key is removed.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotIndex(u32);

impl Index {
    /// Positions have 32 bits; memory runs out long before that limit.
    fn position(at: usize) -> u32 {
        u32::try_from(at).unwrap_or(u32::MAX)
    }

    pub(super) fn from_keys(keys: Vec<(Bytes, Versions)>) -> Self {
        let order = keys.iter().enumerate().map(|(at, (key, _))| (key.clone(), Self::position(at))).collect();
        let mut index = Self { order, ..Self::default() };
        index.slots.reserve_exact(keys.len());
        for (at, (key, versions)) in keys.into_iter().enumerate() {
            let (part, hash) = index.hash(&key);
            index.slots.push(Slot { key, versions });
            index.tables[part].insert(hash, Self::position(at));
        }
        index
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<SlotIndex> {
        let (part, hash) = self.hash(key);
        self.tables[part].find(hash, |at| self.slots[at as usize].is(key)).map(SlotIndex)
    }

    /// The table that a key is in, and its hash there.
    fn hash(&self, key: &[u8]) -> (usize, u32) {
        let [_, _, _, part, hash @ ..] = self.hasher.hash_one(key).to_be_bytes();
        (usize::from(part), u32::from_be_bytes(hash))
    }

    pub(super) fn at(&self, place: SlotIndex) -> (&Bytes, &Versions) {
        let slot = &self.slots[place.0 as usize];
        (&slot.key, &slot.versions)
    }

    pub(super) fn at_mut(&mut self, place: SlotIndex) -> &mut Versions {
        &mut self.slots[place.0 as usize].versions
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<(&Bytes, &Versions)> {
        self.find(key).map(|place| self.at(place))
    }

    /// Inserts a key that must not exist yet.
    pub(super) fn insert(&mut self, key: Bytes, versions: Versions) {
        let (part, hash) = self.hash(&key);
        let at = Self::position(self.slots.len());
        self.slots.push(Slot { key: key.clone(), versions });
        self.tables[part].insert(hash, at);
        self.order.insert(key, at);
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        let Some(at) = self.order.remove(key) else { return };
        let (part, hash) = self.hash(key);
        self.tables[part].remove(hash, at);
        self.slots.swap_remove(at as usize);
        self.last_moved_to(at);
        // Keep half of the capacity free, so that a few inserts do not reallocate.
        if self.slots.capacity() > MIN_CAPACITY && self.slots.len() < self.slots.capacity() / 4 {
            self.slots.shrink_to(self.slots.len() * 2);
        }
    }

    /// Updates the indexes after `swap_remove` has moved the last slot to `at`.
    fn last_moved_to(&mut self, at: u32) {
        let Some(key) = self.slots.get(at as usize).map(|slot| slot.key.clone()) else { return };
        let (part, hash) = self.hash(&key);
        self.tables[part].remove(hash, Self::position(self.slots.len()));
        self.tables[part].insert(hash, at);
        if let Some(position) = self.order.get_mut(&key) {
            *position = at;
        }
    }

    /// Iterates in key order.
    pub(super) fn range(&self, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> impl Iterator<Item = (&Bytes, &Versions)> {
        self.order.range::<[u8], _>(bounds).map(|(key, at)| (key, &self.slots[*at as usize].versions))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remove_clears_key_from_all_indexes() {
        let keys = || (0..1000u32).map(|number| Bytes::from(number.to_string()));
        let mut index = Index::from_keys(keys().map(|key| (key, Versions::default())).collect());
        for key in keys().filter(|key| key.ends_with(b"7")) {
            index.remove(&key);
            index.remove(&key);
            assert!(index.get(&key).is_none());
        }
        index.insert(Bytes::from("new"), Versions::default());
        assert_eq!(index.slots.len(), 901);
        let all: Vec<_> = index.range((Bound::Unbounded, Bound::Unbounded)).map(|(key, _)| key.clone()).collect();
        let mut expected: Vec<_> = keys().filter(|key| !key.ends_with(b"7")).chain([Bytes::from("new")]).collect();
        expected.sort();
        assert_eq!(all, expected);
        assert!(expected.iter().all(|key| index.get(key).is_some_and(|(found, _)| found == key)));
    }

    #[test]
    fn releases_memory_after_many_removals() {
        let keys = || (0..50_000_u32).map(|number| Bytes::from(number.to_string()));
        let mut index = Index::default();
        keys().for_each(|key| index.insert(key, Versions::default()));
        keys().skip(10).for_each(|key| index.remove(&key));
        assert!(keys().take(10).all(|key| index.get(&key).is_some()));
        assert!(index.slots.capacity() <= MIN_CAPACITY, "{}", index.slots.capacity());
        assert!(index.tables.iter().all(|table| table.room() <= 32));
    }

    #[test]
    fn shards_are_balanced() {
        let (index, mut parts) = (Index::default(), [0; SHARDS]);
        (0..100_000_u32).for_each(|number| parts[index.hash(number.to_string().as_bytes()).0] += 1);
        assert!(parts.iter().all(|keys| *keys < 2 * 100_000 / SHARDS), "{parts:?}");
    }
}
