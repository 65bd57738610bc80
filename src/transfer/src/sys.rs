//! System calls that neither the standard library nor `nix` offers safely: confined lookups and extended attributes.

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

/// The name and value of an extended attribute.
type Xattr = (OsString, Vec<u8>);

/// The kernel's limit for the list of names, and for one value.
const MAX_XATTR_BYTES: usize = 1 << 16;

/// Opens `path` below `root` without following a symbolic link or crossing a mount point. The empty path is `root`.
pub(crate) fn open_beneath(root: &File, path: &Path, flags: OFlag) -> io::Result<File> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_NO_XDEV;
    loop {
        match openat2(root.as_raw_fd(), path, OpenHow::new().flags(flags | OFlag::O_CLOEXEC).resolve(resolve)) {
            // The kernel could not rule out a concurrent rename.
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
            // SAFETY: the kernel has just returned this descriptor, and nothing else owns it.
            Ok(fd) => return Ok(unsafe { File::from_raw_fd(fd) }),
        }
    }
}

fn c_string(text: &OsStr) -> io::Result<CString> {
    CString::new(text.as_bytes()).map_err(|_| Errno::EINVAL.into())
}

/// The extended attributes, sorted by name. A final symbolic link is not followed. `None` if their total size exceeds
/// `max_bytes`.
pub(crate) fn xattrs(path: &Path, max_bytes: usize) -> io::Result<Option<Vec<Xattr>>> {
    let path = c_string(path.as_os_str())?;
    // SAFETY: the path is NUL-terminated. With a size of 0, the kernel does not use the buffer.
    match Errno::result(unsafe { libc::llistxattr(path.as_ptr(), std::ptr::null_mut(), 0) }) {
        Ok(0) | Err(Errno::EOPNOTSUPP) => return Ok(Some(Vec::new())),
        listed => listed?,
    };
    let (mut names, mut value) = (vec![0u8; MAX_XATTR_BYTES], vec![0u8; MAX_XATTR_BYTES]);
    // SAFETY: the path is NUL-terminated, and the buffer is valid for its length.
    let length = Errno::result(unsafe { libc::llistxattr(path.as_ptr(), names.as_mut_ptr().cast(), names.len()) })?;
    let (mut all, mut total) = (Vec::new(), 0);
    for name in names[..length.unsigned_abs()].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let name = OsStr::from_bytes(name);
        let c_name = c_string(name)?;
        // SAFETY: both strings are NUL-terminated, and the buffer is valid for its length.
        let read = unsafe { libc::lgetxattr(path.as_ptr(), c_name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
        let length = match Errno::result(read) {
            // It was removed since it was listed.
            Err(Errno::ENODATA) => continue,
            length => length?.unsigned_abs(),
        };
        total += name.len() + length;
        if total > max_bytes {
            return Ok(None);
        }
        all.push((name.to_owned(), value[..length].to_vec()));
    }
    all.sort();
    Ok(Some(all))
}

/// Sets an extended attribute. A final symbolic link is not followed.
pub(crate) fn set_xattr(path: &Path, name: &OsStr, value: &[u8]) -> io::Result<()> {
    let (path, name) = (c_string(path.as_os_str())?, c_string(name)?);
    // SAFETY: both strings are NUL-terminated, and the value is valid for its length.
    Errno::result(unsafe { libc::lsetxattr(path.as_ptr(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0) })?;
    Ok(())
}
