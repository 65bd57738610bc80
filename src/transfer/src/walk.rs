//! Lists a volume in sorted order while pods may change it.
//!
//! Each directory is opened from the root by a confined lookup, and only one is open at a time. A directory whose names
//! exceed the memory budget is read several times, each time for the next batch of names.

use std::collections::BinaryHeap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::entry::{Entry, Kind, MAX_PATH_BYTES, MAX_XATTR_BYTES, Time};
use crate::files::{at, failed, is_gone, open_dir};
use crate::sys;

/// The memory for names. A directory may use half of what its ancestors leave.
const BUDGET_BYTES: usize = 64 << 20;
/// The budget of a directory whose ancestors have used everything.
const MIN_BUDGET_BYTES: usize = 4 << 10;
/// The memory per name, besides its bytes.
const NAME_OVERHEAD_BYTES: usize = 40;

/// The entries of a volume, starting with its root. Files that vanish are skipped, and mount points appear empty.
pub(crate) struct Walk {
    root: File,
    budget_bytes: usize,
    is_started: bool,
    /// The directories from the root to the current one.
    levels: Vec<Level>,
    /// The current directory, and its descriptor once it is open.
    path: PathBuf,
    dir: Option<File>,
}

#[derive(Default)]
struct Level {
    /// The rest of the batch, in descending order.
    names: Vec<OsString>,
    bytes: usize,
    /// The last name of the batch.
    last: OsString,
    is_last_batch: bool,
}

impl Walk {
    pub(crate) fn new(root: &File) -> io::Result<Walk> {
        Ok(Walk {
            root: root.try_clone()?,
            budget_bytes: BUDGET_BYTES,
            is_started: false,
            levels: Vec::new(),
            path: PathBuf::new(),
            dir: None,
        })
    }

    fn advance(&mut self) -> io::Result<Option<Entry>> {
        if !self.is_started {
            self.is_started = true;
            self.levels.push(Level::default());
            return describe(&at(&self.root, "."), Path::new("")).map(Some).map_err(failed("read", &self.path));
        }
        while let Some((level, ancestors)) = self.levels.split_last_mut() {
            if level.names.is_empty() && level.is_last_batch {
                self.levels.pop();
                self.path.pop();
                self.dir = None;
                continue;
            }
            let Some(dir) = &self.dir else {
                match open_dir(&self.root, &self.path) {
                    Err(error) if is_gone(&error) => *level = Level { is_last_batch: true, ..Level::default() },
                    dir => self.dir = Some(dir.map_err(failed("open", &self.path))?),
                }
                continue;
            };
            let Some(name) = level.names.pop() else {
                let used: usize = ancestors.iter().map(|ancestor| ancestor.bytes).sum();
                let budget = (self.budget_bytes.saturating_sub(used) / 2).max(MIN_BUDGET_BYTES);
                *level = match next_batch(dir, &level.last, budget) {
                    Err(error) if is_gone(&error) => Level { is_last_batch: true, ..Level::default() },
                    batch => batch.map_err(failed("list", &self.path))?,
                };
                continue;
            };
            let path = self.path.join(&name);
            let entry = match describe(&at(dir, &name), &path) {
                Err(error) if is_gone(&error) => continue,
                entry => entry.map_err(failed("read", &path))?,
            };
            if entry.kind == Kind::Directory {
                self.levels.push(Level::default());
                (self.path, self.dir) = (path, None);
            }
            return Ok(Some(entry));
        }
        Ok(None)
    }
}

impl Iterator for Walk {
    type Item = io::Result<Entry>;

    fn next(&mut self) -> Option<io::Result<Entry>> {
        self.advance().transpose()
    }
}

/// The smallest names after `after` that fit in the budget.
fn next_batch(dir: &File, after: &OsStr, budget_bytes: usize) -> io::Result<Level> {
    let (mut names, mut bytes) = (BinaryHeap::new(), 0);
    // The smallest name that did not fit. No later name may be in the batch.
    let mut limit: Option<OsString> = None;
    for found in fs::read_dir(at(dir, "."))? {
        let name = found?.file_name();
        if name.as_os_str() <= after || limit.as_ref().is_some_and(|limit| name >= *limit) {
            continue;
        }
        bytes += name.len() + NAME_OVERHEAD_BYTES;
        names.push(name);
        while bytes > budget_bytes
            && let Some(largest) = names.pop()
        {
            bytes -= largest.len() + NAME_OVERHEAD_BYTES;
            limit = Some(largest);
        }
    }
    let mut names = names.into_vec();
    names.sort_unstable_by(|a, b| b.cmp(a));
    // A name that is replaced during the listing can appear twice.
    names.dedup();
    Ok(Level { last: names.first().cloned().unwrap_or_default(), names, bytes, is_last_batch: limit.is_none() })
}

