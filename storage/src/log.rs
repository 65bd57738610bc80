//! The write-ahead log: checksummed entries in append-only segment files, flushed with `fdatasync`.
//!
//! Invariants: indices are contiguous. Only the newest segment has unsynced data. Space is reserved before entries are
//! proposed ([`Log::reserve`]), so a full disk rejects requests instead of failing the log. A segment that is named as
//! closed has a successor on disk. Entries are opaque bytes. Used by the Raft log storage, the writer and the flush
//! task for coalesced writes.

mod flush;
pub(crate) mod record;
mod sectors;
pub(crate) mod segment;

use std::collections::VecDeque;
use std::ffi::OsString;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sectors::Stamp;
use segment::{EntryBatch, SEGMENT_HEADER, Segment};

use crate::disk::{self, Disk, DiskFile, Mode};

pub(crate) use flush::{Flush, SyncState};

/// Space reserved for entries that the Raft core creates itself.
const SLACK: u64 = 16 << 10;
const SPARE: &str = "next.tmp";
/// The maximum number of purged segment files kept for reuse.
const MAX_RECYCLED_FILES: usize = 16;
/// The name of a file that is zero-filled ahead of use.
const FILLED: &str = "next.old";
const PREFILL_STEP_BYTES: u64 = 128 << 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum LogError {
    #[error("cannot access the Raft log at {path}", path = path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is damaged at offset {offset}: {what}", path = path.display())]
    Corrupt { path: PathBuf, offset: u64, what: &'static str },
    #[error("entry {index} is not in the Raft log")]
    Missing { index: u64 },
    #[error("Raft log entry {index} does not follow entry {last}")]
    Gap { index: u64, last: u64 },
}

/// An encoded entry that is ready to append.
pub(crate) struct Append {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) leader: u64,
    /// Space for the record header, followed by the encoded entry.
    record: Vec<u8>,
}

impl Append {
    /// Creates an entry whose body `write` encodes in place. `buffer` may be reused from an earlier entry.
    pub(crate) fn new<E>(
        index: u64,
        (term, leader): (u64, u64),
        mut buffer: Vec<u8>,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) -> Result<Self, E> {
        buffer.clear();
        buffer.resize(record::HEADER, 0);
        write(&mut buffer)?;
        Ok(Self { index, term, leader, record: buffer })
    }

    pub(crate) fn body_len(&self) -> usize {
        self.record.len() - record::HEADER
    }

    /// Returns the buffer for reuse.
    pub(crate) fn into_buffer(self) -> Vec<u8> {
        self.record
    }
}

/// The file for the next segment.
#[derive(Debug)]
struct SpareFile {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// The file is a recycled segment.
    old: bool,
    length: u64,
}

impl SpareFile {
    fn new(disk: &dyn Disk, path: PathBuf, length: u64) -> io::Result<Self> {
        Ok(Self { file: disk::allocated(disk, &path, length)?, path, old: false, length })
    }

    fn old(disk: &dyn Disk, path: PathBuf) -> io::Result<Self> {
        let file = disk.open(&path, Mode::Existing)?;
        Ok(Self { length: file.len()?, path, file, old: true })
    }

    fn takes(&self, bytes: u64) -> bool {
        sectors::room(self.length) >= bytes + SEGMENT_HEADER
    }
}

/// A new file that is zero-filled in steps, so that later flushes need not wait for unwritten extents to be converted.
#[derive(Debug)]
pub(crate) struct Prefill {
    pub(crate) path: PathBuf,
    file: Arc<dyn DiskFile>,
    at: u64,
    length: u64,
}

impl Prefill {
    pub(crate) fn new(disk: &dyn Disk, (path, length): (PathBuf, u64)) -> io::Result<Self> {
        Ok(Self { file: disk::allocated(disk, &path, length)?, path, at: 0, length })
    }

