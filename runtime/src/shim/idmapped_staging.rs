//! Stages the mounts of a container with a user namespace where its root user can reach them.
//!
//! libcontainer mounts them as the container's root, which is unprivileged on the host and cannot traverse the
//! directories above images and volumes. So the mounts are cloned into a world-accessible directory, and volumes are
//! idmapped to the pod's IDs. That directory and the rootfs are in a private mount namespace, invisible to the host,
//! and disappear with the container.

use super::user_namespace::UserNamespace;
use crate::bundle::{BundleInputs, device};
use crate::spec::{ContainerSpec, Mount, MountKind, Propagation};
use crate::sys;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

/// Common host directories that are not needed while creating a container. The staging tmpfs covers the first that
/// exists.
const STAGING_DIRS: &[&str] = &["/dev/shm", "/mnt", "/srv"];

/// Enters a new mount namespace, whose mounts do not propagate to the host.
pub(super) fn unshare_mounts() -> io::Result<()> {
    let none: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
    Ok(())
}

/// Stages all mounts and rewrites their paths in `spec` and `inputs`. The directory `needed` stays visible.
/// The files below `shifted` already belong to the pod's IDs.
pub(super) fn stage_mounts(
    users: &UserNamespace,
    needed: &Path,
    shifted: &Path,
    spec: &mut ContainerSpec,
    inputs: &mut BundleInputs,
) -> io::Result<()> {
    // Clone the mounts before the staging directory covers any of them.
    let rootfs = DetachedMount::plain(&inputs.rootfs)?;
    let shm = DetachedMount::plain(&inputs.shm)?;
    let mut volumes = Vec::new();
    for mount in &mut spec.mounts {
        if let MountKind::Bind { source, .. } = &mut mount.kind {
            let copy = match source.starts_with(shifted) {
                true => DetachedMount::plain(source)?,
                false => {
                    DetachedMount { tree: users.idmapped_mount(source)?, is_dir: fs::metadata(&*source)?.is_dir() }
                }
            };
            volumes.push((source, copy));
        }
    }
    let stage = Stage::open(needed)?;
    inputs.rootfs = stage.put("rootfs", &rootfs)?;
    inputs.shm = stage.put("shm", &shm)?;
    for (n, (source, copy)) in volumes.into_iter().enumerate() {
        *source = stage.put(&format!("volume-{n}"), &copy)?;
    }
    for (n, node) in inputs.devices.iter().filter(|node| !device::is_default(node)).enumerate() {
        if spec.mounts.iter().all(|mount| mount.destination != node.path) {
            let source = stage.create_device(&format!("device-{n}"), node)?;
            if let Some(labels) = &inputs.selinux {
                crate::selinux::set_label(&source, &labels.file)?;
            }
            spec.mounts.push(Mount {
                destination: node.path.clone(),
                kind: MountKind::Bind { source, recursive_readonly: false },
                readonly: false,
                propagation: Propagation::Private,
            });
        }
    }
    Ok(())
}

/// A cloned mount that is not attached yet.
struct DetachedMount {
    tree: OwnedFd,
    is_dir: bool,
}

impl DetachedMount {
    /// Clones a directory whose files already belong to the pod's IDs.
    fn plain(dir: &Path) -> io::Result<Self> {
        Ok(Self { tree: sys::mount::clone_tree(dir, true)?, is_dir: true })
    }
}

struct Stage(PathBuf);

impl Stage {
    fn open(needed: &Path) -> io::Result<Self> {
        let path = STAGING_DIRS.iter().map(Path::new).find(|path| path.is_dir() && !needed.starts_with(path));
        let path = path.ok_or_else(|| {
            io::Error::other(format!("none of the directories {STAGING_DIRS:?} can be used to stage mounts"))
        })?;
        mount(Some("stage"), path, Some("tmpfs"), MsFlags::empty(), Some("mode=0755"))?;
        Ok(Self(path.to_owned()))
    }

    fn put(&self, name: &str, copy: &DetachedMount) -> io::Result<PathBuf> {
        let path = self.0.join(name);
        if copy.is_dir {
            fs::create_dir(&path)?;
        } else {
            File::create_new(&path)?;
        }
        sys::mount::attach(&copy.tree, &path)?;
        Ok(path)
    }

    /// Creates a device node, which the container's root cannot do. It keeps the host's owner, so the pod's root only
    /// has its world permissions.
    fn create_device(&self, name: &str, node: &device::Node) -> io::Result<PathBuf> {
        let path = self.0.join(name);
        let kind = if node.kind == 'b' { SFlag::S_IFBLK } else { SFlag::S_IFCHR };
        mknod(&path, kind, Mode::empty(), makedev(node.major.into(), node.minor.into()))?;
        chown(&path, Some(node.uid), Some(node.gid))?;
        fs::set_permissions(&path, Permissions::from_mode(node.mode))?;
        Ok(path)
    }
}
