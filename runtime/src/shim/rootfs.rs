//! Mounts a container's root file system from its image layers and a writable layer, and reads its users and groups.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use super::user_namespace::UserNamespace;
use crate::overlay;
use crate::records::ContainerRecord;
use crate::sys;
use crate::tenant_files::{Confine, Handle, Reopener};
use std::fs;
use std::io;
use std::os::unix::fs::lchown;
use std::path::PathBuf;

/// Limits how much of a passwd or group file is read.
const MAX_TEXT: u64 = 4 << 20;

/// Mounts the overlay and returns its path. It stays mounted until the runtime removes the container. With a user
/// namespace, the image's files are idmapped and the writable layer belongs to the pod's root.
#[expect(clippy::disallowed_methods, reason = "these directories belong to the node")]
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
        lchown(subdir("upper"), Some(users.first), Some(users.first))?;
    }
    overlay::mount_layers(&snapshots, &record.layers, &record.writable, record.file_label())?;
    std::env::set_current_dir("/")?;
    Ok(subdir("rootfs"))
}

/// Reads the start of a text file in the container. It is empty if the file is missing or is not a regular file.
pub(super) fn read_text(root: &Handle, path: &str, reopener: &Reopener) -> io::Result<String> {
    match Handle::find(root, path, Confine::InRoot).and_then(|file| reopener.read_prefix(&file, MAX_TEXT)) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidInput) => {
            Ok(String::new())
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tenant_files::tests::Tripwire;

    #[test]
    fn files_are_looked_up_as_the_container_sees_them() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("etc")).unwrap();
        fs::write(dir.path().join("real"), "inside").unwrap();
        std::os::unix::fs::symlink("/real", dir.path().join("etc/passwd")).unwrap();
        let fifo = Tripwire::at(&dir.path().join("etc/group"));
        let root = Handle::of_host_path(dir.path()).unwrap();
        let read = |path| read_text(&root, path, &Reopener::new().unwrap()).unwrap();

        assert_eq!(["/etc/passwd", "/etc/group", "/etc/missing"].map(read), ["inside", "", ""]);
        assert!(!fifo.was_opened());
    }
}
