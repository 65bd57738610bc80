//! Connects `rustic_core` to a [`Store`].
//!
//! `rustic_core` ignores some errors and saves the snapshot anyway. So this backend records the first error, and holds
//! each snapshot in memory until the caller has checked it and calls [`Backend::commit`]. It holds the key and the
//! config of a new repository in the same way.

use super::lock::Lock;
use super::store::{self, Store};
use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use rustic_core::repofile::KeyFile;
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// Short reads from S3 fetch a block of this size, because the blobs of one directory are close together.
const BLOCK_BYTES: u64 = 1 << 20;
/// The limit for the blocks, index files and snapshot files that were read from S3.
const CACHE_BYTES: usize = 32 << 20;
/// The limit for the memory that a key's scrypt parameters demand. rk's own keys need 128 MiB.
const MAX_SCRYPT_BYTES: u128 = 1 << 30;

pub(super) struct Backend {
    pub(super) store: Arc<Store>,
    pub(super) location: String,
    pub(super) lock: OnceLock<Lock>,
    held: Mutex<Vec<(FileType, Id, Bytes)>>,
    failure: Mutex<Option<anyhow::Error>>,
    /// File IDs, block numbers and contents. The most recently used entry is first.
    cache: Mutex<VecDeque<(Id, Option<u64>, Bytes)>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Backend {
    pub(super) fn new(store: Store, location: String) -> Self {
        let (held, failure, cache) = (Mutex::default(), Mutex::default(), Mutex::default());
        Self { store: Arc::new(store), location, lock: OnceLock::new(), held, failure, cache }
    }

    /// Writes the held file of this type, and drops the other held files of the type. Returns the file's ID. If there
    /// are several, the newest is written.
    pub(super) fn commit(&self, tpe: FileType) -> anyhow::Result<Id> {
        let newest = locked(&self.held).extract_if(.., |(held, ..)| *held == tpe).last();
        let (_, id, content) = newest.context("internal error: there is no file to commit")?;
        self.lock.get().map_or(Ok(()), Lock::verify)?;
        self.store.write(&store::file_name(tpe.dirname(), &id), content)?;
        Ok(id)
    }

    /// Drops all held files.
    pub(super) fn discard(&self) {
        locked(&self.held).clear();
    }

    /// Whether a write has failed since the last [`Backend::take_failure`].
    pub(super) fn has_failed(&self) -> bool {
        locked(&self.failure).is_some()
    }

    /// Returns the first write error. Until then, all further writes and removals fail.
    pub(super) fn take_failure(&self) -> Option<anyhow::Error> {
        locked(&self.failure).take()
    }

    /// Changes the repository, unless an earlier change failed or the lock is lost.
    fn change(&self, tpe: FileType, change: &dyn Fn() -> anyhow::Result<()>) -> RusticResult<()> {
        if self.has_failed() {
            return Err(to_rustic(&anyhow!("an earlier write failed")));
        }
        let lock = self.lock.get().context("the repository is not locked");
        // Data files are too many to read the lock for each, and they only count once an index lists them.
        let is_locked = lock.and_then(|lock| if tpe == FileType::Pack { lock.check() } else { lock.verify() });
        is_locked.and_then(|()| change()).map_err(|error| {
            let converted = to_rustic(&error);
            locked(&self.failure).get_or_insert(error);
            converted
        })
    }

    /// Reads a whole file or one block of it.
    fn fetch(&self, tpe: FileType, id: &Id, block: Option<u64>) -> anyhow::Result<Bytes> {
        let is_cached = matches!(*self.store, Store::S3(..)) && tpe != FileType::Config;
        if is_cached {
            let mut cache = locked(&self.cache);
            let position = cache.iter().position(|entry| (&entry.0, entry.1) == (id, block));
            if let Some(entry) = position.and_then(|position| cache.remove(position)) {
                let content = entry.2.clone();
                cache.push_front(entry);
                return Ok(content);
            }
        }
        let content = self.read(tpe, id, block.map(|block| block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES))?;
        if is_cached {
            let (mut cache, mut size) = (locked(&self.cache), 0);
            cache.push_front((*id, block, content.clone()));
            cache.retain(|entry| {
                size += entry.2.len();
                size <= CACHE_BYTES
            });
        }
        Ok(content)
    }

    fn read(&self, tpe: FileType, id: &Id, range: Option<std::ops::Range<u64>>) -> anyhow::Result<Bytes> {
        let name = store::file_name(tpe.dirname(), id);
        self.store.read(&name, range)?.with_context(|| format!("the repository file {name} is missing"))
    }

    fn read_whole(&self, tpe: FileType, id: &Id) -> anyhow::Result<Bytes> {
        if let Some((.., content)) = locked(&self.held).iter().find(|held| (held.0, &held.1) == (tpe, id)) {
            return Ok(content.clone());
        }
        let content = self.fetch(tpe, id, None)?;
        let damaged = || format!("the repository file {} is damaged", store::file_name(tpe.dirname(), id));
        ensure!(tpe == FileType::Config || store::id_of(&content) == *id, damaged());
        if tpe == FileType::Key {
            let KeyFile { n, r, p, .. } = serde_json::from_slice(&content).with_context(damaged)?;
            let memory = 128 * u128::from(n) * u128::from(r);
            ensure!((1..=MAX_SCRYPT_BYTES).contains(&memory) && p <= 256, "{}: invalid scrypt parameters", damaged());
        }
        Ok(content)
    }

    fn read_range(&self, tpe: FileType, id: &Id, offset: u64, length: u64) -> anyhow::Result<Bytes> {
        let (block, start) = (offset / BLOCK_BYTES, offset % BLOCK_BYTES);
        let is_short = length < BLOCK_BYTES / 4 && start + length <= BLOCK_BYTES;
        let content = if is_short && matches!(*self.store, Store::S3(..)) {
            let content = self.fetch(tpe, id, Some(block))?;
            let (start, end) = (usize::try_from(start)?, usize::try_from(start + length)?);
            content.slice(start.min(content.len())..end.min(content.len()))
        } else {
            self.read(tpe, id, Some(offset..offset + length))?
        };
        let is_complete = content.len() as u64 == length;
        ensure!(is_complete, "the repository file {} is truncated", store::file_name(tpe.dirname(), id));
        Ok(content)
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.location.clone()
    }

    fn list_with_size(&self, tpe: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let files = match tpe {
            FileType::Config => {
                self.store.has_config().map(|exists| Vec::from_iter(exists.then(|| (Id::default(), 0))))
            }
            _ => self.store.list(tpe.dirname()),
        };
        files.map_err(|error| to_rustic(&error))
    }

    fn read_full(&self, tpe: FileType, id: &Id) -> RusticResult<Bytes> {
        self.read_whole(tpe, id).map_err(|error| to_rustic(&error))
    }

    fn read_partial(&self, tpe: FileType, id: &Id, _cacheable: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        self.read_range(tpe, id, offset.into(), length.into()).map_err(|error| to_rustic(&error))
    }

    fn warmup_path(&self, tpe: FileType, id: &Id) -> String {
        store::file_name(tpe.dirname(), id)
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, tpe: FileType, id: &Id, _cacheable: bool, content: BytesList) -> RusticResult<()> {
        let content: Vec<u8> = content.into_vec().concat();
        let content = Bytes::from(content);
        if matches!(tpe, FileType::Snapshot | FileType::Key | FileType::Config) {
            locked(&self.held).push((tpe, *id, content));
            return Ok(());
        }
        self.change(tpe, &|| self.store.write(&store::file_name(tpe.dirname(), id), content.clone()))
    }

    fn remove(&self, tpe: FileType, id: &Id, _cacheable: bool) -> RusticResult<()> {
        self.change(tpe, &|| self.store.remove(&store::file_name(tpe.dirname(), id)))
    }
}

fn to_rustic(error: &anyhow::Error) -> Box<RusticError> {
    RusticError::new(ErrorKind::Backend, client::format_error(&**error))
}

/// Converts an error of `rustic_core`, which is a report of many lines, to one line.
pub(super) fn from_rustic(error: impl std::fmt::Display) -> anyhow::Error {
    anyhow!(one_line(&error.to_string()))
}

/// Keeps the messages and causes of a report, and any text before it.
fn one_line(report: &str) -> String {
    let (mut parts, mut is_message) = (Vec::new(), true);
    for line in report.lines() {
        if matches!(line, "Message:" | "Caused by:" | "") {
            is_message = !line.is_empty();
        } else if is_message {
            let text = line.split("`rustic_core` experienced").next().unwrap_or_default();
            parts.push(text.trim().trim_end_matches([':', '.']));
        }
    }
    parts.retain(|part| !part.is_empty());
    parts.join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortens_nested_error_reports() {
        let inner = RusticError::with_source(ErrorKind::Internal, "Cannot read `{id}`.", std::io::Error::other("gone"));
        let outer = RusticError::with_source(ErrorKind::Backend, "Outer", inner.attach_context("id", "7").ask_report());
        assert_eq!(from_rustic(&outer).to_string(), "Outer: Cannot read `7`: gone");
        assert_eq!(from_rustic(format!("pack 1: {outer}")).to_string(), "pack 1: Outer: Cannot read `7`: gone");
    }

    fn backend(directory: &tempfile::TempDir) -> Backend {
        Backend::new(Store::Directory(directory.path().into()), String::new())
    }

    #[test]
    fn changes_nothing_without_a_lock() {
        let directory = tempfile::tempdir().unwrap();
        let backend = backend(&directory);
        assert!(backend.write_bytes(FileType::Pack, &Id::random(), false, vec![1].into()).is_err());
        assert!(backend.take_failure().unwrap().to_string().contains("not locked"));
        assert_eq!(backend.list(FileType::Pack).unwrap(), []);
    }

    #[test]
    fn rejects_damaged_files_and_keys_that_need_too_much_memory() {
        let directory = tempfile::tempdir().unwrap();
        let backend = backend(&directory);
        let key = Bytes::from_static(br#"{"kdf":"scrypt","N":1073741824,"r":8,"p":1,"data":"","salt":""}"#);
        for (id, expected) in [(Id::random(), "is damaged"), (store::id_of(&key), "scrypt parameters")] {
            backend.store.write(&store::file_name(store::KEYS, &id), key.clone()).unwrap();
            assert!(backend.read_whole(FileType::Key, &id).unwrap_err().to_string().contains(expected));
        }
    }
}
