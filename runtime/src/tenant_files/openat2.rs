//! The `openat2` system call. It is private to [`super`], so that no other code can open a file without checking its type.

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::Mode;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::Path;

/// A lookup of `..` fails with `EAGAIN` if anything on the host is renamed or mounted meanwhile. On a detached mount, it
/// fails every time.
const MAX_ATTEMPTS: usize = 10_000;

/// Opens `path` from `dir`. The empty path is `dir` itself. `mode` must be empty without `O_CREAT`.
pub(super) fn open(
    dir: BorrowedFd<'_>,
    path: &Path,
    flags: OFlag,
    mode: Mode,
    resolve: ResolveFlag,
) -> io::Result<File> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let how = OpenHow::new().flags(flags | OFlag::O_CLOEXEC).mode(mode).resolve(resolve);
    // With `O_NONBLOCK`, the same error means that another process holds a lease on the file.
    let attempts = if flags.contains(OFlag::O_NONBLOCK) { 1 } else { MAX_ATTEMPTS };

    for _ in 0..attempts {
        match openat2(dir.as_raw_fd(), path, how) {
            Ok(fd) => return Ok(crate::sys::fd::adopt(fd).into()),
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Err(Errno::EAGAIN.into())
}
