//! Re-executes this executable from a detached read-only mount.
//!
//! A container process can reach the executable of any process that enters its namespaces through `/proc/<pid>/exe`
//! and, as root, overwrite it once it is no longer running. On a read-only mount that write fails with EROFS.

use super::{check_int, mount};
use nix::mount::{MntFlags, umount2};
use std::ffi::CString;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::{fs, io};

/// Opens this executable on a detached read-only mount.
fn sealed_executable(dir: &Path) -> io::Result<OwnedFd> {
    let tree = mount::clone_tree(Path::new("/proc/self/exe"), false)?;
    if mount::has_mount_setattr() {
        return mount::set_read_only(&tree).map(|()| tree);
    }
    // An older kernel changes only an attached mount.
    let path = dir.join("executable");
    fs::write(&path, "")?;
    mount::attach(&tree, &path)?;
    let sealed = mount::set_read_only(&tree);
    umount2(&path, MntFlags::MNT_DETACH)?;
    fs::remove_file(path).and(sealed).map(|()| tree)
}

/// Executes this executable again from its sealed view. Returns only on failure. `dir` is for a temporary file.
pub(crate) fn reexec_sealed(dir: &Path, args: &[CString]) -> io::Error {
    let tree = match sealed_executable(dir) {
        Ok(tree) => tree,
        Err(error) => return error,
    };
    let mut argv: Vec<*const libc::c_char> = args.iter().map(|arg| arg.as_ptr()).collect();
    argv.push(std::ptr::null());
    let environment = [std::ptr::null::<libc::c_char>()];
    // SAFETY: both vectors end in a null pointer and their strings live through the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_execveat,
            tree.as_raw_fd(),
            c"".as_ptr(),
            argv.as_ptr(),
            environment.as_ptr(),
            libc::AT_EMPTY_PATH,
        )
    };
    match check_int(i32::try_from(result).unwrap_or(-1)) {
        Err(error) => error,
        Ok(_) => io::Error::other("execveat returned"),
    }
}
