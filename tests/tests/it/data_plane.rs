//! The data plane processes: they are confined, and no request fails when rk or one of them restarts or is upgraded.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rk_tests::data_plane::{CONFIGURED_MESSAGES, DNS, PROCESSES, PROXY, kill_processes, processes};
use rk_tests::host::in_namespace;
use rk_tests::process::check;
use rk_tests::traffic::{Ask, Traffic, dns_address, dns_query};
use rk_tests::workload::{Web, client, service};
use rk_tests::{Cluster, Host, members, need, until};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const POOL_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 200);
const INGRESS_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 199);
const CLUSTER_DNS: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);
const WEB_NAME: &str = "web.default.svc.cluster.local";
/// The Ingress serves `web`, and a backend that accepts a protocol upgrade and then echoes.
const OBJECTS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: echo, labels: {app: echo}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: rk.local/busybox:test
    imagePullPolicy: Never
    command: [nc, -ll, -p, "8080", -e, sh, -c]
    args:
    - |
      while read -r line && [ ${#line} -gt 1 ]; do :; done
      printf 'HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n'
      exec cat
    readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: echo}
spec: {selector: {app: echo}, ports: [{port: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: pool}
spec: {type: LoadBalancer, loadBalancerIP: 10.99.0.200, selector: {app: web}, ports: [{port: 8000, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  defaultBackend: {service: {name: web, port: {number: 80}}}
  rules:
  - host: echo.example
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: echo, port: {number: 8080}}}}]}
"#;

/// Waits until the host has one process with this name, other than `old`.
fn only_process(host: &Host, name: &str, old: i32) -> i32 {
    until(name, TIMEOUT, || match processes(host, name)[..] {
        [pid] if pid != old => Ok(pid),
        ref other => Err(format!("{other:?}")),
    })
}

fn assert_confined(pid: i32) {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).expect("read the process's state");
    let status = read("status");
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).expect("a field").trim();
    assert!(field("Uid:").split('\t').all(|id| id.starts_with("6552")), "{status}");
    for capabilities in ["CapPrm:", "CapEff:", "CapBnd:", "CapAmb:"] {
        assert_eq!(field(capabilities), "0000000000000000", "{capabilities}");
    }
    assert_eq!([field("Groups:"), field("NoNewPrivs:"), field("Seccomp:")], ["", "1", "2"]);
    assert_eq!(fs::read_dir(format!("/proc/{pid}/root")).into_iter().flatten().flatten().count(), 0);
    for entry in fs::read_dir(format!("/proc/{pid}/fd")).expect("list the descriptors").flatten() {
        let target = fs::read_link(entry.path()).unwrap_or_default();
        assert!(
            target.is_relative() || target.ends_with("dev/null") || target.ends_with("dev/urandom"),
            "{} is open",
            target.display()
        );
    }
    assert!(read("environ").split_terminator('\0').all(|variable| variable.starts_with("RK_SANDBOX_")));
    let cgroups = read("cgroup");
    let cgroup = cgroups.lines().find(|line| line.contains("/data-plane/")).and_then(|line| line.rsplit(':').next());
    let cgroup = cgroup.expect("the process has its own cgroup");
    let limit = fs::read_to_string(format!("/sys/fs/cgroup{cgroup}/memory.max"))
        .or_else(|_| fs::read_to_string(format!("/sys/fs/cgroup/memory{cgroup}/memory.limit_in_bytes")));
    let limit: u64 = limit.expect("read the memory limit").trim().parse().expect("the limit is a number");
    assert!(limit < 1 << 40, "{limit}");
}

/// Opens a connection through the Ingress and upgrades it, as a WebSocket client does.
fn upgraded_connection(host: &Host, proxy: SocketAddrV4) -> std::io::Result<TcpStream> {
    let mut stream = in_namespace(&host.network_namespace(), || TcpStream::connect(proxy))?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: echo.example\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        head.extend(byte);
    }
    let head = String::from_utf8_lossy(&head).into_owned();
    if head.starts_with("HTTP/1.1 101") { Ok(stream) } else { Err(std::io::Error::other(head)) }
}

fn assert_echoes(stream: &mut TcpStream, when: &str) {
    let mut echo = [0; 4];
    let result = stream.write_all(b"ping").and_then(|()| stream.read_exact(&mut echo));
    assert!(result.is_ok() && echo == *b"ping", "{when}: {result:?}");
}

fn client_namespace(cluster: &Cluster) -> File {
    let uid = cluster.kubectl(|kubectl| kubectl.ok(&["get", "pod", "client", "-o=jsonpath={.metadata.uid}"]));
    cluster.server.pod_namespace(&uid)
}

