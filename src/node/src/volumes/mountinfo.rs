//! Queries the kernel's mount table, for setting up and tearing down a pod's volumes.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use nix::fcntl::OFlag;
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{major, minor};
use runtime::mountinfo::{self, Mount};

/// Mount points at or below `root`, the newest first.
pub(crate) fn mounts_below(root: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(points_below(&mountinfo::read()?, root))
}

fn points_below(table: &[u8], root: &Path) -> Vec<PathBuf> {
    let points = mountinfo::parse(table).map(Mount::point);
    let mut found: Vec<PathBuf> = points.filter(|p| p.starts_with(root)).collect();
    found.reverse();
    found
}

/// Whether `path` is a mount point. It checks only that path, because the whole table grows with every volume.
pub(crate) fn is_mounted(path: &Path) -> bool {
    let parent = path.parent().and_then(|parent| mount_id(parent).ok());
    mount_id(path).is_ok_and(|mount| parent.is_some_and(|parent| parent != mount))
}

/// The ID of the mount that contains `path`.
pub(super) fn mount_id(path: &Path) -> io::Result<String> {
    let file = fs::OpenOptions::new().read(true).custom_flags(OFlag::O_PATH.bits()).open(path)?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let number = info.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    number.map(|number| number.trim().to_owned()).ok_or_else(|| io::ErrorKind::Unsupported.into())
}

/// The IDs of the writable mounts whose files have SELinux labels of their own.
pub(super) struct LabeledMounts(Vec<Vec<u8>>);

impl LabeledMounts {
    pub(super) fn read() -> io::Result<Self> {
        Ok(Self::parse(&mountinfo::read()?))
    }

    fn parse(table: &[u8]) -> Self {
        let writable = mountinfo::parse(table).filter(|mount| mount.options().any(|option| option == b"rw"));
        let labeled = writable.filter(|mount| mount.super_options().any(|option| option == b"seclabel"));

        Self(labeled.map(|mount| mount.id.to_vec()).collect())
    }

    pub(super) fn contain(&self, path: &Path) -> bool {
        mount_id(path).is_ok_and(|id| self.0.contains(&id.into_bytes()))
    }
}

/// Mounts a tmpfs at `path`, unless one is there. As upstream does, it is world-writable with the sticky bit.
pub(crate) fn mount_tmpfs(path: &Path, size: Option<u64>) -> io::Result<()> {
    if is_mounted(path) {
        return Ok(());
    }
    let options = match size {
        Some(size) => format!("mode=1777,size={size}"),
        None => "mode=1777".to_owned(),
    };
    let attempt = |options: &str| mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some(options));
    // Secrets must not reach the disk through swap. Kernels before 6.4 reject the option, and log that each time.
    static LACKS_NOSWAP: AtomicBool = AtomicBool::new(false);
    if !LACKS_NOSWAP.load(Ordering::Relaxed) {
        match attempt(&format!("{options},noswap")) {
            Err(nix::errno::Errno::EINVAL) => {}
            mounted => return Ok(mounted?),
        }
    }
    attempt(&options)?;
    LACKS_NOSWAP.store(true, Ordering::Relaxed);
    Ok(())
}

/// Whether `path` is a mount point, without accessing it, because that would block on a dead file server.
pub(crate) fn is_listed(path: &Path) -> io::Result<bool> {
    Ok(mounts_below(path)?.iter().any(|point| point == path))
}

/// Whether the block device with this number is mounted anywhere.
pub(crate) fn is_device_mounted(device: u64) -> io::Result<bool> {
    Ok(!mounts_of(device)?.is_empty())
}

/// The mount points of the block device with this number.
pub(super) fn mounts_of(device: u64) -> io::Result<Vec<PathBuf>> {
    let number = format!("{}:{}", major(device), minor(device));
    let table = mountinfo::read()?;
    let mounts = mountinfo::parse(&table).filter(|mount| mount.device == number.as_bytes());
    Ok(mounts.map(Mount::point).collect())
}

/// The mount point that contains `path`, and whether it has shared propagation.
pub(crate) fn propagation(path: &Path) -> io::Result<Option<(PathBuf, bool)>> {
    Ok(propagation_in(&mountinfo::read()?, path))
}

fn propagation_in(table: &[u8], path: &Path) -> Option<(PathBuf, bool)> {
    mountinfo::containing(table, path).map(|mount| (mount.point(), mount.is_shared))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::os::unix::ffi::OsStringExt;
    use std::os::unix::fs::PermissionsExt;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn detects_mount_point_without_the_table() {
        assert!(is_mounted(Path::new("/proc")));
        assert!(!is_mounted(Path::new("/proc/self")) && !is_mounted(Path::new("/no/such/path")));
    }

    #[test]
    fn tmpfs_is_world_writable_and_sticky() {
        if !nix::unistd::geteuid().is_root() {
            skip::because!("not root");
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let at = folder.path().to_owned();
        // The mount is private to this thread and ends with it.
        let mode = std::thread::spawn(move || {
            let none: Option<&str> = None;
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
            mount_tmpfs(&at, None).unwrap();
            fs::metadata(&at).unwrap().permissions().mode() & 0o7777
        });
        assert_eq!(mode.join().unwrap(), 0o1777);
    }

    #[test]
    fn finds_mounts_below_a_directory_newest_first() {
        let table = b"36 35 98:0 / /pods/u1/a rw - tmpfs tmpfs rw\n37 35 98:0 / /pods/u1/a/b\\040c rw - ext4 x rw\n\
                      38 35 98:0 / /pods/u10 rw - ext4 x rw\n";
        let found = points_below(table, Path::new("/pods/u1"));
        assert_eq!(found, [Path::new("/pods/u1/a/b c"), Path::new("/pods/u1/a")]);
    }

    #[test]
    fn only_writable_mounts_with_seclabel_are_labeled() {
        let table = b"1 0 8:1 / / rw,relatime shared:1 - xfs /dev/sda1 rw,seclabel,attr2\n\
            2 1 8:1 /a /b ro - xfs /dev/sda1 rw,seclabel\n3 1 0:9 / /seclabel rw - nfs4 s:/seclabel rw,vers=4.2\n";
        assert_eq!(LabeledMounts::parse(table).0, [b"1"]);
    }

    #[test]
    fn non_utf8_names_hide_no_other_mounts() {
        let table = b"1 0 8:1 /cache/\xff /pods/u2/part rw - ext4 x rw\n2 0 8:1 / /pods/u1/\xfe rw - ext4 x rw\n\
                      3 0 8:1 / /pods/u1/a rw - ext4 x rw\n";
        let odd = PathBuf::from(OsString::from_vec(b"/pods/u1/\xfe".to_vec()));
        assert_eq!(points_below(table, Path::new("/pods/u1")), [PathBuf::from("/pods/u1/a"), odd]);
    }

    #[test]
    fn topmost_mount_determines_shared_propagation() {
        let table =
            b"1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n2 1 8:2 / /data rw,noatime master:3 - ext4 /dev/sda2 rw\n";
        let of = |path: &str| propagation_in(table, Path::new(path)).unwrap();
        assert_eq!(of("/var/lib"), (PathBuf::from("/"), true));
        assert_eq!(of("/data/x"), (PathBuf::from("/data"), false));
    }
}
