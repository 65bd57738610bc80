//! Applies `fsGroup`: changes the group and permissions of a volume's files.
//!
//! Other pods may use the volume and modify it concurrently. Each step therefore starts from an open file descriptor
//! and follows no symlink. Otherwise, a symlink swapped in for a directory at the right moment would hand the host's
//! files to the group.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{AtFlags, OFlag};
use nix::unistd::{Gid, fchownat};
use runtime::dir_tree;

use super::volume_plugins::VolumeTarget;
use super::{VolumeError, hung_io, io_error};

/// Owner and group access to a directory, and setgid so that new files inherit the group.
const DIR_MODE_MASK: u32 = 0o2770;

/// A pod's fsGroup and its change policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FsGroup {
    pub(super) id: u32,
    /// Change the volume only if its root does not match (`OnRootMismatch`).
    pub(super) on_mismatch: bool,
}

/// Applies the pod's fsGroup to the volume at `path`, however many files it has.
pub(super) async fn apply(path: &Path, target: &VolumeTarget) -> Result<(), VolumeError> {
    let Some(FsGroup { id, on_mismatch }) = target.group else { return Ok(()) };
    let root = path.to_owned();
    let result = hung_io::run(&target.operation_key("group"), hung_io::BULK_TIMEOUT, move || {
        set_ownership(&root, id, on_mismatch)
    })
    .await;
    result.and_then(|result| result).map_err(io_error(path))
}

/// Makes everything below `root` owned by, readable and writable for `group`, and makes new files inherit it. With
/// `on_mismatch`, it does nothing if the root already matches. As in the kubelet, a file that cannot be changed is
/// only logged, because file systems such as exFAT have no owners.
pub(crate) fn set_ownership(root: &Path, group: u32, on_mismatch: bool) -> io::Result<()> {
    let top = fs::OpenOptions::new().read(true).custom_flags(OFlag::O_PATH.bits()).open(root)?;
    let meta = top.metadata()?;
    if on_mismatch && meta.gid() == group && meta.mode() & DIR_MODE_MASK == DIR_MODE_MASK {
        return Ok(());
    }

    let mut change = SetOwnership { group, failures: 0, first_failure: None };
    if meta.is_dir() {
        dir_tree::walk(top.try_clone()?, &mut change)?;
    }

    // Change the root last, because it marks the whole volume as done and this walk may be interrupted.
    change.apply(&top);
    if let Some((file, error)) = change.first_failure {
        let failures = change.failures;
        tracing::warn!(volume = ?root, failures, ?file, %error, "cannot apply fsGroup to all files; continuing");
    }
    Ok(())
}

struct SetOwnership {
    group: u32,
    failures: u64,
    first_failure: Option<(PathBuf, io::Error)>,
}

impl SetOwnership {
    /// Changes the mode even if the group cannot be changed.
    fn apply(&mut self, file: &File) {
        let group = Some(Gid::from_raw(self.group));
        let owned =
            fchownat(Some(file.as_raw_fd()), "", None, group, AtFlags::AT_EMPTY_PATH | AtFlags::AT_SYMLINK_NOFOLLOW);
        let granted = grant_group_access(file);

        if let Err(error) = owned.map_err(io::Error::from).and(granted) {
            self.failures += 1;
            self.first_failure.get_or_insert_with(|| (fs::read_link(fd_path(file)).unwrap_or_default(), error));
        }
    }
}

impl dir_tree::Visitor for SetOwnership {
    fn entry(&mut self, entry: &dir_tree::Entry<'_>) -> io::Result<bool> {
        let file = open_no_follow(&entry.path())?;
        self.apply(&file);
        Ok(file.metadata()?.is_dir())
    }
}

/// A path to an open file that is independent of its name.
fn fd_path(file: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Opens a path with `O_PATH`, without following a final symlink.
fn open_no_follow(at: &Path) -> io::Result<File> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW;
    fs::OpenOptions::new().read(true).custom_flags(flags.bits()).open(at)
}

