//! Fuzzes the DNS server: it must keep responding after any datagram.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::LazyLock;
use std::time::Duration;

use net::dns::{Custom, Dns, Record, ResolverSource, Zone};
use tokio::net::{TcpListener, UdpSocket};

use crate::RUNTIME;

/// A query for the A record of `dns-version.cluster.local`.
const QUERY: &[u8] =
    b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x0bdns-version\x07cluster\x05local\x00\x00\x01\x00\x01";

struct Server {
    client: UdpSocket,
    _dns: Dns,
}

static SERVER: LazyLock<Server> = LazyLock::new(|| {
    let (dns, client) = RUNTIME.block_on(async {
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let udp = UdpSocket::bind(listen).await.and_then(UdpSocket::into_std).expect("create a socket");
        let tcp = TcpListener::bind(listen).await.and_then(TcpListener::into_std).expect("listen");
        // Without an upstream server, no query leaves the host.
        let resolvers: ResolverSource = Box::new(|| Box::pin(std::future::ready(Vec::new())));
        let dns = Dns::serve(udp, tcp, zone(), Custom::default(), resolvers).expect("start the server");
        let client = UdpSocket::bind(listen).await.expect("create a socket");
        client.connect(dns.addr()).await.expect("connect the socket");
        (dns, client)
    });
    Server { client, _dns: dns }
});

fn zone() -> Zone {
    let (mut zone, name) = (Zone::new("cluster.local"), "a.b.svc.cluster.local");
    // These do not fit into a datagram of 512 bytes.
    (1..=40).for_each(|last| zone.add(name, Record::A(Ipv4Addr::new(10, 43, 0, last))));
    zone.add_reverse(Ipv4Addr::new(10, 43, 0, 1), name);
    zone.add(&format!("_http._tcp.{name}"), Record::Srv { port: 80, target: name.to_owned() });
    zone.add("c.b.svc.cluster.local", Record::Cname(name.to_owned()));
    zone.add("d.b.svc.cluster.local", Record::Cname("shop.example".to_owned()));
    zone
}

pub(super) fn run(message: &[u8]) -> bool {
    let client = &SERVER.client;
    RUNTIME.block_on(async {
        client.send(message).await.expect("send");
        client.send(QUERY).await.expect("send");
        let answered = async {
            let mut answer = [0; 4096];
            loop {
                let length = client.recv(&mut answer).await.expect("receive");
                if length > 2 && answer[..2] == QUERY[..2] {
                    return;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(10), answered).await.expect("the server keeps responding");
    });
    true
}
