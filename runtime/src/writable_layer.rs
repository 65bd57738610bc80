//! Adds symbolic links and libraries to a container's writable layer, before the shim mounts it.
//!
//! The runtime does this instead of the shim, because a shim outlives upgrades and may not know these edits. They are
//! made through a temporary overlay, so the kernel handles layers, whiteouts and the attributes of directories. Every
//! path is resolved inside the container's root.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use crate::container_path::{KERNEL_DIRS, create_dirs, find_dir};
use crate::dir_tree::discard;
use crate::records::ContainerRecord;
use crate::spec::{ContainerSpec, MountKind};
use crate::tenant_files::Handle;
use crate::{libraries, overlay, userns_ids};
use nix::errno::Errno;
use nix::fcntl::readlinkat;
use nix::mount::{MntFlags, umount2};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{UnlinkatFlags, symlinkat, unlinkat};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

/// Changes to a new container's root file system. All paths are absolute paths in the container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LayerEdits {
    /// Symbolic links, as (path, target). They replace files and links of the image, but not mounts. Of two links with
    /// the same path, the later one is created.
    pub links: Vec<(PathBuf, PathBuf)>,
    /// Destinations of file mounts that must replace a symbolic link of the image instead of following it.
    pub mount_points: Vec<PathBuf>,
    /// Directories whose mounts and `links` are registered with the dynamic loader. Earlier ones take precedence.
    pub library_dirs: Vec<PathBuf>,
}

/// Creates the container's writable layer with the edits. `first_id` is the host ID of the container's root user, if it
/// is not root. Blocks.
pub(crate) fn prepare(record: &ContainerRecord, edits: &LayerEdits, first_id: Option<u32>) -> io::Result<()> {
    // The kernel does not mount the directories of a volatile overlay twice, so this overlay has its own.
    let staging = record.writable.join("staging");
    let [staged, work, rootfs] = ["upper", "work", "rootfs"].map(|name| staging.join(name));
    let upper = record.writable.join("upper");
    overlay::in_private_mounts(|| {
        umask(Mode::from_bits_truncate(0o022));
        #[expect(clippy::disallowed_methods, reason = "these directories belong to the node")]
        [&staged, &work, &rootfs, &upper].into_iter().try_for_each(fs::create_dir_all)?;
        overlay::mount_layers(&record.snapshots, &record.layers, &staging, record.file_label())?;
        apply(&rootfs, &record.spec, edits)?;
        Ok(umount2(&rootfs, MntFlags::MNT_DETACH)?)
    })?;
    if let Some(first_id) = first_id {
        shift_owners(&staged, first_id)?;
    }
    for entry in fs::read_dir(&staged)? {
        let entry = entry?;
        fs::rename(entry.path(), upper.join(entry.file_name()))?;
    }
    discard(&staging);
    Ok(())
}

