//! The system calls that bind a loop device to an open file, and that change a file's attributes as `chattr` does.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

use super::check_int;

const LOOP_SET_FD: libc::Ioctl = 0x4C00;

/// An attribute of an inode.
#[derive(Clone, Copy, Debug)]
pub enum FileAttribute {
    /// `chattr +S`
    Synchronous = 0x8,
    /// `chattr +C`
    NoCopyOnWrite = 0x80_0000,
}

impl FileAttribute {
    /// Returns whether the file has the attribute afterwards. Some file systems ignore the request without an error.
    pub fn set_on(self, file: &File) -> io::Result<bool> {
        let flag = self as libc::c_int;
        let present = attributes(file)?;
        if present & flag != 0 {
            return Ok(true);
        }

        let requested = present | flag;
        // SAFETY: the descriptor lives through the call, and the kernel reads one `int`.
        check_int(unsafe { libc::ioctl(file.as_raw_fd(), libc::FS_IOC_SETFLAGS, &raw const requested) })?;
        Ok(attributes(file)? & flag != 0)
    }
}

fn attributes(file: &File) -> io::Result<libc::c_int> {
    let mut flags: libc::c_int = 0;
    // SAFETY: the descriptor lives through the call, and the kernel writes one `int`.
    check_int(unsafe { libc::ioctl(file.as_raw_fd(), libc::FS_IOC_GETFLAGS, &raw mut flags) })?;
    Ok(flags)
}

/// The device keeps the flags with which `file` was opened, which `losetup` cannot choose.
pub fn bind_loop_device(device: &File, file: &File) -> io::Result<()> {
    // SAFETY: both descriptors live through the call, and the argument is not a pointer.
    check_int(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_SET_FD, libc::c_long::from(file.as_raw_fd())) }).map(drop)
}