    /// Fills and syncs the next chunk. Returns whether more remain.
    pub(crate) fn step(&mut self) -> io::Result<bool> {
        let upto = (self.at + PREFILL_STEP_BYTES).min(self.length);
        disk::write_zeros(&*self.file, self.at, upto)?;
        self.file.sync_data()?;
        self.at = upto;
        Ok(self.at < self.length)
    }
}

#[derive(Debug)]
pub(crate) struct Log {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    cluster_id: u64,
    segment_bytes: u64,
    segments: VecDeque<Segment>,
    spare: Option<SpareFile>,
    /// Recycled files. They have no other name on disk.
    old: Vec<PathBuf>,
    /// The index of the first entry that is not purged.
    first: u64,
    pub(crate) written_bytes: u64,
    pub(crate) fsyncs: u64,
    pub(crate) syncs: Arc<SyncState>,
}

impl Log {
    /// Reads and verifies every segment. `purged` is the index of the last purged entry.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        cluster_id: u64,
        segment_bytes: u64,
        purged: Option<u64>,
    ) -> Result<Self, LogError> {
        let io = |source| LogError::Io { path: dir.to_owned(), source };
        disk::durable_dir(&*disk, dir).map_err(io)?;
        let (mut names, mut old) = (Vec::new(), Vec::new());
        for name in disk.list(dir).map_err(io)? {
            match name.to_str() {
                Some(SPARE) => disk.remove(&dir.join(SPARE)).map_err(io)?,
                Some(name) if segment::is_old(name) => old.push(dir.join(name)),
                Some(name) => names.extend(segment::parse_name(name).map(|first| (first, dir.join(name)))),
                None => {}
            }
        }
        names.sort_unstable();
        let first = purged.map_or(0, |purged| purged + 1);
        let mut segments: VecDeque<Segment> = VecDeque::new();
        for (position, (_, path)) in names.iter().enumerate() {
            if names.get(position + 1).is_some_and(|(next, _)| *next <= first) {
                disk.remove(path).map_err(io)?;
                continue;
            }
            let segment = Segment::recover(&*disk, path.clone(), cluster_id, position + 1 == names.len())?;
            if segments.back().is_some_and(|before| before.next() != segment.first) {
                let what = "entries are missing before this segment";
                return Err(LogError::Corrupt { path: segment.path, offset: 0, what });
            }
            segments.push_back(segment);
        }
        if segments.front().is_some_and(|oldest| oldest.first > first) {
            let path = segments.front().map(|segment| segment.path.clone()).unwrap_or_default();
            return Err(LogError::Corrupt { path, offset: 0, what: "entries are missing before this segment" });
        }
        if segments.back().is_some_and(|newest| newest.next() < first) {
            for stale in segments.drain(..) {
                disk.remove(&stale.path).map_err(io)?;
            }
        }
        if let Some(closed) = segments.back().filter(|newest| newest.is_closed()) {
            let path = dir.join(segment::file_name(closed.next()));
            return Err(LogError::Corrupt { path, offset: 0, what: "the file with the newest entries is missing" });
        }
        Ok(Self {
            disk,
            dir: dir.to_owned(),
            cluster_id,
            segment_bytes,
            segments,
            spare: None,
            old,
            first,
            written_bytes: 0,
            fsyncs: 0,
            syncs: Arc::default(),
        })
    }

    /// Index of the entry after the last.
    pub(crate) fn next(&self) -> u64 {
        self.segments.back().map_or(self.first, Segment::next).max(self.first)
    }

    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// The index, term and leader of the last valid entry.
    pub(crate) fn last(&self) -> Option<(u64, u64, u64)> {
        let index = self.next().checked_sub(1).filter(|last| *last >= self.first)?;
        let newest = self.segments.iter().rev().find_map(|segment| segment.last)?;
        Some((index, newest.0, newest.1))
    }

    /// Indices of the memberships that were in the log when it was opened, the newest first.
    pub(crate) fn memberships(&self) -> impl Iterator<Item = u64> {
        let all = self.segments.iter().rev().flat_map(|segment| segment.memberships.iter().rev().copied());
        all.take_while(|index| *index >= self.first)
    }

    /// The total size of the entries in segment files.
    pub(crate) fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.end - SEGMENT_HEADER).sum()
    }

    /// The first index of the newest segments whose total size is at most `bytes`.
    pub(crate) fn last_bytes(&self, bytes: u64) -> u64 {
        let mut left = bytes;
        let mut first = self.next();
        for segment in self.segments.iter().rev() {
            let Some(rest) = left.checked_sub(segment.end) else { break };
            (left, first) = (rest, segment.first);
        }
        first
    }

    /// An upper bound of the entry size for requests of `bytes` bytes.
    pub(crate) fn with_overhead(bytes: usize) -> u64 {
        bytes as u64 + 1024
    }

    /// Ensures that `bytes` more can be appended. Fails if the disk is full.
    pub(crate) fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        let wanted = bytes + SLACK;
        let room = self.segments.back().map_or(0, Segment::room);
        if room >= wanted {
            return Ok(());
        }
        self.spare = Some(self.spare(wanted)?);
        Ok(())
    }

    /// Finds or creates a file for a segment with space for `bytes` of entries.
    fn spare(&mut self, bytes: u64) -> io::Result<SpareFile> {
        match self.spare.take() {
            Some(spare) if spare.takes(bytes) => return Ok(spare),
            Some(spare) if spare.old => self.old.push(spare.path),
            _ => {}
        }
        while let Some(path) = self.old.pop() {
            match SpareFile::old(&*self.disk, path.clone()) {
                Ok(spare) if spare.takes(bytes) => return Ok(spare),
                // The file is unusable; failing to remove it is harmless.
                _ => drop(self.disk.remove(&path)),
            }
        }
        let length = self.segment_bytes.max(sectors::length(bytes + SEGMENT_HEADER));
        SpareFile::new(&*self.disk, self.dir.join(SPARE), length)
    }

    /// The first index of the newest segment, if it is a quarter full and there is no spare file.
    pub(crate) fn runs_low(&self) -> Option<u64> {
        let newest = self.segments.back().filter(|newest| newest.room() < 3 * newest.end)?;
        (self.spare.is_none() && self.old.is_empty()).then_some(newest.first)
    }

    /// The path and length of the file to prefill. Only one is prefilled at a time, when the log runs low.
    pub(crate) fn to_fill(&self) -> (PathBuf, u64) {
        (self.dir.join(FILLED), self.segment_bytes)
    }

    /// Appends entries. They are durable once the [`Flush`] is done. `at_once` means that the flush starts immediately.
    pub(crate) fn append(&mut self, entries: &mut [Append], at_once: bool) -> Result<(), LogError> {
        // One flush writes the sectors of one record.
        let at_once = at_once && entries.len() == 1;
        for entry in entries {
            if entry.index != self.next() {
                return Err(LogError::Gap { index: entry.index, last: self.next().saturating_sub(1) });
            }
            if entry.body_len() > record::MAX_BODY {
                let (path, source) = (self.dir.clone(), io::ErrorKind::FileTooLarge.into());
                return Err(LogError::Io { path, source });
            }
            let size = (record::OVERHEAD + entry.body_len()) as u64;
            if self.segments.back().is_none_or(|newest| newest.room() < size) {
                self.roll(size)?;
            }
            let Some(newest) = self.segments.back_mut() else { return Err(LogError::Missing { index: entry.index }) };
            record::seal(&mut entry.record, newest.end, newest.synced);
            let written = newest.append(&mut entry.record, entry.term, entry.leader, at_once);
            self.written_bytes += written.map_err(|source| LogError::Io { path: newest.path.clone(), source })?;
        }
        Ok(())
    }

    /// Syncs the current segment and starts a new one.
    fn roll(&mut self, size: u64) -> Result<(), LogError> {
        let dir = self.dir.clone();
        let io = |source| LogError::Io { path: dir.clone(), source };
        if let Some(newest) = self.segments.back_mut() {
            self.syncs.sync(&*newest.file).map_err(io)?;
            newest.synced = newest.end;
            newest.offsets.shrink_to_fit();
            self.fsyncs += 1;
        }
        let SpareFile { path: from, file, old, length } = self.spare(size).map_err(io)?;
        let first = self.next();
        let path = dir.join(segment::file_name(first));
        let identity = (self.cluster_id, first, Stamp(self.disk.random()));
        let segment = Segment::begin(path.clone(), file, if old { length } else { 0 }, identity).map_err(io)?;
        self.disk.rename(&from, &path).and_then(|()| self.disk.sync_dir(&dir)).map_err(io)?;
        if let Some(closed) = self.segments.back_mut() {
            closed.set_closed(&*self.disk, true).map_err(io)?;
        }
        self.fsyncs += 2;
        self.segments.push_back(segment);
        Ok(())
    }

    /// The pending flush, if there is unsynced data.
    pub(crate) fn flush(&self) -> Option<Flush> {
        let newest = self.segments.back().filter(|newest| newest.synced < newest.end)?;
        let (file, syncs) = (newest.file.clone(), self.syncs.clone());
        Some(Flush { file, syncs, segment: newest.first, from: newest.synced, upto: newest.end })
    }

    /// Records a completed flush.
    pub(crate) fn synced(&mut self, flush: &Flush) {
        self.fsyncs += 1;
        if let Some(segment) = self.segments.iter_mut().find(|segment| segment.first == flush.segment) {
            segment.synced = segment.synced.max(flush.upto.min(segment.end));
        }
    }

    /// Reads at least one entry from the start of `indices`, and further entries of the same segment that start within
    /// `within` bytes.
    pub(crate) fn read(&self, indices: Range<u64>, within: u64) -> Result<EntryBatch, LogError> {
        let index = indices.start;
        let position = self.segments.partition_point(|segment| segment.first <= index);
        let segment = position.checked_sub(1).and_then(|position| self.segments.get(position));
        segment.filter(|_| index >= self.first).ok_or(LogError::Missing { index })?.read(indices, within)
    }

    /// Drops the entries from `index` on.
    pub(crate) fn truncate(&mut self, index: u64) -> Result<(), LogError> {
        self.reopen(index)?;
        while let Some(newest) = self.segments.back_mut() {
            if newest.first < index {
                return newest.truncate(index);
            }
            let io = |source| LogError::Io { path: newest.path.clone(), source };
            self.disk.remove(&newest.path).and_then(|()| self.disk.sync_dir(&self.dir)).map_err(io)?;
            self.segments.pop_back();
        }
        Ok(())
    }

    /// Removes the closed mark from segments that may become the last one when the log is truncated at `index`.
    fn reopen(&mut self, index: u64) -> Result<(), LogError> {
        let (mut reopened, dir) = (false, self.dir.clone());
        let io = |source| LogError::Io { path: dir.clone(), source };
        for segment in self.segments.iter_mut().filter(|segment| segment.is_closed() && segment.next() >= index) {
            segment.set_closed(&*self.disk, false).map_err(io)?;
            reopened = true;
        }
        if reopened { self.disk.sync_dir(&self.dir).map_err(io) } else { Ok(()) }
    }

    /// Discards all entries and continues the log after `index`. The caller must have persisted this.
    pub(crate) fn supersede(&mut self, index: u64) -> Result<(), LogError> {
        self.truncate(0)?;
        self.first = index + 1;
        Ok(())
    }

    /// Purges the entries up to `index`, and returns the files that are no longer needed for the caller to [`retire`].
    /// The caller must have persisted the purge.
    pub(crate) fn purge(&mut self, index: u64) -> Vec<PathBuf> {
        self.first = self.first.max(index + 1);
        let mut stale = Vec::new();
        while self.segments.front().is_some_and(|oldest| oldest.next() <= self.first) {
            // Keep the newest segment while it has room, unless the log skips past it.
            if self.segments.len() == 1 && self.segments[0].next() == self.first {
                break;
            }
            stale.extend(self.segments.pop_front().map(|oldest| oldest.path));
        }
        stale
    }

    /// How many more files may be kept for reuse.
    pub(crate) fn recycle_capacity(&self) -> usize {
        MAX_RECYCLED_FILES.saturating_sub(self.old.len())
    }

    /// Adds files that were [retired](retire) or [prefilled](Prefill).
    pub(crate) fn reuse(&mut self, old: Vec<PathBuf>) {
        self.old.extend(old);
    }
}

