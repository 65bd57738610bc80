//! Saves a sequence of files as a restic snapshot, and fails if a single file is lost.

mod small_files;

use super::Repository;
use super::backend::{Backend, from_rustic};
use super::catalog;
use super::read;
use super::session::{Indexed, Session};
use anyhow::{Context, anyhow, ensure};
use jiff::Timestamp;
use parking_lot::Mutex;
use rustic_core::repofile::{Metadata, Node, NodeType, SnapshotFile, SnapshotId};
use rustic_core::{BackupOptions, FileType, ReadSource, ReadSourceEntry, RusticResult};
use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;
use transfer::{Entry, Kind, Time};

/// The estimated peak memory for one entry of a directory, without its names, and for each MiB of a file. restic
/// stores a directory as one blob, which is in memory as nodes, as JSON, and for the parent snapshot.
const ENTRY_BYTES: u64 = 1500;
const BYTES_PER_MIB: u64 = 200;
const MAX_NAME_BYTES: usize = 255;

/// An entry, with the reader of its content. The root directory is first, and the order is depth first by name.
pub(super) type Files = Box<dyn Iterator<Item = io::Result<(Entry, Box<dyn Read + Send>)>> + Send>;

/// Why a snapshot was not saved.
pub(super) enum Failure {
    /// The files could not be read. Other snapshots may succeed.
    Source(anyhow::Error),
    Repository(anyhow::Error),
}

impl Failure {
    pub(super) fn into_error(self) -> anyhow::Error {
        match self {
            Self::Source(error) | Self::Repository(error) => error,
        }
    }
}

/// Saves the snapshots of one backup. Blocking.
pub(super) struct Archiver {
    pub(super) session: Arc<Session>,
    /// `None` if blobs were added since it was loaded.
    index: Option<Arc<Indexed>>,
    /// The time at which reading the current volume fails.
    pub(super) deadline: Option<Instant>,
    /// The limit for the memory of the directories that are open at one time.
    pub(super) memory_limit: u64,
    /// How much the repository has grown.
    pub(super) added_bytes: u64,
}

impl Archiver {
    pub(super) fn new(session: Session) -> anyhow::Result<Self> {
        let memory_limit = nix::sys::sysinfo::sysinfo().context("cannot read the memory size")?.ram_total() / 4;
        let index = Some(Arc::new(session.load_index()?));
        Ok(Self { session: Arc::new(session), index, deadline: None, memory_limit, added_bytes: 0 })
    }

    fn index(&mut self) -> anyhow::Result<Arc<Indexed>> {
        let index = self.index.take().map_or_else(|| self.session.load_index().map(Arc::new), Ok)?;
        Ok(self.index.insert(index).clone())
    }

    /// For reading the backups that existed before this one.
    pub(super) fn repository(&mut self) -> anyhow::Result<Repository> {
        Ok(Repository { session: self.session.clone(), indexed: self.index()? })
    }

    /// Saves the contents of `files` under `root`. The snapshot stays in memory until [`Archiver::commit`], and can
    /// be the parent of another one until then. Files that match the parent are not read.
    pub(super) fn archive(
        &mut self,
        snapshot: SnapshotFile,
        root: &Path,
        parent: Option<SnapshotId>,
        files: Files,
    ) -> Result<SnapshotFile, Failure> {
        self.save_all(root, files, |archiver, entries, _| {
            let index = archiver.index()?;
            archiver.save(&index, snapshot, root, parent, entries)
        })
    }

    /// Like [`Archiver::archive`], but faster for many small files that have no parent.
    pub(super) fn archive_volume(
        &mut self,
        snapshot: SnapshotFile,
        root: &Path,
        parent: Option<SnapshotId>,
        files: Files,
    ) -> Result<SnapshotFile, Failure> {
        if parent.is_some() {
            return self.archive(snapshot, root, parent, files);
        }

        self.save_all(root, files, |archiver, entries, progress| {
            small_files::save_small_files_first(archiver, snapshot, root, entries, progress)
        })
    }

