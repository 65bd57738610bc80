//! The node side of `rk volume`: lists the volume and snapshot directories on its disks with their usage, and removes
//! orphaned ones that no API object refers to.

use std::collections::{BTreeSet, HashSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::{LocalVolumeError, directory, in_background, io_error, known_dirs};
use crate::volumes::VolumeContext;
use crate::volumes::replicated::host::directories::{self as replicas, ReplicaDirectories};

/// The `statfs` types of ext4, XFS, Btrfs, ZFS, F2FS, tmpfs and OverlayFS.
const DISK_FILE_SYSTEMS: [u32; 7] =
    [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010, 0x0102_1994, 0x794c_7630];

/// The directory of a volume or snapshot, with its usage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeDirectory {
    pub path: PathBuf,
    pub used_bytes: u64,
}

/// The directories of known volumes, and those in `places` that follow rk's and k3s's naming.
pub(crate) async fn list_directories(
    context: &VolumeContext,
    places: Vec<PathBuf>,
) -> Result<Vec<VolumeDirectory>, LocalVolumeError> {
    let mut found: BTreeSet<PathBuf> = known_dirs(&context.local).into_iter().collect();
    // The default storage directory.
    let default_dir = context.config.root.with_file_name("storage");
    in_background(Path::new("volumes"), move || {
        found.extend(places.iter().chain([&default_dir]).flat_map(|place| volume_dirs_in(place)));
        found.retain(|path| path.is_dir());
        let used =
            |path: &Path| runtime::project_quota::used(path).unwrap_or_else(|| runtime::disk_usage(path).used_bytes);
        Ok(found.into_iter().map(|path| VolumeDirectory { used_bytes: used(&path), path }).collect())
    })
    .await
}

/// The replicas in `places` and in the default storage directory.
pub(crate) async fn list_replicas(
    context: &VolumeContext,
    places: Vec<PathBuf>,
) -> Result<ReplicaDirectories, LocalVolumeError> {
    let local = known_dirs(&context.local);
    let default_dir = context.config.root.with_file_name("storage");
    in_background(Path::new("replicas"), move || Ok(ReplicaDirectories::find(default_dir, &places, &local))).await
}

/// A [`VolumeDirectory`] as the node reports it.
#[doc(hidden)]
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ListedDirectory {
    #[serde(flatten)]
    pub directory: VolumeDirectory,
    /// Two nodes that report different identities have different directories. `None` on a file system that may be
    /// shared, where the same directory can look different on each node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
}

impl ListedDirectory {
    /// Blocking.
    pub(crate) fn new(directory: VolumeDirectory) -> Self {
        Self { identity: identity(&directory.path), directory }
    }
}

fn identity(dir: &Path) -> Option<String> {
    let kind = u32::try_from(i128::from(nix::sys::statfs::statfs(dir).ok()?.filesystem_type().0) & 0xffff_ffff).ok()?;
    let metadata = fs::metadata(dir).ok().filter(|_| DISK_FILE_SYSTEMS.contains(&kind))?;
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Some(format!("{}-{}", metadata.ino(), created.as_nanos()))
}

fn volume_dirs_in(place: &Path) -> Vec<PathBuf> {
    let below = |dir: PathBuf, prefix: &'static str| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.filter(move |entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|entry| entry.path())
    };
    let volumes = below(place.to_owned(), "pvc-").filter(|dir| replicas::replica_size(dir).is_none());
    volumes.chain(below(place.join(".snapshots"), "snapcontent-")).collect()
}

fn has_volume_dir_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.is_absolute() && (name.starts_with("pvc-") || name.starts_with("snapcontent-"))
}

