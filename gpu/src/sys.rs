//! System calls that need `unsafe`.
#![expect(unsafe_code, reason = "the standard library cannot set a child's supplementary groups")]

use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};
use tokio::process::Command;

/// Makes the command run as this user and group, with exactly these supplementary groups.
pub(crate) fn run_as(command: &mut Command, user: u32, group: u32, groups: &[u32]) {
    let groups: Vec<Gid> = groups.iter().copied().map(Gid::from_raw).collect();
    let change_identity = move || {
        setgroups(&groups)?;
        setgid(Gid::from_raw(group))?;
        Ok(setuid(Uid::from_raw(user))?)
    };
    // SAFETY: The closure makes three system calls. It allocates nothing and takes no lock of the parent.
    unsafe { command.pre_exec(change_identity) };
}
