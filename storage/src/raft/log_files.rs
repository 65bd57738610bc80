//! The log and the hard state, shared by the Raft core, the writer and the flush task.
//!
//! Unapplied entries are also kept in memory, so applying them needs no disk read or copy. With a single voter every
//! entry in the log is committed, so a restart applies all of them at once.
#![expect(clippy::result_large_err, reason = "openraft fixes the error type")]

mod flushing;

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use openraft::{Entry, EntryPayload, LogId, StorageIOError, Vote};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use self::flushing::FlushStats;
use super::single_node_flush::SingleNodeFlush;
use super::{StorageError, Types, decode, encode_into, is_synced, size};
use crate::data_dir::DataDir;
use crate::disk::Disk;
use crate::hard_state::HardStateFile;
use crate::log::record::Head;
use crate::log::{self, Append, Flush, Log, LogError, SyncState};
use crate::member_types::{self, Membership};
use crate::proposal::Proposal;

/// Larger encoding buffers are freed, to keep an idle store small.
const RETAINED_BUFFER_BYTES: usize = 256 << 10;

/// The log's files, shared by the Raft core, the writer and the flusher.
#[derive(Debug)]
pub(crate) struct LogFiles {
    pub(crate) disk: Arc<dyn Disk>,
    log: Mutex<Log>,
    hard_state: Mutex<HardStateFile>,
    recent: Mutex<VecDeque<Entry<Types>>>,
    /// The encoding buffer, reused between entries.
    buffer: Mutex<Vec<u8>>,
    /// Notified when coalesced writes need a flush.
    pub(crate) unsynced: Notify,
    /// Notified when the log needs a file for its next segment.
    pub(crate) runs_low: Notify,
    /// Bytes of entries that no snapshot covers.
    pub(crate) since_snapshot: AtomicU64,
    /// The directory lock, held as long as anything may write.
    dir: Mutex<Option<DataDir>>,
    me: u64,
    /// The newest membership in the log has this member as its only voter. The whole log is then committed, and
    /// coalesced writes need no flush because no other member relies on them.
    sole_voter: AtomicBool,
    /// That membership has other voters or learners.
    peers: AtomicBool,
    /// Index of the newest membership in the log.
    membership: AtomicU64,
    recovering: AtomicBool,
    syncs: Arc<SyncState>,
    flushes: Mutex<FlushStats>,
    pub(super) single_node: SingleNodeFlush,
}

