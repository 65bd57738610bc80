//! Replays past changes for watches that start at an old revision.

use bytes::Bytes;

use super::Mvcc;
use super::range::contains;
use super::txn::by_key;
use crate::error::WatchError;
use crate::types::{Event, Revision, WatchBatch};

/// A replay ends after this many bytes of values, because old values are rebuilt from deltas and so take new memory.
const MAX_BYTES: usize = 64 << 10;

/// The matching changes, and the revision at which to continue.
pub(crate) struct Replay {
    pub(crate) batches: Vec<WatchBatch>,
    pub(crate) next: Revision,
}

fn sorted(mut batches: Vec<WatchBatch>) -> Vec<WatchBatch> {
    batches.iter_mut().for_each(|batch| by_key(&mut batch.events));
    batches
}

impl Mvcc {
    /// Replays changes to `key..end` from revision `from`. Scans at most `limit` changes, in whole revisions, and
    /// fewer if they are large.
    pub(crate) fn replay(
        &self,
        key: &[u8],
        end: Option<&[u8]>,
        from: Revision,
        limit: usize,
    ) -> Result<Replay, WatchError> {
        if from <= self.compacted {
            return Err(WatchError::Compacted { revision: from, oldest: self.compacted + 1 });
        }
        let start = self.history.partition_point(|change| change.revision < from);
        let mut batches: Vec<WatchBatch> = Vec::new();
        let mut last = 0;
        let mut bytes = 0;
        for (seen, change) in self.history.range(start..).enumerate() {
            if (seen >= limit || bytes >= MAX_BYTES) && change.revision != last {
                return Ok(Replay { batches: sorted(batches), next: change.revision });
            }
            last = change.revision;
            if !contains(key, end, &change.key) {
                continue;
            }
            let Some(event) = self.event_at(&change.key, change.revision) else { continue };
            bytes += event.kv.value.len() + event.prev.as_ref().map_or(0, |prev| prev.value.len());
            match batches.last_mut().filter(|batch| batch.revision == change.revision) {
                Some(batch) => batch.events.push(event),
                None => batches.push(WatchBatch { revision: change.revision, events: vec![event] }),
            }
        }
        Ok(Replay { batches: sorted(batches), next: from.max(self.revision + 1) })
    }

    fn event_at(&self, key: &Bytes, revision: Revision) -> Option<Event> {
        let (_, versions) = self.keys.get(key)?;
        let index = versions.all().binary_search_by_key(&revision, |version| version.mod_revision).ok()?;
        let prev = index.checked_sub(1).and_then(|before| versions.kv(key, before));
        Some(versions.event(key, index, prev))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replays_large_values_in_small_steps() {
        let mut mvcc = Mvcc::default();
        for _ in 0..100 {
            mvcc.write(&Bytes::from("key"), Some(vec![7; 3000].into()), 0);
            mvcc.skip(1);
        }

        let replay = mvcc.replay(b"key", None, 1, 100).unwrap();

        assert_eq!((replay.batches.len(), replay.next), (12, 13));
    }
}
