//! File operations that reading and writing share: confined access, sparse data, free space and the atomic replacement.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, RenameFlags, renameat2};
use nix::sys::statvfs::statvfs;
use nix::unistd::{Whence, lseek64};
use runtime::tenant_files::{self, Confine, Handle};

use crate::entry::Entry;
use crate::protocol::CHUNK_BYTES;

/// Free space is checked after this many bytes.
pub(crate) const SPACE_CHECK_BYTES: u64 = 16 << 20;
/// The size of a file system block, and the assumed cost of an entry.
pub(crate) const BLOCK_BYTES: usize = 4096;

/// An empty, private directory on the volume's file system. The caller creates and removes it.
#[derive(Clone, Debug)]
pub struct WorkDir {
    pub path: PathBuf,
    /// The share of free disk space below which the node evicts pods.
    pub min_free_percent: u8,
}

/// Stops a transfer before it fills the disk.
pub(crate) struct SpaceGuard {
    dir: WorkDir,
    unchecked_bytes: u64,
}

impl SpaceGuard {
    pub(crate) fn new(dir: &WorkDir) -> SpaceGuard {
        SpaceGuard { dir: dir.clone(), unchecked_bytes: 0 }
    }

    /// Records that `bytes` were written.
    pub(crate) fn add(&mut self, bytes: u64) -> io::Result<()> {
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes < SPACE_CHECK_BYTES {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        // A directory with a quota reports only that quota.
        let parent = self.dir.path.parent().unwrap_or(&self.dir.path);
        // One more percent, so that the transfer stops before the node starts to evict pods.
        let (disk, percent) = (statvfs(parent)?, u128::from(self.dir.min_free_percent) + 1);
        let block = u128::from(disk.fragment_size());
        let needed = u128::from(disk.blocks()) * block * percent / 100 + u128::from(SPACE_CHECK_BYTES);
        let is_out_of_inodes = u128::from(disk.files_available()) * 100 < u128::from(disk.files()) * percent;
        if (disk.blocks() > 0 && u128::from(disk.blocks_available()) * block < needed) || is_out_of_inodes {
            let text = format!("less than {percent}% of the disk of {} is free: free some space", parent.display());
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        Ok(())
    }
}

/// Adds the action and the path to an error. The path is quoted, because pods choose it.
pub(crate) fn failed<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> io::Error + 'a {
    move |error| {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        io::Error::new(error.kind(), format!("cannot {action} {path:?}: {error}"))
    }
}

/// Whether a file was removed, or replaced by another type, since it was listed, or whether it is a mount point.
pub(crate) fn is_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR | libc::ELOOP | libc::EXDEV | libc::ESTALE))
}

pub(crate) fn open_root(path: &Path) -> io::Result<File> {
    tenant_files::open_host_dir(path).map_err(failed("open the directory", path))
}

pub(crate) fn open_dir(root: &File, path: &Path) -> io::Result<File> {
    tenant_files::open_dir(root, path, Confine::OneMount)
}

/// A path to `name` in an open directory. It stays valid if the directory is renamed.
pub(crate) fn at(dir: &File, name: impl AsRef<OsStr>) -> PathBuf {
    Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name.as_ref())
}

/// Opens the regular file that `entry` describes. `None` if the path no longer leads to it.
pub(crate) fn open_file(root: &File, entry: &Entry) -> io::Result<Option<File>> {
    let handle = match Handle::find(root, &entry.path, Confine::OneMount) {
        Err(error) if is_gone(&error) => return Ok(None),
        handle => handle?,
    };
    let metadata = handle.metadata();
    if !metadata.is_file() || metadata.ino() != entry.inode {
        return Ok(None);
    }
    // Waits for a lease, so that a file server in the pod does not fail the backup.
    handle.open_file_with(OFlag::O_RDONLY).map(Some)
}

