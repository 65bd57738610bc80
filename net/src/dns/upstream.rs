//! Forwards queries to upstream DNS servers: over UDP first, over TCP if the response is truncated or malformed,
//! and to the next server on failure.
//!
//! Each query uses a new socket and a random ID, and only a response from that server with the same ID and question is
//! accepted. If a server rejects EDNS, the query is retried without it, and so are later queries.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::cache::{Cache, DnssecFlags, Key};
use super::custom::Servers as Chosen;
use super::health::Health;
use super::metrics::Metrics;
use super::resolv::ResolverSource;
use super::response;
use super::zone::normalize_name;

/// Timeout per server, and the number of passes over all servers. Chosen to fit the five seconds that most clients
/// wait.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const ROUNDS: usize = 2;
const PAYLOAD: u16 = 1232;
/// Some servers ignore [`PAYLOAD`]. A UDP response above this size is cut off, and so retried over TCP.
const RECEIVE_BUFFER: usize = 4096;
/// How long to avoid EDNS with a server that rejected it. The server may be upgraded.
const EDNS_RETRY_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) struct Upstream {
    source: ResolverSource,
    /// The servers whose responses are in the cache.
    servers: Mutex<Vec<SocketAddr>>,
    cache: Mutex<Cache>,
    health: Arc<Health>,
    /// Servers that do not support EDNS, and when that was detected.
    without_edns: Mutex<HashMap<SocketAddr, Instant>>,
}

impl Upstream {
    pub(super) fn new(source: ResolverSource) -> Self {
        Self {
            source,
            servers: Mutex::default(),
            cache: Mutex::default(),
            health: Arc::default(),
            without_edns: Mutex::default(),
        }
    }

    /// Resolves `question` using the `chosen` servers, or the host's resolvers by default. `None` if no server
    /// responds.
    pub(super) async fn resolve(
        &self,
        question: &Query,
        dnssec: DnssecFlags,
        chosen: Option<Chosen>,
        metrics: &Metrics,
    ) -> Option<Message> {
        let own = self.servers().await;
        let key: Key = (normalize_name(&question.name().to_ascii()), question.query_type(), dnssec, chosen.clone());
        let cached = self.cache.lock().get(&key, Instant::now());
        metrics.record_cache_lookup(cached.as_ref());
        if cached.is_some() {
            return cached;
        }
        let answer = self.query_servers(chosen.as_deref().unwrap_or(&own), question, dnssec).await?;
        self.cache.lock().put(key, &answer, Instant::now());
        Some(answer)
    }

    /// The numbers of positive and negative cache entries.
    pub(super) fn cache_sizes(&self) -> (usize, usize) {
        self.cache.lock().sizes()
    }

    /// Clears the cache when the servers change, because the new ones may resolve names differently.
    async fn servers(&self) -> Vec<SocketAddr> {
        let list = (self.source)().await;
        let mut previous = self.servers.lock();
        if *previous != list {
            previous.clone_from(&list);
            self.cache.lock().clear();
        }
        list
    }

    async fn query_servers(&self, servers: &[SocketAddr], question: &Query, dnssec: DnssecFlags) -> Option<Message> {
        let (servers, due) = self.health.order(servers, Instant::now());
        for server in due {
            self.check_health(server);
        }
        let mut refusal = None;
        for server in servers.repeat(ROUNDS) {
            let result = timeout(QUERY_TIMEOUT, self.query_server(server, question, dnssec)).await;
            match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(answer) => {
                    self.health.record_response(server);
                    match answer.metadata.response_code {
                        ResponseCode::NoError | ResponseCode::NXDomain => return Some(answer),
                        _ => refusal = Some(answer),
                    }
                }
                Err(error) => {
                    tracing::debug!(%server, %error, "query to upstream DNS server failed");
                    // Check at once: only this name may be slow, and the next server may not have the private zones.
                    if servers.len() > 1 && self.health.record_failure(server, Instant::now()) {
                        self.check_health(server);
                    }
                }
            }
        }
        refusal
    }

    /// Queries the root's NS records in the background, as CoreDNS does. Any response code counts as healthy.
    fn check_health(&self, server: SocketAddr) {
        let health = Arc::clone(&self.health);
        tokio::spawn(async move {
            let mut query = Message::new(rand::random(), MessageType::Query, OpCode::Query);
            query.metadata.recursion_desired = true;
            query.queries.push(Query::query(Name::root(), RecordType::NS));
            let Ok(bytes) = query.to_vec() else { return };
            let check = over_udp(server, &query, &bytes);
            if matches!(timeout(QUERY_TIMEOUT, check).await, Ok(Ok(_))) {
                health.record_response(server);
            }
        });
    }

    async fn query_server(&self, server: SocketAddr, question: &Query, dnssec: DnssecFlags) -> io::Result<Message> {
        if self.lacks_edns(server) {
            return send_query(server, question, dnssec, false).await;
        }
        let answer = send_query(server, question, dnssec, true).await?;
        if !is_refusal(&answer) {
            return Ok(answer);
        }
        match send_query(server, question, dnssec, false).await {
            // The server rejected EDNS, not the question.
            Ok(other) if !is_refusal(&other) => {
                tracing::debug!(%server, "upstream DNS server does not support EDNS");
                self.without_edns.lock().insert(server, Instant::now());
                Ok(other)
            }
            _ => Ok(answer),
        }
    }

    fn lacks_edns(&self, server: SocketAddr) -> bool {
        let mut old = self.without_edns.lock();
        old.retain(|_, since| since.elapsed() < EDNS_RETRY_INTERVAL);
        old.contains_key(&server)
    }
}

