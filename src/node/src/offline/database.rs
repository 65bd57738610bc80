//! The offline cache's sled database. It stores values that are already encrypted. All functions block.
//!
//! ```text
//! current              the name of the database directory, encrypted
//! sled-<id>/           sled's files
//! sled-<id>/sequence   the number of the last batch that reached the disk
//! ```
//!
//! This module adds three guarantees that sled does not give:
//! - Durability. sled's flush calls no fsync, and sled never syncs the separate files of large pages. Values are
//!   therefore split into small chunks, so that all data is in one file, which [`Database::sync`] syncs.
//! - Damage detection. sled can silently drop what follows a damaged record. Each batch therefore writes a [`Commit`],
//!   which is compared with the content and with the `sequence` file when the database opens.
//! - Erasure. Old values stay in sled's log, so the database is replaced by a copy ([`Database::create`]).

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use client::node_agent::CURRENT_FILE;
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::encryption::CacheCipher;
use super::legacy_files;

const SEQUENCE_FILE: &str = "sequence";
/// sled's log, which sled also locks.
const LOG_FILE: &str = "db";
const COMMIT_KEY: &str = "commit";
/// Separates a key from the number of its chunk.
const CHUNK_SEPARATOR: char = '#';
/// A page holds about 16 chunks, and sled moves pages above 128 KiB to separate files.
const CHUNK_BYTES: usize = 1024;
const PAGE_CACHE_BYTES: u64 = 512 << 10;
/// A smaller log is not rewritten because of its size.
const MIN_REWRITE_BYTES: u64 = 8 << 20;
/// How long to wait for a killed process to release its lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);
/// A database that takes longer to open counts as damaged, because damage can make sled loop.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// A key and its encrypted value.
pub(super) type Entry = (String, Vec<u8>);

/// Describes the content after a batch.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Commit {
    sequence: u64,
    /// The XOR of [`checksum`] over all chunks.
    checksum: u64,
    /// Whether the log contains deleted or replaced values.
    has_old_values: bool,
}

pub(super) struct Database {
    sled: sled::Db,
    dir: PathBuf,
    commit: Commit,
    /// The size of the log from which the database should be rewritten.
    rewrite_at_bytes: u64,
}

impl Database {
    /// Opens the database in `root`, and migrates the files of earlier releases. Returns `None` if there is nothing to
    /// open. Deletes content that is damaged or has another key. After an error, the content is still there.
    pub(super) fn load(root: &Path, cipher: &CacheCipher) -> io::Result<Option<Database>> {
        // The files are complete until their migration has finished.
        let loaded = if legacy_files::are_readable(root, cipher) {
            catch_panic(|| Self::create(root, cipher, legacy_files::entries(root, cipher)?).map(Some))
        } else {
            Self::open_current(root, cipher)
        };
        let database = match loaded {
            Err(error) if is_damage(&error) => {
                tracing::warn!(directory = %root.display(), %error, "the offline cache is damaged; deleting it and rebuilding it from a server");
                None
            }
            loaded => loaded?,
        };
        remove_all_except(root, database.as_ref())?;
        Ok(database)
    }

    /// Creates a database with these entries, and atomically replaces the previous content of `root` with it.
    pub(super) fn create(
        root: &Path,
        cipher: &CacheCipher,
        entries: impl Iterator<Item = io::Result<Entry>>,
    ) -> io::Result<Database> {
        let name = format!("sled-{:016x}", rand::random::<u64>());
        let dir = root.join(&name);
        durable::create_dir_all_with_mode(&dir, 0o700)?;
        let (sled, mut commit) = (open_sled(&dir)?, Commit::default());
        for entry in entries {
            let (key, value) = entry?;
            for (key, chunk) in chunks(&key, &value) {
                commit.checksum ^= checksum(key.as_bytes(), chunk);
                sled.insert(key, chunk)?;
            }
        }
        sled.insert(COMMIT_KEY, serde_json::to_vec(&commit)?)?;
        let database = Self::synced(sled, dir, commit)?;
        let name = cipher.encrypt(CURRENT_FILE, name.as_bytes()).ok_or(ErrorKind::InvalidInput)?;
        durable::replace(&root.join(CURRENT_FILE), &name)?;
        remove_all_except(root, Some(&database))?;
        Ok(database)
    }

