//! Mounts the host's `/dev` at `/dev` in a container, as CSI drivers need.
//!
//! libcontainer creates devices and symlinks in the container's `/dev`. In the host's, they would already exist or
//! would replace the host's own. So the host's `/dev` is staged inside the container's, and mounted over it last.

use crate::bundle::STAGED_DEV;
use crate::spec::{Mount, MountKind};
use nix::mount::{MsFlags, mount};
use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

const DEV: &str = "/dev";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HostDevMount {
    readonly: bool,
    /// Other mounts below `/dev`, parents first.
    inner: Vec<PathBuf>,
}

impl HostDevMount {
    /// `None` if the container has its own `/dev`.
    pub(super) fn from_mounts(mounts: &[Mount]) -> Option<Self> {
        let dev =
            mounts.iter().find(|m| m.destination == Path::new(DEV) && matches!(m.kind, MountKind::Bind { .. }))?;
        let below = |path: &&PathBuf| path.starts_with(DEV) && *path != Path::new(DEV);
        let mut inner: Vec<PathBuf> = mounts.iter().map(|m| &m.destination).filter(below).cloned().collect();
        inner.sort_by_key(|path| path.components().count());
        Some(Self { readonly: dev.readonly, inner })
    }

    /// Mounts the host's `/dev` over the container's. Call it inside the container, while it may still mount.
    pub(super) fn apply(&self) -> io::Result<()> {
        for path in &self.inner {
            let mount_point = staged_path(path);
            ensure_mount_point(path, &mount_point)?;
            bind(path, &mount_point)?;
        }
        bind(Path::new(STAGED_DEV), Path::new(DEV))?;
        if self.readonly {
            let none: Option<&str> = None;
            mount(none, DEV, none, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY, none)?;
        }
        Ok(())
    }
}

/// Where a path below `/dev` is while the host's `/dev` is staged.
fn staged_path(path: &Path) -> PathBuf {
    Path::new(STAGED_DEV).join(path.strip_prefix(DEV).unwrap_or(path))
}

/// Creates a file or directory to mount `path` on, if there is none.
fn ensure_mount_point(path: &Path, mount_point: &Path) -> io::Result<()> {
    if mount_point.exists() {
        return Ok(());
    }
    if fs::metadata(path)?.is_dir() {
        return fs::create_dir_all(mount_point);
    }
    mount_point.parent().map_or(Ok(()), fs::create_dir_all)?;
    OpenOptions::new().write(true).create_new(true).open(mount_point).map(drop)
}

fn bind(from: &Path, to: &Path) -> io::Result<()> {
    let none: Option<&str> = None;
    mount(Some(from), to, none, MsFlags::MS_BIND | MsFlags::MS_REC, none).map_err(io::Error::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Propagation;

    fn at(destination: &str, kind: MountKind) -> Mount {
        Mount { destination: destination.into(), kind, readonly: false, propagation: Propagation::Private }
    }

    #[test]
    fn mounts_below_dev_move_into_host_dev() {
        let bind = || MountKind::Bind { source: "/src".into(), recursive_readonly: false };
        let mounts = ["/dev/a/b", "/dev/termination-log", "/device", "/dev"].map(|path| at(path, bind()));
        let dev = HostDevMount::from_mounts(&mounts).unwrap();
        assert_eq!(dev.inner, ["/dev/termination-log", "/dev/a/b"].map(PathBuf::from));
        assert_eq!(staged_path(&dev.inner[1]), Path::new(STAGED_DEV).join("a/b"));
        assert_eq!(HostDevMount::from_mounts(&mounts[..3]), None);
        assert_eq!(HostDevMount::from_mounts(&[at("/dev", MountKind::Tmpfs { size: None, mode: None })]), None);
    }
}
