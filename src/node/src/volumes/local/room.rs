//! Room for the files that volumes and snapshots begin with. A copy that does not fit is not begun: else each attempt would take the
//! last of the disk from all who write there. Nor is one that leaves so little that pods would be evicted for it.

use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use runtime::status::FsStats;
use runtime::tree;

use super::LocalError;
use crate::node_status::machine;

/// What the copies under way may still take, wherever they are.
static PROMISED: Mutex<FsStats> = Mutex::new(FsStats { used_bytes: 0, inodes_used: 0 });

fn promised() -> MutexGuard<'static, FsStats> {
    PROMISED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Room for one copy, which is its own until this is dropped.
#[derive(Debug)]
pub(super) struct Room(FsStats);

impl Drop for Room {
    fn drop(&mut self) {
        let mut promised = promised();
        promised.used_bytes -= self.0.used_bytes;
        promised.inodes_used -= self.0.inodes_used;
    }
}

impl Room {
    /// For the files of `source` in `folder`. Of a hundred parts of the disk `spare` are to stay free.
    pub(super) fn take(source: &Path, folder: &Path, spare: u8) -> Result<Room, LocalError> {
        let mut files = runtime::disk_usage(source);
        if tree::shares_blocks(source, folder) {
            files.used_bytes = 0;
        }
        // Where the folder has a limit, that is all it shows.
        let disk = machine::file_system(folder.parent().unwrap_or(folder));
        let (size, free, inodes, inodes_free) = disk.unwrap_or((0, u64::MAX, 0, u64::MAX));
        let mut promised = promised();
        // Some file systems make inodes as they go, and tell of none.
        let fits = is_room(files.used_bytes, promised.used_bytes, free, size, spare)
            && (inodes == 0 || is_room(files.inodes_used, promised.inodes_used, inodes_free, inodes, spare));
        if !fits {
            return Err(LocalError::NoRoom(source.to_owned()));
        }
        promised.used_bytes += files.used_bytes;
        promised.inodes_used += files.inodes_used;
        Ok(Room(files))
    }
}

fn is_room(wanted: u64, promised: u64, free: u64, all: u64, spare: u8) -> bool {
    let kept = all / 100 * u64::from(spare);
    wanted == 0 || wanted <= free.saturating_sub(kept).saturating_sub(promised)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_leaves_what_is_to_stay_free_and_what_others_were_promised() {
        assert!(is_room(20, 0, 25, 100, 5) && !is_room(21, 0, 25, 100, 5));
        assert!(is_room(10, 10, 25, 100, 5) && !is_room(10, 11, 25, 100, 5));
        assert!(is_room(0, 50, 1, 100, 5), "shared blocks take nothing");
    }

    #[test]
    fn what_was_promised_is_given_back() {
        let top = tempfile::tempdir().unwrap();
        let (source, folder) = (top.path().join("source"), top.path().join("folder"));
        for folder in [&source, &folder] {
            std::fs::create_dir(folder).unwrap();
        }
        std::fs::write(source.join("file"), vec![1; 100_000]).unwrap();
        let room = Room::take(&source, &folder, 0).unwrap();
        assert!(promised().inodes_used >= 1);
        drop(room);
        let refused = matches!(Room::take(&source, &folder, 100), Err(LocalError::NoRoom(_)));
        assert!(refused || tree::shares_blocks(&source, &folder));
    }
}
