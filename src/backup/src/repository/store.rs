//! The files of a repository, in a directory or an S3 bucket, in restic's layout. A write is atomic and durable.

use crate::snapshot::s3::S3Bucket;
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use rustic_core::Id;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};
use tokio::runtime::Handle;

pub(super) const CONFIG: &str = "config";
pub(super) const DATA: &str = "data";
pub(super) const INDEX: &str = "index";
pub(super) const KEYS: &str = "keys";
pub(super) const LOCKS: &str = "locks";
pub(super) const SNAPSHOTS: &str = "snapshots";
/// Holds files until they are complete. restic ignores it.
const TEMPORARY: &str = "tmp";
const DIRECTORIES: [&str; 6] = [DATA, INDEX, KEYS, LOCKS, SNAPSHOTS, TEMPORARY];

/// The part of the error by which the schedule recognizes a full repository.
pub(super) const IS_FULL: &str = "is full:";

/// The limit for one read, so that a damaged repository cannot exhaust the memory.
const MAX_READ_BYTES: u64 = 512 << 20;
/// Data files leave this much space free, because deleting backups needs space for a lock and a new index.
const RESERVED_BYTES: u64 = 32 << 20;
const ID_LENGTH: usize = 64;

/// A parsed `--repository`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Address {
    Directory(PathBuf),
    S3 { bucket: String, key_prefix: String },
}

impl Address {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        const EXPECTED: &str = "the repository must be a directory or s3://BUCKET/FOLDER";
        if let Some(rest) = text.strip_prefix("s3://") {
            let rest = rest.trim_end_matches('/');
            let (bucket, key_prefix) = rest.split_once('/').unwrap_or((rest, ""));
            // The text is not repeated in the error, because it may contain credentials.
            let is_name = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '.' | '_');
            ensure!(
                !bucket.is_empty() && bucket.chars().all(is_name),
                "{EXPECTED}; set the endpoint with --s3-endpoint, and the keys with RK_S3_ACCESS_KEY and RK_S3_SECRET_KEY"
            );
            ensure!(
                rest.split('/').all(|part| !matches!(part, "" | "." | "..")),
                "the repository URL must not contain empty, \".\" or \"..\" path segments"
            );
            return Ok(Self::S3 { bucket: bucket.to_owned(), key_prefix: key_prefix.to_owned() });
        }
        let has_scheme = text.split('/').next().is_some_and(|first| first.contains(':'));
        ensure!(!text.is_empty() && !has_scheme, EXPECTED);
        Ok(Self::Directory(std::path::absolute(text).context(EXPECTED)?.components().collect()))
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Directory(path) => write!(f, "{}", path.display()),
            Self::S3 { bucket, key_prefix } if key_prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, key_prefix } => write!(f, "s3://{bucket}/{key_prefix}"),
        }
    }
}

/// The repository's file system has no space for a file.
#[derive(Debug, thiserror::Error)]
#[error("the repository {} {} free some space, or delete backups with `rk backup prune`", .0.display(), IS_FULL)]
pub(super) struct Full(PathBuf);

/// All methods block. Do not call them in an async task.
pub(super) enum Store {
    Directory(PathBuf),
    S3(Box<S3Bucket>, Handle),
}

/// The name of the file `id` in `directory`.
pub(super) fn file_name(directory: &str, id: &Id) -> String {
    let hex = id.to_hex();
    let hex = hex.as_str();
    match directory {
        CONFIG => CONFIG.to_owned(),
        DATA => format!("{DATA}/{}/{hex}", &hex[..2]),
        _ => format!("{directory}/{hex}"),
    }
}

/// The ID of a file or blob, which is its SHA-256.
pub(super) fn id_of(content: &[u8]) -> Id {
    let mut id = [0; 32];
    id.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, content).as_ref());
    Id::new(id)
}

