//! The files of the usage history. Each covers a few hours in one-minute steps. After a day a file is downsampled to
//! ten-minute steps, and after a week it is deleted. Both happen sooner if needed to keep the total below
//! [`MAX_TOTAL_BYTES`].
//!
//! Blocks are appended to the newest file without fsync, so a power failure loses at most the last few.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::block::{self, HistoryBlock};
use super::downsample::Downsampler;

const HOUR: u64 = 3600;
/// The time that one file covers.
pub(super) const FILE_SPAN_SECS: u64 = 6 * HOUR;
const MAX_FILE_BYTES: u64 = 1 << 20;
/// The maximum disk usage of all files.
const MAX_TOTAL_BYTES: u64 = 16 << 20;
const FULL_RESOLUTION_SECS: u64 = 24 * HOUR;
pub(super) const RETENTION_SECS: u64 = 7 * 24 * HOUR;
/// The step of downsampled files, and the number of steps per block.
const DOWNSAMPLED_STEP_SECS: u64 = 600;
const DOWNSAMPLED_STEPS_PER_BLOCK: usize = 48;
/// File sizes are rounded up to this unit.
const DISK_BLOCK_BYTES: u64 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Resolution {
    Minutes,
    Downsampled,
}

/// A file's size and the parts of its name, `NUMBER-START.EXTENSION`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HistoryFile {
    number: u64,
    resolution: Resolution,
    start: u64,
    size: u64,
}

impl HistoryFile {
    fn parse(name: &str, size: u64) -> Option<HistoryFile> {
        let (rest, extension) = name.split_once('.')?;
        let (number, start) = rest.split_once('-')?;
        let resolution = match extension {
            "minutes" => Resolution::Minutes,
            "long" => Resolution::Downsampled,
            _ => return None,
        };
        Some(HistoryFile { number: number.parse().ok()?, resolution, start: start.parse().ok()?, size })
    }

    fn name(&self) -> String {
        let extension = match self.resolution {
            Resolution::Minutes => "minutes",
            Resolution::Downsampled => "long",
        };
        format!("{:08}-{}.{extension}", self.number, self.start)
    }

    /// Whether the block can be appended to this file. A clock correction starts a new file.
    fn accepts(&self, block: &HistoryBlock) -> bool {
        self.resolution == Resolution::Minutes
            && self.size < MAX_FILE_BYTES
            && (self.start..self.start.saturating_add(FILE_SPAN_SECS)).contains(&block.start)
    }
}

/// A step towards meeting the retention policy.
#[derive(Debug, PartialEq, Eq)]
enum RetentionAction {
    Downsample(HistoryFile),
    Remove(HistoryFile),
}

/// The next retention action. `files` are in order, and the last one is still being written. A file's age is computed
/// from the later files and not from the clock, so that a wrong clock does not delete the whole week.
fn next_action(files: &[HistoryFile]) -> Option<RetentionAction> {
    let mut age = 0;
    let mut closed: Vec<(&HistoryFile, &HistoryFile, u64)> = Vec::new();
    for pair in files.windows(2).rev() {
        let [file, after] = pair else { continue };
        closed.push((file, after, age));
        age += after.start.saturating_sub(file.start).min(FILE_SPAN_SECS);
    }
    closed.reverse();
    let first = |is_it: &dyn Fn(&HistoryFile, &HistoryFile, u64) -> bool| {
        closed.iter().find(|(file, after, age)| is_it(file, after, *age)).map(|(file, ..)| (*file).clone())
    };
    // If two files have the same number, the first was already downsampled and was about to be deleted.
    if let Some(file) = first(&|file, after, age| file.number == after.number || age > RETENTION_SECS) {
        return Some(RetentionAction::Remove(file));
    }
    let is_full = files.iter().map(|file| file.size.next_multiple_of(DISK_BLOCK_BYTES)).sum::<u64>() > MAX_TOTAL_BYTES;
    if let Some(file) =
        first(&|file, _, age| file.resolution == Resolution::Minutes && (is_full || age > FULL_RESOLUTION_SECS))
    {
        return Some(RetentionAction::Downsample(file));
    }
    first(&|_, _, _| is_full).map(RetentionAction::Remove)
}

#[derive(Debug)]
pub(super) struct HistoryFiles {
    dir: PathBuf,
}

