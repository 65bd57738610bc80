//! Archives: the whole state in one file, for backup and for restore into any data directory.
//!
//! The format is that of a Raft snapshot (header, blocks, end block; see `snapshot`) with its own magic, a larger
//! header and a trailing SHA-256. The header is JSON and describes the file without reading the rest. The file is
//! renamed into place only after it is synced. Values are stored as they are, so the file is as sensitive as the store.
//! The entry points are [`Store::save`](crate::Store::save), [`save_offline`] and [`restore`].

mod read;
mod restore;
mod save;

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::disk::{Disk, Files};
use crate::error::OpenError;
use crate::member_types::MemberId;
use crate::snapshot::{self, SnapshotError};
use crate::types::Revision;

#[doc(hidden)]
pub use restore::SKIPPED_REVISIONS;
pub use restore::{Restored, restore};
pub(crate) use save::save;
pub use save::save_offline;

/// The newest archive format that this version reads and writes.
pub const FORMAT: u8 = 1;
const MAGIC: [u8; 7] = *b"rksave\0";
/// The header holds the caller's metadata and a few bytes per lease.
const MAX_HEAD: u32 = 256 << 20;

/// Why an archive could not be written or read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    #[error("cannot access snapshot or datastore path {path}", path = path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is not an rk snapshot", path = path.display())]
    Foreign { path: PathBuf },
    #[error(
        "{path} has format {found}, written by version {writer}, and this version reads up to format {FORMAT}; use \
         version {writer} or newer",
        path = path.display()
    )]
    Newer { path: PathBuf, found: u8, writer: String },
    #[error("{path} is damaged at offset {offset}: {what}; use another snapshot", path = path.display())]
    Damaged { path: PathBuf, offset: u64, what: &'static str },
    #[error("there is no datastore in {dir}", dir = dir.display())]
    NoStore { dir: PathBuf },
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("internal error: the datastore snapshot task panicked or was cancelled")]
    Task(#[from] tokio::task::JoinError),
}

impl From<SnapshotError> for ArchiveError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Io { path, source } => Self::Io { path, source },
            SnapshotError::Corrupt { path, offset, what } => Self::Damaged { path, offset, what },
        }
    }
}

/// Caller-supplied metadata for a new archive.
#[derive(Clone, Debug, Default)]
pub struct Label {
    /// Seconds since 1970.
    pub created: i64,
    /// The version of the program that writes the archive.
    pub written_by: String,
    /// Arbitrary metadata, returned unchanged.
    pub about: serde_json::Value,
}

/// An archive's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    pub format: u8,
    pub written_by: String,
    /// Seconds since 1970.
    pub created: i64,
    pub cluster: crate::ClusterId,
    /// Voters when it was written.
    pub members: Vec<MemberId>,
    pub revision: Revision,
    /// See [`Store::changed`](crate::Store::changed).
    pub changed: Revision,
    /// The number of live keys, and the total size of their keys and values.
    pub keys: u64,
    pub bytes: u64,
    pub leases: u64,
    pub about: serde_json::Value,
}

/// The serialized header.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Head {
    written_by: String,
    created: i64,
    generation: u64,
    changed: Revision,
    keys: u64,
    bytes: u64,
    about: serde_json::Value,
    state: snapshot::Meta,
}

impl Head {
    fn manifest(&self) -> Manifest {
        let Self { written_by, created, generation, changed, keys, bytes, about, state } = self;
        Manifest {
            format: FORMAT,
            written_by: written_by.clone(),
            created: *created,
            cluster: crate::ClusterId { id: state.cluster_id, generation: *generation },
            members: state.membership.membership().voter_ids().collect(),
            revision: state.revision,
            changed: *changed,
            keys: *keys,
            bytes: *bytes,
            leases: state.leases.len() as u64,
            about: about.clone(),
        }
    }
}

/// Whether a process holds the data directory. Blocking.
pub fn in_use(dir: &Path) -> Result<bool, ArchiveError> {
    let lock = dir.join("LOCK");
    if !lock.exists() {
        return Ok(false);
    }
    match Files.lock(&lock) {
        Ok(held) => {
            drop(held);
            Ok(false)
        }
        Err(std::fs::TryLockError::WouldBlock) => Ok(true),
        Err(std::fs::TryLockError::Error(source)) => Err(ArchiveError::Io { path: lock, source }),
    }
}

/// Reads only the header of an archive. Blocking.
pub fn describe(path: &Path) -> Result<Manifest, ArchiveError> {
    read::Archive::open(&Files, path).map(|archive| archive.head.manifest())
}

/// Like [`describe`], for the first bytes of a remote file. `name` is used in errors.
pub fn describe_bytes(name: &Path, beginning: &[u8]) -> Result<Manifest, ArchiveError> {
    read::Archive::read(name, beginning).map(|archive| archive.head.manifest())
}

/// The number of leading bytes that [`describe_bytes`] needs, if `beginning` is the start of an archive.
pub fn head_bytes(beginning: &[u8]) -> Option<u64> {
    let (magic, rest) = beginning.split_first_chunk::<8>()?;
    let (length, _) = rest.split_first_chunk::<4>()?;
    let length = u32::from_le_bytes(*length);
    (magic.starts_with(&MAGIC) && length <= MAX_HEAD).then_some(16 + u64::from(length))
}

/// Verifies the file's checksum. Blocking.
pub fn check(path: &Path) -> Result<Manifest, ArchiveError> {
    let archive = read::Archive::open(&Files, path)?;
    let manifest = archive.head.manifest();
    archive.check()?;
    Ok(manifest)
}

/// Reads and verifies every block. Blocking.
pub fn verify(path: &Path) -> Result<Manifest, ArchiveError> {
    let archive = read::Archive::open(&Files, path)?;
    let manifest = archive.head.manifest();
    archive.verify(|_| Ok(()))?;
    Ok(manifest)
}