impl Store {
    pub(super) fn has_config(&self) -> anyhow::Result<bool> {
        if let Self::S3(bucket, runtime) = self {
            // A GET request would not distinguish a missing bucket from a missing repository.
            let mut found = false;
            runtime.block_on(bucket.list_keys(CONFIG, &mut |_, _| found = true))?;
            if !found {
                return Ok(false);
            }
        }
        Ok(self.read(CONFIG, None)?.is_some())
    }

    /// Creates the directories of a new repository.
    pub(super) fn create(&self) -> anyhow::Result<()> {
        let Self::Directory(root) = self else { return Ok(()) };
        for entry in entries(root).with_context(|| format!("cannot read {}", root.display()))? {
            let name = entry.file_name();
            let is_expected = DIRECTORIES.iter().chain(&[CONFIG, "lost+found"]).any(|known| name == *known);
            ensure!(is_expected, "{} is neither empty nor a repository: use a new subdirectory", root.display());
        }
        for path in DIRECTORIES.map(|name| root.join(name)) {
            durable::create_dir_all_with_mode(&path, 0o700)
                .with_context(|| format!("cannot create {}", path.display()))?;
        }
        Ok(())
    }

    /// The IDs and sizes of the files in a directory. Files with other names are ignored.
    pub(super) fn list(&self, directory: &str) -> anyhow::Result<Vec<(Id, u32)>> {
        let mut files = Vec::new();
        let mut add = |name: &str, size: u64| {
            let id = name.len().checked_sub(ID_LENGTH).and_then(|start| name.get(start..)?.parse::<Id>().ok());
            files.extend(id.map(|id| (id, u32::try_from(size).unwrap_or(u32::MAX))));
        };
        match self {
            Self::S3(bucket, runtime) => runtime.block_on(bucket.list_keys(&format!("{directory}/"), &mut add))?,
            Self::Directory(root) => {
                let path = root.join(directory);
                list_directory(&path, directory == DATA, &mut add)
                    .with_context(|| format!("cannot read {}", path.display()))?;
            }
        }
        Ok(files)
    }

    /// Reads a file, or the part of `range` that exists. `None` if the file does not exist.
    pub(super) fn read(&self, name: &str, range: Option<Range<u64>>) -> anyhow::Result<Option<Bytes>> {
        match self {
            Self::S3(bucket, runtime) => runtime.block_on(bucket.read_key(name, range, MAX_READ_BYTES)),
            Self::Directory(root) => {
                let path = root.join(name);
                read_file(&path, range).with_context(|| format!("cannot read {}", path.display()))
            }
        }
    }

    pub(super) fn write(&self, name: &str, content: Bytes) -> anyhow::Result<()> {
        let root = match self {
            Self::S3(bucket, runtime) => return runtime.block_on(bucket.write_key(name, content)),
            Self::Directory(root) => root,
        };
        match write_file(root, name, &content) {
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                bail!(Full(root.clone()))
            }
            written => written.with_context(|| format!("cannot write {}", root.join(name).display())),
        }
    }

    /// Deletes a file. A missing file is not an error.
    pub(super) fn remove(&self, name: &str) -> anyhow::Result<()> {
        match self {
            Self::S3(bucket, runtime) => runtime.block_on(bucket.remove_key(name)),
            Self::Directory(root) => {
                let path = root.join(name);
                durable::remove_file(&path).with_context(|| format!("cannot delete {}", path.display()))
            }
        }
    }

    /// Deletes the unfinished files of killed processes. Needs the exclusive lock.
    pub(super) fn remove_temporary_files(&self) -> anyhow::Result<()> {
        let Self::Directory(root) = self else { return Ok(()) };
        for entry in entries(&root.join(TEMPORARY)).context("cannot list the repository's temporary files")? {
            // Another process may be writing its lock.
            let is_left = |name: &&str| {
                name.split_once('-').is_some_and(|(directory, id)| directory != LOCKS && id.parse::<Id>().is_ok())
            };
            if let Some(name) = entry.file_name().to_str().filter(is_left) {
                self.remove(&format!("{TEMPORARY}/{name}"))?;
            }
        }
        Ok(())
    }
}

