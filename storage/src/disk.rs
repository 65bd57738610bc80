//! The file system abstraction for the log, the hard state, the snapshots and the data directory.
//!
//! [`Files`] is the real file system. An in-memory implementation loses unflushed data, injects faults and needs no
//! threads, so tests can simulate thousands of power failures and whole clusters. The contract is POSIX's: a write is
//! durable only after `sync_data` on its file, and a directory entry only after `sync_dir`. All persistent state in
//! this crate goes through this module.

#[cfg(test)]
pub(crate) mod fault_injection;
mod files;

use std::any::Any;
use std::ffi::OsString;
use std::fmt::Debug;
use std::fs::TryLockError;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub use files::Files;

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The file must exist.
    Existing,
    /// Creates or truncates the file.
    Fresh,
}

/// A file system, or something that behaves like one.
pub trait Disk: Debug + Send + Sync + 'static {
    /// Creates a directory and its parents. They are not durable until [`Disk::sync_dir`].
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Names in a directory, in any order.
    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>>;

    fn exists(&self, path: &Path) -> bool;

    fn open(&self, path: &Path, mode: Mode) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens a file read-only.
    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.open(path, Mode::Existing)
    }

    /// Renames a file, replacing the target. Durable after [`Disk::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Takes an exclusive lock, which is held until the returned guard is dropped.
    fn lock(&self, path: &Path) -> Result<Box<dyn Any + Send + Sync>, TryLockError>;

    /// An ID that changes at every boot.
    fn boot_id(&self) -> String;

    /// A random number. Simulated disks override this to be deterministic.
    fn random(&self) -> u64 {
        rand::random()
    }

    /// Whether calls never block, so that they need no separate thread.
    fn is_instant(&self) -> bool {
        false
    }

    /// The simulated latency of blocking work on a disk that never blocks.
    fn pretended(&self) -> Duration {
        Duration::ZERO
    }
}

/// An open file, read and written by offset.
pub trait DiskFile: Debug + Send + Sync + 'static {
    fn len(&self) -> io::Result<u64>;

    fn is_empty(&self) -> io::Result<bool> {
        self.len().map(|length| length == 0)
    }

    /// Fails with `UnexpectedEof` if the file is too short.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Writes whole sectors with direct I/O, so that the kernel does not write the surrounding pages. They are durable
    /// after `sync_data`, which is also the call that blocks. Returns false, and writes nothing, if direct I/O is not
    /// supported.
    fn write_sectors_at(&self, _sectors: &[u8], _offset: u64) -> io::Result<bool> {
        Ok(false)
    }

    /// Allocates `from..to`, which reads as zeros, and extends the file if necessary.
    fn allocate(&self, from: u64, to: u64) -> io::Result<()>;

    /// `fdatasync`.
    fn sync_data(&self) -> io::Result<()>;

    /// `fsync`.
    fn sync_all(&self) -> io::Result<()>;

    /// Reads the whole file. Fails if it has more than `most` bytes, because the file may be untrusted.
    fn content(&self, most: u64) -> io::Result<Vec<u8>> {
        let length = Some(self.len()?).filter(|length| *length <= most);
        let length = length.and_then(|length| usize::try_from(length).ok()).ok_or(io::ErrorKind::FileTooLarge)?;
        let mut content = vec![0; length];
        self.read_exact_at(&mut content, 0)?;
        Ok(content)
    }
}

/// Runs blocking disk work on the blocking thread pool.
pub(crate) async fn blocking<T: Send + 'static>(
    disk: &dyn Disk,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, tokio::task::JoinError> {
    if !disk.is_instant() {
        return tokio::task::spawn_blocking(work).await;
    }
    let pretended = disk.pretended();
    if !pretended.is_zero() {
        tokio::time::sleep(pretended).await;
    }
    Ok(work())
}

/// Like [`blocking`], without waiting for the result.
pub(crate) fn spawn_blocking(disk: &dyn Disk, work: impl FnOnce() + Send + 'static) {
    if !disk.is_instant() {
        tokio::task::spawn_blocking(work);
        return;
    }
    let pretended = disk.pretended();
    tokio::spawn(async move {
        if !pretended.is_zero() {
            tokio::time::sleep(pretended).await;
        }
        work();
    });
}

/// Creates a subdirectory of a data directory if needed, and syncs it, because a previous process may have been killed
/// before it did. If the subdirectory exists, its own entry was already synced when the data directory was locked.
pub(crate) fn durable_dir(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    if !disk.exists(path) {
        disk.create_dir_all(path)?;
        disk.sync_dir(parent_dir(path))?;
    }
    disk.sync_dir(path)
}

/// Creates a directory if needed, and syncs it and all its ancestors. Existing ones are synced too, because their
/// creator may have been interrupted.
pub(crate) fn durable_path(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    disk.create_dir_all(path)?;
    disk.sync_dir(parent_dir(path))?;
    disk.sync_dir(path)?;
    for dir in parent_dir(path).ancestors().filter(|dir| !dir.as_os_str().is_empty()) {
        // This process did not create a directory that it cannot read.
        match disk.sync_dir(parent_dir(dir)) {
            Err(error) if error.kind() != io::ErrorKind::PermissionDenied => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

fn parent_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(above) if !above.as_os_str().is_empty() => above,
        Some(_) => Path::new("."),
        None => path,
    }
}

/// Creates a zero-filled file with `size` bytes preallocated, so that writes to it cannot fail with ENOSPC.
pub(crate) fn allocated(disk: &dyn Disk, path: &Path, size: u64) -> io::Result<Arc<dyn DiskFile>> {
    let file = disk.open(path, Mode::Fresh)?;
    file.allocate(0, size).inspect_err(|_| drop(disk.remove(path)))?;
    Ok(file)
}

/// The unit that disks write atomically.
pub(crate) const SECTOR: usize = 512;

/// File system blocks and kernel pages have this size or a multiple of it.
pub(crate) const PAGE: u64 = 4 << 10;

/// Writes zeros one page at a time. After a larger write the kernel caches the range as one large folio, and counts all
/// of it as dirty for each later small write.
pub(crate) fn write_zeros(file: &dyn DiskFile, from: u64, upto: u64) -> io::Result<()> {
    static ZEROS: [u8; 4 << 10] = [0; 4 << 10];
    let mut at = from;
    while at < upto {
        let length = (upto - at).min(PAGE);
        file.write_all_at(&ZEROS[..usize::try_from(length).unwrap_or(0)], at)?;
        at += length;
    }
    Ok(())
}

/// Reads or writes a file sequentially from the start.
#[derive(Debug)]
pub(crate) struct Sequential {
    file: Arc<dyn DiskFile>,
    at: u64,
}

impl Sequential {
    pub(crate) fn new(file: Arc<dyn DiskFile>) -> Self {
        Self { file, at: 0 }
    }

    pub(crate) fn into_file(self) -> Arc<dyn DiskFile> {
        self.file
    }
}

impl Read for Sequential {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.file.len()?.saturating_sub(self.at)).unwrap_or(usize::MAX);
        let length = buffer.len().min(left);
        self.file.read_exact_at(&mut buffer[..length], self.at)?;
        self.at += length as u64;
        Ok(length)
    }
}

impl Write for Sequential {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_all_at(bytes, self.at)?;
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
