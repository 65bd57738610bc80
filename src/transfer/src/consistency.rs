//! Reads a volume as it was at one instant, while pods keep writing to it.
//!
//! 1. The first pass lists and reads the live volume, and records the listing.
//! 2. A second walk compares the volume with that listing. If nothing differs, every file was unchanged when the first
//!    pass ended, so that pass is consistent. Otherwise this walk already stages the changed files that are now idle.
//! 3. With the pods frozen, a third walk records the final listing and stages the remaining changed files.
//! 4. The second pass serves the final listing, and the staged copies.
//!
//! A file counts as unchanged only if its ctime is older than the pass. The file system is flushed before the pass, so
//! that a write through a shared mapping faults and updates the ctime too.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::entry::{Entry, Kind, Time};
use crate::files::{self, BLOCK_BYTES, Piece, SPACE_CHECK_BYTES, SpaceGuard, WorkDir, failed, open_file, open_root};
use crate::protocol::{self, Settled, Tag, malformed};
use crate::walk::Walk;

/// A write sets the ctime before it copies the data, so a file that changed this recently may still be changing.
pub(crate) const RECENT_SECONDS: i64 = 1;
/// The size of the bitmap of files that the first pass could not open.
const MISSED_BITS: u64 = 1 << 20;
const FIRST_LISTING: &str = "first-listing";
const FINAL_LISTING: &str = "final-listing";

/// The pods that use a volume.
pub trait Workload {
    /// Whether any of them is running.
    fn is_running(&self) -> bool;

    fn run_pre_hooks(&mut self) -> io::Result<()>;

    /// Called after every call of `run_pre_hooks`, also if that or a later step failed.
    fn run_post_hooks(&mut self) -> io::Result<()>;

    /// Runs `work` while the pods are frozen, and returns their number. `work` gets the time at which they are thawed
    /// in any case.
    fn while_frozen(&mut self, work: &mut dyn FnMut(Option<Instant>) -> io::Result<()>) -> io::Result<u32>;
}

enum Pass {
    First(Walk, BufWriter<File>),
    /// The first listing is complete.
    Listed,
    Second(Listing),
}

pub(crate) struct ConsistentView {
    path: PathBuf,
    root: File,
    work: PathBuf,
    space: SpaceGuard,
    recent_seconds: i64,
    /// Files with this or a later ctime may have changed during the first pass.
    started: Time,
    /// By inode. A file in a directory that was renamed and renamed back looks unchanged, but was not read.
    missed: Vec<u64>,
    pass: Pass,
}

impl ConsistentView {
    pub(crate) fn open(path: &Path, work: &WorkDir, is_in_use: bool, recent_seconds: i64) -> io::Result<Self> {
        let root = open_root(path)?;
        let listing = create(&work.path.join(FIRST_LISTING))?;
        let started = earlier(Time::changed(&listing.metadata()?), recent_seconds);
        if is_in_use {
            flush(&root)?;
        }
        Ok(ConsistentView {
            path: path.to_owned(),
            pass: Pass::First(Walk::new(&root)?, BufWriter::new(listing)),
            root,
            work: work.path.clone(),
            space: SpaceGuard::new(work),
            recent_seconds,
            started,
            missed: Vec::new(),
        })
    }

