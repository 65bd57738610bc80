//! Snapshots in etcd's format, as used by `etcdctl snapshot save`, `snapshot status` and `snapshot restore`.
//!
//! A snapshot is a bbolt file with etcd's buckets, followed by its SHA-256. It is built from pinned versions, so
//! writers do not wait, in an unlinked file in the data directory, and streamed from there.

mod bolt;

use std::fs::File;
use std::io;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use tokio::io::AsyncReadExt;

use crate::mvcc::{Mvcc, Versions};
use crate::state::{Pinned, Shared};
use crate::store::Store;
use crate::types::{LeaseId, Revision};

use super::wire;
use bolt::{Bucket, Writer};

/// The size of one response message, in bytes.
const CHUNK: usize = 256 << 10;
/// The number of versions collected per acquisition of the state lock.
const STEP: usize = 4096;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot write an etcd backup")]
    Io(#[from] io::Error),
    #[error("internal error: the etcd backup task panicked or was cancelled")]
    Task(#[from] tokio::task::JoinError),
}

/// A backup that is being read.
pub(super) struct Backup {
    pub(super) revision: Revision,
    file: tokio::fs::File,
    left: u64,
    /// `None` once the hash has been returned.
    hash: Option<Sha256>,
}

impl Backup {
    /// The next chunk, and the number of database bytes that remain after it.
    pub(super) async fn read(&mut self) -> Result<Option<(Bytes, u64)>, BackupError> {
        if self.left == 0 {
            return Ok(self.hash.take().map(|hash| (Bytes::copy_from_slice(&hash.finalize()), 0)));
        }
        let length = usize::try_from(self.left).unwrap_or(CHUNK).min(CHUNK);
        let mut chunk = vec![0; length];
        self.file.read_exact(&mut chunk).await?;
        self.left -= length as u64;
        if let Some(hash) = &mut self.hash {
            hash.update(&chunk);
        }
        Ok(Some((chunk.into(), self.left)))
    }
}

/// Writes a backup of the present state.
pub(super) async fn write(store: &Store, members: Vec<wire::Member>) -> Result<Backup, BackupError> {
    let (shared, dir) = (store.shared().clone(), store.dir().to_owned());
    let written = tokio::task::spawn_blocking(move || write_file(&shared, &dir, &members)).await?;
    let (revision, file, left) = written?;
    Ok(Backup { revision, file: tokio::fs::File::from_std(file), left, hash: Some(Sha256::new()) })
}

/// Everything that a backup holds.
struct Content {
    revision: Revision,
    compacted: Revision,
    applied: u64,
    leases: Vec<(LeaseId, u64)>,
    /// In the order of the keys. Old values stay deltas until they are written.
    keys: Vec<(Bytes, Versions)>,
    /// The revision of each version, the index of its key, and its position among the key's versions.
    changes: Vec<(Revision, usize, usize)>,
}

fn collect(shared: &Shared) -> Content {
    let (mut content, _pinned) = {
        let mut state = shared.write();
        state.mvcc.pin();
        let mvcc = &state.mvcc;
        let content = Content {
            revision: mvcc.revision(),
            compacted: mvcc.compacted(),
            applied: state.last.map_or(0, |last| last.index),
            leases: mvcc.leases().map(|(id, lease)| (id, lease.ttl_secs)).collect(),
            keys: Vec::new(),
            changes: Vec::new(),
        };
        (content, Pinned(shared))
    };
    let mut after = None;
    loop {
        after = content.take(&shared.read().mvcc, after.as_ref());
        if after.is_none() {
            break;
        }
    }
    // Changes of one revision in the order of their keys, as watches show them.
    content.changes.sort_unstable();
    content
}

impl Content {
    /// Collects the versions of the keys after `after`. Returns the last key, or `None` at the end.
    fn take(&mut self, mvcc: &Mvcc, after: Option<&Bytes>) -> Option<Bytes> {
        let from = after.map_or(Bound::Unbounded, |after| Bound::Excluded(after.as_ref()));
        let full = self.changes.len() + STEP;
        for (key, versions) in mvcc.keys_from(from) {
            let kept = versions.readable(self.compacted, self.revision);
            let index = self.keys.len();
            self.changes.extend(kept.map(|position| (versions.all()[position].mod_revision, index, position)));
            self.keys.push((key.clone(), versions.clone()));
            if self.changes.len() >= full {
                return Some(key.clone());
            }
        }
        None
    }
}

fn write_file(shared: &Shared, dir: &Path, members: &[wire::Member]) -> io::Result<(Revision, File, u64)> {
    let content = collect(shared);
    let path = dir.join(format!("backup-{:016x}.tmp", rand::random::<u64>()));
    let file = File::options().read(true).write(true).create_new(true).open(&path)?;
    // Unlink the file. It remains accessible while it is open.
    std::fs::remove_file(&path)?;
    let mut writer = Writer::new(file)?;
    let roots = vec![
        ("alarm", Bucket::new().finish(&mut writer)?),
        ("auth", Bucket::new().finish(&mut writer)?),
        ("authRoles", Bucket::new().finish(&mut writer)?),
        ("authUsers", Bucket::new().finish(&mut writer)?),
        ("cluster", Bucket::new().finish(&mut writer)?),
        ("key", write_versions(&mut writer, &content)?),
        ("lease", write_leases(&mut writer, &content)?),
        ("members", write_members(&mut writer, members)?),
        ("members_removed", Bucket::new().finish(&mut writer)?),
        ("meta", write_meta(&mut writer, &content)?),
    ];
    let (file, size) = writer.finish(&roots)?;
    Ok((content.revision, file, size))
}

/// etcd's key for a change: its main revision and sub-revision.
fn revision_key(revision: Revision, sub_revision: u64, tombstone: bool) -> Vec<u8> {
    let mut key = Vec::with_capacity(18);
    key.extend(revision.to_be_bytes());
    key.push(b'_');
    key.extend(sub_revision.to_be_bytes());
    if tombstone {
        key.push(b't');
    }
    key
}

fn write_versions(writer: &mut Writer, content: &Content) -> io::Result<u64> {
    let mut bucket = Bucket::new();
    let (mut revision, mut sub_revision) = (0, 0);
    for &(_, index, position) in &content.changes {
        let (key, versions) = &content.keys[index];
        let version = &versions.all()[position];
        sub_revision = if version.mod_revision == revision { sub_revision + 1 } else { 0 };
        revision = version.mod_revision;
        let mut kv = wire::KeyValue { key: key.clone(), ..Default::default() };
        if let Some(value) = versions.value(position) {
            kv.create_revision = version.create_revision.cast_signed();
            kv.mod_revision = version.mod_revision.cast_signed();
            kv.version = version.version.cast_signed();
            kv.value = value;
            kv.lease = version.lease;
        }
        let name = revision_key(revision, sub_revision, version.value.is_none());
        bucket.add(writer, name, &kv.encode_to_vec())?;
    }
    bucket.finish(writer)
}

/// A lease in etcd's storage format.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

fn write_leases(writer: &mut Writer, content: &Content) -> io::Result<u64> {
    let mut rows: Vec<_> = content.leases.iter().map(|(id, ttl)| (id.to_be_bytes(), (*id, *ttl))).collect();
    rows.sort_unstable();
    let mut bucket = Bucket::new();
    for (key, (id, ttl)) in rows {
        bucket.add(writer, key.to_vec(), &StoredLease { id, ttl: ttl.cast_signed() }.encode_to_vec())?;
    }
    bucket.finish(writer)
}

fn write_members(writer: &mut Writer, members: &[wire::Member]) -> io::Result<u64> {
    let mut rows: Vec<_> = members.iter().map(|member| (format!("{:x}", member.id), member)).collect();
    rows.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    let mut bucket = Bucket::new();
    for (key, member) in rows {
        let value = serde_json::json!({
            "id": member.id, "peerURLs": member.peer_urls, "name": member.name, "clientURLs": member.client_urls,
        });
        bucket.add(writer, key.into_bytes(), value.to_string().as_bytes())?;
    }
    bucket.finish(writer)
}

fn write_meta(writer: &mut Writer, content: &Content) -> io::Result<u64> {
    let mut bucket = Bucket::new();
    bucket.add(writer, b"consistent_index".to_vec(), &content.applied.to_be_bytes())?;
    if content.compacted > 0 {
        let revision = revision_key(content.compacted, 0, false);
        bucket.add(writer, b"finishedCompactRev".to_vec(), &revision)?;
        bucket.add(writer, b"scheduledCompactRev".to_vec(), &revision)?;
    }
    bucket.finish(writer)
}
