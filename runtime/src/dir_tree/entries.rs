//! Reads a directory in small batches. To resume reading later, only the position must be kept.

use super::at;
use crate::sys::fs::read_entries;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::vec;

/// The longest entry takes 280 bytes. The rest of a batch is re-read after each subdirectory of a directory that was
/// not kept open.
const BATCH_BYTES: usize = 4096;

/// An entry of an open directory.
pub struct Entry<'a> {
    pub folder: &'a File,
    pub name: &'a OsStr,
    kind: u8,
}

impl Entry<'_> {
    /// A path to the entry that stays valid if the directory is moved.
    pub fn path(&self) -> PathBuf {
        at(self.folder, self.name)
    }

    /// Does not follow symlinks.
    pub fn metadata(&self) -> io::Result<Metadata> {
        fs::symlink_metadata(self.path())
    }

    pub fn is_dir(&self) -> io::Result<bool> {
        match self.kind {
            // Not all file systems report the type.
            libc::DT_UNKNOWN => Ok(self.metadata()?.is_dir()),
            kind => Ok(kind == libc::DT_DIR),
        }
    }
}

/// A parsed directory entry.
pub(super) struct RawEntry {
    pub(super) name: OsString,
    kind: u8,
    /// The directory position of the next entry.
    pub(super) after: u64,
}

impl RawEntry {
    pub(super) fn within<'a>(&'a self, dir: &'a File) -> Entry<'a> {
        Entry { folder: dir, name: &self.name, kind: self.kind }
    }
}

/// Reads the next batch, which is empty at the end.
pub(super) fn read(dir: &File) -> io::Result<vec::IntoIter<RawEntry>> {
    let mut found = Vec::new();
    // A batch may hold only `.` and `..`.
    while found.is_empty() {
        let bytes = match read_entries(dir, BATCH_BYTES) {
            // The directory itself was removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            bytes => bytes?,
        };
        let mut rest = bytes.as_slice();
        if rest.is_empty() {
            break;
        }
        while let Some((entry, others)) = split(rest) {
            if entry.name != "." && entry.name != ".." {
                found.push(entry);
            }
            rest = others;
        }
    }
    Ok(found.into_iter())
}

/// Splits off the first `linux_dirent64`: inode, next position, record length, type and NUL-terminated name.
fn split(bytes: &[u8]) -> Option<(RawEntry, &[u8])> {
    let (_inode, rest) = bytes.split_first_chunk::<8>()?;
    let (after, rest) = rest.split_first_chunk::<8>()?;
    let (length, rest) = rest.split_first_chunk::<2>()?;
    let (kind, rest) = rest.split_first()?;
    let name = rest.split(|byte| *byte == 0).next()?;
    let found = RawEntry { name: OsStr::from_bytes(name).to_owned(), kind: *kind, after: u64::from_ne_bytes(*after) };
    Some((found, bytes.get(usize::from(u16::from_ne_bytes(*length))..)?))
}
