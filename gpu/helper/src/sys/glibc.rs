//! The functions that Rust's standard library needs and that glibc exports only since version 2.33.
//!
//! On the 64-bit architectures that rk supports, the kernel's `struct stat` is glibc's `struct stat64`.

use libc::{c_char, c_int};

#[unsafe(no_mangle)]
unsafe extern "C" fn stat64(path: *const c_char, status: *mut libc::stat64) -> c_int {
    // SAFETY: the caller passes a C string and a writable structure.
    let result = unsafe { libc::syscall(libc::SYS_newfstatat, libc::AT_FDCWD, path, status, 0) };
    if result == 0 { 0 } else { -1 }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fstat64(descriptor: c_int, status: *mut libc::stat64) -> c_int {
    // SAFETY: the caller passes a writable structure.
    let result = unsafe { libc::syscall(libc::SYS_fstat, descriptor, status) };
    if result == 0 { 0 } else { -1 }
}
