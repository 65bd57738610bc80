//! Removes untrusted directory trees.
//!
//! Subtrees that are too deep to walk are moved up first ([`Removal::flatten`]), so that depth costs no memory, here or
//! in the kernel.

use super::entries::{self, Entry};
use super::is_gone;
use super::walk::{Visitor, is_mount, open, walk_into};
use crate::sys::quota;
use crate::tenant_files::Handle;
use nix::errno::Errno;
use nix::fcntl::renameat;
use nix::unistd::{UnlinkatFlags, unlinkat};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Seek};
use std::os::fd::AsRawFd;
use std::path::Path;

/// Several passes are needed for entries added concurrently, and for file systems on which a removal shifts the other
/// entries' positions (tmpfs before Linux 6.6). There, one pass may skip up to half of a deep directory.
const MAX_PASSES: usize = 32;

/// Removes a file, symlink or directory tree. Succeeds if it does not exist. Fails on a mount point, leaving the mount
/// untouched.
pub fn remove(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => return remove_dir_tree(path, false),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Like [`remove`], but only logs a failure. The next start retries it.
pub(crate) fn discard(path: &Path) {
    if let Err(error) = remove(path) {
        tracing::warn!(?path, %error, "cannot remove leftover file or directory");
    }
}

/// Removes a tree of empty directories. Fails if it contains a file, which is kept. Succeeds if it does not exist.
pub fn remove_empty_dirs(path: &Path) -> io::Result<()> {
    remove_dir_tree(path, true)
}

fn remove_dir_tree(path: &Path, dirs_only: bool) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("refusing to remove {}", path.display())));
    };
    let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
    let parent = match Handle::of_host_path(parent).and_then(|parent| parent.open_dir()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        parent => parent?,
    };
    for walk in 1..=MAX_PASSES {
        let mut removal = Removal { dirs_only, is_last: walk == MAX_PASSES, is_partial: false };
        walk_into(parent.try_clone()?, name, &mut removal)?;
        if !removal.is_partial {
            break;
        }
    }
    Ok(())
}

struct Removal {
    dirs_only: bool,
    /// Whether this is the last pass.
    is_last: bool,
    /// Whether anything was left for another pass.
    is_partial: bool,
}

impl Visitor for Removal {
    /// No path can be deeper, so there are no mounts below this depth.
    const DEEPEST: usize = 2048;

    fn entry(&mut self, entry: &Entry<'_>) -> io::Result<bool> {
        if entry.is_dir()? {
            return Ok(true);
        }
        if self.dirs_only {
            return Err(io::Error::new(
                io::ErrorKind::DirectoryNotEmpty,
                "found a file where only directories were expected",
            ));
        }
        unlink(entry.folder, entry.name, UnlinkatFlags::NoRemoveDir).map_err(with_hint)?;
        Ok(false)
    }

    fn leave(&mut self, parent: Option<&File>, name: &OsStr) -> io::Result<()> {
        let Some(parent) = parent else { return Ok(()) };
        match unlink(parent, name, UnlinkatFlags::RemoveDir) {
            Err(Errno::ENOTEMPTY | Errno::EEXIST) if !self.is_last => {
                self.is_partial = true;
                Ok(())
            }
            removed => removed.map_err(with_hint),
        }
    }

    /// Removes a directory tree of any depth.
    fn beyond(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        // A directory with project inheritance rejects moves from other projects. The error is expected without project
        // quotas.
        drop(quota::disinherit(entry.folder));
        let (mut lifted, mut removed) = (0, 0);
        self.flatten(entry.folder, entry.name, &mut lifted)?;
        while removed < lifted {
            self.flatten(entry.folder, &numbered(removed), &mut lifted)?;
            removed += 1;
        }
        Ok(())
    }

    fn closed(&mut self, error: io::Error) -> io::Result<()> {
        Err(if is_mount(&error) { with_hint(Errno::EBUSY) } else { error })
    }
}

impl Removal {
    /// Removes the directory `name` in `beside`, first moving its subdirectories up into `beside` under numeric names.
    /// The counter `lifted` is the only state.
    fn flatten(&mut self, beside: &File, name: &OsStr, lifted: &mut u64) -> io::Result<()> {
        let mut directory = match open(beside, name) {
            Err(error) if is_gone(&error) => return Ok(()),
            Err(error) => return self.closed(error),
            Ok(directory) => directory,
        };
        for _ in 0..MAX_PASSES {
            loop {
                let portion = entries::read(&directory)?;
                if portion.as_slice().is_empty() {
                    break;
                }
                for found in portion {
                    if let Err(error) = self.lift(&found.within(&directory), beside, lifted)
                        && !is_gone(&error)
                    {
                        return Err(error);
                    }
                }
            }
            match unlink(beside, name, UnlinkatFlags::RemoveDir) {
                Err(Errno::ENOTEMPTY | Errno::EEXIST) => directory.rewind()?,
                removed => return removed.map_err(with_hint),
            }
        }
        Err(Errno::ENOTEMPTY.into())
    }

    /// Removes a file or an empty directory, and moves any other directory up into `beside`.
    fn lift(&mut self, entry: &Entry<'_>, beside: &File, lifted: &mut u64) -> io::Result<()> {
        if !self.entry(entry)? || unlink(entry.folder, entry.name, UnlinkatFlags::RemoveDir).is_ok() {
            return Ok(());
        }
        let (from, to) = (Some(entry.folder.as_raw_fd()), Some(beside.as_raw_fd()));
        loop {
            let name = numbered(*lifted);
            *lifted += 1;
            match renameat(from, entry.name, to, name.as_os_str()) {
                // That name already exists, and will be removed in its turn.
                Err(Errno::ENOTEMPTY | Errno::EEXIST | Errno::ENOTDIR) => {}
                moved => return moved.map_err(with_hint),
            }
        }
    }
}