impl LogFiles {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        dir: DataDir,
        log: Log,
        hard_state: HardStateFile,
        me: u64,
        sole_voter: bool,
    ) -> Self {
        let since_snapshot = AtomicU64::new(log.bytes());
        let recovering = hard_state.state.recovering;
        let syncs = log.syncs.clone();
        Self {
            disk,
            log: Mutex::new(log),
            hard_state: Mutex::new(hard_state),
            recent: Mutex::default(),
            buffer: Mutex::default(),
            unsynced: Notify::new(),
            runs_low: Notify::new(),
            since_snapshot,
            dir: Mutex::new(Some(dir)),
            me,
            sole_voter: AtomicBool::new(sole_voter),
            peers: AtomicBool::new(!sole_voter),
            membership: AtomicU64::new(0),
            recovering: AtomicBool::new(recovering),
            syncs,
            flushes: Mutex::default(),
            single_node: SingleNodeFlush::default(),
        }
    }

    pub(crate) fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }

    pub(crate) fn hard_state(&self) -> MutexGuard<'_, HardStateFile> {
        self.hard_state.lock()
    }

    pub(crate) fn vote(&self) -> Option<Vote<u64>> {
        self.hard_state().state.vote
    }

    pub(crate) fn last_log_id(&self) -> Option<LogId<u64>> {
        let last = super::last_log_id(&self.log());
        last.or_else(|| self.hard_state().state.purged)
    }

    /// Reads an entry's log ID from disk. Used only for the rare entries that are received twice.
    pub(crate) fn log_id(&self, index: u64) -> Option<LogId<u64>> {
        let run = self.log().read(index..index + 1, 1).ok()?;
        let head = Head::decode(run.bodies().next()?).ok()?;
        Some(LogId::new(openraft::CommittedLeaderId::new(head.term, head.leader), head.index))
    }

    /// The member lost part of its log to corruption, and must not vote until it has caught up.
    pub(crate) fn recovering(&self) -> bool {
        self.recovering.load(Ordering::Relaxed)
    }

    /// Whether this member is the only voter in the newest logged membership, and its log is known to be complete.
    pub(crate) fn alone(&self) -> bool {
        self.sole_voter.load(Ordering::Relaxed) && !self.recovering()
    }

    /// Whether these entries can use the single-member write path: they are open batches, and this member is the leader
    /// and the only member.
    pub(super) fn is_single_node_write(&self, entries: &[Entry<Types>]) -> bool {
        let ours = |entry: &Entry<Types>| {
            let open = matches!(&entry.payload, EntryPayload::Normal(proposal) if proposal.lane().is_some());
            open && entry.log_id.leader_id.node_id == self.me
        };
        self.alone() && !self.peers.load(Ordering::Relaxed) && entries.iter().all(ours)
    }

    /// Waits until all entries in the single-member write path are applied.
    pub(crate) async fn wait_single_node_flush(&self) {
        self.single_node.done().await;
    }

    /// Closes open batches with the waiting requests that fit in the log.
    pub(super) fn seal(&self, entries: &[Entry<Types>]) {
        for proposal in proposals(entries) {
            proposal.seal(|size| self.log().reserve(Log::with_overhead(size)).is_ok());
        }
    }

    /// Handles a committed membership, which may make this member the only voter again.
    pub(crate) fn committed_membership(&self, index: u64, membership: &Membership) {
        if index >= self.membership.load(Ordering::Relaxed) && !self.recovering() {
            let alone = member_types::alone(membership, self.me);
            self.note_peers(!alone);
            self.sole_voter.store(alone, Ordering::Relaxed);
        }
    }

    /// Persists whether there are other voters, before the member acts on it.
    fn note_peers(&self, peers: bool) {
        let mut hard_state = self.hard_state();
        if hard_state.state.peers != peers
            && let Err(error) = hard_state.update(|state| state.peers = peers)
        {
            tracing::warn!(%error, "cannot record in the Raft hard state whether there are other members");
        }
    }

    /// Ends recovery from corruption, so that the member may vote again.
    pub(crate) fn recovered(&self) -> io::Result<()> {
        self.hard_state().update(|state| state.recovering = false)?;
        self.recovering.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Index of the newest membership in the log.
    pub(crate) fn membership(&self) -> u64 {
        self.membership.load(Ordering::Relaxed)
    }

    /// Records a membership that was appended to the log and is now in effect.
    pub(crate) fn new_membership(&self, index: u64, membership: &Membership) {
        self.membership.store(index, Ordering::Relaxed);
        self.peers.store(membership.nodes().any(|(id, _)| *id != self.me), Ordering::Relaxed);
        if !member_types::alone(membership, self.me) {
            self.sole_voter.store(false, Ordering::Relaxed);
        }
    }

    /// The entries up to `index` are applied and need not stay in memory.
    pub(crate) fn applied(&self, index: u64) {
        let mut recent = self.recent.lock();
        while recent.front().is_some_and(|entry| entry.log_id.index <= index) {
            recent.pop_front();
        }
        if recent.is_empty() && recent.capacity() > 256 {
            recent.shrink_to_fit();
        }
    }

    /// Recycles or removes purged segment files. Leftovers are cleaned up at the next start.
    pub(super) fn retire(&self, stale: &[PathBuf]) {
        let places = self.log().recycle_capacity();
        match self.while_held(|| log::retire(&*self.disk, stale, places)) {
            Ok(old) => self.log().reuse(old.unwrap_or_default()),
            Err(error) => tracing::warn!(%error, "cannot remove Raft log segments that a snapshot has replaced"),
        }
    }

    /// Runs `change` only while the directory is still locked; after release, another process may own it.
    pub(crate) fn while_held<T>(&self, change: impl FnOnce() -> io::Result<T>) -> io::Result<Option<T>> {
        let dir = self.dir.lock();
        dir.is_some().then(change).transpose()
    }

    /// Records a clean shutdown and unlocks the directory.
    pub(crate) fn release(&self) -> io::Result<()> {
        let dir = self.dir.lock().take();
        self.usable()?;
        let flush: Option<Flush> = self.log().flush();
        if let Some(flush) = flush {
            flush.sync()?;
            self.log().synced(&flush);
        }
        self.hard_state().update(|state| state.open_in_boot.clear())?;
        drop(dir);
        Ok(())
    }

    /// Records the current boot ID, once a previous power failure has been handled.
    pub(crate) fn record_boot(&self) -> io::Result<()> {
        let boot = self.disk.boot_id();
        self.hard_state().update(|state| state.open_in_boot = boot)
    }

    /// Reads at least one entry from the start of the range, up to about `bytes`, all from memory or all from disk.
    pub(super) fn read_batch(
        &self,
        Range { start, end }: Range<u64>,
        bytes: usize,
    ) -> Result<Vec<Entry<Types>>, StorageError> {
        let recent = self.recent.lock();
        let kept = recent.front().map_or(u64::MAX, |first| first.log_id.index);
        let slot = start.checked_sub(kept).and_then(|slot| usize::try_from(slot).ok());
        if let Some(slot) = slot.filter(|slot| *slot < recent.len()) {
            let mut taken = 0;
            let wanted = recent.iter().skip(slot).take_while(|entry| {
                let more = taken < bytes && entry.log_id.index < end;
                taken += size(entry);
                more
            });
            return Ok(wanted.cloned().collect());
        }
        drop(recent);
        let end = if start < kept { end.min(kept) } else { end };
        let run = self.log().read(start..end, bytes as u64);
        let run = run.map_err(|error| StorageIOError::read_log_at_index(start, &error))?;
        let entries: Result<_, _> = run.bodies().map(decode).collect();
        Ok(entries.map_err(|error| StorageIOError::read_log_at_index(start, &error))?)
    }

    pub(super) fn append(&self, entries: &[Entry<Types>]) -> Result<bool, StorageError> {
        let mut appends = Vec::with_capacity(entries.len());
        let mut synced = false;
        for entry in entries {
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.new_membership(entry.log_id.index, membership);
            }
            // Entries that other members receive or rely on must be durable.
            synced |= is_synced(entry) || !self.alone() || self.peers.load(Ordering::Relaxed);
            let leader = entry.log_id.leader_id;
            let buffer = std::mem::take(&mut *self.buffer.lock());
            let write = |out: &mut Vec<u8>| encode_into(entry, out);
            let append = Append::new(entry.log_id.index, (leader.term, leader.node_id), buffer, write);
            appends.push(append.map_err(|error| StorageIOError::write_log_entry(entry.log_id, &error))?);
        }
        let bytes: u64 = appends.iter().map(|append| append.body_len() as u64).sum();
        let mut log = self.log();
        log.append(&mut appends, synced).map_err(|error| StorageIOError::write_logs(&error))?;
        if log.runs_low().is_some() {
            self.runs_low.notify_one();
        }
        drop(log);
        self.since_snapshot.fetch_add(bytes, Ordering::Relaxed);
        if let Some(last) = appends.pop() {
            let mut buffer = last.into_buffer();
            buffer.clear();
            buffer.shrink_to(RETAINED_BUFFER_BYTES);
            *self.buffer.lock() = buffer;
        }
        self.recent.lock().extend(entries.iter().cloned());
        Ok(synced)
    }

    /// Forgets the entries from `index` on.
    pub(super) fn truncate(&self, index: u64) -> Result<(), LogError> {
        self.recent.lock().retain(|entry| entry.log_id.index < index);
        self.log().truncate(index)
    }
}

pub(super) fn proposals(entries: &[Entry<Types>]) -> impl Iterator<Item = &Proposal> {
    entries.iter().filter_map(|entry| match &entry.payload {
        EntryPayload::Normal(proposal) => Some(proposal),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    })
}
