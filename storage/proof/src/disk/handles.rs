//! Open files and locks on the in-memory disk.

use std::io;
use std::path::PathBuf;

use storage::disk::DiskFile;

use super::{Completion, Id, MemoryDisk, completion_result};

/// A held lock.
pub(super) struct LockGuard {
    pub(super) disk: MemoryDisk,
    pub(super) path: PathBuf,
    pub(super) process: u64,
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        if state.process == self.process {
            state.locks.remove(&self.path);
        }
    }
}

/// An open file.
#[derive(Debug)]
pub(super) struct Handle {
    pub(super) disk: MemoryDisk,
    pub(super) id: Id,
    pub(super) process: u64,
}

fn position(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(|_| io::ErrorKind::InvalidInput.into())
}

impl DiskFile for Handle {
    fn len(&self) -> io::Result<u64> {
        let mut state = self.disk.state();
        state.powered()?;
        state.file(self.process, self.id).map(|file| file.len() as u64)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        state.powered()?;
        state.file(self.process, self.id)?.read(buffer, position(offset)?)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        let offset = position(offset)?;
        let takes_space = offset + bytes.len() > state.file(self.process, self.id)?.len();
        let go = state.operation(takes_space)?;
        let file = state.file(self.process, self.id)?;
        file.write(bytes, offset);
        file.cache(bytes.len(), offset);
        completion_result(&go)
    }

    fn write_sectors_at(&self, sectors: &[u8], offset: u64) -> io::Result<bool> {
        let mut state = self.disk.state();
        let go = state.operation(false)?;
        state.written += sectors.len();
        state.file(self.process, self.id)?.write(sectors, position(offset)?);
        completion_result(&go).map(|()| true)
    }

    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        let takes_space = to > from;
        let go = state.operation(takes_space)?;
        state.file(self.process, self.id)?.grow(position(to)?);
        completion_result(&go)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        state.powered()?;
        state.file(self.process, self.id)?;
        state.flushes += 1;
        let outcome = state.operation(false);
        let mut random = state.random.fork();
        let file = state.file(self.process, self.id)?;
        match outcome {
            Ok(Completion::On) => {
                let written = file.flush();
                state.written += written;
            }
            Ok(Completion::Cut) if random.chance(50) => drop(file.flush()),
            Ok(Completion::Cut) => {}
            Err(error) => {
                file.fail_flush(&mut random);
                return Err(error);
            }
        }
        completion_result(&outcome?)
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }
}
