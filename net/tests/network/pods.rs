//! Pods on one host: attach, detach, restart, teardown.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Instant;

use net::{Bandwidth, HostPort, PodAttach, PodRules, PolicyTable, Protocol, ReplicationPorts, ServiceTable};

use crate::lab::{Host, Ns, Segment, can_run, eventually};

fn at(ip: Ipv4Addr, port: u16) -> SocketAddr {
    (ip, port).into()
}

#[test]
fn pods_reach_each_other_the_host_and_external_hosts() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let (a, b) = (host.pod("a"), host.pod("b"));
    assert_eq!(a.addr.ip, Ipv4Addr::new(10, 42, 1, 2));
    let _server = b.ns.serve("b", 80);
    let (name, client) = a.ns.ask(at(b.addr.ip, 80)).unwrap();
    assert_eq!((name.as_str(), client), ("b", a.addr.ip.into()), "the pod's own address is seen");
    assert_eq!(host.ns.ask(at(b.addr.ip, 80)).unwrap().0, "b");
    let _node = host.ns.serve("node", 81);
    assert_eq!(a.ns.ask(at(host.ip, 81)).unwrap().0, "node");
    let _outside = segment.ns.serve("outside", 82);
    let (name, client) = a.ns.ask(at(Ipv4Addr::new(192, 0, 2, 254), 82)).unwrap();
    assert_eq!((name.as_str(), client), ("outside", host.ip.into()), "the node's address is seen outside");
}

#[test]
fn pod_cannot_intercept_traffic_by_spoofing_another() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let (pod, other) = (host.pod("a"), host.pod("b"));
    let mac = pod.addr.mac.map(|byte| format!("{byte:02x}")).join(":");
    let (is_known, gateway) = (format!("lladdr {mac} PERMANENT"), pod.addr.gateway);
    assert!(pod.ns.ip(&["neigh", "show", &gateway.to_string()]).contains("PERMANENT"));
    other.ns.ip(&["link", "set", "eth0", "address", &mac]);
    // The other pod must now resolve its gateway, using frames with the first pod's address.
    let sent = other.ns.enter(move || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?.send_to(b"?", (gateway, 9)));
    sent.unwrap();
    let places = host.ns.bridge(&["fdb", "show", "dev", &pod.addr.host_interface]);
    assert!(places.contains(&mac), "{places}");
    let known = host.ns.ip(&["neigh", "show", &pod.addr.ip.to_string()]);
    assert!(known.contains(&is_known), "{known}");
    let _server = pod.ns.serve("a", 80);
    assert_eq!(host.ns.ask(at(pod.addr.ip, 80)).unwrap().0, "a");
    let ip = pod.addr.ip.to_string();
    host.with(async |net| net.detach("a").await).unwrap();
    assert!(!host.ns.ip(&["neigh", "show", &ip]).contains("PERMANENT"), "who calls it hears that it is gone");
}

#[test]
fn pod_ignores_icmp_redirects() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let mut host = segment.host(1);
    let pod = host.pod("a");
    let settings = ["ipv4/conf/all/accept_redirects", "ipv4/conf/eth0/accept_redirects", "ipv6/conf/eth0/accept_ra"];
    let is_on = |name: &str| fs::read_to_string(format!("/proc/sys/net/{name}")).is_ok_and(|value| value.trim() != "0");
    let trusts = || pod.ns.enter(move || settings.into_iter().any(is_on));
    assert!(!trusts());
    // Restore an earlier release's setting. Pods are found through their processes; this one exits when its stdin
    // closes.
    pod.ns.enter(|| fs::write("/proc/sys/net/ipv4/conf/eth0/accept_redirects", "1")).unwrap();
    let mut running = pod.ns.enter(|| Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
    host.start();
    eventually("the pod trusts nobody", || {
        host.with(async |_| tokio::task::yield_now().await);
        if trusts() { Err("it still does") } else { Ok(()) }
    });
    drop(running.stdin.take());
    running.wait().unwrap();
}