    /// Passes the files to `save`, and checks that its snapshot has all of them.
    fn save_all(
        &mut self,
        root: &Path,
        files: Files,
        save: impl FnOnce(&mut Self, SourceEntries, &Arc<Progress>) -> anyhow::Result<SnapshotFile>,
    ) -> Result<SnapshotFile, Failure> {
        let progress = Arc::new(Progress {
            backend: self.session.backend.clone(),
            error: OnceLock::new(),
            files: AtomicU64::new(0),
            deadline: self.deadline,
        });
        let entries = source_entries(root, files, self.memory_limit, &progress);

        let saved = save(self, entries, &progress).map_err(Failure::Repository)?;
        if let Some(error) = progress.error.get() {
            return Err(Failure::Source(anyhow!("{error}")));
        }

        let listed = progress.files.load(Ordering::Relaxed);
        let processed = saved.summary.as_ref().map_or(0, |summary| summary.total_files_processed);
        if listed != processed {
            return Err(Failure::Source(anyhow!("only {processed} of {listed} files were saved")));
        }

        Ok(saved)
    }

    /// Runs `rustic_core`'s archiver, which omits the files that it cannot read.
    fn save(
        &mut self,
        index: &Indexed,
        snapshot: SnapshotFile,
        root: &Path,
        parent: Option<SnapshotId>,
        entries: SourceEntries,
    ) -> anyhow::Result<SnapshotFile> {
        let mut options = BackupOptions::default().no_scan(true);
        // This makes `rustic_core` 0.13 compare inodes, because its condition is inverted. Without the comparison, the
        // files of two swapped directories could look unchanged.
        options.parent_opts.ignore_inode = true;
        options.parent_opts.force = parent.is_none();
        options.parent_opts.parents = parent.map(catalog::hex).into_iter().collect();

        let source = Source(Mutex::new(Some(entries)));
        let saved = self.session.written(index.archive(&options, &source, snapshot, &[root.to_owned()]))?;

        let summary = saved.summary.clone().unwrap_or_default();
        if summary.data_added > 0 {
            self.index = None;
        }
        self.added_bytes += summary.data_added_packed;

        Ok(saved)
    }

    /// Checks that all blobs of a snapshot exist. If a part of a file has the content of a directory's blob,
    /// `rustic_core` may save only one of the two. The next backup then adds the other.
    pub(super) fn check(&mut self, snapshot: &SnapshotFile) -> Result<(), Failure> {
        let index = self.index().map_err(Failure::Repository)?;
        check_blobs(&index, snapshot).context("the saved data is incomplete; try again").map_err(Failure::Source)
    }

    /// Writes the snapshot of the last [`Archiver::archive`] call.
    pub(super) fn commit(&self) -> anyhow::Result<SnapshotId> {
        self.session.backend.commit(FileType::Snapshot).map(SnapshotId::from)
    }
}

fn check_blobs(index: &Arc<Indexed>, snapshot: &SnapshotFile) -> anyhow::Result<()> {
    for entry in read::walk_snapshot(index.clone(), snapshot.tree) {
        for id in entry?.1.content.iter().flatten() {
            index.get_index_entry(id).map_err(from_rustic)?;
        }
    }
    Ok(())
}

/// The state that the threads of one [`Archiver::archive`] call share.
struct Progress {
    backend: Arc<Backend>,
    /// The first error of the source.
    error: OnceLock<String>,
    /// The number of entries other than directories.
    files: AtomicU64,
    deadline: Option<Instant>,
}

impl Progress {
    /// `rustic_core` continues to read after an error, so the source has to stop.
    fn has_failed(&self) -> bool {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            self.error.get_or_init(|| "it took longer than --backup-volume-timeout".into());
        }
        self.error.get().is_some() || self.backend.has_failed()
    }

    fn record_error<T>(&self, result: anyhow::Result<T>) -> Option<T> {
        result.map_err(|error| self.error.get_or_init(|| format!("{error:#}"))).ok()
    }
}

type SourceEntry = ReadSourceEntry<Content>;
type SourceEntries = Box<dyn Iterator<Item = SourceEntry> + Send>;

