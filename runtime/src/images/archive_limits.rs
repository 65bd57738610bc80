//! Limits on unpacking archives, against decompression bombs: disk space, entry count and header size.
//!
//! A few compressed kilobytes can expand to more than any disk holds. Free space is therefore checked while writing,
//! and some is reserved for the rest of the node.

use nix::sys::statvfs::statvfs;
use std::cell::Cell;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// Large images have a few hundred thousand entries per layer.
pub(super) const MAX_LAYER_ENTRIES: u64 = 2_000_000;
/// An image archive has a few entries per layer.
pub(super) const MAX_ARCHIVE_ENTRIES: usize = 100_000;
/// Linux's `PATH_MAX`.
pub(super) const MAX_PATH_BYTES: usize = 4096;
/// For one entry's headers, long names and extended attributes, which the tar reader buffers in memory.
const MAX_HEADER_BYTES: u64 = 4 << 20;
/// Bytes written between checks of the free space.
const CHECK_INTERVAL_BYTES: u64 = 64 << 20;
const COPY_BUFFER_BYTES: usize = 256 << 10;
/// Large files are written to disk while they are copied, which shortens the final sync.
const WRITEBACK_INTERVAL_BYTES: u64 = 8 << 20;
/// Limits the bytes of a layer that are read but not written, mostly zeroes. They cost time instead of space, and a
/// small input could take years.
const MAX_SKIPPED_BYTES: u64 = 512 << 30;
/// The disk space charged for each entry, besides its data.
const ENTRY_OVERHEAD_BYTES: u64 = 4096;
/// Total writes may be this multiple of the disk size. That allows for compressing file systems, but stops an archive
/// that overwrites a file endlessly.
const MAX_WRITE_FACTOR: u64 = 4;
/// 1 % of the disk is reserved, up to this many bytes.
const MAX_RESERVE_BYTES: u64 = 1 << 30;

/// Truncates an entry's name for error messages.
pub(super) fn display_name(path: &[u8]) -> String {
    String::from_utf8_lossy(path).chars().take(200).collect()
}

/// Tracks writes of unknown total size against the free disk space.
#[derive(Debug)]
pub(crate) struct DiskBudget {
    dir: PathBuf,
    written: u64,
    since_check: u64,
    zeroes: u64,
    buffer: Vec<u8>,
}

impl DiskBudget {
    pub(crate) fn new(dir: &Path) -> Self {
        // The first write checks the free space, because many small layers would otherwise fill the disk unchecked.
        Self { dir: dir.to_path_buf(), written: 0, since_check: CHECK_INTERVAL_BYTES, zeroes: 0, buffer: Vec::new() }
    }

    /// Copies all of `from`.
    pub(super) fn copy(&mut self, from: &mut impl Read, to: &mut File) -> io::Result<u64> {
        self.buffer.resize(COPY_BUFFER_BYTES, 0);
        let (mut bytes, mut written_back) = (0, 0);
        loop {
            let count = match from.read(&mut self.buffer) {
                Ok(0) => return Ok(bytes),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                count => count?,
            };
            to.write_all(&self.buffer[..count])?;
            self.record_write(count as u64)?;
            bytes += count as u64;
            if bytes - written_back >= WRITEBACK_INTERVAL_BYTES {
                written_back = bytes;
                crate::sys::fs::start_writeback(&*to);
            }
        }
    }

    /// Accounts for one entry.
    pub(super) fn entry(&mut self) -> io::Result<()> {
        self.record_write(ENTRY_OVERHEAD_BYTES)
    }

    /// Reads and discards the rest of `from`.
    pub(super) fn drain(&mut self, from: &mut impl Read) -> io::Result<()> {
        loop {
            let count = io::copy(&mut from.by_ref().take(CHECK_INTERVAL_BYTES), &mut io::sink())?;
            self.skip(count)?;
            if count < CHECK_INTERVAL_BYTES {
                return Ok(());
            }
        }
    }

