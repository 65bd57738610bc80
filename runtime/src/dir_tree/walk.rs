//! Walks untrusted directory trees of any width that may change concurrently. It uses no recursion, no growing path, a
//! fixed number of open directories, and one name per level. It follows no symlinks and enters no mounts.
//!
//! The depth is limited, because an open directory pins all its ancestors in kernel memory, about a kilobyte each.

use super::entries::{self, Entry, RawEntry};
use super::{by_descriptor, is_gone};
use crate::tenant_files::{self, Confine};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::mem;
use std::os::unix::fs::MetadataExt;
use std::vec;

/// This many top levels stay open. Deeper ones are reopened through `..` and verified.
const MAX_OPEN_DIRS: usize = 32;

/// The callbacks of a walk. An error aborts the walk, unless it means that an entry has vanished.
pub trait Visitor {
    /// Directories at this depth are visited but not entered. Directories created by path reach at most 2048.
    const DEEPEST: usize = 1 << 16;

    /// Called after opening a directory below the top, before its entries.
    fn enter(&mut self, _folder: &File, _name: &OsStr) -> io::Result<()> {
        Ok(())
    }

    /// Called for each entry. Return true to enter a directory before its remaining siblings.
    fn entry(&mut self, entry: &Entry<'_>) -> io::Result<bool>;

    /// Called after all entries of the directory `name`. `parent` is `None` if it was moved meanwhile.
    fn leave(&mut self, _parent: Option<&File>, _name: &OsStr) -> io::Result<()> {
        Ok(())
    }

    /// Called instead of entering a directory that is too deep.
    fn beyond(&mut self, _entry: &Entry<'_>) -> io::Result<()> {
        Err(io::Error::other(format!("directories are nested more than {} levels deep", Self::DEEPEST)))
    }

    /// Called if a directory cannot be entered. `EXDEV` means that it is a mount point.
    fn closed(&mut self, error: io::Error) -> io::Result<()> {
        if is_mount(&error) { Ok(()) } else { Err(error) }
    }
}

/// Visits everything below an open directory.
pub fn walk(top: File, visitor: &mut impl Visitor) -> io::Result<()> {
    // Reopen it: `top` may not be readable, and its position may be shared.
    let opened = open(&top, OsStr::new("."));
    let mut walk = Walk::new(top);
    let walked = match opened {
        Ok(top) => {
            walk.here = top;
            walk.run(0, visitor)
        }
        Err(error) => visitor.closed(error).map_err(unread),
    };
    walked.map_err(|error| walk.located(&error))
}

/// Walks the directory `name` in `parent`, including the final `leave` call.
pub(super) fn walk_into(parent: File, name: &OsStr, visitor: &mut impl Visitor) -> io::Result<()> {
    let mut walk = Walk::new(parent);
    let walked = walk.descend(name.to_owned(), 0, visitor).and_then(|()| walk.run(1, visitor));
    walked.map_err(|error| walk.located(&error))
}

pub(super) fn is_mount(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EXDEV)
}

struct Walk {
    here: File,
    /// Entries of the current directory that were read but not visited yet.
    ahead: vec::IntoIter<RawEntry>,
    ancestors: Vec<Ancestor>,
}

/// An ancestor that the walk will return to.
struct Ancestor {
    resume: ResumePoint,
    /// The subdirectory that the walk has entered.
    name: OsString,
}

enum ResumePoint {
    Open { dir: File, ahead: vec::IntoIter<RawEntry> },
    Closed { identity: (u64, u64), position: u64 },
}

impl Walk {
    fn new(here: File) -> Self {
        Self { here, ahead: vec::IntoIter::default(), ancestors: Vec::new() }
    }

    /// Continues until all directories at `depth` or deeper are done.
    fn run(&mut self, depth: usize, visitor: &mut impl Visitor) -> io::Result<()> {
        while self.ancestors.len() >= depth {
            match self.next(visitor)? {
                Some(RawEntry { name, after, .. }) => self.descend(name, after, visitor)?,
                None if self.ascend(visitor)? => {}
                None => break,
            }
        }
        Ok(())
    }

    /// Visits the current directory's entries up to the next one to enter.
    fn next<V: Visitor>(&mut self, visitor: &mut V) -> io::Result<Option<RawEntry>> {
        loop {
            let Some(found) = self.ahead.next() else {
                match entries::read(&self.here) {
                    Ok(portion) if portion.as_slice().is_empty() => return Ok(None),
                    Ok(portion) => self.ahead = portion,
                    Err(error) => return visitor.closed(error).map(|()| None).map_err(unread),
                }
                continue;
            };
            let entry = found.within(&self.here);
            let shown = match visitor.entry(&entry) {
                Ok(true) if self.ancestors.len() >= V::DEEPEST => visitor.beyond(&entry).map(|()| false),
                shown => shown,
            };
            match shown {
                Err(error) if is_gone(&error) => {}
                Err(error) => return Err(named(&found.name, &error)),
                Ok(true) => return Ok(Some(found)),
                Ok(false) => {}
            }
        }
    }

    /// Enters the directory `name`. The current one resumes at `position`.
    fn descend(&mut self, name: OsString, position: u64, visitor: &mut impl Visitor) -> io::Result<()> {
        let below = match open(&self.here, &name) {
            Err(error) if is_gone(&error) => return Ok(()),
            Err(error) => return visitor.closed(error).map_err(|error| named(&name, &error)),
            Ok(dir) => dir,
        };
        visitor.enter(&below, &name).map_err(|error| named(&name, &error))?;
        let identity = identity(&self.here)?;
        let (dir, ahead) = (mem::replace(&mut self.here, below), mem::take(&mut self.ahead));
        let stays = self.ancestors.len() < MAX_OPEN_DIRS;
        let resume = if stays { ResumePoint::Open { dir, ahead } } else { ResumePoint::Closed { identity, position } };
        self.ancestors.push(Ancestor { resume, name });
        Ok(())
    }

