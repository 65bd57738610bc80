//! Reads a directory as an image archive, such as the output of `skopeo copy … oci:DIR` or an unpacked tar.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

/// Opens an archive for reading. A directory is streamed as a tar.
pub fn open_archive(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    if !file.metadata()?.is_dir() {
        return Ok(file);
    }
    let (reader, writer) = io::pipe()?;
    let directory = path.to_path_buf();
    // The thread ends when the reader is closed.
    std::thread::Builder::new().name("image-folder".to_owned()).spawn(move || {
        if let Err(error) = write(&directory, writer)
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            // The reader will see a truncated archive.
            tracing::warn!(?directory, %error, "cannot read the whole image directory");
        }
    })?;
    Ok(File::from(OwnedFd::from(reader)))
}

fn write(directory: &Path, into: impl Write) -> io::Result<()> {
    let mut tar = tar::Builder::new(into);
    tar.append_dir_all("", directory)?;
    tar.into_inner()?.flush()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn reads_directory_as_tar() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("blobs/sha256")).unwrap();
        std::fs::write(dir.path().join("blobs/sha256/a"), "blob").unwrap();
        std::fs::write(dir.path().join("index.json"), "{}").unwrap();
        let mut archive = tar::Archive::new(open_archive(dir.path()).unwrap());
        let mut found = Vec::new();
        for entry in archive.entries().unwrap() {
            let mut entry = entry.unwrap();
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            if entry.header().entry_type().is_file() {
                found.push((entry.path().unwrap().display().to_string(), text));
            }
        }
        found.sort();
        assert_eq!(
            found,
            [("blobs/sha256/a".to_owned(), "blob".to_owned()), ("index.json".to_owned(), "{}".to_owned())]
        );
        let mut plain = String::new();
        open_archive(&dir.path().join("index.json")).unwrap().read_to_string(&mut plain).unwrap();
        assert_eq!(plain, "{}");
    }
}
