//! Audits mounts and directories: each belongs to a pod or container that still needs it.

use super::{Layout, Node, child_name, entry_names};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// A node keeps the current and the previous instance of each container.
const KEPT_INSTANCES: usize = 2;

impl Layout {
    /// The directories that have an entry for each pod, named after its UID.
    pub(super) fn pod_directories(&self) -> [PathBuf; 3] {
        [self.state.join("pods"), self.kubelet.join("pods"), self.data.join("agent/pods")]
    }

    /// Has the writable layer of each container, named after its ID.
    fn container_directory(&self) -> PathBuf {
        self.data.join("agent/containers/containers")
    }

    /// The UID of the pod whose directory contains `path`.
    pub(super) fn pod_of<'a>(&self, path: &'a Path) -> Option<&'a str> {
        self.pod_directories().iter().find_map(|directory| child_name(path, directory))
    }
}

pub(super) fn check(node: &Node<'_>) -> Vec<String> {
    [check_mounts(node), check_directories(node), check_logs(node)].concat()
}

fn check_mounts(node: &Node<'_>) -> Vec<String> {
    let mut found = Vec::new();
    let mut seen = BTreeSet::new();

    for mount in mount_points(&node.pid.to_string()) {
        let is_needed = if let Some(uid) = node.layout.pod_of(&mount) {
            node.expected.is_active(uid)
        } else if let Some(id) = child_name(&mount, &node.layout.container_directory()) {
            node.expected.owner_of(id).is_some_and(|pod| !pod.is_finished)
        } else {
            continue;
        };

        if !is_needed {
            found.push(format!("mount {} belongs to no active pod", mount.display()));
        } else if !seen.insert(mount.clone()) {
            found.push(format!("mount {} exists more than once", mount.display()));
        }
    }
    found
}

fn check_directories(node: &Node<'_>) -> Vec<String> {
    let mut unexpected = Vec::new();

    for directory in node.layout.pod_directories() {
        let uids = entry_names(&directory).into_iter().filter(|uid| !node.expected.pods.contains_key(uid));
        unexpected.extend(uids.map(|uid| directory.join(uid)));
    }

    let directory = node.layout.container_directory();
    let ids = entry_names(&directory).into_iter().filter(|id| node.expected.owner_of(id).is_none());
    unexpected.extend(ids.map(|id| directory.join(id)));

    unexpected.iter().map(|path| format!("directory {} belongs to no pod or container", path.display())).collect()
}

fn check_logs(node: &Node<'_>) -> Vec<String> {
    let pods = node.layout.logs.join("pods");
    // The names are `NAMESPACE_POD_UID`.
    let is_known = |name: &str| name.rsplit('_').next().is_some_and(|uid| node.expected.pods.contains_key(uid));

    let mut found = Vec::new();
    for name in entry_names(&pods) {
        if !is_known(&name) {
            found.push(format!("log directory {name} belongs to no pod"));
        }

        for container in entry_names(&pods.join(&name)) {
            let files = entry_names(&pods.join(&name).join(&container));
            let instances: BTreeSet<_> = files.iter().filter_map(|file| file.split('.').next()).collect();
            if instances.len() > KEPT_INSTANCES {
                found.push(format!("log directory {name}/{container} has the logs of old containers: {files:?}"));
            }
        }
    }

    let links = node.layout.logs.join("containers");
    let mut targets = BTreeSet::new();
    for name in entry_names(&links) {
        let Ok(target) = fs::read_link(links.join(&name)) else { continue };

        if !child_name(&target, &pods).is_some_and(is_known) {
            found.push(format!("log link {name} belongs to no pod"));
        } else if !targets.insert(target) {
            found.push(format!("log link {name} has the same target as another link"));
        }
    }
    found
}

pub(super) fn left_after_kill_all(layout: &Layout) -> Vec<String> {
    let containers = layout.container_directory();
    let is_left = |mount: &&PathBuf| layout.pod_of(mount).or(child_name(mount, &containers)).is_some();

    mount_points("self").iter().filter(is_left).map(|mount| format!("mount {}", mount.display())).collect()
}

/// The mount points that a process sees.
fn mount_points(process: &str) -> Vec<PathBuf> {
    let table = fs::read(format!("/proc/{process}/mountinfo")).unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    table.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from).collect()
}
