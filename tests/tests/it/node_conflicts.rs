//! A machine that reports another node's address, or that runs with a copy of its disk, does not disturb that node.

use crate::address_changes::pod;
use nix::sys::signal::Signal;
use rk_tests::cluster::{Machine, START};
use rk_tests::image::fetch;
use rk_tests::need::Need;
use rk_tests::process::check;
use rk_tests::{Cluster, is_long_form, need, until};
use std::process::Command;

const SHARED_IP: &str = "192.168.1.2";
const FAST_LEASE: &str = "--test-timing=node-lease-renewal=1";
const LEASE_WAIT: &str = "another machine ran this node last";

/// Gives a stopped agent the internal IP [`SHARED_IP`], which other hosts can neither reach nor see.
fn put_behind_nat(agent: &mut Machine) {
    let external = agent.host.address.clone();
    check(agent.host.command("ip").args(["addr", "add", SHARED_IP, "dev", "eth0"]), None).expect("add the address");
    let rule = format!("oifname eth0 ip saddr {SHARED_IP} snat to {external}");
    let table = format!("table ip router {{ chain out {{ type nat hook postrouting priority 90; {rule}; }}; }}\n");
    check(agent.host.command("nft").args(["-f", "-"]), Some(&table)).expect("translate the address");

    agent.set_flag(&format!("--node-ip={SHARED_IP}"));
    agent.set_flag(&format!("--node-external-ip={external}"));
}

/// Waits until the pod on one node reaches the pod on another.
fn assert_reaches(cluster: &Cluster, from: &str, to: &str) {
    cluster.kubectl(|kubectl| {
        let address = kubectl.ok(&["get", "pod", to, "-o=jsonpath={.status.podIP}"]);
        let command = ["exec", from, "--", "sh", "-c", &fetch(&address, "8080")];
        kubectl.until(START, &command, |text| text.trim() == to);
    });
}

#[test]
fn two_sites_use_the_same_internal_ip() {
    if !need::met("two_sites_use_the_same_internal_ip", &[need::CLUSTER, &[Need::Program("nft")]].concat()) {
        return;
    }
    let mut cluster = Cluster::ready_with(&["--network-external-ip"]);
    // The newcomer has the older Node, and its name sorts first.
    cluster.agent_with("east", &[], Machine::lay_down_busybox);
    cluster.node_ready("east");
    let incumbent = cluster.prepare_agent("west", &[]);
    incumbent.lay_down_busybox();
    put_behind_nat(incumbent);
    incumbent.start();
    cluster.node_ready("west");
    cluster.kubectl(|kubectl| {
        for node in ["server", "east", "west"] {
            kubectl.ok_with(&["apply", "-f", "-"], &pod(node, node));
        }
        kubectl.ok(&["wait", "--for=condition=Ready", "pod", "--all", "--timeout=60s"]);
    });

    // The incumbent must stay reachable without doing anything.
    cluster.agents[1].stop(Signal::SIGKILL);
    cluster.agents[0].stop(Signal::SIGKILL);
    put_behind_nat(&mut cluster.agents[0]);
    cluster.agents[0].start();
    let address = ["get", "node", "east", "-o=jsonpath={.status.addresses[0].address}"];
    cluster.kubectl(|kubectl| kubectl.until(START, &address, |text| text == SHARED_IP));
    assert_reaches(&cluster, "server", "east");
    assert_reaches(&cluster, "server", "west");

    cluster.agents[1].start();
    assert_reaches(&cluster, "east", "west");
    if is_long_form() {
        cluster.server.stop(Signal::SIGKILL);
        cluster.server.start();
        cluster.api_answers();
        for (from, to) in [("server", "east"), ("server", "west"), ("west", "east")] {
            assert_reaches(&cluster, from, to);
        }
    }
}

/// The node's address, and the process that holds its Lease.
fn identity(cluster: &Cluster) -> [String; 2] {
    let address = ["get", "node", "edge", "-o=jsonpath={.status.addresses[0].address}"];
    let holder = ["get", "-n", "kube-node-lease", "lease", "edge", "-o=jsonpath={.metadata.annotations}"];
    cluster.kubectl(|kubectl| [kubectl.ok(&address), kubectl.until(START, &holder, |text| !text.is_empty())])
}

fn wait_for_log(machine: &Machine, text: &str) {
    until(text, START, || machine.log().contains(text).then_some(()).ok_or("it is not logged"));
}

#[test]
fn clone_stops_while_the_original_runs_and_replaces_it_afterwards() {
    if !need::met("clone_stops_while_the_original_runs_and_replaces_it_afterwards", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(&["--disable-agent"]);
    cluster.agent("edge", &[FAST_LEASE]);
    cluster.node_ready("edge");
    // After a graceful stop, the offline cache is complete.
    cluster.agents[0].stop(Signal::SIGTERM);
    let original_data = cluster.agents[0].data_dir();
    let clone_data = cluster.prepare_agent("clone", &[FAST_LEASE, "--node-name=edge"]).data_dir();
    check(Command::new("cp").arg("-a").arg(original_data).arg(clone_data), None).expect("copy the disk");

    let holder = identity(&cluster);
    cluster.agents[0].start();
    until("the original is back", START, || (identity(&cluster) != holder).then_some(()).ok_or("it is not"));
    wait_for_log(&cluster.agents[0], "opened the node's tunnel");
    assert!(!cluster.agents[0].log().contains(LEASE_WAIT), "a restart does not wait");
    let before = identity(&cluster);

    let assert_refused = |cluster: &mut Cluster| {
        let log = cluster.agents[1].ends_by_itself();
        assert!(log.contains("another machine is already running as node \"edge\""), "{log}");
        assert!(!log.contains("already registered") && !log.contains("opened the node's tunnel"), "{log}");
        assert_eq!(identity(cluster), before);
    };
    cluster.agents[1].start();
    assert_refused(&mut cluster);

    if is_long_form() {
        cluster.network().set_partitioned(&cluster.agents[1].host, true);
        cluster.agents[1].start();
        wait_for_log(&cluster.agents[1], "starting pods from the offline cache");
        cluster.network().set_partitioned(&cluster.agents[1].host, false);
        assert_refused(&mut cluster);
    }

    cluster.agents[0].stop(Signal::SIGKILL);
    cluster.agents[1].start();
    let moved = cluster.agents[1].host.address.clone();
    until("the copy runs the node", START, || (identity(&cluster)[0] == moved).then_some(()).ok_or("it does not"));
}
