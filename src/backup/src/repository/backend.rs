//! Connects `rustic_core` to a [`Store`].
//!
//! `rustic_core` ignores some errors and saves the snapshot anyway. So this backend records the first error, and holds
//! each snapshot in memory until the caller has checked it and calls [`Backend::commit`]. It holds the key and the
//! config of a new repository in the same way.

use super::lock::Lock;
use super::store::{self, Store};
use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use parking_lot::Mutex;
use rustic_core::repofile::KeyFile;
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

/// Short reads from S3 fetch a block of this size, because the blobs of one directory are close together.
const BLOCK_BYTES: u64 = 1 << 20;
/// The limit for the blocks, index files and snapshot files that were read from S3.
const CACHE_BYTES: usize = 32 << 20;
/// Key files are not authenticated, so their cost is limited. This is the memory that the keys of earlier releases of
/// rk need. restic's need at most half of it.
const MAX_SCRYPT_BYTES: u64 = 128 << 20;
/// The limit for all keys that are tried, in bytes of memory times passes: that of 32 keys of rk. restic chooses the
/// passes of a key so that they take half a second.
const MAX_SCRYPT_WORK: u64 = 4 << 30;
/// Each key counts at least this much, which limits their number.
const MIN_SCRYPT_WORK: u64 = 32 << 20;
const MAX_KEY_FILE_BYTES: usize = 16 << 10;

pub(super) struct Backend {
    pub(super) store: Arc<Store>,
    pub(super) location: String,
    pub(super) lock: OnceLock<Lock>,
    held: Mutex<Vec<(FileType, Id, Bytes)>>,
    failure: Mutex<Option<anyhow::Error>>,
    /// File IDs, block numbers and contents. The most recently used entry is first.
    cache: Mutex<VecDeque<(Id, Option<u64>, Bytes)>>,
    /// The [`scrypt_work`] of each key file that was read.
    tried_keys: Mutex<BTreeMap<Id, u64>>,
}

impl Backend {
    pub(super) fn new(store: Store, location: String) -> Self {
        let (held, failure, cache, tried_keys) = Default::default();
        Self { store: Arc::new(store), location, lock: OnceLock::new(), held, failure, cache, tried_keys }
    }

    /// Writes the held file of this type, and drops the other held files of the type. Returns the file's ID. If there
    /// are several, the newest is written.
    pub(super) fn commit(&self, tpe: FileType) -> anyhow::Result<Id> {
        let newest = self.held.lock().extract_if(.., |(held, ..)| *held == tpe).last();
        let (_, id, content) = newest.context("internal error: there is no file to commit")?;
        self.lock.get().map_or(Ok(()), Lock::verify)?;
        self.store.write(&store::file_name(tpe.dirname(), &id), content)?;
        Ok(id)
    }

    /// Drops all held files.
    pub(super) fn discard(&self) {
        self.held.lock().clear();
    }

    /// Drops the held files of one type.
    pub(super) fn discard_type(&self, tpe: FileType) {
        self.held.lock().retain(|(held, ..)| *held != tpe);
    }

    /// Whether a write has failed since the last [`Backend::take_failure`].
    pub(super) fn has_failed(&self) -> bool {
        self.failure.lock().is_some()
    }

    /// Returns the first write error. Until then, all further writes and removals fail.
    pub(super) fn take_failure(&self) -> Option<anyhow::Error> {
        self.failure.lock().take()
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
            self.failure.lock().get_or_insert(error);
            converted
        })
    }

    /// Reads a whole file or one block of it.
    fn fetch(&self, tpe: FileType, id: &Id, block: Option<u64>) -> anyhow::Result<Bytes> {
        let is_cached = matches!(*self.store, Store::S3(..)) && tpe != FileType::Config;
        if is_cached {
            let mut cache = self.cache.lock();
            let position = cache.iter().position(|entry| (&entry.0, entry.1) == (id, block));
            if let Some(entry) = position.and_then(|position| cache.remove(position)) {
                let content = entry.2.clone();
                cache.push_front(entry);
                return Ok(content);
            }
        }
        let content = self.read(tpe, id, block.map(|block| block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES))?;
        if is_cached {
            let (mut cache, mut size) = (self.cache.lock(), 0);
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
        if let Some((.., content)) = self.held.lock().iter().find(|held| (held.0, &held.1) == (tpe, id)) {
            return Ok(content.clone());
        }
        let content = self.fetch(tpe, id, None)?;
        let damaged = || format!("the repository file {} is damaged", store::file_name(tpe.dirname(), id));
        ensure!(tpe == FileType::Config || store::id_of(&content) == *id, damaged());
        if tpe == FileType::Key {
            let work = scrypt_work(&content).with_context(damaged)?;
            let mut tried = self.tried_keys.lock();
            tried.insert(*id, work);
            ensure!(
                tried.values().sum::<u64>() <= MAX_SCRYPT_WORK,
                "the repository's keys take too long to try: remove the unknown files from its directory {}",
                store::KEYS
            );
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

/// The cost of trying a password with a key file.
fn scrypt_work(content: &[u8]) -> anyhow::Result<u64> {
    ensure!(content.len() <= MAX_KEY_FILE_BYTES, "it is too large for a key");
    let KeyFile { n, r, p, .. } = serde_json::from_slice(content)?;
    let invalid = || format!("its scrypt parameters N={n}, r={r}, p={p} are not valid or cost too much");
    ensure!(n > 1 && (1..=32).contains(&r) && (1..=256).contains(&p), invalid());
    let memory = 128 * u64::from(n) * u64::from(r);
    let work = memory * u64::from(p);
    ensure!(memory <= MAX_SCRYPT_BYTES && work <= MAX_SCRYPT_WORK / 2, invalid());
    Ok(work.max(MIN_SCRYPT_WORK))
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
            self.held.lock().push((tpe, *id, content));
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
            assert!(format!("{:#}", backend.read_whole(FileType::Key, &id).unwrap_err()).contains(expected));
        }
    }

    fn key(n: u32, r: u32, p: u32, user: &str) -> Bytes {
        format!(r#"{{"username":"{user}","kdf":"scrypt","N":{n},"r":{r},"p":{p},"data":"","salt":""}}"#).into()
    }

    #[test]
    fn accepts_the_keys_of_rk_and_restic_but_no_costly_key() {
        for (n, r, p) in [(1 << 17, 8, 1), (1 << 15, 8, 6), (1 << 15, 8, 40), (1 << 16, 8, 1), (1 << 19, 1, 1)] {
            scrypt_work(&key(n, r, p, "")).unwrap();
        }
        for (n, r, p) in [(1 << 20, 8, 1), (1 << 17, 8, 256), (2, 1 << 19, 1), (0, 8, 1), (u32::MAX, 32, 256)] {
            assert!(scrypt_work(&key(n, r, p, "")).is_err(), "{n} {r} {p}");
        }
        assert!(scrypt_work(&key(2, 1, 1, &"x".repeat(MAX_KEY_FILE_BYTES))).is_err());
    }

    #[test]
    fn limits_the_cost_of_all_keys_together() {
        let directory = tempfile::tempdir().unwrap();
        let backend = backend(&directory);
        let is_read = |user: &u32| {
            let key = key(1 << 17, 8, 1, &user.to_string());
            backend.store.write(&store::file_name(store::KEYS, &store::id_of(&key)), key.clone()).unwrap();
            (0..2).all(|_| backend.read_whole(FileType::Key, &store::id_of(&key)).is_ok())
        };
        assert_eq!((0..40).take_while(is_read).count(), 32);
    }
}
