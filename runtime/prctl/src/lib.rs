//! Replaces the crate `prctl` through `[patch.crates-io]`, with the functions that libcontainer uses.
//!
//! prctl 1.0.0 declares the variadic C function `prctl` with fixed arguments. On ppc64le, a variadic function stores its
//! arguments in stack space that such a caller has not reserved, which overwrites the return address.
//!
//! All errors are `errno` values.

#![forbid(unsafe_code)]

use std::ffi::CString;

use nix::errno::Errno;
use nix::sys::prctl;

pub fn set_dumpable(dumpable: bool) -> Result<(), i32> {
    prctl::set_dumpable(dumpable).map_err(number)
}

pub fn set_keep_capabilities(keep: bool) -> Result<(), i32> {
    prctl::set_keepcaps(keep).map_err(number)
}

pub fn set_name(name: &str) -> Result<(), i32> {
    CString::new(name).map_err(|_| Errno::EINVAL).and_then(|name| prctl::set_name(&name)).map_err(number)
}

/// The flag cannot be cleared, so `false` fails.
pub fn set_no_new_privileges(set: bool) -> Result<(), i32> {
    if set { prctl::set_no_new_privs() } else { Err(Errno::EINVAL) }.map_err(number)
}

fn number(errno: Errno) -> i32 {
    errno as i32
}
