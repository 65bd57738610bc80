//! Servers that are also nodes fail one after another while clients call a Service. The clients must see no disruption.
//!
//! CI kills and freezes the leader. `cargo xtask failover` does the same to a follower, and partitions the leader.

use nix::sys::signal::Signal;
use rk_tests::cluster::{Machine, START, Server};
use rk_tests::image::fetch;
use rk_tests::members::{all_well, leader};
use rk_tests::need::Need;
use rk_tests::process::check;
use rk_tests::traffic::{Ask, Traffic};
use rk_tests::workload::{Web, client, endpoints, service};
use rk_tests::{Cluster, is_long_form, need, until};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
/// A partitioned machine keeps its endpoints until its node is NotReady, 40 s to 50 s later.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(90);
/// The longest acceptable gap between responses from healthy endpoints, on a busy machine.
const MAX_RESPONSE_GAP: Duration = Duration::from_secs(3);
const NODE_PORT: u16 = 30080;
const EVERYWHERE: usize = 4;
/// A typical default-deny host firewall, which also drops pod traffic.
const FIREWALL: &str = "table inet ufwlike {
  chain input { type filter hook input priority 0; policy drop;
    ct state established,related accept
    iif lo accept
    ip protocol icmp accept
    tcp dport { 22, 6443 } accept
    udp dport 8472 accept
  }
  chain forward { type filter hook forward priority 0; policy drop;
    ct state established,related accept
  }
}";

/// Pods that run only on the agent, and one pod on each node.
fn workload() -> String {
    let spread = "affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: \
                  kubernetes.io/hostname, labelSelector: {matchLabels: {app: spread}}}]}}";
    let steady = Web {
        name: "steady",
        replicas: 2,
        node_port: Some(NODE_PORT),
        place: "nodeSelector: {kubernetes.io/hostname: edge}",
        lingers: 0,
    };
    [
        steady.manifest(),
        Web { name: "spread", replicas: EVERYWHERE, node_port: None, place: spread, lingers: 0 }.manifest(),
        client("client", "edge"),
        client("client-of-server", "server"),
    ]
    .concat()
}

/// Three servers that are nodes, and an agent called edge.
fn three_nodes_and_an_agent() -> Cluster {
    let mut cluster = Cluster::prepare(&[]).with_busybox();
    cluster.server.start();
    cluster.api_answers();
    for name in ["second", "third"] {
        let server = cluster.further_server(name, &[]);
        server.lay_down_busybox();
        server.start();
        server.api_answers();
    }
    cluster.agent_with("edge", &[], Machine::lay_down_busybox);
    for node in ["server", "second", "third", "edge"] {
        cluster.node_ready(node);
    }
    all_well(&cluster.server, 3);
    cluster
}

/// Each pod's node, and the fields that must not change.
fn pods(server: &Server) -> BTreeMap<String, String> {
    let path = "-o=jsonpath={range .items[*]}{.metadata.name} {.spec.nodeName} {.status.phase} {.status.podIP} \
                {.metadata.uid} {.status.containerStatuses[0].restartCount} {.metadata.deletionTimestamp}{\"\\n\"}{end}";
    let text = server.kubectl(|kubectl| kubectl.until(TIMEOUT, &["get", "pods", path], |text| !text.is_empty()));
    text.lines()
        .filter_map(|line| line.split_once(' '))
        .map(|(name, rest)| (name.to_owned(), rest.to_owned()))
        .collect()
}

