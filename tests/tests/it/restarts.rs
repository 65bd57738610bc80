//! Crashes, restarts and network partitions: running pods continue, and the cluster recovers automatically.

use nix::sys::signal::Signal;
use rk_tests::cluster::Machine;
use rk_tests::kubectl::Kubectl;
use rk_tests::need::Need;
use rk_tests::process::Background;
use rk_tests::workload::Web;
use rk_tests::{Cluster, need};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
/// What an agent logs when it starts without a server.
const OFFLINE_START_MESSAGE: &str = "starting pods from the offline cache";
const PATIENT: Duration = Duration::from_secs(5);
/// Both ends close a tunnel after 25 to 28 s of silence; the rest is a margin for a busy machine.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(45);

/// A pod that prints "up" once and then sleeps.
fn pod(name: &str, node: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  nodeName: {node}\n  terminationGracePeriodSeconds: 1\n  containers:\n  - name: main\n    image: rk.local/busybox:test\n    imagePullPolicy: Never\n    command: [sh, -c, \"echo up; exec tail -f /dev/null\"]\n"
    )
}

/// A server and an agent called edge, each with a running pod.
fn two_nodes(server_flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(server_flags).with_busybox();
    cluster.server.start();
    cluster.api_answers();
    let archive = cluster.server.data_dir().join("agent/images/busybox.tar");
    let agent = cluster.agent_with("edge", &[], |agent| {
        let images = agent.data_dir().join("agent/images");
        std::fs::create_dir_all(&images).expect("make the images folder");
        std::fs::copy(&archive, images.join("busybox.tar")).expect("copy the image");
    });
    assert!(agent.process.is_some());
    cluster.node_ready("edge");
    cluster.node_ready("server");
    cluster.kubectl(|kubectl| {
        for node in ["server", "edge"] {
            kubectl.ok_with(&["apply", "-f", "-"], &pod(&format!("on-{node}"), node));
        }
        for node in ["server", "edge"] {
            kubectl.ok(&["wait", "--for=condition=Ready", &format!("pod/on-{node}"), "--timeout=60s"]);
        }
    });
    cluster
}

/// Container id and restart count of a pod's container.
fn container(kubectl: &Kubectl<'_>, pod: &str) -> String {
    let path = "-o=jsonpath={.status.containerStatuses[0].containerID} {.status.containerStatuses[0].restartCount}";
    kubectl.ok(&["get", "pod", pod, path])
}

/// The times at which the nodes and pods became Ready.
fn ready_since(kubectl: &Kubectl<'_>) -> String {
    let time = "{.status.conditions[?(@.type=='Ready')].lastTransitionTime}";
    kubectl.ok(&["get", "nodes,pods", &format!("-o=jsonpath={{range .items[*]}}{{.metadata.name}} {time} {{end}}")])
}

fn answers(kubectl: &Kubectl<'_>, pod: &str) {
    kubectl.until(TIMEOUT, &["logs", pod], |text| text == "up\n");
    kubectl.until(TIMEOUT, &["exec", pod, "--", "echo", "hi"], |text| text == "hi\n");
}

/// The service-account token in a pod.
fn token_of(kubectl: &Kubectl<'_>, pod: &str) -> String {
    kubectl.ok(&["exec", pod, "--", "cat", "/var/run/secrets/kubernetes.io/serviceaccount/token"])
}

/// Lines of a log at warning or error level.
fn warnings_and_errors(log: &str) -> Vec<&str> {
    log.lines().filter(|line| line.contains("WARN") || line.contains("ERROR")).collect()
}

/// Starts rk right after `kill -9`, while the old process may still hold its ports and locks.
fn kill_and_start_at_once(machine: &mut Machine) {
    let killed = machine.process.take().expect("it runs");
    killed.signal(Signal::SIGKILL);
    machine.start();
}

