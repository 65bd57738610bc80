//! The audit log file, rotated by size and pruned by count and age. It contains only whole lines and only its owner can
//! read it. As upstream, a rotated file has a timestamp in its name: `audit-2026-01-02T03-04-05.678.log`. There is no
//! fsync, so written events survive a process crash but not a power loss. Used by one task at a time; blocks.
//!
//! Another program, such as logrotate, may move, remove or truncate the file at any time. A new file is then opened,
//! and the write that raced with the change is repeated: a line may be duplicated, but none is lost. Unrelated files
//! are never touched.

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, Read, Seek, SeekFrom, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use jiff::{Timestamp, civil::DateTime, tz::TimeZone};

const TIMESTAMP_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";

/// An audit log file and its rotation settings.
#[derive(Debug, Clone)]
pub struct AuditFile {
    /// The active file. Rotated files are in the same directory.
    pub path: PathBuf,
    /// Size in bytes at which the file is rotated.
    pub size: u64,
    /// Number of rotated files to keep; 0 keeps all.
    pub backups: usize,
    /// How long rotated files are kept.
    pub age: Option<Duration>,
}

pub(super) struct LogFile {
    settings: AuditFile,
    open: Option<OpenFile>,
}

struct OpenFile {
    file: File,
    size: u64,
    inode: (u64, u64),
}

impl LogFile {
    pub(super) fn new(settings: AuditFile) -> LogFile {
        LogFile { settings, open: None }
    }

    /// Writes whole lines. On failure, `lines` holds the unwritten rest.
    pub(super) fn write(&mut self, lines: &mut &[u8], now: Timestamp) -> io::Result<()> {
        while !lines.is_empty() {
            let max_size = self.settings.size;
            let mut open = match self.open.take().and_then(|open| open.still_at(&self.settings.path)) {
                Some(open) => open,
                None => self.open_file(now)?,
            };
            let piece = fitting_len(lines, max_size.saturating_sub(open.size), open.size == 0);
            if piece == 0 {
                self.rotate(&open, now)?;
                continue;
            }
            open.append(&lines[..piece], &self.settings.path)?;
            self.open = open.still_at(&self.settings.path);
            if self.open.is_some() {
                *lines = &lines[piece..];
            }
        }
        Ok(())
    }

    /// Renames the full file to its backup name, unless another program has already moved it.
    fn rotate(&self, full: &OpenFile, now: Timestamp) -> io::Result<()> {
        let (path, backup) = (&self.settings.path, self.settings.next_backup(now));
        match fs::rename(path, &backup) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            renamed => renamed?,
        }
        if !full.is_at(&backup) {
            // We renamed a file that another program had put there. Restore it with a link, which, unlike a rename,
            // never overwrites.
            if fs::hard_link(&backup, path).is_ok() {
                fs::remove_file(&backup)?;
            }
        }
        Ok(())
    }

    /// Opens or creates the file and removes expired backups.
    fn open_file(&self, now: Timestamp) -> io::Result<OpenFile> {
        let path = &self.settings.path;
        if let Some(dir) = path.parent() {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        }
        let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
        let metadata = file.metadata()?;
        let mut open =
            OpenFile { size: metadata.len(), inode: (metadata.dev(), metadata.ino()), file: file.try_clone()? };
        if open.size > 0 {
            let mut last = [0];
            file.seek(SeekFrom::End(-1))?;
            file.read_exact(&mut last)?;
            if last != *b"\n" {
                // The last line is incomplete, probably because of a power loss.
                open.append(b"\n", path)?;
            }
        }
        self.settings.prune_backups(now)?;
        Ok(open)
    }
}

impl OpenFile {
    /// Refreshes the size. Returns `None` if another program has removed or moved the file.
    fn still_at(mut self, path: &Path) -> Option<OpenFile> {
        self.size = self.size_at(path)?;
        Some(self)
    }

    fn is_at(&self, path: &Path) -> bool {
        self.size_at(path).is_some()
    }

    fn size_at(&self, path: &Path) -> Option<u64> {
        let metadata = fs::metadata(path).ok()?;
        ((metadata.dev(), metadata.ino()) == self.inode).then_some(metadata.len())
    }

    fn append(&mut self, lines: &[u8], path: &Path) -> io::Result<()> {
        let mut written = 0;
        while written < lines.len() {
            match self.file.write(&lines[written..]) {
                Ok(0) => return Err(self.roll_back(written, path, io::ErrorKind::WriteZero.into())),
                Ok(more) => written += more,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.roll_back(written, path, error)),
            }
        }
        self.size += lines.len() as u64;
        Ok(())
    }

    /// Rolls back a partial write if no other program has touched the file. If that fails too, the next open terminates
    /// the line.
    fn roll_back(&self, written: usize, path: &Path, error: io::Error) -> io::Error {
        if written > 0 && self.size_at(path) == Some(self.size + written as u64) {
            drop(self.file.set_len(self.size));
        }
        error
    }
}

