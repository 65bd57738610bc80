//! Saves a snapshot that has no parent in two steps: first the small files, and then the large ones.
//!
//! `rustic_core` builds the tables of its content-defined chunker for each file, which takes several times as long as
//! everything else that a small file needs. But a file below the minimum chunk size is one blob with any chunker. So the
//! first step uses the fixed-size chunker, and defers the large files. The second step uses the repository's chunker, and
//! has the result of the first as its parent. The final tree is the same as that of a single step.

use super::{Archiver, ENTRY_BYTES, Progress, SourceEntries, SourceEntry};
use crate::repository::backend::from_rustic;
use crate::repository::read;
use crate::repository::session::Indexed;
use parking_lot::Mutex;
use rustic_core::repofile::{Chunker, SnapshotFile};
use rustic_core::{ConfigOptions, FileType, TreeId};
use std::path::Path;
use std::sync::Arc;

/// The first step ends when the entries of the deferred files take this much memory.
const MAX_DEFERRED_BYTES: u64 = 16 << 20;

/// What is left for the second step.
struct Remainder {
    deferred: Vec<SourceEntry>,
    deferred_bytes: u64,
    unlisted: SourceEntries,
}

impl Remainder {
    /// Returns the next entry of the first step.
    fn next_smaller_than(&mut self, large_bytes: u64) -> Option<SourceEntry> {
        while self.deferred_bytes < MAX_DEFERRED_BYTES {
            let entry = self.unlisted.next()?;
            if !entry.node.is_file() || entry.node.meta.size < large_bytes {
                return Some(entry);
            }

            self.deferred_bytes += estimated_bytes(&entry);
            self.deferred.push(entry);
        }

        None
    }
}

/// Only a repository error is an error. `progress` records the others.
pub(super) fn save_small_files_first(
    archiver: &mut Archiver,
    snapshot: SnapshotFile,
    root: &Path,
    entries: SourceEntries,
    progress: &Arc<Progress>,
) -> anyhow::Result<SnapshotFile> {
    let index = index_with_fixed_size_chunker(archiver)?;
    let large_bytes = index.config().chunk_min_size() as u64;
    let remainder = Arc::new(Mutex::new(Remainder { deferred: Vec::new(), deferred_bytes: 0, unlisted: entries }));

    let shared = remainder.clone();
    let small_files = std::iter::from_fn(move || shared.lock().next_smaller_than(large_bytes));
    let first = archiver.save(&index, snapshot.clone(), root, None, Box::new(small_files))?;
    drop(index);

    let deferred = std::mem::take(&mut remainder.lock().deferred);
    if deferred.is_empty() || progress.has_failed() {
        return Ok(first);
    }

    let index = archiver.index()?;
    let saved = saved_entries(index.clone(), first.tree, progress.clone());
    let unlisted = std::iter::from_fn(move || remainder.lock().unlisted.next());
    let all = merge(saved, deferred).chain(unlisted);
    archiver.save(&index, snapshot, root, Some(first.id), Box::new(all))
}

/// The changed config is only in the returned value. The repository keeps its own.
fn index_with_fixed_size_chunker(archiver: &mut Archiver) -> anyhow::Result<Indexed> {
    let mut index = match archiver.index.take().and_then(Arc::into_inner) {
        Some(index) => index,
        None => archiver.session.load_index()?,
    };

    let mut options = ConfigOptions::default();
    options.set_chunker = Some(Chunker::FixedSize);
    // `rustic_core` refuses any other change to the config of an append-only repository.
    options.set_append_only = Some(false);

    let applied = index.apply_config(&options);
    archiver.session.backend.discard_type(FileType::Config);
    applied.map_err(from_rustic)?;

    Ok(index)
}

/// The file's reader has a second copy of the path.
fn estimated_bytes(entry: &SourceEntry) -> u64 {
    let attributes = entry.node.meta.extended_attributes.iter();
    let attribute_bytes: usize = attributes
        .map(|attribute| size_of_val(attribute) + attribute.name.len() + attribute.value.as_ref().map_or(0, Vec::len))
        .sum();

    ENTRY_BYTES + (2 * entry.path.as_os_str().len() + attribute_bytes) as u64
}

/// The entries of the first step. They have no readers, because they match the parent.
fn saved_entries(index: Arc<Indexed>, tree: TreeId, progress: Arc<Progress>) -> impl Iterator<Item = SourceEntry> {
    let nodes = read::walk_snapshot(index, tree);
    let nodes = nodes.map_while(move |node| progress.record_error(node).filter(|_| !progress.has_failed())).fuse();

    // The first node stands for the snapshot itself.
    nodes.skip(1).map(|(path, node)| SourceEntry { path: Path::new("/").join(path), node, open: None })
}

