//! Replaces the crate `nc` through `[patch.crates-io]`, because nc 0.9.8 does not compile for ppc64le.
//!
//! libcontainer uses `nc` only to apply `process.scheduler` of an OCI bundle. rk never sets that field.

#![forbid(unsafe_code)]

use std::io;

/// The kernel's `struct sched_attr`.
#[derive(Debug)]
#[repr(C)]
pub struct sched_attr_t {
    pub size: u32,
    pub sched_policy: u32,
    pub sched_flags: u64,
    pub sched_nice: i32,
    pub sched_priority: u32,
    pub sched_runtime: u64,
    pub sched_deadline: u64,
    pub sched_period: u64,
    pub sched_util_min: u32,
    pub sched_util_max: u32,
}

/// Always fails, so that a scheduling policy is never ignored silently.
pub fn sched_setattr(_pid: i32, _attributes: &sched_attr_t, _flags: u32) -> io::Result<()> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "rk does not support process.scheduler"))
}
