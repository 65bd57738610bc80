//! Log flushes. After one flush has failed, all later ones fail.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::disk::DiskFile;

/// Serializes the log's `fdatasync` calls and makes a failure permanent.
///
/// The kernel reports a write-back error only once, to one caller. Other callers would see success, although the kernel
/// may have dropped the data.
#[derive(Debug, Default)]
pub(crate) struct SyncState {
    turn: Mutex<()>,
    failed: AtomicBool,
    on_failure: Notify,
}

impl SyncState {
    pub(super) fn sync(&self, file: &dyn DiskFile) -> io::Result<()> {
        let _turn = self.turn.lock();
        self.usable()?;
        file.sync_data().inspect_err(|_| self.fail())
    }

    /// Returns an error if any flush has failed.
    pub(crate) fn usable(&self) -> io::Result<()> {
        if self.failed.load(Ordering::SeqCst) { Err(io::Error::other(EarlierFailure)) } else { Ok(()) }
    }

    /// Marks the log as failed: written data may never become durable.
    pub(crate) fn fail(&self) {
        self.failed.store(true, Ordering::SeqCst);
        self.on_failure.notify_waiters();
    }

    /// Waits until a flush fails.
    pub(crate) async fn failed(&self) {
        loop {
            let news = self.on_failure.notified();
            if self.usable().is_err() {
                return;
            }
            news.await;
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("an earlier flush of the Raft log failed")]
struct EarlierFailure;

/// A pending flush. Call [`Flush::sync`], then [`Log::synced`](super::Log::synced).
#[derive(Debug, Clone)]
pub(crate) struct Flush {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) syncs: Arc<SyncState>,
    pub(super) segment: u64,
    pub(super) from: u64,
    pub(super) upto: u64,
}

impl Flush {
    /// Blocking.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.syncs.sync(&*self.file)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.upto - self.from
    }
}