/// Whether any log files exist, regardless of their content.
pub(crate) fn exists(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    let is_segment = |name: &OsString| name.to_str().and_then(segment::parse_name).is_some();
    Ok(disk.exists(dir) && disk.list(dir)?.iter().any(is_segment))
}

/// Makes the segment before the one that starts at `first` the last segment, so that the later one can be removed.
pub(crate) fn end_before(disk: &dyn Disk, dir: &Path, first: u64) -> io::Result<()> {
    let named = |name: &OsString| Some((segment::parse_name(name.to_str()?)?, dir.join(name)));
    let before = disk.list(dir)?.iter().filter_map(named).filter(|(other, _)| *other < first).max();
    if let Some((last, path)) = before {
        disk.rename(&path, &dir.join(segment::file_name(last)))?;
    }
    disk.sync_dir(dir)
}

/// Renames up to `places` purged segments for reuse and returns their new paths. Removes the others.
pub(crate) fn retire(disk: &dyn Disk, stale: &[PathBuf], places: usize) -> io::Result<Vec<PathBuf>> {
    let (kept, rest) = stale.split_at(places.min(stale.len()));
    rest.iter().try_for_each(|path| disk.remove(path))?;
    let old: Vec<_> = kept.iter().map(|path| path.with_file_name(segment::old_name(disk.random()))).collect();
    kept.iter().zip(&old).try_for_each(|(path, old)| disk.rename(path, old))?;
    // If it were overwritten under its old name, the file would look like a corrupt segment.
    if let Some(dir) = kept.first().and_then(|path| path.parent()) {
        disk.sync_dir(dir)?;
    }
    Ok(old)
}