/// The length of the whole lines that fit into the remaining space. A new file always accepts one line, however long.
fn fitting_len(lines: &[u8], space: u64, new: bool) -> usize {
    let space = usize::try_from(space).unwrap_or(usize::MAX).min(lines.len());
    let end = |newline: usize| newline + 1;
    let whole = lines[..space].iter().rposition(|byte| *byte == b'\n').map_or(0, end);
    let first = || lines.iter().position(|byte| *byte == b'\n').map_or(lines.len(), end);
    if whole == 0 && new { first() } else { whole }
}

impl AuditFile {
    /// `audit-refused.log` in the same directory, with one backup. The name matches `audit*.log`, so searches find it
    /// too.
    pub(super) fn for_unauthenticated(&self) -> AuditFile {
        let (before, behind) = self.affixes();
        let path = self.path.with_file_name(format!("{before}refused{behind}"));
        AuditFile { path, backups: 1, ..self.clone() }
    }

    /// The prefix and suffix around the timestamp in backup file names.
    fn affixes(&self) -> (String, String) {
        let part = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
        let extension = part(self.path.extension());
        let dot = if extension.is_empty() { "" } else { "." };
        (part(self.path.file_stem()) + "-", format!("{dot}{extension}"))
    }

    fn backup(&self, now: Timestamp) -> PathBuf {
        let (before, behind) = self.affixes();
        self.path.with_file_name(format!("{before}{}{behind}", now.strftime(TIMESTAMP_FORMAT)))
    }

    /// An unused backup name. A large batch can fill several files in one millisecond, and none may overwrite another.
    fn next_backup(&self, now: Timestamp) -> PathBuf {
        let mut timestamp = now;
        while self.backup(timestamp).exists() {
            timestamp += Duration::from_millis(1);
        }
        self.backup(timestamp)
    }

    /// Removes backups that exceed the count or age limit.
    fn prune_backups(&self, now: Timestamp) -> io::Result<()> {
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let names = fs::read_dir(dir)?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        self.expired_backups(names, now).iter().try_for_each(|name| fs::remove_file(dir.join(name)))
    }