/// Grants the owner and the group access to a file or directory. Symlinks are left unchanged.
fn grant_group_access(file: &File) -> io::Result<()> {
    let meta = file.metadata()?;
    if meta.is_symlink() {
        return Ok(());
    }
    let extra = if meta.is_dir() { DIR_MODE_MASK } else { 0o660 };
    fs::set_permissions(fd_path(file), fs::Permissions::from_mode(meta.mode() & 0o7777 | extra))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::mount::{MsFlags, mount};
    use nix::sched::{CloneFlags, unshare};
    use std::os::unix::fs::symlink;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    #[test]
    fn group_gets_access_to_the_volume_but_not_to_symlink_targets() {
        let (volume, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (file, secret) = (volume.path().join("a/b/file"), outside.path().join("secret"));
        fs::create_dir_all(volume.path().join("a/b")).unwrap();
        for path in [&file, &secret] {
            fs::write(path, "").unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o400)).unwrap();
        }
        symlink(outside.path(), volume.path().join("a/folder")).unwrap();
        symlink(&secret, volume.path().join("a/link")).unwrap();
        set_ownership(volume.path(), fs::metadata(volume.path()).unwrap().gid(), false).unwrap();
        assert_eq!((mode(&file), mode(&secret)), (0o660, 0o400));
        assert_eq!(mode(&volume.path().join("a/b")) & DIR_MODE_MASK, DIR_MODE_MASK);
    }

    /// The group may now write to the file, so it must not run as its owner.
    #[test]
    fn executables_lose_their_setuid_and_setgid_bits() {
        let volume = tempfile::tempdir().unwrap();
        let file = volume.path().join("program");
        fs::write(&file, "").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o6755)).unwrap();

        set_ownership(volume.path(), fs::metadata(volume.path()).unwrap().gid(), false).unwrap();
        assert_eq!(mode(&file), 0o775);
    }

    #[test]
    fn files_that_cannot_be_changed_are_skipped() {
        if !nix::unistd::geteuid().is_root() {
            skip::because!("not root");
            return;
        }
        let volume = tempfile::tempdir().unwrap();
        let (root, sealed) = (volume.path().to_owned(), volume.path().join("sealed"));
        fs::create_dir(&sealed).unwrap();
        fs::write(sealed.join("file"), "").unwrap();
        fs::write(root.join("file"), "").unwrap();
        symlink(&sealed, root.join("link")).unwrap();
        let group = fs::metadata(&root).unwrap().gid() + 1;
        let at = sealed.clone();
        // The mount is private to this thread and ends with it.
        let tried = std::thread::spawn(move || {
            let none: Option<&str> = None;
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
            mount(Some(&at), &at, none, MsFlags::MS_BIND, none).unwrap();
            mount(none, &at, none, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY, none).unwrap();
            set_ownership(&at, group, true)?;
            set_ownership(&root, group, true)
        });
        tried.join().unwrap().unwrap();

        let is_changed = |name| fs::symlink_metadata(volume.path().join(name)).unwrap().gid() == group;
        assert_eq!([".", "file", "link", "sealed"].map(is_changed), [true, true, true, false]);
    }

    #[test]
    fn directory_depth_is_not_limited_by_open_files() {
        let volume = tempfile::tempdir().unwrap();
        let deep = (0..1500).fold(volume.path().to_owned(), |path: PathBuf, _| path.join("d"));
        fs::create_dir_all(&deep).unwrap();
        fs::set_permissions(&deep, fs::Permissions::from_mode(0o700)).unwrap();
        set_ownership(volume.path(), fs::metadata(volume.path()).unwrap().gid(), false).unwrap();
        assert_eq!(mode(&deep) & DIR_MODE_MASK, DIR_MODE_MASK);
        dir_tree::remove(&volume.path().join("d")).unwrap();
    }

    #[test]
    fn symlink_in_place_of_a_directory_is_not_followed() {
        let (volume, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let link = volume.path().join("folder");
        symlink(outside.path(), &link).unwrap();
        let before = mode(outside.path());
        grant_group_access(&open_no_follow(&link).unwrap()).unwrap();
        assert_eq!(mode(outside.path()), before);
    }
}