/// The pod sandboxes on a machine, whether or not the API knows them.
fn sandboxes(machine: &Machine) -> BTreeSet<String> {
    let entries = std::fs::read_dir(machine.folder.join("run/netns")).expect("list the pods' networks");
    entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Clients that must never fail, clients on a server that may be partitioned, and a client of a Service that spans all
/// nodes.
struct Clients {
    steady: Vec<Traffic>,
    names: Traffic,
    on_server: Traffic,
    names_on_server: Traffic,
    spread: Traffic,
}

impl Clients {
    fn start(cluster: &Cluster) -> Self {
        let uid = cluster.kubectl(|kubectl| kubectl.ok(&["get", "pod", "client", "-o=jsonpath={.metadata.uid}"]));
        let edge = &cluster.agents[0];
        let (host, pod) = (edge.host.network_namespace(), edge.pod_namespace(&uid));
        let page = |ip, port| Ask::Page(SocketAddrV4::new(ip, port));
        let uid =
            cluster.kubectl(|kubectl| kubectl.ok(&["get", "pod", "client-of-server", "-o=jsonpath={.metadata.uid}"]));
        let other = cluster.server.pod_namespace(&uid);
        let (steady, spread) = (service(&cluster.server, "steady"), service(&cluster.server, "spread"));
        let own = edge.host.address.parse().expect("an address");
        // Read the DNS configuration from a pod's resolv.conf.
        let text =
            cluster.kubectl(|kubectl| kubectl.ok(&["exec", "client-of-server", "--", "cat", "/etc/resolv.conf"]));
        let servers = text.lines().filter_map(|line| line.strip_prefix("nameserver ")?.parse().ok());
        let names = Ask::Name { servers: servers.collect(), name: "steady.default.svc.cluster.local".to_owned() };
        let clients = Self {
            steady: vec![
                Traffic::start("the service from the agent's host", &host, page(steady, 80)),
                Traffic::start("the service from a pod", &pod, page(steady, 80)),
                Traffic::start("the node port of the agent", &host, page(own, NODE_PORT)),
            ],
            names: Traffic::start("names in a pod", &pod, names.clone()),
            on_server: Traffic::start("the service from a pod of the server", &other, page(steady, 80)),
            names_on_server: Traffic::start("names in a pod of the server", &other, names),
            spread: Traffic::start("the service on all nodes", &pod, page(spread, 80)),
        };
        clients.all().for_each(|traffic| traffic.goes_on(1, START));
        clients.all().for_each(|traffic| drop(traffic.take()));
        clients
    }

    fn all(&self) -> impl Iterator<Item = &Traffic> {
        self.steady.iter().chain([&self.names, &self.spread, &self.on_server, &self.names_on_server])
    }

    /// Waits for `more` responses on all clients, and for fewer on those that are slow while the server is frozen.
    fn go_on(&self, more: usize) {
        let more = |traffic| if std::ptr::eq(traffic, &raw const self.names_on_server) { 2 } else { more };
        let wanted: Vec<_> = self.all().map(|traffic| (traffic, traffic.answered() + more(traffic))).collect();
        wanted.into_iter().for_each(|(traffic, wanted)| traffic.has_answered(wanted, TIMEOUT));
    }

    /// Checks that no request that depends only on the agent failed or was slow.
    fn assert_no_disruption(&self, when: &str) {
        for traffic in self.steady.iter().chain([&self.names]) {
            let longest = traffic.never_failed(when);
            assert!(longest < MAX_RESPONSE_GAP, "{when}: {longest:?}");
        }
    }
}

/// Checks that kubectl writes through this server are acknowledged.
fn works(server: &Server, name: &str) -> Duration {
    let began = Instant::now();
    server.kubectl(|kubectl| {
        until("a write is acknowledged", TIMEOUT, || {
            let outcome = kubectl.run(&["create", "configmap", name, "--request-timeout=5s"]);
            outcome.or_else(|error| {
                if format!("{error:#}").contains("already exists") {
                    Ok(String::new())
                } else {
                    Err(format!("{error:#}"))
                }
            })
        })
    });
    began.elapsed()
}

/// The names of the servers, and one that is not `name`.
fn other_than(cluster: &mut Cluster, name: &str) -> String {
    cluster.all_servers().find(|server| server.name != name).expect("there are others").name.clone()
}

#[test]
fn alone_services_survive_server_failures() {
    let needs = [need::CLUSTER, &[Need::Program("nft")]].concat();
    if !need::met("alone_services_survive_server_failures", &needs) {
        return;
    }
    let mut cluster = three_nodes_and_an_agent();
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], &workload());
        kubectl.ok(&["wait", "--for=condition=Ready", "pod", "--all", "--timeout=60s"]);
    });
    endpoints(&cluster.server, "spread", EVERYWHERE, TIMEOUT);
    endpoints(&cluster.server, "steady", 2, TIMEOUT);
    let before = pods(&cluster.server);
    let kept: Vec<_> = cluster.all_servers().map(|server| sandboxes(server)).collect();
    let clients = Clients::start(&cluster);

    at_the_nodes_addresses(&cluster);
    behind_a_policy(&cluster);
    behind_an_ingress(&cluster);
    behind_a_firewall(&cluster, &clients);
    let rounds = if is_long_form() { 2 } else { 1 };
    // The leader and a follower, one of which is the server that has clients of its own.
    let leading = leader(&cluster.server);
    let other = if leading == "server" { "second" } else { "server" };
    for name in [leading.as_str(), other].into_iter().take(rounds) {
        killed(&mut cluster, &clients, name);
    }
    let leading = leader(&cluster.server);
    let follower = other_than(&mut cluster, &leading);
    for name in [leading, follower].into_iter().take(rounds) {
        frozen(&mut cluster, &clients, &name);
    }
    if is_long_form() {
        let leading = leader(&cluster.server);
        cut_off(&mut cluster, &clients, &leading);
    }

    assert_eq!(pods(&cluster.server), before, "no pod is another one, and none was restarted");
    let now: Vec<_> = cluster.all_servers().map(|server| sandboxes(server)).collect();
    assert_eq!(now, kept, "no pod has a twin, and none is left over");
}

