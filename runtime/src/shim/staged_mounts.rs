//! Moves volumes from where libcontainer has mounted them to their destinations, once the process is inside its root.
//!
//! libcontainer works with paths of the host. It follows the links in a volume, which another container can change at any
//! time, and a volume that lands on `/` or `/dev` would lead its later steps to the host's files. So it never mounts inside
//! a volume. It also creates devices and links in `/dev`, which must not end up in a volume there.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use crate::bundle;
use crate::container_path;
use crate::spec::{Mount, MountKind, Propagation};
use crate::sys;
use crate::tenant_files::Handle;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, SFlag, mkdirat, mknodat};
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

const DEV: &str = "/dev";
const SHM: &str = "/dev/shm";
const NONE: Option<&str> = None;

#[derive(Debug)]
pub(super) struct StagedMounts {
    /// All volumes in the order of mounting, including those that are already in place.
    volumes: Vec<Volume>,
    /// Set if a volume is mounted at `/dev`.
    is_dev_read_only: Option<bool>,
}

#[derive(Debug)]
struct Volume {
    staged_at: PathBuf,
    destination: PathBuf,
    /// libcontainer leaves the propagation like that of the source.
    propagation: Propagation,
}

impl StagedMounts {
    pub(super) fn new(mounts: &[Mount]) -> Self {
        let volume = |(index, mount): (usize, &Mount)| Volume {
            staged_at: bundle::initial_target(mounts, index),
            destination: mount.destination.clone(),
            propagation: mount.propagation,
        };
        let mut volumes: Vec<_> = mounts.iter().enumerate().map(volume).collect();
        let is_dev =
            |mount: &Mount| mount.destination == Path::new(DEV) && matches!(mount.kind, MountKind::Bind { .. });
        let dev = mounts.iter().rposition(is_dev);
        // As with containerd, the container keeps the pod's shared memory.
        if let Some(index) = dev {
            let shm = Volume { staged_at: SHM.into(), destination: SHM.into(), propagation: Propagation::Private };
            volumes.insert(index + 1, shm);
        }
        Self { volumes, is_dev_read_only: dev.map(|index| mounts[index].readonly) }
    }

    /// An error includes the volume's destination.
    pub(super) fn apply(&self) -> Result<(), (&Path, io::Error)> {
        let in_dev = |error| (Path::new(DEV), error);
        let root = Handle::of_host_path("/").map_err(in_dev)?;
        let dev = container_path::find_dir(&root, Path::new(DEV)).map_err(in_dev)?;
        // A mount cannot be moved out of a shared one.
        mount(NONE, DEV, NONE, MsFlags::MS_PRIVATE, NONE).map_err(|errno| in_dev(errno.into()))?;
        // A volume at `/dev` hides the other staged volumes, so open all of them first.
        let mut sources = Vec::new();
        for volume in &self.volumes {
            let source = container_path::find(&root, &volume.staged_at);
            sources.push(source.map_err(|error| (volume.destination.as_path(), error))?);
        }
        for (volume, source) in self.volumes.iter().zip(sources) {
            self.finish(volume, &source, &root, &dev.proc_path())
                .map_err(|error| (volume.destination.as_path(), error))?;
        }
        match self.is_dev_read_only {
            Some(true) => {
                container_path::find_dir(&root, Path::new(DEV)).and_then(sys::mount::set_read_only).map_err(in_dev)
            }
            _ => Ok(()),
        }
    }

    fn finish(&self, volume: &Volume, source: &Handle, root: &Handle, own_dev: &Path) -> io::Result<()> {
        let is_staged = volume.staged_at != volume.destination;
        if is_staged || (volume.destination == Path::new(SHM) && self.is_dev_read_only.is_some()) {
            let is_dir = source.metadata().is_dir();
            if self.is_dev_read_only.is_none() && volume.destination.parent() == Some(Path::new(DEV)) {
                remove_default_entry(&volume.destination, is_dir)?;
            }
            let target = open_mount_point(root, &volume.destination, is_dir)?;
            mount(Some(&source.proc_path()), &target.proc_path(), NONE, MsFlags::MS_MOVE, NONE)?;
            let stage = own_dev.join(volume.staged_at.file_name().unwrap_or_default());
            if is_dir { fs::remove_dir(stage)? } else { fs::remove_file(stage)? }
        }
        let flag = match volume.propagation {
            Propagation::Private => MsFlags::MS_PRIVATE,
            Propagation::HostToContainer => MsFlags::MS_SLAVE,
            Propagation::Bidirectional => MsFlags::MS_SHARED,
        };
        Ok(mount(NONE, &source.proc_path(), NONE, flag | MsFlags::MS_REC, NONE)?)
    }
}

/// Removes a link or device of libcontainer that the volume cannot cover.
fn remove_default_entry(path: &Path, is_for_dir: bool) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(entry) if entry.is_symlink() || (is_for_dir && !entry.is_dir()) => fs::remove_file(path),
        _ => Ok(()),
    }
}

/// Finds a resolved path, and creates it if necessary. A link in it is an error.
pub(super) fn open_mount_point(root: &Handle, path: &Path, is_dir: bool) -> io::Result<Handle> {
    let (parent, name) = (path.parent().unwrap_or(path), path.file_name().unwrap_or_default());
    container_path::create_dirs(root, parent)?;
    let parent = container_path::find_dir(root, parent)?;
    let at = Some(parent.as_raw_fd());
    let created = match is_dir {
        true => mkdirat(at, name, Mode::from_bits_truncate(0o755)),
        false => mknodat(at, name, SFlag::S_IFREG, Mode::from_bits_truncate(0o644), 0),
    };
    // For a path that exists, the creation can fail in several ways.
    let opened = container_path::find(root, path);
    let target = opened.map_err(|error| created.err().map_or(error, io::Error::from))?;
    if target.metadata().is_symlink() { Err(Errno::ELOOP.into()) } else { Ok(target) }
}