#[test]
fn enforces_bandwidth_limits() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let pod = host.pod("a");
    for (ingress, shown) in [(8_000_000, "8Mbit"), (16_000_000, "16Mbit")] {
        let (netns, limits) = (pod.ns.path(), Bandwidth { ingress: Some(ingress), egress: Some(24_000_000) });
        host.with(async move |net| net.limit_bandwidth("a", &netns, limits).await).unwrap();
        let queue = |ns: &Ns, interface: &str| ns.tc(&["qdisc", "show", "dev", interface]);
        let (outer, inner) = (queue(&host.ns, &pod.addr.host_interface), queue(&pod.ns, "eth0"));
        assert!(outer.contains("tbf") && outer.contains(&format!("rate {shown}")), "{outer}");
        assert!(inner.contains("tbf") && inner.contains("rate 24Mbit"), "{inner}");
    }
    let _server = host.ns.serve("node", 80);
    assert_eq!(pod.ns.ask(at(host.ip, 80)).unwrap().0, "node");
}

#[test]
fn attach_is_idempotent_and_completes_partial_setup() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let a = host.pod("a");
    let again = |path| {
        let attach = PodAttach { pod_id: "a".into(), netns: path, host_ports: Vec::new() };
        host.with(async move |net| net.attach(attach).await).unwrap()
    };
    assert_eq!(again(a.ns.path()), a.addr);
    a.ns.ip(&["route", "del", "default"]);
    assert_eq!(again(a.ns.path()), a.addr);
    let _node = host.ns.serve("node", 81);
    assert_eq!(a.ns.ask(at(host.ip, 81)).unwrap().0, "node");
    // The pod's sandbox is recreated with a new namespace.
    let other = Ns::new("a2");
    assert_eq!(again(other.path()), a.addr);
    assert_eq!(other.ask(at(host.ip, 81)).unwrap().0, "node");
}

#[test]
fn restart_keeps_ips_and_connections_and_removes_stale_pods() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let mut host = segment.host(1);
    let (a, b) = (host.pod("a"), host.pod("b"));
    let gone = host.pod("gone");
    let _server = b.ns.serve("b", 80);
    let links = host.ns.ip(&["-o", "link"]);
    drop(gone.ns);
    host.start();
    assert_eq!(host.with(async |net| net.address("a")), Some(a.addr.clone()));
    assert_eq!(a.ns.ask(at(b.addr.ip, 80)).unwrap().0, "b");
    let alive = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
    assert_eq!(host.with(async move |net| net.retain(&alive).await).unwrap(), ["gone"]);
    assert_eq!(host.with(async |net| net.address("gone")), None);
    assert!(links.contains(&a.addr.host_interface));
    let c = host.pod("c");
    assert!(![a.addr.ip, b.addr.ip].contains(&c.addr.ip));
}

#[test]
fn reattaches_pod_that_was_half_attached_at_crash() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let mut host = segment.host(1);
    let a = host.pod("a");
    // The state before the last step of attaching.
    host.ns.ip(&["link", "set", &a.addr.host_interface, "nomaster", "down"]);
    host.start();
    assert_eq!(host.with(async |net| net.address("a")), None);
    let attach = PodAttach { pod_id: "a".into(), netns: a.ns.path(), host_ports: Vec::new() };
    assert_eq!(host.with(async move |net| net.attach(attach).await).unwrap(), a.addr);
    assert_eq!(host.with(async |net| net.address("a")), Some(a.addr.clone()));
    let _node = host.ns.serve("node", 81);
    assert_eq!(a.ns.ask(at(host.ip, 81)).unwrap().0, "node");
}

#[test]
fn leases_survive_the_loss_of_their_file() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let mut host = segment.host_with(1, |_| ());
    let a = host.pod("a");
    host.stop();
    let file = host.state().join("leases.json");
    fs::write(&file, "not json").unwrap();
    host.start();
    assert_eq!(host.with(async |net| net.address("a")), Some(a.addr));
}

