//! Background tasks: flushing, prefilling, purging, lease expiry and snapshots. Each task waits for a notification
//! instead of a timer, so an idle store does not wake up.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::command::Command;
use crate::disk;
use crate::log::Prefill;
use crate::raft::log_files::LogFiles;
use crate::snapshot;
use crate::state::Shared;
use crate::store::Requests;

/// The number of changes purged per acquisition of the state's write lock.
const PURGE_STEP: usize = 512;

/// The timeout for the Raft core to register a snapshot.
const PURGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Flushes coalesced writes that no synced write has flushed in time.
pub(crate) async fn flush_coalesced(files: Arc<LogFiles>, after: Duration) {
    loop {
        files.unsynced.notified().await;
        tokio::time::sleep(after).await;
        if let Err(error) = files.flush().await {
            tracing::error!(%error, "cannot flush the Raft log to disk");
        }
    }
}

/// Prefills a file before the log needs it. Only a growing log needs this, because otherwise old segments are recycled.
pub(crate) async fn fill_files(files: Arc<LogFiles>) {
    let mut last = None;
    loop {
        files.runs_low.notified().await;
        let newest = files.log().runs_low();
        // If this fails or is too late, the log creates a file itself.
        if newest.is_some() && newest != last {
            last = newest;
            if let Err(error) = fill_file(&files).await {
                tracing::debug!(%error, "cannot prefill the next log segment");
            }
        }
    }
}

async fn fill_file(files: &Arc<LogFiles>) -> io::Result<()> {
    let mut filling = None;
    loop {
        let (began, these) = (Instant::now(), files.clone());
        let step = move || {
            these.while_held(|| {
                let to_fill = these.log().to_fill();
                let mut filling = filling.map_or_else(|| Prefill::new(&*these.disk, to_fill), Ok)?;
                Ok((filling.step()?, filling))
            })
        };
        let Some((more, filled)) = disk::blocking(&*files.disk, step).await?? else { return Ok(()) };
        if !more {
            files.log().reuse(vec![filled.path]);
            return Ok(());
        }
        filling = Some(filled);
        // Use at most half of the disk's time.
        tokio::time::sleep(began.elapsed()).await;
    }
}

/// Frees compacted versions in small steps.
pub(crate) async fn purge(shared: Arc<Shared>) {
    loop {
        shared.purge.notified().await;
        purge_all(&shared).await;
    }
}

/// Frees what was compacted, in steps.
pub(crate) async fn purge_all(shared: &Shared) {
    while shared.write().mvcc.purge_some(PURGE_STEP) {
        tokio::task::yield_now().await;
    }
}

/// Revokes expired leases.
pub(crate) async fn expire_leases(shared: Arc<Shared>, requests: Requests) {
    loop {
        // Only the leader expires leases; a new leader restarts their TTLs.
        if !shared.leading() {
            shared.deadlines_changed.notified().await;
            continue;
        }
        let earliest = shared.deadlines().earliest();
        let Some(earliest) = earliest else {
            shared.deadlines_changed.notified().await;
            continue;
        };
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(earliest) => {}
            () = shared.deadlines_changed.notified() => continue,
        }
        let over = shared.deadlines().end(Instant::now());
        for id in over {
            match requests.submit_here(Command::LeaseRevoke(id)).await {
                Ok(_) | Err(crate::error::StoreError::LeaseNotFound(_)) => shared.deadlines().remove(id),
                Err(crate::error::StoreError::Closed) => return,
                Err(error) => {
                    // Without quorum, this would be logged twice a second.
                    if !matches!(error, crate::error::StoreError::NoLeader) {
                        tracing::warn!(lease = id, %error, "cannot revoke an expired datastore lease; retrying");
                    }
                    shared.deadlines().end_later(id, Duration::from_secs(1), Instant::now());
                }
            }
        }
    }
}

/// Writes snapshots and purges the log that they cover.
pub(crate) struct Snapshots {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) dir: PathBuf,
    pub(crate) cluster_id: u64,
    /// Bytes of log retained for members that lag behind.
    pub(crate) keep_bytes: u64,
}

impl Snapshots {
    /// Runs until the Raft core stops.
    pub(crate) async fn run(self) {
        let (files, raft) = (&self.cluster.files, &self.cluster.raft);
        loop {
            self.cluster.shared.snapshot_due.notified().await;
            let covered = files.since_snapshot.load(Ordering::Relaxed);
            // Do this on failure too, so that the retry happens after the log has grown again, not after every write.
            files.since_snapshot.fetch_sub(covered, Ordering::Relaxed);
            let Some(index) = self.write().await else { continue };
            if let Err(error) = raft.trigger().snapshot().await {
                tracing::debug!(%error, "the raft core has stopped");
                return;
            }
            let known = raft.wait(Some(PURGE_TIMEOUT));
            let known = known.metrics(|now| now.snapshot.is_some_and(|last| last.index >= index), "snapshot").await;
            let oldest = if self.cluster.has_peers() { files.log().last_bytes(self.keep_bytes) } else { u64::MAX };
            let purged = match index.min(oldest.saturating_sub(1)) {
                0 => Ok(()),
                upto => raft.trigger().purge_log(upto).await,
            };
            if known.is_err() || purged.is_err() {
                tracing::debug!("not purging the log before the snapshot yet");
            }
        }
    }

    /// The log index of the snapshot, if one was written.
    async fn write(&self) -> Option<u64> {
        let files = &self.cluster.files;
        let (disk, shared) = (files.disk.clone(), self.cluster.shared.clone());
        let (cluster_id, dir) = (self.cluster_id, self.dir.clone());
        match disk::blocking(&*files.disk, move || snapshot::write(&*disk, &shared, cluster_id, &dir)).await {
            Ok(Ok(meta)) => return meta.last.map(|last| last.index),
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot write a Raft snapshot; the log keeps growing until a snapshot succeeds")
            }
            Err(error) => tracing::error!(%error, "internal error: the Raft snapshot task panicked or was cancelled"),
        }
        None
    }
}
