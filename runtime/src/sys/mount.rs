//! The descriptor-based mount API: clones mounts, changes them while detached, and attaches them elsewhere.

use super::fs::c_path;
use super::{check, fd};
use nix::mount::{MsFlags, mount};
use nix::sys::statvfs::fstatvfs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The kernel's `struct mount_attr`.
#[derive(Default)]
#[repr(C)]
struct Attributes {
    set: u64,
    clear: u64,
    propagation: u64,
    users: u64,
}

const OPEN_TREE_CLONE: u32 = 1;
const MOVE_MOUNT_F_EMPTY_PATH: u32 = 4;
const MOUNT_ATTR_RDONLY: u64 = 1;
const MOUNT_ATTR_IDMAP: u64 = 1 << 20;

/// Clones the mount at `path` as a detached mount. `recursive` includes its submounts.
pub(crate) fn clone_tree(path: &Path, recursive: bool) -> io::Result<OwnedFd> {
    let path = c_path(path)?;
    let inner = if recursive { libc::AT_RECURSIVE } else { 0 };
    let flags = OPEN_TREE_CLONE | (libc::O_CLOEXEC | inner).cast_unsigned();
    // SAFETY: the path is NUL-terminated and lives through the call, which returns a descriptor.
    let tree = check(unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags) })?;
    i32::try_from(tree).map(fd::adopt).map_err(|_| io::Error::from_raw_os_error(libc::EMFILE))
}

/// Makes a mount read-only, but not its submounts.
pub(crate) fn set_read_only(tree: impl AsFd) -> io::Result<()> {
    if !has_mount_setattr() {
        return restrict(tree, MsFlags::MS_RDONLY);
    }
    change(tree, &Attributes { set: MOUNT_ATTR_RDONLY, ..Attributes::default() })
}

/// Whether the kernel has this system call of Linux 5.12, which recursive read-only mounts need.
#[doc(hidden)]
pub fn has_mount_setattr() -> bool {
    // SAFETY: the kernel rejects a size of zero before it reads any pointer.
    let result = check(unsafe { libc::syscall(libc::SYS_mount_setattr, -1, 0usize, 0, 0usize, 0usize) });
    result.err().and_then(|error| error.raw_os_error()) != Some(libc::ENOSYS)
}

/// Adds those of `ro`, `nosuid`, `nodev` and `noexec` that are in `flags` to an attached mount, without `mount_setattr`.
pub(crate) fn restrict(tree: impl AsFd, flags: MsFlags) -> io::Result<()> {
    let restrictions = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    // statvfs(3) has the same values for these four.
    let present = MsFlags::from_bits_truncate(fstatvfs(&tree)?.flags().bits()) & restrictions;
    if present.contains(flags & restrictions) {
        return Ok(());
    }
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | present | (flags & restrictions);
    Ok(mount(None::<&str>, &descriptor_path(&tree.as_fd()), None::<&str>, flags, None::<&str>)?)
}

pub(crate) fn descriptor_path(file: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Idmaps a detached mount, but not its submounts, to a user namespace.
pub(crate) fn map_ids(tree: impl AsFd, users: impl AsFd) -> io::Result<()> {
    let users = u64::from(users.as_fd().as_raw_fd().cast_unsigned());
    change(tree, &Attributes { set: MOUNT_ATTR_IDMAP, users, ..Attributes::default() })
}

fn change(tree: impl AsFd, attributes: &Attributes) -> io::Result<()> {
    // SAFETY: path and attributes live through the call, and the size given is the structure's.
    check(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_fd().as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            std::ptr::from_ref(attributes),
            size_of::<Attributes>(),
        )
    })
    .map(drop)
}

/// Attaches a detached mount and its submounts at a path in the caller's mount namespace.
pub(crate) fn attach(tree: impl AsFd, at: &Path) -> io::Result<()> {
    let at = c_path(at)?;
    // SAFETY: both strings are NUL-terminated, and they and the descriptor live through the call.
    check(unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            tree.as_fd().as_raw_fd(),
            c"".as_ptr(),
            libc::AT_FDCWD,
            at.as_ptr(),
            MOVE_MOUNT_F_EMPTY_PATH,
        )
    })
    .map(drop)
}