/// Reads the metadata of `file`, whose path in the volume is `path`.
pub(crate) fn describe(file: &Path, path: &Path) -> io::Result<Entry> {
    if path.as_os_str().len() > MAX_PATH_BYTES {
        return Err(io::Error::other(format!("the path is longer than {MAX_PATH_BYTES} bytes")));
    }
    let metadata = fs::symlink_metadata(file)?;
    let kind = match metadata.file_type() {
        kind if kind.is_dir() => Kind::Directory,
        kind if kind.is_file() => Kind::File,
        kind if kind.is_symlink() => match fs::read_link(file) {
            // It is no longer a symbolic link.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                return Err(io::Error::from_raw_os_error(libc::ENOENT));
            }
            target => Kind::Symlink(target?),
        },
        kind if kind.is_fifo() => Kind::Fifo,
        kind if kind.is_char_device() => Kind::CharDevice(metadata.rdev()),
        kind if kind.is_block_device() => Kind::BlockDevice(metadata.rdev()),
        _ => Kind::Socket,
    };
    let too_large = || io::Error::other(format!("its extended attributes exceed {MAX_XATTR_BYTES} bytes"));
    Ok(Entry {
        path: path.to_owned(),
        size: if kind == Kind::File { metadata.len() } else { 0 },
        kind,
        mode: metadata.mode() & 0o7777,
        uid: metadata.uid(),
        gid: metadata.gid(),
        mtime: Time::modified(&metadata),
        ctime: Time::changed(&metadata),
        inode: metadata.ino(),
        links: metadata.nlink(),
        xattrs: sys::xattrs(file, MAX_XATTR_BYTES)?.ok_or_else(too_large)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::{open_file, open_root};
    use crate::testing::{list, random_tree};
    use std::os::unix::fs::symlink;

    #[test]
    fn order_does_not_depend_on_the_memory_budget() {
        let top = tempfile::tempdir().unwrap();
        random_tree(top.path(), 1);
        for number in 0..500 {
            fs::create_dir_all(top.path().join(format!("{}{number}/sub", "n".repeat(number % 90)))).unwrap();
        }
        let mut walk = Walk { budget_bytes: 0, ..Walk::new(&open_root(top.path()).unwrap()).unwrap() };
        let mut entries = Vec::new();
        while let Some(entry) = walk.advance().unwrap() {
            assert!(walk.levels.iter().all(|level| level.bytes <= MIN_BUDGET_BYTES));
            entries.push(entry);
        }
        assert!(entries.len() > 1000 && entries.is_sorted_by(|a, b| a.path < b.path));
        assert_eq!(entries, list(top.path()));
    }

    #[test]
    fn does_not_follow_a_link_that_replaces_a_listed_directory() {
        let top = tempfile::tempdir().unwrap();
        let (volume, outside) = (top.path().join("volume"), top.path().join("outside"));
        fs::create_dir_all(volume.join("dir")).unwrap();
        fs::write(volume.join("dir/file"), "").unwrap();
        let root = open_root(&volume).unwrap();
        let file = list(&volume).pop().unwrap();
        assert!(open_file(&root, &file).unwrap().is_some());
        let mut walk = Walk::new(&root).unwrap();
        assert_eq!(walk.nth(1).unwrap().unwrap().path, Path::new("dir"));
        fs::rename(volume.join("dir"), &outside).unwrap();
        symlink(&outside, volume.join("dir")).unwrap();
        assert!(walk.next().is_none());
        assert!(open_file(&root, &file).unwrap().is_none());
    }

    #[test]
    fn lists_deep_trees_up_to_the_path_limit() {
        let top = tempfile::tempdir().unwrap();
        let volume = top.path().join("volume");
        fs::create_dir(&volume).unwrap();
        let mut dir = open_root(&volume).unwrap();
        for _ in 0..2049 {
            fs::create_dir(at(&dir, "d")).unwrap();
            dir = open_dir(&dir, Path::new("d")).unwrap();
        }
        let mut walk = Walk::new(&open_root(&volume).unwrap()).unwrap();
        assert_eq!(walk.nth(2048).unwrap().unwrap().path.as_os_str().len(), MAX_PATH_BYTES);
        assert!(walk.next().unwrap().unwrap_err().to_string().contains("longer than 4095 bytes"));
        runtime::dir_tree::remove(&volume).unwrap();
    }
}