/// Converts and counts the entries. They end at the first error, which `progress` records.
fn source_entries(root: &Path, mut files: Files, memory_limit: u64, progress: &Arc<Progress>) -> SourceEntries {
    let parent = root.parent().filter(|parent| parent.parent().is_some());
    let parent = parent.map(|path| SourceEntry { path: path.into(), node: node(path, &directory("")), open: None });
    let root = root.to_owned();
    let progress = progress.clone();
    let mut open = OpenDirectories { levels: Vec::new(), memory: 0, memory_limit };

    let entries = std::iter::from_fn(move || {
        if progress.has_failed() {
            return None;
        }

        let next = files.next()?.map_err(anyhow::Error::from).and_then(|file| open.add(&file.0).map(|()| file));
        let (entry, reader) = progress.record_error(next)?;
        let path: PathBuf = root.iter().chain(&entry.path).collect();
        let node = node(&path, &entry);
        progress.files.fetch_add(u64::from(!node.is_dir()), Ordering::Relaxed);

        let open = node.is_file().then(|| Content { reader, progress: progress.clone() });
        Some(SourceEntry { path, node, open })
    });
    Box::new(parent.into_iter().chain(entries.fuse()))
}

struct Source(Mutex<Option<SourceEntries>>);

impl ReadSource for Source {
    type Open = Content;
    type Iter = Box<dyn Iterator<Item = RusticResult<SourceEntry>> + Send>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let entries = self.0.lock().take();
        Box::new(entries.into_iter().flatten().map(Ok))
    }
}

/// Records the errors of a file's reader.
struct Content {
    reader: Box<dyn Read + Send>,
    progress: Arc<Progress>,
}

impl Read for Content {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.progress.has_failed() {
            return Err(io::Error::other("the backup has failed"));
        }
        self.reader.read(buffer).inspect_err(|error| {
            if error.kind() != io::ErrorKind::Interrupted {
                self.progress.error.get_or_init(|| error.to_string());
            }
        })
    }
}

/// Checks the order of the entries, because a node may send anything, and limits their memory.
struct OpenDirectories {
    /// For each open directory: its path, the name of its last entry, and the memory of its entries.
    levels: Vec<(PathBuf, OsString, u64)>,
    memory: u64,
    memory_limit: u64,
}

impl OpenDirectories {
    fn add(&mut self, entry: &Entry) -> anyhow::Result<()> {
        ensure!(entry.path.as_os_str().len() <= read::MAX_PATH_BYTES, "a path is longer than 4095 bytes");
        let unexpected = || format!("the list of files has an unexpected entry {:?}", entry.path);
        if self.levels.is_empty() {
            ensure!(entry.path.as_os_str().is_empty() && entry.kind == Kind::Directory, unexpected());
        } else {
            let (parent, name) = entry.path.parent().zip(entry.path.file_name()).with_context(unexpected)?;
            while let Some((.., memory)) = self.levels.pop_if(|level| level.0 != parent) {
                self.memory -= memory;
            }
            let (_, last, memory) = self.levels.last_mut().with_context(unexpected)?;
            let is_valid = name.len() <= MAX_NAME_BYTES && read::is_file_name(name.as_bytes());
            ensure!(is_valid && name > last.as_os_str(), unexpected());
            name.clone_into(last);
            let link = if let Kind::Symlink(target) = &entry.kind { target.as_os_str().len() } else { 0 };
            let xattrs: usize = entry.xattrs.iter().map(|(name, value)| name.len() + value.len() + 32).sum();
            let needed = ENTRY_BYTES + 4 * (name.len() + link + xattrs) as u64 + (entry.size >> 20) * BYTES_PER_MIB;
            *memory += needed;
            self.memory += needed;
            ensure!(
                self.memory <= self.memory_limit,
                "the directory {:?} has too many or too large files: saving it would take more than {}, a quarter of \
                 this server's memory. Spread the files over subdirectories, or use a server with more memory",
                Path::new("/").join(parent),
                host::terminal::format_size(self.memory_limit)
            );
        }
        if entry.kind == Kind::Directory {
            self.levels.push((entry.path.clone(), OsString::new(), 0));
        }
        Ok(())
    }
}

/// The entry of a private directory that does not exist on disk.
pub(super) fn directory(path: impl Into<PathBuf>) -> Entry {
    let (path, kind, time) = (path.into(), Kind::Directory, Time::default());
    Entry {
        path,
        kind,
        mode: 0o700,
        uid: 0,
        gid: 0,
        size: 0,
        mtime: time,
        ctime: time,
        inode: 0,
        links: 0,
        xattrs: vec![],
    }
}

