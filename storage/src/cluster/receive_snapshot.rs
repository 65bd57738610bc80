//! Receives a snapshot from the leader. Each chunk is synced to a temporary file before it is acknowledged.
//!
//! An interrupted transfer resumes, even after a restart, because the file is named after the snapshot's checksum and
//! size. The whole file is verified before the Raft core sees it; until then the state is unchanged.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use openraft::Snapshot;

use super::Cluster;
use super::disk_space::FailedWrite;
use crate::disk::{self, Disk, DiskFile, Mode};
use crate::member_types::ClusterId;
use crate::raft::{SnapshotFile, network};
use crate::rpc::{Offer, Refusal, Response};
use crate::snapshot::{self, Meta, SnapshotError};
use crate::state::Applied;

#[derive(Debug)]
pub(super) struct IncomingSnapshot {
    offer: Offer,
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    /// Bytes received and synced.
    length: u64,
}

fn begin(disk: &dyn Disk, dir: &Path, offer: Offer) -> io::Result<IncomingSnapshot> {
    disk.create_dir_all(dir)?;
    let name = format!("{:08x}-{:x}.part", offer.crc, offer.size);
    for other in disk.list(dir)? {
        if Path::new(&other).extension().is_some_and(|part| part == "part") && other != *name {
            disk.remove(&dir.join(other))?;
        }
    }
    let path = dir.join(name);
    let mut file = disk.open(&path, if disk.exists(&path) { Mode::Existing } else { Mode::Fresh })?;
    let mut length = file.len()?;
    if length > offer.size {
        file = disk.open(&path, Mode::Fresh)?;
        length = 0;
    }
    Ok(IncomingSnapshot { offer, file, path, length })
}

fn write(file: &dyn DiskFile, offset: u64, data: &[u8]) -> io::Result<()> {
    file.write_all_at(data, offset)?;
    file.sync_data()
}

/// Why a received snapshot is rejected.
#[derive(Debug, thiserror::Error)]
enum InvalidSnapshot {
    #[error("the snapshot cannot be read")]
    Io(#[from] io::Error),
    #[error("the snapshot's checksum is wrong")]
    Checksum,
    #[error("the snapshot is damaged")]
    Damaged(#[from] SnapshotError),
    #[error("the snapshot belongs to cluster {0:016x}")]
    Foreign(u64),
    #[error("the snapshot does not match the one that the leader offered")]
    Another,
}

/// Reads a received file, and checks that it is complete, is the offered snapshot and belongs to this cluster.
fn verify(disk: &dyn Disk, path: &Path, offer: &Offer, cluster: ClusterId) -> Result<(Meta, Applied), InvalidSnapshot> {
    if network::measure(&*disk.open(path, Mode::Existing)?)? != (offer.size, offer.crc) {
        return Err(InvalidSnapshot::Checksum);
    }
    let (meta, state) = snapshot::read(disk, path)?;
    if meta.cluster_id != cluster.id {
        return Err(InvalidSnapshot::Foreign(meta.cluster_id));
    }
    if meta.raft() == offer.meta { Ok((meta, state)) } else { Err(InvalidSnapshot::Another) }
}

async fn blocking<T: Send + 'static>(
    disk: &dyn Disk,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    disk::blocking(disk, work).await?
}

impl Cluster {
    pub(super) async fn offered(&self, offer: Offer) -> Response {
        let vote = self.files.vote().unwrap_or_default();
        if vote > offer.vote {
            return Response::Have { vote, offset: 0 };
        }
        self.mark_leader_alive();
        let mut receiving = self.receiving.lock().await;
        let same = |known: &&mut IncomingSnapshot| known.offer.crc == offer.crc && known.offer.size == offer.size;
        if let Some(known) = receiving.as_mut().filter(same) {
            known.offer = offer;
            return Response::Have { vote, offset: known.length };
        }
        tracing::info!(bytes = offer.size, snapshot = %offer.meta.snapshot_id, "receiving a snapshot from the Raft \
            leader");
        let (disk, dir) = (self.files.disk.clone(), self.snapshots.clone());
        match blocking(&*self.files.disk, move || begin(&*disk, &dir, offer)).await {
            Ok(begun) => {
                let offset = begun.length;
                *receiving = Some(begun);
                Response::Have { vote, offset }
            }
            Err(error) => self.refuse(FailedWrite::Snapshot, &error, "cannot create a file for the incoming snapshot"),
        }
    }

    pub(super) async fn chunk(&self, crc: u32, offset: u64, data: Bytes) -> Response {
        let mut receiving = self.receiving.lock().await;
        let Some(known) = receiving.as_mut().filter(|known| known.offer.crc == crc) else { return Response::Restart };
        self.mark_leader_alive();
        let vote = known.offer.vote;
        let end = offset.checked_add(data.len() as u64).filter(|end| *end <= known.offer.size);
        let (Some(end), true) = (end, offset == known.length) else {
            return Response::Have { vote, offset: known.length };
        };
        let file = known.file.clone();
        match blocking(&*self.files.disk, move || write(&*file, offset, &data)).await {
            Ok(()) => {
                known.length = end;
                Response::Have { vote, offset: end }
            }
            Err(error) => self.refuse(FailedWrite::Snapshot, &error, "cannot write a chunk of the incoming snapshot"),
        }
    }

    pub(super) async fn install(&self, crc: u32) -> Response {
        let mut receiving = self.receiving.lock().await;
        let Some(known) = receiving.take_if(|known| known.offer.crc == crc) else { return Response::Restart };
        let IncomingSnapshot { offer, path, .. } = known;
        let disk = &self.files.disk;
        let (cluster, reading, checked, expected) = (self.link.cluster, disk.clone(), path.clone(), offer.clone());
        let verified = disk::blocking(&**disk, move || verify(&*reading, &checked, &expected, cluster)).await;
        self.mark_leader_alive();
        let (meta, state) = match verified {
            Ok(Ok(verified)) => verified,
            Ok(Err(error)) => {
                tracing::warn!(%error, file = %path.display(), "rejected the snapshot received from the Raft leader");
                drop(disk.remove(&path));
                return Response::Restart;
            }
            Err(_) => return Response::Refused(Refusal::Stopped),
        };
        let vote = self.files.vote().unwrap_or_default();
        if vote > offer.vote {
            return Response::Installed(vote);
        }
        // Move the file into place before notifying the Raft core, which first deletes conflicting and superseded log
        // entries.
        let (dir, placing) = (self.snapshots.clone(), disk.clone());
        let place = move || {
            let placed = snapshot::move_into_place(&*placing, &path, &dir, &meta)?;
            placing.open(&placed, Mode::Existing)
        };
        let file = match blocking(&**disk, place).await {
            Ok(file) => file,
            Err(error) => {
                return self.refuse(FailedWrite::Snapshot, &error, "cannot move the received snapshot into place");
            }
        };
        self.shared.prepare(offer.meta.last_log_id, state);
        let snapshot = Snapshot { meta: offer.meta, snapshot: Box::new(SnapshotFile(file)) };
        let installed = self.raft.install_full_snapshot(offer.vote, snapshot).await;
        // The Raft core ignores a snapshot that is older than the state.
        self.shared.prepared();
        match installed {
            Ok(response) => {
                self.record_free_space(FailedWrite::blocks_replication);
                Response::Installed(response.vote)
            }
            Err(_) => Response::Refused(Refusal::Stopped),
        }
    }
}
