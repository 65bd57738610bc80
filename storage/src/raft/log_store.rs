//! Implements openraft's log storage traits.

use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{Entry, LogId, LogState, OptionalSend, RaftLogReader, StorageIOError, Vote};

use super::log_files::{LogFiles, proposals};
use super::state_machine::StateMachine;
use super::{StorageError, Types, single_node_flush};
use crate::disk;
use crate::error::StoreError;
use crate::log::LogError;

/// The maximum size of the entries in one request to a peer, unless a single entry is larger.
const MAX_APPEND_BYTES: usize = 2 << 20;
/// The maximum number of log bytes read per batch when applying entries.
const READ_BATCH_BYTES: usize = 256 << 10;

/// The log storage that openraft uses. Clones share the log.
#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    pub(crate) files: Arc<LogFiles>,
    /// The state machine, to which a sole voter applies its entries directly.
    pub(crate) machine: StateMachine,
}

impl LogStore {
    /// Appends entries and waits for the durability that they require.
    async fn write(&self, entries: &[Entry<Types>]) -> Result<(), StorageError> {
        // After a failed flush an earlier entry may be unapplied, so no later entry may be applied.
        self.files.usable().map_err(|error| single_node_flush::failed(&error))?;
        self.files.seal(entries);
        if self.files.append(entries)? {
            self.files.flush().await.map_err(|error| StorageIOError::write_logs(&error))?;
        } else {
            self.files.unsynced.notify_one();
        }
        Ok(())
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<Types>>, StorageError> {
        let (first, next) = {
            let log = self.files.log();
            (log.first(), log.next())
        };
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let (mut start, end) = (start.max(first), end.min(next));
        let mut entries = Vec::new();
        while start < end {
            let some = self.files.read_batch(start..end, READ_BATCH_BYTES)?;
            start += some.len() as u64;
            entries.extend(some);
        }
        Ok(entries)
    }

    /// Reads as many entries as fit in one peer request, but at least one.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry<Types>>, StorageError> {
        let (start, end) = {
            let log = self.files.log();
            (start.max(log.first()), end.min(log.next()))
        };
        if start < end { self.files.read_batch(start..end, MAX_APPEND_BYTES) } else { Ok(Vec::new()) }
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        let last_purged_log_id = self.files.hard_state().state.purged;
        Ok(LogState { last_purged_log_id, last_log_id: self.files.last_log_id() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), StorageError> {
        Ok(self.files.save_vote(*vote).await.map_err(|error| StorageIOError::write_vote(&error))?)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, StorageError> {
        Ok(self.files.hard_state().state.vote)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<u64>>, StorageError> {
        if self.files.alone() {
            return Ok(self.files.last_log_id());
        }
        // A membership is proposed only after the previous one is committed. The leader reports any later commit index.
        let before_last = self.files.log().memberships().nth(1);
        Ok(before_last.and_then(|index| self.files.log_id(index)))
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let beside = &self.files.single_node;
        let written = if self.files.is_single_node_write(&entries) && beside.follows(self.machine.shared.applied()) {
            self.write_alone(&entries).await
        } else {
            beside.done().await;
            entries.last().into_iter().for_each(|last| beside.leave(last.log_id.index));
            self.write(&entries).await
        };
        if written.is_err() {
            proposals(&entries).for_each(|proposal| proposal.fail(&StoreError::Failed));
        }
        written?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId<u64>) -> Result<(), StorageError> {
        Ok(self.files.truncate(log_id.index).map_err(|error| StorageIOError::write_logs(&error))?)
    }

    async fn purge(&mut self, log_id: LogId<u64>) -> Result<(), StorageError> {
        let files = self.files.clone();
        let purge = move || -> Result<(), LogError> {
            let mut hard_state = files.hard_state();
            let path = hard_state.path().to_owned();
            hard_state.update(|state| state.purged = Some(log_id)).map_err(|source| LogError::Io { path, source })?;
            drop(hard_state);
            let stale = files.log().purge(log_id.index);
            // Deleting files can be slow, and the Raft core is waiting.
            disk::spawn_blocking(&*files.disk.clone(), move || files.retire(&stale));
            Ok(())
        };
        match disk::blocking(&*self.files.disk, purge).await {
            Ok(purged) => Ok(purged.map_err(|error| StorageIOError::write_logs(&error))?),
            Err(error) => Err(StorageIOError::write_logs(&error).into()),
        }
    }
}
