//! A set of files that is written with a fixed order, owner, mode and time, regardless of the umask and the clock.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;
use sha2::{Digest as _, Sha256};

enum Entry<'a> {
    Directory { mode: u32 },
    File { mode: u32, content: Cow<'a, [u8]> },
    Symlink { target: &'a str },
}

/// Paths are relative. Parent directories are added implicitly.
#[derive(Default)]
pub(super) struct FileTree<'a>(BTreeMap<PathBuf, Entry<'a>>);

impl<'a> FileTree<'a> {
    pub(super) fn file(&mut self, path: &str, content: impl Into<Cow<'a, [u8]>>) {
        self.insert(path, Entry::File { mode: 0o644, content: content.into() });
    }

    pub(super) fn executable(&mut self, path: &str, content: impl Into<Cow<'a, [u8]>>) {
        self.insert(path, Entry::File { mode: 0o755, content: content.into() });
    }

    pub(super) fn directory(&mut self, path: &str, mode: u32) {
        self.insert(path, Entry::Directory { mode });
    }

    pub(super) fn symlink(&mut self, path: &str, target: &'a str) {
        self.insert(path, Entry::Symlink { target });
    }

    fn insert(&mut self, path: &str, entry: Entry<'a>) {
        for parent in Path::new(path).ancestors().skip(1).filter(|parent| !parent.as_os_str().is_empty()) {
            self.0.entry(parent.to_owned()).or_insert(Entry::Directory { mode: 0o755 });
        }
        self.0.insert(path.into(), entry);
    }

    /// The regular files and their content.
    pub(super) fn files(&self) -> impl Iterator<Item = (&Path, &[u8])> {
        self.0.iter().filter_map(|(path, entry)| match entry {
            Entry::File { content, .. } => Some((path.as_path(), content.as_ref())),
            _ => None,
        })
    }

    pub(super) fn to_tar(&self, time: u64) -> anyhow::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(Vec::new());
        for (path, entry) in &self.0 {
            let mut header = tar::Header::new_ustar();
            let (kind, mode, content) = match entry {
                Entry::Directory { mode } => (tar::EntryType::Directory, *mode, &[][..]),
                Entry::File { mode, content } => (tar::EntryType::Regular, *mode, content.as_ref()),
                Entry::Symlink { target } => {
                    header.set_link_name(target)?;
                    (tar::EntryType::Symlink, 0o777, &[][..])
                }
            };
            header.set_entry_type(kind);
            header.set_mode(mode);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(time);
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, path, content)?;
        }
        Ok(archive.into_inner()?)
    }

    pub(super) fn write_to(&self, root: &Path, time: u64) -> anyhow::Result<()> {
        let write = || {
            fs::create_dir_all(root)?;
            let mut modes = vec![(root.to_owned(), 0o755)];
            for (path, entry) in &self.0 {
                let path = root.join(path);
                match entry {
                    Entry::Directory { mode } => fs::create_dir(&path).map(|()| modes.push((path, *mode)))?,
                    Entry::File { mode, content } => fs::write(&path, content).map(|()| modes.push((path, *mode)))?,
                    Entry::Symlink { target } => symlink(target, path)?,
                }
            }
            // Creating a file changes the time of its directory, so set the times last.
            modes.into_iter().try_for_each(|(path, mode)| {
                fs::set_permissions(&path, Permissions::from_mode(mode))?;
                File::open(path)?.set_modified(UNIX_EPOCH + Duration::from_secs(time))
            })
        };
        write().with_context(|| format!("cannot write to {}", root.display()))
    }
}

pub(super) fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

pub(super) fn read_text(path: &Path) -> anyhow::Result<String> {
    Ok(String::from_utf8_lossy(&read(path)?).into_owned())
}

/// The entries of a directory, sorted by name.
pub(super) fn list(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = directory.read_dir().and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<_> = entries.with_context(|| format!("cannot list {}", directory.display()))?;
    paths.sort();
    Ok(paths)
}

pub(super) fn name_of(path: &Path) -> Cow<'_, str> {
    path.file_name().unwrap_or_default().to_string_lossy()
}

/// Compresses with a header that has neither a name nor a time.
pub(super) fn gzip(content: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(content)?;
    Ok(encoder.finish()?)
}

pub(super) fn sha256(content: &[u8]) -> String {
    format!("{:x}", Sha256::digest(content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archives_parents_first_with_fixed_metadata() {
        let mut tree = FileTree::default();
        tree.file("z", b"");
        tree.executable("bin/rk", b"code");
        let archive = tree.to_tar(7).unwrap();
        let describe = |header: &tar::Header| {
            let (mode, uid, time) = (header.mode().unwrap(), header.uid().unwrap(), header.mtime().unwrap());
            format!("{} {mode:o} {uid} {time}", header.path().unwrap().display())
        };
        let entries: Vec<_> =
            tar::Archive::new(&archive[..]).entries().unwrap().map(|entry| describe(entry.unwrap().header())).collect();
        assert_eq!(entries, ["bin 755 0 7", "bin/rk 755 0 7", "z 644 0 7"]);
    }
}