fn node(path: &Path, entry: &Entry) -> Node {
    // restic stores Go's fs.FileMode.
    let (node_type, type_bits) = match &entry.kind {
        Kind::File => (NodeType::File, 0),
        Kind::Directory => (NodeType::Dir, 1 << 31),
        Kind::Symlink(target) => (NodeType::from_link(target), 1 << 27),
        Kind::BlockDevice(device) => (NodeType::Dev { device: *device }, 1 << 26),
        Kind::CharDevice(device) => (NodeType::Chardev { device: *device }, (1 << 26) | (1 << 21)),
        Kind::Fifo => (NodeType::Fifo, 1 << 25),
        Kind::Socket => (NodeType::Socket, 1 << 24),
    };
    let special = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
    let special: u32 = special.into_iter().filter(|(unix, _)| entry.mode & unix != 0).map(|(_, go)| go).sum();
    let is_hard_link = entry.kind != Kind::Directory && entry.links > 1;
    let mut meta = Metadata {
        mode: Some((entry.mode & 0o777) | special | type_bits),
        mtime: Some(timestamp(entry.mtime)),
        atime: Some(timestamp(entry.mtime)),
        ctime: Some(timestamp(entry.ctime)),
        uid: Some(entry.uid),
        gid: Some(entry.gid),
        inode: entry.inode,
        device_id: u64::from(is_hard_link),
        size: entry.size,
        links: if entry.kind == Kind::Directory { 0 } else { entry.links },
        ..Metadata::default()
    };
    // The type of an attribute is not exported, so it is built through serde. Its name must be UTF-8.
    let attribute = |(name, value): &(OsString, Vec<u8>)| {
        let value = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, value);
        serde_json::from_value(serde_json::json!({"name": name.to_str()?, "value": value})).ok()
    };
    meta.extended_attributes = entry.xattrs.iter().filter_map(attribute).collect();
    Node::new_node(path.file_name().unwrap_or_default(), node_type, meta)
}

