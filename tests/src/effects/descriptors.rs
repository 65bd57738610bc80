//! Audits the open files of rk, its shims and its data plane: none is deleted, closed by its peer, or of a former pod.

use super::processes::Process;
use super::{Node, entry_names};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A shim's listener, and its connection to rk.
const SHIM_SOCKETS: usize = 2;
/// The state of a TCP socket whose peer has closed the connection, in `/proc/net/tcp`.
const CLOSE_WAIT: &str = "08";

pub(super) fn check(node: &Node<'_>) -> Vec<String> {
    let namespaces = network_namespaces(node);
    let half_closed = half_closed_sockets(node.pid);
    let own = node.processes.iter().filter(|process| process.pid == node.pid || process.is_part_of_rk(&node.layout));

    let mut found = Vec::new();
    for process in own {
        let targets = open_files(process.pid);

        for target in &targets {
            let problem = if is_deleted_from_disk(target) {
                "a deleted file"
            } else if target.starts_with("net:") && !namespaces.contains(target) {
                "the network namespace of no pod"
            } else if node.layout.pod_of(Path::new(target)).is_some_and(|uid| !node.expected.is_active(uid)) {
                "a file of no active pod"
            } else if half_closed.contains(target) {
                "a connection that its peer has closed"
            } else {
                continue;
            };
            found.push(format!("process {} ({}) keeps {problem} open: {target}", process.pid, process.name));
        }

        found.extend(check_sessions(node, process, &targets));
    }
    found
}

/// The kernel also calls a memfd deleted, and a file of procfs whose directory entry has left the cache.
fn is_deleted_from_disk(target: &str) -> bool {
    target.ends_with(" (deleted)") && !target.starts_with("/memfd:") && !target.starts_with("/proc/")
}

/// Each exec or attach session has its own connection to the shim.
fn check_sessions(node: &Node<'_>, process: &Process, targets: &[String]) -> Option<String> {
    let pod = node.expected.pods.get(process.shim_of(&node.layout)?)?;
    let probes: usize = pod.running_containers().map(|(_, container)| container.exec_probes).sum();

    let sockets = targets.iter().filter(|target| target.starts_with("socket:")).count();
    (sockets > SHIM_SOCKETS + probes).then(|| format!("the shim of pod {} has {sockets} open sockets", pod.name))
}

/// What the descriptors refer to, without the standard streams, which the test has opened.
fn open_files(pid: i32) -> Vec<String> {
    let directory = PathBuf::from(format!("/proc/{pid}/fd"));
    let numbers = entry_names(&directory).into_iter().filter(|number| !matches!(number.as_str(), "0" | "1" | "2"));

    let targets = numbers.filter_map(|number| fs::read_link(directory.join(number)).ok());
    targets.map(|target| target.to_string_lossy().into_owned()).collect()
}

/// The namespaces of the host and its pods, as descriptors name them.
fn network_namespaces(node: &Node<'_>) -> BTreeSet<String> {
    let directory = node.layout.state.join("netns");
    let mut files: Vec<PathBuf> = entry_names(&directory).iter().map(|uid| directory.join(uid)).collect();
    files.push(format!("/proc/{}/ns/net", node.pid).into());

    files.iter().filter_map(|file| fs::metadata(file).ok()).map(|file| format!("net:[{}]", file.ino())).collect()
}

/// The host's TCP sockets in the state `CLOSE_WAIT`, as descriptors name them.
fn half_closed_sockets(pid: i32) -> BTreeSet<String> {
    let mut sockets = BTreeSet::new();

    for table in ["tcp", "tcp6"] {
        let text = fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default();
        for line in text.lines() {
            let columns: Vec<&str> = line.split_whitespace().collect();
            if let [_, _, _, CLOSE_WAIT, _, _, _, _, _, inode, ..] = columns.as_slice() {
                sockets.insert(format!("socket:[{inode}]"));
            }
        }
    }
    sockets
}
