//! The state machine behind openraft's traits: applies committed entries to the multi-version map and feeds the
//! watches, in one critical section per call.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{
    Entry, EntryPayload, LogId, OptionalSend, RaftSnapshotBuilder, SnapshotMeta, StorageIOError, StoredMembership,
};
use tokio::time::Instant;

use super::log_files::LogFiles;
use super::{SnapshotFile, StorageError, Types};
use crate::command::{Applied, Command, Reply};
use crate::disk::{self, Disk, Mode};
use crate::error::StoreError;
use crate::member_types::Member;
use crate::mvcc::Mvcc;
use crate::snapshot::{self, Meta, SnapshotError};
use crate::state::Shared;
use crate::types::Event;

#[derive(Clone, Debug)]
pub(crate) struct StateMachine {
    pub(crate) shared: Arc<Shared>,
    pub(crate) files: Arc<LogFiles>,
    pub(crate) snapshots: PathBuf,
    pub(crate) cluster_id: u64,
}

impl StateMachine {
    /// `events` is a reusable buffer for the changes of one command.
    fn run(&self, mvcc: &mut Mvcc, command: &Command, events: &mut Vec<Event>) -> Result<Reply, StoreError> {
        let reply = command.apply(mvcc, events)?;
        if !events.is_empty() {
            if command.synced() {
                self.shared.set_changed(mvcc.revision());
            }
            self.shared.hub().publish(mvcc.revision(), events);
        }
        match command {
            Command::Txn(_) | Command::Skip(_) | Command::Encrypted(_) => {}
            Command::Compact(_) => self.shared.purge.notify_one(),
            Command::LeaseGrant { id, ttl_secs } => {
                self.shared.deadlines().set(*id, Duration::from_secs(*ttl_secs), Instant::now());
                self.shared.deadlines_changed.notify_one();
            }
            Command::LeaseRevoke(id) => self.shared.deadlines().remove(*id),
        }
        Ok(reply)
    }

    /// Applies committed entries in one critical section. `beside` selects either the entries of the single-member
    /// write path, or the others, which must follow them.
    fn apply_all(&self, entries: &[Entry<Types>], beside: bool) -> Vec<Applied> {
        let mut applied = Vec::with_capacity(entries.len());
        let mut events = Vec::new();
        let mut state = self.shared.write();
        let before = state.mvcc.revision();
        for entry in entries {
            let applied_beside =
                matches!(&entry.payload, EntryPayload::Normal(proposal) if proposal.is_applied_directly());
            if applied_beside != beside {
                applied.push(Applied::default());
                continue;
            }
            state.last = Some(entry.log_id);
            let mut outcomes = Vec::new();
            match &entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(proposal) => {
                    let commands = &proposal.batch().commands;
                    outcomes.extend(commands.iter().map(|command| self.run(&mut state.mvcc, command, &mut events)));
                }
                EntryPayload::Membership(membership) => {
                    self.files.committed_membership(entry.log_id.index, membership);
                    state.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                }
            }
            applied.push(Applied { outcomes });
        }
        let (last, is_changed) = (state.last, state.mvcc.revision() != before);
        self.shared.consider_snapshot(self.files.since_snapshot.load(Ordering::Relaxed), &state.mvcc);
        drop(state);
        if let Some(last) = last {
            self.shared.set_applied(last.index);
        }
        if is_changed {
            self.shared.notify_followers();
        }
        for (entry, applied) in entries.iter().zip(&mut applied) {
            if let EntryPayload::Normal(proposal) = &entry.payload
                && !applied.outcomes.is_empty()
            {
                applied.outcomes = proposal.answer(std::mem::take(&mut applied.outcomes));
            }
        }
        applied
    }

    /// Applies a single member's entries once they have the required durability. The Raft core, which would need two
    /// more task switches, skips them.
    pub(super) fn apply_directly(&self, entries: &[Entry<Types>]) {
        self.apply_all(entries, true);
    }

    /// Writes a snapshot of what is applied. Blocking.
    fn write_snapshot(&self) -> Result<Meta, SnapshotError> {
        snapshot::write(&*self.files.disk, &self.shared, self.cluster_id, &self.snapshots)
    }

    /// The newest snapshot of applied state, if any, checked with `look`. A corrupt snapshot is rewritten.
    async fn existing(&self, look: SnapshotCheck) -> Result<Option<Snapshot<Types>>, StorageError> {
        let this = self.clone();
        let find = move || {
            let disk = &*this.files.disk;
            // A received snapshot is in the directory before it is installed.
            let (mut upto, mut has_retried) = (this.shared.applied(), false);
            loop {
                let Some(path) = snapshot::newest_upto(disk, &this.snapshots, upto)? else { return Ok(None) };
                let opened = look(disk, &path).and_then(|meta| {
                    let file = disk.open(&path, Mode::Existing);
                    Ok((meta, file.map_err(|source| SnapshotError::Io { path: path.clone(), source })?))
                });
                match opened {
                    // A newer snapshot has replaced it meanwhile.
                    Err(SnapshotError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
                    Err(error @ SnapshotError::Corrupt { .. }) if !std::mem::replace(&mut has_retried, true) => {
                        tracing::error!(%error, "the Raft snapshot is damaged; writing a new one");
                        upto = this.write_snapshot()?.last.map_or(upto, |last| last.index);
                    }
                    opened => return opened.map(Some),
                }
            }
        };
        let found = blocking(&*self.files.disk, find).await?;
        Ok(found.map(|(meta, file)| Snapshot { meta: meta.raft(), snapshot: Box::new(SnapshotFile(file)) }))
    }
}

