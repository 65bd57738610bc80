//! Atomically replaces private (mode 0600) files: readers see either the old or the new contents.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// For data that can be recreated. Does not sync, so the file may be empty after a power failure.
pub(crate) fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    fs::rename(write_temporary(path, content)?, path)
}

/// For data that cannot be recreated. The file is on disk when this returns.
pub(crate) fn replace_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    durable::replace_via(&path.with_extension("new"), path, content)
}

fn write_temporary(path: &Path, content: &[u8]) -> io::Result<PathBuf> {
    let fresh = path.with_extension("new");
    // Always create a new file: an existing one may be readable by others.
    match fs::remove_file(&fresh) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&fresh)?;
    file.write_all(content)?;
    Ok(fresh)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn replaces_file_atomically_with_mode_0600() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.json");
        // Left by an interrupted process.
        fs::write(folder.path().join("a.new"), "a part of something").unwrap();
        for text in ["one", "two"] {
            let write = if text == "one" { replace } else { replace_durably };
            write(&path, text.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