#[test]
fn forwards_host_ports_until_detach() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let mut host = segment.host(1);
    let ns = Ns::new("hp");
    let port = |protocol, host_ip| HostPort { host_ip, host_ip6: None, host_port: 8080, pod_port: 80, protocol };
    let host_ports = vec![port(Protocol::Tcp, None), port(Protocol::Udp, Some(host.ip))];
    let attach = PodAttach { pod_id: "hp".into(), netns: ns.path(), host_ports };
    host.with(async move |net| net.attach(attach).await).unwrap();
    let _server = ns.serve("hp", 80);
    let outside = &segment.ns;
    let (name, client) = outside.ask(at(host.ip, 8080)).unwrap();
    assert_eq!((name.as_str(), client.to_string().as_str()), ("hp", "192.0.2.254"));
    assert_eq!(outside.ask_udp(at(host.ip, 8080)).unwrap().0, "hp");
    assert_eq!(host.ns.ask(at(Ipv4Addr::LOCALHOST, 8080)).unwrap().0, "hp");
    assert_eq!(ns.ask(at(host.ip, 8080)).unwrap().0, "hp", "through its own host port");
    host.start();
    assert_eq!(outside.ask(at(host.ip, 8080)).unwrap().0, "hp");
    host.with(async |net| net.detach("hp").await).unwrap();
    assert!(outside.ask(at(host.ip, 8080)).is_err());
}

#[test]
fn only_a_volumes_peer_reaches_its_replication_port() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let (host, peer) = (segment.host(1), segment.host(2));
    for (own, other) in [(&host, &peer), (&peer, &host)] {
        let peers = vec![(other.ip.into(), 17000)];
        let ports = ReplicationPorts { address: own.ip.into(), ports: 17000..=17255, peers };
        own.with(async move |net| net.set_replication_ports(Some(ports)).await).unwrap();
    }
    let _servers = [17000, 17001, 17256].map(|port| host.ns.serve("host", port));
    let pods = [host.pod("local"), peer.pod("remote")];
    assert_eq!(peer.ns.ask(at(host.ip, 17000)).unwrap().0, "host");
    assert!(peer.ns.ask(at(host.ip, 17001)).is_err(), "the port of another volume");
    for client in [&pods[0].ns, &pods[1].ns, &segment.ns] {
        assert_eq!(client.ask(at(host.ip, 17256)).unwrap().0, "host");
        assert!(client.ask(at(host.ip, 17000)).is_err(), "{}", client.name);
    }
    host.with(async |net| net.set_replication_ports(None).await).unwrap();
    assert_eq!(segment.ns.ask(at(host.ip, 17000)).unwrap().0, "host");
}

#[test]
fn rejects_host_port_while_host_process_listens() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let ns = Ns::new("hp");
    let attach = || {
        let port = HostPort { host_ip: None, host_ip6: None, host_port: 22, pod_port: 80, protocol: Protocol::Tcp };
        let attach = PodAttach { pod_id: "hp".into(), netns: ns.path(), host_ports: vec![port] };
        host.with(async move |net| net.attach(attach).await)
    };
    let sshd = host.ns.serve("sshd", 22);
    let refused = attach().unwrap_err().to_string();
    assert_eq!(refused, "host port 22/TCP is in use by a process on the node");
    assert_eq!(segment.ns.ask(at(host.ip, 22)).unwrap().0, "sshd");
    drop(sshd);
    attach().unwrap();
    let _server = ns.serve("hp", 80);
    assert_eq!(segment.ns.ask(at(host.ip, 22)).unwrap().0, "hp");
}

