//! Services, on one host.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use net::{DnsRedirect, Endpoint, Protocol, ServiceKey, ServicePort, ServiceTable, TrafficPolicy};

use crate::lab::{Host, Pod, Segment, can_run, datagram, eventually};

const VIP: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 7);
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 254);
const NODE_PORT: u16 = 30080;

pub(crate) fn service(name: &str, protocol: Protocol, endpoints: &[&Pod]) -> ServicePort {
    ServicePort {
        name: name.into(),
        protocol,
        port: 80,
        cluster_ip: Some(VIP),
        external_ips: Vec::new(),
        load_balancer_ips: Vec::new(),
        source_ranges: Vec::new(),
        node_port: Some(NODE_PORT),
        endpoints: endpoints.iter().map(|pod| Endpoint { ip: pod.addr.ip, port: 8080, local: true }).collect(),
        lasting: Vec::new(),
        affinity: None,
        internal_policy: TrafficPolicy::Cluster,
        external_policy: TrafficPolicy::Cluster,
    }
}

pub(crate) fn set(host: &Host, ports: Vec<ServicePort>) {
    host.with(async move |net| net.set_services(ServiceTable { ports }).await).unwrap();
}

pub(crate) fn at(ip: Ipv4Addr, port: u16) -> SocketAddr {
    (ip, port).into()
}

/// Returns the names of the backends that respond over many attempts.
fn answers(tries: usize, ask: impl Fn() -> std::io::Result<(String, std::net::IpAddr)>) -> BTreeSet<String> {
    (0..tries).map(|_| ask().unwrap().0).collect()
}

#[test]
fn cluster_ip_balances_pod_hairpin_and_host_traffic() {
    if !can_run() {
        return;
    }
    for bridged_frames in ["0", "1"] {
        let segment = Segment::new();
        let host = segment.host(1);
        // With br_netfilter, bridged frames may be shown to nftables too; both must work.
        let switch = "/proc/sys/net/bridge/bridge-nf-call-iptables";
        host.ns.enter(move || std::fs::write(switch, bridged_frames).ok());
        let (a, b, client) = (host.pod("a"), host.pod("b"), host.pod("client"));
        let _servers = [a.ns.serve("a", 8080), b.ns.serve("b", 8080)];
        set(&host, vec![service("tcp", Protocol::Tcp, &[&a, &b]), service("udp", Protocol::Udp, &[&a, &b])]);
        let both = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
        assert_eq!(answers(40, || client.ns.ask(at(VIP, 80))), both);
        assert_eq!(answers(40, || client.ns.ask_udp(at(VIP, 80))), both);
        assert_eq!(answers(40, || host.ns.ask(at(VIP, 80))), both);
        assert_eq!(answers(40, || a.ns.ask(at(VIP, 80))), both, "hairpin, bridge-nf-call-iptables {bridged_frames}");
        assert_eq!(answers(40, || a.ns.ask_udp(at(VIP, 80))), both);
        let (_, seen) = client.ns.ask(at(VIP, 80)).unwrap();
        assert_eq!(seen, client.addr.ip, "the client's address is kept");
    }
}

#[test]
fn updates_change_one_service_and_a_failed_one_rebuilds_the_table() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let (a, b, client) = (host.pod("a"), host.pod("b"), host.pod("client"));
    let _servers = [a.ns.serve("a", 8080), b.ns.serve("b", 8080)];
    let update = |port: u16, endpoints: &[&Pod]| {
        let name = format!("web-{port}");
        let entry = ServicePort { port, node_port: None, ..service(&name, Protocol::Tcp, endpoints) };
        let entries = if endpoints.is_empty() { Vec::new() } else { vec![entry] };
        let updates = [(ServiceKey { priority: 0, name }, entries)].into();
        host.with(async move |net| net.update_services(updates).await).unwrap();
    };
    let backend = |port: u16| client.ns.ask(at(VIP, port)).unwrap().0;
    update(80, &[&a]);
    update(81, &[&a]);
    update(80, &[&b]);
    assert_eq!([backend(80), backend(81)], ["b", "a"]);
    // The next transaction deletes an element that no longer exists.
    if crate::IPTABLES {
        host.ns.sh("iptables-legacy -w -t nat -F; iptables-legacy -w -t nat -X");
    } else {
        host.ns.nft(&["flush", "map", "ip", &host.config().table, "endpoints"]);
    }
    update(80, &[&a]);
    assert_eq!([backend(80), backend(81)], ["a", "a"]);
    update(80, &[]);
    assert!(client.ns.ask(at(VIP, 80)).is_err());
    assert_eq!(a.ns.ask(at(VIP, 81)).unwrap().0, "a", "the other Service keeps its hairpin entry");
}