/// Tests of the log on real files, including segment recycling.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::Files;

    const SEGMENT: u64 = 16 << 10;

    fn open(dir: &Path, purged: Option<u64>) -> Log {
        Log::open(Arc::new(Files), dir, 7, SEGMENT, purged).unwrap()
    }

    fn entry(index: u64, value: u8) -> Append {
        let write = |out: &mut Vec<u8>| {
            for number in [index, 1, 1] {
                out.extend(number.to_le_bytes());
            }
            out.extend([0; 1]);
            out.extend([value; 900]);
            Ok::<_, ()>(())
        };
        Append::new(index, (1, 1), Vec::new(), write).unwrap()
    }

    fn append(log: &mut Log, upto: u64, value: u8) {
        while log.next() <= upto {
            log.append(&mut [entry(log.next(), value)], true).unwrap();
            let flush = log.flush().unwrap();
            flush.sync().unwrap();
            log.synced(&flush);
        }
    }

    fn read(log: &Log, index: u64) -> Vec<u8> {
        log.read(index..index + 1, 1).unwrap().bodies().next().unwrap().to_vec()
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<_> =
            dir.read_dir().unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    /// A log whose next segment reuses an old file.
    fn with_old_file(dir: &Path) -> Log {
        let mut log = open(dir, None);
        append(&mut log, 40, 1);
        let stale = log.purge(39);
        assert_eq!(stale.len(), 2);
        let old = retire(&Files, &stale, 1).unwrap();
        assert_eq!(old.len(), 1);
        log.reuse(old);
        log
    }

    #[test]
    fn recycled_segment_exposes_no_old_entries() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = with_old_file(dir.path());
        let before = names(dir.path());
        append(&mut log, 52, 2);
        let after = names(dir.path());
        assert_eq!(before.len(), after.len(), "{before:?} {after:?}");
        assert!(after.iter().all(|name| !segment::is_old(name)), "{after:?}");
        let old = log.segments.back().unwrap().file.content(SEGMENT).unwrap();
        let left = old.windows(100).filter(|window| **window == [1; 100]).count();
        assert!(left > 1000, "the file has entries of its first segment yet");
        drop(log);
        let log = open(dir.path(), Some(39));
        assert_eq!(log.next(), 53);
        for index in 40..53 {
            let value = if index > 40 { 2 } else { 1 };
            assert!(read(&log, index).ends_with(&[value; 900]), "entry {index}");
        }
        // The recycled file is treated as already written.
        let mut log = log;
        let written = log.written_bytes;
        append(&mut log, 53, 3);
        assert!(log.written_bytes - written < 2048);
    }

    #[test]
    fn retired_file_never_replaces_another() {
        let dir = tempfile::tempdir().unwrap();
        let stale = [dir.path().join(segment::file_name(0))];
        let mut old = Vec::new();
        // After a restore the log begins with the same entry again.
        for content in ["first", "second"] {
            std::fs::write(&stale[0], content).unwrap();
            old.extend(retire(&Files, &stale, 1).unwrap());
        }
        let content: Vec<_> = old.iter().map(|path| std::fs::read_to_string(path).unwrap()).collect();
        assert_eq!(content, ["first", "second"]);
    }

    #[test]
    fn recycled_segment_distinguishes_corruption_from_torn_write() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = with_old_file(dir.path());
        append(&mut log, 52, 2);
        let newest = log.segments.back().unwrap();
        let (path, file) = (newest.path.clone(), newest.file.clone());
        let last = sectors::file_offset(u64::from(*newest.offsets.last().unwrap()));
        drop(log);
        let whole = file.content(SEGMENT).unwrap();
        let at = usize::try_from(last).unwrap();
        for flipped in (at..at + 900).filter(|at| at % 512 >= 8) {
            file.write_all_at(&[whole[flipped] ^ 1], flipped as u64).unwrap();
            let opened = Log::open(Arc::new(Files), dir.path(), 7, SEGMENT, Some(39));
            let Err(LogError::Corrupt { path: named, offset, .. }) = opened else { panic!("{flipped} is not noticed") };
            assert_eq!((named, offset), (path.clone(), last));
            file.write_all_at(&whole[flipped..=flipped], flipped as u64).unwrap();
        }
        // The entry's second sector is lost, which exposes the old segment's data.
        let sector = last.next_multiple_of(512);
        file.write_all_at(&[9; 512], sector).unwrap();
        assert_eq!(open(dir.path(), Some(39)).next(), 52);
    }

    #[test]
    fn growing_log_requests_and_uses_one_prefilled_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = open(dir.path(), None);
        append(&mut log, 1, 1);
        assert_eq!(log.runs_low(), None);
        append(&mut log, 6, 1);
        assert_eq!(log.runs_low(), Some(0));
        let mut filling = Prefill::new(&Files, log.to_fill()).unwrap();
        while filling.step().unwrap() {}
        log.reuse(vec![filling.path]);
        assert_eq!(log.runs_low(), None);
        append(&mut log, 20, 1);
        let newest = log.segments.back().unwrap();
        assert!(newest.first > 0 && log.old.is_empty());
        assert_eq!(names(dir.path()).len(), 2);
    }
}
