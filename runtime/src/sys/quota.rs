//! Project quota system calls: a file's project ID, and a project's usage and limit.

use super::{check, check_int};
use nix::sys::stat::{fstat, major, minor};
use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd};

/// `struct fsxattr` of the kernel.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Attributes {
    flags: u32,
    extent_size: u32,
    extents: u32,
    project: u32,
    cow_extent_size: u32,
    padding: [u8; 8],
}

const _: () = assert!(size_of::<Attributes>() == 28);

// The encoding of ioctl numbers depends on the architecture.
const FS_IOC_FSGETXATTR: libc::Ioctl = libc::_IOR::<Attributes>(b'X' as u32, 31);
const FS_IOC_FSSETXATTR: libc::Ioctl = libc::_IOW::<Attributes>(b'X' as u32, 32);
/// New files in the directory inherit its project.
const FS_XFLAG_PROJINHERIT: u32 = 0x200;

const PROJECTS: u32 = 2;
const Q_GETQUOTA: u32 = 0x80_0007;
const Q_SETQUOTA: u32 = 0x80_0008;
const Q_XGETQSTATV: u32 = 0x5808;
const QIF_BLIMITS: u32 = 1;
/// The flag that project quota limits are enforced.
const FS_QUOTA_PDQ_ENFD: u16 = 1 << 5;

/// A project's usage and limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) bytes: u64,
    pub(crate) files: u64,
    /// 0 means unlimited.
    pub(crate) limit: u64,
}

fn attributes(file: impl AsFd) -> io::Result<Attributes> {
    let mut found = Attributes::default();
    // SAFETY: the descriptor lives through the call, and the kernel writes the 28 bytes that the structure has.
    check_int(unsafe { libc::ioctl(file.as_fd().as_raw_fd(), FS_IOC_FSGETXATTR, &raw mut found) })?;
    Ok(found)
}

/// The file's project ID, or 0 for none.
pub(crate) fn project(file: impl AsFd) -> io::Result<u32> {
    attributes(file).map(|found| found.project)
}

/// Assigns a file to a project. With `inherit`, new files in the directory join it too.
pub(crate) fn set_project(file: impl AsFd, project: u32, inherit: bool) -> io::Result<()> {
    let mut wanted = attributes(file.as_fd())?;
    wanted.project = project;
    if inherit {
        wanted.flags |= FS_XFLAG_PROJINHERIT;
    }
    // SAFETY: the descriptor and the structure live through the call, which only reads the latter.
    check_int(unsafe { libc::ioctl(file.as_fd().as_raw_fd(), FS_IOC_FSSETXATTR, &raw const wanted) }).map(drop)
}

/// Stops files created in or moved to the directory from inheriting its project.
pub(crate) fn disinherit(dir: impl AsFd) -> io::Result<()> {
    let mut wanted = attributes(dir.as_fd())?;
    if wanted.flags & FS_XFLAG_PROJINHERIT == 0 {
        return Ok(());
    }
    wanted.flags &= !FS_XFLAG_PROJINHERIT;
    // SAFETY: the descriptor and the structure live through the call, which only reads the latter.
    check_int(unsafe { libc::ioctl(dir.as_fd().as_raw_fd(), FS_IOC_FSSETXATTR, &raw const wanted) }).map(drop)
}

/// Makes `to` share all of `from`'s blocks.
pub(crate) fn reflink(from: impl AsFd, to: impl AsFd) -> io::Result<()> {
    // SAFETY: both descriptors live through the call; the argument is a plain number.
    check_int(unsafe { libc::ioctl(to.as_fd().as_raw_fd(), libc::FICLONE, from.as_fd().as_raw_fd()) }).map(drop)
}

/// Whether the file system that holds `file` enforces project quotas.
pub(crate) fn is_enforced(file: impl AsFd) -> io::Result<bool> {
    // `struct fs_quota_statv` fits in this buffer. Its first byte is the requested version, and its second `u16` holds
    // the flags.
    let mut state = [0u16; 256];
    state[0] = u16::from_ne_bytes([1, 0]);
    // SAFETY: the kernel writes one `struct fs_quota_statv`, which is well below 512 bytes.
    unsafe { quotactl(file, Q_XGETQSTATV, 0, state.as_mut_ptr().cast()) }?;
    Ok(state[1] & FS_QUOTA_PDQ_ENFD != 0)
}

/// A project's usage on the file system that holds `file`.
pub(crate) fn usage(file: impl AsFd, project: u32) -> io::Result<Usage> {
    // SAFETY: all fields are numbers, for which zero is valid.
    let mut found: libc::dqblk = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes one `struct if_dqblk`, which `dqblk` is.
    match unsafe { quotactl(file, Q_GETQUOTA, project, (&raw mut found).cast()) } {
        // The project has no usage and no limit.
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(Usage::default()),
        Err(error) => Err(error),
        Ok(()) => {
            Ok(Usage { bytes: found.dqb_curspace, files: found.dqb_curinodes, limit: found.dqb_bhardlimit * 1024 })
        }
    }
}

/// Sets a project's limit in bytes. 0 means unlimited.
pub(crate) fn set_limit(file: impl AsFd, project: u32, bytes: u64) -> io::Result<()> {
    // SAFETY: all fields are numbers, for which zero is valid.
    let mut wanted: libc::dqblk = unsafe { std::mem::zeroed() };
    wanted.dqb_bhardlimit = bytes.div_ceil(1024);
    wanted.dqb_bsoftlimit = wanted.dqb_bhardlimit;
    wanted.dqb_valid = QIF_BLIMITS;
    // SAFETY: the kernel reads one `struct if_dqblk`, which `dqblk` is.
    unsafe { quotactl(file, Q_SETQUOTA, project, (&raw mut wanted).cast()) }
}

/// Runs a project quota command on the file system that holds `file`.
///
/// # Safety
/// `data` must point to what the command reads or writes.
unsafe fn quotactl(file: impl AsFd, command: u32, project: u32, data: *mut libc::c_char) -> io::Result<()> {
    let command = (command << 8) | PROJECTS;
    let descriptor = file.as_fd().as_raw_fd();
    // SAFETY: the descriptor lives through the call; `data` is as the caller promises.
    match check(unsafe { libc::syscall(libc::SYS_quotactl_fd, descriptor, command, project, data) }) {
        Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => {}
        result => return result.map(drop),
    }
    // Before Linux 5.14, only `quotactl` with a device path exists. Where `quotactl_fd` exists, this returns the same
    // result.
    let device = fstat(descriptor)?.st_dev;
    let path = format!("/dev/block/{}:{}", major(device), minor(device));
    let path = CString::new(path).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
    let (command, project) = (command.cast_signed(), project.cast_signed());
    // SAFETY: the path is NUL-terminated and lives through the call; `data` is as the caller promises.
    check_int(unsafe { libc::quotactl(command, path.as_ptr(), project, data) }).map(drop)
}