/// A LoadBalancer Service has every node's address, and each address reaches the pods.
fn at_the_nodes_addresses(cluster: &Cluster) {
    let manifest = "apiVersion: v1
kind: Service
metadata: {name: balanced}
spec: {type: LoadBalancer, selector: {app: spread}, ports: [{port: 8088, targetPort: 8080}]}
";
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], manifest);
        let path = "-o=jsonpath={.status.loadBalancer.ingress[*].ip}";
        let has_all = |text: &str| text.split_whitespace().count() == EVERYWHERE;
        let ips = kubectl.until(TIMEOUT, &["get", "service", "balanced", path], has_all);
        for ip in ips.split_whitespace() {
            let dial = format!("echo | nc -w 2 {ip} 8088 > /dev/null 2>&1 && echo open || echo shut");
            kubectl.until(TIMEOUT, &["exec", "client", "--", "sh", "-c", &dial], |text| text.trim() == "open");
        }
        kubectl.ok(&["delete", "service", "balanced"]);
    });
}

/// A NetworkPolicy applies on every node, and matches the labels of pods on other nodes.
fn behind_a_policy(cluster: &Cluster) {
    let policy = |from: &str| {
        format!(
            "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: spread}}
spec:
  podSelector: {{matchLabels: {{app: spread}}}}
  ingress: [{{from: [{{podSelector: {{matchLabels: {{app: {from}}}}}}}]}}]
"
        )
    };
    cluster.kubectl(|kubectl| {
        let ips = kubectl.ok(&["get", "pods", "-l=app=spread", "-o=jsonpath={.items[*].status.podIP}"]);
        for (from, wanted) in [("nobody", "shut"), ("client", "open")] {
            kubectl.ok_with(&["apply", "-f", "-"], &policy(from));
            for ip in ips.split_whitespace() {
                let dial = format!("echo | nc -w 2 {ip} 8080 > /dev/null 2>&1 && echo open || echo shut");
                kubectl.until(TIMEOUT, &["exec", "client", "--", "sh", "-c", &dial], |text| text.trim() == wanted);
            }
        }
        kubectl.ok(&["delete", "networkpolicy", "spread"]);
    });
    endpoints(&cluster.server, "spread", EVERYWHERE, TIMEOUT);
}

/// Every node serves an Ingress, wherever its pods run, and the port is open only while the Ingress exists. The client
/// half-closes after the request, as `printf | nc` does.
fn behind_an_ingress(cluster: &Cluster) {
    let ingress = "apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: spread}
spec: {defaultBackend: {service: {name: spread, port: {number: 80}}}}
";
    let nodes = [&cluster.server.host.address, &cluster.agents[0].host.address].map(ToString::to_string);
    cluster.kubectl(|kubectl| {
        let asked = |node: &str, answers: bool| {
            // Capture standard error, so that a failure message shows it.
            let ask = format!("{{ {}; }} 2>&1; true", fetch(node, "80"));
            kubectl.until(TIMEOUT, &["exec", "client", "--", "sh", "-c", &ask], |text| {
                text.contains("spread-") == answers
            });
        };
        kubectl.ok_with(&["apply", "-f", "-"], ingress);
        nodes.iter().for_each(|node| asked(node, true));
        let places = ["get", "ingress", "spread", "-o=jsonpath={.status.loadBalancer.ingress[*].ip}"];
        kubectl.until(TIMEOUT, &places, |text| nodes.iter().all(|node| text.contains(node.as_str())));
        kubectl.ok(&["delete", "ingress", "spread"]);
        nodes.iter().for_each(|node| asked(node, false));
    });
}

/// Enables a firewall on the agent's host while traffic runs, then disables it.
fn behind_a_firewall(cluster: &Cluster, clients: &Clients) {
    let host = &cluster.agents[0].host;
    let nft = |arguments: &[&str], input| check(host.command("nft").args(arguments), input).expect("run nft");
    nft(&["-f", "-"], Some(FIREWALL));
    for chain in ["input", "forward"] {
        until("rk's traffic may pass", TIMEOUT, || {
            let listed = nft(&["list", "chain", "inet", "ufwlike", chain], None);
            if listed.contains("made by rk: from rk0") { Ok(()) } else { Err(listed) }
        });
    }
    // A request during the change may have needed a retransmission.
    clients.go_on(5);
    clients.all().for_each(|traffic| drop(traffic.take()));
    clients.go_on(20);
    clients.assert_no_disruption("a firewall came up");
    nft(&["delete", "table", "inet", "ufwlike"], None);
}

