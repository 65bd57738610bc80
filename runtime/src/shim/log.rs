//! Container logs in the CRI format: `<RFC 3339 time, nanoseconds> <stdout|stderr> <P|F> <text>`.
//!
//! Files are group-readable, as with other runtimes, for log collectors.
//!
//! Lines longer than [`CHUNK`], and progress bars, are split into partial entries.
//! A file that reaches its size limit is renamed with a
//! timestamp, and the oldest files are removed.
//!
//! Administrators and logrotate delete, truncate and rename log files. So a file stays open only for [`OPEN_TIME`], and
//! the next write opens the path again.

use crate::spec::LogLimits;
use jiff::Timestamp;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The mode of log files.
const MODE: u32 = 0o640;
const DIRECTORY_MODE: u32 = 0o750;
/// The maximum text length of one log entry.
const CHUNK: usize = 16 << 10;
/// How long a log file stays open.
const OPEN_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

#[derive(Debug)]
pub(super) struct Log {
    path: PathBuf,
    limits: LogLimits,
    file: Option<File>,
    opened_at: Instant,
    size: u64,
    /// Text of the current line, per stream.
    pending: [Vec<u8>; 2],
    /// Whether the last write failed. The error is logged once until a write succeeds.
    failing: bool,
}

impl Log {
    pub(super) fn open(path: &Path, limits: LogLimits) -> io::Result<Self> {
        let mut log = Self {
            path: path.to_path_buf(),
            limits,
            file: None,
            opened_at: Instant::now(),
            size: 0,
            pending: [Vec::new(), Vec::new()],
            failing: false,
        };
        log.reopen()?;
        Ok(log)
    }

    /// Reopens the file at the log path.
    pub(super) fn reopen(&mut self) -> io::Result<()> {
        if let Some(dir) = self.path.parent() {
            fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(dir)?;
        }

        let file = fs::OpenOptions::new().create(true).append(true).mode(MODE).open(&self.path)?;
        self.size = file.metadata()?.len();
        self.file = Some(file);
        self.opened_at = Instant::now();
        Ok(())
    }

    /// When [`Log::close_if_due`] will close the file, if it is open.
    pub(super) fn closes_at(&self) -> Option<Instant> {
        self.file.as_ref().map(|_| self.opened_at + OPEN_TIME)
    }

    pub(super) fn close_if_due(&mut self, now: Instant) {
        if self.closes_at().is_some_and(|due| due <= now) {
            self.file = None;
        }
    }

    pub(super) fn write(&mut self, stream: Stream, mut data: &[u8]) {
        let now = Timestamp::now();
        let mut entries = Vec::with_capacity(data.len() + 64);
        let pending = &mut self.pending[stream as usize];
        while !data.is_empty() {
            let remaining = CHUNK - pending.len();
            let (text, rest, full) = match data.iter().take(remaining + 1).position(|b| *b == b'\n') {
                Some(end) => (&data[..end], &data[end + 1..], Some('F')),
                None if data.len() > remaining => (&data[..remaining], &data[remaining..], Some('P')),
                // A progress bar redraws its line, and may not end it for hours.
                None if is_redrawn(pending, data) => (data, &data[data.len()..], Some('P')),
                None => (data, &data[data.len()..], None),
            };
            pending.extend_from_slice(text);
            data = rest;
            if let Some(tag) = full {
                push_entry(&mut entries, now, stream, tag, pending);
                pending.clear();
            }
        }
        if pending.is_empty() {
            pending.shrink_to(256);
        }
        self.append(&entries);
    }

    /// Writes any unfinished lines after the streams have ended.
    pub(super) fn finish(&mut self) {
        let now = Timestamp::now();
        let mut entries = Vec::new();
        for stream in [Stream::Stdout, Stream::Stderr] {
            let pending = std::mem::take(&mut self.pending[stream as usize]);
            if !pending.is_empty() {
                push_entry(&mut entries, now, stream, 'P', &pending);
            }
        }
        self.append(&entries);
    }

