//! Creates the mount points for volumes that are mounted inside a ConfigMap, Secret, downward API or projected volume.
//! Those volumes are always read-only in the container, so the runtime cannot create them.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use runtime::spec::{Mount, MountKind};

use super::{VolumeError, create_dir, hung_io, io_error};

/// A mount point inside a volume.
#[derive(Debug, PartialEq, Eq)]
struct MountPoint {
    /// The outer volume's directory on the host.
    volume: PathBuf,
    /// The mount point, relative to `volume`.
    path: PathBuf,
    /// What is mounted there.
    source: PathBuf,
}

/// Creates the mount points that `mounts` need in the directories `volumes`. Containers must not be able to write to
/// these directories.
pub(super) async fn create_mount_points(mounts: &[Mount], volumes: &[&Path]) -> Result<(), VolumeError> {
    for point in mount_points(mounts, volumes) {
        let at = point.volume.join(&point.path);
        // The source may be on an unresponsive file server.
        let created = hung_io::run(&at, hung_io::STAT_TIMEOUT, move || point.create()).await;
        created.and_then(|created| created).map_err(io_error(&at))?;
    }
    Ok(())
}

fn mount_points(mounts: &[Mount], volumes: &[&Path]) -> Vec<MountPoint> {
    let mut binds: Vec<(PathBuf, &PathBuf)> = mounts
        .iter()
        .filter_map(|mount| match &mount.kind {
            MountKind::Bind { source, .. } => Some((Path::new("/").join(&mount.destination), source)),
            _ => None,
        })
        .collect();
    // Paths sort by component, so a mount is followed by the mounts inside it. Comparing all pairs instead would let a
    // pod with thousands of mounts block the node.
    binds.sort_by(|(one, _), (other, _)| one.cmp(other));
    let volumes: BTreeSet<&Path> = volumes.iter().copied().collect();
    let mut enclosing: Vec<(&PathBuf, &PathBuf)> = Vec::new();
    let mut points = Vec::new();
    for (destination, source) in &binds {
        while enclosing.last().is_some_and(|(outer, _)| *outer == destination || !destination.starts_with(outer)) {
            enclosing.pop();
        }
        let nearest = enclosing.last().copied();
        enclosing.push((destination, *source));
        let Some((outer, volume)) = nearest else { continue };
        let Ok(path) = destination.strip_prefix(outer) else { continue };
        // `..` would leave the volume, and other names with that prefix belong to the atomic writer.
        let is_plain = |part: Component<'_>| !part.as_os_str().as_encoded_bytes().starts_with(b"..");
        if volumes.contains(volume.as_path()) && path.components().all(is_plain) {
            points.push(MountPoint { volume: volume.clone(), path: path.to_owned(), source: source.to_path_buf() });
        }
    }
    points
}

impl MountPoint {
    fn create(&self) -> io::Result<()> {
        let target = self.volume.join(&self.path);
        let mut at = self.volume.clone();
        for part in &self.path {
            at.push(part);
            // A symlink leads to the volume's own files, which the next update replaces.
            if at.is_symlink() {
                break;
            }
            if at != target || fs::metadata(&self.source)?.is_dir() {
                create_dir(&at, 0o755)?;
            } else if !at.exists() {
                fs::write(&at, "")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::container::bind;

    #[test]
    fn mount_point_belongs_to_the_nearest_outer_volume() {
        let mounts = [
            ("/secret", "/etc/app/x/conf.d/"),
            ("/config", "/etc/app"),
            ("/disk", "/etc/app/x/conf.d/data"),
            ("/other", "/etc/app/x/conf.d/data/inner"),
            ("/other", "/etc/application"),
            ("/other", "/etc/app/../../escape"),
            ("/other", "/etc/app/..data/x"),
        ];
        let mounts = mounts.map(|(source, destination)| bind(PathBuf::from(source), destination, true));
        let point = |volume: &str, path: &str, source: &str| MountPoint {
            volume: volume.into(),
            path: path.into(),
            source: source.into(),
        };
        assert_eq!(
            mount_points(&mounts, &[Path::new("/config"), Path::new("/secret")]),
            [point("/config", "x/conf.d", "/secret"), point("/secret", "data", "/disk")]
        );
    }

    #[test]
    fn a_sibling_with_a_longer_name_does_not_hide_the_outer_volume() {
        let mounts = [("/disk", "/a/b"), ("/other", "/a-b"), ("/config", "/a"), ("/disk", "/a/c")];
        let mounts = mounts.map(|(source, destination)| bind(PathBuf::from(source), destination, true));
        let points = mount_points(&mounts, &[Path::new("/config")]);
        assert_eq!(points.iter().map(|point| point.path.to_str().unwrap()).collect::<Vec<_>>(), ["b", "c"]);
    }

    #[test]
    fn mount_point_has_the_type_of_its_source_and_follows_no_symlink() {
        let (volume, source) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let file = source.path().join("file");
        fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(source.path(), volume.path().join("key")).unwrap();
        let points = [("a/dir", source.path()), ("a/file", file.as_path()), ("key/new", source.path())];
        // A restarted container finds its mount points.
        for (path, source) in points.repeat(2) {
            MountPoint { volume: volume.path().into(), path: path.into(), source: source.into() }.create().unwrap();
        }
        assert!(volume.path().join("a/dir").is_dir());
        assert!(volume.path().join("a/file").is_file());
        assert!(!source.path().join("new").exists());
    }
}
