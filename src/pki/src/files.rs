//! Reads and writes key and certificate files. Writes are atomic and synced, with mode 0600.

use std::path::{Path, PathBuf};
use std::{fs, io};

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
    durable::create_dir_all(dir).map_err(|source| FileError::new("create directory", dir, source))?;
    durable::replace(path, content).map_err(|source| FileError::new("write", path, source))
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