    fn expired_backups(&self, names: impl Iterator<Item = String>, now: Timestamp) -> Vec<String> {
        let (before, behind) = self.affixes();
        let timestamp = |name: &str| {
            let timestamp = name.strip_prefix(&before)?.strip_suffix(&behind)?;
            DateTime::strptime(TIMESTAMP_FORMAT, timestamp)
                .ok()?
                .to_zoned(TimeZone::UTC)
                .ok()
                .map(|zoned| zoned.timestamp())
        };
        let mut full: Vec<_> = names.filter_map(|name| Some((timestamp(&name)?, name))).collect();
        full.sort();
        let number = if self.backups == 0 { 0 } else { full.len().saturating_sub(self.backups) };
        let since = |timestamp: Timestamp| Duration::try_from(now.duration_since(timestamp)).unwrap_or_default();
        let is_old = |timestamp| self.age.is_some_and(|age| since(timestamp) > age);
        let gone = full.into_iter().enumerate().filter(|(index, (timestamp, _))| *index < number || is_old(*timestamp));
        gone.map(|(_, (_, name))| name).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).unwrap()
    }

    /// Names and contents, oldest first.
    fn files(dir: &Path) -> Vec<(String, String)> {
        let mut found: Vec<_> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .map(|path| (path.file_name().unwrap().to_str().unwrap().to_owned(), fs::read_to_string(path).unwrap()))
            .collect();
        found.sort();
        found
    }

    fn contents(dir: &Path) -> Vec<String> {
        files(dir).into_iter().map(|(_, text)| text).collect()
    }

    #[test]
    fn rotates_full_files_and_prunes_the_oldest() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/audit.log");
        let settings = AuditFile { path: path.clone(), size: 6, backups: 2, age: None };
        let mut log = LogFile::new(settings.clone());
        for (second, lines) in ["a\nb\nc\nd\n", "a-long-line\n", "e\n"].into_iter().enumerate() {
            log.write(&mut lines.as_bytes(), at(second as i64)).unwrap();
        }
        assert_eq!(contents(path.parent().unwrap()), ["d\n", "a-long-line\n", "e\n"]);
        assert!(files(path.parent().unwrap())[0].0.starts_with("audit-2027-01-15T08-00-01.000"));
        for (path, mode) in [(path.as_path(), 0o600), (path.parent().unwrap(), 0o700)] {
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, mode);
        }
        // After a restart, writing continues in the same file.
        LogFile::new(settings).write(&mut &b"f\n"[..], at(9)).unwrap();
        assert_eq!(contents(path.parent().unwrap()).last().unwrap(), "e\nf\n");
    }

    #[test]
    fn keeps_all_files_rotated_at_the_same_instant() {
        let dir = tempfile::tempdir().unwrap();
        let settings = AuditFile { path: dir.path().join("audit.log"), size: 2, backups: 0, age: None };
        LogFile::new(settings).write(&mut &b"a\nb\nc\n"[..], at(0)).unwrap();
        assert_eq!(contents(dir.path()), ["a\n", "b\n", "c\n"]);
    }

    #[test]
    fn prunes_old_backups_and_ignores_unrelated_files() {
        let settings =
            AuditFile { path: "/x/audit.log".into(), size: 1, backups: 0, age: Some(Duration::from_secs(10)) };
        let name = |second| settings.backup(at(second)).file_name().unwrap().to_str().unwrap().to_owned();
        let names = [name(0), name(5), "audit.log".into(), "audit-of-mine.log".into(), "audit-2020.log".into()];
        assert_eq!(settings.expired_backups(names.into_iter(), at(12)), [name(0)]);
    }

    #[test]
    fn main_and_unauthenticated_logs_prune_independently() {
        let log = AuditFile { path: "/x/audit.log".into(), size: 1, backups: 1, age: Some(Duration::from_secs(10)) };
        let strangers = log.for_unauthenticated();
        assert_eq!(strangers.path, Path::new("/x/audit-refused.log"));
        let full = |of: &AuditFile| of.backup(at(0)).file_name().unwrap().to_str().unwrap().to_owned();
        let names = [full(&log), full(&strangers), "audit.log".into(), "audit-refused.log".into()];
        for one in [&log, &strangers] {
            assert_eq!(one.expired_backups(names.clone().into_iter(), at(60)), [full(one)]);
        }
    }

    #[test]
    fn recovers_from_torn_moved_removed_or_truncated_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        fs::write(&path, "a\nto").unwrap();
        let mut log = LogFile::new(AuditFile { path: path.clone(), size: 100, backups: 0, age: None });
        log.write(&mut &b"b\n"[..], at(0)).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "a\nto\nb\n");
        fs::rename(&path, dir.path().join("mine")).unwrap();
        log.write(&mut &b"c\n"[..], at(0)).unwrap();
        fs::remove_file(&path).unwrap();
        log.write(&mut &b"d\n"[..], at(0)).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "d\n");
        File::create(&path).unwrap();
        log.write(&mut &b"longer\n"[..], at(0)).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "longer\n");
        assert_eq!(log.open.unwrap().size, 7);
    }

    #[test]
    fn does_not_rotate_a_file_replaced_by_another_program() {
        let dir = tempfile::tempdir().unwrap();
        let (path, moved) = (dir.path().join("audit.log"), dir.path().join("moved"));
        let mut log = LogFile::new(AuditFile { path: path.clone(), size: 2, backups: 0, age: None });
        log.write(&mut &b"a\n"[..], at(0)).unwrap();
        let full = log.open.take().unwrap();
        fs::rename(&path, &moved).unwrap();
        log.rotate(&full, at(1)).unwrap();
        fs::write(&path, "theirs\n").unwrap();
        log.rotate(&full, at(1)).unwrap();
        assert_eq!(contents(dir.path()), ["theirs\n", "a\n"]);
        // The replacement is not truncated when the disk fills up either.
        let error = full.roll_back(1, &path, io::ErrorKind::WriteZero.into());
        assert_eq!(error.kind(), io::ErrorKind::WriteZero);
        assert_eq!(contents(dir.path()), ["theirs\n", "a\n"]);
    }

    #[test]
    fn resumes_writing_after_a_failed_write() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        fs::create_dir(&path).unwrap();
        let mut log = LogFile::new(AuditFile { path: path.clone(), size: 100, backups: 0, age: None });
        let mut lines = &b"a\nb\n"[..];
        assert!(log.write(&mut lines, at(0)).is_err());
        assert_eq!(lines, b"a\nb\n");
        fs::remove_dir(&path).unwrap();
        log.write(&mut lines, at(0)).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "a\nb\n");
    }
}
