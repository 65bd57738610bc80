//! Tests of dual-stack and IPv6-only networks.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv6Net;
use net::{
    Allowed, DnsRedirect, Endpoint, Ipv6Cidrs, Peer, Peers, PodRules, PolicyTable, Ports, Protocol, ServicePort,
    ServiceTable, TrafficPolicy,
};

use crate::lab::{Host, Pod, Segment, can_run};

const VIP: Ipv6Addr = Ipv6Addr::new(0xfd43, 0, 0, 0, 0, 0, 0, 7);
const OUTSIDE: Ipv6Addr = node(0xfe);
const NODE_PORT: u16 = 30080;

const fn node(number: u16) -> Ipv6Addr {
    Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, number)
}

fn range(number: u16) -> Ipv6Net {
    Ipv6Net::new(Ipv6Addr::new(0xfd42, 0, 0, number, 0, 0, 0, 0), 64).unwrap()
}

pub(crate) fn can_run6() -> bool {
    can_run() && Path::new("/proc/sys/net/ipv6").exists()
}

pub(crate) fn segment() -> Segment {
    let segment = Segment::new();
    segment.ns.ip(&["addr", "add", &format!("{OUTSIDE}/64"), "dev", "seg0", "nodad"]);
    segment
}

/// A dual-stack host that has no IPv6 pod CIDR yet.
fn host(segment: &Segment, number: u8) -> Host {
    let host = segment.host_with(number, |config| {
        let (cluster_cidr, service_cidr) = ("fd42::/48".parse().unwrap(), "fd43::/112".parse().unwrap());
        config.second = Some(Ipv6Cidrs { cluster_cidr, service_cidr });
        config.node_ip6 = Some(node(number.into()));
    });
    host.ns.ip(&["addr", "add", &format!("{}/64", node(number.into())), "dev", "eth0", "nodad"]);
    set_policies(&host, &[]);
    host
}

fn set_range(host: &Host, range: Option<Ipv6Net>) {
    host.with(async move |net| net.set_pod_cidr6(range).await).unwrap();
}

pub(crate) fn host_with_range(segment: &Segment, number: u8) -> Host {
    let host = host(segment, number);
    set_range(&host, Some(range(number.into())));
    host
}

fn set_policies(host: &Host, pods: &[(&str, PodRules<Ipv6Addr>)]) {
    let pods = pods.iter().map(|(id, rules)| ((*id).to_owned(), rules.clone())).collect();
    host.with(async move |net| net.set_policies6(PolicyTable { pods, ..PolicyTable::default() }).await).unwrap();
}

pub(crate) fn set_services(host: &Host, ports: Vec<ServicePort<Ipv6Addr>>) {
    host.with(async move |net| net.set_services6(ServiceTable { ports }).await).unwrap();
}

pub(crate) fn ip(pod: &Pod) -> Ipv6Addr {
    pod.addr.ip6.expect("the pod has an IPv6 address")
}

pub(crate) fn service(pods: &[&Pod]) -> ServicePort<Ipv6Addr> {
    ServicePort {
        name: "web".into(),
        protocol: Protocol::Tcp,
        port: 80,
        cluster_ip: Some(VIP),
        external_ips: Vec::new(),
        load_balancer_ips: Vec::new(),
        source_ranges: Vec::new(),
        node_port: Some(NODE_PORT),
        endpoints: pods.iter().map(|pod| Endpoint { ip: ip(pod), port: 8080, local: true }).collect(),
        lasting: Vec::new(),
        affinity: None,
        internal_policy: TrafficPolicy::Cluster,
        external_policy: TrafficPolicy::Cluster,
    }
}