#[test]
fn node_ports_answer_on_every_address_of_the_node() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let a = host.pod("a");
    let _server = a.ns.serve("a", 8080);
    let mut web = service("web", Protocol::Tcp, &[&a]);
    web.external_ips = vec![Ipv4Addr::new(203, 0, 113, 5)];
    set(&host, vec![web]);
    segment.ns.ip(&["route", "add", "203.0.113.5", "via", "192.0.2.1"]);
    assert_eq!(segment.ns.ask(at(host.ip, NODE_PORT)).unwrap().0, "a");
    assert_eq!(segment.ns.ask(at(Ipv4Addr::new(203, 0, 113, 5), 80)).unwrap().0, "a");
    assert_eq!(host.ns.ask(at(host.ip, NODE_PORT)).unwrap().0, "a");
    assert_eq!(host.ns.ask(at(Ipv4Addr::LOCALHOST, NODE_PORT)).unwrap().0, "a");
    assert_eq!(a.ns.ask(at(host.ip, NODE_PORT)).unwrap().0, "a", "hairpin");
}

#[test]
fn services_do_not_shadow_host_listeners() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let a = host.pod("a");
    let _servers = [a.ns.serve("a", 8080), host.ns.serve("api", 6443)];
    let mut taking = service("taking", Protocol::Tcp, &[&a]);
    (taking.port, taking.node_port) = (6443, Some(6443));
    (taking.external_ips, taking.load_balancer_ips) = (vec![host.ip], vec![host.ip]);
    let wanted = [6443, 8443].map(|port| ("other".to_owned(), Protocol::Tcp, port));
    let taken = host.with(async move |net| net.taken_ports(&wanted).await);
    assert_eq!(taken, BTreeSet::from([(Protocol::Tcp, 6443)]), "as whoever asks beforehand is told");
    let mut unserved = taking.clone();
    unserved.endpoints.clear();
    for port in [taking, unserved] {
        set(&host, vec![port]);
        for client in [&segment.ns, &host.ns, &a.ns] {
            assert_eq!(client.ask(at(host.ip, 6443)).unwrap().0, "api");
        }
        assert_eq!(host.ns.ask(at(Ipv4Addr::LOCALHOST, 6443)).unwrap().0, "api");
    }
}

#[test]
fn local_policy_preserves_client_ip_and_drops_without_endpoint() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let a = host.pod("a");
    let _server = a.ns.serve("a", 8080);
    let mut web = service("web", Protocol::Tcp, &[&a]);
    web.external_policy = TrafficPolicy::Local;
    set(&host, vec![web.clone()]);
    let (_, client) = segment.ns.ask(at(host.ip, NODE_PORT)).unwrap();
    assert_eq!(client, OUTSIDE);
    web.endpoints[0].local = false;
    web.internal_policy = TrafficPolicy::Local;
    set(&host, vec![web.clone()]);
    assert!(timed_out(&segment.ns.ask(at(host.ip, NODE_PORT))), "no local endpoint: dropped, not refused");
    assert_eq!(host.ns.ask(at(host.ip, NODE_PORT)).unwrap().0, "a", "the node itself may use every endpoint");
    assert!(timed_out(&a.ns.ask(at(VIP, 80))), "internal policy");
}

#[test]
fn udp_replies_come_from_load_balancer_ip() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let a = host.pod("a");
    let _server = a.ns.serve("a", 8080);
    let balanced = at(Ipv4Addr::new(203, 0, 113, 5), 80);
    segment.ns.ip(&["route", "add", "203.0.113.5", "via", "192.0.2.1"]);
    let mut dns = service("dns", Protocol::Udp, &[&a]);
    dns.load_balancer_ips = vec![Ipv4Addr::new(203, 0, 113, 5)];
    set(&host, vec![dns.clone()]);
    assert_eq!(segment.ns.ask_udp(balanced).unwrap().0, "a");
    dns.external_policy = TrafficPolicy::Local;
    set(&host, vec![dns.clone()]);
    let (name, client) = segment.ns.ask_udp(balanced).unwrap();
    assert_eq!((name.as_str(), client), ("a", OUTSIDE.into()), "the client's address is kept");
    dns.endpoints[0].local = false;
    set(&host, vec![dns]);
    assert!(timed_out(&segment.ns.ask_udp(balanced)), "another node answers for the address");
}

fn timed_out<T>(result: &std::io::Result<T>) -> bool {
    matches!(result, Err(error) if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock))
}