/// Removes a directory that belongs to no volume, replica or snapshot of this node.
pub(crate) async fn remove_orphan(context: &VolumeContext, path: PathBuf) -> Result<(), LocalVolumeError> {
    let local = &context.local;
    let is_synced = local.volumes.is_synced_from_server()
        && local.snapshots.get().is_some_and(client::Informer::is_synced_from_server);
    if !is_synced {
        return Err(LocalVolumeError::Busy(path));
    }

    let Ok(recorded) = Box::pin(replicas::recorded_names(context)).await else {
        return Err(LocalVolumeError::NotSynced(path));
    };

    let turn = local.try_lock(&path)?;
    let (gone, known) = (path.clone(), known_dirs(local));
    in_background(&path, move || {
        let _alone = turn;
        let is_replica = gone.is_absolute() && replicas::replica_size(&gone).is_some();
        if !(is_replica || has_volume_dir_name(&gone)) || replicas::is_in_use(&gone, recorded.as_deref()) {
            return Err(LocalVolumeError::Refused(gone));
        }
        remove_unknown(&gone, &known)
    })
    .await
}

/// Compares canonical paths, because symlinks give a known directory other names. Anything inside a known directory
/// belongs to that volume, whatever it is called.
fn remove_unknown(path: &Path, known: &HashSet<PathBuf>) -> Result<(), LocalVolumeError> {
    let real = match path.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        real => real.map_err(io_error(path))?,
    };

    // Volumes and snapshots keep their old paths when the data directory moves.
    if let Some(missing) = known.iter().find(|known| known.file_name() == real.file_name() && !known.exists()) {
        return Err(LocalVolumeError::OnlyCopy { path: real, missing: missing.clone() });
    }

    let mut known = known.iter().filter_map(|known| known.canonicalize().ok());
    if known.any(|known| known.starts_with(&real) || real.starts_with(&known)) {
        return Err(LocalVolumeError::Refused(real));
    }
    directory::remove(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_only_copy_of_a_moved_volume_is_not_removed() {
        let top = tempfile::tempdir().unwrap();
        let old = top.path().join("old/pvc-1");
        let new = top.path().join("new/pvc-1");
        let known = HashSet::from([old.clone()]);

        fs::create_dir_all(&new).unwrap();
        assert!(matches!(remove_unknown(&new, &known), Err(LocalVolumeError::OnlyCopy { .. })));

        fs::create_dir_all(&old).unwrap();
        remove_unknown(&new, &known).unwrap();
    }

    #[test]
    fn known_volume_is_recognized_through_symlinks() {
        let top = tempfile::tempdir().unwrap();
        let (disk, alias) = (top.path().join("disk"), top.path().join("alias"));
        for name in ["pvc-1", "pvc-2"] {
            fs::create_dir_all(disk.join(name)).unwrap();
        }
        std::os::unix::fs::symlink(&disk, &alias).unwrap();
        fs::create_dir(disk.join("pvc-1/pvc-old")).unwrap();
        let known = HashSet::from([disk.join("pvc-1")]);
        for path in [alias.join("pvc-1"), disk.join("../disk/pvc-1"), disk.join("pvc-1/pvc-old")] {
            assert!(matches!(remove_unknown(&path, &known), Err(LocalVolumeError::Refused(_))));
        }
        remove_unknown(&alias.join("pvc-2"), &known).unwrap();
        assert!(disk.join("pvc-1/pvc-old").exists() && !disk.join("pvc-2").exists());
    }

    #[test]
    fn only_a_directory_on_a_disk_has_an_identity() {
        let top = tempfile::tempdir().unwrap();
        let [one, other, alias] = ["one", "other", "alias"].map(|name| top.path().join(name));
        fs::create_dir(&one).and_then(|()| fs::create_dir(&other)).unwrap();
        std::os::unix::fs::symlink(&one, &alias).unwrap();
        assert!(identity(&one) == identity(&alias) && identity(&one) != identity(&other));
        assert_eq!(identity(Path::new("/proc/self")), None);
    }

    #[test]
    fn lists_only_volume_and_snapshot_directories() {
        let top = tempfile::tempdir().unwrap();
        for name in ["pvc-1_default_data", "photos", ".snapshots/snapcontent-1"] {
            fs::create_dir_all(top.path().join(name)).unwrap();
        }
        let found = volume_dirs_in(top.path());
        assert_eq!(found, [top.path().join("pvc-1_default_data"), top.path().join(".snapshots/snapcontent-1")]);
        assert!(found.iter().all(|path| has_volume_dir_name(path)) && !has_volume_dir_name(&top.path().join("photos")));
    }
}