#[test]
fn pods_reach_local_pods_remote_pods_and_external_hosts() {
    if !can_run6() {
        return;
    }
    let segment = segment();
    let hosts = [host_with_range(&segment, 1), host_with_range(&segment, 2)];
    for (host, other) in hosts.iter().zip([2, 1]) {
        let peer = Peer {
            node_ip: Ipv4Addr::new(192, 0, 2, other).into(),
            pod_cidr: format!("10.42.{other}.0/24").parse().unwrap(),
            pod_cidr6: Some(range(other.into())),
            node_ip6: Some(node(other.into())),
            resolves: false,
            tunnel: None,
        };
        host.with(async move |net| net.set_peers(vec![peer]).await).unwrap();
    }
    let (a, b, c) = (hosts[0].pod("a"), hosts[0].pod("b"), hosts[1].pod("c"));
    assert_eq!(ip(&a), Ipv6Addr::new(0xfd42, 0, 0, 1, 0, 0, 0, 2), "at the place of its IPv4 address");
    let _servers = [b.ns.serve_at("b", ip(&b), 80), c.ns.serve_at("c", ip(&c), 80)];
    for (server, name) in [(&b, "b"), (&c, "c")] {
        let (answer, client) = a.ns.ask((ip(server), 80)).unwrap();
        assert_eq!((answer.as_str(), client), (name, ip(&a).into()), "the pod's own address is seen");
        assert_eq!(hosts[0].ns.ask((ip(server), 80)).unwrap().0, name, "from the node");
    }
    let _outside = segment.ns.serve_at("outside", OUTSIDE, 82);
    assert_eq!(a.ns.ask((OUTSIDE, 82)).unwrap(), ("outside".to_owned(), node(1).into()), "the node's address is seen");
}

#[test]
fn pods_and_node_ports_pass_a_drop_policy() {
    if !can_run6() {
        return;
    }
    let native = "nft 'table inet strict { chain forward { type filter hook forward priority 0; policy drop; }; }'";

    for firewall in ["ip6tables-nft -P FORWARD DROP", "ip6tables-legacy -w -P FORWARD DROP", native] {
        let segment = segment();
        let mut host = host(&segment, 1);
        let other = self::host(&segment, 2);
        let _server = other.ns.serve_at("remote", node(2), 8080);
        host.ns.sh(firewall);
        host.start();
        set_policies(&host, &[]);
        set_range(&host, Some(range(1)));

        let endpoints = vec![Endpoint { ip: node(2), port: 8080, local: false }];
        set_services(&host, vec![ServicePort { endpoints, ..service(&[]) }]);
        assert_eq!(segment.ns.ask((node(1), NODE_PORT)).expect(firewall).0, "remote");
        assert_eq!(host.pod("client").ns.ask((VIP, 80)).expect(firewall).0, "remote");

        if firewall.starts_with("ip6tables-nft") {
            assert!(host.ns.sh("ip6tables-nft -S FORWARD").contains("--ctstate SNAT"));

            let forwarding = format!("-p tcp --dport 81 -j DNAT --to-destination '[{}]:8080'", node(2));
            host.ns.sh(&format!("ip6tables-nft -t nat -A PREROUTING {forwarding}"));
            host.ns.sh("ip6tables-nft -t nat -A POSTROUTING -p tcp -j MASQUERADE");
            assert!(segment.ns.ask((node(1), 81)).is_err(), "another program's port forwarding stays blocked");
        }
    }
}

/// A host in an IPv6-only cluster.
fn ipv6_only_host(segment: &Segment, number: u8) -> Host {
    let host = segment.host_with(number, |config| {
        let (cluster_cidr, service_cidr) = ("fd42::/48".parse().unwrap(), "fd43::/112".parse().unwrap());
        config.second = Some(Ipv6Cidrs { cluster_cidr, service_cidr });
        (config.ipv6_alone, config.pod_cidr, config.node_ip6) = (true, None, Some(node(number.into())));
    });
    host.ns.ip(&["addr", "add", &format!("{}/64", node(number.into())), "dev", "eth0", "nodad"]);
    set_policies(&host, &[]);
    let places = net::placeholder_cidr();
    host.with(async move |net| net.set_pod_cidr(places).await).unwrap();
    set_range(&host, Some(range(number.into())));
    host
}