    fn append(&mut self, entries: &[u8]) {
        if entries.is_empty() {
            return;
        }
        match self.try_append(entries) {
            Ok(()) => self.failing = false,
            Err(error) => {
                // The container keeps running; output is lost while the disk is full.
                if !self.failing {
                    eprintln!("cannot write to log {}: {error}", self.path.display());
                }
                self.failing = true;
            }
        }
    }

    fn try_append(&mut self, mut entries: &[u8]) -> io::Result<()> {
        if self.file.is_none() {
            self.reopen()?;
        }

        while !entries.is_empty() {
            let remaining = usize::try_from(self.limits.max_bytes.saturating_sub(self.size)).unwrap_or(usize::MAX);
            let fitting = match entries.get(..remaining) {
                None => entries.len(),
                Some(start) => start.iter().rposition(|b| *b == b'\n').map_or(0, |end| end + 1),
            };
            // An entry longer than a whole file gets a file of its own.
            let take = match fitting {
                0 if self.size == 0 => entries.iter().position(|b| *b == b'\n').map_or(entries.len(), |end| end + 1),
                0 => {
                    self.rotate()?;
                    continue;
                }
                fitting => fitting,
            };
            let (now, later) = entries.split_at(take);
            if let Some(file) = &mut self.file {
                file.write_all(now)?;
            }
            self.size += now.len() as u64;
            entries = later;
        }
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.file = None;
        if self.limits.max_files <= 1 {
            fs::remove_file(&self.path)?;
        } else {
            fs::rename(&self.path, self.free_name()?)?;
            self.prune()?;
        }
        self.reopen()
    }

    /// `<path>.<UTC time>`, with a counter within one second. Names sort by age, even if older files of that second
    /// were removed.
    fn free_name(&self) -> io::Result<PathBuf> {
        let time = Timestamp::now().strftime("%Y%m%d-%H%M%S").to_string();
        let mut name = self.path.as_os_str().to_owned();
        name.push(format!(".{time}"));
        let newest = self.rotated()?.pop().filter(|newest| newest.as_os_str() >= name.as_os_str());
        if let Some(newest) = newest {
            let newest = newest.to_string_lossy().into_owned();
            let (stem, count) = match newest.rsplit_once('-').filter(|(_, count)| count.len() == 4) {
                Some((stem, count)) => (stem, count.parse::<u32>().unwrap_or(0)),
                None => (newest.as_str(), 0),
            };
            return Ok(PathBuf::from(format!("{stem}-{:04}", count + 1)));
        }
        Ok(PathBuf::from(name))
    }

    /// The rotated files, oldest first.
    fn rotated(&self) -> io::Result<Vec<PathBuf>> {
        let (Some(dir), Some(name)) = (self.path.parent(), self.path.file_name()) else { return Ok(Vec::new()) };
        let prefix = format!("{}.", name.to_string_lossy());
        let entries = fs::read_dir(dir)?.flatten();
        let ours = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
        let mut old: Vec<PathBuf> = ours.map(|entry| entry.path()).collect();
        old.sort();
        Ok(old)
    }

    fn prune(&self) -> io::Result<()> {
        let old = self.rotated()?;
        let keep = self.limits.max_files.saturating_sub(1) as usize;
        let surplus = old.len().saturating_sub(keep);
        old.iter().take(surplus).try_for_each(fs::remove_file)
    }
}

fn push_entry(entries: &mut Vec<u8>, now: Timestamp, stream: Stream, tag: char, text: &[u8]) {
    entries.extend_from_slice(format!("{now:.9} {} {tag} ", stream.name()).as_bytes());
    entries.extend_from_slice(text);
    entries.push(b'\n');
}

