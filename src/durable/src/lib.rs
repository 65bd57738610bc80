//! File operations that survive a power failure. When a function returns `Ok`, its change is on disk.
//!
//! A file's content is durable after an fsync of the file. Its name is durable after an fsync of its directory, and the
//! same holds for the name of each new directory above it. All functions block. Do not use them for files that a reboot
//! makes worthless, because one fsync can take longer than starting a pod.
#![forbid(unsafe_code)]

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// Makes temporary file names unique within the process.
static TEMP_FILE_COUNTER: AtomicU64 = AtomicU64::new(0);

/// Atomically replaces `path` with a file of mode 0600. After a power failure, the file is either the old or the new
/// one. Several threads or processes may replace the same file at the same time.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let number = TEMP_FILE_COUNTER.fetch_add(1, Ordering::Relaxed);
    replace_via(&path.with_extension(format!("tmp{}-{number}", std::process::id())), path, content)
}

/// Like [`replace`], with a given temporary file. A fixed name limits what crashes leave behind, but allows only one
/// writer at a time.
pub fn replace_via(temporary: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
    write_new(temporary, content)
        .and_then(|()| fs::rename(temporary, path))
        .inspect_err(|_| drop(fs::remove_file(temporary)))?;
    sync_parent(path)
}

fn write_new(path: &Path, content: &[u8]) -> io::Result<()> {
    // Always create a new file. An existing one is left over from a crash or is a planted symlink.
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Renames a file or directory whose content is already on disk.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)?;
    if parent(from) == parent(to) { Ok(()) } else { sync_parent(from) }
}

/// Removes a file. Succeeds if it does not exist.
pub fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_parent(path)),
    }
}

/// Creates a directory and its missing parents. Syncs nothing if the directory exists.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    create_dir_all_with_mode(path, 0o777)
}

/// Like [`create_dir_all`]. Each new directory gets `mode`, less the umask.
pub fn create_dir_all_with_mode(path: &Path, mode: u32) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists()).collect();
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    missing.into_iter().try_for_each(sync_parent)
}

/// Syncs a file's content or a directory's entries, and its mode and owner.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Makes the creation or removal of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync(parent(path))
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::path::PathBuf;

    fn scratch(name: &str) -> PathBuf {
        let dir = std::env::temp_dir().join(format!("rk-durable-{name}-{}", std::process::id()));
        create_dir_all(&dir).unwrap();
        dir
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn a_symlink_at_the_temporary_path_is_not_followed() {
        let dir = scratch("symlink");
        let (temporary, path) = (dir.join("key.new"), dir.join("key"));
        symlink(dir.join("elsewhere"), &temporary).unwrap();
        replace_via(&temporary, &path, b"one").unwrap();
        assert_eq!((fs::read(&path).unwrap(), mode(&path)), (b"one".to_vec(), 0o600));
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_failed_replacement_leaves_no_temporary_file() {
        let dir = scratch("failure");
        create_dir_all(&dir.join("directory")).unwrap();
        assert!(replace(&dir.join("directory"), b"one").is_err());
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn creates_renames_and_removes_across_directories() {
        let dir = scratch("tree");
        create_dir_all_with_mode(&dir.join("a/b"), 0o700).unwrap();
        assert_eq!([mode(&dir.join("a")), mode(&dir.join("a/b"))], [0o700; 2]);
        let (from, to) = (dir.join("a/b/file"), dir.join("file"));
        replace(&from, b"one").unwrap();
        rename(&from, &to).unwrap();
        assert!(create_dir_all(&to).is_err(), "a file is not a directory");
        remove_file(&from).unwrap();
        remove_file(&to).unwrap();
        assert!(!to.exists());
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn the_parent_of_a_bare_name_is_the_working_directory() {
        assert_eq!(parent(Path::new("rk.yaml")), Path::new("."));
    }
}
