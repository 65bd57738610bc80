//! Tests of failover of a load balancer IP between two hosts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::thread::JoinHandle;

use net::{Announcer, Protocol, Role};
use tokio::sync::oneshot;

use crate::lab::{Host, Segment, can_run, eventually};
use crate::{dual_stack, services};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 50);
const ADDRESS6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x50);

/// Announces an IP on a host until it is dropped.
struct RunningAnnouncer {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl RunningAnnouncer {
    fn start(host: &Host, ip: IpAddr, role: Role) -> Self {
        let (stop, stopped) = oneshot::channel::<()>();
        let thread = host.ns.spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async move {
                let announcer = Announcer::start();
                announcer.set(&[(ip, role)].into());
                stopped.await.ok();
            });
        });
        Self { stop: Some(stop), thread: Some(thread) }
    }
}

impl Drop for RunningAnnouncer {
    fn drop(&mut self) {
        self.stop = None;
        self.thread.take().map(JoinHandle::join);
    }
}

/// Each host forwards the IP to its own pod, which replies with the host's name.
fn fails_over_and_back(segment: &Segment, hosts: &[Host; 2], ip: IpAddr) {
    assert!(segment.ns.ask((ip, 80)).is_err(), "nobody answers yet");
    let is_at = |name: &str| {
        eventually(&format!("{name} serves the address"), || match segment.ns.ask((ip, 80)) {
            Ok((answer, _)) if answer == name => Ok(()),
            other => Err(other),
        });
    };
    let first = RunningAnnouncer::start(&hosts[0], ip, Role::First);
    is_at("a");
    let _deputy = RunningAnnouncer::start(&hosts[1], ip, Role::Deputy);
    is_at("a");
    drop(first);
    is_at("b");
    let _first = RunningAnnouncer::start(&hosts[0], ip, Role::First);
    is_at("a");
}

#[test]
fn ipv4_address_fails_over_and_back() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let hosts = [segment.host(1), segment.host(2)];
    let pods = [hosts[0].pod("a"), hosts[1].pod("b")];
    let _servers = [pods[0].ns.serve("a", 8080), pods[1].ns.serve("b", 8080)];
    for (host, pod) in hosts.iter().zip(&pods) {
        let mut row = services::service("web", Protocol::Tcp, &[pod]);
        (row.load_balancer_ips, row.node_port) = (vec![ADDRESS], None);
        services::set(host, vec![row]);
    }
    fails_over_and_back(&segment, &hosts, ADDRESS.into());
}

#[test]
fn ipv6_address_fails_over_and_back() {
    if !dual_stack::can_run6() {
        return;
    }
    let segment = dual_stack::segment();
    let hosts = [dual_stack::host_with_range(&segment, 1), dual_stack::host_with_range(&segment, 2)];
    let pods = [hosts[0].pod("a"), hosts[1].pod("b")];
    let _servers =
        [("a", &pods[0]), ("b", &pods[1])].map(|(name, pod)| pod.ns.serve_at(name, dual_stack::ip(pod), 8080));
    for (host, pod) in hosts.iter().zip(&pods) {
        let mut row = dual_stack::service(&[pod]);
        (row.load_balancer_ips, row.node_port) = (vec![ADDRESS6], None);
        dual_stack::set_services(host, vec![row]);
    }
    fails_over_and_back(&segment, &hosts, ADDRESS6.into());
}
