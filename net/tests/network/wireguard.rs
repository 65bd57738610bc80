//! Tests of the WireGuard backend. If the kernel lacks WireGuard, `tests/in-guest` runs them in a virtual machine.

use std::net::{Ipv4Addr, SocketAddr};

use net::{Backend, OwnTunnel, Peer, Tunnel};

use crate::lab::{Host, Segment, can_run, eventually};

fn has_wireguard() -> bool {
    let missing = if can_run() { net::probe_wireguard() } else { return false };
    if let Some(missing) = missing.first() {
        skip::because!("{missing}");
    }
    missing.is_empty()
}

fn host(segment: &Segment, number: u8) -> Host {
    segment.host_with(number, |config| config.backend = Backend::Wireguard)
}

fn own(host: &Host) -> OwnTunnel {
    host.with(async |net| net.tunnel().await).expect("a key")
}

/// The host as a peer of another host. Host 1 is a server.
fn peer(host: &Host, seen_by: u8) -> Peer {
    let OwnTunnel { key, port, .. } = own(host);
    let number = host.ip.octets()[3];
    Peer {
        node_ip: host.ip.into(),
        pod_cidr: format!("10.42.{number}.0/24").parse().unwrap(),
        pod_cidr6: None,
        node_ip6: None,
        resolves: true,
        tunnel: Some(Tunnel {
            key,
            endpoints: vec![(host.ip, port).into()],
            relays: number == 1,
            by_relay: number != 1 && seen_by != 1,
        }),
    }
}

fn set_peers(host: &Host, peers: Vec<Peer>) {
    host.with(async move |net| net.set_peers(peers).await).unwrap();
}

fn at(ip: Ipv4Addr) -> SocketAddr {
    (ip, 8080).into()
}

#[test]
fn pod_traffic_uses_only_wireguard() {
    if !has_wireguard() {
        return;
    }
    let segment = Segment::new();
    let (mut one, two) = (host(&segment, 1), host(&segment, 2));
    let (a, b) = (one.pod("a"), two.pod("b"));
    let _servers = [a.ns.serve("a", 8080), b.ns.serve("b", 8080)];
    let way = one.ns.ip(&["route", "get", &b.addr.ip.to_string()]);
    assert!(way.contains("dev rk-wireguard"), "no packet for a pod of an unknown node leaves in the clear: {way}");
    set_peers(&one, vec![peer(&two, 1)]);
    set_peers(&two, vec![Peer { tunnel: None, ..peer(&one, 2) }]);
    assert!(a.ns.ask(at(b.addr.ip)).is_err(), "two does not know the key of one");
    set_peers(&two, vec![peer(&one, 2)]);
    assert_eq!(a.ns.ask(at(b.addr.ip)).unwrap(), ("b".to_owned(), a.addr.ip.into()));
    assert_eq!(one.ns.ask(at(b.addr.ip)).unwrap().0, "b", "host to pod of another host");
    assert!(a.ns.ip(&["link", "show", "eth0"]).contains("mtu 1420"));
    let key = own(&one).key;
    one.start();
    assert_eq!(own(&one).key, key);
    assert_eq!(b.ns.ask(at(a.addr.ip)).unwrap().0, "a", "while one has not heard of its peers yet");
    one.with(async |net| net.teardown().await).unwrap();
    assert!(!one.ns.ip(&["link"]).contains("wireguard"));
}

#[test]
fn key_rotation_loses_no_packets() {
    if !has_wireguard() {
        return;
    }
    let segment = Segment::new();
    let (one, two) = (host(&segment, 1), host(&segment, 2));
    let (a, b) = (one.pod("a"), two.pod("b"));
    let _servers = [a.ns.serve("a", 8080), b.ns.serve("b", 8080)];
    set_peers(&one, vec![peer(&two, 1)]);
    set_peers(&two, vec![peer(&one, 2)]);
    b.ns.ask_udp(at(a.addr.ip)).unwrap();
    let former = own(&one);
    let renewed = one.with(async |net| net.renew_tunnel(async |_| true).await);
    assert!(renewed.unwrap() && own(&one).key != former.key);
    // Packets sent before the peer learns the new key are queued.
    let answer = std::thread::scope(|scope| {
        let asking = scope.spawn(|| a.ns.ask_udp(at(b.addr.ip)));
        set_peers(&two, vec![peer(&one, 2)]);
        asking.join().unwrap()
    });
    assert_eq!(answer.unwrap().0, "b");
    // If the new key cannot be published, the old one is kept.
    let present = own(&one).key;
    assert!(!one.with(async |net| net.renew_tunnel(async |_| false).await).unwrap());
    assert_eq!(own(&one).key, present);
    eventually("the old key counts again", || b.ns.ask_udp(at(a.addr.ip)));
}

#[test]
fn migrates_from_vxlan_with_running_pods() {
    if !has_wireguard() {
        return;
    }
    let segment = Segment::new();
    let (mut one, two) = (segment.host(1), host(&segment, 2));
    let (a, b) = (one.pod("a"), two.pod("b"));
    let _server = b.ns.serve("b", 8080);
    set_peers(&one, vec![peer(&two, 1)]);
    one.start_with(|config| config.backend = Backend::Wireguard);
    set_peers(&one, vec![peer(&two, 1)]);
    set_peers(&two, vec![peer(&one, 2)]);
    assert_eq!(a.ns.ask(at(b.addr.ip)).unwrap().0, "b");
    assert!(!one.ns.ip(&["link"]).contains("rk-vxlan"));
}

#[test]
#[ignore = "takes the quarter of a minute after which a node gives up"]
fn relays_through_server_when_nodes_cannot_connect() {
    if !has_wireguard() {
        return;
    }
    let segment = Segment::new();
    let hosts = [1, 2, 3].map(|number| host(&segment, number));
    let (a, b) = (hosts[1].pod("a"), hosts[2].pod("b"));
    let _server = b.ns.serve("b", 8080);
    for (host, from) in [(&hosts[1], 3), (&hosts[2], 2)] {
        host.ns.ip(&["route", "add", "blackhole", &format!("192.0.2.{from}/32")]);
    }
    let peers = |host: &Host, number| {
        let others = hosts.iter().filter(|other| other.ip != host.ip);
        others.map(|other| peer(other, number)).collect()
    };
    // Each attempt waits two seconds. The hosts' tasks only run during calls, so trigger their checks explicitly.
    let answer = (0..12).find_map(|_| {
        hosts.iter().zip(1..).for_each(|(host, number)| set_peers(host, peers(host, number)));
        a.ns.ask(at(b.addr.ip)).ok()
    });
    assert_eq!(answer, Some(("b".to_owned(), a.addr.ip.into())));
}
