//! `--api-vip`: one address for kubectl and joins, which moves to a working server.

use nix::sched::{CloneFlags, setns};
use nix::sys::signal::Signal;
use rk_tests::cluster::START;
use rk_tests::kubectl::Kubectl;
use rk_tests::members::{all_well, leader, members};
use rk_tests::process::check;
use rk_tests::{Cluster, Host, Server, need, until};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

const VIP: &str = "10.99.0.100";
const MOVE_TIME: Duration = Duration::from_secs(3);

/// The names of the servers that have the address.
fn holders(cluster: &mut Cluster) -> Vec<String> {
    let has_address = |server: &Server| {
        let listed = check(server.host.command("ip").args(["-o", "address", "show", "to", VIP]), None);
        !listed.expect("list the addresses").is_empty()
    };
    cluster.all_servers().filter(|server| has_address(server)).map(|server| server.name.clone()).collect()
}

/// Waits until exactly one server has the address, and it is not `former`.
fn only_holder(cluster: &mut Cluster, former: &str) -> String {
    until("one server holds the address", START, || match holders(cluster).as_slice() {
        [holder] if holder != former => Ok(holder.clone()),
        others => Err(format!("{others:?}")),
    })
}

/// Connects repeatedly, and returns the time of the first success.
fn first_connection(client: &Host) -> Instant {
    let (namespace, address) = (client.network_namespace(), SocketAddr::new(VIP.parse().expect("an address"), 6443));
    let connect = move || {
        setns(namespace, CloneFlags::CLONE_NEWNET).expect("enter the namespace");
        let start = Instant::now();
        while let Err(error) = TcpStream::connect_timeout(&address, Duration::from_millis(50)) {
            assert!(start.elapsed() < START, "cannot connect to {address}: {error}");
        }
        Instant::now()
    };
    std::thread::spawn(connect).join().expect("the client connects")
}

/// Waits until this server's own API is ready. Its kubeconfig alone would reach the holder.
fn wait_until_ready(server: &Server) {
    let url = server.url();
    server.kubectl(|kubectl| kubectl.until(START, &["--server", &url, "get", "--raw", "/readyz"], |text| text == "ok"));
}

#[test]
fn alone_virtual_ip_serves_kubectl_and_joins_and_moves_within_three_seconds() {
    if !need::met("alone_virtual_ip_serves_kubectl_and_joins_and_moves_within_three_seconds", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::prepare(&["--disable-agent"]);
    for (bad, reason) in [("10.98.0.100", "not in the subnet"), ("10.99.0.255", "broadcast address")] {
        cluster.server.set_flag(&format!("--api-vip={bad}"));
        let log = cluster.server.refused();
        assert!(log.contains(reason), "{log}");
    }
    cluster.server.set_flag(&format!("--api-vip={VIP}"));
    cluster.server.start();
    cluster.api_answers();

    // The harness takes `--server` from the first server's address.
    let real_address = std::mem::replace(&mut cluster.server.host.address, VIP.to_owned());
    cluster.join_server("second", &["--disable-agent"]);
    all_well(&cluster.server, 2);
    cluster.join_server("third", &["--disable-agent", "--api-vip=10.99.0.101"]);
    cluster.agent("edge", &[]);
    cluster.server.host.address = real_address;
    all_well(&cluster.server, 3);
    cluster.all_servers().for_each(|server| wait_until_ready(server));
    cluster.node_ready("edge");
    assert!(cluster.named("third").log().contains("ignoring --api-vip"));
    let listed = format!("{:?}", members(&cluster.server).unwrap());
    assert!(!listed.contains(VIP), "Raft peers use their own addresses: {listed}");

    // A user copies the kubeconfig of a server that never had the flag.
    let (laptop, copy) = (cluster.client_host(), cluster.server.folder.join("laptop.yaml"));
    std::fs::copy(cluster.named("second").kubeconfig(), &copy).unwrap();
    let kubectl = Kubectl::on(&laptop, &copy);
    assert_eq!(kubectl.ok(&["config", "view", "-o=jsonpath={..server}"]), format!("https://{VIP}:6443"));
    let hijack = format!(
        "---\n{{apiVersion: v1, kind: Service, metadata: {{name: a}}, spec: {{externalIPs: [{VIP}], ports: [{{port: 6443}}]}}}}"
    );
    let refusal = kubectl.fails(&["apply", "-f", "-"], Some(&hijack));
    assert!(refusal.contains("the address of an API server"), "{refusal}");
    let mut node: serde_json::Value =
        serde_json::from_str(&kubectl.ok(&["get", "node", "edge", "-o=json"])).expect("parse the Node");
    node["metadata"]["resourceVersion"].take();
    node["status"]["addresses"] = serde_json::json!([{"type": "ExternalIP", "address": VIP}]);
    let replace =
        ["replace", "--raw=/api/v1/nodes/edge/status", "-f=-", "--as=system:node:edge", "--as-group=system:nodes"];
    let refusal = kubectl.fails(&replace, Some(&node.to_string()));
    assert!(refusal.contains("the API server's virtual IP"), "{refusal}");
    let first = only_holder(&mut cluster, "");
    assert_eq!(first, leader(&cluster.server));

    let stopped = Instant::now();
    cluster.named(&first).process.as_ref().unwrap().signal(Signal::SIGTERM);
    let second = only_holder(&mut cluster, &first);
    let gap = first_connection(&laptop) - stopped;
    assert!(gap < MOVE_TIME, "after a graceful stop: {gap:?}");
    kubectl.ok(&["create", "configmap", "after-stop"]);
    let process = cluster.named(&first).process.as_mut().unwrap();
    assert!(until("the server exits", START, || process.ended().ok_or("it runs")).success());
    cluster.named(&first).start();
    wait_until_ready(cluster.named(&first));
    all_well(cluster.named(&second), 3);

    let second = only_holder(&mut cluster, "");
    let host = cluster.named(&second).host.clone();
    cluster.network().set_link(&host, false);
    let died = Instant::now();
    cluster.named(&second).process.as_ref().unwrap().signal(Signal::SIGKILL);
    let gap = first_connection(&laptop) - died;
    assert!(gap < MOVE_TIME, "after a machine failure: {gap:?}");
    kubectl.ok(&["create", "configmap", "after-failure"]);
    // The killed server's address expires in its kernel.
    let third = only_holder(&mut cluster, &second);

    // Without quorum, no server holds the address, and rk's commands still reach their own server.
    let other = cluster.all_servers().find(|server| server.name != second && server.name != third).unwrap();
    other.stop(Signal::SIGKILL);
    until("no server holds the address", START, || match holders(&mut cluster).as_slice() {
        [] => Ok(()),
        others => Err(format!("{others:?}")),
    });
    assert_eq!(members(cluster.named(&third)).unwrap().len(), 3);
}
