//! Tests of NetworkPolicy enforcement with real packets.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use net::{
    AdminRuleAction, AdminRuleGroup, AdminRuleList, Allowed, Peers, PodAdminTiers, PodRules, PolicyTable, Ports,
    Protocol, Tiers,
};

use crate::lab::{Host, Segment, can_run, eventually};

const WEB: Ports = Ports::Range { protocol: Protocol::Tcp, first: 80, last: 81 };
/// On the hosts' segment.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 254);

fn at(ip: Ipv4Addr, port: u16) -> SocketAddr {
    (ip, port).into()
}

fn allowed(name: &str, ports: Ports, peers: Peers) -> Option<Arc<Allowed>> {
    Some(Arc::new(Allowed { name: name.to_owned(), connections: BTreeMap::from([(ports, peers)]) }))
}

fn some(addresses: &[Ipv4Addr]) -> Peers {
    Peers { addresses: addresses.iter().copied().collect(), ..Peers::default() }
}

fn set(host: &Host, pods: &[(&str, PodRules)]) {
    let pods = pods.iter().map(|(id, rules)| ((*id).to_owned(), rules.clone())).collect();
    host.with(async move |net| net.set_policies(PolicyTable { pods, ..PolicyTable::default() }).await).unwrap();
}

#[test]
fn ingress_allows_listed_peers_and_own_node() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let mut host = segment.host(1);
    segment.ns.ip(&["route", "add", "10.42.1.0/24", "via", "192.0.2.1"]);
    let (web, friend, stranger) = (host.pod("web"), host.pod("friend"), host.pod("stranger"));
    let _servers = [web.ns.serve("web", 80), web.ns.serve("other", 82), friend.ns.serve("friend", 80)];
    assert!(stranger.ns.ask(at(web.addr.ip, 80)).is_ok());
    let rules = PodRules { ingress: allowed("web", WEB, some(&[friend.addr.ip])), egress: None };
    set(&host, &[("web", rules.clone())]);
    let holds = |when: &str| {
        assert_eq!(friend.ns.ask(at(web.addr.ip, 80)).unwrap().0, "web", "{when}");
        assert!(friend.ns.ask(at(web.addr.ip, 82)).is_err(), "{when}: another port");
        assert!(stranger.ns.ask(at(web.addr.ip, 80)).is_err(), "{when}: another pod");
        assert!(segment.ns.ask(at(web.addr.ip, 80)).is_err(), "{when}: somebody outside");
        assert_eq!(web.ns.ask(at(friend.addr.ip, 80)).unwrap().0, "friend", "{when}: it may ask whom it likes");
    };
    holds("set");
    assert_eq!(host.ns.ask(at(web.addr.ip, 82)).unwrap().0, "other", "its node's probes");
    host.stop();
    holds("while no process looks after it");
    host.start();
    holds("started again, and nobody has said anything");
    set(&host, &[]);
    assert!(stranger.ns.ask(at(web.addr.ip, 80)).is_ok());
    assert!(!host.ns.rules().contains("policies"), "no packet pays for what nobody asks for");
}

#[test]
fn rules_apply_before_pod_gets_address() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let client = host.pod("client");
    set(&host, &[("later", PodRules { ingress: allowed("nobody", Ports::All, Peers::default()), egress: None })]);
    let later = host.pod("later");
    let _server = later.ns.serve("later", 80);
    assert!(client.ns.ask(at(later.addr.ip, 80)).is_err());
    // The rules do not apply to the next pod with this address.
    host.with(async |net| net.detach("later").await).unwrap();
    let listed = host.ns.rules();
    assert!(!listed.contains(&later.addr.ip.to_string()), "{listed}");
}

