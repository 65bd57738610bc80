//! Reserves disk space for copying the initial data of volumes and snapshots. A copy that does not fit is not started,
//! because each attempt would fill the disk for everyone. Neither is one that would leave so little space that pods get
//! evicted.

use std::path::Path;

use parking_lot::{Mutex, MutexGuard};
use runtime::dir_tree;
use runtime::status::FsStats;

use super::LocalVolumeError;
use crate::node_status::machine;

/// The space that is reserved for copies in progress, on any disk.
static RESERVED: Mutex<FsStats> = Mutex::new(FsStats { used_bytes: 0, inodes_used: 0 });

fn reserved() -> MutexGuard<'static, FsStats> {
    RESERVED.lock()
}

/// The space for one copy, reserved until this is dropped.
#[derive(Debug)]
pub(super) struct SpaceReservation(FsStats);

impl Drop for SpaceReservation {
    fn drop(&mut self) {
        let mut reserved_space = reserved();
        reserved_space.used_bytes -= self.0.used_bytes;
        reserved_space.inodes_used -= self.0.inodes_used;
    }
}

impl SpaceReservation {
    /// Reserves space to copy `source` to `dir`, keeping `min_free_percent` of the disk free.
    pub(super) fn reserve(
        source: &Path,
        dir: &Path,
        min_free_percent: u8,
    ) -> Result<SpaceReservation, LocalVolumeError> {
        let mut files = runtime::disk_usage(source);
        if dir_tree::shares_blocks(source, dir) {
            files.used_bytes = 0;
        }
        // Query the parent, because a directory with a quota reports only that quota.
        let disk = machine::file_system(dir.parent().unwrap_or(dir));
        let (size, free, inodes, inodes_free) = disk.unwrap_or((0, u64::MAX, 0, u64::MAX));
        let mut reserved_space = reserved();
        // Some file systems allocate inodes dynamically and report none.
        let fits = has_space(files.used_bytes, reserved_space.used_bytes, free, size, min_free_percent)
            && (inodes == 0
                || has_space(files.inodes_used, reserved_space.inodes_used, inodes_free, inodes, min_free_percent));
        if !fits {
            return Err(LocalVolumeError::NoSpace(source.to_owned()));
        }
        reserved_space.used_bytes += files.used_bytes;
        reserved_space.inodes_used += files.inodes_used;
        Ok(SpaceReservation(files))
    }
}

fn has_space(wanted: u64, reserved_space: u64, free: u64, all: u64, min_free_percent: u8) -> bool {
    let min_free = all / 100 * u64::from(min_free_percent);
    wanted == 0 || wanted <= free.saturating_sub(min_free).saturating_sub(reserved_space)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_leaves_minimum_free_space_and_other_reservations() {
        assert!(has_space(20, 0, 25, 100, 5) && !has_space(21, 0, 25, 100, 5));
        assert!(has_space(10, 10, 25, 100, 5) && !has_space(10, 11, 25, 100, 5));
        assert!(has_space(0, 50, 1, 100, 5), "shared blocks take nothing");
    }

    #[test]
    fn reservation_is_released_on_drop() {
        let top = tempfile::tempdir().unwrap();
        let (source, dir) = (top.path().join("source"), top.path().join("folder"));
        for dir in [&source, &dir] {
            std::fs::create_dir(dir).unwrap();
        }
        std::fs::write(source.join("file"), vec![1; 100_000]).unwrap();
        let room = SpaceReservation::reserve(&source, &dir, 0).unwrap();
        assert!(reserved().inodes_used >= 1);
        drop(room);
        let refused = matches!(SpaceReservation::reserve(&source, &dir, 100), Err(LocalVolumeError::NoSpace(_)));
        assert!(refused || dir_tree::shares_blocks(&source, &dir));
    }
}
