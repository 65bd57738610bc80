//! Reads and writes key and certificate files. Writes are atomic and synced, with mode 0600.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Makes temporary file names unique within the process.
static TEMP_FILE_COUNTER: AtomicU64 = AtomicU64::new(0);

/// A failed file operation and its path.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}")]
pub struct FileError {
    action: &'static str,
    path: PathBuf,
    source: io::Error,
}

impl FileError {
    fn new(action: &'static str, path: &Path, source: io::Error) -> Self {
        Self { action, path: path.to_owned(), source }
    }

    /// Whether the error is that the file does not exist.
    pub fn is_missing(&self) -> bool {
        self.source.kind() == io::ErrorKind::NotFound
    }
}

/// Reads a text file (PEM, token).
pub fn read(path: &Path) -> Result<String, FileError> {
    fs::read_to_string(path).map_err(|source| FileError::new("read", path, source))
}

/// Reads a text file that may not exist yet.
pub fn read_if_present(path: &Path) -> Result<Option<String>, FileError> {
    match read(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.is_missing() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Atomically replaces `path` with mode 0600: writes and syncs a temporary file, renames it, and syncs the directory.
/// After a power failure the file is either the old or the new one.
pub fn write_private(path: &Path, content: &[u8]) -> Result<(), FileError> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    fs::create_dir_all(dir).map_err(|source| FileError::new("create directory", dir, source))?;
    let turn = TEMP_FILE_COUNTER.fetch_add(1, Ordering::Relaxed);
    let temporary = path.with_extension(format!("tmp{}-{turn}", std::process::id()));
    // The name is never reused, so remove the file on failure.
    let written = write_by(&temporary, path, content)
        .inspect_err(|_| drop(fs::remove_file(&temporary)))
        .and_then(|()| File::open(dir)?.sync_all());
    written.map_err(|source| FileError::new("write", path, source))
}

fn write_by(temporary: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
    // Always create a new file. An existing one is left over from a crash or is a planted symlink.
    match fs::remove_file(temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn private_files_are_0600_and_replaced_atomically() {
        let dir = std::env::temp_dir().join(format!("rk-pki-files-{}", std::process::id()));
        let path = dir.join("a/key.pem");
        write_private(&path, b"one").unwrap();
        write_private(&path, b"two").unwrap();
        assert_eq!(read(&path).unwrap(), "two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.join("a")).unwrap().count(), 1, "no temporary file stays behind");
        let leftover = path.with_extension("tmp");
        std::os::unix::fs::symlink(dir.join("elsewhere"), &leftover).unwrap();
        write_by(&leftover, &path, b"three").unwrap();
        assert!(!dir.join("elsewhere").exists() && !leftover.exists(), "a link in the way is not followed");
        assert_eq!(read_if_present(&dir.join("absent")).unwrap(), None);
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn bare_file_name_is_relative_to_the_working_directory() {
        let path = PathBuf::from(format!("rk-pki-name-{}.yaml", std::process::id()));
        let written = write_private(&path, b"one");
        fs::remove_file(&path).unwrap();
        written.unwrap();
    }

    #[test]
    fn one_file_is_written_by_several_threads_at_the_same_time() {
        let dir = std::env::temp_dir().join(format!("rk-pki-writers-{}", std::process::id()));
        let path = dir.join("node-token");
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| (0..16).for_each(|_| write_private(&path, b"token").unwrap()));
            }
        });
        assert_eq!(read(&path).unwrap(), "token");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "no temporary file stays behind");
        fs::remove_dir_all(&dir).unwrap();
    }
}