    /// The next entry of the current pass.
    pub(crate) fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        match &mut self.pass {
            Pass::First(walk, listing) => {
                let entry = walk.next().transpose()?;
                record(listing, entry.as_ref(), &mut self.space).map_err(failed("write to", &self.work))?;
                if entry.is_none() {
                    self.pass = Pass::Listed;
                }
                Ok(entry)
            }
            Pass::Listed => Ok(None),
            Pass::Second(listing) => listing.take(),
        }
    }

    pub(crate) fn read(&mut self, entry: &Entry, offset: u64) -> io::Result<Piece> {
        if !matches!(self.pass, Pass::Second(_)) {
            let Some(file) = open_file(&self.root, entry)? else {
                let (word, bit) = missed_bit(entry.inode);
                self.missed.resize(self.missed.len().max(word + 1), 0);
                self.missed[word] |= bit;
                return Ok(Piece::End);
            };
            return files::read_piece(&file, offset, entry.size);
        }
        match File::open(self.work.join(entry.identity())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let file = open_file(&self.root, entry)?.ok_or_else(changed)?;
                read_unchanged(&file, entry, offset)
            }
            staged => files::read_piece(&staged?, offset, entry.size),
        }
    }

    /// Ends the first pass, and prepares the second if the volume has changed.
    pub(crate) fn settle(&mut self, workload: &mut dyn Workload) -> io::Result<Settled> {
        if !matches!(self.pass, Pass::Listed) {
            return Err(malformed("the first pass is not complete"));
        }
        let settled = workload.run_pre_hooks().and_then(|()| self.capture(workload));
        if settled.is_err() {
            // Free the space now, because the post-hooks can take minutes. The caller removes what remains.
            fs::read_dir(&self.work)
                .into_iter()
                .flatten()
                .flatten()
                .for_each(|file| drop(fs::remove_file(file.path())));
        }
        let settled = match (settled, workload.run_post_hooks()) {
            (Err(first), Err(second)) => return Err(io::Error::other(format!("{first}; then {second}"))),
            (settled, hooks) => hooks.and(settled)?,
        };
        if open_root(&self.path)?.metadata()?.ino() != self.root.metadata()?.ino() {
            return Err(io::Error::other("the volume was replaced while it was read: try again"));
        }
        if settled.changed {
            self.pass = Pass::Second(Listing::open(&self.work.join(FINAL_LISTING))?);
        }
        Ok(settled)
    }

    fn capture(&mut self, workload: &mut dyn Workload) -> io::Result<Settled> {
        if !self.stage_idle_files()? {
            return Ok(Settled::default());
        }
        let began = Instant::now();
        let frozen_pods = workload.while_frozen(&mut |deadline| self.stage_all_files(deadline))?;
        let frozen_for = if frozen_pods == 0 { std::time::Duration::ZERO } else { began.elapsed() };
        Ok(Settled { changed: true, frozen_pods, frozen_for })
    }

    fn is_changed(&self, first: &mut Listing, entry: &Entry) -> io::Result<bool> {
        let (word, bit) = missed_bit(entry.inode);
        let was_missed = self.missed.get(word).is_some_and(|word| word & bit != 0);
        Ok(!first.contains(entry)? || entry.ctime >= self.started || was_missed)
    }

    /// Stages changed files before the freeze, to shorten it. Returns whether anything has changed.
    fn stage_idle_files(&mut self) -> io::Result<bool> {
        let now = Time::changed(&create(&self.work.join("clock"))?.metadata()?);
        let idle_before = earlier(now, self.recent_seconds);
        let mut first = Listing::open(&self.work.join(FIRST_LISTING))?;
        let (mut has_changed, mut is_flushed) = (false, false);
        for entry in Walk::new(&self.root)? {
            let entry = entry?;
            if !self.is_changed(&mut first, &entry)? {
                continue;
            }
            has_changed = true;
            if entry.kind == Kind::File && entry.ctime < idle_before && !self.early_copy(&entry).exists() {
                if !std::mem::replace(&mut is_flushed, true) {
                    flush(&self.root)?;
                }
                self.stage(&entry, &self.early_copy(&entry), None)?;
            }
        }
        Ok(has_changed || first.has_unmatched_entries())
    }

    /// The name includes the ctime, so the copy is not found if the file changes again.
    fn early_copy(&self, entry: &Entry) -> PathBuf {
        self.work.join(format!("{}_{}.{}", entry.identity(), entry.ctime.seconds, entry.ctime.nanos))
    }

    fn stage_all_files(&mut self, deadline: Option<Instant>) -> io::Result<()> {
        let mut first = Listing::open(&self.work.join(FIRST_LISTING))?;
        let mut listing = BufWriter::new(create(&self.work.join(FINAL_LISTING))?);
        let now = Time::changed(&listing.get_ref().metadata()?);
        for entry in Walk::new(&self.root)? {
            let mut entry = entry?;
            check(deadline)?;
            if self.is_changed(&mut first, &entry)? && entry.kind == Kind::File {
                let copy = self.work.join(entry.identity());
                let is_staged = copy.exists() || fs::rename(self.early_copy(&entry), &copy).is_ok();
                if !is_staged && !self.stage(&entry, &copy, deadline)? {
                    continue;
                }
                // The file can change again within the same ctime. With a ctime that the file never has, neither the
                // first pass nor the next backup is taken for this version.
                entry.ctime = Time { seconds: now.seconds.min(entry.ctime.seconds) - 1, nanos: now.nanos };
            }
            record(&mut listing, Some(&entry), &mut self.space).map_err(failed("write to", &self.work))?;
        }
        record(&mut listing, None, &mut self.space).map_err(failed("write to", &self.work))
    }

    /// Copies a file. Returns false if it no longer exists.
    fn stage(&mut self, entry: &Entry, to: &Path, deadline: Option<Instant>) -> io::Result<bool> {
        let mut copy = || -> io::Result<bool> {
            let Some(mut from) = open_file(&self.root, entry)? else { return Ok(false) };
            let (mut to, mut offset) = (File::create_new(to)?, 0);
            to.set_len(entry.size)?;
            self.space.add(BLOCK_BYTES as u64)?;
            while offset < entry.size {
                check(deadline)?;
                let (start, end) = files::next_data(&from, offset, entry.size)?;
                offset = end.min(start + SPACE_CHECK_BYTES);
                from.seek(SeekFrom::Start(start))?;
                to.seek(SeekFrom::Start(start))?;
                // This uses copy_file_range, which makes a reflink on XFS and Btrfs.
                self.space.add(io::copy(&mut (&from).take(offset - start), &mut to)?)?;
            }
            Ok(true)
        };
        copy().map_err(failed("make a temporary copy of", &entry.path))
    }
}

