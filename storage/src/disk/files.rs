//! The [`Disk`] implementation for the real file system.

use std::any::Any;
use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, OFlag, fallocate};
use parking_lot::{RwLock, RwLockWriteGuard};

use super::{Disk, DiskFile, Mode, SECTOR, write_zeros};

/// How long to wait for a lock. A process that was just killed holds its locks until the kernel has closed its files.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Real files.
#[derive(Clone, Copy, Debug, Default)]
pub struct Files;

/// Unlocks explicitly on drop. Closing is not enough while a forked child still has a copy of the descriptor.
struct Locked(File);

impl Drop for Locked {
    fn drop(&mut self) {
        self.0.unlock().unwrap_or_default();
    }
}

impl Disk for Files {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        std::fs::create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        std::fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.file_name())).collect()
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn open(&self, path: &Path, mode: Mode) -> io::Result<Arc<dyn DiskFile>> {
        let fresh = mode == Mode::Fresh;
        // The store's files are private, wherever the directory is.
        let file = File::options().read(true).write(true).create(fresh).truncate(fresh).mode(0o600).open(path)?;
        Ok(Arc::new(OpenFile::new(file)))
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(OpenFile::new(File::open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Any + Send + Sync>, TryLockError> {
        let file = File::options().create(true).truncate(false).write(true).open(path);
        let file = file.map_err(TryLockError::Error)?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Box::new(Locked(file))),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => std::thread::sleep(LOCK_RETRY_DELAY),
                Err(error) => return Err(error),
            }
        }
    }

    fn boot_id(&self) -> String {
        let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let id = id.trim();
        if id.is_empty() { "unknown".to_owned() } else { id.to_owned() }
    }
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    /// The same file with `O_DIRECT`, opened on first use if the file system supports it.
    direct: OnceLock<Option<File>>,
    /// Direct I/O was rejected because the disk has larger sectors.
    refused: AtomicBool,
    /// Sectors that the next sync writes, because only a sync may block. Meanwhile there are readers but no other
    /// writers.
    pending: RwLock<Option<PendingSectors>>,
}

#[derive(Debug)]
struct PendingSectors {
    sectors: Vec<u8>,
    offset: u64,
    written: AtomicBool,
}

impl PendingSectors {
    /// Overlays the pending sectors on data read at `offset`.
    fn overlay(&self, buffer: &mut [u8], offset: u64) {
        let skip = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX)..;
        let read = buffer.get_mut(skip(self.offset.saturating_sub(offset))).unwrap_or_default();
        let held = self.sectors.get(skip(offset.saturating_sub(self.offset))).unwrap_or_default();
        read.iter_mut().zip(held).for_each(|(read, held)| *read = *held);
    }
}

impl OpenFile {
    fn new(file: File) -> Self {
        Self { file, direct: OnceLock::new(), refused: AtomicBool::new(false), pending: RwLock::default() }
    }

    fn direct(&self) -> Option<&File> {
        let open = || {
            let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
            File::options().write(true).custom_flags(OFlag::O_DIRECT.bits()).open(path).ok()
        };
        self.direct.get_or_init(open).as_ref().filter(|_| !self.refused.load(Ordering::Relaxed))
    }

    /// Writes unsynced pending sectors to the page cache, and clears them.
    fn release_pending(&self) -> io::Result<RwLockWriteGuard<'_, Option<PendingSectors>>> {
        let mut held = self.pending.write();
        if let Some(PendingSectors { sectors, offset, written }) = &mut *held
            && !*written.get_mut()
        {
            FileExt::write_all_at(&self.file, sectors, *offset)?;
        }
        *held = None;
        Ok(held)
    }

    /// Writes the pending sectors with direct I/O, which blocks.
    fn write_pending(&self) -> io::Result<()> {
        let held = self.pending.read();
        let Some(PendingSectors { sectors, offset, written }) = &*held else { return Ok(()) };
        if !written.load(Ordering::Acquire) {
            if !self.write_direct(sectors, *offset)? {
                FileExt::write_all_at(&self.file, sectors, *offset)?;
            }
            written.store(true, Ordering::Release);
        }
        drop(held);
        let mut held = self.pending.write();
        drop(held.take_if(|held| held.written.load(Ordering::Acquire)));
        Ok(())
    }

    fn write_direct(&self, sectors: &[u8], offset: u64) -> io::Result<bool> {
        let Some(direct) = self.direct() else { return Ok(false) };
        // Direct I/O also needs a sector-aligned buffer.
        let mut buffer = vec![0; sectors.len() + SECTOR];
        let from = buffer.as_ptr().align_offset(SECTOR);
        let Some(aligned) = buffer.get_mut(from..from.saturating_add(sectors.len())) else { return Ok(false) };
        aligned.copy_from_slice(sectors);
        match direct.write_all_at(aligned, offset) {
            Err(error) if error.raw_os_error() == Some(Errno::EINVAL as i32) => {
                self.refused.store(true, Ordering::Relaxed);
                Ok(false)
            }
            written => written.map(|()| true),
        }
    }
}

