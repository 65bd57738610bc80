//! Agents in a three-server cluster keep working when any one server fails.

use nix::sys::signal::Signal;
use rk_tests::cluster::Machine;
use rk_tests::members::knows;
use rk_tests::process::check;
use rk_tests::{Cluster, is_long_form, need};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The target failover time of a node whose server fails, on an unloaded machine. The node's Lease lasts four times as
/// long.
const FAILOVER_TARGET: Duration = Duration::from_secs(10);

fn pod(name: &str, node: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  nodeName: {node}\n  terminationGracePeriodSeconds: 1\n  containers:\n  - name: main\n    image: rk.local/busybox:test\n    imagePullPolicy: Never\n    command: [sh, -c, \"echo up; exec tail -f /dev/null\"]\n"
    )
}

/// Three servers, the last without a node, and an agent named edge that is configured with only the first.
fn three_servers() -> Cluster {
    let mut cluster = Cluster::prepare(&[]).with_busybox();
    cluster.server.start();
    cluster.api_answers();
    cluster.node_ready("server");
    let archive = cluster.server.data_dir().join("agent/images/busybox.tar");
    let lay_down = |machine: &Machine| {
        let images = machine.data_dir().join("agent/images");
        std::fs::create_dir_all(&images).expect("make the images folder");
        std::fs::copy(&archive, images.join("busybox.tar")).expect("copy the image");
    };
    let second = cluster.further_server("second", &[]);
    lay_down(second);
    second.start();
    second.api_answers();
    cluster.join_server("third", &["--disable-agent"]);
    cluster.agent_with("edge", &["--test-timing=node-lease-renewal=2"], lay_down);
    cluster.node_ready("second");
    cluster.node_ready("edge");
    let urls = [cluster.server.url(), cluster.servers[0].url(), cluster.servers[1].url()];
    knows(&cluster.agents[0], &urls);
    cluster
}

/// Creates a pod through `server` and waits until it is running.
fn runs(server: &Machine, name: &str, node: &str) {
    server.kubectl(|kubectl| {
        let manifest = pod(name, node);
        rk_tests::until("the pod is made", TIMEOUT, || {
            check(&mut kubectl.command(&["apply", "-f", "-"]), Some(&manifest)).map_err(|error| format!("{error:#}"))
        });
        let phase = ["get", "pod", name, "-o", "jsonpath={.status.phase}"];
        kubectl.until(TIMEOUT, &phase, |text| text == "Running");
    });
}

/// Checks logs and exec through `server`.
fn is_reached(server: &Machine, name: &str) {
    server.kubectl(|kubectl| {
        kubectl.until(TIMEOUT, &["logs", name], |text| text == "up\n");
        kubectl.until(TIMEOUT, &["exec", name, "--", "echo", "hi"], |text| text == "hi\n");
    });
}

/// The last transition time of the node's Ready condition.
fn ready_since(server: &Machine, node: &str) -> String {
    let path = "-o=jsonpath={range .status.conditions[?(@.type=='Ready')]}{.status} {.lastTransitionTime}{end}";
    server.kubectl(|kubectl| kubectl.until(TIMEOUT, &["get", "node", node, path], |text| text.starts_with("True ")))
}

/// Waits until the node's lease is renewed twice, and returns how long the first took.
fn lease_renewed(server: &Machine, node: &str) -> Duration {
    let started = Instant::now();
    let arguments = ["-n", "kube-node-lease", "get", "lease", node, "-o", "jsonpath={.spec.renewTime}"];
    server.kubectl(|kubectl| {
        let before = kubectl.until(TIMEOUT, &arguments, |text| !text.is_empty());
        let first = kubectl.until(TIMEOUT, &arguments, |text| text != before);
        let took = started.elapsed();
        kubectl.until(TIMEOUT, &arguments, |text| text != first);
        took
    })
}