/// Reads a piece, and fails if the file differs from its entry.
pub(crate) fn read_unchanged(file: &File, entry: &Entry, offset: u64) -> io::Result<Piece> {
    let piece = files::read_piece(file, offset, entry.size)?;
    let is_same = Time::changed(&file.metadata()?) == entry.ctime && !matches!(piece, Piece::End);
    if is_same { Ok(piece) } else { Err(changed()) }
}

pub(crate) fn changed() -> io::Error {
    io::Error::other("the file changed while it was read: try again")
}

fn check(deadline: Option<Instant>) -> io::Result<()> {
    if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
        return Err(io::ErrorKind::TimedOut.into());
    }
    Ok(())
}

fn earlier(time: Time, seconds: i64) -> Time {
    Time { seconds: time.seconds - seconds, ..time }
}

fn create(path: &Path) -> io::Result<File> {
    File::create_new(path).map_err(failed("create", path))
}

fn flush(root: &File) -> io::Result<()> {
    nix::unistd::syncfs(root.as_raw_fd()).map_err(|errno| failed("flush", Path::new(""))(errno.into()))
}

fn missed_bit(inode: u64) -> (usize, u64) {
    (usize::try_from(inode % MISSED_BITS / 64).unwrap_or_default(), 1 << (inode % 64))
}

/// Appends an entry to a listing, or ends the listing.
fn record(listing: &mut BufWriter<File>, entry: Option<&Entry>, space: &mut SpaceGuard) -> io::Result<()> {
    match entry {
        Some(entry) => {
            let mut payload = Vec::new();
            entry.encode(&mut payload);
            space.add(payload.len() as u64).and_then(|()| protocol::send(listing, Tag::Entry, &payload))
        }
        None => protocol::send(listing, Tag::End, &[]).and_then(|()| protocol::flush(listing)),
    }
}

/// A recorded listing that is being read.
struct Listing {
    file: BufReader<File>,
    next: Option<Entry>,
    has_skipped: bool,
}

impl Listing {
    fn open(path: &Path) -> io::Result<Listing> {
        let mut file = BufReader::new(File::open(path).map_err(failed("open", path))?);
        Ok(Listing { next: Self::read(&mut file)?, file, has_skipped: false })
    }

    fn read(file: &mut BufReader<File>) -> io::Result<Option<Entry>> {
        let (tag, payload) = protocol::receive(file)?;
        (tag == Tag::Entry).then(|| Entry::decode(&mut payload.as_slice())).transpose()
    }

    fn take(&mut self) -> io::Result<Option<Entry>> {
        let entry = self.next.take();
        if entry.is_some() {
            self.next = Self::read(&mut self.file)?;
        }
        Ok(entry)
    }

    /// Whether the listing has exactly this entry. Calls must be in the order of the walk.
    fn contains(&mut self, entry: &Entry) -> io::Result<bool> {
        while self.next.as_ref().is_some_and(|next| next.path <= entry.path) {
            if self.take()?.as_ref() == Some(entry) {
                return Ok(true);
            }
            self.has_skipped = true;
        }
        Ok(false)
    }

    fn has_unmatched_entries(&self) -> bool {
        self.has_skipped || self.next.is_some()
    }
}
