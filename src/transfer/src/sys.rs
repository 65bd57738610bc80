//! System calls that neither the standard library nor `nix` offers safely: extended attributes.

use std::ffi::{CString, OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::errno::Errno;

/// The name and value of an extended attribute.
type Xattr = (OsString, Vec<u8>);

/// The kernel's limit for the list of names, and for one value.
const MAX_XATTR_BYTES: usize = 1 << 16;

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