/// Whether the response code may mean that the server does not support EDNS (RFC 6891 section 7).
fn is_refusal(answer: &Message) -> bool {
    matches!(answer.metadata.response_code, ResponseCode::FormErr | ResponseCode::NotImp | ResponseCode::Refused)
}

async fn send_query(server: SocketAddr, question: &Query, dnssec: DnssecFlags, use_edns: bool) -> io::Result<Message> {
    let mut query = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.queries.push(question.clone());
    query.metadata.checking_disabled = dnssec.checking_disabled;
    query.edns = use_edns.then(|| {
        let mut edns = Edns::new();
        edns.set_max_payload(PAYLOAD).set_dnssec_ok(dnssec.dnssec_ok);
        edns
    });
    let bytes = query.to_vec().map_err(io::Error::other)?;
    let answer = over_udp(server, &query, &bytes).await?;
    if answer.metadata.truncation { over_tcp(server, &query, &bytes).await } else { Ok(answer) }
}

async fn over_udp(server: SocketAddr, query: &Message, bytes: &[u8]) -> io::Result<Message> {
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    socket.send(bytes).await?;
    let mut buffer = vec![0; RECEIVE_BUFFER];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if let Some(answer) = matching(&buffer[..length], query) {
            return Ok(answer);
        }
    }
}

async fn over_tcp(server: SocketAddr, query: &Message, bytes: &[u8]) -> io::Result<Message> {
    let mut stream = TcpStream::connect(server).await?;
    write_framed(&mut stream, bytes).await?;
    let answer = read_framed(&mut stream).await?;
    matching(&answer, query).filter(|answer| !answer.metadata.truncation).ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, "the DNS response is malformed or does not match the query")
    })
}

/// Parses the response if it matches the query. A server that cannot parse a query may omit the question.
fn matching(bytes: &[u8], query: &Message) -> Option<Message> {
    let answer = response::parse(bytes)?;
    let same = answer.metadata.id == query.metadata.id
        && answer.metadata.message_type == MessageType::Response
        && (answer.queries.iter().map(question).eq(query.queries.iter().map(question))
            || (answer.queries.is_empty() && is_refusal(&answer)));
    same.then_some(answer)
}

fn question(query: &Query) -> (Name, RecordType) {
    (query.name().to_lowercase(), query.query_type())
}

/// Writes a DNS message over TCP, with its two-byte length prefix (RFC 1035, section 4.2.2).
pub(super) async fn write_framed(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
    let mut framed = Vec::with_capacity(message.len() + 2);
    framed.extend(length.to_be_bytes());
    framed.extend(message);
    stream.write_all(&framed).await
}

pub(super) async fn read_framed(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = vec![0; usize::from(length)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Answers three queries and returns which of them used EDNS.
    async fn old_server(socket: UdpSocket) -> Vec<bool> {
        let (mut seen, mut buffer) = (Vec::new(), [0; 512]);
        while seen.len() < 3 {
            let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
            let query = Message::from_vec(&buffer[..length]).unwrap();
            let mut reply = Message::new(query.metadata.id, MessageType::Response, OpCode::Query);
            match query.edns {
                Some(_) => reply.metadata.response_code = ResponseCode::FormErr,
                None => reply.queries.clone_from(&query.queries),
            }
            seen.push(query.edns.is_some());
            socket.send_to(&reply.to_vec().unwrap(), from).await.unwrap();
        }
        seen
    }

    #[tokio::test]
    async fn retries_without_edns_for_legacy_server() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let server = socket.local_addr().unwrap();
        let serving = tokio::spawn(old_server(socket));
        let upstream = Upstream::new(Box::new(|| Box::pin(async { Vec::new() })));
        for _ in 0..2 {
            let answer = upstream
                .query_server(server, &Query::query(Name::root(), RecordType::NS), DnssecFlags::default())
                .await
                .unwrap();
            assert_eq!(answer.metadata.response_code, ResponseCode::NoError);
        }
        assert_eq!(serving.await.unwrap(), [true, false, false]);
    }
}
