//! The directories in which a restore may create volumes. A backup names the path of each volume, but only the command
//! line decides which paths are allowed.

use super::RestoreOptions;
use anyhow::{Context, ensure};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// The subdirectory of a storage directory that holds staged volumes.
pub(super) const STAGING: &str = ".restore";
/// The prefix of the subdirectories that hold replaced volumes.
pub(super) const PREVIOUS: &str = ".before-restore-";

pub(super) struct StorageDirs(pub(super) Vec<PathBuf>);

impl StorageDirs {
    pub(super) fn new(options: &RestoreOptions) -> anyhow::Result<Self> {
        let mut dirs = vec![options.data_dir.join("storage")];
        for dir in &options.storage_dirs {
            dirs.push(std::path::absolute(dir).context("--storage-dir")?);
        }
        Ok(Self(dirs))
    }

    /// The innermost storage directory that contains the volume directory `path`.
    pub(super) fn containing(&self, volume: &str, path: &Path) -> anyhow::Result<&Path> {
        let is_plain = |part: Component<'_>| match part {
            Component::RootDir => true,
            Component::Normal(name) => name != STAGING && !name.to_string_lossy().starts_with(PREVIOUS),
            _ => false,
        };
        ensure!(
            path.is_absolute() && path.components().all(is_plain),
            "volume {volume} has the invalid path {} in the backup",
            path.display()
        );
        let containing = self.0.iter().filter(|dir| path.starts_with(dir) && path != dir.as_path());
        containing.max_by_key(|dir| dir.as_os_str().len()).map(PathBuf::as_path).with_context(|| {
            format!(
                "volume {volume} belongs in {}, which is outside the storage directory: if that path is correct, \
                 mount its disk and add --storage-dir {}",
                path.display(),
                path.parent().unwrap_or(path).display()
            )
        })
    }
}

/// Checks that a directory can be renamed from `storage_dir` to `path`, without following a symbolic link or crossing a
/// mount point below `storage_dir`.
pub(super) fn check_reachable(storage_dir: &Path, path: &Path) -> anyhow::Result<()> {
    let disk = fs::metadata(storage_dir).with_context(|| format!("cannot read {}", storage_dir.display()))?.dev();
    for ancestor in path.ancestors().take_while(|ancestor| *ancestor != storage_dir) {
        let Ok(metadata) = fs::symlink_metadata(ancestor) else { continue };
        ensure!(
            metadata.is_dir() && metadata.dev() == disk,
            "cannot restore a volume to {}, because {} is a symbolic link, a file or a mount point: remove it, or \
             allow a parent directory of the volume with --storage-dir",
            path.display(),
            ancestor.display()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_below_a_storage_directory_are_allowed() {
        let dirs = StorageDirs(vec!["/rk/storage".into(), "/mnt".into(), "/mnt/disk".into()]);
        let containing = |path: &str| dirs.containing("v", Path::new(path)).map_err(|error| error.to_string());
        assert_eq!(containing("/rk/storage/shop/data"), Ok(Path::new("/rk/storage")));
        assert_eq!(containing("/mnt/disk/a"), Ok(Path::new("/mnt/disk")));
        assert!(containing("/srv/volumes/a").unwrap_err().ends_with("--storage-dir /srv/volumes"));
        for path in ["", "/", "rk/storage/a", "/rk/storage", "/rk/storage/", "/rk/storage2/a", "/rk/storage/../server"]
        {
            assert!(containing(path).is_err(), "{path}");
        }
        assert!(containing("/mnt/.restore/a").is_err() && containing("/mnt/.before-restore-1").is_err());
    }

    #[test]
    fn a_symbolic_link_in_a_volume_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let storage = dir.path().join("storage");
        fs::create_dir_all(storage.join("a")).unwrap();
        std::os::unix::fs::symlink(dir.path(), storage.join("a/link")).unwrap();
        check_reachable(&storage, &storage.join("a/new/b")).unwrap();
        assert!(check_reachable(&storage, &storage.join("a/link/b")).is_err());
        assert!(check_reachable(&storage, &storage.join("a/link")).is_err());
    }
}