#[test]
fn pods_survive_agent_and_server_crashes() {
    if !need::met("pods_survive_agent_and_server_crashes", &[need::CLUSTER, &[Need::Program("curl")]].concat()) {
        return;
    }
    let mut cluster = two_nodes(&[]);
    let before = cluster.kubectl(|kubectl| [container(kubectl, "on-server"), container(kubectl, "on-edge")]);
    cluster.kubectl(|kubectl| answers(kubectl, "on-edge"));

    kill_and_start_at_once(&mut cluster.agents[0]);
    cluster.kubectl(|kubectl| answers(kubectl, "on-edge"));

    kill_and_start_at_once(&mut cluster.server);
    cluster.api_answers();
    cluster.kubectl(|kubectl| {
        answers(kubectl, "on-edge");
        answers(kubectl, "on-server");
        // A new pod shows that the agent's watches have reconnected.
        kubectl.ok_with(&["apply", "-f", "-"], &pod("later", "edge"));
        kubectl.ok(&["wait", "--for=condition=Ready", "pod/later", "--timeout=60s"]);
        assert_eq!([container(kubectl, "on-server"), container(kubectl, "on-edge")], before);
    });
    let log = cluster.agents[0].log();
    let complaints = warnings_and_errors(&log);
    assert!(complaints.len() < 40, "the agent's log is spammed:\n{}", complaints.join("\n"));
    offline_node_restarts_its_pods(&mut cluster);
}

/// The agent's machine reboots without a network. One of its two pods is deleted before the server is reachable again.
fn offline_node_restarts_its_pods(cluster: &mut Cluster) {
    let web = Web { name: "web", replicas: 1, node_port: None, place: "nodeName: edge", lingers: 0 };
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["create", "-f", "-"], &web.manifest());
        kubectl.ok(&["create", "ingress", "web", "--rule", "shop.example/*=web:80"]);
    });
    ingress_responds(&cluster.agents[0]);
    cluster.agents[0].stop(Signal::SIGTERM);
    cluster.network().set_link(&cluster.agents[0].host, false);
    rk_tests::process::check(&mut cluster.agents[0].kill_all(), None).expect("all of its pods end");
    let folder = cluster.agents[0].folder.clone();
    for lost in ["run", "log"] {
        std::fs::remove_dir_all(folder.join(lost)).expect("clear what a restart of the machine clears");
    }
    cluster.agents[0].start();
    for pod in ["on-edge", "later"] {
        rk_tests::until("the pod runs without a server", TIMEOUT, || {
            if logs_of(&folder, &format!("default_{pod}_")).contains(" up\n") {
                Ok(())
            } else {
                Err(cluster.agents[0].log())
            }
        });
    }
    ingress_responds(&cluster.agents[0]);
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["delete", "pod", "later", "--force", "--grace-period=0"]);
        cluster.network().set_link(&cluster.agents[0].host, true);
        answers(kubectl, "on-edge");
    });
    rk_tests::until("the deleted pod ends", TIMEOUT, || {
        let left = logs_of(&folder, "default_later_");
        if left.is_empty() { Ok(()) } else { Err(left) }
    });
}

fn ingress_responds(machine: &Machine) {
    let page = rk_tests::until("the Ingress responds", TIMEOUT, || {
        let mut curl = machine.host.command("curl");
        curl.args(["-sSf", "--noproxy", "*", "-m2", "-H", "Host: shop.example", &machine.host.address]);
        rk_tests::process::check(&mut curl, None)
    });
    assert!(page.starts_with("web-"), "{page}");
}

/// The container logs of the pod whose log directory has this prefix.
fn logs_of(machine: &Path, pod: &str) -> String {
    let entries = |folder: &Path| std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_of = |path: &Path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(pod));
    let pods = entries(&machine.join("log/pods")).filter(|path| is_of(path));
    pods.flat_map(|path| entries(&path.join("main")))
        .map(|log| std::fs::read_to_string(log).unwrap_or_default())
        .collect()
}