    fn open_current(root: &Path, cipher: &CacheCipher) -> io::Result<Option<Database>> {
        let name = match fs::read(root.join(CURRENT_FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            name => name?,
        };
        let name = cipher.decrypt(CURRENT_FILE, &name).and_then(|name| String::from_utf8(name).ok());
        let dir = root.join(name.ok_or_else(|| damage("it cannot be decrypted with this node's key"))?);
        wait_until_unlocked(&dir.join(LOG_FILE))?;
        let (sender, opened) = mpsc::channel();
        std::thread::Builder::new().name("offline-cache".to_owned()).spawn(move || {
            drop(sender.send(Self::open_and_verify(dir)));
        })?;
        opened.recv_timeout(OPEN_TIMEOUT).map_err(|_| damage("sled panicked or timed out while opening it"))?.map(Some)
    }

    fn open_and_verify(dir: PathBuf) -> io::Result<Database> {
        // sled reports a snapshot that a crash interrupted as corruption.
        for path in paths(&dir)?.iter().filter(|path| path.extension().is_some_and(|end| end == "generating")) {
            fs::remove_file(path)?;
        }
        let sled = open_sled(&dir)?;
        // A panic must not drop `sled`: a second panic while unwinding would abort the process.
        let commit = catch_panic(|| verify(&sled, &dir))?;
        let mut database = Self::synced(sled, dir, commit)?;
        if commit.has_old_values {
            // Otherwise frequent restarts would postpone the erasure forever.
            database.rewrite_at_bytes = 0;
        }
        Ok(database)
    }

    /// Makes the files that sled created while opening durable and private.
    fn synced(sled: sled::Db, dir: PathBuf, commit: Commit) -> io::Result<Database> {
        let mut database = Database { sled, dir, commit, rewrite_at_bytes: 0 };
        database.sync()?;
        for path in paths(&database.dir)? {
            fs::set_permissions(&path, Permissions::from_mode(if path.is_dir() { 0o700 } else { 0o600 }))?;
            durable::sync(&path)?;
        }
        durable::sync(&database.dir)?;
        database.rewrite_at_bytes = database.log_bytes()?.saturating_mul(2).max(MIN_REWRITE_BYTES);
        Ok(database)
    }

    pub(super) fn get(&self, key: &str) -> io::Result<Option<Vec<u8>>> {
        let found = self.entries(&format!("{key}{CHUNK_SEPARATOR}")).next().transpose()?;
        Ok(found.map(|(_, value)| value))
    }

    /// The entries whose keys start with `prefix`, in the order of their keys.
    pub(super) fn entries(&self, prefix: &str) -> impl Iterator<Item = io::Result<Entry>> + use<> {
        let mut chunks = self.sled.scan_prefix(prefix);
        let mut entry: Option<Entry> = None;
        std::iter::from_fn(move || {
            for chunk in chunks.by_ref() {
                let (key, chunk) = match chunk {
                    Ok(chunk) => chunk,
                    Err(error) => return Some(Err(error.into())),
                };
                let key = String::from_utf8_lossy(&key);
                let Some((key, _)) = key.rsplit_once(CHUNK_SEPARATOR) else { continue };
                if let Some((_, value)) = entry.as_mut().filter(|(current, _)| current == key) {
                    value.extend_from_slice(&chunk);
                } else if let Some(complete) = entry.replace((key.to_owned(), chunk.to_vec())) {
                    return Some(Ok(complete));
                }
            }
            entry.take().map(Ok)
        })
    }

    /// Applies the changes atomically. `None` deletes a key. They are durable after [`Self::sync`].
    pub(super) fn apply(&mut self, changes: Vec<(String, Option<Vec<u8>>)>) -> io::Result<()> {
        let (mut batch, mut commit) = (sled::Batch::default(), self.commit);
        for (key, value) in changes {
            for old in self.sled.scan_prefix(format!("{key}{CHUNK_SEPARATOR}")) {
                let (key, chunk) = old?;
                commit.checksum ^= checksum(&key, &chunk);
                commit.has_old_values = true;
                batch.remove(key);
            }
            for (key, chunk) in chunks(&key, &value.unwrap_or_default()) {
                commit.checksum ^= checksum(key.as_bytes(), chunk);
                batch.insert(key.as_bytes(), chunk);
            }
        }
        commit.sequence += 1;
        batch.insert(COMMIT_KEY, serde_json::to_vec(&commit)?);
        self.sled.apply_batch(batch)?;
        self.commit = commit;
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.sled.flush()?;
        durable::sync(&self.dir.join(LOG_FILE))?;
        // This file needs no fsync: it may be behind the log, but is never ahead of it.
        let mut options = OpenOptions::new();
        let mut file = options.write(true).create(true).mode(0o600).open(self.dir.join(SEQUENCE_FILE))?;
        file.write_all([self.commit.sequence.to_be_bytes(), (!self.commit.sequence).to_be_bytes()].as_flattened())
    }

    /// Whether deleted or replaced values can still be read from the files.
    pub(super) fn has_old_values(&self) -> bool {
        self.commit.has_old_values
    }

    pub(super) fn needs_rewrite(&self) -> io::Result<bool> {
        Ok(self.log_bytes()? >= self.rewrite_at_bytes)
    }

    fn log_bytes(&self) -> io::Result<u64> {
        Ok(fs::metadata(self.dir.join(LOG_FILE))?.len())
    }
}

/// Turns a panic into an error. sled panics on some kinds of damage and on some I/O errors.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).unwrap_or_else(|_| Err(damage("sled panicked")))
}

