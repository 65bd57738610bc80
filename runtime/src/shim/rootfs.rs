//! Mounts a container's root file system from its image layers and a writable layer, and accesses files in it without
//! escaping it.

use super::user_namespace::UserNamespace;
use crate::overlay;
use crate::records::ContainerRecord;
use crate::sys;
use crate::sys::fs::{Confine, open_confined};
use nix::fcntl::AtFlags;
use nix::unistd::{Gid, Uid, fchownat};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::chown;
use std::path::{Component, Path, PathBuf};

/// Limits how much of a passwd or group file is read.
const MAX_TEXT: u64 = 4 << 20;

/// Mounts the overlay and returns its path. It stays mounted until the runtime removes the container. With a user
/// namespace, the image's files are idmapped and the writable layer belongs to the pod's root.
pub(super) fn mount_overlay(record: &ContainerRecord, users: Option<&UserNamespace>) -> io::Result<PathBuf> {
    let subdir = |name: &str| record.writable.join(name);
    for name in ["upper", "work", "rootfs"] {
        fs::create_dir_all(subdir(name))?;
    }
    let mut snapshots = record.snapshots.clone();
    if let Some(users) = users {
        let shifted = users.idmapped_mount(&snapshots)?;
        snapshots = subdir("snapshots");
        fs::create_dir_all(&snapshots)?;
        sys::mount::attach(shifted, &snapshots)?;
        chown(subdir("upper"), Some(users.first), Some(users.first))?;
    }
    overlay::mount_layers(&snapshots, &record.layers, &record.writable, record.file_label())?;
    std::env::set_current_dir("/")?;
    Ok(subdir("rootfs"))
}

/// Reads a text file in the container. Empty if it does not exist.
pub(super) fn read_text(rootfs: &Path, path: &str) -> io::Result<String> {
    let root = File::open(rootfs)?;
    let relative = Path::new(path.trim_start_matches('/'));
    let file = match open_confined(&root, relative, libc::O_RDONLY | libc::O_NONBLOCK, 0, Confine::InRoot) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
        other => File::from(other?),
    };
    if !file.metadata()?.is_file() {
        return Ok(String::new());
    }
    let mut text = Vec::new();
    file.take(MAX_TEXT).read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Creates a directory and its parents if missing. `owner` is the host ID of the container's root user, if it is not
/// root.
pub(crate) fn ensure_dir(rootfs: &Path, path: &str, owner: Option<u32>) -> io::Result<()> {
    let root = File::open(rootfs)?;
    let mut done = PathBuf::new();
    for component in Path::new(path).components() {
        let Component::Normal(name) = component else { continue };
        let parent = open_confined(&root, &done, libc::O_PATH | libc::O_DIRECTORY, 0, Confine::InRoot)?;
        done.push(name);
        if open_confined(&root, &done, libc::O_PATH, 0, Confine::InRoot).is_ok() {
            continue;
        }
        let parent = Some(parent.as_raw_fd());
        nix::sys::stat::mkdirat(parent, name, nix::sys::stat::Mode::from_bits_truncate(0o755))?;
        if let Some(id) = owner {
            let (uid, gid) = (Uid::from_raw(id), Gid::from_raw(id));
            fchownat(parent, name, Some(uid), Some(gid), AtFlags::AT_SYMLINK_NOFOLLOW)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_looked_up_as_the_container_sees_them() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("etc")).unwrap();
        fs::write(dir.path().join("real"), "inside").unwrap();
        std::os::unix::fs::symlink("/real", dir.path().join("etc/passwd")).unwrap();
        assert_eq!(read_text(dir.path(), "/etc/passwd").unwrap(), "inside");
        assert_eq!(read_text(dir.path(), "/etc/group").unwrap(), "");
    }

    #[test]
    fn symlink_cannot_redirect_new_directory_outside_rootfs() {
        let dir = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(outside.path(), dir.path().join("out")).unwrap();
        assert!(ensure_dir(dir.path(), "/out/x", None).is_err());
        assert!(!outside.path().join("x").exists());
        ensure_dir(dir.path(), "/a/b", None).unwrap();
        assert!(dir.path().join("a/b").is_dir());
    }
}
