//! The state shared by all parts of an open store: applied state, watch hub, lease deadlines and counters.
//!
//! Lock order: state, hub, deadlines. No lock is held across an await.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{OnceLock, Weak};
use std::time::Duration;

use openraft::{LogId, StoredMembership};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::error::RangeError;
use crate::lease_deadlines::Deadlines;
use crate::member_types::Member;
use crate::mvcc::{Hashing, Mvcc, RangeScan};
use crate::types::{RangeRequest, RangeResponse, Revision, StateHash};
use crate::watch::Hub;

/// The state machine and its position in the log.
#[derive(Debug, Default)]
pub(crate) struct Applied {
    pub(crate) mvcc: Mvcc,
    pub(crate) last: Option<LogId<u64>>,
    pub(crate) membership: StoredMembership<u64, Member>,
}

/// A callback that runs on the applying thread before writers get their replies. A writer's next read therefore sees
/// its change, and no other thread has to be woken.
pub trait Follower: Send + Sync {
    /// Called when the follower's watches may have new events or have ended. Writes are blocked meanwhile, so slow work
    /// must run elsewhere.
    fn follow(&self);
}

#[derive(Debug, Default)]
pub(crate) struct Shared {
    state: RwLock<Applied>,
    hub: Mutex<Hub>,
    followers: Mutex<Vec<Weak<dyn Follower>>>,
    deadlines: Mutex<Deadlines>,
    /// Notified when the earliest lease deadline may have changed.
    pub(crate) deadlines_changed: Notify,
    /// Notified when there may be versions to free.
    pub(crate) purge: Notify,
    pub(crate) snapshot_bytes: AtomicU64,
    /// Bytes of all versions in the last snapshot, before they are compressed.
    pub(crate) snapshot_held: AtomicU64,
    /// Notified when the log has grown enough for a snapshot.
    pub(crate) snapshot_due: Notify,
    /// The log size that triggers a snapshot. Unset until the store serves.
    snapshot_after: OnceLock<u64>,
    /// The revision of the last synced change.
    changed: AtomicU64,
    /// Index of the last applied log entry.
    applied: AtomicU64,
    /// Unlike a watch channel, this wakes in FIFO order, which keeps simulations deterministic.
    applied_more: Notify,
    /// This member is the leader. Only the leader expires leases.
    leading: AtomicBool,
    /// The state of a snapshot that is about to be installed, already read and verified.
    prepared: Mutex<Option<(Option<LogId<u64>>, Applied)>>,
}

/// Keeps versions in memory while they are read in steps. Create it after [`Mvcc::pin`].
pub(crate) struct Pinned<'a>(pub(crate) &'a Shared);

impl Drop for Pinned<'_> {
    fn drop(&mut self) {
        self.0.write().mvcc.unpin();
        self.0.purge.notify_one();
    }
}

/// The number of bytes hashed per acquisition of the state lock.
const HASH_STEP: usize = 1 << 20;

/// The checksum at a revision. Blocking.
pub(crate) fn hash(shared: &Shared, revision: Option<Revision>) -> Result<StateHash, RangeError> {
    let (mut hashing, _pinned) = {
        let mut state = shared.write();
        let hashing = Hashing::begin(&state.mvcc, revision)?;
        state.mvcc.pin();
        (hashing, Pinned(shared))
    };
    loop {
        let hashed = hashing.step(&shared.read().mvcc, HASH_STEP);
        if let Some(hashed) = hashed {
            return Ok(hashed);
        }
    }
}

/// The number of keys that a range scans per acquisition of the state lock. This takes well under a millisecond.
const RANGE_STEP: usize = 1024;
/// How often a range at the newest revision restarts after a concurrent compaction, before it blocks writers instead.
const RANGE_ATTEMPTS: usize = 3;

/// Reads a range of any size at one revision, without blocking writers.
pub(crate) fn range(shared: &Shared, request: &RangeRequest) -> Result<RangeResponse, RangeError> {
    if request.end.is_none() {
        return shared.read().mvcc.range(request);
    }
    for _ in 0..RANGE_ATTEMPTS {
        let mut reading = RangeScan::new(request.clone());
        loop {
            let step = reading.step(&shared.read().mvcc, RANGE_STEP);
            match step {
                Ok(Some(response)) => return Ok(response),
                Ok(None) => {}
                Err(RangeError::Compacted { .. }) if request.revision.is_none() => break,
                Err(error) => return Err(error),
            }
        }
    }
    shared.read().mvcc.range(request)
}

impl Shared {
    pub(crate) fn new(state: Applied) -> Self {
        let applied = AtomicU64::new(state.last.map_or(0, |last| last.index));
        // A snapshot does not record which changes were coalesced.
        let changed = AtomicU64::new(state.mvcc.revision());
        let snapshot_held = AtomicU64::new(state.mvcc.bytes());
        Self { state: RwLock::new(state), applied, changed, snapshot_held, ..Self::default() }
    }

    /// Ends recovery. From now on a snapshot is due when the log exceeds both `snapshot_after` and the live data.
    pub(crate) fn serve(&self, snapshot_after: u64) {
        self.snapshot_after.get_or_init(|| snapshot_after);
    }

    pub(crate) fn serves(&self) -> bool {
        self.snapshot_after.get().is_some()
    }