type SnapshotCheck = fn(&dyn Disk, &Path) -> Result<Meta, SnapshotError>;

#[derive(Debug, thiserror::Error)]
#[error("the Raft snapshot that was just written is missing")]
struct SnapshotGone;

/// Snapshots are received only as a whole, by `cluster::receive`.
#[derive(Debug, thiserror::Error)]
#[error("chunked snapshot transfer by the Raft core is not supported")]
struct NotInPieces;

async fn blocking<T: Send + 'static>(
    disk: &dyn Disk,
    work: impl FnOnce() -> Result<T, SnapshotError> + Send + 'static,
) -> Result<T, StorageError> {
    match disk::blocking(disk, work).await {
        Ok(done) => Ok(done.map_err(|error| StorageIOError::write_snapshot(None, &error))?),
        Err(error) => Err(StorageIOError::write_snapshot(None, &error).into()),
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        if let Some(existing) = self.existing(snapshot::read_meta).await? {
            return Ok(existing);
        }
        let this = self.clone();
        blocking(&*self.files.disk, move || this.write_snapshot()).await?;
        let written = self.existing(snapshot::read_meta).await?;
        written.ok_or_else(|| StorageIOError::read_snapshot(None, &SnapshotGone).into())
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId<u64>>, StoredMembership<u64, Member>), StorageError> {
        let state = self.shared.read();
        Ok((state.last, state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Applied>, StorageError>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let applied = self.apply_all(&entries, false);
        if let Some(last) = entries.last() {
            self.files.applied(last.log_id.index);
        }
        Ok(applied)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        Err(StorageIOError::write_snapshot(None, &NotInPieces).into())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, Member>,
        snapshot: Box<SnapshotFile>,
    ) -> Result<(), StorageError> {
        drop(snapshot);
        let index = meta.last_log_id.map_or(0, |last| last.index);
        let installed = match self.shared.prepared().filter(|(last, _)| *last == meta.last_log_id) {
            Some((_, prepared)) => prepared,
            // The transfer was abandoned and another snapshot has been prepared since, so read this one from its file.
            None => {
                let (disk, path) = (self.files.disk.clone(), self.snapshots.join(snapshot::file_name(index)));
                blocking(&*self.files.disk, move || snapshot::read(&*disk, &path)).await?.1
            }
        };
        let mut state = self.shared.write();
        let from = state.mvcc.revision() + 1;
        *state = installed;
        self.shared.snapshot_held.store(state.mvcc.bytes(), Ordering::Relaxed);
        self.shared.hub().reset(from);
        self.files.committed_membership(index, state.membership.membership());
        drop(state);
        self.files.applied(index);
        self.shared.set_changed(from - 1);
        self.shared.start_leases();
        self.shared.set_applied(index);
        self.shared.notify_followers();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        // Verify it before it is sent to a peer. A store that is still opening has just read it.
        self.existing(if self.shared.serves() { snapshot::verify } else { snapshot::read_meta }).await
    }
}
