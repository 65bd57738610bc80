//! Linearizable reads (Raft's ReadIndex): the leader confirms its leadership and returns its commit index.
//!
//! One round serves all readers that are waiting when it starts; later readers wait for the next round. On a follower,
//! a round is one request to the leader, which joins a round there.

use std::sync::Arc;

use openraft::error::RaftError;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::disk_space::FailedWrite;
use super::{Cluster, LeaderLocation, ReadRequest};
use crate::error::StoreError;
use crate::rpc::{Request, Response};

/// The capacity of the queue of pending reads. Callers wait when it is full.
pub(super) const QUEUE: usize = 4096;

impl Cluster {
    /// Returns a log index that covers every write acknowledged before the call.
    pub(crate) async fn read_index(&self) -> Result<u64, StoreError> {
        let (reply, responded) = oneshot::channel();
        self.reads.send(reply).await.map_err(|_| StoreError::Closed)?;
        responded.await.map_err(|_| StoreError::Closed)?
    }

    /// Waits until this member has applied everything acknowledged before the call.
    pub(crate) async fn barrier(&self) -> Result<(), StoreError> {
        let deadline = Instant::now() + self.request_timeout();
        let index = tokio::time::timeout_at(deadline, self.read_index()).await;
        let index = index.unwrap_or_else(|_| Err(self.unavailable_error()))?;
        if self.has_applied(index, deadline).await {
            return Ok(());
        }
        let excluded = *self.link.excluded.borrow();
        Err(excluded.map_or_else(|| self.unavailable_error(), StoreError::Excluded))
    }

    /// Waits until this member has applied an entry. Returns false on timeout, if the member was removed, or if its
    /// disk has no space for the leader's entries.
    pub(super) async fn has_applied(&self, index: u64, deadline: Instant) -> bool {
        let mut excluded = self.link.excluded.subscribe();
        let disk_full = async {
            // The entry may be in the log already. The next heartbeat then reports that it is committed.
            tokio::time::sleep(self.timing.heartbeat).await;
            let mut failed = self.failed_write.subscribe();
            failed.wait_for(|write| write.is_some_and(FailedWrite::blocks_replication)).await.is_ok()
        };
        tokio::select! {
            biased;
            applied = self.shared.wait_applied(index, deadline) => applied,
            _ = excluded.wait_for(Option::is_some) => false,
            true = disk_full => false,
        }
    }

    /// Runs until the store closes.
    pub(crate) async fn serve_reads(self: Arc<Self>, mut requests: mpsc::Receiver<ReadRequest>) {
        while let Some(first) = requests.recv().await {
            let mut waiting = vec![first];
            while let Ok(next) = requests.try_recv() {
                waiting.push(next);
            }
            let outcome = self.round().await;
            for reply in waiting {
                // The reader may be gone.
                drop(reply.send(outcome.clone()));
            }
        }
    }

    async fn round(&self) -> Result<u64, StoreError> {
        let begun = Instant::now();
        loop {
            if let Some(exclusion) = *self.link.excluded.borrow() {
                return Err(StoreError::Excluded(exclusion));
            }
            let index = match self.lead() {
                LeaderLocation::Local => match self.raft.get_read_log_id().await {
                    Ok((index, _)) => Some(index.map_or(0, |id| id.index)),
                    Err(RaftError::APIError(_)) => None,
                    Err(RaftError::Fatal(_)) => return Err(StoreError::Failed),
                },
                LeaderLocation::Remote { id, member, .. } => {
                    let limit = self.timing.heartbeat * 4 + self.flush_allowance() * 2;
                    match self.link.call(id, &member, &Request::ReadIndex, limit).await {
                        Ok(Response::Index(index)) => Some(index),
                        Ok(_) | Err(_) => None,
                    }
                }
                LeaderLocation::Unknown => None,
            };
            if let Some(index) = index {
                return Ok(index);
            }
            if !self.leader_may_have_changed(self.leader_wait_deadline(begun)).await {
                return Err(self.unavailable_error());
            }
        }
    }
}
