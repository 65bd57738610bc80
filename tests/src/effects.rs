//! The audit of effects: what exists on each machine must match the pods and Services in the API.
//!
//! A correct status does not show that a probe's process was killed or that a mount was removed. So every test that runs
//! pods ends with this audit, when its [`Cluster`] is dropped. The audit reads the kernel's state and the directories,
//! and never asks rk about them. The cluster may still be converging, so a difference fails the test only if it lasts.

mod descriptors;
mod expected;
mod files;
mod idle;
mod network;
mod processes;

use crate::cluster::{Cluster, Machine};
use crate::wait::until;
use expected::{ApiObjects, Expected};
use processes::Process;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Where a machine keeps its pods.
#[derive(Debug)]
struct Layout {
    data: PathBuf,
    state: PathBuf,
    kubelet: PathBuf,
    logs: PathBuf,
    cgroup_root: PathBuf,
}

impl Layout {
    fn of(machine: &Machine) -> Self {
        let path = |flag: &str, default: &str| PathBuf::from(machine.flag(flag).unwrap_or(default));

        Self {
            data: path("data-dir", "/var/lib/rk"),
            state: path("state-dir", "/run/rk"),
            kubelet: path("kubelet-dir", "/var/lib/kubelet"),
            logs: path("log-dir", "/var/log"),
            cgroup_root: path("cgroup-root", &machine.cgroup_root()),
        }
    }

    /// Every test that runs pods puts an image on the machine.
    fn can_run_pods(&self) -> bool {
        let directories = [self.data.join("agent/containers/images"), self.state.join("pods")];
        directories.iter().any(|directory| !entry_names(directory).is_empty())
    }
}

/// A machine on which rk runs, at one moment.
#[derive(Debug)]
struct Node<'a> {
    machine: &'a Machine,
    layout: Layout,
    /// The process of `rk server` or `rk agent`.
    pid: i32,
    /// All processes, also those of other tests.
    processes: &'a [Process],
    expected: Expected<'a>,
}

/// Waits until the machines match the API, and then until rk is idle.
///
/// # Panics
/// With the differences, if they last. Also if pods could run, but rk is stopped on all of their machines.
pub fn audit(cluster: &Cluster) {
    let mut machines = Vec::new();
    for machine in cluster.machines().filter(|machine| Layout::of(machine).can_run_pods()) {
        match machine.audit_exemption() {
            Some(reason) => eprintln!("the audit of effects leaves out {}: {reason}", machine.name),
            None => machines.push(machine),
        }
    }
    if machines.is_empty() {
        return;
    }

    machines.retain(|machine| running_pid(machine).is_some());
    assert!(!machines.is_empty(), "rk is stopped on all nodes: start it again, or call Cluster::audit_early");

    until("the machines match the API", TIMEOUT, || {
        let found = compare(cluster, &machines)?;
        if found.is_empty() { Ok(()) } else { Err(format!("\n{}", found.join("\n"))) }
    });
    until("rk is idle", TIMEOUT, || idle::check(&machines));
}

/// The differences between one machine and the API at this moment, for the test of the audit itself.
pub fn differences(cluster: &Cluster, machine: &Machine) -> Result<Vec<String>, String> {
    compare(cluster, &[machine])
}

/// Measures once whether rk is idle on a machine, for the test of the audit itself.
pub fn check_idle(machine: &Machine) -> Result<(), String> {
    idle::check(&[machine])
}

fn compare(cluster: &Cluster, machines: &[&Machine]) -> Result<Vec<String>, String> {
    let objects = ApiObjects::read(cluster)?;
    let processes = processes::list();

    let mut found = Vec::new();
    for machine in machines {
        let layout = Layout::of(machine);
        let pid = running_pid(machine).ok_or_else(|| format!("rk has exited on {}", machine.name))?;
        let mut expected = objects.for_node(&node_name(machine, &layout));
        expected.add_omitted_containers(&layout);
        let node = Node { machine, layout, pid, processes: &processes, expected };

        let checks = [processes::check, files::check, network::check, descriptors::check];
        let differences = checks.iter().flat_map(|check| check(&node));
        found.extend(differences.map(|difference| format!("{}: {difference}", machine.name)));
    }
    Ok(found)
}

/// Checks that `rk kill-all` has left no process, cgroup or mount of the machine's pods.
///
/// # Panics
/// With what is left.
pub(crate) fn assert_nothing_is_left(machine: &Machine) {
    let layout = Layout::of(machine);

    until(&format!("rk kill-all leaves nothing on {}", machine.name), TIMEOUT, || {
        let mut left = processes::left_after_kill_all(&layout);
        left.extend(files::left_after_kill_all(&layout));
        if left.is_empty() { Ok(()) } else { Err(format!("\n{}", left.join("\n"))) }
    });
}

fn running_pid(machine: &Machine) -> Option<i32> {
    let pid = i32::try_from(machine.process.as_ref()?.pid()).ok()?;
    Process::read(pid).filter(|process| !process.is_zombie).map(|process| process.pid)
}

fn node_name(machine: &Machine, layout: &Layout) -> String {
    let restored = fs::read_to_string(layout.data.join("restored-node-name")).ok();
    let name = restored.as_deref().or(machine.flag("node-name")).unwrap_or(&machine.name);
    name.trim().to_owned()
}

/// The names in a directory. A missing directory has none.
fn entry_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// The component of `path` that follows `directory`.
fn child_name<'a>(path: &'a Path, directory: &Path) -> Option<&'a str> {
    path.strip_prefix(directory).ok()?.iter().next()?.to_str()
}