fn numbered(number: u64) -> OsString {
    number.to_string().into()
}

fn unlink(directory: &File, name: &OsStr, flags: UnlinkatFlags) -> Result<(), Errno> {
    match unlinkat(Some(directory.as_raw_fd()), name, flags) {
        Err(Errno::ENOENT) => Ok(()),
        result => result,
    }
}

fn with_hint(errno: Errno) -> io::Error {
    let error = io::Error::from(errno);
    let hint = match errno {
        Errno::EBUSY => "something is mounted there: unmount it",
        Errno::EPERM => "it may be immutable: clear the attribute with `chattr -ia`",
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{error}; {hint}"))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use nix::mount::{MntFlags, MsFlags, mount, umount2};
    use nix::sched::{CloneFlags, unshare};
    use nix::sys::stat::{Mode, mkdirat};
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::fs::symlink;

    /// Creates nested directories beyond the maximum path length and returns the deepest.
    pub(in crate::dir_tree) fn dig(top: &Path, depth: usize) -> File {
        let mut directory = File::open(top).unwrap();
        for _ in 0..depth {
            mkdirat(Some(directory.as_raw_fd()), "d", Mode::S_IRWXU).unwrap();
            directory = open(&directory, OsStr::new("d")).unwrap();
        }
        directory
    }

    #[test]
    fn removes_twenty_thousand_nested_directories_with_small_stack() {
        let top = tempfile::tempdir().unwrap();
        let tree = top.path().join("tree");
        fs::create_dir(&tree).unwrap();
        dig(&tree, 20_000);
        let doomed = tree.clone();
        let thread = std::thread::Builder::new().stack_size(256 << 10);
        let (usage, removed) =
            thread.spawn(move || (crate::disk_usage(&doomed), remove(&doomed))).unwrap().join().unwrap();
        removed.unwrap();
        assert_eq!(usage.inodes_used, 20_000);
        assert!(!tree.exists());
    }

    #[test]
    fn removes_deep_tree_whose_names_collide_with_numeric_names() {
        let top = tempfile::tempdir().unwrap();
        let tree = top.path().join("tree");
        fs::create_dir(&tree).unwrap();
        let directory = dig(&tree, Removal::DEEPEST - 1);
        // Paths from the root of the tree would be too long, so go through the descriptor.
        let at = |rest: &str| Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(rest);
        for number in 0..40 {
            fs::create_dir_all(at(&format!("{number}/1/2/{number}"))).unwrap();
            fs::write(at(&format!("{number}/1/3")), "").unwrap();
        }
        fs::write(at("40"), "").unwrap();
        assert!(remove_empty_dirs(&tree).is_err(), "there are files");
        remove(&tree).unwrap();
        assert!(!tree.exists());
    }

    /// Tests both near the top, where directories stay open, and deeper, where the walk resumes at a position.
    #[test]
    fn visits_and_removes_wide_directories_once() {
        let top = tempfile::tempdir().unwrap();
        let tree = top.path().join("tree");
        let deep = (0..40).fold(tree.clone(), |directory, _| directory.join("d"));
        for number in 0..100 {
            // A batch holds fewer than twenty such names.
            let name = format!("{number:0200}");
            fs::create_dir_all(deep.join(&name).join("inner")).unwrap();
            fs::create_dir_all(tree.join(&name)).unwrap();
            fs::write(deep.join(format!("file{name}")), "").unwrap();
        }
        assert_eq!(crate::disk_usage(&tree).inodes_used, 40 + 4 * 100);
        remove(&tree).unwrap();
        assert!(!tree.exists());
    }

    #[test]
    fn removes_any_name_and_keeps_symlink_targets() {
        let top = tempfile::tempdir().unwrap();
        let (tree, outside) = (top.path().join("tree"), top.path().join("outside"));
        fs::create_dir_all(tree.join(OsStr::from_bytes(b"\xff\xfe/deep"))).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "").unwrap();
        symlink(&outside, tree.join("link")).unwrap();
        assert_eq!(remove_empty_dirs(&tree).unwrap_err().kind(), io::ErrorKind::DirectoryNotEmpty);
        remove(&tree).unwrap();
        remove(&tree).unwrap();
        assert!(!tree.exists() && outside.join("kept").exists());
        symlink(&outside, &tree).unwrap();
        remove(&tree).unwrap();
        assert!(fs::symlink_metadata(&tree).is_err() && outside.join("kept").exists());
    }

    #[test]
    fn keeps_mounts_even_from_same_file_system() {
        if !nix::unistd::geteuid().is_root() {
            skip::because!("not root");
            return;
        }
        let top = tempfile::tempdir().unwrap();
        let (tree, outside) = (top.path().join("tree"), top.path().join("outside"));
        fs::create_dir_all(tree.join("a/mount")).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "").unwrap();
        let (doomed, source) = (tree.clone(), outside.clone());
        // The thread has its own mount namespace, which ends with it.
        let tried = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
            let point = doomed.join("a/mount");
            mount(Some(&source), &point, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
            let refused = remove(&doomed);
            umount2(&point, MntFlags::MNT_DETACH).unwrap();
            refused
        });
        let error = tried.join().unwrap().unwrap_err();
        assert!(error.kind() == io::ErrorKind::ResourceBusy && error.to_string().contains("a/mount"), "{error}");
        assert!(outside.join("kept").exists());
        remove(&tree).unwrap();
    }
}
