//! Checks the file systems of this machine's data directory. It needs no API server, which a full disk may stop.

use super::report::{Check, Finding};
use crate::local_machine::{LocalMachine, read_error};
use crate::requests::Deadline;
use host::terminal::format_size;
use nix::sys::statvfs::{FsFlags, statvfs};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The default threshold for evictions.
const MIN_FREE_PERCENT: u64 = 5;
/// Each of these can be on its own disk.
const SUBDIRECTORIES: [&str; 4] = ["server/db", "witness", "agent/containers", "storage"];

#[derive(Debug, Clone, Default)]
struct FileSystem {
    directory: PathBuf,
    is_read_only: bool,
    /// The free and the total amount.
    bytes: (u64, u64),
    inodes: (u64, u64),
}

/// `None` if this machine has no data directory.
pub(super) async fn check(machine: &LocalMachine, deadline: Deadline) -> Option<Check> {
    let data_dir = machine.has_data_dir.then(|| machine.data_dir.clone())?;
    let mut check = Check::new("disk");
    let found = deadline.blocking(move || file_systems(&data_dir)).await;
    let found: Vec<_> = check.read(found).into_iter().flatten().filter_map(|one| check.read(one)).collect();
    check.findings = found.iter().filter_map(finding).collect();
    let free = found.iter().map(|one| format!("{} free in {}", format_size(one.bytes.0), one.directory.display()));
    check.summary = Some(free.collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty());
    Some(check)
}

fn file_systems(data_dir: &Path) -> Vec<Result<FileSystem, String>> {
    let (mut found, mut seen) = (Vec::new(), Vec::new());
    for directory in std::iter::once(data_dir.to_owned()).chain(SUBDIRECTORIES.map(|name| data_dir.join(name))) {
        let metadata = match directory.metadata() {
            Ok(metadata) => metadata,
            // Not every role has every directory.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => {
                found.push(Err(read_error(data_dir, &error)));
                continue;
            }
        };
        match statvfs(&directory) {
            Err(error) => found.push(Err(format!("{}: {error}", directory.display()))),
            Ok(disk) => {
                let is_read_only = disk.flags().contains(FsFlags::ST_RDONLY);
                if !seen.contains(&(metadata.dev(), is_read_only)) {
                    seen.push((metadata.dev(), is_read_only));
                    let bytes = (disk.blocks_available() * disk.fragment_size(), disk.blocks() * disk.fragment_size());
                    let inodes = (disk.files_available(), disk.files());
                    found.push(Ok(FileSystem { directory, is_read_only, bytes, inodes }));
                }
            }
        }
    }
    found
}

fn finding(disk: &FileSystem) -> Option<Finding> {
    let directory = disk.directory.display();
    // A file system without a limit reports 0 of 0.
    let is_low = |(free, all): (u64, u64)| free < all / 100 * MIN_FREE_PERCENT;
    let (what, next) = if disk.is_read_only {
        (
            format!("{directory} is on a read-only file system, so rk cannot write its datastore, images or volumes"),
            "dmesg shows disk errors; repair the file system, mount it read-write and restart rk".to_owned(),
        )
    } else if is_low(disk.bytes) {
        let state = if disk.bytes.0 < 1 << 20 { "full" } else { "almost full" };
        (
            format!(
                "the disk of {directory} is {state}: {} of {} are free",
                format_size(disk.bytes.0),
                format_size(disk.bytes.1)
            ),
            "free some space; rk images ls, rk volume ls and rk snapshot ls show what rk uses".to_owned(),
        )
    } else if is_low(disk.inodes) {
        (
            format!("the disk of {directory} has only {} of {} inodes free", disk.inodes.0, disk.inodes.1),
            format!("delete small files; du --inodes -x -d 3 {directory} shows where they are"),
        )
    } else {
        return None;
    };
    Some(Finding::new(what, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_a_read_only_or_full_file_system() {
        let fine = FileSystem { directory: "/data".into(), bytes: (10 << 20, 100 << 20), ..FileSystem::default() };
        assert_eq!(finding(&fine), None);
        for (disk, words) in [
            (FileSystem { is_read_only: true, ..fine.clone() }, "read-only"),
            (FileSystem { bytes: (0, 100 << 20), ..fine.clone() }, "is full: 0 B of 100.0 MiB"),
            (FileSystem { bytes: (4 << 20, 100 << 20), ..fine.clone() }, "almost full"),
            (FileSystem { inodes: (3, 1000), ..fine.clone() }, "3 of 1000 inodes"),
        ] {
            assert!(finding(&disk).unwrap().what.contains(words), "{words}");
        }
    }

    #[test]
    fn an_unreadable_directory_is_not_checked() {
        let directory = tempfile::tempdir().unwrap();
        let errors = || file_systems(directory.path()).into_iter().filter(Result::is_err).count();
        assert_eq!(errors(), 0);
        // Root cannot read a loop of links either.
        std::os::unix::fs::symlink("server", directory.path().join("server")).unwrap();
        assert_eq!(errors(), 1);
        let machine = LocalMachine::find(Some(directory.path().to_owned()), None);
        assert!(super::super::process(&machine).unwrap().gaps[0].starts_with("cannot read all of"));
    }
}
