//! Safely walks ([`walk()`]), removes ([`remove()`]) and copies untrusted directory trees, such as volumes, container
//! layers and images.
//!
//! A copy uses reflinks where the file system supports them, and otherwise keeps files sparse. It preserves owners,
//! modes, times, extended attributes and hard links; with very many hard links, some become separate files. Mounts and
//! sockets are not copied.
//!
//! A hostile process may modify the tree concurrently, so each directory is opened relative to its parent and symlinks
//! are never followed. The destination of a copy must not be accessible to others.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod entries;
mod removal;
mod walk;

pub use crate::compat::in_dir_tree::*;
pub use entries::Entry;
pub(crate) use removal::discard;
pub use removal::{remove, remove_empty_dirs};
pub use walk::{Visitor, walk};

use crate::images::DiskBudget;
use crate::sys::fs as calls;
use crate::sys::quota;
use crate::tenant_files::{self, Confine, Handle, open_host_dir};
use nix::sys::stat::{Mode, SFlag, mkdirat, mknod};
use nix::unistd::{Whence, lseek64};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, FileTimes, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

/// The longest path that the kernel accepts.
const MAX_PATH_BYTES: usize = 4095;
/// Limits the memory for tracking hard-linked files whose other links have not been seen yet.
const MAX_LINK_TABLE_BYTES: usize = 64 << 20;
/// The memory per tracked file, besides its path.
const LINK_OVERHEAD_BYTES: usize = 64;

/// Copies the contents, owner and mode of `from` into the existing empty directory `to`, and syncs it to disk.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let top = open_host_dir(from)?;
    let disk = top.metadata()?.dev();
    copy_tree(top, Some(disk), to, None)?;
    calls::sync_file_system(open_host_dir(to)?)
}

/// Like [`copy`], for a directory of an overlay without mounts in it. Its files may have different device numbers. The copy
/// is not synced.
pub(crate) fn copy_from_image(top: File, to: &Path, budget: &mut DiskBudget) -> io::Result<()> {
    copy_tree(top, None, to, Some(budget))
}

fn copy_tree(top: File, disk: Option<u64>, to: &Path, budget: Option<&mut DiskBudget>) -> io::Result<()> {
    let metadata = top.metadata()?;
    calls::copy_xattrs(&dir_path(&top), to)?;
    let mut copy = TreeCopier {
        disk,
        budget,
        links: HardLinkTable { remaining_bytes: MAX_LINK_TABLE_BYTES, ..HardLinkTable::default() },
        ancestors: Vec::new(),
        here: open_host_dir(to)?,
        path: to.to_owned(),
    };
    walk(top, &mut copy)?;
    if copy.links.left_out > 0 {
        let names = copy.links.left_out;
        tracing::warn!(directory = ?to, names, "too many hard links in a copied directory; some became separate files");
    }
    copy_metadata(to, &metadata)
}

/// Whether copies between the two directories can use reflinks, and so take no extra space.
#[expect(clippy::disallowed_methods, reason = "`O_TMPFILE` opens no existing file")]
pub fn shares_blocks(from: &Path, to: &Path) -> bool {
    let unnamed =
        |dir: &Path| OpenOptions::new().read(true).write(true).custom_flags(libc::O_TMPFILE).mode(0o600).open(dir);
    unnamed(from).and_then(|from| quota::reflink(&from, &unnamed(to)?)).is_ok()
}

struct TreeCopier<'b> {
    budget: Option<&'b mut DiskBudget>,
    /// Files on other devices are skipped.
    disk: Option<u64>,
    links: HardLinkTable,
    /// The metadata of the directories from the top to the current one.
    ancestors: Vec<Metadata>,
    /// The copy of the current directory.
    here: File,
    path: PathBuf,
}

/// Tracks the copies of hard-linked files until all their links have been seen. A file whose path is too long, or that
/// exceeds the memory limit, is not tracked, and its other links become separate files.
#[derive(Default)]
struct HardLinkTable {
    copies: HashMap<u64, Link>,
    remaining_bytes: usize,
    left_out: u64,
}

struct Link {
    copy: PathBuf,
    /// The number of links not seen yet.
    left: u64,
}

impl HardLinkTable {
    /// Creates another hard link to a file that was already copied.
    fn link(&mut self, file: u64, to: &Path) -> Option<io::Result<()>> {
        let link = self.copies.get_mut(&file)?;
        let linked = fs::hard_link(&link.copy, to);
        link.left -= 1;
        if link.left == 0 {
            self.remaining_bytes += LINK_OVERHEAD_BYTES + link.copy.as_os_str().len();
            self.copies.remove(&file);
        }
        Some(linked)
    }

    fn remember(&mut self, file: u64, names: u64, copy: PathBuf) {
        match self.remaining_bytes.checked_sub(LINK_OVERHEAD_BYTES + copy.as_os_str().len()) {
            Some(remaining) => {
                self.remaining_bytes = remaining;
                self.copies.insert(file, Link { copy, left: names - 1 });
            }
            None => self.left_out += 1,
        }
    }
}

