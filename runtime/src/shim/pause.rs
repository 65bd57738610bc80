//! The pause process: PID 1 of a pod's shared PID namespace. It only reaps children.

use crate::records::PodDir;
use crate::sys;
use crate::sys::process::Fork;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::CloneFlags;
use nix::unistd::Pid;
use std::fs;
use std::io;

/// Creates the PID namespace with its pause process.
pub(super) fn start(dir: &PodDir) -> io::Result<Pid> {
    match sys::process::fork_with(CloneFlags::CLONE_NEWPID)? {
        Fork::Parent(pid) => Ok(pid),
        Fork::Child => match enter_empty_dir(dir) {
            Ok(()) => run(),
            Err(error) => exit_with_error(&error),
        },
    }
}

/// Changes to an empty, detached tmpfs. A chroot within the host's file system could be escaped with `..`.
pub(super) fn enter_empty_dir(dir: &PodDir) -> io::Result<()> {
    let mount_point = &dir.path().join("nothing");
    fs::create_dir_all(mount_point)?;
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("none"), mount_point, Some("tmpfs"), flags, Some("size=4k,mode=0555"))?;
    let entered = std::env::set_current_dir(mount_point);
    umount2(mount_point, MntFlags::MNT_DETACH)?;
    entered?;
    drop(fs::remove_dir(mount_point));
    Ok(())
}

/// Runs as PID 1 for as long as the shim lives, chrooted to the working directory.
pub(super) fn run() -> ! {
    match drop_privileges() {
        Ok(()) => reap_forever(),
        Err(error) => exit_with_error(&error),
    }
}

pub(super) fn exit_with_error(error: &io::Error) -> ! {
    eprintln!("cannot start the pause process of the shared PID namespace: {error}");
    sys::process::exit_now(1)
}

/// Drops file system access and all capabilities. Containers can see this process, and one with CAP_SYS_PTRACE could
/// otherwise reach the host through `/proc/1/root` or act as root through it.
fn drop_privileges() -> io::Result<()> {
    let last = sys::caps::last_capability();
    nix::unistd::chroot(".")?;
    sys::caps::limit_bounding(0, last)?;
    sys::caps::clear_ambient()?;
    sys::caps::set(0, 0, 0)?;
    sys::process::set_undumpable()
}

fn reap_forever() -> ! {
    use nix::sys::signal::{SigSet, Signal};
    sys::process::set_name(c"rk-pause");
    let mut signals = SigSet::empty();
    signals.add(Signal::SIGCHLD);
    let blocked = signals.thread_block();
    let bound = sys::process::die_with_parent();
    if bound.is_err() || blocked.is_err() || sys::process::close_from(0).is_err() {
        sys::process::exit_now(1);
    }
    loop {
        while sys::process::reap_child().is_some() {}
        if signals.wait().is_err() {
            sys::process::exit_now(1);
        }
    }
}
