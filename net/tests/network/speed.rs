//! Benchmarks of Services and policies: `cargo test --release -p net --test network -- --ignored --nocapture
//! --test-threads=1 cost`

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use net::{Allowed, Endpoint, Peers, PodRules, PolicyTable, Ports, Protocol, ServicePort};

use crate::lab::{Host, Ns, Pod, Segment, can_run};
use crate::services::{at, service, set};

const PIECE: usize = 128 << 10;
const PIECES: usize = 8 << 10;
const ROUNDS: usize = 5;
/// Restricted pods on the node, policies per pod, and pods in the cluster.
const PODS: u8 = 100;
const POLICIES: u16 = 10;
const PEERS: u32 = 2_000;

/// Two namespaces connected by a plain veth pair. The second is 192.0.2.2.
fn cable() -> [Ns; 2] {
    let ends = ["one", "two"].map(Ns::new);
    ends[0].ip(&["link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", &ends[1].name]);
    for (end, address) in ends.iter().zip(["192.0.2.1/24", "192.0.2.2/24"]) {
        end.ip(&["addr", "add", address, "dev", "eth0"]);
        end.ip(&["link", "set", "eth0", "up"]);
    }
    ends
}

/// The time to send 1 GiB between two namespaces through this address.
fn transfer_time(from: &Ns, to: &Ns, by: SocketAddr) -> Duration {
    let listener = to.enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8080)).unwrap());
    let reading = std::thread::spawn(move || io::copy(&mut listener.accept().unwrap().0, &mut io::sink()).unwrap());
    let start = Instant::now();
    from.enter(move || {
        let (mut stream, piece) = (TcpStream::connect(by).unwrap(), vec![0; PIECE]);
        (0..PIECES).for_each(|_| stream.write_all(&piece).unwrap());
    });
    assert_eq!(reading.join().unwrap(), u64::try_from(PIECE * PIECES).unwrap());
    start.elapsed()
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

/// Pods whose policies each allow some peers on a separate port. `shift` selects the peers.
fn policies(shift: u32) -> PolicyTable {
    let rules = |pod: u8| {
        let connections = (0..POLICIES).map(|policy| {
            let port = 8_080 + policy;
            let first = u32::from(pod) + if pod == 0 { shift } else { 0 };
            let others = (first..PEERS).step_by(10).map(|peer| Ipv4Addr::from(0x0a2a_0001 + peer));
            let peers = Peers { addresses: others.chain([Ipv4Addr::new(10, 42, 1, 2)]).collect(), ..Peers::default() };
            (Ports::Range { protocol: Protocol::Tcp, first: port, last: port }, peers)
        });
        let allowed = Allowed { name: format!("policies of {pod}"), connections: connections.collect() };
        (format!("p{pod}"), PodRules { ingress: Some(Arc::new(allowed)), egress: None })
    };
    PolicyTable { pods: (0..PODS).map(rules).collect(), ..PolicyTable::default() }
}

fn restrict(host: &Host, shift: u32) -> Duration {
    let (table, start) = (policies(shift), Instant::now());
    host.with(async move |net| net.set_policies(table).await).unwrap();
    start.elapsed()
}

#[test]
#[ignore = "it measures"]
fn the_cost_of_a_service_and_of_a_thousand_policies() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let client = host.pod("client");
    let pods: Vec<Pod> = (0..PODS).map(|pod| host.pod(&format!("p{pod}"))).collect();
    let web = service("web", Protocol::Tcp, &[&pods[0]]);
    let vip = at(web.cluster_ip.unwrap(), web.port);
    set(&host, vec![web]);
    let direct = at(pods[0].addr.ip, 8080);
    let measure = |by: SocketAddr| transfer_time(&client.ns, &pods[0].ns, by);
    let [here, there] = cable();
    let (mut bare, mut plain, mut served) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        bare.push(transfer_time(&here, &there, at(Ipv4Addr::new(192, 0, 2, 2), 8080)));
        plain.push(measure(direct));
        served.push(measure(vip));
    }
    let first = restrict(&host, 0);
    let changed = (1..=ROUNDS).map(|shift| restrict(&host, u32::try_from(shift).unwrap())).collect();
    let restricted = (0..ROUNDS).map(|_| measure(direct)).collect();
    let [bare, plain, served, restricted, changed] = [bare, plain, served, restricted, changed].map(median);
    eprintln!(
        "a GiB over a bare veth pair: {bare:?}; from pod to pod: {plain:?}; by a Service: {served:?}; with policies: {restricted:?}"
    );
    eprintln!("{} policies: set in {first:?}, one changed in {changed:?}", u16::from(PODS) * POLICIES);
    assert!(changed < Duration::from_millis(100));
}

#[test]
#[ignore = "it measures"]
fn the_cost_of_a_change_among_five_thousand_services() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let host = segment.host(1);
    let pod = host.pod("a");
    let all = |number: u16| -> Vec<ServicePort> {
        let one = |at: u16| {
            let [high, low] = at.to_be_bytes();
            let mut port = service(&format!("ns/web-{at}"), Protocol::Tcp, &[&pod]);
            (port.cluster_ip, port.node_port) = (Some(Ipv4Addr::new(10, 43, high, low)), None);
            port.endpoints.push(Endpoint { ip: Ipv4Addr::new(10, 42, 9, 9), port: number, local: false });
            port
        };
        (1..=5_000).map(one).collect()
    };
    let timed = |services: Vec<ServicePort>| {
        let start = Instant::now();
        set(&host, services);
        start.elapsed()
    };
    let (first, mut one) = (timed(all(1)), all(1));
    one[2_500].endpoints.pop();
    let (one, every) = (timed(one), timed(all(2)));
    eprintln!("5,000 services: set in {first:?}; one endpoint changed in {one:?}, one of each in {every:?}");
    assert!(one < Duration::from_millis(200));
}