#[test]
fn without_endpoints_clients_are_refused_at_once() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let client = host.pod("client");
    host.ns.ip(&["route", "add", "default", "via", "192.0.2.254"]);
    let mut web = service("web", Protocol::Tcp, &[]);
    web.external_ips = vec![Ipv4Addr::new(203, 0, 113, 5)];
    set(&host, vec![web]);
    segment.ns.ip(&["route", "add", "203.0.113.5", "via", "192.0.2.1"]);
    let refused = |result: std::io::Result<_>| result.map(drop).unwrap_err().kind() == ErrorKind::ConnectionRefused;
    let start = Instant::now();
    assert!(refused(client.ns.ask(at(VIP, 80))), "from a pod");
    assert!(refused(host.ns.ask(at(VIP, 80))), "from the node");
    assert!(refused(client.ns.ask(at(VIP, 81))), "a port no service has");
    assert!(refused(segment.ns.ask(at(host.ip, NODE_PORT))), "node port");
    assert!(refused(segment.ns.ask(at(Ipv4Addr::new(203, 0, 113, 5), 80))), "external address");
    assert!(start.elapsed() < Duration::from_secs(2), "nobody waited for a timeout");
}

#[test]
fn affinity_lasts_until_endpoint_is_removed() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let pods = [host.pod("a"), host.pod("b"), host.pod("c")];
    let client = host.pod("client");
    let _servers: Vec<_> = pods.iter().zip(["a", "b", "c"]).map(|(pod, name)| pod.ns.serve(name, 8080)).collect();
    let sticky = |pods: &[&Pod]| {
        let mut web = service("web", Protocol::Tcp, pods);
        web.affinity = Some(Duration::from_secs(60));
        web
    };
    set(&host, vec![sticky(&[&pods[0], &pods[1], &pods[2]])]);
    let first = answers(30, || client.ns.ask(at(VIP, 80)));
    assert_eq!(first.len(), 1, "{first:?}");
    let first = first.first().unwrap().clone();
    let left: Vec<&Pod> = pods.iter().zip(["a", "b", "c"]).filter(|(_, name)| *name != first).map(|(p, _)| p).collect();
    set(&host, vec![sticky(&left)]);
    let second = answers(30, || client.ns.ask(at(VIP, 80)));
    assert_eq!(second.len(), 1);
    assert!(!second.contains(&first));
    set(&host, vec![sticky(&[&pods[0], &pods[1], &pods[2]])]);
    assert_eq!(answers(30, || client.ns.ask(at(VIP, 80))), second, "more endpoints do not move the client");
    assert!(host.ns.rules().contains(if crate::IPTABLES { "recent" } else { "affinity" }), "the rules can be listed");
}

#[test]
fn affinity_survives_a_restart() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let mut host = segment.host(1);
    let pods = [host.pod("a"), host.pod("b"), host.pod("c"), host.pod("d")];
    let _servers: Vec<_> = pods.iter().zip(["a", "b", "c", "d"]).map(|(pod, name)| pod.ns.serve(name, 8080)).collect();
    let affinity = Some(Duration::from_secs(60));
    let web = ServicePort { affinity, ..service("web", Protocol::Tcp, &pods.each_ref()) };
    let clients: Vec<Pod> = (0..8).map(|number| host.pod(&format!("client{number}"))).collect();
    let backends = || clients.iter().map(|client| client.ns.ask(at(VIP, 80)).unwrap().0).collect::<Vec<_>>();
    // This Service is gone after the restart, so the endpoints get other IDs.
    set(&host, vec![ServicePort { name: "first".into(), port: 81, node_port: None, ..web.clone() }, web.clone()]);
    let before = backends();
    host.start();
    set(&host, vec![web]);
    assert_eq!(backends(), before);
}

#[test]
fn active_udp_flow_moves_when_endpoint_is_removed() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let (a, b, client) = (host.pod("a"), host.pod("b"), host.pod("client"));
    let _servers = [a.ns.serve("a", 8080), b.ns.serve("b", 8080)];
    set(&host, vec![service("udp", Protocol::Udp, &[&a])]);
    let socket = client.ns.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap());
    assert_eq!(datagram(&socket, at(VIP, 80)).unwrap().0, "a");
    let mut ending = service("udp", Protocol::Udp, &[&b]);
    ending.lasting = vec![Endpoint { ip: a.addr.ip, port: 8080, local: true }];
    set(&host, vec![ending]);
    assert_eq!(datagram(&socket, at(VIP, 80)).unwrap().0, "a", "it still answers");
    set(&host, vec![service("udp", Protocol::Udp, &[&b])]);
    assert_eq!(datagram(&socket, at(VIP, 80)).unwrap().0, "b");
}