impl Visitor for TreeCopier<'_> {
    fn enter(&mut self, dir: &File, name: &OsStr) -> io::Result<()> {
        mkdirat(Some(self.here.as_raw_fd()), name, Mode::S_IRWXU)?;
        self.here = tenant_files::open_dir(&self.here, name, Confine::OneMount)?;
        self.path.push(name);
        self.ancestors.push(dir.metadata()?);
        calls::copy_xattrs(&dir_path(dir), &dir_path(&self.here))
    }

    fn entry(&mut self, entry: &Entry<'_>) -> io::Result<bool> {
        let metadata = entry.metadata()?;
        let is_on_disk = self.disk.is_none_or(|disk| metadata.dev() == disk);
        if !is_on_disk || metadata.is_dir() {
            return Ok(is_on_disk);
        }
        self.leaf(entry, &metadata)?;
        Ok(false)
    }

    /// Set a directory's times last, because creating entries changes them.
    fn leave(&mut self, _parent: Option<&File>, _name: &OsStr) -> io::Result<()> {
        if let Some(metadata) = self.ancestors.pop() {
            copy_metadata(&dir_path(&self.here), &metadata)?;
        }
        self.path.pop();
        self.here = tenant_files::open_parent(&self.here)?;
        Ok(())
    }
}

impl TreeCopier<'_> {
    fn leaf(&mut self, entry: &Entry<'_>, metadata: &Metadata) -> io::Result<()> {
        let from = &entry.path();
        let to = &at(&self.here, entry.name);
        if let Some(linked) = self.links.link(metadata.ino(), to) {
            return linked;
        }
        let kind = metadata.file_type();
        if kind.is_file() {
            copy_file(entry, &self.here)?;
            self.budget.as_mut().map_or(Ok(()), |budget| budget.record_write(metadata.blocks() * 512))?;
        } else if kind.is_symlink() {
            symlink(fs::read_link(from)?, to)?;
        } else if kind.is_socket() {
            return Ok(());
        } else {
            let (node, device) = if kind.is_fifo() {
                (SFlag::S_IFIFO, 0)
            } else if kind.is_block_device() {
                (SFlag::S_IFBLK, metadata.rdev())
            } else {
                (SFlag::S_IFCHR, metadata.rdev())
            };
            mknod(to, node, Mode::empty(), device)?;
        }
        if metadata.nlink() > 1 {
            self.remember(metadata, to);
        }
        // Change the owner first, because that clears file capabilities.
        copy_owner(to, metadata)?;
        calls::copy_xattrs(from, to)?;
        copy_mode_and_times(to, metadata)
    }

    fn remember(&mut self, file: &Metadata, copy: &Path) {
        let name = copy.file_name().unwrap_or_default();
        if self.path.as_os_str().len() + 1 + name.len() <= MAX_PATH_BYTES {
            self.links.remember(file.ino(), file.nlink(), self.path.join(name));
        }
    }
}

/// A directory that was replaced by a symlink since it was listed also counts as gone.
fn is_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR | libc::ELOOP))
}

fn by_descriptor(dir: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()))
}

fn at(dir: &File, name: &OsStr) -> PathBuf {
    by_descriptor(dir).join(name)
}

/// A path to an open directory, for calls that do not follow symlinks.
fn dir_path(dir: &File) -> PathBuf {
    by_descriptor(dir).join(".")
}

fn copy_metadata(dir: &Path, metadata: &Metadata) -> io::Result<()> {
    copy_owner(dir, metadata)?;
    copy_mode_and_times(dir, metadata)
}

/// Copies a regular file into the directory `into`.
fn copy_file(entry: &Entry<'_>, into: &File) -> io::Result<()> {
    let found = Handle::find(entry.folder, entry.name, Confine::NoLinks)?;
    // It was replaced since it was listed.
    if !found.metadata().is_file() {
        return Err(io::Error::from_raw_os_error(libc::ENOENT));
    }

    let from = found.open_file()?;
    let mut to = tenant_files::create_file(into, entry.name, 0o600)?;
    if quota::reflink(&from, &to).is_ok() {
        return Ok(());
    }
    copy_data(&from, &mut to, |data, to| io::copy(data, to).map(drop))
}

/// Copies a file's data and preserves its holes. `copy` is called for each range of data.
pub(crate) fn copy_data(
    from: &File,
    to: &mut File,
    mut copy: impl FnMut(&mut io::Take<&File>, &mut File) -> io::Result<()>,
) -> io::Result<()> {
    let length = from.metadata()?.len();
    to.set_len(length)?;
    let end = i64::try_from(length).unwrap_or(i64::MAX);
    let mut position = 0;
    while position < end {
        let start = match lseek64(from.as_raw_fd(), position, Whence::SeekData) {
            // The rest of the file is a hole.
            Err(nix::errno::Errno::ENXIO) => break,
            start => start?,
        };
        let hole = lseek64(from.as_raw_fd(), start, Whence::SeekHole)?.min(end);
        lseek64(from.as_raw_fd(), start, Whence::SeekSet)?;
        lseek64(to.as_raw_fd(), start, Whence::SeekSet)?;
        let data = u64::try_from(hole - start).unwrap_or_default();
        copy(&mut io::Read::take(from, data), to)?;
        position = hole.max(start + 1);
    }
    Ok(())
}