#[test]
fn host_port_does_not_shadow_loopback_process_or_dns() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let gateway = host.with(async |net| net.gateway()).unwrap();
    let stub = Ipv4Addr::new(127, 0, 0, 53);
    let _servers = [host.ns.serve_at("resolved", stub, 53), host.ns.serve_at("dns", gateway, 53)];
    let redirect = net::DnsRedirect {
        vip: Ipv4Addr::new(10, 43, 0, 10),
        server: std::net::SocketAddrV4::new(gateway, 53),
        elsewhere: None,
    };
    host.with(async move |net| net.set_dns(Some(redirect)).await).unwrap();
    let ns = Ns::new("dns");
    let port = |protocol| HostPort { host_ip: None, host_ip6: None, host_port: 53, pod_port: 53, protocol };
    let host_ports = vec![port(Protocol::Tcp), port(Protocol::Udp)];
    let (attach, wanted) = (host_ports.clone(), ns.path());
    host.with(async move |net| net.attach(PodAttach { pod_id: "dns".into(), netns: wanted, host_ports: attach }).await)
        .unwrap();
    let _server = ns.serve("pod", 53);
    let client = host.pod("client");
    for (from, to, who) in [
        (&host.ns, stub, "resolved"),
        (&client.ns, gateway, "dns"),
        (&client.ns, Ipv4Addr::new(10, 43, 0, 10), "dns"),
        (&segment.ns, host.ip, "pod"),
        (&host.ns, Ipv4Addr::LOCALHOST, "pod"),
    ] {
        assert_eq!(from.ask_udp(at(to, 53)).unwrap().0, who, "{to}");
        assert_eq!(from.ask(at(to, 53)).unwrap().0, who, "{to}");
    }
    let told = host.with(async move |net| net.port_conflicts(&host_ports).await);
    let told: Vec<String> = told.iter().map(ToString::to_string).collect();
    let text = "is not forwarded to the pod on 127.0.0.53: a process on the node is listening on it";
    assert_eq!(told, [format!("host port 53/TCP {text}"), format!("host port 53/UDP {text}")]);
    // A process that restarts in the meantime is not shadowed either.
    let late = Ipv4Addr::new(127, 0, 0, 54);
    let _late = host.ns.serve_at("late", late, 53);
    assert_eq!(host.ns.ask(at(late, 53)).unwrap().0, "late");
}

#[test]
fn teardown_leaves_nothing() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let mut probe = segment.host_with(9, |config| config.pod_cidr = None);
    let look = |ns: &Ns| {
        let links = ns.ip(&["-o", "link"]);
        let names: Vec<String> = links.lines().filter_map(|l| l.split(": ").nth(1)).map(str::to_owned).collect();
        (names.len(), ns.ip(&["route"]).lines().count(), ns.rules())
    };
    probe.ns.nft(&["add", "table", "ip", "foreign"]);
    // The start has already created the hint chain.
    probe.with(async |net| net.teardown().await).unwrap();
    let before = look(&probe.ns);
    probe.start();
    let range: ipnet::Ipv4Net = "10.42.9.0/24".parse().unwrap();
    probe.with(async move |net| net.set_pod_cidr(range).await).unwrap();
    let _pod = probe.pod("a");
    let pod_cidr = "10.42.7.0/24".parse().unwrap();
    let peer = net::Peer {
        node_ip: Ipv4Addr::new(192, 0, 2, 7).into(),
        pod_cidr,
        pod_cidr6: None,
        node_ip6: None,
        resolves: true,
        tunnel: None,
    };
    probe.with(async move |net| net.set_peers(vec![peer]).await).unwrap();
    assert_ne!(look(&probe.ns), before);
    probe.with(async |net| net.teardown().await).unwrap();
    assert_eq!(look(&probe.ns), before);
    // Again as the uninstaller does it: from another process that only has the configuration.
    probe.start();
    probe.with(async move |net| net.set_pod_cidr(range).await).unwrap();
    let _other = probe.pod("b");
    probe.stop();
    let config = probe.config();
    probe.ns.enter(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(net::Net::remove(&config)).unwrap();
    });
    assert_eq!(look(&probe.ns), before);
    assert!(probe.state().join("leases.json").exists(), "pods that begin again have their addresses");
}