/// Paths are compared by their components, which is the order of both lists.
fn merge(saved: impl Iterator<Item = SourceEntry>, deferred: Vec<SourceEntry>) -> impl Iterator<Item = SourceEntry> {
    let mut saved = saved.peekable();
    let mut deferred = deferred.into_iter().peekable();

    std::iter::from_fn(move || {
        let is_next = |large: &SourceEntry| saved.peek().is_none_or(|small| large.path < small.path);
        deferred.next_if(is_next).or_else(|| saved.next())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::archive::{Failure, Files, directory};
    use crate::repository::session::tests::session;
    use rustic_core::repofile::SnapshotId;
    use std::ffi::OsStr;
    use std::io::{self, Read};
    use std::os::unix::ffi::OsStrExt;
    use transfer::{Entry, Kind};

    const MINIMUM_CHUNK: u64 = 512 << 10;

    fn file(path: &[u8], size: u64) -> Entry {
        Entry { kind: Kind::File, size, ..directory(OsStr::from_bytes(path)) }
    }

    /// A file is pseudorandom, so that the two chunkers would split it differently. The file `unreadable` fails.
    fn files(entries: &[Entry]) -> Files {
        let entries = [&[directory("")], entries].concat();

        Box::new(entries.into_iter().map(|entry| {
            let states = std::iter::successors(Some(entry.size), |state| {
                Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1))
            });
            let content = states.flat_map(u64::to_be_bytes).take(usize::try_from(entry.size).unwrap());
            let reader: Box<dyn Read + Send> = match entry.path == Path::new("unreadable") {
                true => Box::new(std::fs::File::open("/").unwrap()),
                false => Box::new(io::Cursor::new(content.collect::<Vec<_>>())),
            };
            Ok((entry, reader))
        }))
    }

    fn archive(archiver: &mut Archiver, parent: Option<SnapshotId>, entries: &[Entry]) -> anyhow::Result<SnapshotFile> {
        let root = Path::new("/volumes/test");
        archiver.archive_volume(SnapshotFile::default(), root, parent, files(entries)).map_err(Failure::into_error)
    }

    /// With an empty parent, the archiver reads all files in a single step.
    fn assert_same_tree_as_a_single_step(entries: &[Entry]) {
        let temporary = tempfile::tempdir().unwrap();
        let mut archiver = Archiver::new(session(temporary.path())).unwrap();

        let two_steps = archive(&mut archiver, None, entries).unwrap();
        assert!(archiver.check(&two_steps).is_ok());
        assert_eq!(archiver.commit().unwrap(), two_steps.id);
        assert_eq!(archiver.session.connect().unwrap().config().chunker(), Chunker::Rabin);

        let empty = archive(&mut archiver, None, &[]).unwrap();
        let single_step = archive(&mut archiver, Some(empty.id), entries).unwrap();
        assert_eq!(two_steps.tree, single_step.tree);

        let bytes = |snapshot: SnapshotFile| snapshot.summary.unwrap().total_bytes_processed;
        assert_eq!(bytes(two_steps), bytes(single_step));
    }

    #[test]
    fn small_and_large_files_give_the_tree_of_a_single_step() {
        assert_same_tree_as_a_single_step(&[
            file(b"a", 3 << 20),
            directory("d"),
            file(b"d/\\x41\"\n", 7),
            file(b"d/large", MINIMUM_CHUNK),
            Entry { kind: Kind::Symlink(OsStr::from_bytes(b"\xff").into()), ..directory("d/link") },
            Entry { xattrs: vec![("user.a".into(), vec![]), ("user.b".into(), vec![255])], ..file(b"d/\xfe", 0) },
            file(b"d.large", MINIMUM_CHUNK + 1),
            file(b"d.small", MINIMUM_CHUNK - 1),
            directory("empty"),
            directory("z"),
            file(b"z/\xff", MINIMUM_CHUNK),
        ]);
    }

    #[test]
    fn the_second_step_continues_the_listing_after_too_many_large_files() {
        let value = vec![0; usize::try_from(MAX_DEFERRED_BYTES).unwrap()];

        assert_same_tree_as_a_single_step(&[
            directory("d"),
            file(b"d/a", 1),
            Entry { xattrs: vec![("user.a".into(), value)], ..file(b"d/b", MINIMUM_CHUNK) },
            file(b"d/c", 2),
            file(b"e", MINIMUM_CHUNK),
        ]);
    }

    #[test]
    fn saves_the_longest_path_of_a_volume() {
        let path = |depth| vec!["d".repeat(255); depth].join("/");
        assert_eq!(path(16).len(), read::MAX_PATH_BYTES);

        let mut entries: Vec<_> = (1..16).map(|depth| directory(path(depth))).collect();
        entries.extend([file(path(16).as_bytes(), 1), file(b"large", MINIMUM_CHUNK)]);
        assert_same_tree_as_a_single_step(&entries);
    }

    #[test]
    fn a_read_error_in_either_step_fails_the_snapshot() {
        let temporary = tempfile::tempdir().unwrap();
        let mut archiver = Archiver::new(session(temporary.path())).unwrap();

        for size in [1, MINIMUM_CHUNK] {
            let entries = [file(b"large", MINIMUM_CHUNK), file(b"small", 1), file(b"unreadable", size)];
            let error = archive(&mut archiver, None, &entries).unwrap_err();
            assert!(error.to_string().contains("Is a directory"), "{error}");
        }
    }
}
