//! An in-memory disk with fault injection.
//!
//! Only flushed data is guaranteed to survive a power failure. Any mix of versions of the unflushed sectors may
//! survive, and file lengths and directory entries persist independently. Any operation can fail or be the last one
//! before a power failure. Nothing blocks and all randomness comes from the seed, so runs are deterministic.

mod handles;
mod inode;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::TryLockError;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use handles::{Handle, LockGuard};
use inode::Inode;
use parking_lot::{Mutex, MutexGuard};
use storage::disk::{Disk, DiskFile, Mode};

use crate::seeded::Seeded;

type Id = u64;

/// An atomic change to a directory.
#[derive(Clone, Debug)]
enum DirectoryChange {
    Link(PathBuf, Entry),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf, Entry),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    File(Id),
    Directory,
}

/// A fault to inject into an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The power fails during the operation.
    PowerCut,
    /// An I/O error. A failed flush may lose data permanently.
    Broken,
    /// The disk is full. This affects only operations that allocate space.
    Full,
}

#[derive(Debug)]
struct State {
    random: Seeded,
    names: BTreeMap<PathBuf, Entry>,
    durable_names: BTreeMap<PathBuf, Entry>,
    /// The changes to each directory's entries since its last flush.
    unflushed_names: BTreeMap<PathBuf, Vec<DirectoryChange>>,
    files: BTreeMap<Id, Inode>,
    next: Id,
    locks: BTreeSet<PathBuf>,
    /// The current process number. Handles opened by an earlier process are invalid.
    process: u64,
    boot: u64,
    operations: u64,
    armed: BTreeMap<u64, Fault>,
    off: bool,
    full: bool,
    failures: u64,
    written: usize,
    flushes: u64,
    /// The simulated flush latency.
    slow: Duration,
}

/// An in-memory disk. Clones share its state.
#[derive(Clone, Debug)]
pub struct MemoryDisk {
    state: Arc<Mutex<State>>,
}

/// Whether an operation completes.
enum Completion {
    On,
    /// The operation takes effect, but the power fails before it returns.
    Cut,
}

impl State {
    /// Counts an operation that changes something.
    fn operation(&mut self, takes_space: bool) -> io::Result<Completion> {
        self.powered()?;
        self.operations += 1;
        match self.armed.remove(&self.operations) {
            Some(Fault::PowerCut) => {
                self.off = true;
                Ok(Completion::Cut)
            }
            Some(Fault::Broken) => {
                self.failures += 1;
                Err(io::Error::other("the disk is broken"))
            }
            Some(Fault::Full) if takes_space => {
                self.failures += 1;
                Err(io::ErrorKind::StorageFull.into())
            }
            _ if takes_space && self.full => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(Completion::On),
        }
    }

    fn powered(&self) -> io::Result<()> {
        if self.off { Err(no_power()) } else { Ok(()) }
    }

