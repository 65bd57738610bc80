//! File system calls: extended attributes without following symlinks, directory entries and syncing.

use super::{check, check_int};
use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub(super) fn c_path(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))
}

/// Sets an extended attribute without following a final link.
pub(crate) fn set_xattr(path: &Path, name: &str, value: &[u8]) -> io::Result<()> {
    let path = c_path(path)?;
    let name = CString::new(name).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
    // SAFETY: both strings are NUL-terminated, and the value's pointer is valid for its length.
    check_int(unsafe { libc::lsetxattr(path.as_ptr(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0) }).map(drop)
}

/// Reads an extended attribute of at most 4 KiB without following a final link.
pub(crate) fn get_xattr(path: &Path, name: &str) -> io::Result<Vec<u8>> {
    let path = c_path(path)?;
    let name = CString::new(name).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
    let mut value = vec![0u8; 4096];
    // SAFETY: both strings are NUL-terminated, and the buffer's pointer is valid for its length.
    let length = unsafe { libc::lgetxattr(path.as_ptr(), name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
    if length < 0 {
        return Err(io::Error::last_os_error());
    }
    value.truncate(length.unsigned_abs());
    Ok(value)
}

/// Copies all extended attributes; neither path's final link is followed.
pub(crate) fn copy_xattrs(from: &Path, to: &Path) -> io::Result<()> {
    let (source, target) = (c_path(from)?, c_path(to)?);
    // The kernel's limits for the name list and for a value.
    let (mut names, mut value) = (vec![0u8; 1 << 16], vec![0u8; 1 << 16]);
    // SAFETY: the path is NUL-terminated, and the buffer's pointer is valid for its length.
    let length = unsafe { libc::llistxattr(source.as_ptr(), names.as_mut_ptr().cast(), names.len()) };
    if length < 0 {
        let error = io::Error::last_os_error();
        return if error.raw_os_error() == Some(libc::EOPNOTSUPP) { Ok(()) } else { Err(error) };
    }
    names.truncate(length.unsigned_abs());
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let name = CString::new(name).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
        // SAFETY: both strings are NUL-terminated, and the buffer's pointer is valid for its length.
        let length = unsafe { libc::lgetxattr(source.as_ptr(), name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
        if length < 0 {
            return Err(io::Error::last_os_error());
        }
        let length = length.unsigned_abs();
        // SAFETY: both strings are NUL-terminated, and the buffer holds `length` bytes.
        check_int(unsafe { libc::lsetxattr(target.as_ptr(), name.as_ptr(), value.as_ptr().cast(), length, 0) })?;
    }
    Ok(())
}

/// Reads up to `max_bytes` of directory entries in the `getdents64` format. Empty at the end.
pub(crate) fn read_entries(dir: impl AsFd, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut entries = vec![0u8; max_bytes];
    let dir = dir.as_fd().as_raw_fd();
    // SAFETY: the buffer's pointer is valid for its length.
    let length = check(unsafe { libc::syscall(libc::SYS_getdents64, dir, entries.as_mut_ptr(), entries.len()) })?;
    entries.truncate(usize::try_from(length).unwrap_or_default());
    Ok(entries)
}

/// Flushes the whole file system that contains `file`.
pub(crate) fn sync_file_system(file: impl AsFd) -> io::Result<()> {
    // SAFETY: takes a descriptor that lives through the call.
    check_int(unsafe { libc::syncfs(file.as_fd().as_raw_fd()) }).map(drop)
}

/// Starts to write a file's data to disk, without waiting. Errors show when the file system is synced.
pub(crate) fn start_writeback(file: impl AsFd) {
    // SAFETY: the call takes no pointers.
    unsafe { libc::sync_file_range(file.as_fd().as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Opens a file system context of type `name` without mounting it, which makes the kernel load its module.
pub(crate) fn load_filesystem_module(name: &str) -> io::Result<()> {
    const CLOSE_ON_EXEC: libc::c_uint = 1;
    let name = CString::new(name).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
    // SAFETY: the string is NUL-terminated and lives through the call.
    let result = check(unsafe { libc::syscall(libc::SYS_fsopen, name.as_ptr(), CLOSE_ON_EXEC) });
    // A failure (old kernel, sandbox, unknown type) has no effect and is ignored.
    if let Some(fd) = result.ok().and_then(|fd| i32::try_from(fd).ok()) {
        // SAFETY: the kernel has just handed us this descriptor.
        drop(unsafe { OwnedFd::from_raw_fd(fd) });
    }
    Ok(())
}