#[test]
fn agent_survives_loss_of_the_server_it_joined() {
    if !need::met("agent_survives_loss_of_the_server_it_joined", need::CLUSTER) {
        return;
    }
    let mut cluster = three_servers();
    runs(&cluster.server, "on-edge", "edge");
    runs(&cluster.server, "on-server", "server");
    runs(&cluster.server, "on-second", "second");
    for server in [&cluster.server, &cluster.servers[0], &cluster.servers[1]] {
        for pod in ["on-edge", "on-server", "on-second"] {
            server.kubectl(|kubectl| kubectl.until(TIMEOUT, &["logs", pod], |text| text == "up\n"));
        }
        is_reached(server, "on-edge");
    }
    let since = ready_since(&cluster.servers[0], "edge");

    cluster.server.stop(Signal::SIGKILL);
    let killed = Instant::now();
    runs(&cluster.servers[0], "after-loss", "edge");
    println!("from kill -9 of a server until a new pod runs on the agent: {:?}", killed.elapsed());
    println!("the lease was renewed after {:?}", lease_renewed(&cluster.servers[1], "edge"));
    for server in &cluster.servers {
        is_reached(server, "after-loss");
        let refusal = server.kubectl(|kubectl| kubectl.fails(&["logs", "on-server"], None));
        assert!(refusal.contains("tunnel of node \"server\" to this server"), "{refusal}");
    }
    knows(&cluster.agents[0], &[cluster.servers[0].url(), cluster.servers[1].url()]);
    assert_eq!(ready_since(&cluster.servers[0], "edge"), since, "the node was never anything but Ready");

    // It is configured with only the first server, which is down.
    cluster.agents[0].stop(Signal::SIGKILL);
    cluster.agents[0].start();
    lease_renewed(&cluster.servers[0], "edge");
    runs(&cluster.servers[1], "after-restart", "edge");
    is_reached(&cluster.servers[0], "after-restart");

    // After its restart, the server works like any other.
    cluster.server.start();
    cluster.api_answers();
    is_reached(&cluster.server, "after-restart");
}

#[test]
fn agent_fails_over_from_frozen_or_partitioned_server() {
    if !need::met("agent_fails_over_from_frozen_or_partitioned_server", need::CLUSTER) {
        return;
    }
    let mut cluster = three_servers();
    let since = ready_since(&cluster.servers[0], "edge");
    // Each server fails, which covers the agent's current server and the leader. In the long form, it fails both ways.
    let (to_freeze, to_partition) = if is_long_form() { (0..3, 0..3) } else { (0..1, 1..3) };
    for index in to_freeze {
        let (frozen, other) = {
            let mut all: Vec<&Machine> = vec![&cluster.server, &cluster.servers[0], &cluster.servers[1]];
            (all.remove(index), all[index % 2])
        };
        let process = frozen.process.as_ref().expect("it runs");
        process.signal(Signal::SIGSTOP);
        let stopped = Instant::now();
        runs(other, &format!("while-{index}"), "edge");
        let took = stopped.elapsed();
        println!("from SIGSTOP of {} until a new pod runs on the agent: {took:?}", frozen.name);
        assert!(took < FAILOVER_TARGET * 3, "{took:?}");
        process.signal(Signal::SIGCONT);
        frozen.api_answers();
    }
    for index in to_partition {
        let (cut, other) = {
            let mut all: Vec<&Machine> = vec![&cluster.server, &cluster.servers[0], &cluster.servers[1]];
            (all.remove(index), all[index % 2])
        };
        cluster.network().set_link(&cut.host, false);
        let started = Instant::now();
        runs(other, &format!("cut-{index}"), "edge");
        let took = started.elapsed();
        println!("from the cut of {} until a new pod runs on the agent: {took:?}", cut.name);
        assert!(took < FAILOVER_TARGET * 3, "{took:?}");
        cluster.network().set_link(&cut.host, true);
        cut.api_answers();
    }
    assert_eq!(ready_since(&cluster.servers[0], "edge"), since, "the node was never anything but Ready");
    is_reached(&cluster.server, "while-0");
    cluster.agents[0].stop(Signal::SIGTERM);
}

#[test]
fn agent_joins_through_any_reachable_configured_server() {
    if !need::met("agent_joins_through_any_reachable_configured_server", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(&[]);
    // An unused address, and a closed port.
    let (absent, closed) = ("https://10.99.0.250:6443", format!("https://{}:6444", cluster.server.host.address));
    let agent = cluster.agent_with("edge", &[], |_| {});
    agent.stop(Signal::SIGKILL);
    if agent.data_dir().exists() {
        std::fs::remove_dir_all(agent.data_dir()).expect("forget what it learnt");
    }
    let living = format!("https://{}", cluster.server.host.address);
    cluster.agents[0].drop_flags("--server=");
    cluster.agents[0].set_flag(&format!("--server={absent},{closed}"));
    cluster.agents[0].set_flag(&format!("--server={living}"));
    cluster.agents[0].set_flag("--node-name=several");
    cluster.agents[0].start();
    cluster.node_ready("several");
    knows(&cluster.agents[0], &[cluster.server.url()]);
}
