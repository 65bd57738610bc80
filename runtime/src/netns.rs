//! The files on which pods' network namespaces are mounted.
//!
//! They are in `/run/netns` and have containerd's names, because CNI plugins that run in pods mount only that directory.
//! Other programs use it too, so a link in the runtime's state directory records each file that belongs to rk. For a pod of
//! an earlier release, that path is the mount point itself.

use crate::runtime::unmount;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

const DIR: &str = "/run/netns";

pub(crate) fn new_path() -> PathBuf {
    let id = format!("{:032x}", rand::random::<u128>());
    Path::new(DIR).join(format!("cni-{}-{}-{}-{}-{}", &id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..]))
}

/// Call it before the shim creates the file at `path`.
pub(crate) fn register(link: &Path, path: &Path) -> io::Result<()> {
    release(link);
    fs::DirBuilder::new().recursive(true).mode(0o755).create(DIR)?;
    symlink(path, link)
}

/// Unmounts the namespace, and removes its file and the link. Succeeds if they do not exist.
pub(crate) fn release(link: &Path) {
    let target = fs::read_link(link).ok().filter(|target| target.parent() == Some(Path::new(DIR)));
    for path in target.as_deref().into_iter().chain([link]) {
        unmount(path);
        if let Err(error) = fs::remove_file(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(?path, %error, "cannot remove the pod's network namespace file");
            return;
        }
    }
}