impl HistoryFiles {
    pub(super) fn new(dir: PathBuf) -> HistoryFiles {
        HistoryFiles { dir }
    }

    fn path(&self, file: &HistoryFile) -> PathBuf {
        self.dir.join(file.name())
    }

    fn list(&self) -> io::Result<Vec<HistoryFile>> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let file = |entry: fs::DirEntry| HistoryFile::parse(entry.file_name().to_str()?, entry.metadata().ok()?.len());
        let mut files: Vec<HistoryFile> = entries.flatten().filter_map(file).collect();
        files.sort();
        Ok(files)
    }

    /// A time by which all existing blocks were written, provided that the clock was right.
    pub(super) fn end(&self) -> u64 {
        let files = self.list().unwrap_or_default();
        files.last().map_or(0, |file| file.start.saturating_add(FILE_SPAN_SECS))
    }

    pub(super) fn append(&self, block: &HistoryBlock) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let files = self.list()?;
        let (last, number) =
            (files.last().filter(|file| file.accepts(block)), files.last().map_or(0, |file| file.number));
        let fresh = || HistoryFile { number: number + 1, resolution: Resolution::Minutes, start: block.start, size: 0 };
        let path = self.path(&last.cloned().unwrap_or_else(fresh));
        OpenOptions::new().append(true).create(true).mode(0o600).open(path)?.write_all(&block.framed()?)?;
        self.enforce_retention()
    }

    fn enforce_retention(&self) -> io::Result<()> {
        while let Some(step) = next_action(&self.list()?) {
            match step {
                RetentionAction::Remove(file) => fs::remove_file(self.path(&file))?,
                RetentionAction::Downsample(file) => self.downsample(&file).or_else(|error| {
                    tracing::warn!(file = file.name(), %error, "cannot downsample a usage history file; deleting it");
                    fs::remove_file(self.path(&file))
                })?,
            }
        }
        Ok(())
    }

    /// Rewrites a file with longer steps.
    fn downsample(&self, file: &HistoryFile) -> io::Result<()> {
        let (mut grid, mut blocks): (Option<Downsampler>, Vec<HistoryBlock>) = (None, Vec::new());
        let damaged = block::for_each_block(&fs::read(self.path(file))?, |block| {
            if grid.as_ref().is_none_or(|grid| !grid.covers(&block)) {
                let fresh = Downsampler::new(block.start, DOWNSAMPLED_STEP_SECS, DOWNSAMPLED_STEPS_PER_BLOCK);
                blocks.extend(grid.replace(fresh).map(Downsampler::into_block));
            }
            if let Some(grid) = &mut grid {
                grid.add(&block, |_| true);
            }
        });
        for at in damaged {
            tracing::warn!(file = file.name(), at, "skipping corrupt data in a usage history file");
        }
        blocks.extend(grid.map(Downsampler::into_block));
        let packed = blocks.iter().map(HistoryBlock::framed).collect::<io::Result<Vec<_>>>()?.concat();
        let long = self.path(&HistoryFile { resolution: Resolution::Downsampled, ..file.clone() });
        write_atomically(&long, &packed)?;
        fs::remove_file(self.path(file))
    }

    /// Calls `take` for the blocks of all files that may extend beyond `from`, newest file first. Returns the locations
    /// of corrupt data.
    pub(super) fn read(&self, from: u64, mut take: impl FnMut(HistoryBlock)) -> io::Result<Vec<String>> {
        let (files, mut damaged) = (self.list()?, Vec::new());
        for (index, file) in files.iter().enumerate().rev() {
            if files.get(index + 1).is_some_and(|after| after.start <= from || after.number == file.number) {
                continue;
            }
            let found = block::for_each_block(&fs::read(self.path(file))?, &mut take);
            damaged.extend(found.into_iter().map(|at| format!("{} at byte {at}", file.name())));
        }
        Ok(damaged)
    }
}