/// Sends one request and one query while the proxy and the DNS server are dead. Their replacements must respond.
fn assert_requests_wait_for_replacements(
    cluster: &Cluster,
    outside: &Host,
    proxy: SocketAddrV4,
) -> std::io::Result<()> {
    let (pod, web) = (client_namespace(cluster), service(&cluster.server, "web"));
    let (host, rk) = (&cluster.server.host, cluster.server.process.as_ref().expect("rk is running"));
    // A frozen rk keeps the sockets open, but cannot start the replacements.
    rk.signal(Signal::SIGSTOP);
    for name in [PROXY, DNS] {
        kill_processes(host, name);
        until("the process exits", TIMEOUT, || processes(host, name).is_empty().then_some(()).ok_or(name));
    }
    let mut stream = in_namespace(&outside.network_namespace(), || TcpStream::connect(proxy))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let socket = in_namespace(&pod, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send_to(&dns_query(WEB_NAME)?, (CLUSTER_DNS, 53))?;
    rk.signal(Signal::SIGCONT);

    let mut page = String::new();
    stream.read_to_string(&mut page)?;
    assert!(page.contains(" 200 ") && page.contains("web-"), "{page}");
    let mut response = [0; 512];
    let read = socket.recv(&mut response)?;
    assert_eq!(dns_address(&response[..read])?, web);
    Ok(())
}

struct Clients {
    outside: Host,
    ingress: Traffic,
    others: [Traffic; 3],
}

impl Clients {
    fn start(cluster: &Cluster, outside: Host, proxy: SocketAddrV4) -> Self {
        let (pod, namespace) = (client_namespace(cluster), outside.network_namespace());
        let name = Ask::Name { servers: vec![CLUSTER_DNS], name: WEB_NAME.to_owned() };
        let others = [
            Traffic::start("DNS", &pod, name),
            Traffic::start("ClusterIP", &pod, Ask::Page(SocketAddrV4::new(service(&cluster.server, "web"), 80))),
            Traffic::start("pool address", &namespace, Ask::Page(SocketAddrV4::new(POOL_ADDRESS, 8000))),
        ];
        let clients = Self { outside, ingress: Traffic::start("Ingress", &namespace, Ask::Page(proxy)), others };
        clients.all().for_each(|traffic| traffic.goes_on(1, TIMEOUT));
        clients.all().for_each(|traffic| drop(traffic.take()));
        clients
    }

    fn all(&self) -> impl Iterator<Item = &Traffic> {
        self.others.iter().chain([&self.ingress])
    }

    /// Waits for more responses. The pool address must be resolved with ARP again.
    fn continue_for_a_while(&self) {
        check(self.outside.command("ip").args(["neigh", "flush", "all"]), None).expect("flush the ARP cache");
        let targets: Vec<_> = self.all().map(|traffic| (traffic, traffic.answered() + 10)).collect();
        targets.into_iter().for_each(|(traffic, target)| traffic.has_answered(target, TIMEOUT));
    }

    fn assert_none_failed(&self, when: &str) {
        self.continue_for_a_while();
        for traffic in self.all() {
            traffic.never_failed(when);
        }
    }
}

/// Waits until a restarted rk has configured the proxy and DNS again.
fn wait_for_takeover(cluster: &Cluster, starts: usize) {
    cluster.api_answers();
    until("rk configures the data plane", TIMEOUT, || {
        let log = cluster.server.log();
        let counts = CONFIGURED_MESSAGES.map(|line| log.matches(line).count());
        if counts == [starts; 2] { Ok(()) } else { Err(log) }
    });
}

#[test]
fn no_request_fails_when_rk_restarts_or_is_upgraded() {
    if !need::met("no_request_fails_when_rk_restarts_or_is_upgraded", need::CLUSTER) {
        return;
    }
    let mut cluster =
        Cluster::prepare(&[&format!("--load-balancer-pool={INGRESS_ADDRESS}-{POOL_ADDRESS}")]).with_busybox();
    let (outside, host) = (cluster.client_host(), cluster.server.host.clone());
    cluster.server.start();
    cluster.api_answers();
    let web = Web { name: "web", replicas: 1, node_port: None, place: "", lingers: 0 }.manifest();
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], &[&web, &client("client", "server"), OBJECTS].concat());
        kubectl.ok(&["wait", "--for=condition=Ready", "pod/client", "--timeout=60s"]);
        let has_address = format!("--for=jsonpath={{.status.loadBalancer.ingress[0].ip}}={INGRESS_ADDRESS}");
        kubectl.ok(&["wait", &has_address, "ingress/web", "--timeout=60s"]);
    });
    let proxy = SocketAddrV4::new(host.address.parse().expect("an address"), 80);
    until("the Ingress's address answers", TIMEOUT, || {
        upgraded_connection(&outside, SocketAddrV4::new(INGRESS_ADDRESS, 80))
    });
    let mut connection = until("the upgrade succeeds", TIMEOUT, || upgraded_connection(&outside, proxy));
    let clients = Clients::start(&cluster, outside, proxy);
    let first = PROCESSES.map(|name| only_process(&host, name, 0));
    first.into_iter().for_each(assert_confined);

    for (signal, starts) in [(Signal::SIGTERM, 2), (Signal::SIGKILL, 3)] {
        cluster.server.stop(signal);
        clients.assert_none_failed(&format!("rk is down after {signal}"));
        cluster.server.start();
        wait_for_takeover(&cluster, starts);
        clients.assert_none_failed(&format!("rk has restarted after {signal}"));
        assert_echoes(&mut connection, signal.as_str());
        assert_eq!(PROCESSES.map(|name| only_process(&host, name, 0)), first);
    }

    // Any other file counts as another version.
    let upgrade = cluster.server.folder.join("rk");
    check(Command::new("cp").arg(rk_tests::rk()).arg(&upgrade), None).expect("copy the executable");
    cluster.server.stop(Signal::SIGTERM);
    cluster.server.start_executable(&upgrade);
    wait_for_takeover(&cluster, 4);
    let [dns, announcer] = [1, 2].map(|index| only_process(&host, PROCESSES[index], first[index]));
    clients.assert_none_failed("rk is upgraded");
    assert_echoes(&mut connection, "rk is upgraded");
    assert_eq!(processes(&host, "rk-proxy").len(), 2, "the old proxy serves the upgraded connection");
    drop(connection);
    let second = [only_process(&host, "rk-proxy", first[0]), dns, announcer];
    clients.assert_none_failed("the old proxy has exited");
    let metrics = cluster.kubectl(|kubectl| kubectl.ok(&["get", "--raw", "/api/v1/nodes/server/proxy/metrics"]));
    assert!(
        metrics.contains("coredns_dns_requests_total") && metrics.contains("rk_ingress_requests_total"),
        "{metrics}"
    );

    for (name, pid) in PROCESSES.into_iter().zip(second) {
        kill(Pid::from_raw(pid), Signal::SIGKILL).expect("kill the process");
        assert_confined(only_process_after_responses(&clients, &host, name, pid));
        let failures = clients.ingress.take().failures;
        assert!(failures.len() <= usize::from(name == "rk-proxy"), "only a request in flight may fail: {failures:?}");
        for traffic in &clients.others {
            traffic.never_failed(&format!("{name} has crashed"));
        }
    }
    let events = ["get", "events", "--field-selector=reason=DataPlaneProcessFailed", "-o=jsonpath={.items[*].message}"];
    cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &events, |text| PROCESSES.iter().all(|name| text.contains(name))));
    assert_requests_wait_for_replacements(&cluster, &clients.outside, proxy).expect("the requests get responses");

    // The audit expects an idle cluster.
    drop(clients);
    cluster.audit_early();
    cluster.server.stop(Signal::SIGKILL);
    check(&mut cluster.server.kill_all(), None).expect("kill-all succeeds");
    assert!(PROCESSES.iter().all(|name| processes(&host, name).is_empty()));
}

#[test]
fn processes_end_when_a_server_is_removed_or_loses_its_node() {
    if !need::met("processes_end_when_a_server_is_removed_or_loses_its_node", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::ready();
    let second = cluster.join_server("second", &[]).host.clone();
    members::all_well(&cluster.server, 2);
    only_process(&second, "rk-dns", 0);
    check(&mut cluster.server.member(&["remove", "second"]), None).expect("remove the server");
    cluster.servers[0].ends_by_itself();
    assert!(processes(&second, "rk-dns").is_empty(), "the removed server still serves DNS");

    let first = cluster.server.host.clone();
    only_process(&first, "rk-dns", 0);
    cluster.server.stop(Signal::SIGTERM);
    cluster.server.set_flag("--disable-agent");
    cluster.server.start();
    until("DNS stops", TIMEOUT, || processes(&first, "rk-dns").is_empty().then_some(()).ok_or("rk-dns is running"));
}

/// The process that replaces `old`, once it serves.
fn only_process_after_responses(clients: &Clients, host: &Host, name: &str, old: i32) -> i32 {
    clients.continue_for_a_while();
    only_process(host, name, old)
}
