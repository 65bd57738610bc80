//! A pod's user namespace (`hostUsers: false`), whose root is unprivileged on the host.
//!
//! The shim stays outside it, because it writes logs and limits as the host's root. But the pod's other namespaces must
//! be owned by the user namespace, or the pod's root could not mount or configure anything in them. So a forked child
//! creates all namespaces at once, and the shim joins the others.

use super::pause;
use crate::records::PodDir;
use crate::sys;
use crate::sys::process::{self, Fork};
use crate::userns_ids::SIZE;
use nix::fcntl::OFlag;
use nix::sched::CloneFlags;
use nix::sys::wait::waitpid;
use nix::unistd::{Gid, Pid, Uid};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub(super) struct UserNamespace {
    /// The host ID of the pod's root user.
    pub first: u32,
    namespace: OwnedFd,
}

impl UserNamespace {
    /// Creates the pod's namespaces and joins the net, uts and ipc ones. If containers share a PID namespace, the child
    /// stays as its pause process.
    pub(super) fn enter(dir: &PodDir, first: u32, share_processes: bool) -> io::Result<(Self, Option<Pid>)> {
        let entered = CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWIPC;
        let mut made = entered | CloneFlags::CLONE_NEWUSER;
        if share_processes {
            made |= CloneFlags::CLONE_NEWPID;
            // Only the host's root can do this mount for the child.
            pause::enter_empty_dir(dir)?;
        }
        let (waiting, word) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
        let child = match process::fork_with(made).map_err(explain)? {
            Fork::Parent(pid) => pid,
            Fork::Child => {
                drop(word);
                child_main(waiting)
            }
        };
        drop(waiting);
        std::env::set_current_dir("/")?;
        for map in ["uid_map", "gid_map"] {
            fs::write(format!("/proc/{child}/{map}"), format!("0 {first} {SIZE}"))?;
        }
        let namespace = File::open(format!("/proc/{child}/ns/user"))?.into();
        process::join_namespaces(process::pidfd_open(child)?, entered)?;
        let mut word = File::from(word);
        if share_processes {
            word.write_all(CONTINUE_MESSAGE)?;
            return Ok((Self { first, namespace }, Some(child)));
        }
        drop(word);
        waitpid(child, None).map(drop)?;
        Ok((Self { first, namespace }, None))
    }

    /// Must stay open in any process that uses [`UserNamespace::path`].
    pub(super) fn fd(&self) -> RawFd {
        self.namespace.as_raw_fd()
    }

    /// The namespace's path for this process and its children.
    pub(super) fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.fd()))
    }

    /// Clones the mount tree at a host path and idmaps it to the pod's IDs. Only the top mount is idmapped.
    pub(super) fn idmapped_mount(&self, path: &Path) -> io::Result<OwnedFd> {
        let tree = sys::mount::clone_tree(path, true)?;
        sys::mount::map_ids(&tree, &self.namespace).map_err(|error| {
            let hint = if error.raw_os_error() == Some(libc::EINVAL) {
                " (this kernel does not support idmapped mounts on that file system, which pods with a user \
                 namespace need)"
            } else {
                ""
            };
            io::Error::new(error.kind(), format!("failed to set MOUNT_ATTR_IDMAP on {}: {error}{hint}", path.display()))
        })?;
        Ok(tree)
    }
}

/// Tells the child to continue. On EOF, it exits.
const CONTINUE_MESSAGE: &[u8] = b"+";

/// The child's main function. It waits until the shim has opened its namespaces.
fn child_main(waiting: OwnedFd) -> ! {
    if !matches!(File::from(waiting).read(&mut [0]), Ok(1)) {
        process::exit_now(0);
    }
    match become_root() {
        Ok(()) => pause::run(),
        Err(errno) => pause::exit_with_error(&errno.into()),
    }
}

/// Becomes root in the user namespace that this process has joined, where the host's root is unmapped.
pub(super) fn become_root() -> nix::Result<()> {
    let (uid, gid) = (Uid::from_raw(0), Gid::from_raw(0));
    nix::unistd::setgroups(&[])?;
    nix::unistd::setresgid(gid, gid, gid)?;
    nix::unistd::setresuid(uid, uid, uid)
}

/// The kernel reports the namespace limit as "no space left on device", so reword it.
fn explain(error: io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EUSERS) => {
            io::Error::other("the limit on user namespaces is reached: raise the sysctl user.max_user_namespaces")
        }
        _ => error,
    }
}

/// The value to write for a pod's sysctl. `ping_group_range` must be translated to host IDs.
pub(super) fn sysctl(path: &str, value: &str, first: Option<u32>) -> String {
    let groups: Vec<u32> = value.split_whitespace().filter_map(|id| id.parse().ok()).collect();
    match (first, groups.as_slice()) {
        (Some(first), [low, high]) if path == "net/ipv4/ping_group_range" && low <= high && *low < SIZE => {
            format!("{} {}", first + low, first + high.min(&(SIZE - 1)))
        }
        _ => value.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_ping_group_range_to_host_ids() {
        let told = |value, first| sysctl("net/ipv4/ping_group_range", value, first);
        assert_eq!(told("0 2147483647", Some(1 << 20)), "1048576 1114111");
        assert_eq!(told("5\t7", Some(1 << 20)), "1048581 1048583");
        // An empty range.
        assert_eq!(told("1 0", Some(1 << 20)), "1 0");
        assert_eq!(told("0 7", None), "0 7");
        assert_eq!(sysctl("net/ipv4/ip_local_port_range", "1024 2048", Some(1 << 20)), "1024 2048");
    }
}
