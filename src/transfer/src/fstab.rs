//! Finds file systems that should be mounted but are not. An empty mount point must not be taken for an empty disk.

use std::path::{Path, PathBuf};
use std::{fs, io};

use runtime::mountinfo::{self, Mount};

/// Fails if `directory` belongs on a file system of /etc/fstab that is not mounted.
#[doc(hidden)]
pub fn ensure_mounted(directory: &Path) -> io::Result<()> {
    let (Ok(fstab), Ok(mounted)) = (fs::read("/etc/fstab"), mountinfo::read()) else { return Ok(()) };
    match missing_mount(directory, &fstab, &mounted) {
        Some(point) => Err(io::Error::other(format!("{} of /etc/fstab is not mounted: mount it", point.display()))),
        None => Ok(()),
    }
}

/// The mount point in a line of fstab(5).
fn mount_point(line: &[u8]) -> Option<PathBuf> {
    let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
    if fields.next()?.starts_with(b"#") {
        return None;
    }

    fields.next().map(mountinfo::unescape)
}

fn missing_mount(directory: &Path, fstab: &[u8], mount_table: &[u8]) -> Option<PathBuf> {
    let directory = real_path(directory);
    let expected = fstab.split(|byte| *byte == b'\n').filter_map(mount_point);
    let mounted: Vec<PathBuf> = mountinfo::parse(mount_table).map(Mount::point).collect();

    // Resolving the path of a mounted network file system could block.
    let is_missing = |point: &PathBuf| point.parent().is_some() && !mounted.contains(point);
    let missing = expected.filter(is_missing).map(|point| real_path(&point));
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
        let missing =
            |directory: &str, mounted: &str| missing_mount(Path::new(directory), fstab.as_bytes(), mounted.as_bytes());
        assert_eq!(missing("/absent/usb disk/rk", ""), Some("/absent/usb disk".into()));
        assert_eq!(missing("/absent/usb disk/rk", "2 1 8:16 / /absent/usb\\040disk rw - ext4 /dev/sdb rw"), None);
        assert_eq!(missing("/absent/usb disk/rk", "2 1 0:9 / /absent/usb\\040disk rw - tmpfs  rw"), None);
        assert_eq!(missing("/absent/old/rk", ""), None);
    }
}