    fn file(&mut self, process: u64, id: Id) -> io::Result<&mut Inode> {
        if process != self.process {
            return Err(io::Error::other("a file of a process that has ended"));
        }
        self.files.get_mut(&id).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn name(&mut self, change: DirectoryChange) {
        let path = match &change {
            DirectoryChange::Link(path, _) | DirectoryChange::Unlink(path) | DirectoryChange::Rename(_, path, _) => {
                path
            }
        };
        let dir = path.parent().unwrap_or(Path::new("/")).to_owned();
        apply(&mut self.names, &change);
        self.unflushed_names.entry(dir).or_default().push(change);
    }

    fn flush_names(&mut self, dir: &Path) {
        for change in self.unflushed_names.remove(dir).unwrap_or_default() {
            apply(&mut self.durable_names, &change);
        }
    }

    /// Randomly decides which unflushed changes survive a power failure.
    fn apply_power_loss(&mut self) {
        for (_, changes) in std::mem::take(&mut self.unflushed_names) {
            // A journaling file system keeps a prefix of the changes, but not every file system has a journal.
            let journal = self.random.chance(50);
            let until = self.random.index(changes.len() + 1);
            for (position, change) in changes.iter().enumerate() {
                let kept = if journal { position < until } else { self.random.chance(50) };
                if kept {
                    apply(&mut self.durable_names, change);
                }
            }
        }
        let all = self.durable_names.clone();
        let reachable =
            |path: &Path| path.ancestors().skip(1).all(|above| above == Path::new("/") || all.contains_key(above));
        self.durable_names.retain(|path, _| reachable(path));
        self.names = self.durable_names.clone();
        let used: BTreeSet<Id> = self.names.values().filter_map(Entry::id).collect();
        self.files.retain(|id, _| used.contains(id));
        for file in self.files.values_mut() {
            file.apply_power_loss(&mut self.random);
        }
    }
}

impl Entry {
    fn id(&self) -> Option<Id> {
        match self {
            Self::File(id) => Some(*id),
            Self::Directory => None,
        }
    }
}

fn apply(names: &mut BTreeMap<PathBuf, Entry>, change: &DirectoryChange) {
    match change {
        DirectoryChange::Link(path, entry) => {
            names.insert(path.clone(), *entry);
        }
        DirectoryChange::Unlink(path) => {
            names.remove(path);
        }
        DirectoryChange::Rename(from, to, entry) => {
            if names.get(from) == Some(entry) {
                names.remove(from);
            }
            names.insert(to.clone(), *entry);
        }
    }
}

fn no_power() -> io::Error {
    io::Error::other("the power is off")
}

impl MemoryDisk {
    /// Creates an empty disk. The seed decides which data survives power failures.
    pub fn new(seed: u64) -> Self {
        let state = State {
            random: Seeded::new(seed),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            unflushed_names: BTreeMap::new(),
            files: BTreeMap::new(),
            next: 0,
            locks: BTreeSet::new(),
            process: 0,
            boot: 0,
            operations: 0,
            armed: BTreeMap::new(),
            off: false,
            full: false,
            failures: 0,
            written: 0,
            flushes: 0,
            slow: Duration::ZERO,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Injects `fault` into the next operation after `after` operations.
    pub fn arm(&self, after: u64, fault: Fault) {
        let mut state = self.state();
        let at = state.operations + 1 + after;
        state.armed.insert(at, fault);
    }

    /// Sets whether operations that need space fail with ENOSPC.
    pub fn set_full(&self, full: bool) {
        self.state().full = full;
    }

    /// Sets the duration of each flush, on tokio's clock.
    pub fn set_slow(&self, flush: Duration) {
        self.state().slow = flush;
    }

    pub fn is_off(&self) -> bool {
        self.state().off
    }

    /// Operations so far that changed something.
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// The number of faults triggered so far, excluding power failures.
    pub fn failures(&self) -> u64 {
        self.state().failures
    }

    /// The bytes that a real disk would have written: whole pages, except for direct I/O.
    pub fn written(&self) -> usize {
        self.state().written
    }

    /// The number of file and directory flushes.
    pub fn flushes(&self) -> u64 {
        self.state().flushes
    }

    /// Simulates a power failure now.
    pub fn cut_power(&self) {
        self.state().off = true;
    }

    /// Reboots with the data that survived.
    pub fn restart_machine(&self) {
        let mut state = self.state();
        state.apply_power_loss();
        state.boot += 1;
        state.process += 1;
        state.locks.clear();
        state.armed.clear();
        state.off = false;
    }

    /// Simulates a process restart without a reboot.
    pub fn restart_process(&self) {
        let mut state = self.state();
        state.process += 1;
        state.locks.clear();
        state.armed.clear();
    }

    /// Cancels all pending faults.
    pub fn disarm(&self) {
        self.state().armed.clear();
    }

    /// The files with their lengths.
    pub fn files(&self) -> Vec<(PathBuf, usize)> {
        let state = self.state();
        let length = |entry: &Entry| entry.id().and_then(|id| state.files.get(&id)).map(Inode::len);
        state.names.iter().filter_map(|(path, entry)| Some((path.clone(), length(entry)?))).collect()
    }

    /// Flips one bit of a file.
    pub fn flip(&self, path: &Path, offset: usize, bit: u32) {
        let mut state = self.state();
        let id = state.names.get(path).and_then(Entry::id);
        if let Some(file) = id.and_then(|id| state.files.get_mut(&id)) {
            file.flip(offset, bit);
        }
    }

    /// A file's content.
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state();
        let id = state.names.get(path).and_then(Entry::id)?;
        state.files.get(&id).map(|file| file.content().to_vec())
    }
}

impl Disk for MemoryDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let missing: Vec<PathBuf> = {
            let state = self.state();
            state.powered()?;
            let missing = path.ancestors().filter(|dir| *dir != Path::new("/") && !state.names.contains_key(*dir));
            missing.map(Path::to_owned).collect()
        };
        for dir in missing.into_iter().rev() {
            let mut state = self.state();
            let go = state.operation(true)?;
            state.name(DirectoryChange::Link(dir, Entry::Directory));
            completion_result(&go)?;
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        let state = self.state();
        state.powered()?;
        if dir != Path::new("/") && state.names.get(dir) != Some(&Entry::Directory) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let inside = state.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.filter_map(|path| path.file_name()).map(OsString::from).collect())
    }

