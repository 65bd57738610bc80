//! A node in a virtual machine with pure cgroup v2 and on-demand module loading, as on Debian, that boots in 1970 and
//! gets the time later.
//!
//! Everything is in one test, because an emulated machine starts slowly.

use rk_tests::guest::PATIENCE;
use rk_tests::kubectl::Kubectl;
use rk_tests::need::{self, Need};
use rk_tests::{Guest, until};

const NEEDS: &[Need] = &[Need::Kubectl, Need::Program("qemu-system-x86_64"), Need::File("/bin/busybox")];
const NAME: &str = "cgroup_v2_node_enforces_limits_and_shuts_down";

const PODS: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: small}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 20Mi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: neighbour}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 20Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: observer}
spec:
  hostPID: true
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: rk.local/busybox:test
    command: [sh, -c, "tail -f /dev/null & wait"]
    securityContext: {privileged: true}
    volumeMounts: [{name: host, mountPath: /host}]
  volumes: [{name: host, hostPath: {path: /}}]
---
apiVersion: v1
kind: Pod
metadata: {name: limited}
spec:
  containers:
  - name: main
    image: rk.local/busybox:test
    command: [sh, -c, "tail -f /dev/null & wait"]
    resources: {requests: {cpu: 100m, memory: 32Mi}, limits: {cpu: 200m, memory: 64Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: free}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: rk.local/busybox:test
    command: [sh, -c, "tail -f /dev/null & wait"]
    volumeMounts: [{name: small, mountPath: /small}, {name: neighbour, mountPath: /neighbour}]
  volumes:
  - {name: small, persistentVolumeClaim: {claimName: small}}
  - {name: neighbour, persistentVolumeClaim: {claimName: neighbour}}
---
apiVersion: v1
kind: Pod
metadata: {name: greedy}
spec:
  restartPolicy: Never
  containers:
  - name: main
    image: rk.local/busybox:test
    command: [sh, -c, "tail /dev/zero; echo the first process went on"]
    resources: {limits: {memory: 24Mi}}
"#;

/// A pod that requests an AppArmor profile that is not loaded.
const UNKNOWN_PROFILE_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: misfit}
spec:
  containers:
  - name: main
    image: rk.local/busybox:test
    command: ["true"]
    securityContext: {appArmorProfile: {type: Localhost, localhostProfile: no-such}}
"#;

#[test]
fn cgroup_v2_node_enforces_limits_and_shuts_down() {
    if !need::met(NAME, NEEDS) {
        return;
    }
    let mut guest = match Guest::start() {
        Ok(guest) => guest,
        Err(reason) => {
            skip::because!("{reason}");
            return;
        }
    };
    let kubeconfig = guest.kubeconfig();
    let kubectl = Kubectl::here(&kubeconfig);
    kubectl.until(PATIENCE, &["get", "nodes"], |text| text.contains(" Ready"));
    // Pod admission fails until the ServiceAccount exists.
    until("the pods are taken", PATIENCE, || {
        let mut apply = kubectl.command(&["apply", "-f", "-"]);
        rk_tests::process::check(&mut apply, Some(PODS)).map_err(|error| format!("{error:#}"))
    });
    for pod in ["observer", "limited", "free"] {
        kubectl.ok(&["wait", "--for=condition=Ready", &format!("pod/{pod}"), "--timeout=300s"]);
    }
    limits_are_in_force(&kubectl);
    oom_kills_the_whole_container(&kubectl);
    devices_are_closed_to_ordinary_containers(&kubectl);
    // A user namespace needs Linux 6.3 here, because the guest's volumes are on a tmpfs.
    crate::read_only_mounts::probe(&kubectl, true);
    usage_is_reported(&kubectl);
    if guest.has_apparmor_parser() {
        programs_run_under_their_profiles(&kubectl);
    } else {
        skip::because!("AppArmor is not tested: no apparmor_parser beside the kernel");
    }
    if guest.has_quotas() {
        volumes_keep_to_their_sizes(&kubectl);
    } else {
        skip::because!("volume sizes are not tested: mkfs.ext4 makes no disk with quotas here");
    }
    // Init sends SIGTERM to all processes. Containers do not receive it and are killed after their grace period. rk may
    // stop before exec reports its status.
    drop(kubectl.run(&["exec", "observer", "--", "touch", "/host/down"]));
    let answers = guest.ended();
    assert!(answers.contains("all shims gone"), "{answers}");
    if guest.has_quotas() {
        let projects = guest.projects();
        let [neighbour] = projects.as_slice() else { panic!("one volume is left: {projects:?}") };
        assert!(neighbour.bytes >= 10 << 20 && neighbour.limit == 20 << 20, "{neighbour:?}");
    }
}

/// The files of a pod's only container's cgroup, as the observer sees them.
fn cgroup(kubectl: &Kubectl<'_>, pod: &str, class: &str, file: &str) -> String {
    let path = "jsonpath={.metadata.uid} {.status.containerStatuses[0].containerID}";
    let ids = kubectl.ok(&["get", "pod", pod, "-o", path]);
    let (uid, container) = ids.split_once(" rk://").expect("an ID of rk's");
    let path = format!("/host/sys/fs/cgroup/kubepods/{class}/pod{uid}/{container}/{file}");
    kubectl.ok(&["exec", "observer", "--", "cat", &path]).trim().to_owned()
}

