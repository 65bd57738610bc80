//! Tests of DNS forwarding against mock upstream servers on the loopback interface.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use net::dns::{Custom, Dns, Zone};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The type and data of an A record.
const ADDRESS: (u16, &[u8]) = (1, &[192, 0, 2, 1]);

/// A UDP and a TCP socket on the same port.
struct Sockets {
    udp: UdpSocket,
    tcp: TcpListener,
}

impl Sockets {
    async fn bind() -> Self {
        loop {
            let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            match UdpSocket::bind(tcp.local_addr().unwrap()).await {
                Ok(udp) => return Self { udp, tcp },
                Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse),
            }
        }
    }

    /// Receives one UDP query, sends the result of `respond`, and returns the query.
    async fn serve_udp(&self, respond: impl FnOnce(&Message) -> Vec<u8>) -> Message {
        let mut buffer = [0; 512];
        let (length, from) = timeout(TIMEOUT, self.udp.recv_from(&mut buffer)).await.unwrap().unwrap();
        let query = Message::from_vec(&buffer[..length]).unwrap();
        self.udp.send_to(&respond(&query), from).await.unwrap();
        query
    }
}

async fn start(upstreams: &[&Sockets]) -> Dns {
    let servers: Vec<SocketAddr> = upstreams.iter().map(|mock| mock.udp.local_addr().unwrap()).collect();
    let Sockets { udp, tcp } = Sockets::bind().await;
    let (udp, tcp) = (udp.into_std().unwrap(), tcp.into_std().unwrap());
    let source: net::dns::ResolverSource = Box::new(move || Box::pin(std::future::ready(servers.clone())));
    Dns::serve(udp, tcp, Zone::new("cluster.local"), Custom::default(), source).unwrap()
}

