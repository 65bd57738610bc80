//! Audits processes and cgroups: each running container has its process, and nothing else runs or has a cgroup.

use super::{Layout, Node, child_name, entry_names};
use std::fs;
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub(super) struct Process {
    pub(super) pid: i32,
    parent: i32,
    pub(super) name: String,
    arguments: Vec<String>,
    pub(super) is_zombie: bool,
    cgroup: PathBuf,
}

impl Process {
    /// Returns `None` if the process has exited.
    pub(super) fn read(pid: i32) -> Option<Self> {
        let read = |file: &str| fs::read(format!("/proc/{pid}/{file}")).ok();
        let text = |file: &str| Some(String::from_utf8_lossy(&read(file)?).into_owned());

        let stat = text("stat")?;
        let (start, rest) = stat.rsplit_once(") ")?;
        let (_, name) = start.split_once(" (")?;
        let mut fields = rest.split(' ');
        let is_zombie = fields.next()? == "Z";
        let parent = fields.next()?.parse().ok()?;

        // With cgroup v1, the unified hierarchy is not rk's.
        let cgroups = text("cgroup")?;
        let in_v1 = cgroups.lines().find_map(|line| line.split_once(":pids:")).map(|(_, path)| path);
        let cgroup = in_v1.or_else(|| cgroups.lines().find_map(|line| line.strip_prefix("0::")))?;

        let arguments = text("cmdline")?.split_terminator('\0').map(str::to_owned).collect();
        Some(Self { pid, parent, name: name.to_owned(), arguments, is_zombie, cgroup: cgroup.into() })
    }

    /// The pod's UID, if this is a shim of the machine or a fork of one.
    pub(super) fn shim_of(&self, layout: &Layout) -> Option<&str> {
        let [_, command, directory, ..] = self.arguments.as_slice() else { return None };
        child_name(Path::new(directory), &layout.state.join("pods")).filter(|_| command == "shim")
    }

    /// Whether this is a shim or a data plane process of the machine.
    pub(super) fn is_part_of_rk(&self, layout: &Layout) -> bool {
        self.shim_of(layout).is_some() || self.cgroup.starts_with(layout.cgroup_root.join("data-plane"))
    }

    fn describe(&self) -> String {
        format!("process {} ({}: {})", self.pid, self.name, self.arguments.join(" "))
    }
}

pub(super) fn list() -> Vec<Process> {
    let pids = entry_names(Path::new("/proc")).into_iter().filter_map(|name| name.parse().ok());
    pids.filter_map(Process::read).collect()
}

pub(super) fn check(node: &Node<'_>) -> Vec<String> {
    [check_containers(node), check_other_processes(node), check_cgroups(node)].concat()
}

/// A container's main process and each exec are children of the shim. Their own children are the container's business.
fn check_containers(node: &Node<'_>) -> Vec<String> {
    let mut found = Vec::new();

    for (uid, pod) in &node.expected.pods {
        let shims = node.processes.iter().filter(|process| process.name == "rk-shim");
        let shims: Vec<i32> =
            shims.filter(|shim| shim.shim_of(&node.layout) == Some(uid)).map(|shim| shim.pid).collect();

        for (id, container) in pod.running_containers() {
            let inside = node.processes.iter().filter(|process| process.cgroup.iter().any(|part| part == id.as_str()));
            let started: Vec<_> =
                inside.filter(|process| shims.contains(&process.parent)).map(Process::describe).collect();

            let name = format!("container {} of pod {}", container.name, pod.name);
            if started.is_empty() {
                found.push(format!("{name} is reported as running, but has no process"));
            } else if started.len() > 1 + container.exec_probes {
                found.push(format!("{name} has processes of probes, hooks or execs that have not ended: {started:?}"));
            }
        }
    }
    found
}

fn check_other_processes(node: &Node<'_>) -> Vec<String> {
    let layout = &node.layout;
    let parents = node.processes.iter().filter(|process| process.is_part_of_rk(layout) || process.pid == node.pid);
    let parents: Vec<i32> = parents.map(|process| process.pid).collect();

    let problem = |process: &Process| {
        if process.is_zombie {
            return parents.contains(&process.parent).then_some("was not reaped");
        }

        if let Some(uid) = process.shim_of(layout) {
            if !node.expected.is_active(uid) {
                return Some("is the shim of no active pod");
            }
            return (!process.cgroup.starts_with(&layout.cgroup_root)).then_some("is outside the node's cgroups");
        }

        let (uid, container_id) = pod_and_container(process.cgroup.strip_prefix(&layout.cgroup_root).ok()?)?;
        let pod = node.expected.pods.get(uid);
        let container = pod.zip(container_id).and_then(|(pod, id)| pod.containers.get(id));
        (!container.is_some_and(|container| container.is_running)).then_some("belongs to no running container")
    };
    node.processes
        .iter()
        .filter_map(|process| problem(process).map(|text| format!("{} {text}", process.describe())))
        .collect()
}

fn check_cgroups(node: &Node<'_>) -> Vec<String> {
    let is_expected = |cgroup: &Path| {
        let Some((uid, container_id)) = pod_and_container(cgroup) else { return true };
        let Some(pod) = node.expected.pods.get(uid) else { return false };
        container_id.is_none_or(|id| pod.containers.contains_key(id))
    };

    let unexpected = cgroups(&node.layout).into_iter().filter(|cgroup| !is_expected(cgroup));
    unexpected.map(|cgroup| format!("cgroup {} belongs to no pod or container", cgroup.display())).collect()
}

pub(super) fn left_after_kill_all(layout: &Layout) -> Vec<String> {
    let is_left = |process: &&Process| process.is_part_of_rk(layout) || process.cgroup.starts_with(&layout.cgroup_root);
    let processes = list();

    let alive = processes.iter().filter(|process| !process.is_zombie);
    let mut left: Vec<String> = alive.filter(is_left).map(Process::describe).collect();
    left.extend(cgroups(layout).iter().map(|cgroup| format!("cgroup {}", cgroup.display())));
    left
}

/// Reads `kubepods/[CLASS/]podUID[/CONTAINER]`, relative to the machine's cgroup root.
fn pod_and_container(cgroup: &Path) -> Option<(&str, Option<&str>)> {
    let mut parts = cgroup.iter().filter_map(|part| part.to_str());
    let uid = parts.find_map(|part| part.strip_prefix("pod"))?;
    Some((uid, parts.next()))
}

/// All cgroups below the machine's cgroup root, relative to it.
fn cgroups(layout: &Layout) -> Vec<PathBuf> {
    let v1 = Path::new("/sys/fs/cgroup/pids");
    let hierarchy = if v1.join("tasks").exists() { v1 } else { Path::new("/sys/fs/cgroup") };
    let root = hierarchy.join(layout.cgroup_root.strip_prefix("/").unwrap_or(&layout.cgroup_root));

    let mut found = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(parent) = pending.pop() {
        let children = entry_names(&root.join(&parent)).into_iter().map(|name| parent.join(name));
        for child in children.filter(|child| root.join(child).is_dir()) {
            found.push(child.clone());
            pending.push(child);
        }
    }
    found
}