#[test]
fn ipv6_only_cluster_raises_conntrack_timeout() {
    if !can_run6() {
        return;
    }
    let segment = segment();
    let host = ipv6_only_host(&segment, 1);
    set_services(&host, Vec::new());
    let setting = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
    assert_eq!(host.ns.enter(move || std::fs::read_to_string(setting)).unwrap().trim(), "3600");
}

#[test]
fn ipv6_only_pods_work_without_ipv4() {
    if !can_run6() {
        return;
    }
    let segment = segment();
    let hosts = [ipv6_only_host(&segment, 1), ipv6_only_host(&segment, 2)];
    for (host, other) in hosts.iter().zip([2, 1]) {
        let peer = Peer {
            node_ip: node(other).into(),
            pod_cidr: range(other).into(),
            pod_cidr6: None,
            node_ip6: None,
            resolves: true,
            tunnel: None,
        };
        host.with(async move |net| net.set_peers(vec![peer]).await).unwrap();
        host.with(async |net| net.set_services(ServiceTable::default()).await).unwrap();
    }
    let (a, b) = (hosts[0].pod("a"), hosts[1].pod("b"));
    assert_eq!(a.addr.ip4(), None);
    assert!(!a.ns.ip(&["-4", "addr", "show", "dev", "eth0"]).contains("inet"));
    let trusts = a.ns.enter(|| std::fs::read_to_string("/proc/sys/net/ipv6/conf/eth0/accept_redirects")).unwrap();
    assert_eq!(trusts.trim(), "0", "no neighbour tells it where to send its packets");
    let _server = b.ns.serve_at("b", ip(&b), 8080);
    assert_eq!(a.ns.ask((ip(&b), 8080)).unwrap(), ("b".to_owned(), ip(&a).into()), "through the tunnel");
    let mut web = service(&[&b]);
    web.endpoints[0].local = false;
    set_services(&hosts[0], vec![web]);
    assert_eq!(a.ns.ask((VIP, 80)).unwrap().0, "b");
    assert_eq!(segment.ns.ask((node(1), NODE_PORT)).unwrap().0, "b");
    let gateway = hosts[0].with(async |net| net.gateway6()).unwrap();
    let _names = hosts[0].ns.serve_at("names", gateway, 5353);
    let (vip, server) = (Ipv6Addr::new(0xfd43, 0, 0, 0, 0, 0, 0, 0xa), SocketAddrV6::new(gateway, 5353, 0, 0));
    let redirect = DnsRedirect { vip, server, elsewhere: None };
    hosts[0].with(async move |net| net.set_dns6(Some(redirect)).await).unwrap();
    assert_eq!(a.ns.ask((vip, 53)).unwrap().0, "names");
    assert!(!hosts[0].ns.nft(&["list", "tables"]).contains("table ip rk"));
}

#[test]
fn services_answer_at_cluster_ips_and_node_ports() {
    if !can_run6() {
        return;
    }
    let segment = segment();
    let host = host_with_range(&segment, 1);
    let (a, b, client) = (host.pod("a"), host.pod("b"), host.pod("client"));
    let _servers = [a.ns.serve_at("a", ip(&a), 8080), b.ns.serve_at("b", ip(&b), 8080)];
    set_services(&host, vec![service(&[&a, &b])]);
    let answers = |ask: &dyn Fn() -> std::io::Result<(String, IpAddr)>| -> BTreeSet<String> {
        (0..40).map(|_| ask().unwrap().0).collect()
    };
    let both = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
    assert_eq!(answers(&|| client.ns.ask((VIP, 80))), both);
    assert_eq!(answers(&|| a.ns.ask((VIP, 80))), both, "from one of its own pods");
    assert_eq!(answers(&|| host.ns.ask((VIP, 80))), both);
    assert_eq!(answers(&|| segment.ns.ask((node(1), NODE_PORT))), both);
    assert_eq!(client.ns.ask((VIP, 80)).unwrap().1, ip(&client), "the client's address is kept");
    let mut web = service(&[&a, &b]);
    (web.affinity, web.external_policy) = (Some(Duration::from_secs(60)), TrafficPolicy::Local);
    set_services(&host, vec![web]);
    assert_eq!(answers(&|| client.ns.ask((VIP, 80))).len(), 1, "affinity");
    assert_eq!(segment.ns.ask((node(1), NODE_PORT)).unwrap().1, OUTSIDE, "local policy");
    set_services(&host, vec![service(&[])]);
    let refused = client.ns.ask((VIP, 80)).unwrap_err().kind();
    assert_eq!(refused, ErrorKind::ConnectionRefused, "nobody serves it");
}

