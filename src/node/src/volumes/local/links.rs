//! Symbolic links in the path of a local volume. An administrator can move a volume to another disk and leave a link.
//!
//! Invariant: no link is followed that a pod may have created. The directory of a volume can outlive its
//! PersistentVolume, so the known volumes ([`super::nested`]) are not enough to decide that. Unless a StorageClass has
//! `allowUnsafePathPattern`, pods can only have written to the part of a path that is below `NAMESPACE/PVC`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PersistentVolume;
use nix::unistd::geteuid;
use objects::local_volumes::{is_local, path};

use super::{LocalVolumeError, LocalVolumes, in_background, io_error, was_created};

/// As in Linux.
const MAX_LINKS: usize = 40;

/// The path of a volume, and the facts that show who can have created a link in it.
struct VolumePath {
    dir: PathBuf,
    volume: String,
    /// `NAMESPACE/PVC`.
    claim: Option<PathBuf>,
    /// The node has checked the path before.
    was_created: bool,
}

impl VolumePath {
    fn of(volume: &PersistentVolume) -> Option<Self> {
        let claim = volume.spec.as_ref()?.claim_ref.as_ref();
        Some(Self {
            dir: path(volume).filter(|_| is_local(volume))?.into(),
            volume: volume.metadata.name.clone()?,
            claim: claim.and_then(|claim| Some(Path::new(claim.namespace.as_ref()?).join(claim.name.as_ref()?))),
            was_created: was_created(volume),
        })
    }

    fn is_claim_dir(&self, dir: &Path) -> bool {
        self.claim.as_ref().is_some_and(|claim| dir.ends_with(claim))
    }

    fn is_below_claim_dir(&self, path: &Path) -> bool {
        path.ancestors().skip(1).any(|parent| self.is_claim_dir(parent))
    }

    /// Fails if a new volume would start behind a link that an earlier volume has left.
    fn check_parents(&self) -> Result<(), LocalVolumeError> {
        let mut parents = self.dir.ancestors().skip(1);
        match parents.find(|parent| !self.was_created && self.is_below_claim_dir(parent) && parent.is_symlink()) {
            Some(link) => Err(LocalVolumeError::LinkInVolume(link.to_owned())),
            None => Ok(()),
        }
    }

    /// Whether only an administrator can have made the directory itself a link. Owners and modes do not prove that,
    /// because a pod that runs as root can set them.
    fn is_trusted_link(&self) -> bool {
        if !fs::symlink_metadata(&self.dir).is_ok_and(|link| link.uid() == geteuid().as_raw()) {
            return false;
        }

        let name = self.dir.file_name().unwrap_or_default().to_string_lossy();
        let has_usual_name = name.starts_with(&self.volume) || self.is_claim_dir(&self.dir);
        has_usual_name && !self.is_below_claim_dir(&self.dir)
    }

    /// `all` are the node's volumes.
    fn resolve(&self, all: &[Self]) -> Result<PathBuf, LocalVolumeError> {
        self.check_parents()?;
        if !self.dir.is_symlink() {
            return Ok(self.dir.clone());
        }
        if !self.is_trusted_link() || leads_through(&self.dir, &real_dirs(all)) {
            return Err(LocalVolumeError::UntrustedLink(self.dir.clone()));
        }
        if !self.dir.try_exists().map_err(io_error(&self.dir))? {
            return Err(LocalVolumeError::Gone { path: self.dir.clone(), volume: self.volume.clone() });
        }
        self.dir.canonicalize().map_err(io_error(&self.dir))
    }
}

/// The canonical directories that pods can write to. It omits paths that a pod can redirect.
fn real_dirs(all: &[VolumePath]) -> Vec<PathBuf> {
    let is_nested = |one: &VolumePath| all.iter().any(|outer| one.dir != outer.dir && one.dir.starts_with(&outer.dir));
    let used = all.iter().filter(|one| one.was_created && !is_nested(one));
    used.filter_map(|one| one.dir.canonicalize().ok()).collect()
}

/// Whether the resolution of `path` looks up a name inside one of `dirs`, also in the target of a link.
fn leads_through(path: &Path, dirs: &[PathBuf]) -> bool {
    let mut pending = vec![path.to_owned()];
    for _ in 0..=MAX_LINKS {
        let Some(path) = pending.pop() else { break };

        // A trailing slash would hide a link.
        for step in path.components().collect::<PathBuf>().ancestors() {
            let Some(parent) = step.parent().and_then(|parent| parent.canonicalize().ok()) else { continue };
            if dirs.iter().any(|dir| parent.starts_with(dir)) {
                return true;
            }
            pending.extend(step.read_link().ok().map(|target| parent.join(target)));
        }
    }
    !pending.is_empty()
}

