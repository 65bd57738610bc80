//! A data directory on a loop device, for power failures and full disks. The backing file holds only what the file system
//! has written to the device.

use crate::need::Need;
use crate::process::check;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// The requirements of [`Machine::use_own_disk`](crate::cluster::Machine::use_own_disk).
pub const NEEDS: &[Need] = &[Need::Program("mke2fs"), Need::File("/dev/loop-control")];

#[derive(Debug)]
pub(crate) struct Disk {
    backing: TempDir,
    mount_point: PathBuf,
}

fn run(command: &mut Command) {
    check(command, None).unwrap_or_else(|error| panic!("{error:#}"));
}

impl Disk {
    pub(crate) fn new(mount_point: &Path) -> Self {
        let backing = tempfile::tempdir().expect("create a directory");
        let disk = Self { backing, mount_point: mount_point.to_owned() };

        fs::create_dir_all(mount_point).expect("create the mount point");
        run(Command::new("mke2fs").args(["-qF", "-t", "ext4"]).arg(disk.file()).arg("1G"));
        disk.mount();
        disk
    }

    fn file(&self) -> PathBuf {
        self.backing.path().join("disk")
    }

    /// The options turn off the periodic commit and the flush on rename, which would hide a missing fsync.
    fn mount(&self) {
        let options = "loop,commit=600,noauto_da_alloc,noinit_itable";
        run(Command::new("mount").args(["-o", options]).arg(self.file()).arg(&self.mount_point));
    }

    /// Drops all unwritten data. `release` must unmount what is on the disk, and its own writes are dropped too.
    pub(crate) fn lose_unwritten_data(&self, release: &mut Command) {
        let copy = self.backing.path().join("copy");
        run(Command::new("cp").arg("--sparse=always").arg(self.file()).arg(&copy));

        run(release);
        run(Command::new("umount").arg("--lazy").arg(&self.mount_point));

        fs::rename(copy, self.file()).expect("replace the disk");
        self.mount();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Err(error) = check(Command::new("umount").arg("--lazy").arg(&self.mount_point), None) {
            eprintln!("{error:#}");
        }
    }
}