#[test]
fn policies_apply_to_both_families() {
    if !can_run6() {
        return;
    }
    let segment = segment();
    let host = host_with_range(&segment, 1);
    let (web, friend, stranger) = (host.pod("web"), host.pod("friend"), host.pod("stranger"));
    let _servers = [web.ns.serve_at("web", ip(&web), 80), friend.ns.serve_at("friend", ip(&friend), 80)];
    let only = |direction: &str, peer: &Pod| {
        let peers = Peers { addresses: BTreeSet::from([ip(peer)]), ..Peers::default() };
        let ports = Ports::Range { protocol: Protocol::Tcp, first: 80, last: 80 };
        // Rule sets are identified by name.
        let name = format!("{direction} {}", ip(peer));
        Some(Arc::new(Allowed { name, connections: BTreeMap::from([(ports, peers)]) }))
    };
    assert!(stranger.ns.ask((ip(&web), 80)).is_ok());
    let of_web = PodRules { ingress: only("from", &friend), egress: None };
    set_policies(&host, &[("web", of_web), ("stranger", PodRules { ingress: None, egress: only("to", &friend) })]);
    assert_eq!(friend.ns.ask((ip(&web), 80)).unwrap().0, "web");
    assert!(stranger.ns.ask((ip(&web), 80)).is_err());
    assert_eq!(stranger.ns.ask((ip(&friend), 80)).unwrap().0, "friend");
    assert_eq!(host.ns.ask((ip(&web), 80)).unwrap().0, "web", "its node's probes");
}

#[test]
fn adds_and_removes_ipv6_on_running_pods() {
    if !can_run6() {
        return;
    }
    let segment = segment();
    let host = host(&segment, 1);
    let (unwilling, a, b) = (host.pod("unwilling"), host.pod("a"), host.pod("b"));
    // A pod whose interface is down must not block the others, just like a terminating one.
    unwilling.ns.ip(&["link", "set", "eth0", "down"]);
    assert_eq!(a.addr.ip6, None);
    let _servers = [b.ns.serve("b", 80), b.ns.serve_at("b6", Ipv6Addr::UNSPECIFIED, 81)];
    // Pods are found through their processes; these exit when their stdin closes.
    let mut running = [&unwilling, &a, &b].map(|pod| {
        let wait = || Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        pod.ns.enter(wait)
    });
    set_range(&host, Some(range(1)));
    let ip6 = |id: &'static str| host.with(async move |net| net.address(id)).unwrap().ip6;
    let to = ip6("b").expect("the pod has an address of the new range");
    assert_eq!(a.ns.ask((to, 81)).unwrap(), ("b6".to_owned(), ip6("a").unwrap().into()));
    set_range(&host, None);
    assert_eq!(ip6("b"), None);
    assert!(a.ns.ask((to, 81)).is_err());
    assert_eq!(a.ns.ask((b.addr.ip, 80)).unwrap().0, "b");
    assert!(!host.ns.nft(&["list", "tables"]).contains("ip6"));
    for process in &mut running {
        drop(process.stdin.take());
        process.wait().unwrap();
    }
}