    /// Accounts for bytes that were read but not written.
    pub(super) fn skip(&mut self, bytes: u64) -> io::Result<()> {
        self.zeroes = self.zeroes.saturating_add(bytes);
        if self.zeroes > MAX_SKIPPED_BYTES {
            let text = format!("the layer has more than {MAX_SKIPPED_BYTES} bytes of sparse or skipped data");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(())
    }

    /// Accounts for written bytes.
    pub(crate) fn record_write(&mut self, bytes: u64) -> io::Result<()> {
        self.written += bytes;
        self.since_check += bytes;
        if self.since_check < CHECK_INTERVAL_BYTES {
            return Ok(());
        }
        self.since_check = 0;
        let disk = statvfs(&self.dir)?;
        let (size, free) = (disk.blocks() * disk.fragment_size(), disk.blocks_available() * disk.fragment_size());
        if self.written / MAX_WRITE_FACTOR > size {
            let text = format!("the archive writes {} bytes, but the disk size is only {size}", self.written);
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        // File systems without an inode limit report 0.
        if free > reserve(size) && (disk.files() == 0 || disk.files_available() > 0) {
            return Ok(());
        }
        let text = format!(
            "not enough disk space in {}: {} bytes written, {free} bytes free, of which {} are reserved for \
             the node",
            self.dir.display(),
            self.written,
            reserve(size)
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }
}

fn reserve(size: u64) -> u64 {
    (size / 100).min(MAX_RESERVE_BYTES)
}

/// Whether the error came from [`DiskBudget`] rather than from the kernel.
pub(super) fn is_budget_exceeded(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::StorageFull && error.raw_os_error().is_none()
}

/// Limits the bytes read from a tar between the data of two entries.
#[derive(Debug, Clone, Default)]
pub(super) struct HeaderLimit(Rc<Cell<Option<u64>>>);

impl HeaderLimit {
    /// Wraps the tar's reader.
    pub(super) fn wrap<R: Read>(&self, tar: R) -> Counted<R> {
        Counted { tar, left: self.0.clone() }
    }

    /// Reads the next entry under the limit. The previous entry must have been read to its end.
    pub(super) fn next_entry<T>(&self, entries: &mut impl Iterator<Item = T>) -> Option<T> {
        self.0.set(Some(MAX_HEADER_BYTES));
        let next = entries.next();
        self.0.set(None);
        next
    }
}

pub(super) struct Counted<R> {
    tar: R,
    left: Rc<Cell<Option<u64>>>,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(left) = self.left.get() else { return self.tar.read(buffer) };
        if left == 0 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("a header is longer than {MAX_HEADER_BYTES} bytes"),
            ));
        }
        let most = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len());
        let count = self.tar.read(&mut buffer[..most])?;
        self.left.set(Some(left - count as u64));
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserves_one_percent_up_to_a_gigabyte() {
        assert_eq!((reserve(8 << 30), reserve(4 << 40)), ((8 << 30) / 100, 1 << 30));
    }

    #[test]
    fn limits_skipped_bytes() {
        let mut room = DiskBudget::new(Path::new("/"));
        assert!(room.skip(MAX_SKIPPED_BYTES).is_ok());
        assert!(room.drain(&mut io::repeat(0)).is_err(), "nor does it matter where they are");
        assert_eq!(room.skip(1).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn header_limit_excludes_entry_data() {
        let headers = HeaderLimit::default();
        let mut tar = headers.wrap(io::repeat(0));
        let mut read = |bytes: u64| io::copy(&mut (&mut tar).take(bytes), &mut io::sink());
        assert_eq!(read(MAX_HEADER_BYTES * 2).unwrap(), MAX_HEADER_BYTES * 2);
        let mut entries = std::iter::once(()).map(|()| read(MAX_HEADER_BYTES + 1).unwrap_err().to_string());
        assert!(headers.next_entry(&mut entries).unwrap().contains("header is longer"));
        drop(entries);
        assert_eq!(read(MAX_HEADER_BYTES * 2).unwrap(), MAX_HEADER_BYTES * 2);
    }
}