#[test]
fn repairs_flushed_ruleset_and_deleted_bridge() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let a = host.pod("a");
    host.ns.flush_rules();
    host.ns.sh("echo 0 >/proc/sys/net/ipv4/ip_forward");
    host.ns.ip(&["link", "del", "rk0"]);
    host.with(async |net| net.repair().await).unwrap();
    let _outside = segment.ns.serve("outside", 82);
    let outside = at(Ipv4Addr::new(192, 0, 2, 254), 82);
    let (_, client) = eventually("masquerade is back", || a.ns.ask(outside));
    assert_eq!(client, host.ip);
}

fn has_table(host: &Host, name: &str) -> bool {
    let sign = if crate::IPTABLES { format!("-A FORWARD -j {name}.") } else { format!("table ip {name} {{") };
    host.ns.rules().contains(&sign)
}

#[test]
fn restores_forwarding_and_the_route_to_any_peer() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let peer = |number: u8| net::Peer {
        node_ip: Ipv4Addr::new(192, 0, 2, number).into(),
        pod_cidr: format!("10.42.{number}.0/24").parse().unwrap(),
        pod_cidr6: None,
        node_ip6: None,
        resolves: true,
        tunnel: None,
    };
    host.with(async move |net| net.set_peers(vec![peer(2), peer(3)]).await).unwrap();
    host.ns.ip(&["route", "del", "10.42.3.0/24"]);
    eventually_there(&host, "the route is back", || host.ns.ip(&["route"]).contains("10.42.3.0/24"));
    host.ns.sh("echo 0 >/proc/sys/net/ipv4/ip_forward");
    eventually_there(&host, "forwarding is on", || host.ns.sh("cat /proc/sys/net/ipv4/ip_forward") == "1\n");
}

/// Drives the host's tasks until the check succeeds.
fn eventually_there(host: &Host, what: &str, look: impl Fn() -> bool) {
    eventually(what, || {
        host.with(async |_| {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
        });
        if look() { Ok(()) } else { Err("not yet") }
    });
}

fn deny_ingress(host: &Host, pod: &str) {
    let closed = PodRules { ingress: Some(Arc::default()), egress: None };
    let policies = PolicyTable { pods: [(pod.to_owned(), closed)].into(), ..PolicyTable::default() };
    host.with(async move |net| net.set_policies(policies).await).unwrap();
}

#[test]
fn restores_tables_automatically_after_flush() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let _a = host.pod("a");
    deny_ingress(&host, "a");
    for _ in 0..2 {
        // Like a ruleset file loaded at boot: it flushes rk's tables and adds its own.
        // Legacy iptables sends no notification, so rk finds its rules missing when nftables sends one.
        host.ns.flush_rules();
        host.ns.nft(&["table inet mine { chain input { type filter hook input priority 0; }; }"]);
        eventually_there(&host, "both tables are back", || has_table(&host, "rk") && has_table(&host, "rk-policies"));
    }
    host.with(async |net| net.teardown().await).unwrap();
    eventually_there(&host, "what has ended stays away", || !host.ns.rules().contains("rk"));
}

#[test]
fn restores_tables_that_another_program_has_emptied() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let _a = host.pod("a");
    deny_ingress(&host, "a");
    host.with(async |net| net.set_services(ServiceTable::default()).await).unwrap();

    let mut commands = vec!["flush table bridge rk-sources", "flush set bridge rk-sources addresses"];
    if !crate::IPTABLES {
        commands.extend([
            "flush table ip rk",
            "flush chain ip rk-policies forward",
            "flush map ip rk-policies ingress-pods",
        ]);
    }

    // A rewritten table is listed last.
    let sorted_rules = || {
        let mut lines: Vec<String> = host.ns.rules().lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    let before = sorted_rules();
    for command in commands {
        host.ns.nft(&[command]);
        eventually_there(&host, command, || sorted_rules() == before);
    }
}

#[test]
fn restores_services_after_flush_with_third_party_cni() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host_with(1, |config| config.stand = Some(Ipv4Addr::new(192, 0, 2, 101)));
    host.with(async |net| net.set_services(ServiceTable::default()).await).unwrap();
    host.ns.flush_rules();
    host.with(async |net| net.repair().await).unwrap();
    assert!(has_table(&host, "rk"));
}

