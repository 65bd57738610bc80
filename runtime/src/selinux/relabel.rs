//! Changes the SELinux labels of volumes, which running containers may modify meanwhile.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use crate::dir_tree::{self, Entry, Visitor};
use crate::sys::fs::{get_xattr, set_xattr};
use crate::sys::mount::descriptor_path;
use crate::tenant_files::open_host_dir;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use tokio_util::sync::CancellationToken;

const ATTRIBUTE: &str = "security.selinux";
/// The host would stop working if one of these were relabeled.
const SYSTEM_DIRS: &str = "/ /bin /boot /dev /etc /etc/pki /home /lib /lib64 /opt /root /run /sbin /srv /tmp /usr \
    /var /var/lib /var/log";

/// Labels a file, or a directory and everything in it. Does nothing on a file system whose files have no labels of their
/// own, such as NFS or a mount with `context=`. Blocks.
pub fn relabel(path: &Path, label: &str, cancel: &CancellationToken) -> io::Result<()> {
    relabel_with(path, &mut |path| match cancel.is_cancelled() {
        true => Err(io::Error::other("the relabeling was cancelled")),
        false => set_label(path, label),
    })
}

/// Continues after a file that cannot be labeled, and returns the last error.
pub(super) fn relabel_all_possible(path: &Path, label: &str) -> io::Result<()> {
    let mut result = Ok(());
    relabel_with(path, &mut |path| {
        if let Err(error) = set_label(path, label) {
            result = Err(error);
        }
        Ok(())
    })?;
    result
}

fn relabel_with(path: &Path, set: &mut impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    let metadata = fs::metadata(&path)?;
    let is_same =
        |dir: &&str| fs::metadata(dir).is_ok_and(|dir| (dir.dev(), dir.ino()) == (metadata.dev(), metadata.ino()));
    if let Some(dir) = SYSTEM_DIRS.split_whitespace().find(is_same) {
        return Err(io::Error::other(format!("it is the host's {dir}")));
    }
    let mut labeler = Labeler { set, is_supported: true };
    let walked = if metadata.is_dir() { dir_tree::walk(open_host_dir(&path)?, &mut labeler) } else { Ok(()) };
    // The top comes last, so that its label shows that the work is complete.
    let result = walked.and_then(|()| labeler.label(&path));
    if labeler.is_supported { result } else { Ok(()) }
}

pub(super) fn has_label(path: &Path, label: &str) -> bool {
    get_xattr(path, ATTRIBUTE).is_ok_and(|value| value.strip_suffix(b"\0").unwrap_or(&value) == label.as_bytes())
}

/// Labels one file, without following a final link. Nothing is written if it has the label.
pub(crate) fn set_label(path: &Path, label: &str) -> io::Result<()> {
    if has_label(path, label) { Ok(()) } else { set_xattr(path, ATTRIBUTE, label.as_bytes()) }
}

struct Labeler<F> {
    set: F,
    is_supported: bool,
}

impl<F: FnMut(&Path) -> io::Result<()>> Labeler<F> {
    fn label(&mut self, path: &Path) -> io::Result<()> {
        (self.set)(path).inspect_err(|error| self.is_supported = error.kind() != io::ErrorKind::Unsupported)
    }
}

impl<F: FnMut(&Path) -> io::Result<()>> Visitor for Labeler<F> {
    /// Directories are labeled here, because mount points are not entered.
    fn enter(&mut self, dir: &File, _: &OsStr) -> io::Result<()> {
        self.label(&descriptor_path(dir).join("."))
    }

    fn entry(&mut self, entry: &Entry<'_>) -> io::Result<bool> {
        if entry.is_dir()? { Ok(true) } else { self.label(&entry.path()).map(|()| false) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inode(path: &Path) -> u64 {
        fs::symlink_metadata(path).unwrap().ino()
    }

    #[test]
    fn labels_every_entry_and_no_link_target() {
        let (volume, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir(volume.path().join("dir")).unwrap();
        fs::write(volume.path().join("dir/file"), "").unwrap();
        std::os::unix::fs::symlink(outside.path(), volume.path().join("link")).unwrap();
        let mut labeled = Vec::new();
        let mut record = |path: &Path| {
            labeled.push(inode(path));
            Ok(())
        };
        relabel_with(volume.path(), &mut record).unwrap();
        assert_eq!(labeled.last(), Some(&inode(volume.path())));
        let mut expected = ["", "dir", "dir/file", "link"].map(|name| inode(&volume.path().join(name)));
        labeled.sort_unstable();
        expected.sort_unstable();
        assert_eq!(labeled, expected);
    }

    #[test]
    fn file_system_without_labels_is_not_walked() {
        let volume = tempfile::tempdir().unwrap();
        ["a", "b"].iter().for_each(|name| fs::write(volume.path().join(name), "").unwrap());
        let mut calls = 0;
        let mut refuse = |_: &Path| {
            calls += 1;
            Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP))
        };
        relabel_with(volume.path(), &mut refuse).unwrap();
        assert_eq!(calls, 1);
    }

    #[test]
    fn cancellation_stops_the_walk() {
        let (volume, cancel) = (tempfile::tempdir().unwrap(), CancellationToken::new());
        fs::write(volume.path().join("file"), "").unwrap();
        cancel.cancel();
        let error = relabel(volume.path(), "u:r:t:s0", &cancel).unwrap_err().to_string();
        assert!(error.contains("cancelled") && !has_label(volume.path(), "u:r:t:s0"), "{error}");
    }

    #[test]
    fn system_directory_is_refused_under_any_name() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc", dir.path().join("volume")).unwrap();
        let error = relabel_with(&dir.path().join("volume"), &mut |_| panic!("nothing may be labeled")).unwrap_err();
        assert_eq!(error.to_string(), "it is the host's /etc");
    }
}
