//! A node stops sending traffic to the pods of a dead machine, without a control plane.

use nix::sys::signal::Signal;
use rk_tests::cluster::{Machine, START};
use rk_tests::traffic::{Ask, Traffic};
use rk_tests::workload::{Web, endpoints, service};
use rk_tests::{Cluster, need, until};
use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

const DETECTION_TIME: Duration = Duration::from_secs(3);
/// The clients need longer than `DETECTION_TIME` for this many requests.
const REQUESTS: usize = 70;
const SPREAD: &str = "affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: \
                      kubernetes.io/hostname, labelSelector: {matchLabels: {app: web}}}]}}";
const FRONTENDS: &str = "apiVersion: v1
kind: Service
metadata: {name: balanced}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 8000, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}
";

/// Waits until both pods respond to each client, and discards the results so far.
fn both_pods_respond(clients: &[Traffic]) {
    clients.iter().for_each(|client| drop(client.take()));
    for client in clients {
        let mut pods = std::collections::BTreeSet::new();
        until("both pods respond", START, || {
            pods.extend(client.take().answers.into_keys());
            if pods.len() == 2 { Ok(()) } else { Err(format!("{client:?}")) }
        });
    }
}

#[test]
fn alone_agent_avoids_a_dead_server_within_three_seconds() {
    if !need::met("alone_agent_avoids_a_dead_server_within_three_seconds", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::prepare(&[]).with_busybox();
    cluster.server.start();
    cluster.api_answers();
    cluster.agent_with("edge", &[], Machine::lay_down_busybox);
    let web = Web { name: "web", replicas: 2, node_port: None, place: SPREAD, lingers: 0 };
    cluster.kubectl(|kubectl| kubectl.ok_with(&["apply", "-f", "-"], &(web.manifest() + FRONTENDS)));
    endpoints(&cluster.server, "web", 2, START);
    let edge = &cluster.agents[0].host;
    let (namespace, node_ip) = (edge.network_namespace(), edge.address.parse().expect("an address"));
    let frontends =
        [("ClusterIP", service(&cluster.server, "web"), 80), ("LoadBalancer", node_ip, 8000), ("Ingress", node_ip, 80)];
    let start =
        || frontends.map(|(what, ip, port)| Traffic::start(what, &namespace, Ask::Page(SocketAddrV4::new(ip, port))));
    let clients = start();
    both_pods_respond(&clients);

    // Without rk, the server's pod still runs and keeps its traffic.
    cluster.server.stop(Signal::SIGKILL);
    clients[0].goes_on(REQUESTS, START);
    for client in &clients {
        client.never_failed("rk was killed");
    }
    both_pods_respond(&clients);
    assert!(!cluster.agents[0].log().contains("does not respond to probes"));

    cluster.network().set_link(&cluster.server.host, false);
    let power_lost = Instant::now();
    // The clients may be waiting for the dead pod, so new ones start at the deadline.
    until("the detection time has passed", START, || {
        if power_lost.elapsed() >= DETECTION_TIME { Ok(()) } else { Err(String::new()) }
    });
    let later = start();
    for client in &later {
        client.has_answered(20, START);
        let longest = client.never_failed("the server lost power");
        assert!(longest < Duration::from_secs(1), "a connection went to the dead pod first: {longest:?}");
    }

    cluster.network().set_link(&cluster.server.host, true);
    cluster.server.start();
    both_pods_respond(&later);
    let log = cluster.agents[0].log();
    let count = |message| log.matches(message).count();
    assert_eq!((count("does not respond to probes"), count("is reachable again")), (1, 1), "{log}");
}
