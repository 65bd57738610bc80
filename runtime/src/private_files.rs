//! Creates directories and files that only their owner can access. Records contain containers' environments, and so
//! secrets.
//!
//! The directory modes protect whatever is written there later, including by older shims. Only root needs to traverse
//! them: containers reach their contents through mounts, not host paths.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
/// The group and other permission bits.
const OTHERS: u32 = 0o077;

/// Creates a private directory, or restricts an existing one. Missing parents get the default mode.
pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    match DirBuilder::new().mode(DIR_MODE).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => restrict(path).map(drop),
        made => made,
    }
}

/// Creates or truncates a private file.
pub(crate) fn create_file(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(FILE_MODE).open(path)?;
    // An existing file keeps its old mode.
    file.set_permissions(Permissions::from_mode(FILE_MODE))?;
    Ok(file)
}

/// Removes the group and other permissions, and returns whether there were any.
pub(crate) fn restrict(path: &Path) -> io::Result<bool> {
    let mode = fs::metadata(path)?.permissions().mode();
    let open = mode & OTHERS != 0;
    if open {
        fs::set_permissions(path, Permissions::from_mode(mode & 0o7777 & !OTHERS))?;
    }
    Ok(open)
}

/// Recursively restricts a directory that an older release left accessible, except for `mounted`, which other users
/// need.
pub(crate) fn restrict_all(directory: &Path, mounted: &Path) -> io::Result<()> {
    if !restrict(directory)? {
        return Ok(());
    }
    let mut open = vec![directory.to_path_buf()];
    while let Some(directory) = open.pop() {
        for entry in fs::read_dir(&directory)? {
            let (path, kind) = entry.and_then(|entry| Ok((entry.path(), entry.file_type()?)))?;
            if path == mounted || kind.is_symlink() {
                continue;
            }
            match restrict(&path) {
                // The record was just replaced.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                closed => closed.map(drop)?,
            }
            if kind.is_dir() {
                open.push(path);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o7777
    }

    #[test]
    fn restricts_existing_paths() {
        let dir = tempfile::tempdir().unwrap();
        let (old, new) = (dir.path().join("old"), dir.path().join("parent/new"));
        fs::create_dir(&old).unwrap();
        fs::set_permissions(&old, Permissions::from_mode(0o755)).unwrap();
        create_dir(&old).unwrap();
        create_dir(&new).unwrap();
        assert_eq!((mode(&old), mode(&new)), (0o700, 0o700));
        let record = old.join("record");
        fs::write(&record, "long").unwrap();
        fs::set_permissions(&record, Permissions::from_mode(0o644)).unwrap();
        drop(create_file(&record).unwrap());
        assert_eq!((mode(&record), fs::read(&record).unwrap().len()), (0o600, 0));
    }

    #[test]
    fn restricts_old_directory_except_mount() {
        let dir = tempfile::tempdir().unwrap();
        let pod = dir.path().join("pod");
        let (deep, shm) = (pod.join("c/1/plan.json"), pod.join("shm"));
        fs::create_dir_all(deep.parent().unwrap()).unwrap();
        fs::create_dir(&shm).unwrap();
        fs::write(&deep, "secret").unwrap();
        for (path, open) in [(&pod, 0o755), (&deep, 0o644), (&shm, 0o1777)] {
            fs::set_permissions(path, Permissions::from_mode(open)).unwrap();
        }
        restrict_all(&pod, &shm).unwrap();
        assert_eq!((mode(&pod), mode(&deep), mode(&shm)), (0o700, 0o600, 0o1777));
    }
}