    /// Returns to the nearest ancestor that has not been moved. Returns false at the top.
    fn ascend(&mut self, visitor: &mut impl Visitor) -> io::Result<bool> {
        while let Some(Ancestor { resume, name }) = self.ancestors.pop() {
            let back = match resume {
                ResumePoint::Open { dir, ahead } => Some((dir, ahead)),
                ResumePoint::Closed { identity, position } => {
                    self.parent(identity, position)?.map(|dir| (dir, vec::IntoIter::default()))
                }
            };
            let Some(back) = back else {
                visitor.leave(None, &name).map_err(|error| named(&name, &error))?;
                continue;
            };
            (self.here, self.ahead) = back;
            visitor.leave(Some(&self.here), &name).map_err(|error| named(&name, &error))?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Reopens the parent at its saved position, if it is still the same directory.
    fn parent(&self, expected: (u64, u64), position: u64) -> io::Result<Option<File>> {
        let mut parent = tenant_files::open_parent(&self.here)?;
        if identity(&parent)? != expected {
            return Ok(None);
        }
        parent.seek(SeekFrom::Start(position))?;
        Ok(Some(parent))
    }

    /// Prefixes an error with the current path, as far as the kernel can resolve it.
    fn located(&self, error: &io::Error) -> io::Error {
        let path = |dir: &File| fs::read_link(by_descriptor(dir)).ok();
        let text = match path(&self.here) {
            Some(here) => format!("{}/{error}", here.display()),
            None => {
                let known = self.ancestors.iter().rev().find_map(|above| match &above.resume {
                    ResumePoint::Open { dir, .. } => path(dir),
                    ResumePoint::Closed { .. } => None,
                });
                format!("{}/.../{error}", known.unwrap_or_default().display())
            }
        };
        io::Error::new(error.kind(), text)
    }
}

pub(super) fn open(dir: &File, name: &OsStr) -> io::Result<File> {
    tenant_files::open_dir(dir, name, Confine::OneMount)
}

fn identity(dir: &File) -> io::Result<(u64, u64)> {
    let metadata = dir.metadata()?;
    Ok((metadata.dev(), metadata.ino()))
}

fn named(name: &OsStr, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", name.display()))
}

fn unread(error: io::Error) -> io::Error {
    named(OsStr::new("."), &error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    /// Records all names, and runs an action when it first sees a given one.
    struct Swap<F> {
        at: &'static str,
        act: Option<F>,
        seen: Vec<OsString>,
    }

    impl<F: FnOnce()> Visitor for Swap<F> {
        fn entry(&mut self, entry: &Entry<'_>) -> io::Result<bool> {
            let is_folder = entry.is_dir()?;
            self.seen.push(entry.name.to_owned());
            if let Some(act) = self.act.take_if(|_| entry.name == self.at) {
                act();
            }
            Ok(is_folder)
        }
    }

    /// Enters two levels and records the directories below them.
    #[derive(Default)]
    struct Shallow(Vec<OsString>);

    impl Visitor for Shallow {
        const DEEPEST: usize = 2;

        fn entry(&mut self, entry: &Entry<'_>) -> io::Result<bool> {
            entry.is_dir()
        }

        fn beyond(&mut self, entry: &Entry<'_>) -> io::Result<()> {
            self.0.push(entry.name.to_owned());
            Ok(())
        }
    }

    #[test]
    fn too_deep_directories_are_visited_but_not_entered() {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir_all(top.path().join("a/b/c/d")).unwrap();
        fs::create_dir_all(top.path().join("a/b/e")).unwrap();
        let mut visitor = Shallow::default();
        walk(File::open(top.path()).unwrap(), &mut visitor).unwrap();
        visitor.0.sort();
        assert_eq!(visitor.0, ["c", "e"]);
    }

    #[test]
    fn does_not_follow_symlink_swapped_in_for_directory() {
        let (top, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(outside.path().join("secret"), "").unwrap();
        let dir = top.path().join("folder");
        fs::create_dir(&dir).unwrap();
        let act = || {
            fs::rename(&dir, outside.path().join("moved")).unwrap();
            symlink(outside.path(), &dir).unwrap();
        };
        let mut visitor = Swap { at: "folder", act: Some(act), seen: Vec::new() };
        walk(File::open(top.path()).unwrap(), &mut visitor).unwrap();
        assert!(visitor.seen.iter().all(|name| name == "folder"), "{:?}", visitor.seen);
    }

    #[test]
    fn moved_directory_does_not_lead_walk_outside() {
        let (top, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(outside.path().join("secret"), "").unwrap();
        let deep = (0..MAX_OPEN_DIRS + 5).fold(top.path().to_owned(), |path: PathBuf, _| path.join("d"));
        fs::create_dir_all(deep.join("last")).unwrap();
        fs::create_dir_all(top.path().join("d/other/inner")).unwrap();
        let act = || fs::rename(&deep, outside.path().join("moved")).unwrap();
        let mut visitor = Swap { at: "last", act: Some(act), seen: Vec::new() };
        walk(File::open(top.path()).unwrap(), &mut visitor).unwrap();
        let has_seen = |expected: &str| visitor.seen.iter().any(|name| name == expected);
        assert!(has_seen("inner") && !has_seen("secret"));
    }
}