#[test]
fn restores_overlay_when_uplink_returns() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let has_overlay = || host.ns.ip(&["-o", "link"]).contains("rk-vxlan");
    assert!(has_overlay());
    host.ns.ip(&["link", "del", "eth0"]);
    assert!(!has_overlay(), "the kernel takes it away");
    let _started_without_a_card = host.pod("a");
    host.ns.ip(&["link", "add", "eth0", "type", "veth", "peer", "name", "eth1"]);
    host.ns.ip(&["addr", "add", &format!("{}/24", host.ip), "dev", "eth0"]);
    host.ns.ip(&["link", "set", "eth0", "up"]);
    eventually_there(&host, "the overlay is made again", has_overlay);
}

#[test]
fn concurrently_attached_pods_get_distinct_ips() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let pods: Vec<Ns> = (0..20).map(|_| Ns::new("many")).collect();
    let attaches: Vec<PodAttach> = pods
        .iter()
        .enumerate()
        .map(|(number, ns)| PodAttach { pod_id: format!("pod-{number}"), netns: ns.path(), host_ports: Vec::new() })
        .collect();
    let start = Instant::now();
    let addresses: BTreeSet<Ipv4Addr> = host.with(async move |net| {
        let all = attaches.into_iter().map(|attach| net.attach(attach));
        futures::future::join_all(all).await.into_iter().map(|addr| addr.unwrap().ip).collect()
    });
    eprintln!("20 pods attached in {:?}", start.elapsed());
    assert_eq!(addresses.len(), pods.len());
    let _node = host.ns.serve("node", 81);
    for pod in &pods {
        assert_eq!(pod.ask(at(host.ip, 81)).unwrap().0, "node");
    }
}

#[test]
fn concurrent_repairs_create_dummy_interface_once() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host_with(1, |config| config.stand = Some(Ipv4Addr::new(169, 254, 20, 10)));
    host.ns.ip(&["link", "delete", "rk0"]);
    host.with(async |net| tokio::try_join!(net.repair(), net.repair(), net.repair())).unwrap();
    assert!(host.ns.ip(&["addr", "show", "rk0"]).contains("169.254.20.10/32"));
}

/// The leases on disk would miss pods that are attached or detached during the repair.
#[test]
fn repair_uses_in_memory_leases() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let (host, ns) = (segment.host(1), Ns::new("hp"));
    let port = HostPort { host_ip: None, host_ip6: None, host_port: 8080, pod_port: 80, protocol: Protocol::Tcp };
    let attach = PodAttach { pod_id: "hp".into(), netns: ns.path(), host_ports: vec![port] };
    host.with(async move |net| net.attach(attach).await).unwrap();
    let (_server, cut) = (ns.serve("hp", 80), host.pod("cut"));
    cut.ns.ip(&["link", "delete", "eth0"]);
    std::fs::remove_file(host.state().join("leases.json")).unwrap();
    host.ns.ip(&["link", "delete", "rk-vxlan"]);
    host.with(async |net| net.repair().await).unwrap();
    assert_eq!(segment.ns.ask(at(host.ip, 8080)).unwrap().0, "hp");
    assert_eq!(host.with(async |net| ["hp", "cut"].map(|id| net.address(id).is_some())), [true, false]);
}

#[test]
fn keeps_the_iptables_hint_until_teardown() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let program = if crate::IPTABLES { "iptables-legacy" } else { "iptables" };
    let has_hint = || host.ns.rules().contains("KUBE-IPTABLES-HINT");

    host.ns.sh(&format!("{program} -w -t mangle -X KUBE-IPTABLES-HINT"));
    host.ns.nft(&["add table ip mangle; add chain ip mangle other"]);
    eventually_there(&host, "the hint is restored", has_hint);

    host.with(async |net| net.teardown().await).unwrap();
    assert!(!has_hint());
    assert!(host.ns.rules().contains("chain other"));
}