fn apply(rootfs: &Path, spec: &ContainerSpec, edits: &LayerEdits) -> io::Result<()> {
    let root = Handle::of_host_path(rootfs)?;
    let in_image = |path: &Path| !KERNEL_DIRS.iter().any(|dir| path.starts_with(dir));
    let mut mounted = BTreeSet::new();
    for mount in spec.mounts.iter().filter(|mount| edits.mount_points.contains(&mount.destination)) {
        let is_file = matches!(&mount.kind, MountKind::Bind { source, .. } if !source.is_dir());
        if is_file && in_image(&mount.destination) {
            mounted.insert(clear_mount_point(&root, &mount.destination).map_err(at(&mount.destination))?);
        }
    }
    for (path, target) in &edits.links {
        if in_image(path) && spec.mounts.iter().all(|mount| mount.destination != *path) {
            create_link(&root, path, target, &mounted).map_err(at(path))?;
        }
    }
    libraries::register(rootfs, &edits.library_dirs, &spec.mounts, &edits.links, None).map_err(at(Path::new("/etc")))
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// A directory entry of the container, which need not exist.
struct Location {
    dir: Handle,
    name: OsString,
    /// Without symbolic links in the directory part.
    resolved: PathBuf,
}

impl Location {
    /// Creates the missing parent directories.
    fn new(root: &Handle, path: &Path) -> io::Result<Self> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Err(Errno::EINVAL.into()) };
        let parent = create_dirs(root, parent)?;
        Ok(Self { dir: find_dir(root, &parent)?, name: name.to_owned(), resolved: parent.join(name) })
    }

    fn remove(&self) -> io::Result<()> {
        match unlinkat(Some(self.dir.as_raw_fd()), self.name.as_os_str(), UnlinkatFlags::NoRemoveDir) {
            Ok(()) | Err(Errno::ENOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

fn clear_mount_point(root: &Handle, path: &Path) -> io::Result<PathBuf> {
    let location = Location::new(root, path)?;
    if readlinkat(Some(location.dir.as_raw_fd()), location.name.as_os_str()).is_ok() {
        location.remove()?;
    }
    Ok(location.resolved)
}

fn create_link(root: &Handle, path: &Path, target: &Path, mounted: &BTreeSet<PathBuf>) -> io::Result<()> {
    let location = Location::new(root, path)?;
    // If the image links one directory to another, the link may have the same location as its target.
    let absolute = path.parent().unwrap_or(path).join(target);
    let is_own_target = path.file_name() == target.file_name()
        && Location::new(root, &absolute).is_ok_and(|target| target.resolved == location.resolved);
    if is_own_target || mounted.contains(&location.resolved) {
        return Ok(());
    }
    location.remove()?;
    Ok(symlinkat(target, Some(location.dir.as_raw_fd()), location.name.as_os_str())?)
}

/// Gives the files below `top` the owners that the shim's idmapped mount gives to the image's files.
fn shift_owners(top: &Path, first_id: u32) -> io::Result<()> {
    let shift = |id: u32| (id < userns_ids::SIZE).then(|| first_id + id);
    let mut dirs = vec![top.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            lchown(entry.path(), shift(metadata.uid()), shift(metadata.gid()))?;
            if metadata.is_dir() {
                dirs.push(entry.path());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container_path::MAX_COMPONENTS;
    use std::os::unix::fs::symlink;

    fn link(root: &Path, path: &str, target: &str) -> io::Result<()> {
        let edits = LayerEdits { links: vec![(path.into(), target.into())], ..LayerEdits::default() };
        apply(root, &ContainerSpec::default(), &edits)
    }

    #[test]
    fn links_of_the_image_resolve_inside_the_root() {
        let (top, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let root = top.path().join("root");
        fs::create_dir(&root).unwrap();
        symlink(outside.path(), root.join("absolute")).unwrap();
        symlink("../../up", root.join("relative")).unwrap();
        link(&root, "/absolute/a", "one").unwrap();
        link(&root, "/relative/b", "two").unwrap();
        let inside = root.join(outside.path().strip_prefix("/").unwrap());
        assert_eq!(fs::read_link(inside.join("a")).unwrap(), Path::new("one"));
        assert_eq!(fs::read_link(root.join("up/b")).unwrap(), Path::new("two"));
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
        assert_eq!(fs::read_dir(top.path()).unwrap().count(), 1);
    }

    #[test]
    fn link_does_not_replace_its_own_target() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("lib")).unwrap();
        fs::write(root.path().join("lib/liba.so"), "library").unwrap();
        symlink("lib", root.path().join("alias")).unwrap();
        link(root.path(), "/alias/liba.so", "/lib/liba.so").unwrap();
        assert_eq!(fs::read_to_string(root.path().join("lib/liba.so")).unwrap(), "library");
    }

    #[test]
    fn link_with_too_many_components_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        symlink("a/../".repeat(MAX_COMPONENTS), root.path().join("long")).unwrap();
        let error = link(root.path(), "/long/a.so", "target").unwrap_err();
        assert_eq!(error.kind(), io::Error::from(Errno::ENAMETOOLONG).kind());
    }

    #[test]
    fn errors_name_the_path() {
        let root = tempfile::tempdir().unwrap();
        symlink("loop", root.path().join("loop")).unwrap();
        fs::create_dir(root.path().join("dir")).unwrap();
        for path in ["/loop/a", "/dir"] {
            let error = link(root.path(), path, "target").unwrap_err().to_string();
            assert!(error.starts_with(&format!("{path}: ")), "{error}");
        }
    }
}