fn open_sled(dir: &Path) -> io::Result<sled::Db> {
    Ok(sled::Config::new().path(dir).cache_capacity(PAGE_CACHE_BYTES).flush_every_ms(None).open()?)
}

/// Reads every chunk, and returns the commit if the content is complete and up to date.
fn verify(sled: &sled::Db, dir: &Path) -> io::Result<Commit> {
    let commit: Commit = serde_json::from_slice(&sled.get(COMMIT_KEY)?.ok_or_else(|| damage("it has no commit"))?)?;
    if synced_sequence(dir).is_some_and(|synced| commit.sequence < synced) {
        return Err(damage("its latest changes are missing"));
    }
    let mut found = 0;
    for chunk in sled.iter() {
        let (key, chunk) = chunk?;
        if key != COMMIT_KEY {
            found ^= checksum(&key, &chunk);
        }
    }
    if found == commit.checksum { Ok(commit) } else { Err(damage("its checksum does not match")) }
}

/// `None` if the file is missing or torn.
fn synced_sequence(dir: &Path) -> Option<u64> {
    let file = fs::read(dir.join(SEQUENCE_FILE)).ok()?;
    let (sequence, complement) = file.split_first_chunk()?;
    let sequence = u64::from_be_bytes(*sequence);
    (complement == (!sequence).to_be_bytes()).then_some(sequence)
}

fn chunks<'a>(key: &'a str, value: &'a [u8]) -> impl Iterator<Item = (String, &'a [u8])> {
    value.chunks(CHUNK_BYTES).enumerate().map(move |(at, chunk)| (format!("{key}{CHUNK_SEPARATOR}{at:08x}"), chunk))
}

