//! Tracks whether this member's disk is full, so that errors and health checks name the disk.
//!
//! The disk counts as full from a write that fails for lack of space until a write of that size is possible again. The
//! log is preallocated, so a member keeps working for a while on a file system that has no free space.

use std::io;
use std::sync::Arc;

use super::Cluster;
use crate::error::StoreError;

/// The write for which the disk had no space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailedWrite {
    /// An entry of this many bytes that this member tried to append as the leader.
    Proposal(u64),
    /// This many bytes of entries from the leader.
    Entries(u64),
    /// A snapshot from the leader.
    Snapshot,
}

impl FailedWrite {
    /// Whether the member cannot catch up with the leader.
    pub(super) fn blocks_replication(self) -> bool {
        matches!(self, Self::Entries(_) | Self::Snapshot)
    }
}

impl Cluster {
    pub(crate) fn is_disk_full(&self) -> bool {
        self.failed_write.borrow().is_some()
    }

    pub(super) fn disk_full_error(&self) -> StoreError {
        StoreError::DiskFull { dir: self.dir.clone() }
    }

    /// The error of a request that no leader has served. A full disk takes precedence, because it can keep this member
    /// from following a leader or from becoming one.
    pub(super) fn unavailable_error(&self) -> StoreError {
        if self.is_disk_full() { self.disk_full_error() } else { StoreError::NoLeader }
    }

    /// Records a full disk. Writes are retried, so only the first failure is logged.
    pub(super) fn record_full_disk(&self, write: FailedWrite, error: &io::Error) {
        if self.failed_write.send_replace(Some(write)).is_none() {
            tracing::error!(
                %error,
                dir = %self.dir.display(),
                "the datastore's disk is full; this member resumes when space is freed"
            );
        }
    }

    /// Ends the full disk state if `resolved` accepts the write that failed.
    pub(super) fn record_free_space(&self, resolved: impl FnOnce(FailedWrite) -> bool) {
        if self.failed_write.send_if_modified(|failed| failed.take_if(|write| resolved(*write)).is_some()) {
            tracing::info!("the datastore's disk has free space again");
        }
    }

    /// While the disk is full, retries the reservation of log space that failed. Otherwise a member that gets no more
    /// writes would never become ready again. The leader retries a snapshot by itself. Runs until the store closes.
    pub(crate) async fn watch_for_free_space(self: Arc<Self>) {
        let mut failed = self.failed_write.subscribe();
        while failed.wait_for(Option::is_some).await.is_ok() {
            tokio::time::sleep(self.timing.heartbeat).await;
            let write = *failed.borrow();
            let has_space = match write {
                Some(FailedWrite::Proposal(bytes) | FailedWrite::Entries(bytes)) => {
                    self.files.log().reserve(bytes).is_ok()
                }
                // A member that has become the leader needs no snapshot.
                Some(FailedWrite::Snapshot) => self.leading_term().is_some(),
                None => false,
            };
            if has_space {
                self.record_free_space(|latest| Some(latest) == write);
            }
        }
    }
}
