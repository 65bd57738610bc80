//! Tests of source address anti-spoofing with real packets.

use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use net::{Address, Allowed, Peers, PodRules, PolicyTable, Ports};

use crate::dual_stack::{can_run6, host_with_range, ip, segment};
use crate::lab::{Host, Ns, Pod};

/// Adds an address to a pod. This needs NET_ADMIN; other pods could forge the address with raw sockets.
fn take(pod: &Pod, ip: IpAddr) {
    let length = if ip.is_ipv4() { 32 } else { 128 };
    let address = format!("{ip}/{length}");
    let quick: &[&str] = if ip.is_ipv4() { &[] } else { &["nodad"] };
    pod.ns.ip(&[&["addr", "replace", address.as_str(), "dev", "eth0"], quick].concat());
}

/// Returns the source addresses with which datagrams arrive. The last one must arrive, since it marks the end.
fn arrive(from: &Pod, under: &[IpAddr], to: (&Ns, IpAddr)) -> Vec<IpAddr> {
    let (server, at) = to;
    let socket = server.enter(move || UdpSocket::bind((at, 0)).unwrap());
    let destination = socket.local_addr().unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let sent = under.to_vec();
    from.ns.enter(move || {
        for ip in sent {
            UdpSocket::bind((ip, 0)).unwrap().send_to(b"?", destination).unwrap();
        }
    });
    let mut seen = Vec::new();
    while seen.last() != under.last() {
        seen.push(socket.recv_from(&mut [0; 8]).unwrap().1.ip());
    }
    seen
}

/// A policy that restricts the pod but allows everyone, like `ipBlock: 0.0.0.0/0`.
fn open<A: Address>(pod: &str) -> PolicyTable<A> {
    let peers = Peers { everybody: true, ..Peers::default() };
    let all = Allowed { name: "all".to_owned(), connections: [(Ports::All, peers)].into() };
    let rules = PodRules { ingress: Some(Arc::new(all)), egress: None };
    PolicyTable { pods: [(pod.to_owned(), rules)].into(), ..PolicyTable::default() }
}

fn set_range(host: &Host) {
    host.with(async |net| net.set_pod_cidr6(Some("fd42:0:0:1::/64".parse().unwrap())).await).unwrap();
}

#[test]
fn pod_cannot_spoof_another_pods_address() {
    if !can_run6() {
        return;
    }
    let segment = segment();
    let mut host = host_with_range(&segment, 1);
    let (pod, other, server) = (host.pod("pod"), host.pod("other"), host.pod("server"));
    let elsewhere: [IpAddr; 2] = ["198.51.100.7".parse().unwrap(), "2001:db8:7::7".parse().unwrap()];
    let addresses = |pod: &Pod| -> [IpAddr; 2] { [pod.addr.ip.into(), ip(pod).into()] };
    let (own, others, servers) = (addresses(&pod), addresses(&other), addresses(&server));
    for (ip, gateway) in elsewhere.into_iter().zip(own) {
        // As for the clients of a VPN that runs in the pod.
        host.ns.ip(&["route", "add", &ip.to_string(), "via", &gateway.to_string(), "dev", "rk0"]);
    }
    for ip in elsewhere.into_iter().chain(others) {
        take(&pod, ip);
    }
    let holds = |when: &str| {
        for at in 0..2 {
            let seen = arrive(&pod, &[others[at], elsewhere[at], own[at]], (&server.ns, servers[at]));
            assert_eq!(seen, [elsewhere[at], own[at]], "{when}");
        }
    };
    holds("at once");
    host.stop();
    holds("while no process looks after it");
    // An earlier release had no such tables.
    for table in ["rk-sources", "rk-sources6"] {
        host.ns.nft(&["delete", "table", "bridge", table]);
    }
    host.start();
    set_range(&host);
    holds("started again");
    host.with(async |net| net.detach("other").await).unwrap();
    let listed = host.ns.nft(&["list", "table", "bridge", "rk-sources"]);
    assert!(listed.contains(&own[0].to_string()) && !listed.contains(&others[0].to_string()), "{listed}");
}

#[test]
fn pod_cannot_spoof_external_address_allowed_by_policy() {
    if !can_run6() {
        return;
    }
    let segment = segment();
    let host = host_with_range(&segment, 1);
    let (pod, server) = (host.pod("pod"), host.pod("server"));
    host.with(async |net| net.set_policies(open("server")).await).unwrap();
    host.with(async |net| net.set_policies6(open("server")).await).unwrap();
    let families: [(&str, &str, IpAddr, IpAddr); 2] = [
        ("198.51.100.8", "198.51.100.7", pod.addr.ip.into(), server.addr.ip.into()),
        ("2001:db8:7::8", "2001:db8:7::7", ip(&pod).into(), ip(&server).into()),
    ];
    for (strange, client, own, at) in families {
        host.ns.ip(&["route", "add", client, "via", &own.to_string(), "dev", "rk0"]);
        let [strange, client] = [strange, client].map(|ip| ip.parse::<IpAddr>().unwrap());
        take(&pod, strange);
        take(&pod, client);
        assert_eq!(arrive(&pod, &[strange, client, own], (&server.ns, at)), [client, own]);
    }
}

