//! Reads a log's files and formats them for the client. This blocks, so it runs on a blocking thread.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;

use super::entry::LogEntry;
use super::files::{self, LogFile, Position, ReadStart};
use crate::http::query::LogQuery;

/// The size of a response chunk.
const CHUNK_BYTES: usize = 32 << 10;
/// A longer entry lacks its newline, and is sent in parts.
const MAX_ENTRY_BYTES: usize = 1 << 20;

/// Why a read stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    /// Everything available was read. More may come later.
    Exhausted,
    /// The byte limit was reached, or the receiver accepts no more.
    Stopped,
}

/// A position in a log. Each call of [`LogReader::read`] continues from it.
pub(super) struct LogReader {
    log: PathBuf,
    query: LogQuery,
    /// `None` until a read finds a file.
    file: Option<LogFile>,
    /// The bytes of an entry that is not completely written yet.
    line: Vec<u8>,
    /// Whether the next entry starts a new line.
    at_line_start: bool,
    /// Entries may still be older than `since`.
    before_since: bool,
    remaining_bytes: Option<u64>,
    out: Vec<u8>,
}

impl LogReader {
    pub(super) fn new(log: PathBuf, query: LogQuery) -> Self {
        Self {
            log,
            file: None,
            line: Vec::new(),
            at_line_start: true,
            before_since: query.since.is_some(),
            remaining_bytes: query.limit,
            out: Vec::new(),
            query,
        }
    }

    /// Whether `limitBytes` has been reached.
    pub(super) fn is_at_limit(&self) -> bool {
        self.remaining_bytes == Some(0)
    }

    /// Reads everything available, following rotations. `send` returns whether it accepts more; if not, the next call
    /// resumes there.
    pub(super) fn read(&mut self, send: &mut dyn FnMut(Bytes) -> bool) -> io::Result<ReadOutcome> {
        while self.file.is_none() {
            match self.open_first() {
                // The file was rotated or removed after it was listed. List again.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Ok(None) => break,
                opened => self.file = opened?,
            }
        }
        while let Some(file) = &mut self.file {
            let inode = file.inode;
            if self.drain(send)? == ReadOutcome::Stopped {
                return Ok(ReadOutcome::Stopped);
            }
            // Checked after reaching the end of this file. If a successor exists, this file gets no more writes, but it
            // must be read once more for writes that happened in between.
            let Some(next) = self.successor(inode)? else { break };
            if self.drain(send)? == ReadOutcome::Stopped {
                return Ok(ReadOutcome::Stopped);
            }
            match files::open(&next) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => self.file = Some(opened?),
            }
            self.line.clear();
        }
        Ok(if self.flush(send) { ReadOutcome::Exhausted } else { ReadOutcome::Stopped })
    }

    fn open_first(&self) -> io::Result<Option<LogFile>> {
        let all = files::list_files(&self.log)?;
        let (index, at) = match self.query.tail {
            Some(lines) => files::tail(&all, lines, self.query.stream)?,
            None => (0, Position::Offset(0)),
        };
        let Some(path) = all.get(index) else { return Ok(None) };
        files::open_at(&ReadStart { path: path.clone(), at }).map(Some)
    }

    /// The file after the one with this inode, or the oldest remaining file if that one was removed.
    fn successor(&self, inode: u64) -> io::Result<Option<PathBuf>> {
        let all = files::list_files(&self.log)?;
        let index = all.iter().position(|f| files::inode(f) == Some(inode));
        Ok(all.into_iter().nth(index.map_or(0, |p| p + 1)))
    }

    fn drain(&mut self, send: &mut dyn FnMut(Bytes) -> bool) -> io::Result<ReadOutcome> {
        while let Some(file) = &mut self.file {
            let available = file.input.fill_buf()?;
            if available.is_empty() {
                break;
            }
            let (taken, whole) = match available.iter().position(|b| *b == b'\n') {
                Some(feed) => (feed + 1, true),
                None => (available.len(), false),
            };
            self.line.extend_from_slice(&available[..taken]);
            file.input.consume(taken);
            if !whole && self.line.len() < MAX_ENTRY_BYTES {
                continue;
            }
            let mut line = std::mem::take(&mut self.line);
            self.entry(line.strip_suffix(b"\n").unwrap_or(&line));
            line.clear();
            self.line = line;
            if (self.out.len() >= CHUNK_BYTES || self.remaining_bytes == Some(0)) && !self.flush(send) {
                return Ok(ReadOutcome::Stopped);
            }
        }
        Ok(ReadOutcome::Exhausted)
    }

    fn entry(&mut self, line: &[u8]) {
        // Skip torn entries.
        let Some(entry) = LogEntry::parse(line).filter(|e| e.is_from(self.query.stream)) else { return };
        if self.before_since && self.query.since.is_some_and(|since| entry.is_before(since)) {
            return;
        }
        self.before_since = false;
        let before = self.out.len();
        entry.print(&mut self.out, self.query.timestamps, self.at_line_start);
        self.at_line_start = !entry.partial;
        if let Some(left) = &mut self.remaining_bytes {
            let printed = (self.out.len() - before) as u64;
            let kept = printed.min(*left);
            self.out.truncate(before + usize::try_from(kept).unwrap_or(usize::MAX));
            *left -= kept;
        }
    }

    /// Returns false if nothing more should be sent.
    fn flush(&mut self, send: &mut dyn FnMut(Bytes) -> bool) -> bool {
        let out = std::mem::take(&mut self.out);
        let accepted = out.is_empty() || send(out.into());
        accepted && self.remaining_bytes != Some(0)
    }
}
