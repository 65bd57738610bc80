//! Finds the files of a container's log, and the position at which its last lines start.
//!
//! The current file is `N.log`. Rotated files are `N.log.<time>`, sort by age, and may be compressed (`.gz`).

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use flate2::bufread::MultiGzDecoder;

use super::entry::LogEntry;
use crate::http::query::LogStream;

const BLOCK_BYTES: usize = 64 << 10;

/// A file of the log, opened.
pub(super) struct LogFile {
    pub(super) input: Box<dyn BufRead + Send>,
    /// Identifies the file across renames.
    pub(super) inode: u64,
}

/// The position at which reading starts.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ReadStart {
    pub(super) path: PathBuf,
    pub(super) at: Position,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Position {
    /// A byte offset into the file.
    Offset(u64),
    /// A line number in a compressed file.
    Line(usize),
}

/// All files of the log, oldest first and the current file last. Empty if the directory does not exist.
pub(super) fn list_files(log: &Path) -> io::Result<Vec<PathBuf>> {
    let (Some(dir), Some(name)) = (log.parent(), log.file_name()) else { return Ok(Vec::new()) };
    let prefix = format!("{}.", name.to_string_lossy());
    let mut files = Vec::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(files),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with(&prefix) && !name.ends_with(".tmp") {
            files.push(entry.path());
        }
    }
    files.sort();
    // A file that is being compressed exists twice, and the compressed copy may be incomplete.
    let plain: Vec<PathBuf> = files.iter().filter(|f| !is_compressed(f)).cloned().collect();
    files.retain(|f| !is_compressed(f) || !plain.contains(&f.with_extension("")));
    if log.exists() {
        files.push(log.to_owned());
    }
    Ok(files)
}

fn is_compressed(path: &Path) -> bool {
    path.extension().is_some_and(|e| e == "gz")
}

pub(super) fn inode(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|m| m.ino())
}

/// Opens a file from its beginning, decompressing if necessary.
pub(super) fn open(path: &Path) -> io::Result<LogFile> {
    let file = File::open(path)?;
    let inode = file.metadata()?.ino();
    let plain = BufReader::with_capacity(BLOCK_BYTES, file);
    let input: Box<dyn BufRead + Send> = match is_compressed(path) {
        true => Box::new(BufReader::with_capacity(BLOCK_BYTES, MultiGzDecoder::new(plain))),
        false => Box::new(plain),
    };
    Ok(LogFile { input, inode })
}

/// Opens a file at a position.
pub(super) fn open_at(start: &ReadStart) -> io::Result<LogFile> {
    match start.at {
        Position::Offset(0) => open(&start.path),
        Position::Offset(offset) => {
            let mut file = File::open(&start.path)?;
            let inode = file.metadata()?.ino();
            file.seek(SeekFrom::Start(offset))?;
            Ok(LogFile { input: Box::new(BufReader::with_capacity(BLOCK_BYTES, file)), inode })
        }
        Position::Line(skip) => {
            let mut file = open(&start.path)?;
            let mut lines = 0;
            let mut line = Vec::new();
            while lines < skip && next_line(&mut *file.input, &mut line)? {
                lines += 1;
            }
            Ok(file)
        }
    }
}

fn next_line(input: &mut dyn BufRead, line: &mut Vec<u8>) -> io::Result<bool> {
    line.clear();
    Ok(input.read_until(b'\n', line)? > 0)
}

/// The file index and position at which the last `lines` lines start. Reads backwards from the end, as little as
/// possible.
pub(super) fn tail(files: &[PathBuf], lines: usize, which: LogStream) -> io::Result<(usize, Position)> {
    let mut wanted = lines;
    for (index, path) in files.iter().enumerate().rev() {
        if wanted == 0 {
            return end_of(path).map(|at| (index, at));
        }
        let (found, at) = if is_compressed(path) {
            tail_of_compressed(path, wanted, which)?
        } else {
            tail_of_plain(&mut File::open(path)?, wanted, which)?
        };
        if found >= wanted || index == 0 {
            return Ok((index, at));
        }
        wanted -= found;
    }
    Ok((0, Position::Offset(0)))
}

fn end_of(path: &Path) -> io::Result<Position> {
    match is_compressed(path) {
        true => Ok(Position::Line(usize::MAX)),
        false => Ok(Position::Offset(fs::metadata(path)?.len())),
    }
}

/// Counts log lines by their final entries. An unfinished last line also counts.
#[derive(Debug)]
struct TailCounter {
    which: LogStream,
    wanted: usize,
    seen: usize,
    last: bool,
}

impl TailCounter {
    fn new(wanted: usize, which: LogStream) -> Self {
        Self { which, wanted, seen: 0, last: true }
    }

    /// Counts the next entry going backwards. Returns true if the requested lines start after it.
    fn is_before_wanted(&mut self, line: &[u8]) -> bool {
        let Some(entry) = LogEntry::parse(line).filter(|e| e.is_from(self.which)) else { return false };
        let ends_line = !entry.partial || self.last;
        self.last = false;
        if ends_line && self.seen == self.wanted {
            return true;
        }
        self.seen += usize::from(ends_line);
        false
    }
}

/// The number of lines found (at most `wanted`) and where they begin.
fn tail_of_plain(file: &mut (impl Read + Seek), wanted: usize, which: LogStream) -> io::Result<(usize, Position)> {
    let mut count = TailCounter::new(wanted, which);
    let mut start = file.seek(SeekFrom::End(0))?;
    // The bytes from `start` on that belong to a line which begins before `start`.
    let mut rest: Vec<u8> = Vec::new();
    while start > 0 {
        let size = start.min(BLOCK_BYTES as u64);
        start -= size;
        let mut block = vec![0; usize::try_from(size).unwrap_or(BLOCK_BYTES)];
        file.seek(SeekFrom::Start(start))?;
        file.read_exact(&mut block)?;
        block.append(&mut rest);
        let mut end = block.len();
        // A newline at the very end terminates the last line and does not start another.
        while let Some(feed) = memrchr(&block[..end.saturating_sub(1)]) {
            if count.is_before_wanted(trim(&block[feed + 1..end])) {
                return Ok((count.seen, Position::Offset(start + end as u64)));
            }
            end = feed + 1;
        }
        block.truncate(end);
        rest = block;
    }
    if !rest.is_empty() && count.is_before_wanted(trim(&rest)) {
        return Ok((count.seen, Position::Offset(rest.len() as u64)));
    }
    Ok((count.seen, Position::Offset(0)))
}

fn memrchr(bytes: &[u8]) -> Option<usize> {
    bytes.iter().rposition(|b| *b == b'\n')
}

fn trim(line: &[u8]) -> &[u8] {
    line.strip_suffix(b"\n").unwrap_or(line)
}

/// A compressed file can't be read backwards: its lines are counted first.
fn tail_of_compressed(path: &Path, wanted: usize, which: LogStream) -> io::Result<(usize, Position)> {
    let mut line = Vec::new();
    let mut ends = Vec::new();
    let mut input = open(path)?.input;
    let mut number = 0;
    while next_line(&mut *input, &mut line)? {
        number += 1;
        if LogEntry::parse(trim(&line)).is_some_and(|e| e.is_from(which) && !e.partial) {
            ends.push(number);
        }
    }
    let before = ends.len().saturating_sub(wanted);
    let skip = before.checked_sub(1).and_then(|i| ends.get(i)).copied().unwrap_or(0);
    Ok((ends.len() - before, Position::Line(skip)))
}
