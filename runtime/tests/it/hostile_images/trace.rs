//! Records the opens of a process tree with `strace`, and finds those that an image has caused outside the store.
//!
//! `strace` reports the file that the kernel opened, after all links. The worker begins with harmless images. What the
//! node opens for those is allowed for all images, so the test needs no list of the runtime's own files.

use std::collections::HashSet;
use std::fs::File;
use std::path::Path;
use std::process::Command;

/// The directory of the node's store, state, logs and volumes, below the test's directory.
pub(super) const NODE_DIR: &str = "node";
/// The label of the steps that use only harmless images.
pub(super) const BASELINE: &str = "baseline";
/// With a user namespace, the shim moves the container's root to this path, in a mount namespace of its own.
const STAGED_ROOT: &str = "/dev/shm/rootfs";
/// Libraries read files here at any time, for example when a thread starts. An open through a link such as
/// `/proc/self/root` shows the path that the link leads to.
const KERNEL_DIRS: [&str; 2] = ["/proc/", "/sys/"];
const LABEL_PREFIX: &str = "/rk-test-label/";

/// The caller adds the program to trace.
pub(super) fn strace(log: &Path) -> Command {
    let mut command = Command::new("strace");
    command.args(["--follow-forks", "--seccomp-bpf", "--decode-fds=path", "--quiet=all", "--signal=none"]);
    // With a filter on the status, each call is on one line.
    command.args(["--trace=?open,?creat,openat,openat2,pivot_root", "--status=successful,failed"]);
    command.arg("--output").arg(log);
    command
}

/// Labels the opens that follow in the trace.
pub(super) fn label(text: &str) {
    File::open(format!("{LABEL_PREFIX}{text}")).unwrap_err();
}

/// Describes each open of an image's device, or of a file that no image may lead to.
pub(super) fn check(trace: &str, dir: &Path) -> Vec<String> {
    let node_dir = dir.join(NODE_DIR);
    let mut label = BASELINE;
    let mut allowed = HashSet::new();
    let mut containers = HashSet::new();
    let mut opens_in_store = 0;
    let mut findings = Vec::new();

    for line in trace.lines() {
        let Some((pid, line)) = line.split_once(' ') else { continue };
        let Some((call, result)) = line.trim_start().rsplit_once(" = ") else { continue };
        if let Some((_, rest)) = call.split_once(LABEL_PREFIX) {
            label = rest.split('"').next().unwrap();
        }
        if call.starts_with("pivot_root") && result == "0" {
            containers.insert(pid);
        }
        // The devices of the images have no driver, and their FIFOs have no reader.
        if result.starts_with("-1 ENXIO") {
            findings.push(format!("{label}: opened a device or FIFO of the image: {call:.300}"));
        }

        let Some(path) = opened_path(result) else { continue };
        if Path::new(path).starts_with(&node_dir) || Path::new(path).starts_with(STAGED_ROOT) {
            opens_in_store += 1;
        } else if containers.contains(pid) {
            // The path is relative to the container's root. The decoy detects an escape from there.
        } else if label == BASELINE {
            allowed.insert(without_ids(path));
        } else if !allowed.contains(&without_ids(path)) && !KERNEL_DIRS.iter().any(|dir| path.starts_with(dir)) {
            findings.push(format!("{label}: opened {path:.300} outside the store: {call:.300}"));
        }
    }

    if label == BASELINE || containers.is_empty() || opens_in_store == 0 {
        findings.push(format!("the trace lacks the worker's labels, containers or opens: {trace:.1000}"));
    }
    findings
}

/// The path in a result such as `3</etc/passwd>`.
fn opened_path(result: &str) -> Option<&str> {
    let (_, rest) = result.split_once('<')?;
    Some(rest.rsplit_once('>')?.0)
}

/// Replaces the IDs of processes, file descriptors, namespaces and containers.
fn without_ids(path: &str) -> String {
    let is_id = |word: &str| word.chars().all(|char| char.is_ascii_hexdigit());
    let words = path.split(['/', '-', '[', ']']).map(|word| if is_id(word) { "" } else { word });
    words.collect::<Vec<_>>().join("/")
}

#[test]
fn reports_only_new_files_outside_the_store_and_the_container() {
    let trace = r#"1 openat(AT_FDCWD</>, "/run/netns/cni-1a", O_RDONLY) = 3</run/netns/cni-1a>
1 open("/rk-test-label/image 1", O_RDONLY) = -1 ENOENT (No such file or directory)
2 openat(AT_FDCWD</>, "/run/netns/cni-2b", O_RDONLY) = 3</run/netns/cni-2b>
2 open("/t/node/file", O_RDONLY) = 3</t/node/file>
2 open("/t/node/link", O_RDONLY) = 3</etc/shadow>
2 open("/t/node/device", O_RDONLY) = -1 ENXIO (No such device or address)
3 pivot_root(".", ".") = 0
3 open("/etc/passwd", O_RDONLY) = 3</etc/passwd>"#;
    let expected = [
        r#"image 1: opened /etc/shadow outside the store: open("/t/node/link", O_RDONLY)"#,
        r#"image 1: opened a device or FIFO of the image: open("/t/node/device", O_RDONLY)"#,
    ];
    assert_eq!(check(trace, Path::new("/t")), expected);
}
