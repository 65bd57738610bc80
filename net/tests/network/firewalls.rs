//! Tests with other firewalls on the host: pod traffic works whichever starts first, and teardown leaves no rules
//! behind.

use std::io::Read as _;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::lab::{Host, Pod, Segment, can_run, eventually};

/// Like ufw, allows only established connections and SSH.
const STRICT: &str = "table inet strict {
    chain input { type filter hook input priority 0; policy drop; ct state established,related accept; tcp dport 22 accept; }
    chain forward { type filter hook forward priority 0; policy drop; ct state established,related accept; }
}";

/// Connects once while the host's tasks keep running.
fn ask(host: &Host, pod: &Pod, to: SocketAddr) -> std::io::Result<String> {
    let asking = pod.ns.spawn(move || {
        let mut stream = TcpStream::connect_timeout(&to, Duration::from_millis(300))?;
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).map(|_| answer)
    });
    host.drive(asking)
}

fn rules(host: &Host) -> usize {
    host.ns.nft(&["list", "ruleset"]).matches("made by rk: ").count()
}

#[test]
fn allows_pod_traffic_through_existing_firewall() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let mut host = segment.host(1);
    let (a, b) = (host.pod("a"), host.pod("b"));
    host.stop();
    host.ns.nft(&[STRICT]);
    let _server = b.ns.serve("b", 80);
    let _node = host.ns.serve("node", 81);
    assert!(a.ns.ask((b.addr.ip, 80)).is_err(), "the firewall is in force");
    host.start();
    assert_eq!(a.ns.ask((b.addr.ip, 80)).unwrap().0, "b");
    assert_eq!(a.ns.ask((host.ip, 81)).unwrap().0, "node");
    assert!(segment.ns.ask((host.ip, 81)).is_err(), "others are refused as before");
    let once = rules(&host);
    host.start();
    assert_eq!(rules(&host), once, "a restart adds nothing");
}

#[test]
fn restores_rules_after_firewall_reload_and_removes_them_on_teardown() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let (a, b) = (host.pod("a"), host.pod("b"));
    let _server = b.ns.serve("b", 80);
    let to = SocketAddr::from((b.addr.ip, 80));
    assert_eq!(rules(&host), 0);
    host.ns.nft(&[STRICT]);
    eventually("pods answer beside the firewall", || ask(&host, &a, to));
    host.ns.nft(&[&format!("delete table inet strict; {STRICT}")]);
    assert_eq!(rules(&host), 0, "all of it is new");
    eventually("pods answer after a reload", || ask(&host, &a, to));
    // A chain that accepts everything needs no rules from rk.
    host.ns.nft(&["chain inet strict forward { policy accept; }"]);
    eventually("the rules that nobody needs go", || {
        ask(&host, &a, to).unwrap();
        let listed = host.ns.nft(&["list", "chain", "inet", "strict", "forward"]);
        if listed.contains("made by rk") { Err(listed) } else { Ok(()) }
    });
    assert!(rules(&host) > 0, "those of the other chain stay");
    host.with(async move |net| net.teardown().await).unwrap();
    assert_eq!(rules(&host), 0);
    let left = host.ns.nft(&["list", "ruleset"]);
    assert!(left.contains("tcp dport 22 accept") && left.contains("policy drop"), "{left}");
}