impl DiskFile for OpenFile {
    fn len(&self) -> io::Result<u64> {
        self.file.metadata().map(|metadata| metadata.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let held = self.pending.read();
        FileExt::read_exact_at(&self.file, buffer, offset)?;
        if let Some(held) = &*held {
            held.overlay(buffer, offset);
        }
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        drop(self.release_pending()?);
        FileExt::write_all_at(&self.file, bytes, offset)
    }

    fn write_sectors_at(&self, sectors: &[u8], offset: u64) -> io::Result<bool> {
        if self.direct().is_none() {
            return Ok(false);
        }
        let held = PendingSectors { sectors: sectors.to_vec(), offset, written: AtomicBool::new(false) };
        *self.release_pending()? = Some(held);
        Ok(true)
    }

    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        let (offset, length) = (from.cast_signed(), to.saturating_sub(from).cast_signed());
        if length == 0 {
            return Ok(());
        }
        match fallocate(self.file.as_raw_fd(), FallocateFlags::empty(), offset, length) {
            Ok(()) => Ok(()),
            // Fall back to writing zeros on file systems without `fallocate`.
            Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => write_zeros(self, from, to),
            Err(errno) => Err(errno.into()),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.write_pending()?;
        self.file.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.write_pending()?;
        self.file.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: u64 = 64 << 10;

    fn file() -> (tempfile::NamedTempFile, Arc<dyn DiskFile>) {
        let named = tempfile::NamedTempFile::new().unwrap();
        let file = Files.open(named.path(), Mode::Existing).unwrap();
        write_zeros(&*file, 0, LENGTH).unwrap();
        file.sync_all().unwrap();
        (named, file)
    }

    /// Fills sectors with `byte`, in both the file and `expected`.
    fn write(file: &dyn DiskFile, expected: &mut [u8], byte: u8, sectors: std::ops::Range<usize>) {
        let (from, upto) = (sectors.start * SECTOR, sectors.end * SECTOR);
        expected[from..upto].fill(byte);
        if !file.write_sectors_at(&expected[from..upto], from as u64).unwrap() {
            file.write_all_at(&expected[from..upto], from as u64).unwrap();
        }
    }

    #[test]
    fn pending_sectors_are_readable_and_can_be_overwritten() {
        let (_named, file) = file();
        let mut expected = vec![0; 64 << 10];
        for (byte, first) in (1..).zip([0, 2, 3, 9, 9, 40]) {
            write(&*file, &mut expected, byte, first..first + 3);
            for (from, length) in [(0, 64 << 10), (first * SECTOR + 700, 100), (first * SECTOR + 1500, 900), (0, 100)] {
                let mut read = vec![0xff; length];
                file.read_exact_at(&mut read, from as u64).unwrap();
                assert!(read == expected[from..from + length], "{length} at {from} after write {byte}");
            }
            if byte % 2 == 0 {
                expected[first * SECTOR + 600..][..2000].fill(0xee);
                file.write_all_at(&[0xee; 2000], (first * SECTOR + 600) as u64).unwrap();
            }
        }
        assert!(file.content(LENGTH).unwrap() == expected);
    }

    #[test]
    fn sync_writes_pending_sectors() {
        let (named, file) = file();
        let mut expected = vec![0; 64 << 10];
        for (byte, sync) in [(1, DiskFile::sync_data as fn(&dyn DiskFile) -> _), (2, DiskFile::sync_all)] {
            write(&*file, &mut expected, byte, 5..9);
            sync(&*file).unwrap();
            assert!(std::fs::read(named.path()).unwrap() == expected);
        }
    }
}