    /// Requests a snapshot if `bytes` of log are not covered by one. The log is cheaper than a snapshot as long as it
    /// is smaller than the live data, or than the last snapshot including superseded versions.
    pub(crate) fn consider_snapshot(&self, bytes: u64, mvcc: &Mvcc) {
        let held = self.snapshot_held.load(Ordering::Relaxed).max(mvcc.live().1);
        if self.snapshot_after.get().is_some_and(|least| bytes > *least.max(&held)) {
            self.snapshot_due.notify_one();
        }
    }

    /// Index of the last applied log entry.
    pub(crate) fn applied(&self) -> u64 {
        self.applied.load(Ordering::SeqCst)
    }

    /// An upper bound on the revision of the newest non-coalesced change.
    pub(crate) fn changed(&self) -> Revision {
        self.changed.load(Ordering::Relaxed)
    }

    pub(crate) fn set_changed(&self, revision: Revision) {
        self.changed.store(revision, Ordering::Relaxed);
    }

    /// Call this without the state's lock. Another thread may already have reported a higher index.
    pub(crate) fn set_applied(&self, index: u64) {
        self.applied.fetch_max(index, Ordering::SeqCst);
        self.applied_more.notify_waiters();
    }

    /// Waits until an entry is applied; false when that did not happen in time.
    pub(crate) async fn wait_applied(&self, index: u64, deadline: Instant) -> bool {
        if self.applied() >= index {
            return true;
        }
        loop {
            let more = self.applied_more.notified();
            // No notification can be missed after this point.
            if self.applied() >= index {
                return true;
            }
            if tokio::time::timeout_at(deadline, more).await.is_err() {
                return self.applied() >= index;
            }
        }
    }

    pub(crate) fn leading(&self) -> bool {
        self.leading.load(Ordering::Relaxed)
    }

    /// Sets whether this member is the leader. A new leader restarts the TTL of every lease.
    pub(crate) fn lead(&self, leading: bool) {
        if self.leading.swap(leading, Ordering::Relaxed) != leading && leading {
            self.start_leases();
        }
        self.deadlines_changed.notify_one();
    }

    pub(crate) fn prepare(&self, last: Option<LogId<u64>>, state: Applied) {
        *self.prepared.lock() = Some((last, state));
    }

    pub(crate) fn prepared(&self) -> Option<(Option<LogId<u64>>, Applied)> {
        self.prepared.lock().take()
    }

    /// Resets every lease to its full TTL.
    pub(crate) fn start_leases(&self) {
        let state = self.read();
        let mut deadlines = Deadlines::default();
        for (id, lease) in state.mvcc.leases() {
            deadlines.set(id, Duration::from_secs(lease.ttl_secs), Instant::now());
        }
        *self.deadlines() = deadlines;
        self.deadlines_changed.notify_one();
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Applied> {
        self.state.read()
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Applied> {
        self.state.write()
    }

    pub(crate) fn hub(&self) -> MutexGuard<'_, Hub> {
        self.hub.lock()
    }

    pub(crate) fn add_follower(&self, follower: Weak<dyn Follower>) {
        self.followers.lock().push(follower);
    }

    /// Notifies the followers after changes were applied. Call this without any lock. A follower's panic is caught.
    pub(crate) fn notify_followers(&self) {
        let followers: Vec<_> = {
            let mut followers = self.followers.lock();
            followers.retain(|follower| follower.strong_count() > 0);
            followers.iter().filter_map(Weak::upgrade).collect()
        };
        for follower in followers {
            if catch_unwind(AssertUnwindSafe(|| follower.follow())).is_err() {
                tracing::error!("internal error: a datastore change callback panicked");
            }
        }
    }

    /// Ends all current and future watches.
    pub(crate) fn close_watches(&self) {
        self.hub().close();
        self.notify_followers();
    }

    pub(crate) fn deadlines(&self) -> MutexGuard<'_, Deadlines> {
        self.deadlines.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Op, Txn};

    #[test]
    fn applied_index_never_decreases() {
        let shared = Shared::new(Applied::default());
        [11, 10].into_iter().for_each(|index| shared.set_applied(index));
        assert_eq!(shared.applied(), 11);
    }

    #[tokio::test]
    async fn a_snapshot_is_due_when_the_log_is_larger_than_the_last_one() {
        let due = async |shared: &Shared, bytes| {
            shared.consider_snapshot(bytes, &shared.read().mvcc);
            tokio::time::timeout(Duration::ZERO, shared.snapshot_due.notified()).await.is_ok()
        };
        let mut state = Applied::default();
        let put = Txn { success: vec![Op::put("key", vec![7; 97])], ..Txn::default() };
        for _ in 0..10 {
            state.mvcc.txn(&put, &mut Vec::new()).unwrap();
        }
        let shared = Shared::new(state);
        assert!(!due(&shared, 5000).await, "recovery is not over");
        shared.serve(50);
        assert!(!due(&shared, 1000).await);
        assert!(due(&shared, 1001).await);
        // The next one holds two versions: the newest, and the one that can be read at the compacted revision.
        shared.write().mvcc.compact(9).unwrap();
        while shared.write().mvcc.purge_some(3) {}
        let dir = tempfile::tempdir().unwrap();
        crate::snapshot::write(&crate::disk::Files, &shared, 1, dir.path()).unwrap();
        assert!(!due(&shared, 200).await);
        assert!(due(&shared, 201).await);
    }
}
