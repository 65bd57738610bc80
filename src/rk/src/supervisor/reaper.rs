//! Reaps orphaned processes when rk runs as PID 1 of a container. Shims are reparented to it, so every terminated pod
//! would otherwise leave a zombie.
//!
//! rk's own child processes must not be reaped here, because their callers wait for them. They are in rk's session,
//! whereas shims and their descendants have their own sessions.

use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::{Pid, getsid};
use tokio::signal::unix::{SignalKind, signal};

/// Starts the reaper if this process is PID 1.
pub(super) fn start() {
    if std::process::id() == 1 {
        tokio::spawn(async {
            match signal(SignalKind::child()) {
                Ok(mut ended) => {
                    while ended.recv().await.is_some() {
                        reap();
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot handle SIGCHLD; orphaned processes will remain as zombies")
                }
            }
        });
    }
}

/// Reaps the exited orphans and returns their PIDs.
fn reap() -> Vec<Pid> {
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    if !matches!(waitid(Id::All, flags), Ok(ended) if ended != WaitStatus::StillAlive) {
        return Vec::new();
    }
    let own = getsid(None);
    let numbers = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = numbers.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Pid::from_raw));
    // waitpid fails harmlessly for processes that are not children of this one.
    let is_collected = |process: &Pid| {
        getsid(Some(*process)) != own
            && matches!(waitpid(*process, Some(WaitPidFlag::WNOHANG)), Ok(ended) if ended != WaitStatus::StillAlive)
    };
    processes.filter(is_collected).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Starts a program and waits until it is a zombie.
    fn ended(program: &[&str]) -> (std::process::Child, Pid) {
        let child = Command::new(program[0]).args(&program[1..]).spawn().unwrap();
        let process = Pid::from_raw(child.id().try_into().unwrap());
        waitid(Id::Pid(process), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).unwrap();
        (child, process)
    }

    #[test]
    fn reaps_orphans_but_not_own_children() {
        let (mut own, own_process) = ended(&["true"]);
        let (mut orphan, orphan_process) = ended(&["setsid", "true"]);
        let collected = reap();
        assert!(collected.contains(&orphan_process) && !collected.contains(&own_process), "{collected:?}");
        assert!(own.wait().unwrap().success());
        assert!(orphan.wait().is_err(), "nothing is left of it");
    }
}