/// Writes atomically with fsync, because the replacement must be on disk before the original is deleted.
fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    durable::replace_via(&path.with_extension("new"), path, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::history::block::SeriesOwner;
    use std::os::unix::fs::PermissionsExt;

    const START: u64 = 1_800_000_000;

    fn quarter(start: u64) -> HistoryBlock {
        let mut block = HistoryBlock { start, step: 60, ..HistoryBlock::default() };
        for index in 0..15 {
            block.put(index, SeriesOwner::default(), &[Some(1000), None, None, None, None, None, None, None, None]);
        }
        block
    }

    fn file(number: u64, resolution: Resolution, hours: u64, size: u64) -> HistoryFile {
        HistoryFile { number, resolution, start: START + hours * HOUR, size }
    }

    #[test]
    fn keeps_a_day_by_the_minute_and_a_week_downsampled() {
        let dir = tempfile::tempdir().unwrap();
        let files = HistoryFiles::new(dir.path().join("history"));
        let blocks = 10 * 24 * 4;
        (0..blocks).for_each(|index| files.append(&quarter(START + index * 900)).unwrap());
        let now = START + blocks * 900;
        let mut found = Vec::new();
        assert!(files.read(0, |block| found.push(block)).unwrap().is_empty());
        let (fine, long): (Vec<_>, Vec<_>) = found.iter().partition(|block| block.step == 60);
        let first = |blocks: &[&HistoryBlock]| now - blocks.iter().map(|block| block.start).min().unwrap();
        assert!(
            (FULL_RESOLUTION_SECS..=FULL_RESOLUTION_SECS + 2 * FILE_SPAN_SECS).contains(&first(&fine)),
            "{}",
            first(&fine)
        );
        assert!((RETENTION_SECS..=RETENTION_SECS + 2 * FILE_SPAN_SECS).contains(&first(&long)), "{}", first(&long));
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&files.dir), mode(&files.path(&files.list().unwrap()[0]))), (0o700, 0o600));
    }

    #[test]
    fn over_size_limit_downsamples_first_then_deletes() {
        let half = MAX_TOTAL_BYTES / 2;
        let [old, new, last] =
            [(1, half), (2, half), (3, 1)].map(|(number, size)| file(number, Resolution::Minutes, 0, size));
        let files = [old.clone(), new.clone(), last.clone()];
        assert_eq!(next_action(&files), Some(RetentionAction::Downsample(old.clone())));
        let long = [old, new].map(|file| HistoryFile { resolution: Resolution::Downsampled, ..file });
        let files = [long[0].clone(), long[1].clone(), last.clone()];
        assert_eq!(next_action(&files), Some(RetentionAction::Remove(long[0].clone())));
        assert_eq!(next_action(&[long[1].clone(), last]), None);
    }

    #[test]
    fn file_with_downsampled_copy_is_deleted_and_counted_once() {
        let files = [
            file(1, Resolution::Minutes, 0, 1),
            file(1, Resolution::Downsampled, 0, 1),
            file(2, Resolution::Minutes, 6, 1),
        ];
        assert!(files.is_sorted());
        assert_eq!(next_action(&files), Some(RetentionAction::Remove(files[0].clone())));
        assert_eq!(next_action(&files[1..]), None);
    }

    #[test]
    fn torn_block_loses_only_itself() {
        let dir = tempfile::tempdir().unwrap();
        let files = HistoryFiles::new(dir.path().to_owned());
        files.append(&quarter(START)).unwrap();
        let path = files.path(&files.list().unwrap()[0]);
        let half = quarter(START).framed().unwrap();
        let mut writer = OpenOptions::new().append(true).open(&path).unwrap();
        writer.write_all(&half[..half.len() / 2]).unwrap();
        files.append(&quarter(START + 900)).unwrap();
        let mut starts = Vec::new();
        let damaged = files.read(0, |block| starts.push(block.start)).unwrap();
        assert_eq!(starts, [START, START + 900]);
        assert_eq!(damaged, [format!("{} at byte {}", files.list().unwrap()[0].name(), half.len())]);
    }

    #[test]
    fn clock_going_back_starts_a_new_file() {
        let current = file(1, Resolution::Minutes, 10, 5);
        assert!(current.accepts(&quarter(START + 11 * HOUR)));
        assert!(!current.accepts(&quarter(START)) && !current.accepts(&quarter(START + 17 * HOUR)));
        assert_eq!(HistoryFile::parse(&current.name(), 5), Some(current));
        assert_eq!(HistoryFile::parse("00000001-5.new", 5), None);
    }
}