    fn exists(&self, path: &Path) -> bool {
        self.state().names.contains_key(path)
    }

    fn open(&self, path: &Path, mode: Mode) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state();
        state.powered()?;
        let found = state.names.get(path).copied();
        let id = match (found, mode) {
            (Some(Entry::Directory), _) => return Err(io::ErrorKind::IsADirectory.into()),
            (None, Mode::Existing) => return Err(io::ErrorKind::NotFound.into()),
            (Some(Entry::File(id)), Mode::Existing) => id,
            (Some(Entry::File(id)), Mode::Fresh) => {
                let go = state.operation(false)?;
                let process = state.process;
                state.file(process, id)?.clear();
                completion_result(&go)?;
                id
            }
            (None, Mode::Fresh) => {
                let parent = path.parent().unwrap_or(Path::new("/"));
                if parent != Path::new("/") && !state.names.contains_key(parent) {
                    return Err(io::ErrorKind::NotFound.into());
                }
                let go = state.operation(true)?;
                state.next += 1;
                let id = state.next;
                state.files.insert(id, Inode::default());
                state.name(DirectoryChange::Link(path.to_owned(), Entry::File(id)));
                completion_result(&go)?;
                id
            }
        };
        Ok(Arc::new(Handle { disk: self.clone(), id, process: state.process }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.powered()?;
        let entry = state.names.get(from).copied().ok_or(io::ErrorKind::NotFound)?;
        let go = state.operation(false)?;
        state.name(DirectoryChange::Rename(from.to_owned(), to.to_owned(), entry));
        completion_result(&go)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.powered()?;
        if !state.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let go = state.operation(false)?;
        state.name(DirectoryChange::Unlink(path.to_owned()));
        completion_result(&go)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.flushes += 1;
        let go = state.operation(false)?;
        if matches!(go, Completion::On) || state.random.chance(50) {
            state.flush_names(dir);
        }
        completion_result(&go)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Any + Send + Sync>, TryLockError> {
        let mut state = self.state();
        state.powered().map_err(TryLockError::Error)?;
        if !state.locks.insert(path.to_owned()) {
            return Err(TryLockError::WouldBlock);
        }
        Ok(Box::new(LockGuard { disk: self.clone(), path: path.to_owned(), process: state.process }))
    }

    fn random(&self) -> u64 {
        self.state().random.number()
    }

    fn boot_id(&self) -> String {
        format!("boot {}", self.state().boot)
    }

    fn is_instant(&self) -> bool {
        true
    }

    fn pretended(&self) -> Duration {
        self.state().slow
    }
}

fn completion_result(go: &Completion) -> io::Result<()> {
    match go {
        Completion::On => Ok(()),
        Completion::Cut => Err(no_power()),
    }
}