/// Limits a time to the years 1 to 9999, which restic can read.
fn timestamp(time: Time) -> Timestamp {
    let seconds = time.seconds.clamp(-62_135_000_000, 253_402_000_000);
    Timestamp::new(seconds, i32::try_from(time.nanos).unwrap_or(0)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::Repository;
    use crate::repository::session::tests::session;
    use crate::repository::store::SNAPSHOTS;

    const ROOT: &str = "/volumes/test";

    struct Unreadable;

    impl Read for Unreadable {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("disk error"))
        }
    }

    fn file(path: &str) -> Entry {
        Entry { kind: Kind::File, size: path.len() as u64, ..directory(path) }
    }

    /// The content of each file is its path, if it is `readable`.
    fn files(entries: Vec<Entry>, readable: bool) -> Files {
        Box::new(std::iter::once(directory("")).chain(entries).map(move |entry| {
            let content = io::Cursor::new(entry.path.to_str().unwrap().to_owned());
            let reader: Box<dyn Read + Send> = if readable { Box::new(content) } else { Box::new(Unreadable) };
            Ok((entry, reader))
        }))
    }

    fn archive(archiver: &mut Archiver, parent: Option<SnapshotId>, files: Files) -> anyhow::Result<SnapshotFile> {
        archiver.archive(SnapshotFile::default(), Path::new(ROOT), parent, files).map_err(Failure::into_error)
    }

    #[test]
    fn a_second_pass_reads_no_unchanged_file_and_only_it_is_committed() {
        let temporary = tempfile::tempdir().unwrap();
        let mut archiver = Archiver::new(session(temporary.path())).unwrap();
        let special = Entry { mode: 0o4750, xattrs: vec![("user.a".into(), vec![0, 255])], ..file("d/x") };
        let entries = vec![directory("d"), special, file("d.txt")];
        let first = archive(&mut archiver, None, files(entries.clone(), true)).unwrap();
        assert_eq!(archiver.session.backend.store.list(SNAPSHOTS).unwrap(), []);
        let second = archive(&mut archiver, Some(first.id), files(entries, false)).unwrap();
        assert_eq!(archiver.commit().unwrap(), second.id);
        assert_eq!(archiver.session.backend.store.list(SNAPSHOTS).unwrap().len(), 1);

        let (id, mut session) = (catalog::hex(second.id), Arc::into_inner(archiver.session).unwrap());
        session.catalog.snapshots.push(second);
        let repository = Repository::load(Arc::new(session)).unwrap();
        let found: Vec<_> = repository.walk(&id, Path::new(ROOT)).unwrap().map(Result::unwrap).collect();
        assert_eq!(found.iter().map(|(path, _)| path.to_str().unwrap()).collect::<Vec<_>>(), ["", "d", "d/x", "d.txt"]);
        let node = &found[2].1;
        assert_eq!(io::read_to_string(repository.reader(node)).unwrap(), "d/x");
        assert_eq!(node.meta.mode, Some(0o750 | (1 << 23)));
        assert_eq!(node.meta.extended_attributes[0].value, Some(vec![0, 255]));
        assert_eq!(repository.node(&id, Path::new("/volumes/test/d.txt/x")).unwrap(), None);
    }

    #[test]
    fn a_read_error_fails_the_snapshot() {
        let temporary = tempfile::tempdir().unwrap();
        let mut archiver = Archiver::new(session(temporary.path())).unwrap();
        let error = archive(&mut archiver, None, files(vec![file("a")], false)).unwrap_err();
        assert_eq!(error.to_string(), "disk error");
        let cut = Box::new(files(vec![file("a")], true).chain([Err(io::Error::other("connection lost"))]));
        assert_eq!(archive(&mut archiver, None, cut).unwrap_err().to_string(), "connection lost");
    }

    #[test]
    fn a_file_with_another_inode_is_read_again() {
        let temporary = tempfile::tempdir().unwrap();
        let mut archiver = Archiver::new(session(temporary.path())).unwrap();
        let with_inode = |inode| vec![Entry { inode, ..file("a") }];
        let first = archive(&mut archiver, None, files(with_inode(1), true)).unwrap();
        assert!(archiver.check(&first).is_ok());
        archive(&mut archiver, Some(first.id), files(with_inode(1), false)).unwrap();
        let error = archive(&mut archiver, Some(first.id), files(with_inode(2), false)).unwrap_err();
        assert_eq!(error.to_string(), "disk error");
    }

    #[test]
    fn reading_stops_at_the_deadline() {
        let temporary = tempfile::tempdir().unwrap();
        let mut archiver = Archiver::new(session(temporary.path())).unwrap();
        archiver.deadline = Some(Instant::now());
        let error = archive(&mut archiver, None, files(vec![file("a")], true)).unwrap_err();
        assert!(error.to_string().contains("--backup-volume-timeout"), "{error}");
    }

    fn check(entries: &[Entry], memory_limit: u64) -> anyhow::Result<()> {
        let mut open = OpenDirectories { levels: Vec::new(), memory: 0, memory_limit };
        std::iter::once(&directory("")).chain(entries).try_for_each(|entry| open.add(entry))
    }

    #[test]
    fn rejects_entries_that_are_out_of_order_or_outside_the_root() {
        for paths in [["b", "a"], ["a", "a"], ["a", "a/b"], ["a", "../b"], ["a", "/b"], ["a", ""], ["a", ".."]] {
            assert!(check(&paths.map(file), u64::MAX).is_err(), "{paths:?}");
        }
        assert!(check(&[file("a\0")], u64::MAX).is_err() && check(&[file(&"a".repeat(256))], u64::MAX).is_err());
    }

    #[test]
    fn only_open_directories_count_towards_the_memory_limit() {
        let limit = 4 * ENTRY_BYTES + 100;
        check(&[directory("a"), file("a/1"), file("a/2"), directory("b"), file("b/1"), file("b/2")], limit).unwrap();
        let error = check(&[directory("a"), file("a/1"), file("a/2"), file("a/3"), file("a/4")], limit).unwrap_err();
        assert!(error.to_string().contains("\"/a\" has too many"), "{error}");
        assert!(check(&[Entry { size: u64::MAX, ..file("sparse") }], 1 << 30).is_err());
    }

    #[test]
    fn limits_times_to_what_restic_can_read() {
        let year = |seconds| timestamp(Time { seconds, nanos: 0 }).to_zoned(jiff::tz::TimeZone::UTC).year();
        assert_eq!((year(i64::MIN), year(0), year(i64::MAX)), (1, 1970, 9999));
    }
}
