//! Keeps the parsed form of recently updated objects. Controllers update the same object many times in a row, and each
//! update would otherwise parse what the previous one encoded. An entry is used only if its bytes equal the stored
//! bytes, so it cannot be stale, whichever server wrote last. The oldest entries are evicted first.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::Value;
use storage::KeyValue;

use crate::support::encoded;

/// One object may use the limit divided by this.
const OBJECT_LIMIT_DIVISOR: usize = 8;
/// One B-tree node of a JSON object, which holds about `MEMBERS_PER_NODE` members.
const NODE_BYTES: usize = 640;
const MEMBERS_PER_NODE: usize = 8;
/// The allowance for rounding up an allocation.
const ALLOCATION_BYTES: usize = 16;

struct Entry {
    stored: Bytes,
    object: Value,
    size: usize,
    sequence: u64,
}

#[derive(Default)]
struct Entries {
    by_key: HashMap<Bytes, Entry>,
    /// The keys in the order of their insertion.
    by_age: BTreeMap<u64, Bytes>,
    next_sequence: u64,
    size: usize,
}

impl Entries {
    fn remove(&mut self, key: &Bytes) -> Option<Entry> {
        let entry = self.by_key.remove(key)?;
        self.by_age.remove(&entry.sequence);
        self.size -= entry.size;
        Some(entry)
    }
}

/// Parsed objects by their key in the store.
pub(crate) struct RecentWrites {
    /// The maximum estimated size of all entries.
    limit: usize,
    entries: Mutex<Entries>,
}

impl RecentWrites {
    pub(super) fn new(limit: usize) -> RecentWrites {
        RecentWrites { limit, entries: Mutex::default() }
    }

    /// Keeps `object`, which was encoded as `stored` with this `apiVersion` and `kind`.
    pub(crate) fn insert(&self, key: Bytes, stored: Bytes, mut object: Value, (api_version, kind): (&str, &str)) {
        let size = key.len() + stored.len() + size_of::<Entry>() + heap_size(&object);
        if size > self.limit / OBJECT_LIMIT_DIVISOR {
            return;
        }
        encoded::normalize(&mut object, api_version, kind);
        let mut entries = self.entries.lock();
        let mut evicted: Vec<Entry> = entries.remove(&key).into_iter().collect();
        while entries.size + size > self.limit
            && let Some((_, oldest)) = entries.by_age.pop_first()
        {
            evicted.extend(entries.remove(&oldest));
        }
        let sequence = entries.next_sequence;
        entries.next_sequence += 1;
        entries.size += size;
        entries.by_age.insert(sequence, key.clone());
        entries.by_key.insert(key, Entry { stored, object, size, sequence });
        // Freeing a tree is slow, so release the lock first.
        drop(entries);
        drop(evicted);
    }

    /// Removes the entry of a key. Returns what [`encoded::decode`] would, if the entry has the same bytes.
    pub(crate) fn take(&self, kv: &KeyValue) -> Option<Value> {
        let entry = self.entries.lock().remove(&kv.key)?;
        (entry.stored == kv.value).then(|| encoded::with_revision(entry.object, kv.mod_revision))
    }

    /// The estimated size of all entries.
    pub(super) fn size(&self) -> usize {
        self.entries.lock().size
    }

    pub(super) fn clear(&self) {
        let entries = std::mem::take(&mut *self.entries.lock());
        drop(entries);
    }
}

/// The estimated memory of a tree. Encoding has already limited its depth.
fn heap_size(value: &Value) -> usize {
    match value {
        Value::Object(members) => {
            let own = members.iter().map(|(name, value)| name.len() + ALLOCATION_BYTES + heap_size(value));
            members.len().div_ceil(MEMBERS_PER_NODE) * NODE_BYTES + own.sum::<usize>()
        }
        Value::Array(items) => items.capacity() * size_of::<Value>() + items.iter().map(heap_size).sum::<usize>(),
        Value::String(text) => text.capacity() + ALLOCATION_BYTES,
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn write(recent: &RecentWrites, key: &str, object: Value) -> KeyValue {
        let (key, value) = (Bytes::from(key.to_owned()), encoded::encode(&object, "g/v1", "K").unwrap());
        recent.insert(key.clone(), value.clone(), object, ("g/v1", "K"));
        KeyValue { key, value, create_revision: 7, mod_revision: 7, version: 1, lease: 0 }
    }

    #[test]
    fn returns_what_decoding_would() {
        let recent = RecentWrites::new(1 << 20);
        let metadata = json!({"name": "a", "resourceVersion": "3", "selfLink": "/a"});
        for object in [
            json!({"apiVersion": "g/v2", "kind": "Other", "metadata": metadata, "spec": {"a": [1, -1, 1.5, null]}}),
            json!({"metadata": null}),
            json!({}),
        ] {
            let kv = write(&recent, "a", object);
            assert_eq!(recent.take(&kv), Some(encoded::decode(&kv.value, 7).unwrap()));
            assert_eq!((recent.take(&kv), recent.entries.lock().size), (None, 0));
        }
    }

    #[test]
    fn ignores_an_entry_with_other_bytes() {
        let recent = RecentWrites::new(1 << 20);
        let newer = write(&recent, "a", json!({"spec": 2}));
        write(&recent, "a", json!({"spec": 1}));
        assert_eq!(recent.take(&newer), None);
    }

    #[test]
    fn evicts_the_oldest_entries_and_skips_large_objects() {
        let limit = 64 << 10;
        let recent = RecentWrites::new(limit);
        let written: Vec<_> = (0..500).map(|n| write(&recent, &format!("key-{n}"), json!({"spec": n}))).collect();
        let large = write(&recent, "large", json!({"spec": "x".repeat(limit / OBJECT_LIMIT_DIVISOR)}));
        assert!(recent.entries.lock().size <= limit);
        assert_eq!([&written[0], &written[499], &large].map(|kv| recent.take(kv).is_some()), [false, true, false]);
        recent.clear();
        assert_eq!(recent.take(&written[498]), None);
    }
}