fn copy_owner(to: &Path, metadata: &Metadata) -> io::Result<()> {
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))
}

/// Copies the mode and times, except for symlinks.
#[expect(clippy::disallowed_methods, reason = "only this process can change the copy")]
fn copy_mode_and_times(to: &Path, metadata: &Metadata) -> io::Result<()> {
    if metadata.is_symlink() {
        return Ok(());
    }
    fs::set_permissions(to, Permissions::from_mode(metadata.mode() & 0o7777))?;
    if metadata.is_file() || metadata.is_dir() {
        let times = FileTimes::new().set_accessed(metadata.accessed()?).set_modified(metadata.modified()?);
        File::open(to)?.set_times(times)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_preserves_metadata_and_does_not_follow_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        fs::create_dir_all(from.join("deep/er")).unwrap();
        fs::create_dir(&to).unwrap();
        fs::write(from.join("deep/er/a"), "text").unwrap();
        fs::set_permissions(from.join("deep/er/a"), Permissions::from_mode(0o640)).unwrap();
        fs::hard_link(from.join("deep/er/a"), from.join("b")).unwrap();
        symlink("/etc", from.join("out")).unwrap();
        let sparse = File::create(from.join("sparse")).unwrap();
        sparse.set_len(64 << 20).unwrap();
        std::os::unix::fs::FileExt::write_at(&sparse, b"end", 32 << 20).unwrap();
        let then = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000);
        File::open(from.join("deep")).unwrap().set_times(FileTimes::new().set_modified(then)).unwrap();

        copy(&from, &to).unwrap();

        assert_eq!(fs::read_to_string(to.join("deep/er/a")).unwrap(), "text");
        let (a, b) = (fs::metadata(to.join("deep/er/a")).unwrap(), fs::metadata(to.join("b")).unwrap());
        assert_eq!((a.ino(), a.mode() & 0o777), (b.ino(), 0o640));
        assert_eq!(fs::read_link(to.join("out")).unwrap(), Path::new("/etc"));
        let sparse = fs::metadata(to.join("sparse")).unwrap();
        assert!(sparse.len() == 64 << 20 && sparse.blocks() * 512 < 8 << 20);
        assert_eq!(&fs::read(to.join("sparse")).unwrap()[32 << 20..][..3], b"end");
        assert_eq!(fs::metadata(to.join("deep")).unwrap().modified().unwrap(), then);
    }

    #[test]
    fn file_that_became_a_fifo_is_not_opened() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        struct Swap;
        impl Visitor for Swap {
            fn entry(&mut self, entry: &Entry<'_>) -> io::Result<bool> {
                fs::remove_file(entry.path()).unwrap();
                let fifo = tenant_files::tests::Tripwire::at(&entry.path());
                assert!(is_gone(&copy_file(entry, entry.folder).unwrap_err()));
                assert!(!fifo.was_opened());
                Err(io::Error::other("checked"))
            }
        }
        assert!(walk(File::open(dir.path()).unwrap(), &mut Swap).unwrap_err().to_string().contains("checked"));
    }

    #[test]
    fn reflink_probe_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        for top in [&from, &to] {
            fs::create_dir(top).unwrap();
        }
        let is_shared = shares_blocks(&from, &to);
        assert!(fs::read_dir(&from).unwrap().chain(fs::read_dir(&to).unwrap()).next().is_none());
        fs::write(from.join("file"), "text").unwrap();
        let (file, copy) = (File::open(from.join("file")).unwrap(), File::create(to.join("file")).unwrap());
        assert_eq!(is_shared, quota::reflink(&file, &copy).is_ok());
        assert!(!shares_blocks(&from, &dir.path().join("none")));
    }

    #[test]
    fn hard_link_table_is_bounded_and_freed_with_last_link() {
        let dir = tempfile::tempdir().unwrap();
        let (copy, other) = (dir.path().join("copy"), dir.path().join("other"));
        fs::write(&copy, "").unwrap();
        let remaining_bytes = LINK_OVERHEAD_BYTES + copy.as_os_str().len();
        let mut links = HardLinkTable { remaining_bytes, ..HardLinkTable::default() };
        links.remember(1, 2, copy);
        links.remember(2, 2, other.clone());
        assert_eq!((links.remaining_bytes, links.left_out), (0, 1));
        assert!(links.link(2, &other).is_none(), "it becomes a file of its own");
        links.link(1, &other).unwrap().unwrap();
        assert!(
            links.copies.is_empty()
                && links.remaining_bytes == remaining_bytes
                && fs::metadata(&other).unwrap().nlink() == 2
        );
    }

    #[test]
    fn copies_directories_deeper_than_path_max() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        for top in [&from, &to] {
            fs::create_dir(top).unwrap();
        }
        removal::tests::dig(&from, 5_000);
        copy(&from, &to).unwrap();
        assert_eq!(crate::disk_usage(&to).inodes_used, 5_000);
        for top in [&from, &to] {
            remove(top).unwrap();
        }
    }
}
