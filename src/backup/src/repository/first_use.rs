//! Decides whether a scheduled backup may create its repository. If a repository is missing, its disk is usually not
//! mounted, and a new one would fill the root disk while the backups seem to succeed.

use super::status::{self, Status};
use anyhow::{Context, bail};
use kube::Client;
use std::fs;
use std::path::{Path, PathBuf};

/// Names the repository that this server used last, or the scheduled one. It outlives the status ConfigMap.
const MARKER_FILE: &str = "server/backup-repository";

/// Whether a backup of this cluster has used the repository before.
pub(super) async fn is_known(client: &Client, data_dir: &Path, location: &str) -> anyhow::Result<bool> {
    let is_marked = fs::read_to_string(data_dir.join(MARKER_FILE)).is_ok_and(|last| last == location);
    Ok(is_marked || status::update(client, &|_| {}).await?.knows(location))
}

/// Records that the repository exists.
pub(super) async fn remember(client: &Client, data_dir: &Path, location: &str) -> anyhow::Result<()> {
    let is_main = match status::update(client, &|status: &mut Status| status.remember(location)).await {
        Ok(status) => status.describes(location),
        // A backup is most urgent when the datastore accepts no writes.
        Err(error) => {
            eprintln!("Warning: cannot record the repository in the cluster: {}", client::format_error(&*error));
            true
        }
    };
    let marker = data_dir.join(MARKER_FILE);
    if is_main && !fs::read_to_string(&marker).is_ok_and(|last| last == location) {
        durable::replace(&marker, location.as_bytes()).with_context(|| format!("write {}", marker.display()))?;
    }
    Ok(())
}

/// Fails if `directory` belongs on a file system of /etc/fstab that is not mounted.
pub(super) fn ensure_mounted(directory: &Path) -> anyhow::Result<()> {
    let (Ok(expected), Ok(mounted)) = (fs::read_to_string("/etc/fstab"), fs::read_to_string("/proc/self/mounts"))
    else {
        return Ok(());
    };
    if let Some(point) = missing_mount(directory, &expected, &mounted) {
        bail!(
            "there is no repository at {}, and {} of /etc/fstab is not mounted: mount it",
            directory.display(),
            point.display()
        );
    }
    Ok(())
}

/// Both tables are in the format of fstab(5).
fn missing_mount(directory: &Path, expected: &str, mounted: &str) -> Option<PathBuf> {
    let points = |table: &str| -> Vec<PathBuf> {
        let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
        let points = entries.filter_map(|line| line.split_whitespace().nth(1));
        points.map(|point| real_path(Path::new(&point.replace("\\040", " ")))).collect()
    };
    let (directory, mounted) = (real_path(directory), points(mounted));
    let is_missing = |point: &PathBuf| point.parent().is_some() && !mounted.contains(point);
    points(expected).into_iter().find(|point| directory.starts_with(point) && is_missing(point))
}

/// Resolves the symbolic links in the part of an absolute path that exists.
fn real_path(path: &Path) -> PathBuf {
    let resolve = |top: &Path| Some(top.canonicalize().ok()?.join(path.strip_prefix(top).ok()?));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_mount_point_that_is_not_mounted() {
        let fstab = "# /dev/sdc /absent/old ext4\nUUID=1 / ext4 defaults\n/dev/sdb /absent/usb\\040disk/ ext4 nofail\n";
        let missing = |directory: &str, mounted: &str| missing_mount(Path::new(directory), fstab, mounted);
        assert_eq!(missing("/absent/usb disk/rk", ""), Some("/absent/usb disk".into()));
        assert_eq!(missing("/absent/usb disk/rk", "/dev/sdb /absent/usb\\040disk ext4 rw 0 0"), None);
        assert_eq!(missing("/absent/old/rk", ""), None);
    }
}