fn query(name: &str) -> Message {
    let mut query = Message::new(7, MessageType::Query, OpCode::Query);
    query.queries.push(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    query
}

/// Encodes a response with records of the given types and data, which need not be valid.
fn response(query: &Message, records: &[(u16, &[u8])]) -> Vec<u8> {
    let mut empty = Message::response(query.metadata.id, OpCode::Query);
    empty.queries.clone_from(&query.queries);
    let mut bytes = empty.to_vec().unwrap();
    bytes[6..8].copy_from_slice(&u16::try_from(records.len()).unwrap().to_be_bytes());
    for (kind, data) in records {
        // A pointer to the question's name, the type, class IN, a TTL of 60, and the length.
        for word in [0xc00c, *kind, 1, 0, 60, u16::try_from(data.len()).unwrap()] {
            bytes.extend(word.to_be_bytes());
        }
        bytes.extend_from_slice(data);
    }
    bytes
}

async fn write(stream: &mut TcpStream, message: &[u8]) {
    stream.write_u16(u16::try_from(message.len()).unwrap()).await.unwrap();
    stream.write_all(message).await.unwrap();
}

async fn read(stream: &mut TcpStream) -> Vec<u8> {
    let mut message = vec![0; usize::from(timeout(TIMEOUT, stream.read_u16()).await.unwrap().unwrap())];
    stream.read_exact(&mut message).await.unwrap();
    message
}

async fn exchange(dns: &Dns, query: &Message) -> Vec<u8> {
    let mut stream = TcpStream::connect(dns.addr()).await.unwrap();
    write(&mut stream, &query.to_vec().unwrap()).await;
    read(&mut stream).await
}

async fn resolve(dns: &Dns, query: &Message) -> Message {
    Message::from_vec(&exchange(dns, query).await).unwrap()
}

#[tokio::test]
async fn forwards_and_echoes_cd_and_do_and_caches_each_combination_separately() {
    let mock = Sockets::bind().await;
    let dns = start(&[&mock]).await;
    let bits =
        |message: &Message| (message.metadata.checking_disabled, message.edns.as_ref().unwrap().flags().dnssec_ok);
    for expected in [(true, true), (true, false), (false, true), (false, false)] {
        let mut query = query("example.org.");
        query.metadata.checking_disabled = expected.0;
        query.edns.insert(Edns::new()).set_dnssec_ok(expected.1);
        let (reply, forwarded) =
            tokio::join!(resolve(&dns, &query), mock.serve_udp(|query| response(query, &[ADDRESS])));
        assert_eq!((bits(&forwarded), bits(&reply)), (expected, expected));
        assert_eq!(reply.metadata.response_code, ResponseCode::NoError);
    }
}

#[tokio::test]
async fn unknown_edns_version_gets_badvers() {
    let dns = start(&[]).await;
    for name in ["example.org.", "cluster.local."] {
        let mut query = query(name);
        query.edns.insert(Edns::new()).set_version(1);
        let reply = resolve(&dns, &query).await;
        assert_eq!((u16::from(reply.metadata.response_code), reply.version()), (16, 0));
    }
}

#[tokio::test]
async fn accepts_udp_response_above_the_advertised_size() {
    let mock = Sockets::bind().await;
    let (dns, query) = (start(&[&mock]).await, query("example.org."));
    let (reply, _) = tokio::join!(resolve(&dns, &query), mock.serve_udp(|query| response(query, &[ADDRESS; 100])));
    assert_eq!(reply.answers.len(), 100);
}

#[tokio::test]
async fn retries_incomplete_and_malformed_responses_over_tcp() {
    let mock = Sockets::bind().await;
    let dns = start(&[&mock]).await;
    for name in ["oversized.", "cut.", "cut-with-tc.", "malformed."] {
        let respond = |query: &Message| {
            let mut bytes = response(query, &[ADDRESS; 400]);
            match name {
                "oversized." => {}
                "malformed." => bytes = response(query, &[(1, &[192, 0, 2])]),
                _ => bytes.truncate(500),
            }
            bytes[2] |= if name == "cut-with-tc." { 2 } else { 0 };
            bytes
        };
        let upstream = async {
            mock.serve_udp(respond).await;
            let (mut stream, _) = timeout(TIMEOUT, mock.tcp.accept()).await.unwrap().unwrap();
            let query = Message::from_vec(&read(&mut stream).await).unwrap();
            write(&mut stream, &response(&query, &[ADDRESS; 400])).await;
        };
        let query = query(name);
        let (reply, ()) = tokio::join!(resolve(&dns, &query), upstream);
        assert_eq!(reply.answers.len(), 400, "{name}");
    }
}

#[tokio::test]
async fn passes_on_records_that_it_cannot_parse() {
    let mock = Sockets::bind().await;
    let (dns, query) = (start(&[&mock]).await, query("example.org."));
    // An HTTPS record with an empty ALPN list, and an empty record of a private type.
    let records: [(u16, &[u8]); 3] = [(65, &[0, 1, 0, 0, 1, 0, 0]), (65280, &[]), ADDRESS];
    let (reply, _) = tokio::join!(exchange(&dns, &query), mock.serve_udp(|query| response(query, &records)));
    assert_eq!(reply[4..], response(&query, &records)[4..]);
}

#[tokio::test]
async fn skips_unresponsive_server_until_it_passes_a_health_check() {
    let (first, second) = (Sockets::bind().await, Sockets::bind().await);
    let dns = start(&[&first, &second]).await;
    for name in ["one.", "two."] {
        let query = query(name);
        let (reply, _) = tokio::join!(resolve(&dns, &query), second.serve_udp(|query| response(query, &[ADDRESS])));
        assert_eq!(reply.answers.len(), 1);
    }
    let recover = async {
        // Responses without an SOA record are not cached. The response to "one." comes too late.
        loop {
            let name = first.serve_udp(|query| response(query, &[])).await.queries[0].name().to_ascii();
            assert_ne!(name, "two.", "the unresponsive server is skipped");
            if name == "three." {
                return;
            }
        }
    };
    let traffic = async {
        let query = query("three.");
        loop {
            tokio::join!(resolve(&dns, &query), second.serve_udp(|query| response(query, &[])));
        }
    };
    tokio::select! {
        result = timeout(TIMEOUT, recover) => result.unwrap(),
        () = traffic => {}
    }
}
