//! The directories that an image declares with `VOLUME`. As with containerd, each is a writable copy outside the overlay,
//! which is deleted with the container.
//!
//! Unlike with containerd, a path inside a pod's volume stays in that volume. A copy there would hide the volume's data, and
//! lose what the container writes.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use super::mount_points::{Entry, FileTree, is_in_kernel_dir};
use crate::images::DiskBudget;
use crate::records::ContainerRecord;
use crate::spec::{Mount, MountKind, Propagation};
use crate::tenant_files::Handle;
use crate::{container_path, dir_tree};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::lchown;
use std::path::{Path, PathBuf};

const MAX_VOLUMES: usize = 256;

/// Creates the directories, and returns their mounts, which precede those of `tree`. `owner` is the host ID of the
/// container's root user, if it is not root.
pub(super) fn create(
    record: &ContainerRecord,
    rootfs: &Path,
    tree: &FileTree,
    owner: Option<u32>,
) -> io::Result<Vec<Mount>> {
    if record.image.volumes.len() > MAX_VOLUMES {
        return Err(io::Error::other(format!("the image declares more than {MAX_VOLUMES} volumes")));
    }
    let named = |path: &Path, error: io::Error| io::Error::other(format!("{}: {error}", path.display()));
    // Parents come first in this order, and each is followed by its descendants.
    let mut paths = BTreeSet::new();
    for declared in record.image.volumes.iter().map(Path::new) {
        let path = tree.resolve(declared).map_err(|error| named(declared, error))?;
        let is_in_image = path.parent().is_some() && !is_in_kernel_dir(&path) && tree.volume_at(&path).is_none();
        if is_in_image && tree.entry(&path)? != Entry::File {
            paths.insert(path);
        }
    }
    let root = Handle::of_host_path(rootfs)?;
    let mut mounts = Vec::new();
    let mut budget = DiskBudget::new(&record.writable);
    let mut outer: Option<(PathBuf, PathBuf)> = None;
    for (index, path) in paths.into_iter().enumerate() {
        let exists = tree.entry(&path)? == Entry::Directory;
        // A nested volume uses the copy of its parent, so no file is copied twice.
        let in_outer = outer.as_ref().and_then(|(parent, copy)| Some(copy.join(path.strip_prefix(parent).ok()?)));
        let source = match in_outer.filter(|_| exists) {
            Some(source) => source,
            None => {
                let copy = record.image_volumes().join(index.to_string());
                #[expect(clippy::disallowed_methods, reason = "the directory belongs to the node")]
                fs::create_dir_all(&copy)?;
                lchown(&copy, owner, owner)?;
                if exists {
                    let original = container_path::find(&root, &path)?.open_dir()?;
                    dir_tree::copy_from_image(original, &copy, &mut budget).map_err(|error| named(&path, error))?;
                    outer = Some((path.clone(), copy.clone()));
                }
                copy
            }
        };
        let kind = MountKind::Bind { source, recursive_readonly: false };
        mounts.push(Mount { destination: path, kind, readonly: false, propagation: Propagation::Private });
    }
    Ok(mounts)
}