#[test]
fn alone_agent_and_server_stop_gracefully_and_restart_unchanged() {
    if !need::met("alone_agent_and_server_stop_gracefully_and_restart_unchanged", need::CLUSTER) {
        return;
    }
    let mut cluster = two_nodes(&[]);
    let before = cluster.kubectl(|kubectl| [container(kubectl, "on-server"), container(kubectl, "on-edge")]);
    let token = cluster.kubectl(|kubectl| token_of(kubectl, "on-edge"));
    let ready = cluster.kubectl(ready_since);
    secrets_are_private(&cluster.server.data_dir().join("server"));
    secrets_are_private(&cluster.agents[0].data_dir().join("agent/pki"));
    for machine in [&mut cluster.agents[0], &mut cluster.server] {
        let mut process = machine.process.take().expect("it runs");
        let asked = Instant::now();
        let status = process.end(Signal::SIGTERM);
        assert!(asked.elapsed() < PATIENT, "took {:?} to stop: {}", asked.elapsed(), machine.log());
        assert!(status.success(), "{status}: {}", machine.log());
        let log = machine.log();
        assert!(!log.contains("ERROR") && !log.contains("did not stop in time"), "{log}");
    }
    // The agent starts first. It runs without its server and logs that once.
    cluster.agents[0].start();
    let log = cluster.agents[0].folder.join("rk.log");
    rk_tests::until("the agent says that it goes on", TIMEOUT, || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        if text.contains(OFFLINE_START_MESSAGE) { Ok(()) } else { Err(text) }
    });
    cluster.server.start();
    cluster.api_answers();
    cluster.kubectl(|kubectl| {
        answers(kubectl, "on-edge");
        answers(kubectl, "on-server");
        assert_eq!([container(kubectl, "on-server"), container(kubectl, "on-edge")], before);
        // Readiness never changed, so Services and other watchers saw nothing.
        assert_eq!(ready_since(kubectl), ready);
        let events = "--field-selector=involvedObject.kind=Pod,reason=NodeNotReady";
        assert_eq!(kubectl.ok(&["get", "events", events, "-o=name"]), "");
        // Omit the kubeconfig, whose client certificate would take precedence over the token.
        let url = format!("--server=https://{}:6443", cluster.server.host.address);
        let mut whoami = cluster.server.host.command("kubectl");
        whoami.args(["--kubeconfig=/dev/null", "--insecure-skip-tls-verify", &url, "--token", &token]);
        whoami.args(["auth", "whoami", "-o=jsonpath={.status.userInfo.username}"]);
        let user = rk_tests::process::check(&mut whoami, None).expect("the token is still good");
        assert_eq!(user, "system:serviceaccount:default:default");
    });
    assert_eq!(cluster.agents[0].log().matches(OFFLINE_START_MESSAGE).count(), 1);
}

#[test]
fn agent_with_drbd_tools_stops_its_pods_and_exits_at_host_shutdown() {
    if !need::met("agent_with_drbd_tools_stops_its_pods_and_exits_at_host_shutdown", need::CLUSTER) {
        return;
    }

    let mut cluster = Cluster::start(&["--disable-agent"]);
    let agent = cluster.prepare_agent("edge", &[]);
    let programs = agent.folder.join("bin");
    std::fs::create_dir(&programs).expect("create the directory");
    // A busy systemd responds only after the deadline of an ordinary stop.
    let systemd_delay = Duration::from_secs(5);
    let systemctl = "[ $1 != list-jobs ] || sleep 5; echo 1 shutdown.target start waiting";
    crate::install::script_at(&programs.join("systemctl"), systemctl);
    crate::install::script_at(&programs.join("drbdsetup"), "");
    agent.lay_down_busybox();
    agent.start_with_programs(&programs);
    cluster.node_ready("edge");

    // The pod ignores SIGTERM, and its grace period is longer than the deadline of an ordinary stop.
    let grace = Duration::from_secs(6);
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], &pod("slow", "edge").replace("Seconds: 1", "Seconds: 6"));
        kubectl.ok(&["wait", "--for=condition=Ready", "pod/slow", "--timeout=60s"]);
    });

    cluster.agents[0].exempt_from_audit("its host shuts down");
    let signalled = Instant::now();
    let status = cluster.agents[0].process.take().expect("it runs").end(Signal::SIGTERM);
    let log = cluster.agents[0].log();

    assert!(status.success() && signalled.elapsed() >= systemd_delay + grace, "{status}: {log}");
    assert!(log.contains("stopping because the host is shutting down") && !log.contains("did not stop"), "{log}");
}

