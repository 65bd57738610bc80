//! Resolves paths inside a container's root, as runc does: a symbolic link cannot lead out of the root, and its target need
//! not exist.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use crate::tenant_files::{Confine, Handle};
use nix::errno::Errno;
use nix::fcntl::{AtFlags, readlinkat};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{Gid, Uid, fchownat};
use std::ffi::OsString;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The kernel's limit for the symbolic links in one path.
const MAX_LINKS: usize = 40;
/// The most components of a path, including those of its links' targets. It bounds the work that an image can cause.
pub(crate) const MAX_COMPONENTS: usize = 128;
/// Other file systems cover these directories of the image.
pub(crate) const KERNEL_DIRS: [&str; 3] = ["/dev", "/proc", "/sys"];

/// Returns the absolute path without links, `.` and `..`. `read_link` is called for each step, with a path that has no link
/// before its last component. It returns the target if that component is a link.
pub(crate) fn resolve(
    path: &Path,
    mut read_link: impl FnMut(&Path) -> io::Result<Option<PathBuf>>,
) -> io::Result<PathBuf> {
    let reversed = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let (mut pending, mut resolved, mut links) = (reversed(path), PathBuf::from("/"), 0);
    for _ in 0..=MAX_COMPONENTS {
        let Some(name) = pending.pop() else { return Ok(resolved) };
        if name == ".." {
            resolved.pop();
        } else if name == "/" {
            resolved = name.into();
        } else if name != "." {
            resolved.push(name);
            match read_link(&resolved)? {
                Some(_) if links == MAX_LINKS => return Err(Errno::ELOOP.into()),
                Some(target) => {
                    links += 1;
                    resolved.pop();
                    pending.extend(reversed(&target));
                }
                None => {}
            }
        }
    }
    Err(Errno::ENAMETOOLONG.into())
}

/// Finds a path that [`resolve`] returned. Fails if it contains a link before its last component.
pub(crate) fn find(root: &Handle, resolved: &Path) -> io::Result<Handle> {
    Handle::find(root, resolved.strip_prefix("/").unwrap_or(resolved), Confine::NoLinks)
}

/// Like [`find`], but fails unless the path is a directory.
pub(crate) fn find_dir(root: &Handle, resolved: &Path) -> io::Result<Handle> {
    let found = find(root, resolved)?;
    if found.metadata().is_dir() { Ok(found) } else { Err(Errno::ENOTDIR.into()) }
}

/// Creates a directory and its parents, including the targets of dangling links. Returns its resolved path.
pub(crate) fn create_dirs(root: &Handle, path: &Path) -> io::Result<PathBuf> {
    create_dirs_as(root, path, None)
}

/// Like [`create_dirs`]. The new directories belong to the user and group `owner`, if it is set.
pub(crate) fn create_dirs_as(root: &Handle, path: &Path, owner: Option<u32>) -> io::Result<PathBuf> {
    resolve(path, |step| {
        let dir = find_dir(root, step.parent().unwrap_or(step))?;
        let name = step.file_name().unwrap_or_default();
        match readlinkat(Some(dir.as_raw_fd()), name) {
            Ok(target) => Ok(Some(target.into())),
            Err(Errno::ENOENT) => match mkdirat(Some(dir.as_raw_fd()), name, Mode::from_bits_truncate(0o755)) {
                Ok(()) => {
                    if let Some(id) = owner {
                        let uid = Some(Uid::from_raw(id));
                        let gid = Some(Gid::from_raw(id));
                        fchownat(Some(dir.as_raw_fd()), name, uid, gid, AtFlags::AT_SYMLINK_NOFOLLOW)?;
                    }
                    Ok(None)
                }
                // Another container can create the same directory in a shared volume.
                Err(Errno::EEXIST) => Ok(None),
                Err(errno) => Err(errno.into()),
            },
            // It exists and is not a link.
            Err(Errno::EINVAL) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    })
}

/// Changes the working directory of a process in the container. Unlike `chdir`, it does not follow a link such as
/// `/proc/self/fd/7`, which could lead to a directory of the host.
pub(crate) fn enter(path: &Path) -> io::Result<()> {
    let dir = Handle::find(Handle::of_host_path("/")?, path, Confine::InRoot)?;
    Ok(nix::unistd::fchdir(dir.as_raw_fd())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_links_inside_the_root() {
        let links = [("/var/run", "../run"), ("/out", "../../../etc"), ("/a", "/b/c"), ("/loop", "loop")];
        let read_link = |path: &Path| Ok(links.iter().find(|link| Path::new(link.0) == path).map(|link| link.1.into()));
        for (path, expected) in [
            ("/var/run/secrets/", "/run/secrets"),
            ("/out/passwd", "/etc/passwd"),
            ("/a/../d", "/b/d"),
            ("relative/./x", "/relative/x"),
            ("/x/../..", "/"),
        ] {
            assert_eq!(resolve(Path::new(path), read_link).unwrap(), Path::new(expected));
        }
        assert_eq!(resolve(Path::new("/loop"), read_link).unwrap_err().raw_os_error(), Some(libc::ELOOP));
    }
}