/// Whether the new part of an unfinished line has text after a carriage return.
fn is_redrawn(pending: &[u8], new: &[u8]) -> bool {
    pending.ends_with(b"\r") || new.split_last().is_some_and(|(_, start)| start.contains(&b'\r'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(limits: LogLimits) -> (tempfile::TempDir, PathBuf, Log) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let log = Log::open(&path, limits).unwrap();
        (dir, path, log)
    }

    fn without_times(path: &Path) -> Vec<String> {
        let text = fs::read_to_string(path).unwrap();
        text.lines().map(|l| l.split_once(' ').unwrap().1.to_owned()).collect()
    }

    #[test]
    fn lines_have_timestamps_and_separate_streams() {
        let (_dir, path, mut log) = log(LogLimits::default());
        log.write(Stream::Stdout, b"he");
        log.write(Stream::Stderr, b"oops\n");
        log.write(Stream::Stdout, b"llo\n\nx");
        assert_eq!(without_times(&path), ["stderr F oops", "stdout F hello", "stdout F "]);
        log.finish();
        assert_eq!(without_times(&path).last().unwrap(), "stdout P x");
        let stamp = fs::read_to_string(&path).unwrap();
        let stamp = stamp.split(' ').next().unwrap();
        assert!(stamp.ends_with('Z') && stamp.len() == "2024-01-01T00:00:00.000000000Z".len(), "{stamp}");
    }

    #[test]
    fn long_lines_are_split_into_partial_entries() {
        let (_dir, path, mut log) = log(LogLimits::default());
        let mut line = vec![b'a'; CHUNK + 1];
        line.push(b'\n');
        log.write(Stream::Stdout, &line);
        let lines = without_times(&path);
        assert_eq!(lines[0], format!("stdout P {}", "a".repeat(CHUNK)));
        assert_eq!(lines[1], "stdout F a");
        // A line of exactly the limit is not split.
        let mut line = vec![b'b'; CHUNK];
        line.push(b'\n');
        log.write(Stream::Stdout, &line);
        assert_eq!(without_times(&path)[2], format!("stdout F {}", "b".repeat(CHUNK)));
    }

    #[test]
    fn rotates_full_files_and_removes_old_ones() {
        let (dir, path, mut log) = log(LogLimits { max_bytes: 100, max_files: 3 });
        for count in 0..10 {
            log.write(Stream::Stdout, format!("line number {count} with some text\n").as_bytes());
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
        assert!(fs::metadata(&path).unwrap().len() <= 100);
        assert!(without_times(&path).last().unwrap().contains("number 9"));
        let kept = log.rotated().unwrap().iter().flat_map(|file| without_times(file)).collect::<String>();
        assert!(kept.find("number 7") < kept.find("number 8") && kept.contains("number 7"), "{kept}");
    }

    #[test]
    fn recreates_a_deleted_log_with_its_directory() {
        let (dir, path, mut log) = log(LogLimits::default());
        log.write(Stream::Stdout, b"old\n");
        fs::remove_dir_all(dir.path()).unwrap();

        log.close_if_due(log.closes_at().unwrap());
        assert_eq!(log.closes_at(), None);

        log.write(Stream::Stdout, b"new\n");
        assert_eq!(without_times(&path), ["stdout F new"]);
    }

    #[test]
    fn continues_after_the_rotation_of_a_deleted_log_has_failed() {
        let (_dir, path, mut log) = log(LogLimits { max_bytes: 60, max_files: 3 });
        log.write(Stream::Stdout, b"old\n");
        fs::remove_file(&path).unwrap();

        log.write(Stream::Stdout, b"lost\n");
        log.write(Stream::Stdout, b"new\n");
        assert_eq!(without_times(&path), ["stdout F new"]);
    }

    #[test]
    fn reopen_handles_moved_log_file() {
        let (dir, path, mut log) = log(LogLimits::default());
        log.write(Stream::Stdout, b"old\n");
        fs::rename(&path, dir.path().join("moved")).unwrap();
        log.reopen().unwrap();
        log.write(Stream::Stdout, b"new\n");
        assert_eq!(without_times(&path), ["stdout F new"]);
    }

    #[test]
    fn a_progress_bar_is_written_before_its_line_ends() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let mut log = Log::open(&path, LogLimits::default()).unwrap();
        for text in ["one\r", "\n", "\r10%", "\r20%"] {
            log.write(Stream::Stderr, text.as_bytes());
        }

        let written = fs::read_to_string(path).unwrap();
        let entries: Vec<_> = written.split('\n').filter_map(|line| Some(line.split_once(" stderr ")?.1)).collect();
        assert_eq!(entries, ["F one\r", "P \r10%", "P \r20%"]);
    }
}