#[test]
fn agent_waiting_for_its_server_stops_on_signal() {
    if !need::met("agent_waiting_for_its_server_stops_on_signal", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::ready();
    cluster.agent("edge", &["--no-offline-start"]);
    cluster.node_ready("edge");
    cluster.audit_early();
    cluster.server.stop(Signal::SIGTERM);
    let agent = &mut cluster.agents[0];
    agent.stop(Signal::SIGTERM);
    std::fs::remove_file(agent.folder.join("rk.log")).expect("remove the log");
    agent.start();
    rk_tests::until("it has its certificates", TIMEOUT, || {
        agent.log().contains("joined").then_some(()).ok_or("not yet")
    });
    let status = agent.process.take().expect("it runs").end(Signal::SIGTERM);
    assert!(status.success(), "{status}: {}", agent.log());
}

/// Checks that the directory, or every file in it, is accessible only to root.
fn secrets_are_private(folder: &Path) {
    let mode = |path: &Path| path.metadata().expect("ask for the mode").permissions().mode() & 0o777;
    if mode(folder) & 0o077 == 0 {
        return;
    }
    for entry in std::fs::read_dir(folder).expect("read the folder") {
        let path = entry.expect("read the folder").path();
        let mode = mode(&path);
        assert!(path.is_dir() || mode & 0o077 == 0, "{} has mode {mode:o}", path.display());
        if path.is_dir() {
            secrets_are_private(&path);
        }
    }
}

#[test]
fn partitioned_node_becomes_not_ready_and_recovers() {
    if !need::met("partitioned_node_becomes_not_ready_and_recovers", need::CLUSTER) {
        return;
    }
    let cluster = two_nodes(&["--node-monitor-grace-period=25s"]);
    let before = cluster.kubectl(|kubectl| container(kubectl, "on-edge"));
    let follow = cluster.server.folder.join("follow.log");
    let mut follow = cluster.kubectl(|kubectl| Background::start(kubectl.command(&["logs", "-f", "on-edge"]), &follow));
    rk_tests::until("the log is followed", TIMEOUT, || if follow.log() == "up\n" { Ok(()) } else { Err(follow.log()) });
    cluster.network().set_link(&cluster.agents[0].host, false);
    let cut = Instant::now();
    let refusal = cluster.kubectl(|kubectl| kubectl.fails(&["logs", "on-edge"], None));
    println!("logs behind a cut link fail after {:?}: {refusal}", cut.elapsed());
    assert!(cut.elapsed() < TUNNEL_TIMEOUT, "{:?}", cut.elapsed());
    // The error names either the tunnel or the request on it, whichever fails first.
    assert!(refusal.contains("ServiceUnavailable") && refusal.contains("was lost"), "{refusal}");
    let ended = rk_tests::until("the follower ends", TIMEOUT, || follow.ended().ok_or("it runs"));
    assert!(!ended.success(), "the half of a log is not the whole");
    let refusal = cluster.kubectl(|kubectl| kubectl.fails(&["exec", "on-edge", "--", "true"], None));
    assert!(refusal.contains("to this server is not connected"), "{refusal}");
    let ready = "-o=jsonpath={.status.conditions[?(@.type=='Ready')].status} {.status.conditions[?(@.type=='Ready')].reason} {.spec.taints[*].key}";
    cluster.kubectl(|kubectl| {
        kubectl.until(TIMEOUT, &["get", "node", "edge", ready], |text| {
            text.starts_with("Unknown NodeStatusUnknown ") && text.contains("node.kubernetes.io/unreachable")
        });
        let pod_ready = "-o=jsonpath={.status.conditions[?(@.type=='Ready')].status}";
        kubectl.until(TIMEOUT, &["get", "pod", "on-edge", pod_ready], |text| text == "False");
        cluster.network().set_link(&cluster.agents[0].host, true);
        kubectl.until(TIMEOUT, &["get", "node", "edge", ready], |text| text == "True KubeletReady ");
        kubectl.until(TIMEOUT, &["get", "pod", "on-edge", pod_ready], |text| text == "True");
        answers(kubectl, "on-edge");
        assert_eq!(container(kubectl, "on-edge"), before);
    });
}
