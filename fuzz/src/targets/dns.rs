//! Fuzzes the DNS server: it must keep responding after any datagram.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::LazyLock;
use std::time::Duration;

use net::dns::{Dns, DnsConfig, Zone};
use tokio::net::UdpSocket;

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
        // No upstream resolver, so external names are never forwarded.
        let config = DnsConfig { listen, resolv_conf: "/nonexistent".into() };
        let dns = Dns::start(config).await.expect("start the server");
        dns.set_zone(Zone::new("cluster.local"));
        let client = UdpSocket::bind(listen).await.expect("create a socket");
        client.connect(dns.addr()).await.expect("connect the socket");
        (dns, client)
    });
    Server { client, _dns: dns }
});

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