#[test]
fn unreplied_connection_moves_when_endpoint_is_removed() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let (gone, b, client) = (host.pod("gone"), host.pod("b"), host.pod("client"));
    let _server = b.ns.serve("b", 8080);
    // Simulates an unreachable machine by dropping all packets.
    gone.ns.nft(&["add table ip lost; add chain ip lost input { type filter hook input priority 0; policy drop; }"]);
    gone.ns.nft(&["add rule ip lost input counter"]);
    set(&host, vec![service("web", Protocol::Tcp, &[&gone])]);
    let waiting = client.ns.spawn(move || TcpStream::connect_timeout(&at(VIP, 80), Duration::from_secs(10)).map(drop));
    eventually("the first try is lost", || {
        let lost = gone.ns.nft(&["list chain ip lost input"]);
        if lost.contains("packets 0") { Err(lost) } else { Ok(()) }
    });
    set(&host, vec![service("web", Protocol::Tcp, &[&b])]);
    waiting.join().unwrap().expect("a further try reaches an endpoint that lives");
}

#[test]
fn half_closed_connection_is_tracked_for_an_hour() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    set(&host, Vec::new());
    let setting = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
    assert_eq!(host.ns.enter(move || std::fs::read_to_string(setting)).unwrap().trim(), "3600");
}

#[test]
fn cluster_dns_ip_reaches_node_dns_server() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let (other, client) = (host.pod("other"), host.pod("client"));
    let _servers = [host.ns.serve("own", 5353), other.ns.serve("other", 8080)];
    let vip = Ipv4Addr::new(10, 43, 0, 10);
    let mut kube_dns = service("kube-dns", Protocol::Udp, &[&other]);
    kube_dns.cluster_ip = Some(vip);
    kube_dns.port = 53;
    set(&host, vec![kube_dns]);
    let gateway = host.with(async |net| net.gateway()).unwrap();
    let redirect = DnsRedirect { vip, server: std::net::SocketAddrV4::new(gateway, 5353), elsewhere: None };
    host.with(async move |net| net.set_dns(Some(redirect)).await).unwrap();
    assert_eq!(client.ns.ask_udp(at(vip, 53)).unwrap().0, "own");
    assert_eq!(client.ns.ask(at(vip, 53)).unwrap().0, "own");
    assert_eq!(host.ns.ask_udp(at(vip, 53)).unwrap().0, "own");
    host.with(async |net| net.set_dns(None).await).unwrap();
    assert_eq!(client.ns.ask_udp(at(vip, 53)).unwrap().0, "other");
}

#[test]
fn updates_thousand_services_quickly_and_keeps_flows() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let (a, client) = (host.pod("a"), host.pod("client"));
    let _server = a.ns.serve("a", 8080);
    let many = |count: u16| -> Vec<ServicePort> {
        let one = |number: u16| {
            let [high, low] = number.to_be_bytes();
            let mut port = service(&format!("ns/web-{number}:http"), Protocol::Tcp, &[&a, &a]);
            port.endpoints[1].port = 9090;
            port.cluster_ip = Some(Ipv4Addr::new(10, 43, 100 + high, low));
            port.node_port = None;
            port
        };
        let mut ports: Vec<_> = (0..count).map(one).collect();
        ports.push(service("web", Protocol::Tcp, &[&a]));
        ports
    };
    let timed = |count| {
        let start = Instant::now();
        set(&host, many(count));
        start.elapsed()
    };
    let (full, delta) = (timed(1000), (1001..=1005).map(timed).min().unwrap());
    eprintln!("1,000 services: {full:?}; one more: {delta:?}");
    assert_eq!(client.ns.ask(at(VIP, 80)).unwrap().0, "a");
    // Legacy iptables rewrites a whole table for each change.
    assert!(crate::IPTABLES || delta < full);
    assert!(host.ns.rules().contains("ns/web-1000:http"));
    set(&host, Vec::new());
    assert!(!host.ns.rules().contains("ns/web"));
}