#[test]
fn egress_is_limited_to_allowed_ranges() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let client = host.pod("client");
    let _servers = [segment.ns.serve("outside", 80), host.ns.serve("node", 80)];
    let rules = |ranges: &[(Ipv4Addr, Ipv4Addr)]| {
        let peers = Peers { ranges: ranges.to_vec(), ..Peers::default() };
        PodRules { ingress: None, egress: allowed("client", WEB, peers) }
    };
    let reached = || [OUTSIDE, host.ip].map(|ip| client.ns.ask(at(ip, 80)).is_ok());
    set(&host, &[("client", rules(&[(OUTSIDE, OUTSIDE)]))]);
    assert_eq!(reached(), [true, false]);
    // These ranges overlap with the previous ones.
    set(&host, &[("client", rules(&[(Ipv4Addr::new(192, 0, 2, 0), host.ip)]))]);
    assert_eq!(reached(), [false, true]);
    let all = [(Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST)];
    set(&host, &[("client", rules(&all))]);
    assert_eq!(reached(), [true, true]);
    // Admin rules come first: they pass one connection on, deny the others, and accept one that the pod's rules deny.
    let step = |verdict, ranges: &[(Ipv4Addr, Ipv4Addr)]| AdminRuleGroup {
        verdict,
        connections: BTreeMap::from([(WEB, Peers { ranges: ranges.to_vec(), ..Peers::default() })]),
    };
    let rule = |own: PodRules, steps: Vec<AdminRuleGroup>| {
        let first = Some(Arc::new(AdminRuleList { name: "administrators".into(), steps }));
        let rulings = PodAdminTiers { egress: Tiers { first, last: None }, ..PodAdminTiers::default() };
        let table =
            PolicyTable { pods: [("client".to_owned(), own)].into(), rulings: [("client".to_owned(), rulings)].into() };
        host.with(async move |net| net.set_policies(table).await).unwrap();
    };
    rule(rules(&all), vec![step(AdminRuleAction::Pass, &[(OUTSIDE, OUTSIDE)]), step(AdminRuleAction::Refuse, &all)]);
    assert_eq!(reached(), [true, false]);
    rule(rules(&[]), vec![step(AdminRuleAction::Accept, &[(host.ip, host.ip)])]);
    assert_eq!(reached(), [false, true]);
}

#[test]
fn a_rule_for_port_53_covers_the_dns_server_on_its_own_port() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let client = host.pod("client");
    let (vip, gateway) = (Ipv4Addr::new(10, 43, 0, 10), client.addr.gateway);
    let _servers = [host.ns.serve_at("cluster", gateway, net::DNS_LISTEN_PORT), host.ns.serve("host", 53)];
    let redirect = net::DnsRedirect { vip, server: SocketAddrV4::new(gateway, net::DNS_LISTEN_PORT), elsewhere: None };
    host.with(async move |net| {
        net.set_services(net::ServiceTable::default()).await.and(net.set_dns(Some(redirect)).await)
    })
    .unwrap();
    let dns = Ports::Range { protocol: Protocol::Udp, first: 53, last: 53 };
    set(&host, &[("client", PodRules { ingress: None, egress: allowed("dns", dns, some(&[gateway])) })]);
    assert_eq!([vip, gateway].map(|ip| client.ns.ask_udp(at(ip, 53)).unwrap().0), ["cluster"; 2]);
    assert!(client.ns.ask(at(vip, 53)).is_err(), "the rule is for UDP");
    assert_eq!(segment.ns.ask(at(host.ip, 53)).unwrap().0, "host");
}

#[test]
fn pods_cannot_bypass_rules_at_layer_2() {
    if !can_run() || !Path::new("/proc/sys/net/ipv6").exists() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let (web, stranger) = (host.pod("web"), host.pod("stranger"));
    let _listener = web.ns.enter(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, 82)).unwrap());
    // The link-local address that the kernel derives from the MAC address.
    let [a, b, c, d, e, f] = web.addr.mac;
    let ip = Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
    let dial = || {
        stranger.ns.enter(move || {
            let scope = nix::net::if_::if_nametoindex("eth0").unwrap();
            TcpStream::connect_timeout(&SocketAddrV6::new(ip, 82, 0, scope).into(), Duration::from_secs(1)).map(drop)
        })
    };
    eventually("pods have link-local addresses", dial);
    let rules = PodRules { ingress: allowed("nobody", Ports::All, Peers::default()), egress: None };
    set(&host, &[("web", rules)]);
    assert!(dial().is_err());
}

#[test]
fn broadcasts_do_not_reach_or_leave_restricted_pods() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let pods = ["no-ingress", "no-egress", "sender", "receiver"].map(|name| host.pod(name));
    let [no_ingress, no_egress, sender, receiver] =
        pods.each_ref().map(|pod| pod.ns.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 83)).unwrap()));
    let nobody = allowed("nobody", Ports::All, Peers::default());
    let ingress = PodRules { ingress: nobody.clone(), egress: None };
    set(&host, &[("no-ingress", ingress), ("no-egress", PodRules { ingress: None, egress: nobody })]);
    let broadcast = |from: &UdpSocket, byte: u8| {
        from.set_broadcast(true).unwrap();
        from.send_to(&[byte], at(Ipv4Addr::BROADCAST, 83)).unwrap();
    };
    let next = |socket: &UdpSocket| {
        let mut byte = [0];
        socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        socket.recv(&mut byte).unwrap();
        byte[0]
    };
    broadcast(&no_egress, 1);
    broadcast(&sender, 2);
    assert_eq!(next(&receiver), 2);
    set(&host, &[("no-egress", PodRules::default())]);
    broadcast(&sender, 3);
    assert_eq!(next(&no_ingress), 3);
}