impl LocalVolumes {
    /// Where the files of a volume or snapshot are: in `dir`, or in its target if it is an administrator's link.
    /// Without `volume`, the informer supplies it.
    pub(in crate::volumes) async fn resolve(
        &self,
        dir: &Path,
        volume: Option<&PersistentVolume>,
    ) -> Result<PathBuf, LocalVolumeError> {
        let nested = self.nested_dir(dir);
        let given = volume.and_then(VolumePath::of);
        let all: Vec<_> = self.volumes.list().iter().filter_map(|volume| VolumePath::of(volume)).collect();
        let path = dir.to_owned();
        in_background(dir, move || {
            let known = |dir: &Path| all.iter().filter(|one| one.dir == dir).max_by_key(|one| one.was_created);
            if let Some(nested) = nested {
                // Pods control the rest of the path, so only the outer volume can be a link.
                if let Some(outer) = known(&nested.outer) {
                    outer.resolve(&all).map_err(|error| match error {
                        LocalVolumeError::UntrustedLink(link) => LocalVolumeError::LinkInVolume(link),
                        error => error,
                    })?;
                }
                return nested.check_links().map(|()| path);
            }

            match given.as_ref().or(known(&path)) {
                Some(volume) => volume.resolve(&all),
                None if path.is_symlink() => Err(LocalVolumeError::UntrustedLink(path)),
                None => Ok(path),
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    struct Host(tempfile::TempDir);

    impl Host {
        fn with_links(links: &[(&str, &str)]) -> Self {
            let host = Self(tempfile::tempdir().unwrap());
            fs::create_dir(host.path("disk")).unwrap();
            for (link, target) in links {
                fs::create_dir_all(host.path(link).parent().unwrap()).unwrap();
                symlink(host.path(target), host.path(link)).unwrap();
            }
            host
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().canonicalize().unwrap().join(name)
        }

        fn volume(&self, dir: &str, was_created: bool) -> VolumePath {
            let claim = Some("shop/data".into());
            VolumePath { dir: self.path(dir), volume: "pvc-1".into(), claim, was_created }
        }
    }

    #[test]
    fn follows_the_links_of_an_administrator() {
        for (dir, was_created) in [("v/pvc-1_shop_data", false), ("v/shop/data", false), ("v/shop/data", true)] {
            let host = Host::with_links(&[(dir, "disk")]);
            let all = [host.volume(dir, was_created)];
            assert_eq!(all[0].resolve(&all).unwrap(), host.path("disk"), "{dir}");
        }
        for parent in ["v", "v/shop", "v/shop/data"] {
            Host::with_links(&[(parent, "disk")]).volume("v/shop/data/x", false).resolve(&[]).unwrap();
        }
    }

    #[test]
    fn a_link_to_a_missing_disk_is_not_an_empty_volume() {
        let host = Host::with_links(&[("v/pvc-1", "unmounted")]);
        assert!(matches!(host.volume("v/pvc-1", false).resolve(&[]), Err(LocalVolumeError::Gone { .. })));
    }

    #[test]
    fn refuses_the_links_in_a_directory_whose_volume_is_deleted() {
        let host = Host::with_links(&[("v/shop/data/pvc-1", "disk"), ("v/old/x", "disk")]);
        for dir in ["v/shop/data/pvc-1", "v/shop/data/pvc-1/new", "v/old/x"] {
            host.volume(dir, false).resolve(&[]).unwrap_err();
        }

        host.volume("v/shop/data/pvc-1", true).resolve(&[]).unwrap_err();
        host.volume("v/old/x", true).resolve(&[]).unwrap_err();
    }

    #[test]
    fn refuses_a_link_whose_target_a_pod_can_replace() {
        let host = Host::with_links(&[("v/pvc-1", "v/other/x/"), ("v/other/x", "disk")]);
        let resolved = host.volume("v/pvc-1", true).resolve(&[host.volume("v/other", true)]);
        assert!(matches!(resolved, Err(LocalVolumeError::UntrustedLink(_))));
    }
}