#[test]
fn pod_cannot_answer_for_unassigned_address() {
    if !can_run6() {
        return;
    }
    let segment = segment();
    let host = host_with_range(&segment, 1);
    let pod = host.pod("pod");
    for free in ["10.42.1.99", "fd42:0:0:1::63"] {
        let free: IpAddr = free.parse().unwrap();
        take(&pod, free);
        let _server = pod.ns.serve_at("pod", free, 80);
        assert!(host.ns.ask((free, 80)).is_err(), "{free}");
    }
}

/// Keeps the kernel's own reverse path filter from hiding a missing rule.
fn disable_rp_filter(namespaces: &[&Ns]) {
    for ns in namespaces {
        ns.enter(|| {
            for interface in std::fs::read_dir("/proc/sys/net/ipv4/conf").unwrap() {
                std::fs::write(interface.unwrap().path().join("rp_filter"), "0").unwrap();
            }
        });
    }
}

fn parse<const N: usize>(addresses: [&str; N]) -> [IpAddr; N] {
    addresses.map(|ip| ip.parse().unwrap())
}

#[test]
fn pod_cannot_spoof_external_or_service_address_without_policies() {
    if !can_run6() {
        return;
    }
    let segment = segment();
    let mut host = host_with_range(&segment, 1);
    let (pod, server) = (host.pod("pod"), host.pod("server"));
    disable_rp_filter(&[&segment.ns, &host.ns, &server.ns]);
    let families = [
        (
            parse(["198.51.100.8", "192.0.2.77", "10.43.0.10"]),
            pod.addr.ip.into(),
            server.addr.ip.into(),
            host.ip.into(),
        ),
        (
            parse(["2001:db8:7::8", "2001:db8::77", "fd43::a"]),
            ip(&pod).into(),
            ip(&server).into(),
            parse(["2001:db8::1"])[0],
        ),
    ];
    for (forged, ..) in families {
        forged.into_iter().for_each(|ip| take(&pod, ip));
    }
    let check = |host: &Host, when: &str| {
        for ([a, b, c], own, other_pod, node) in families {
            for target in [(&server.ns, other_pod), (&host.ns, node)] {
                assert_eq!(arrive(&pod, &[a, b, c, own], target), [own], "{when}, to {}", target.1);
            }
        }
    };
    check(&host, "while rk runs");
    if crate::IPTABLES {
        host.ns.sh("iptables-legacy -w -t mangle -F; ip6tables-legacy -w -t mangle -F");
    } else {
        host.ns.nft(&["delete table ip rk-sources; delete table ip6 rk-sources6"]);
    }
    host.with(async |net| net.repair().await).unwrap();
    host.stop();
    check(&host, "after a repair, while rk is stopped");
}

#[test]
fn pod_cannot_send_spoofed_frames_directly_to_another_pod() {
    if !can_run6() {
        return;
    }
    let segment = segment();
    let host = host_with_range(&segment, 1);
    let (pod, server) = (host.pod("pod"), host.pod("server"));
    disable_rp_filter(&[&server.ns]);
    let unicast = server.addr.mac.map(|byte| format!("{byte:02x}")).join(":");
    let [forged4, forged6] = parse(["198.51.100.8", "2001:db8:7::8"]);
    let families: [[IpAddr; 3]; 2] =
        [[forged4, pod.addr.ip.into(), server.addr.ip.into()], [forged6, ip(&pod).into(), ip(&server).into()]];
    for [forged, own, target] in families {
        take(&pod, forged);
        pod.ns.ip(&["route", "add", &target.to_string(), "dev", "eth0"]);
        for mac in [unicast.as_str(), "ff:ff:ff:ff:ff:ff"] {
            pod.ns.ip(&["neigh", "replace", &target.to_string(), "lladdr", mac, "dev", "eth0"]);
            assert_eq!(arrive(&pod, &[forged, own], (&server.ns, target)), [own], "to {mac}");
        }
    }
}

#[test]
fn pod_in_ipv4_cluster_cannot_spoof_ipv6_address() {
    if !can_run6() {
        return;
    }
    let segment = segment();
    let host = segment.host(1);
    let (pod, server) = (host.pod("pod"), host.pod("server"));
    let [forged, target] = parse(["2001:db8:7::8", "2001:db8:7::9"]);
    take(&pod, forged);
    take(&server, target);
    let mac = server.addr.mac.map(|byte| format!("{byte:02x}")).join(":");
    pod.ns.ip(&["route", "add", &target.to_string(), "dev", "eth0"]);
    pod.ns.ip(&["neigh", "replace", &target.to_string(), "lladdr", &mac, "dev", "eth0"]);
    // The socket receives both families, so the IPv4 datagram marks the end.
    let socket = server.ns.enter(|| UdpSocket::bind("[::]:7000").unwrap());
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let own = IpAddr::from(pod.addr.ip);
    let datagrams = [(forged, target), (own, server.addr.ip.into())];
    pod.ns.enter(move || {
        for (from, to) in datagrams {
            UdpSocket::bind((from, 0)).unwrap().send_to(b"?", (to, 7000)).unwrap();
        }
    });
    assert_eq!(socket.recv_from(&mut [0; 8]).unwrap().1.ip().to_canonical(), own);
}
