//! The files of a node's history: each has some hours, in steps of a minute. After a day a file is written anew in steps of ten
//! minutes, and after a week it goes; both happen sooner where there would be too much. So what is kept never takes more than
//! [`LIMIT`], whatever runs here.
//!
//! Blocks are appended to the newest file and not flushed: a power cut costs the last ones at most.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::block::{self, Block};
use super::grid::Grid;

const HOUR: u64 = 3600;
/// Of a file, in seconds.
pub(super) const SPAN: u64 = 6 * HOUR;
const LARGEST_FILE: u64 = 1 << 20;
/// What all of them take of the disk.
const LIMIT: u64 = 16 << 20;
const FINE_FOR: u64 = 24 * HOUR;
pub(super) const KEPT: u64 = 7 * 24 * HOUR;
/// The steps of old files, and how many of them a block has.
const LONG_STEP: u64 = 600;
const LONG_STEPS: usize = 48;
/// What a file takes is counted in these.
const DISK_BLOCK: u64 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Steps {
    Minutes,
    Long,
}

/// What a file's name says, `NUMBER-START.ENDING`, and its size.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct File {
    number: u64,
    steps: Steps,
    start: u64,
    size: u64,
}

impl File {
    fn of(name: &str, size: u64) -> Option<File> {
        let (rest, ending) = name.split_once('.')?;
        let (number, start) = rest.split_once('-')?;
        let steps = match ending {
            "minutes" => Steps::Minutes,
            "long" => Steps::Long,
            _ => return None,
        };
        Some(File { number: number.parse().ok()?, steps, start: start.parse().ok()?, size })
    }

    fn name(&self) -> String {
        let ending = match self.steps {
            Steps::Minutes => "minutes",
            Steps::Long => "long",
        };
        format!("{:08}-{}.{ending}", self.number, self.start)
    }

    /// Whether a further block belongs into it. After a correction of the clock a new file begins.
    fn takes(&self, block: &Block) -> bool {
        self.steps == Steps::Minutes
            && self.size < LARGEST_FILE
            && (self.start..self.start.saturating_add(SPAN)).contains(&block.start)
    }
}

/// What is to be done for the files to be as they should.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Lengthen(File),
    Remove(File),
}

/// `files` in their order; the last one is still written to. How old one is follows from what later ones have, not from the
/// clock: a day on which that is wrong must not cost the week.
fn next(files: &[File]) -> Option<Step> {
    let mut age = 0;
    let mut closed: Vec<(&File, &File, u64)> = Vec::new();
    for pair in files.windows(2).rev() {
        let [file, after] = pair else { continue };
        closed.push((file, after, age));
        age += after.start.saturating_sub(file.start).min(SPAN);
    }
    closed.reverse();
    let first = |is_it: &dyn Fn(&File, &File, u64) -> bool| {
        closed.iter().find(|(file, after, age)| is_it(file, after, *age)).map(|(file, ..)| (*file).clone())
    };
    // Of two with one number the former one was about to go.
    if let Some(file) = first(&|file, after, age| file.number == after.number || age > KEPT) {
        return Some(Step::Remove(file));
    }
    let is_full = files.iter().map(|file| file.size.next_multiple_of(DISK_BLOCK)).sum::<u64>() > LIMIT;
    if let Some(file) = first(&|file, _, age| file.steps == Steps::Minutes && (is_full || age > FINE_FOR)) {
        return Some(Step::Lengthen(file));
    }
    first(&|_, _, _| is_full).map(Step::Remove)
}

#[derive(Debug)]
pub(super) struct Files {
    folder: PathBuf,
}

impl Files {
    pub(super) fn new(folder: PathBuf) -> Files {
        Files { folder }
    }

    fn path(&self, file: &File) -> PathBuf {
        self.folder.join(file.name())
    }

    fn list(&self) -> io::Result<Vec<File>> {
        let entries = match fs::read_dir(&self.folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let file = |entry: fs::DirEntry| File::of(entry.file_name().to_str()?, entry.metadata().ok()?.len());
        let mut files: Vec<File> = entries.flatten().filter_map(file).collect();
        files.sort();
        Ok(files)
    }

    /// A time by which all that is here was written, as far as the clock was right.
    pub(super) fn end(&self) -> u64 {
        let files = self.list().unwrap_or_default();
        files.last().map_or(0, |file| file.start.saturating_add(SPAN))
    }

    pub(super) fn append(&self, block: &Block) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
        let files = self.list()?;
        let (last, number) =
            (files.last().filter(|file| file.takes(block)), files.last().map_or(0, |file| file.number));
        let fresh = || File { number: number + 1, steps: Steps::Minutes, start: block.start, size: 0 };
        let path = self.path(&last.cloned().unwrap_or_else(fresh));
        OpenOptions::new().append(true).create(true).mode(0o600).open(path)?.write_all(&block.framed()?)?;
        self.tidy()
    }

    fn tidy(&self) -> io::Result<()> {
        while let Some(step) = next(&self.list()?) {
            match step {
                Step::Remove(file) => fs::remove_file(self.path(&file))?,
                Step::Lengthen(file) => self.lengthen(&file).or_else(|error| {
                    tracing::warn!(file = file.name(), %error, "a part of the node's history cannot be kept");
                    fs::remove_file(self.path(&file))
                })?,
            }
        }
        Ok(())
    }