#[test]
fn services_and_connections_survive_restart_and_updates() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let mut host = segment.host(1);
    let (a, b, client) = (host.pod("a"), host.pod("b"), host.pod("client"));
    let _server = b.ns.serve("b", 8080);
    let listener = a.ns.enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8080)).unwrap());
    set(&host, vec![service("web", Protocol::Tcp, &[&a])]);
    let mut near = client.ns.enter(|| TcpStream::connect((VIP, 80)).unwrap());
    let mut far = listener.accept().unwrap().0;
    near.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    far.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    let mut still_connected = || {
        let mut byte = [0];
        near.write_all(b"1").unwrap();
        far.read_exact(&mut byte).unwrap();
        far.write_all(b"2").unwrap();
        near.read_exact(&mut byte).unwrap();
    };
    still_connected();
    set(&host, vec![service("web", Protocol::Tcp, &[&b])]);
    still_connected();
    host.start();
    assert_eq!(client.ns.ask(at(VIP, 80)).unwrap().0, "b", "before the services are known again");
    still_connected();
    set(&host, vec![service("web", Protocol::Tcp, &[&b])]);
    assert_eq!(client.ns.ask(at(VIP, 80)).unwrap().0, "b");
    set(&host, Vec::new());
    still_connected();
    assert!(client.ns.ask(at(VIP, 80)).is_err());
}

#[test]
fn pods_query_the_dns_pod_and_the_host_queries_its_own_address() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let (client, dns) = (host.pod("client"), host.pod("dns"));
    let gateway = host.with(async |net| net.gateway()).unwrap();
    let _servers = [host.ns.serve_at("host", gateway, 53), dns.ns.serve("pod", 53)];

    set(&host, Vec::new());
    let redirect = DnsRedirect { vip: VIP, server: std::net::SocketAddrV4::new(gateway, 53), elsewhere: None };
    host.with(async move |net| net.set_dns(Some(redirect)).await).unwrap();
    let set_pod = |ip| host.with(async move |net| net.set_dns_pod(ip).await).unwrap();
    set_pod(Some(dns.addr.ip));

    let flow = client.ns.enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    assert_eq!(datagram(&flow, (VIP, 53).into()).unwrap().0, "pod");
    assert_eq!(client.ns.ask(at(VIP, 53)).unwrap(), ("pod".to_owned(), client.addr.ip.into()));
    assert_eq!(host.ns.ask(at(VIP, 53)).unwrap().0, "host");

    set_pod(None);
    assert_eq!(datagram(&flow, (VIP, 53).into()).unwrap().0, "host", "another pod may get the address");
}

#[test]
fn node_port_with_a_remote_endpoint_passes_a_drop_policy() {
    if !can_run() {
        return;
    }
    let native = "nft 'table inet strict { chain forward { type filter hook forward priority 0; policy drop; }; }'";

    for firewall in ["iptables-nft -P FORWARD DROP", "iptables-legacy -w -P FORWARD DROP", native] {
        let segment = Segment::new();
        let mut host = segment.host(1);
        let other = segment.host(2);
        let _server = other.ns.serve("remote", 8080);
        host.ns.sh(firewall);
        host.start();

        let endpoints = vec![Endpoint { ip: other.ip, port: 8080, local: false }];
        set(&host, vec![ServicePort { endpoints, ..service("web", Protocol::Tcp, &[]) }]);
        assert_eq!(segment.ns.ask((host.ip, NODE_PORT)).expect(firewall).0, "remote");

        if firewall.starts_with("iptables-nft") {
            assert!(host.ns.sh("iptables-nft -S FORWARD").contains("--ctstate SNAT"));

            host.ns.sh("iptables-nft -t nat -A PREROUTING -p tcp --dport 81 -j DNAT --to-destination 192.0.2.2:8080");
            host.ns.sh("iptables-nft -t nat -A POSTROUTING -j MASQUERADE");
            assert!(segment.ns.ask((host.ip, 81)).is_err(), "another program's port forwarding stays blocked");
        }
    }
}

#[test]
fn packets_with_the_mark_of_a_vpn_pass_unchanged() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let mut host = segment.host(1);
    let _server = segment.ns.serve("outside", 82);
    set(&host, Vec::new());

    if crate::IPTABLES {
        // The rule of an earlier release.
        host.ns.sh("iptables-legacy -w -R rk.filter-output 1 -m mark --mark 0x8000/0x8000 -j DROP");
        host.start();
    }

    // Masquerading would replace the second address with the first.
    let source = Ipv4Addr::new(192, 0, 2, 99);
    host.ns.ip(&["addr", "add", "192.0.2.99/24", "dev", "eth0"]);
    host.ns.sh("iptables-legacy -w -t mangle -A OUTPUT -j MARK --set-mark 51820");

    let response = host.ns.enter(move || datagram(&UdpSocket::bind((source, 0))?, at(OUTSIDE, 82)));
    assert_eq!(response.unwrap().1, source);
}