/// `kill -9` leaves the containers alone, so clients notice nothing at all, wherever the pods are.
fn killed(cluster: &mut Cluster, clients: &Clients, name: &str) {
    let witness = other_than(cluster, name);
    cluster.named(name).stop(Signal::SIGKILL);
    let waited = works(cluster.named(&witness), &format!("killed-{name}"));
    println!("{name} killed: the next write by {witness} took {waited:?}");
    clients.go_on(20);
    cluster.named(name).start();
    cluster.named(name).api_answers();
    all_well(cluster.named(&witness), 3);
    clients.go_on(20);
    let when = format!("{name} killed and started");
    clients.assert_no_disruption(&when);
    clients.spread.never_failed(&when);
    clients.on_server.never_failed(&when);
    clients.names_on_server.never_failed(&when);
}

/// A frozen process: its containers keep running, as after `kill -9`.
fn frozen(cluster: &mut Cluster, clients: &Clients, name: &str) {
    let witness = other_than(cluster, name);
    let signal = |cluster: &mut Cluster, signal| {
        cluster.named(name).process.as_ref().expect("it runs").signal(signal);
    };
    signal(cluster, Signal::SIGSTOP);
    let waited = works(cluster.named(&witness), &format!("frozen-{name}"));
    println!("{name} frozen: the next write by {witness} took {waited:?}");
    clients.go_on(20);
    signal(cluster, Signal::SIGCONT);
    cluster.named(name).api_answers();
    all_well(cluster.named(&witness), 3);
    let when = format!("{name} frozen and thawed");
    clients.assert_no_disruption(&when);
    clients.spread.never_failed(&when);
    clients.on_server.never_failed(&when);
    clients.names_on_server.never_failed(&when);
}

/// A partitioned machine's pods are unreachable. The Service drops them when the node is NotReady, and adds them again
/// later.
fn cut_off(cluster: &mut Cluster, clients: &Clients, name: &str) {
    let witness = other_than(cluster, name);
    let host = cluster.named(name).host.clone();
    let ready = "-o=jsonpath={.status.conditions[?(@.type=='Ready')].status}";
    clients.all().for_each(|traffic| drop(traffic.take()));
    let edge = cluster.agents[0].host.clone();
    let here = format!("--field-selector=spec.nodeName={name}");
    let lost = ["get", "pods", "-l=app=spread", &here, "-o=jsonpath={.items[*].status.podIP}"];
    let lost = cluster.kubectl(|kubectl| kubectl.ok(&lost));
    cluster.network().set_link(&host, false);
    let cut = Instant::now();
    let waited = works(cluster.named(&witness), &format!("cut-{name}"));
    println!("{name} cut off: the next write by {witness} took {waited:?}");
    let witness = cluster.named(&witness);
    endpoints(witness, "spread", EVERYWHERE - 1, NOT_READY_TIMEOUT);
    println!("{name} cut off: its endpoint is gone after {:?}", cut.elapsed());
    // From now on no connection is routed there, whatever its source port.
    until("the agent's node sends nobody there", TIMEOUT, || {
        let table = check(edge.command("nft").args(["list", "map", "ip", "rk", "endpoints"]), None);
        let table = table.map_err(|error| format!("{error:#}"))?;
        if table.contains(&format!("{lost} .")) { Err(table) } else { Ok(()) }
    });
    let healed = Instant::now();
    clients.spread.goes_on(100, TIMEOUT);
    let seen = clients.spread.take();
    let (late, early): (Vec<_>, Vec<_>) = seen.failures.iter().partition(|(asked, _)| *asked > healed);
    println!("{name} cut off: of {} requests {} failed until then", seen.answered(), early.len());
    assert!(late.is_empty(), "{late:?}");
    witness.kubectl(|kubectl| kubectl.until(TIMEOUT, &["get", "node", name, ready], |text| text != "True"));
    cluster.network().set_link(&host, true);
    let mended = Instant::now();
    cluster.named(name).api_answers();
    cluster.node_ready(name);
    endpoints(&cluster.server, "spread", EVERYWHERE, TIMEOUT);
    println!("{name} mended: all endpoints are back after {:?}", mended.elapsed());
    clients.go_on(20);
    clients.spread.never_failed(&format!("{name} mended"));
    clients.assert_no_disruption(&format!("{name} cut off and mended"));
    all_well(&cluster.server, 3);
}
