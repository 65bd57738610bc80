//! A log segment: a preallocated or recycled file that is appended to and read by offset.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::LogError;
use super::record::{self, HEADER, Head, ParsedRecord};
use super::sectors::{self, Span, Stamp};
use crate::disk::{Disk, DiskFile, Mode, PAGE, SECTOR, write_zeros};

pub(crate) const SEGMENT_HEADER: u64 = HEADER_BYTES as u64;
const HEADER_BYTES: usize = 40;
/// Zeros are written ahead up to a multiple of this.
const AHEAD: u64 = 64 << 10;
const OLD: &str = "old";
const CLOSED: &str = "-closed";
/// Records up to this size use direct I/O when they are flushed immediately, because writing whole pages would amplify
/// them.
const MAX_DIRECT_WRITE_BYTES: u64 = 8 << 10;
/// Records of at least this size do not write zeros ahead, because it would gain little.
const ZERO_AHEAD_RECORD_LIMIT: u64 = 32 << 10;
const MAGIC: [u8; 8] = *b"rklog\0\0\x03";

/// A segment and where each of its entries begins.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DiskFile>,
    stamp: Stamp,
    /// Index of the first entry.
    pub(crate) first: u64,
    /// Where the entries begin, in index order.
    pub(crate) offsets: Vec<u32>,
    /// The offset of the next entry.
    pub(crate) end: u64,
    /// The offset up to which the file is known to be synced.
    pub(crate) synced: u64,
    pub(crate) capacity: u64,
    /// The file offset up to which blocks have been written.
    filled: u64,
    /// The written part of the page in which the next entry starts, if known.
    partial_page: Option<Vec<u8>>,
    /// That page is in the page cache, so a partial write needs no read.
    cached: bool,
    /// Term and leader of the last entry.
    pub(crate) last: Option<(u64, u64)>,
    /// Indices of the memberships that were there when the segment was recovered.
    pub(crate) memberships: Vec<u64>,
}

/// Consecutive entries, read in one call.
#[derive(Debug)]
pub(crate) struct EntryBatch {
    bytes: Vec<u8>,
    /// Where the entries' bodies are.
    bodies: Vec<Range<usize>>,
}

impl EntryBatch {
    /// Verified, in index order.
    pub(crate) fn bodies(&self) -> impl Iterator<Item = &[u8]> {
        self.bodies.iter().map(|body| &self.bytes[body.clone()])
    }

    pub(crate) fn len(&self) -> u64 {
        self.bodies.len() as u64
    }
}

pub(crate) fn file_name(first: u64) -> String {
    format!("{first:016x}.log")
}

/// The name of a segment that has a successor. It makes the loss of the successor detectable.
fn closed_name(first: u64) -> String {
    format!("{first:016x}{CLOSED}.log")
}

pub(crate) fn parse_name(name: &str) -> Option<u64> {
    let stem = name.strip_suffix(".log")?;
    u64::from_str_radix(stem.strip_suffix(CLOSED).unwrap_or(stem), 16).ok()
}

/// The name of a recycled file. It is random because indices repeat after a restore, and a file that is in use must not
/// be replaced.
pub(crate) fn old_name(random: u64) -> String {
    format!("{random:016x}.{OLD}")
}

pub(crate) fn is_old(name: &str) -> bool {
    Path::new(name).extension().is_some_and(|extension| extension == OLD)
}