/// The first range of data at or after `offset`, limited to `size`. It is empty if only a hole remains.
pub(crate) fn next_data(file: &File, offset: u64, size: u64) -> io::Result<(u64, u64)> {
    let seek = |from: u64, whence| match lseek64(file.as_raw_fd(), from.cast_signed(), whence) {
        Err(Errno::ENXIO) => Ok(size),
        found => found.map(|found| found.cast_unsigned().min(size)),
    };
    let start = seek(offset, Whence::SeekData)?;
    // A concurrent write may punch a hole at `start`. The range must still advance.
    Ok((start, seek(start, Whence::SeekHole)?.max(start.saturating_add(1)).min(size)))
}

/// A part of a file's content.
pub(crate) enum Piece {
    Data(Vec<u8>),
    Hole(u64),
    /// The file is shorter than expected.
    End,
}

/// Reads the piece at `offset` of a file that is expected to have `size` bytes.
pub(crate) fn read_piece(file: &File, offset: u64, size: u64) -> io::Result<Piece> {
    let rest = size.saturating_sub(offset);
    if rest > CHUNK_BYTES as u64 {
        let (start, _) = next_data(file, offset, size)?;
        if start > offset {
            return Ok(Piece::Hole(start - offset));
        }
    }
    let mut data = vec![0; usize::try_from(rest).unwrap_or(usize::MAX).min(CHUNK_BYTES)];
    let length = file.read_at(&mut data, offset)?;
    data.truncate(length);
    Ok(if length == 0 { Piece::End } else { Piece::Data(data) })
}

pub(crate) fn is_zero(data: &[u8]) -> bool {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    data.chunks(BLOCK_BYTES).all(|block| *block == ZEROS[..block.len()])
}

/// Atomically and durably puts the directory `new` at `path`. The directory that was at `path` is at `new` afterwards.
pub fn replace_directory(new: &Path, path: &Path) -> io::Result<()> {
    let replaced = match renameat2(None, new, None, path, RenameFlags::RENAME_EXCHANGE) {
        Ok(()) => durable::sync_parent(path),
        Err(Errno::ENOENT) => durable::rename(new, path),
        // NFS cannot exchange directories, but a rename replaces an empty one.
        Err(Errno::EINVAL) => durable::rename(new, path).map_err(|error| {
            let hint = "this file system cannot exchange directories, so delete the contents first";
            io::Error::new(error.kind(), format!("{error}; {hint}"))
        }),
        Err(errno) => Err(errno.into()),
    };
    replaced.map_err(failed("replace the directory", path))
}

/// Replaces the contents and the metadata of `dir` with those of its subdirectory `new`, which is left empty. Unlike
/// [`replace_directory`], this works for a mount point, but is not atomic.
#[doc(hidden)]
pub fn replace_contents(new: &Path, dir: &Path) -> io::Result<()> {
    let replace = || {
        let root = crate::walk::describe(new, Path::new(""))?;
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            match entry.file_type()?.is_dir() {
                true if entry.path() == new => {}
                true => runtime::dir_tree::remove(&entry.path())?,
                false => std::fs::remove_file(entry.path())?,
            }
        }
        for entry in std::fs::read_dir(new)? {
            let entry = entry?;
            std::fs::rename(entry.path(), dir.join(entry.file_name()))?;
        }
        crate::builder::set_metadata(dir, &root)?;
        io::Result::Ok(nix::unistd::syncfs(File::open(dir)?.as_raw_fd())?)
    };
    replace().map_err(failed("replace the contents of", dir))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn replaces_an_existing_or_missing_directory() {
        let top = tempfile::tempdir().unwrap();
        let (new, path) = (top.path().join("new"), top.path().join("volume"));
        for version in ["1", "2"] {
            fs::create_dir(&new).unwrap();
            fs::write(new.join("file"), version).unwrap();
            replace_directory(&new, &path).unwrap();
            assert_eq!(fs::read_to_string(path.join("file")).unwrap(), version);
        }
        assert_eq!(fs::read_to_string(new.join("file")).unwrap(), "1");
    }

    #[test]
    fn stops_when_too_little_of_the_disk_is_free() {
        let top = tempfile::tempdir().unwrap();
        let guard = |min_free_percent| SpaceGuard::new(&WorkDir { path: top.path().join("work"), min_free_percent });
        assert!(guard(0).add(SPACE_CHECK_BYTES).is_ok());
        assert_eq!(guard(101).add(SPACE_CHECK_BYTES).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