fn limits_are_in_force(kubectl: &Kubectl<'_>) {
    let mounts = kubectl.ok(&["exec", "observer", "--", "cat", "/proc/1/mounts"]);
    assert!(mounts.contains(" /sys/fs/cgroup cgroup2 ") && !mounts.contains(" cgroup rw"), "{mounts}");
    let limited = |file| cgroup(kubectl, "limited", "burstable", file);
    assert_eq!(limited("cpu.max"), "20000 100000");
    assert_eq!(limited("memory.max"), (64 << 20).to_string());
    assert_eq!(limited("memory.swap.max"), "0");
    assert_eq!(cgroup(kubectl, "free", "besteffort", "memory.max"), "max");
    assert_eq!(cgroup(kubectl, "free", "besteffort", "memory.swap.max"), "0", "no limit is no leave to swap");
    let all = ["exec", "observer", "--", "cat", "/host/sys/fs/cgroup/kubepods/memory.max"];
    assert!(kubectl.ok(&all).trim().parse::<u64>().is_ok(), "all pods together leave some memory to the machine");
    // In its own cgroup namespace the container's cgroup is the root; an exec in another cgroup would show another
    // path.
    assert_eq!(kubectl.ok(&["exec", "limited", "--", "cat", "/proc/self/cgroup"]), "0::/\n");
    assert_eq!(kubectl.ok(&["exec", "limited", "--", "cat", "/sys/fs/cgroup/cpu.max"]), "20000 100000\n");
    kubectl.fails(&["exec", "limited", "--", "mkdir", "/sys/fs/cgroup/own"], None);
}

fn oom_kills_the_whole_container(kubectl: &Kubectl<'_>) {
    let path = "jsonpath={.status.containerStatuses[0].state.terminated['reason','exitCode']}";
    kubectl.until(PATIENCE, &["get", "pod", "greedy", "-o", path], |text| text == "OOMKilled 137");
    assert!(!kubectl.ok(&["logs", "greedy"]).contains("went on"));
}

fn devices_are_closed_to_ordinary_containers(kubectl: &Kubectl<'_>) {
    // No container may open `/dev/mem`, but every container may open `/dev/null`.
    let script = "cd /tmp; busybox mknod memory c 1 1; busybox mknod null c 1 3; \
                  (: <memory) 2>/dev/null && echo memory; (: <null) && echo null; (: >null) && echo written";
    assert_eq!(kubectl.ok(&["exec", "limited", "--", "sh", "-c", script]), "null\nwritten\n");
    assert_eq!(kubectl.ok(&["exec", "observer", "--", "sh", "-c", script]), "memory\nnull\nwritten\n");
}

fn programs_run_under_their_profiles(kubectl: &Kubectl<'_>) {
    let profile = |pod: &str, process: &str| {
        kubectl.ok(&["exec", pod, "--", "cat", &format!("/proc/{process}/attr/apparmor/current")])
    };
    assert_eq!(profile("limited", "1"), "rk-default (enforce)\n");
    assert_eq!(profile("limited", "self"), "rk-default (enforce)\n", "a program that joins has the container's");
    assert_eq!(profile("observer", "self"), "unconfined\n", "privileged containers have none");
    kubectl.ok_with(&["apply", "-f", "-"], UNKNOWN_PROFILE_POD);
    let path = "jsonpath={.status.containerStatuses[0].state.waiting['reason','message']}";
    let told = "apparmor profile not found no-such";
    kubectl.until(PATIENCE, &["get", "pod", "misfit", "-o", path], |text| {
        text.starts_with("CreateContainerError") && text.ends_with(told)
    });
}

fn usage_is_reported(kubectl: &Kubectl<'_>) {
    let text = kubectl.ok(&["get", "--raw", "/api/v1/nodes/guest/proxy/stats/summary"]);
    let summary: serde_json::Value = serde_json::from_str(&text).expect("the summary is JSON");
    let pods = summary["pods"].as_array().expect("a list of pods");
    let pod = pods.iter().find(|pod| pod["podRef"]["name"] == "limited").expect("the pod is in it");
    let usage = &pod["containers"][0];
    assert!(usage["memory"]["workingSetBytes"].as_u64() > Some(0), "{usage}");
    assert!(usage["cpu"]["usageCoreNanoSeconds"].as_u64() > Some(0), "{usage}");
}

/// Afterwards only the neighbour's volume remains on the disk, with 10 MiB.
fn volumes_keep_to_their_sizes(kubectl: &Kubectl<'_>) {
    let in_pod = |script: &str| kubectl.ok(&["exec", "free", "--", "sh", "-c", script]);
    // Avoid `df`: busybox's reports only the first of several volumes on one disk.
    let told = in_pod(
        "stat -f -c '%b %S' /small; dd if=/dev/zero of=/small/all bs=1M count=25 2>&1; \
         dd if=/dev/zero of=/neighbour/some bs=1M count=10 2>&1 && echo the neighbour goes on",
    );
    assert!(told.starts_with("5120 4096\n"), "20 MiB: {told}");
    assert!(told.contains("/small/all': Disk quota exceeded") && told.contains("the neighbour goes on"), "{told}");

    let larger = r#"{"spec": {"resources": {"requests": {"storage": "30Mi"}}}}"#;
    kubectl.ok(&["patch", "pvc", "small", "--patch", larger]);
    kubectl.ok(&["wait", "--for=jsonpath={.status.capacity.storage}=30Mi", "pvc/small", "--timeout=300s"]);
    let told = in_pod("stat -f -c '%b %S' /small; dd if=/dev/zero of=/small/more bs=1M count=5 2>&1 && echo written");
    assert!(told.starts_with("7680 4096\n") && told.ends_with("written\n"), "{told}");

    let volume = kubectl.ok(&["get", "pvc", "small", "-o", "jsonpath={.spec.volumeName}"]);
    kubectl.ok(&["delete", "pod/free", "pvc/small"]);
    kubectl.ok(&["wait", "--for=delete", &format!("pv/{volume}"), "--timeout=300s"]);
}