/// The segment header. The file had `length` bytes before it was renamed into place, so a shorter file was truncated.
fn header(cluster_id: u64, first: u64, Stamp(stamp): Stamp, length: u32) -> [u8; HEADER_BYTES] {
    let mut out = [0; HEADER_BYTES];
    out[..8].copy_from_slice(&MAGIC);
    out[8..16].copy_from_slice(&cluster_id.to_le_bytes());
    out[16..24].copy_from_slice(&first.to_le_bytes());
    out[24..32].copy_from_slice(&stamp.to_le_bytes());
    out[32..36].copy_from_slice(&length.to_le_bytes());
    let crc = crc32fast::hash(&out[..36]);
    out[36..].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Validates a segment header and returns its stamp and file length.
fn stamp_of(file: &[u8], cluster_id: u64, first: u64) -> Option<(Stamp, u32)> {
    let Span { offset, length } = sectors::span(0, SEGMENT_HEADER);
    let found = file.get(usize::try_from(offset).ok()?..)?.get(..length)?;
    let stamp = Stamp(u64::from_le_bytes(found[24..32].try_into().ok()?));
    let length = u32::from_le_bytes(found[32..36].try_into().ok()?);
    (found == header(cluster_id, first, stamp, length)).then_some((stamp, length))
}

/// The highest offset ever written in the file, accurate to [`AHEAD`].
fn filled(file: &[u8]) -> u64 {
    let mut pieces = file.chunks(usize::try_from(AHEAD).unwrap_or(usize::MAX));
    pieces.rposition(|piece| !record::is_zero(piece)).map_or(0, |last| (last as u64 + 1) * AHEAD)
}

impl Segment {
    /// Initializes a file as the segment that starts at entry `first`. `stamp` must be unique. `filled` is the offset
    /// up to which the file has been written before.
    pub(crate) fn begin(
        path: PathBuf,
        file: Arc<dyn DiskFile>,
        filled: u64,
        (cluster_id, first, stamp): (u64, u64, Stamp),
    ) -> io::Result<Self> {
        let length = file.len()?;
        let capacity = sectors::room(length);
        let length = u32::try_from(length).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let mut bytes = header(cluster_id, first, stamp, length).to_vec();
        let offset = stamp.insert_into(&mut bytes, 0);
        file.write_all_at(&bytes, offset)?;
        file.sync_all()?;
        Ok(Self {
            path,
            file,
            stamp,
            first,
            offsets: Vec::new(),
            end: SEGMENT_HEADER,
            synced: SEGMENT_HEADER,
            capacity,
            filled,
            partial_page: None,
            cached: true,
            last: None,
            memberships: Vec::new(),
        })
    }

    /// Reads and verifies a segment. A torn tail is allowed in the newest one only, and is wiped.
    pub(crate) fn recover(disk: &dyn Disk, path: PathBuf, cluster_id: u64, newest: bool) -> Result<Self, LogError> {
        let io = |source| LogError::Io { path: path.clone(), source };
        let file = disk.open(&path, Mode::Existing).map_err(io)?;
        let damaged = |offset, what| LogError::Corrupt { path: path.clone(), offset, what };
        let content = match file.content(u64::from(u32::MAX)) {
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
                return Err(damaged(0, "it is larger than any segment"));
            }
            content => content.map_err(io)?,
        };
        let named = path.file_name().and_then(|name| name.to_str()).and_then(parse_name);
        let first = named.ok_or_else(|| damaged(0, "the file name is not that of a segment"))?;
        let stamp = stamp_of(&content, cluster_id, first);
        let (stamp, length) =
            stamp.ok_or_else(|| damaged(0, "the segment header is invalid or from another cluster"))?;
        if content.len() < length as usize {
            return Err(damaged(content.len() as u64, "the end of the file is missing"));
        }
        // Only the newest segment is written to.
        let filled = if newest { filled(&content) } else { 0 };
        let content = stamp.select(content);
        let mut segment = Self {
            path: path.clone(),
            file,
            stamp,
            first,
            offsets: Vec::new(),
            end: SEGMENT_HEADER,
            synced: SEGMENT_HEADER,
            capacity: content.len() as u64,
            filled,
            partial_page: None,
            cached: true,
            last: None,
            memberships: Vec::new(),
        };
        loop {
            let at = usize::try_from(segment.end).unwrap_or(usize::MAX);
            let damaged = |what| damaged(sectors::file_offset(at as u64), what);
            match record::parse(&content, at) {
                ParsedRecord::Whole(record) => segment.adopt(&record).map_err(damaged)?,
                ParsedRecord::Damaged(what) => return Err(damaged(what)),
                ParsedRecord::Nothing | ParsedRecord::Torn if record::proven_synced(&content, at) => {
                    return Err(damaged("a record is missing before a later one"));
                }
                ParsedRecord::Nothing if !newest => break,
                ParsedRecord::Nothing => {
                    segment.wipe_after(&content).map_err(io)?;
                    break;
                }
                ParsedRecord::Torn if newest => {
                    let offset = sectors::file_offset(segment.end);
                    tracing::warn!(file = %path.display(), offset, "truncated an incomplete write at the end of the Raft log");
                    segment.wipe_after(&content).map_err(io)?;
                    break;
                }
                ParsedRecord::Torn => return Err(damaged("a record is unfinished in a closed segment")),
            }
        }
        segment.offsets.shrink_to_fit();
        Ok(segment)
    }

    fn adopt(&mut self, record: &record::Record<'_>) -> Result<(), &'static str> {
        let head = Head::decode(record.body).map_err(|_| "an entry is malformed")?;
        if head.index != self.next() {
            return Err("an entry is out of order");
        }
        if head.kind == record::MEMBERSHIP {
            self.memberships.push(head.index);
        }
        self.synced = self.synced.max(record.synced.min(self.end));
        self.push(record.size as u64, head.term, head.leader);
        Ok(())
    }

    /// Zeroes everything after the last valid record, so that later appends are followed by zeros. Also rewrites data
    /// that is not known to be durable: after a failed flush, the page cache may hold data that the kernel will never
    /// write.
    fn wipe_after(&mut self, content: &[u8]) -> io::Result<()> {
        let from = usize::try_from(self.end).unwrap_or(usize::MAX);
        let proven = usize::try_from(self.synced).unwrap_or(usize::MAX);
        if let Some(doubtful) = content.get(proven..from) {
            self.write(&mut doubtful.to_vec(), self.synced)?;
        }
        let rest = content.get(from..).unwrap_or_default();
        if !record::is_zero(rest) {
            self.write(&mut vec![0; rest.len()], self.end)?;
        }
        self.file.sync_data()?;
        self.synced = self.end;
        Ok(())
    }

    /// Writes payload at the end of the data. Stamps and padding are added to `bytes` in place.
    fn write(&self, bytes: &mut Vec<u8>, at: u64) -> io::Result<()> {
        let offset = self.stamp.insert_into(bytes, at);
        self.write_pages(bytes, offset)
    }

    /// Pads the write to a page boundary, so that the kernel need not read the rest of an uncached page.
    fn write_pages(&self, bytes: &mut Vec<u8>, offset: u64) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        let whole = end.next_multiple_of(PAGE).min(sectors::length(self.capacity)).max(end);
        bytes.resize(usize::try_from(whole - offset).unwrap_or(bytes.len()), 0);
        self.file.write_all_at(bytes, offset)
    }

    fn push(&mut self, size: u64, term: u64, leader: u64) {
        self.offsets.push(u32::try_from(self.end).unwrap_or(u32::MAX));
        self.end += size;
        self.last = Some((term, leader));
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.path.file_stem().and_then(|stem| stem.to_str()).is_some_and(|stem| stem.ends_with(CLOSED))
    }

    /// Renames the file to record whether another segment follows. The rename is durable once the directory is synced.
    pub(crate) fn set_closed(&mut self, disk: &dyn Disk, closed: bool) -> io::Result<()> {
        let name = if closed { closed_name(self.first) } else { file_name(self.first) };
        let path = self.path.with_file_name(name);
        if path != self.path {
            disk.rename(&self.path, &path)?;
            self.path = path;
        }
        Ok(())
    }

    /// Index of the entry after the last.
    pub(crate) fn next(&self) -> u64 {
        self.first + self.offsets.len() as u64
    }

    pub(crate) fn room(&self) -> u64 {
        self.capacity.saturating_sub(self.end)
    }

    /// Writes one framed record and returns the bytes written. `at_once` is as for [`super::Log::append`].
    ///
    /// The first write to a preallocated block changes file system metadata, which the next flush must wait for. Small
    /// records therefore write zeros ahead, up to a multiple of [`AHEAD`]. A recycled file does not need this.
    pub(crate) fn append(&mut self, framed: &mut Vec<u8>, term: u64, leader: u64, at_once: bool) -> io::Result<u64> {
        let size = framed.len() as u64;
        let mut offset = self.stamp.insert_into(framed, self.end);
        let mut end = offset + framed.len() as u64;
        let begin = offset;
        let by_sector =
            at_once && size <= MAX_DIRECT_WRITE_BYTES && end <= self.filled && self.write_sectors(framed, offset)?;
        if !by_sector {
            if !self.cached {
                let begun = self.partial_page.take().unwrap_or_default();
                offset -= begun.len() as u64;
                framed.splice(..0, begun);
            }
            self.write_pages(framed, offset)?;
            if end > self.filled && size < ZERO_AHEAD_RECORD_LIMIT {
                let upto = end.next_multiple_of(AHEAD).min(sectors::length(self.capacity));
                write_zeros(&*self.file, end.next_multiple_of(PAGE), upto)?;
                (self.filled, end) = (upto, upto);
            }
        }
        self.push(size, term, leader);
        self.begin_next(framed, offset);
        self.cached = !by_sector;
        Ok(end - begin)
    }

    /// Writes whole sectors with direct I/O. Returns false if that is not possible.
    fn write_sectors(&self, bytes: &[u8], offset: u64) -> io::Result<bool> {
        let Some(begun) = &self.partial_page else { return Ok(false) };
        let head = &begun[begun.len() / SECTOR * SECTOR..];
        self.file.write_sectors_at(&[head, bytes].concat(), offset - head.len() as u64)
    }

    /// Remembers the written part of the page in which the next entry starts.
    fn begin_next(&mut self, written: &[u8], offset: u64) {
        let end = sectors::upto(self.end);
        let position = |at: u64| usize::try_from(at - offset).ok();
        let page = end / PAGE * PAGE;
        self.partial_page = if page < offset {
            let more = position(end).and_then(|end| written.get(..end));
            self.partial_page.take().zip(more).map(|(begun, more)| [&begun, more].concat())
        } else {
            position(page).zip(position(end)).and_then(|(page, end)| written.get(page..end)).map(<[u8]>::to_vec)
        };
    }

    /// Reads the entries of `indices` that are in this segment and start within `within` bytes of the first.
    pub(crate) fn read(&self, indices: Range<u64>, within: u64) -> Result<EntryBatch, LogError> {
        let slot = |index: u64| usize::try_from(index.saturating_sub(self.first)).unwrap_or(usize::MAX);
        let (from, upto) = (slot(indices.start), slot(indices.end).min(self.offsets.len()));
        let Some(wanted @ [first, ..]) = self.offsets.get(from..upto) else {
            return Err(LogError::Missing { index: indices.start });
        };
        let count = wanted.partition_point(|offset| u64::from(offset - first) < within.max(1));
        let begin = u64::from(*first);
        let end = self.offsets.get(from + count).map_or(self.end, |next| u64::from(*next));
        let span = sectors::span(begin, end);
        let mut bytes = vec![0; span.length];
        let io = |source| LogError::Io { path: self.path.clone(), source };
        self.file.read_exact_at(&mut bytes, span.offset).map_err(io)?;
        sectors::strip(&mut bytes, begin);
        let mut bodies = Vec::with_capacity(count);
        for offset in &wanted[..count] {
            let at = (offset - first) as usize;
            let ParsedRecord::Whole(record) = record::parse(&bytes, at) else {
                let (path, offset) = (self.path.clone(), sectors::file_offset(u64::from(*offset)));
                return Err(LogError::Corrupt { path, offset, what: "a record fails its checksum" });
            };
            bodies.push(at + HEADER..at + HEADER + record.body.len());
        }
        Ok(EntryBatch { bytes, bodies })
    }

    /// Drops the entries from `index` on, and their bytes.
    pub(crate) fn truncate(&mut self, index: u64) -> Result<(), LogError> {
        let keep = usize::try_from(index.saturating_sub(self.first)).unwrap_or(usize::MAX);
        let Some(offset) = self.offsets.get(keep).map(|offset| u64::from(*offset)) else { return Ok(()) };
        let io = |source| LogError::Io { path: self.path.clone(), source };
        let mut wiped = vec![0; usize::try_from(self.end - offset).unwrap_or(0)];
        self.write(&mut wiped, offset).and_then(|()| self.file.sync_data()).map_err(io)?;
        self.partial_page = None;
        self.offsets.truncate(keep);
        self.end = offset;
        self.synced = offset;
        self.last = match index.checked_sub(1).filter(|last| *last >= self.first) {
            None => None,
            Some(last) => {
                let run = self.read(last..index, 1)?;
                let head = run.bodies().next().and_then(|body| Head::decode(body).ok());
                head.map(|head| (head.term, head.leader))
            }
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Files, allocated};

    fn begin(length: u64, filled: u64) -> (tempfile::TempDir, Segment) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0000000000000001.log");
        let file = allocated(&Files, &path, length).unwrap();
        (dir, Segment::begin(path, file, filled, (7, 1, Stamp(0x0f0f_3c3c_a5a5_9696))).unwrap())
    }

    fn append(segment: &mut Segment, size: usize) -> u64 {
        segment.append(&mut vec![1; size], 1, 1, false).unwrap()
    }

    #[test]
    fn only_small_records_write_zeros_ahead() {
        let (_dir, mut segment) = begin(1 << 20, 0);
        let first = append(&mut segment, 100);
        assert!(first > AHEAD / 2 && first < 2 * AHEAD, "{first}");
        while sectors::length(segment.end + 100) <= AHEAD {
            assert!(append(&mut segment, 100) <= 1024);
        }
        assert!(append(&mut segment, 100) > AHEAD / 2);
        let large = usize::try_from(ZERO_AHEAD_RECORD_LIMIT).unwrap();
        assert!(append(&mut segment, large) < ZERO_AHEAD_RECORD_LIMIT + 1024);
        let content = segment.stamp.select(segment.file.content(u64::MAX).unwrap());
        let end = usize::try_from(segment.end).unwrap();
        assert!(content[HEADER_BYTES..end].iter().all(|byte| *byte == 1));
        assert!(content[end..].iter().all(|byte| *byte == 0));
    }

    #[test]
    fn direct_and_buffered_writes_can_be_mixed() {
        let (_dir, mut segment) = begin(1 << 20, 1 << 20);
        let mut expected = Vec::new();
        for (number, size) in [700, 40, 1130, 9000, 3000].into_iter().cycle().take(300).enumerate() {
            let byte = u8::try_from(number % 255).unwrap() + 1;
            let record = vec![byte; size + number];
            segment.append(&mut record.clone(), 1, 1, number % 7 < 4).unwrap();
            expected.extend(record);
        }
        let content = segment.stamp.select(segment.file.content(u64::MAX).unwrap());
        let (written, rest) = content[HEADER_BYTES..].split_at(expected.len());
        assert!(written == expected, "they differ at {:?}", written.iter().zip(&expected).position(|(a, b)| a != b));
        assert!(rest.iter().all(|byte| *byte == 0));
    }

    #[test]
    fn recycled_file_is_not_zeroed() {
        let (_dir, mut segment) = begin(1 << 20, 1 << 20);
        for _ in 0..1000 {
            assert!(append(&mut segment, 1000) <= 1536);
        }
    }

    #[test]
    fn zeroing_stops_at_end_of_file() {
        let (_dir, mut segment) = begin(5120, 0);
        append(&mut segment, 100);
        assert_eq!(segment.file.len().unwrap(), 5120);
    }
}
