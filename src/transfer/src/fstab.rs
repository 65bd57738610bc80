//! Finds file systems that should be mounted but are not. An empty mount point must not be taken for an empty disk.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Fails if `directory` belongs on a file system of /etc/fstab that is not mounted.
#[doc(hidden)]
pub fn ensure_mounted(directory: &Path) -> io::Result<()> {
    let read = |path| fs::read(path).map(|table| String::from_utf8_lossy(&table).into_owned());
    let (Ok(expected), Ok(mounted)) = (read("/etc/fstab"), read("/proc/self/mounts")) else { return Ok(()) };
    match missing_mount(directory, &expected, &mounted) {
        Some(point) => Err(io::Error::other(format!("{} of /etc/fstab is not mounted: mount it", point.display()))),
        None => Ok(()),
    }
}

/// Both tables are in the format of fstab(5).
fn missing_mount(directory: &Path, expected: &str, mounted: &str) -> Option<PathBuf> {
    let points = |table: &str| -> Vec<PathBuf> {
        let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
        let points = entries.filter_map(|line| line.split_whitespace().nth(1));
        points.map(|point| PathBuf::from(point.replace("\\040", " "))).collect()
    };
    let (directory, mounted) = (real_path(directory), points(mounted));
    // Resolving the path of a mounted network file system could block.
    let is_missing = |point: &PathBuf| point.parent().is_some() && !mounted.contains(point);
    let missing = points(expected).into_iter().filter(is_missing).map(|point| real_path(&point));
    missing.filter(is_missing).find(|point| directory.starts_with(point))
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
