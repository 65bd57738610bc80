//! Empties the root of a cgroup namespace, so that rk can run in a container on cgroup v2.
//!
//! A cgroup that has processes cannot enable controllers for its children. Only the host's root cgroup is exempt, and
//! its processes are never moved. After the move, `docker exec` joins the cgroup of the container's first process.

use super::make_directory;
use std::fs;
use std::io;
use std::path::Path;

/// The child cgroup that receives the processes, named as in k3s.
const CHILD: &str = "init";
/// Processes can fork or enter the container during the move.
const MAX_ATTEMPTS: usize = 100;

/// Moves the processes in `root` to a child cgroup, unless `root` is the host's root cgroup.
pub(super) fn evacuate(root: &Path) -> io::Result<()> {
    // Every cgroup has this file, except the host's root cgroup.
    if !root.join("cgroup.type").exists() {
        return Ok(());
    }
    let control = root.join("cgroup.subtree_control");
    if fs::read_to_string(&control)?.split_whitespace().any(|controller| controller == "memory") {
        return Ok(());
    }
    for _ in 0..MAX_ATTEMPTS {
        move_processes(root)?;
        // Enable memory first, because it keeps new processes out. The kernel would accept cpu or pids despite a new
        // process, and would then allow only threaded child cgroups. The caller reports other errors.
        if !fs::write(&control, "+memory").is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy) {
            return Ok(());
        }
    }
    let text = format!("cannot move all processes from {} to its child cgroup {CHILD}", root.display());
    Err(io::Error::new(io::ErrorKind::ResourceBusy, text))
}

fn move_processes(root: &Path) -> io::Result<()> {
    let child = root.join(CHILD);
    // A process in another PID namespace is listed as 0.
    for pid in fs::read_to_string(root.join("cgroup.procs"))?.lines().filter(|pid| *pid != "0") {
        make_directory(&child)?;
        match fs::write(child.join("cgroup.procs"), pid) {
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
            moved => moved?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn host_root_cgroup_is_not_changed() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("cgroup.procs"), "1\n").unwrap();
        fs::write(root.path().join("cgroup.subtree_control"), "").unwrap();
        evacuate(root.path()).unwrap();
        assert!(!root.path().join(CHILD).exists());
    }

    #[test]
    fn processes_move_to_a_child_cgroup() {
        let mounts = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new);
        let mount = mounts.into_iter().find(|mount| mount.join("cgroup.controllers").exists());
        let root = mount.map(|mount| mount.join(format!("rk-evacuate-test-{}", std::process::id())));
        let Some(root) = root.filter(|root| fs::create_dir(root).is_ok()) else {
            skip::because!("no writable cgroup v2 hierarchy is mounted");
            return;
        };
        let mut process = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let joined = fs::write(root.join("cgroup.procs"), process.id().to_string());
        // The second call is a restart of rk in the same container.
        let result = joined.and_then(|()| evacuate(&root)).and_then(|()| evacuate(&root));
        let groups = [root.join(CHILD), root];
        let members = groups.each_ref().map(|group| fs::read_to_string(group.join("cgroup.procs")).ok());
        process.kill().unwrap();
        process.wait().unwrap();
        for group in groups {
            drop(fs::remove_dir(group));
        }
        result.unwrap();
        assert_eq!(members, [Some(format!("{}\n", process.id())), Some(String::new())]);
    }
}
