//! Tests the audit itself: it reports each kind of leftover that this test plants on a node.

use nix::sys::signal::Signal;
use rk_tests::process::{Background, check};
use rk_tests::{Cluster, effects, need, until, workload};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Each entry has a script that plants a leftover, a script that removes it, and a part of the audit's report. The scripts
/// run on the node's host, in its directory.
const LEFTOVERS: &[(&str, &str, &str)] = &[
    ("mkdir kubelet/pods/gone", "rmdir kubelet/pods/gone", "kubelet/pods/gone belongs to no pod"),
    ("mkdir log/pods/default_old_gone", "rmdir log/pods/default_old_gone", "log directory default_old_gone"),
    (
        "mkdir run/pods/gone && mount -t tmpfs none run/pods/gone",
        "umount run/pods/gone && rmdir run/pods/gone",
        "run/pods/gone belongs to no active pod",
    ),
    ("touch run/netns/gone", "rm run/netns/gone", "network namespace gone belongs to no active pod"),
    ("ip link add left master rk0 type veth", "ip link delete left", "have these bridge ports"),
    ("mkdir \"$CGROUP/kubepods/podgone\"", "rmdir \"$CGROUP/kubepods/podgone\"", "cgroup kubepods/podgone"),
    (
        "nft 'table ip left { chain left { ip daddr { 10.42.0.99, 10.43.0.99 } drop; }; }'",
        "nft delete table ip left",
        "10.42.0.99, which is the address of no pod",
    ),
    ("rm data/server/db/LOCK", "true", "keeps a deleted file open"),
];

#[test]
fn audit_reports_planted_leftovers() {
    if !need::met("audit_reports_planted_leftovers", &[need::CLUSTER, super::PROGRAMS].concat()) {
        return;
    }
    let mut cluster = Cluster::ready();
    cluster.kubectl(|kubectl| {
        kubectl.until(TIMEOUT, &["get", "serviceaccount", "default"], |_| true);
        kubectl.ok_with(&["create", "-f", "-"], &workload::client("idle", "server"));
        kubectl.ok(&["wait", "--for=condition=Ready", "pod/idle", "--timeout=60s"]);
    });
    effects::audit(&cluster);

    LEFTOVERS.iter().for_each(|(plant, ..)| run(&cluster, plant));
    let exec = cluster.kubectl(|kubectl| kubectl.command(&["exec", "idle", "--", "tail", "-f", "/dev/null"]));
    let exec = Background::start(exec, &cluster.server.folder.join("exec.log"));

    let mut expected: Vec<&str> = LEFTOVERS.iter().map(|(.., report)| *report).collect();
    expected.extend([
        "10.43.0.99, which is the cluster IP of no Service",
        "execs that have not ended",
        "3 open sockets",
    ]);
    until("the audit reports all leftovers", TIMEOUT, || {
        let report = effects::differences(&cluster, &cluster.server)?.join("\n");
        let missing: Vec<_> = expected.iter().filter(|part| !report.contains(**part)).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?} is not in:\n{report}")) }
    });
    drop(exec);
    LEFTOVERS.iter().for_each(|(_, remove, _)| run(&cluster, remove));

    assert_load_is_not_idle(&cluster);

    // The restart closes the deleted file, and the deletion ends the exec.
    cluster.server.stop(Signal::SIGTERM);
    cluster.server.start();
    cluster.api_answers();
    cluster.kubectl(|kubectl| kubectl.ok(&["delete", "pod", "idle"]));
}

fn assert_load_is_not_idle(cluster: &Cluster) {
    let mut load = cluster.server.host.command("curl");
    load.args(["--silent", "--insecure", "--noproxy", "*", "--header", "Connection: close", "--output", "/dev/null"]);
    load.arg(format!("{}/readyz?[1-100000]", cluster.server.url()));
    let _load = Background::start(load, &cluster.server.folder.join("load.log"));

    until("the audit reports the CPU time", TIMEOUT, || effects::check_idle(&cluster.server).err().ok_or("rk is idle"));
}

fn run(cluster: &Cluster, script: &str) {
    let root = cluster.server.cgroup_root();
    let script =
        format!("CGROUP=/sys/fs/cgroup/pids{root}; test -d \"$CGROUP\" || CGROUP=/sys/fs/cgroup{root}; {script}");

    let mut command = cluster.server.host.command("sh");
    check(command.args(["-c", &script]).current_dir(&cluster.server.folder), None).expect("the script succeeds");
}
