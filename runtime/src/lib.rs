//! An in-process OCI image store and container runtime, with one shim per pod.
//!
//! [`Runtime`] is the node agent's handle. Images are stored under `RuntimeConfig::root`, and the state of running pods
//! under `RuntimeConfig::state`. Each pod is owned by a *shim*: this executable, run with the hidden `shim` subcommand
//! ([`shim::main`]). It is single-threaded and outlives the process that started it.
//!
//! Invariants: no Kubernetes types; unsafe code only under `sys`; this process never forks.

#![deny(unsafe_code)]
#![expect(clippy::disallowed_methods, reason = "only the modules that touch the files of tenants deny it")]

#[doc(hidden)]
pub mod fuzz;

pub mod apparmor;
pub mod arch;
pub mod block_in_place;
mod bundle;
mod cgroup;
mod compat;
mod container_path;
pub mod dir_tree;
pub mod error;
mod generated_files;
#[doc(hidden)]
pub mod heap;
pub mod images;
mod libraries;
#[doc(hidden)]
pub mod lifecycle;
#[doc(hidden)]
pub mod mountinfo;
mod netns;
pub mod open_files;
mod overlay;
mod pod;
mod private_files;
pub mod project_quota;
mod protocol;
mod records;
mod runtime;
pub mod sandbox;
mod seccomp;
mod self_test;
#[doc(hidden)]
pub mod selinux;
pub mod session;
pub mod shim;
mod shim_client;
#[doc(hidden)]
pub mod signals;
pub mod spec;
pub mod status;
#[expect(unsafe_code, reason = "the one place for system calls without a safe wrapper")]
mod sys;
#[doc(hidden)]
pub mod tenant_files;
mod userns_ids;
mod writable_layer;

#[doc(hidden)]
pub use bundle::capability::is_known as is_known_capability;
pub use compat::*;
pub use error::RuntimeError;
pub use images::{Auth, ImageConfig, ImageError, ImageRecord, ImageRef, Images, Progress};
pub use libraries::link_destination;
pub use runtime::{Runtime, RuntimeConfig};
#[doc(hidden)]
pub use self_test::container::try_container;
pub use self_test::{try_cgroup, try_overlay};
pub use session::{Session, SessionControl, SessionExit};
pub use spec::{ContainerId, ContainerSpec, ExecSpec, PodId, PodSpec};
#[doc(hidden)]
pub use status::CgroupCounters;
pub use status::{
    ContainerState, ContainerStats, ContainerStatus, Event, GroupMemory, IoStats, PodPhase, PodStats, PodStatus,
};
#[doc(hidden)]
pub use sys::loop_device::{FileAttribute, bind_loop_device};
#[doc(hidden)]
pub use sys::mount::has_mount_setattr;
pub use userns_ids::{UserNamespacesUnavailable, check_user_namespaces};
pub use writable_layer::LayerEdits;

/// Whether the kernel supports this file system type. May load its module.
pub fn filesystem_exists(name: &str) -> std::io::Result<bool> {
    sys::fs::load_filesystem_module(name)?;
    let known = std::fs::read_to_string("/proc/filesystems")?;
    Ok(known.lines().any(|line| line.split_whitespace().last() == Some(name)))
}

/// Whether this file system type needs a block device. Other types ignore their device and expose the host's own data.
pub fn filesystem_needs_device(name: &str) -> std::io::Result<bool> {
    sys::fs::load_filesystem_module(name)?;
    let known = std::fs::read_to_string("/proc/filesystems")?;
    Ok(known.lines().any(|line| line.strip_prefix('\t') == Some(name)))
}

/// A directory's disk usage. Hard links are counted once, and mounts are skipped.
pub fn disk_usage(dir: &std::path::Path) -> status::FsStats {
    runtime::measure(dir, None)
}

/// Like [`disk_usage`], but returns a partial count at the deadline.
pub fn disk_usage_until(dir: &std::path::Path, end: std::time::Instant) -> status::FsStats {
    runtime::measure(dir, Some(end))
}

/// A global allocator that [`bound_heap`] and [`trim_heap`] manage.
pub use mimalloc::MiMalloc as Allocator;

/// Configures the allocator to return memory after load spikes. Call before starting other threads.
pub fn bound_heap() {
    sys::allocator::tune();
    // With transparent huge pages always on, the kernel would soon refill the freed pages.
    sys::process::allow_huge_pages(false);
}

/// Frees the memory of code that ran only at startup. For a process that uses a small part of the executable: code that
/// runs later is read from disk again. Blocking.
pub fn evict_code() {
    sys::process::evict_code();
}

/// Does nothing.
#[deprecated(note = "it frees no memory")]
pub fn unmap_code() {}

/// Returns free heap pages to the kernel. Takes milliseconds; call after freeing a lot of memory.
pub fn trim_heap() {
    sys::allocator::trim();
}