/// The entries of a directory. A missing directory has none.
fn entries(path: &Path) -> io::Result<Vec<fs::DirEntry>> {
    match fs::read_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.collect(),
    }
}

fn list_directory(path: &Path, nested: bool, each: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
    for entry in entries(path)? {
        let metadata = match fs::metadata(entry.path()) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        if metadata.is_dir() && nested {
            list_directory(&entry.path(), false, each)?;
        } else if metadata.is_file() && entry.file_name().len() == ID_LENGTH {
            each(&entry.file_name().to_string_lossy(), metadata.len());
        }
    }
    Ok(())
}

fn read_file(path: &Path, range: Option<Range<u64>>) -> anyhow::Result<Option<Bytes>> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let Range { start, end } = range.unwrap_or(0..u64::MAX);
    let length = end.min(file.metadata()?.len()).saturating_sub(start);
    ensure!(length <= MAX_READ_BYTES, "the file is larger than 512 MiB");
    let mut content = vec![0; usize::try_from(length)?];
    file.seek(SeekFrom::Start(start))?;
    file.read_exact(&mut content)?;
    Ok(Some(content.into()))
}

fn write_file(root: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    // Do not create the root again if its file system was unmounted.
    let space = nix::sys::statvfs::statvfs(root)?;
    let free = u128::from(space.blocks_available()) * u128::from(space.fragment_size());
    let directory = name.split('/').next().unwrap_or(name);
    // Some FUSE file systems report no sizes.
    if directory == DATA && space.blocks() > 0 && free < content.len() as u128 + u128::from(RESERVED_BYTES) {
        return Err(ErrorKind::StorageFull.into());
    }
    let path = root.join(name);
    let temporary = root.join(TEMPORARY).join(format!("{directory}-{}", Id::random().to_hex().as_str()));
    for directory in [path.parent(), temporary.parent()].into_iter().flatten() {
        durable::create_dir_all_with_mode(directory, 0o700)?;
    }
    durable::replace_via(&temporary, &path, content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn parses_directories_and_s3_urls() {
        let parsed = |text| Address::parse(text).unwrap().to_string();
        assert_eq!(parsed("/mnt/usb//backups/"), "/mnt/usb/backups");
        assert_eq!(parsed("/mnt/a:b"), "/mnt/a:b");
        assert_eq!(parsed("s3://bucket/"), "s3://bucket");
        let expected = Address::S3 { bucket: "bucket".into(), key_prefix: "a/b".into() };
        assert_eq!(Address::parse("s3://bucket/a/b/").unwrap(), expected);
    }

    #[test]
    fn rejects_other_urls_without_repeating_credentials() {
        for text in
            ["", "sftp:host:/a", "s3:http://nas/a", "s3://", "s3://key:hidden@nas/a", "s3://a/../b", "s3://a//b"]
        {
            assert!(!Address::parse(text).unwrap_err().to_string().contains("hidden"), "{text}");
        }
    }

    #[test]
    fn stores_private_files_and_ignores_other_names() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("repository");
        let store = Store::Directory(root.clone());
        store.create().unwrap();
        let id = id_of(b"content");
        let name = file_name(DATA, &id);
        store.write(&name, Bytes::from_static(b"content")).unwrap();
        fs::write(root.join("data/notes"), "").unwrap();
        assert_eq!(store.list(DATA).unwrap(), [(id, 7)]);
        assert_eq!(store.read(&name, Some(3..100)).unwrap().unwrap(), "tent");
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&root), mode(&root.join(&name))), (0o700, 0o600));
        store.remove(&name).unwrap();
        assert_eq!(store.read(&name, None).unwrap(), None);
    }

    #[test]
    fn does_not_create_a_repository_among_other_files() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("photo"), "").unwrap();
        let error = Store::Directory(directory.path().into()).create().unwrap_err();
        assert!(error.to_string().contains("neither empty nor a repository"), "{error}");
    }
}
