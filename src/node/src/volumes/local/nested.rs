//! Directories that lie inside another local volume, which a `pathPattern` can produce.
//!
//! The pods of the outer volume control the rest of such a path, and can make it a symbolic link to any directory of
//! the host. The node therefore refuses a path with a link, and gives pods a bind mount that no later link can redirect.

use std::borrow::Cow;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PersistentVolumeSpec;
use nix::mount::{MntFlags, umount2};
use objects::local_volumes::{is_local, path};

use super::{LocalVolumeError, LocalVolumes, io_error};
use crate::volumes::volume_plugins::VolumeTarget;
use crate::volumes::{hung_io, subpath};

/// A directory below that of a volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NestedDir {
    /// The outermost volume. Only administrators control its path.
    pub(super) outer: PathBuf,
    relative: PathBuf,
}

impl NestedDir {
    fn find<'a>(dir: &Path, volume_dirs: impl Iterator<Item = &'a Path>) -> Option<Self> {
        let enclosing = volume_dirs.filter(|other| *other != dir && dir.starts_with(other));
        let outer = enclosing.min_by_key(|other| other.components().count())?;
        Some(Self { outer: outer.to_owned(), relative: dir.strip_prefix(outer).ok()?.to_owned() })
    }

    /// Fails if the part of the path that exists has a symbolic link. Blocking.
    pub(super) fn check_links(&self) -> Result<(), LocalVolumeError> {
        let mut step = self.outer.clone();
        for name in &self.relative {
            step.push(name);
            if step.is_symlink() {
                return Err(LocalVolumeError::LinkInVolume(step));
            }
        }
        Ok(())
    }

    /// Bind-mounts the directory on `mount_point`. Blocking.
    fn bind(&self, mount_point: &Path) -> io::Result<()> {
        subpath::bind(&self.outer, &self.relative.to_string_lossy(), mount_point)?;
        if mount_point.is_dir() {
            return subpath::make_slave(mount_point);
        }

        // A pod has replaced the directory. The node would mount a block device in its place.
        umount2(mount_point, MntFlags::MNT_DETACH)?;
        fs::remove_file(mount_point)?;
        Err(io::ErrorKind::NotADirectory.into())
    }
}

impl LocalVolumes {
    /// `None` unless `dir` is inside a provisioned volume of this node.
    pub(super) fn nested_dir(&self, dir: &Path) -> Option<NestedDir> {
        let volumes = self.volumes.list();
        let provisioned = volumes.iter().filter(|volume| is_local(volume));
        NestedDir::find(dir, provisioned.filter_map(|volume| path(volume)).map(Path::new))
    }

    /// The `spec` of a volume as a pod gets it. `dir` is the result of [`super::prepare`]. A nested volume gets a bind
    /// mount in the pod's directory, because the runtime resolves the path again at each start of a container.
    pub(in crate::volumes) async fn spec_for_pod<'a>(
        &self,
        dir: Option<&Path>,
        spec: &'a PersistentVolumeSpec,
        target: &VolumeTarget,
    ) -> Result<Cow<'a, PersistentVolumeSpec>, LocalVolumeError> {
        let Some(dir) = dir else { return Ok(Cow::Borrowed(spec)) };

        let mut pod_path = dir.to_string_lossy().into_owned();
        if let Some(nested) = self.nested_dir(dir) {
            let mount_point = target.dir("local-volume");
            pod_path = mount_point.to_string_lossy().into_owned();
            let key = mount_point.clone();
            let bound = hung_io::run(&key, hung_io::STAT_TIMEOUT, move || nested.bind(&mount_point)).await;
            bound.and_then(|bound| bound).map_err(io_error(dir))?;
        }

        let mut spec = spec.clone();
        if let Some(source) = &mut spec.local {
            source.path.clone_from(&pod_path);
        }
        if let Some(source) = &mut spec.host_path {
            source.path = pod_path;
        }
        Ok(Cow::Owned(spec))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn finds_the_outermost_volume() {
        let find = |dir| NestedDir::find(Path::new(dir), ["/v/a/b", "/v/a", "/v/c"].into_iter().map(Path::new));
        assert_eq!(find("/v/a/b/c"), Some(NestedDir { outer: "/v/a".into(), relative: "b/c".into() }));
        assert_eq!(find("/v/a"), None);
        assert_eq!(find("/v/ab"), None);
    }

    #[test]
    fn rejects_links_in_the_outer_volume_but_not_above_it() {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir_all(top.path().join("disk/outer/plain")).unwrap();
        symlink("disk", top.path().join("storage")).unwrap();
        let outer = top.path().join("storage/outer");
        symlink(top.path(), outer.join("plain/link")).unwrap();

        let check = |relative: &str| NestedDir { outer: outer.clone(), relative: relative.into() }.check_links();
        check("plain").unwrap();
        check("plain/new/volume").unwrap();
        for relative in ["plain/link", "plain/link/disk", "plain/link/new"] {
            assert!(matches!(check(relative), Err(LocalVolumeError::LinkInVolume(_))), "{relative}");
        }
    }
}