    /// Writes a file anew, in long steps.
    fn lengthen(&self, file: &File) -> io::Result<()> {
        let (mut grid, mut blocks): (Option<Grid>, Vec<Block>) = (None, Vec::new());
        let damaged = block::each(&fs::read(self.path(file))?, |block| {
            if grid.as_ref().is_none_or(|grid| !grid.covers(&block)) {
                let fresh = Grid::new(block.start, LONG_STEP, LONG_STEPS);
                blocks.extend(grid.replace(fresh).map(Grid::into_block));
            }
            if let Some(grid) = &mut grid {
                grid.add(&block, |_| true);
            }
        });
        for at in damaged {
            tracing::warn!(file = file.name(), at, "a damaged part of the node's history is left out");
        }
        blocks.extend(grid.map(Grid::into_block));
        let packed = blocks.iter().map(Block::framed).collect::<io::Result<Vec<_>>>()?.concat();
        let long = self.path(&File { steps: Steps::Long, ..file.clone() });
        write_whole(&long, &packed)?;
        fs::remove_file(self.path(file))
    }

    /// Gives `take` the blocks of all files that may reach beyond `from`, the newest file first, and names what is damaged.
    pub(super) fn read(&self, from: u64, mut take: impl FnMut(Block)) -> io::Result<Vec<String>> {
        let (files, mut damaged) = (self.list()?, Vec::new());
        for (index, file) in files.iter().enumerate().rev() {
            if files.get(index + 1).is_some_and(|after| after.start <= from || after.number == file.number) {
                continue;
            }
            let found = block::each(&fs::read(self.path(file))?, &mut take);
            damaged.extend(found.into_iter().map(|at| format!("{} at byte {at}", file.name())));
        }
        Ok(damaged)
    }
}

/// A file that takes the place of another one must be on disk before that one goes.
fn write_whole(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let unfinished = path.with_extension("new");
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&unfinished)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&unfinished, path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::history::block::Owner;
    use std::os::unix::fs::PermissionsExt;

    const START: u64 = 1_800_000_000;

    fn quarter(start: u64) -> Block {
        let mut block = Block { start, step: 60, ..Block::default() };
        for index in 0..15 {
            block.put(index, Owner::default(), &[Some(1000), None, None, None, None, None, None]);
        }
        block
    }

    fn file(number: u64, steps: Steps, hours: u64, size: u64) -> File {
        File { number, steps, start: START + hours * HOUR, size }
    }

    #[test]
    fn days_are_kept_by_the_minute_and_a_week_in_long_steps() {
        let folder = tempfile::tempdir().unwrap();
        let files = Files::new(folder.path().join("history"));
        let blocks = 10 * 24 * 4;
        (0..blocks).for_each(|index| files.append(&quarter(START + index * 900)).unwrap());
        let now = START + blocks * 900;
        let mut found = Vec::new();
        assert!(files.read(0, |block| found.push(block)).unwrap().is_empty());
        let (fine, long): (Vec<_>, Vec<_>) = found.iter().partition(|block| block.step == 60);
        let first = |blocks: &[&Block]| now - blocks.iter().map(|block| block.start).min().unwrap();
        assert!((FINE_FOR..=FINE_FOR + 2 * SPAN).contains(&first(&fine)), "{}", first(&fine));
        assert!((KEPT..=KEPT + 2 * SPAN).contains(&first(&long)), "{}", first(&long));
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&files.folder), mode(&files.path(&files.list().unwrap()[0]))), (0o700, 0o600));
    }

    #[test]
    fn too_much_is_first_kept_in_longer_steps_and_then_gone() {
        let half = LIMIT / 2;
        let [old, new, last] =
            [(1, half), (2, half), (3, 1)].map(|(number, size)| file(number, Steps::Minutes, 0, size));
        let files = [old.clone(), new.clone(), last.clone()];
        assert_eq!(next(&files), Some(Step::Lengthen(old.clone())));
        let long = [old, new].map(|file| File { steps: Steps::Long, ..file });
        let files = [long[0].clone(), long[1].clone(), last.clone()];
        assert_eq!(next(&files), Some(Step::Remove(long[0].clone())));
        assert_eq!(next(&[long[1].clone(), last]), None);
    }

    #[test]
    fn a_file_whose_successor_is_there_goes_and_counts_once() {
        let files = [file(1, Steps::Minutes, 0, 1), file(1, Steps::Long, 0, 1), file(2, Steps::Minutes, 6, 1)];
        assert!(files.is_sorted());
        assert_eq!(next(&files), Some(Step::Remove(files[0].clone())));
        assert_eq!(next(&files[1..]), None);
    }

    #[test]
    fn a_half_written_block_costs_itself_alone() {
        let folder = tempfile::tempdir().unwrap();
        let files = Files::new(folder.path().to_owned());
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
    fn a_clock_that_was_put_back_begins_a_new_file() {
        let current = file(1, Steps::Minutes, 10, 5);
        assert!(current.takes(&quarter(START + 11 * HOUR)));
        assert!(!current.takes(&quarter(START)) && !current.takes(&quarter(START + 17 * HOUR)));
        assert_eq!(File::of(&current.name(), 5), Some(current));
        assert_eq!(File::of("00000001-5.new", 5), None);
    }
}
