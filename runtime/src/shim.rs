//! The per-pod shim: this executable run again, single-threaded, outliving the runtime that started it.
//!
//! It keeps the pod's net, ipc and uts namespaces alive by running in them. It creates each container in a short-lived
//! fork, because libcontainer clones and changes its caller's working directory and dumpability. It also writes output
//! to CRI-format logs, stores exit codes on disk, and serves [`crate::protocol`] on a socket. Nothing here may start a
//! thread.

mod attach;
mod connection;
mod container;
mod create;
mod diagnostics;
mod exec;
mod fork_job;
mod launch;
mod pause;
mod process_setup;
pub(crate) use launch::{READY, SERVING};
mod idmapped_staging;
mod image_volumes;
mod legacy_mounts;
mod log;
mod mount_points;
mod reap;
mod request;
mod root_setup;
mod rootfs;
mod server;
mod staged_mounts;
mod streams;
mod sysctls;
mod user_namespace;
mod write_queue;

use crate::self_test::container as self_test;
use std::ffi::OsString;
use std::path::PathBuf;

/// Runs the shim. The executable calls this for its hidden `shim` subcommand, before any thread exists. `args` holds
/// the subcommand's arguments: the pod's state directory.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ! {
    if let Err(error) = crate::open_files::lower() {
        eprintln!("cannot set the open file limit: {error}");
    }
    let mut args = args.into_iter();
    let code = match (args.next(), args.next()) {
        (Some(flag), None) if flag == self_test::WAIT => {
            std::thread::sleep(self_test::TIMEOUT);
            1
        }
        (Some(flag), None) if flag == self_test::SUCCEED => 0,
        (Some(container_dir), Some(flag)) if flag == legacy_mounts::FLAG => legacy_mounts::run(container_dir.as_ref()),
        (Some(pod_dir), None) => launch::from_runtime(&PathBuf::from(pod_dir)),
        (Some(pod_dir), Some(flag)) if flag == launch::SEALED => launch::sealed(&PathBuf::from(pod_dir)),
        _ => {
            eprintln!("this is an internal rk command; it expects a pod's state directory");
            2
        }
    };
    std::process::exit(code)
}