fn checksum(key: &[u8], chunk: &[u8]) -> u64 {
    let hash = Sha256::new().chain_update(key).chain_update(chunk).finalize();
    hash.iter().take(8).fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

/// sled does not wait for its lock, and its error for a held lock has no kind of its own.
fn wait_until_unlocked(path: &Path) -> io::Result<()> {
    let (file, began) = (File::open(path)?, Instant::now());
    loop {
        match file.try_lock() {
            Ok(()) => return file.unlock(),
            Err(TryLockError::WouldBlock) if began.elapsed() < LOCK_TIMEOUT => std::thread::sleep(LOCK_RETRY_DELAY),
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::new(ErrorKind::WouldBlock, "another process has locked the database"));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

fn damage(why: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}

/// False for errors that say nothing about the content, such as a held lock or a full disk.
fn is_damage(error: &io::Error) -> bool {
    use ErrorKind::{OutOfMemory, QuotaExceeded, ReadOnlyFilesystem, StorageFull, WouldBlock};
    !matches!(error.kind(), WouldBlock | StorageFull | QuotaExceeded | ReadOnlyFilesystem | OutOfMemory)
        && !matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EMFILE | Errno::ENFILE))
}

fn paths(dir: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

/// Deletes everything in `root` that does not belong to `database`.
fn remove_all_except(root: &Path, database: Option<&Database>) -> io::Result<()> {
    legacy_files::invalidate(root)?;
    let mut others = paths(root)?;
    others.retain(|path| database.is_none_or(|database| *path != database.dir && !path.ends_with(CURRENT_FILE)));
    for path in &others {
        if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
    }
    if others.is_empty() { Ok(()) } else { durable::sync(root) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    type Content = BTreeMap<String, Vec<u8>>;
    /// The content of each file, by its relative path.
    type Image = BTreeMap<PathBuf, Vec<u8>>;

    fn cipher() -> CacheCipher {
        CacheCipher::new(b"secret").unwrap()
    }

    fn create(root: &Path) -> Database {
        Database::create(root, &cipher(), std::iter::empty()).unwrap()
    }

    fn content(database: &Database) -> Content {
        database.entries("").collect::<io::Result<_>>().unwrap()
    }

    /// Applies and syncs random changes to both.
    fn change(database: &mut Database, model: &mut Content, random: &mut StdRng) {
        let mut changes = BTreeMap::new();
        for _ in 0..random.random_range(1..12) {
            let value = random.random_bool(0.8).then(|| vec![random.random(); random.random_range(1..9_000)]);
            changes.insert(format!("node-a/{}", random.random_range(0..30)), value);
        }
        for (key, value) in changes.clone() {
            match value {
                Some(value) => model.insert(key, value),
                None => model.remove(&key),
            };
        }
        database.apply(changes.into_iter().collect()).unwrap();
        database.sync().unwrap();
    }

    fn image(root: &Path) -> Image {
        let (mut image, mut left) = (Image::new(), paths(root).unwrap());
        while let Some(path) = left.pop() {
            if path.is_dir() {
                left.extend(paths(&path).unwrap());
            } else {
                image.insert(path.strip_prefix(root).unwrap().to_owned(), fs::read(&path).unwrap());
            }
        }
        image
    }

    fn restore(image: &Image) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in image {
            fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            fs::write(root.path().join(path), content).unwrap();
        }
        root
    }

    fn load(root: &Path) -> Option<Database> {
        Database::load(root, &cipher()).unwrap()
    }

    /// The disk after a power cut during a batch: any of the batch's blocks may have been written.
    fn cut_power(before: &Image, after: &Image, random: &mut StdRng) -> Image {
        const BLOCK_BYTES: usize = 4096;
        let mut image = before.clone();
        let (path, log) = image.iter_mut().find(|(path, _)| path.ends_with(LOG_FILE)).unwrap();
        let (written, share) = (&after[path], [0.5, 0.95, 1.0][random.random_range(0..3)]);
        if random.random_bool(0.8) {
            log.resize(written.len(), 0);
        }
        for (old, new) in log.chunks_mut(BLOCK_BYTES).zip(written.chunks(BLOCK_BYTES)) {
            if random.random_bool(share) {
                let length = old.len().min(new.len());
                old[..length].copy_from_slice(&new[..length]);
            }
        }
        image
    }

    #[test]
    fn power_cut_leaves_the_state_before_or_after_a_batch() {
        let (mut random, mut model) = (StdRng::seed_from_u64(1), Content::new());
        let mut root = tempfile::tempdir().unwrap();
        let (mut database, mut outcomes) = (create(root.path()), [0, 0]);
        for round in 0..40 {
            for _ in 0..random.random_range(0..4) {
                change(&mut database, &mut model, &mut random);
            }
            let (before, old) = (image(root.path()), model.clone());
            change(&mut database, &mut model, &mut random);
            let rebooted = restore(&cut_power(&before, &image(root.path()), &mut random));
            database = load(rebooted.path()).unwrap_or_else(|| panic!("round {round}: the database is lost"));
            let found = content(&database);
            assert!(found == old || found == model, "round {round}: part of a batch was applied");
            outcomes[usize::from(found == model)] += 1;
            (root, model) = (rebooted, found);
        }
        assert!(outcomes.iter().all(|count| *count > 0), "both outcomes must occur: {outcomes:?}");
    }

    fn corrupt(image: &mut Image, random: &mut StdRng) {
        let log = image.keys().find(|path| path.ends_with(LOG_FILE)).unwrap();
        let any = image.keys().nth(random.random_range(0..image.len())).unwrap();
        let path = if random.random_bool(0.6) { log } else { any }.clone();
        let file = image.get_mut(&path).unwrap();
        let from = random.random_range(0..file.len());
        let to = file.len().min(from + random.random_range(1..20_000));
        match random.random_range(0..6) {
            0 => file[from] ^= 1 << random.random_range(0..8),
            1 => file[from..to].fill(0),
            2 => random.fill(&mut file[from..to]),
            3 => file.truncate(from),
            // The header of one of sled's segments.
            4 => file[from - from % (512 << 10)] ^= 1,
            _ => drop(image.remove(&path)),
        }
    }

    #[test]
    fn damaged_database_is_deleted_and_never_returns_wrong_content() {
        let (mut random, mut model) = (StdRng::seed_from_u64(2), Content::new());
        let root = tempfile::tempdir().unwrap();
        let mut database = create(root.path());
        (0..15).for_each(|_| change(&mut database, &mut model, &mut random));
        // sled writes a snapshot when it opens.
        drop(database);
        let mut database = load(root.path()).unwrap();
        (0..10).for_each(|_| change(&mut database, &mut model, &mut random));
        let (intact, mut deleted) = (image(root.path()), 0);
        for seed in 0..80 {
            let mut damaged = intact.clone();
            corrupt(&mut damaged, &mut StdRng::seed_from_u64(seed));
            let root = restore(&damaged);
            if let Some(database) = load(root.path()) {
                assert!(content(&database) == model, "seed {seed}: the content is wrong");
            } else {
                assert!(image(root.path()).is_empty(), "seed {seed}: files are left");
                deleted += 1;
            }
        }
        assert!(deleted > 10, "only {deleted} seeds caused damage");
    }

    #[test]
    fn interrupted_rewrite_and_snapshot_are_not_damage() {
        let (mut random, mut model) = (StdRng::seed_from_u64(3), Content::new());
        let root = tempfile::tempdir().unwrap();
        let mut old = create(root.path());
        change(&mut old, &mut model, &mut random);
        let mut before = image(root.path());
        before.insert(Path::new(old.dir.file_name().unwrap()).join("snap.00000000000FFFFF.generating"), Vec::new());
        let _new = Database::create(root.path(), &cipher(), old.entries("")).unwrap();
        let after = image(root.path());
        // Both databases exist, and `current` names either of them.
        for (other, current) in [(&before, &after), (&after, &before)] {
            let root = restore(&other.clone().into_iter().chain(current.clone()).collect());
            assert!(content(&load(root.path()).unwrap()) == model);
            assert_eq!(paths(root.path()).unwrap().len(), 2, "the other database is deleted");
        }
    }

    #[test]
    fn locked_database_is_not_damage() {
        let root = tempfile::tempdir().unwrap();
        let mut holder = create(root.path());
        holder.apply(vec![("node-a/1".to_owned(), Some(b"value".to_vec()))]).unwrap();
        holder.sync().unwrap();
        assert_eq!(Database::load(root.path(), &cipher()).err().unwrap().kind(), ErrorKind::WouldBlock);
        let next = std::thread::scope(|scope| {
            let next = scope.spawn(|| load(root.path()));
            drop(holder);
            next.join().unwrap()
        });
        assert_eq!(next.unwrap().get("node-a/1").unwrap().unwrap(), b"value");
    }

    #[test]
    fn large_values_are_stored_in_the_synced_log_and_files_are_private() {
        let root = tempfile::tempdir().unwrap();
        let mut database = create(root.path());
        for length in [1 << 20, 300_000, 1] {
            database.apply(vec![("pod-a/1".to_owned(), Some(vec![7; length]))]).unwrap();
            database.sync().unwrap();
            assert!(database.get("pod-a/1").unwrap().unwrap() == vec![7; length]);
            assert!(paths(&database.dir.join("blobs")).unwrap().is_empty());
        }
        for path in image(root.path()).keys() {
            let mode = root.path().join(path).metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{}", path.display());
        }
    }
}
