//! The DNS server's UDP and TCP listeners.
//!
//! Queries for cluster names are answered in the receiving task. Each forwarded query gets its own task. Forwarded
//! queries and TCP connections are limited, which bounds memory under a flood, and the limits are shared fairly between
//! clients ([`super::client_limits`]). [`super::custom`] handles names outside the zone.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use parking_lot::RwLock;
use rand::seq::SliceRandom as _;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::answer::{QueryAction, empty_reply, encode_udp};
use super::cache::DnssecFlags;
use super::client_limits::FairLimiter;
use super::custom::{Custom, ForwardTarget, restore};
use super::metrics::{Metrics, QueryLabels};
use super::resolv::ResolverSource;
use super::upstream::{Upstream, read_framed, write_framed};
use super::zone::{Zone, ZoneDelta};

/// Further queries are rejected, and clients retry them.
const MAX_CONCURRENT_FORWARDS: usize = 512;
const MAX_CONNECTIONS: usize = 128;
/// Idle TCP connections are closed (RFC 7766 section 6.2.3).
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a socket error, such as running out of file descriptors or memory.
const ERROR_BACKOFF: Duration = Duration::from_millis(50);
const BIND_TRIES: usize = 16;
/// Maximum size of a UDP query.
const QUERY_SIZE: usize = 4096;

pub(super) struct Shared {
    zone: RwLock<Option<Zone>>,
    custom: ArcSwap<Custom>,
    metrics: Metrics,
    upstream: Upstream,
    tasks: TaskTracker,
    /// Cancelled to stop receiving, while the queries that were received are still answered.
    pub(super) draining: CancellationToken,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").finish_non_exhaustive()
    }
}

impl Shared {
    pub(super) fn new(resolvers: ResolverSource) -> Self {
        Self {
            zone: RwLock::default(),
            custom: ArcSwap::default(),
            metrics: Metrics::default(),
            upstream: Upstream::new(resolvers),
            tasks: TaskTracker::new(),
            draining: CancellationToken::new(),
        }
    }

    pub(super) fn set_zone(&self, mut zone: Zone) {
        zone.dedup_records();
        let previous = self.zone.write().replace(zone);
        // Queries do not wait while a large zone is freed.
        drop(previous);
    }

    pub(super) fn update_zone(&self, delta: ZoneDelta) {
        if let Some(zone) = self.zone.write().as_mut() {
            zone.apply(delta);
        }
    }

    pub(super) fn set_custom(&self, custom: Custom) {
        self.custom.store(Arc::new(custom));
    }

    pub(super) fn metrics(&self) -> String {
        self.metrics.text(self.upstream.cache_sizes())
    }

    /// Returns when all tasks have ended, after a cancellation.
    pub(super) async fn stopped(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Answers from the zone, shuffling the addresses.
    fn decide(&self, query: &Message) -> (QueryAction, ForwardTarget) {
        let (mut step, forwarding) = self.custom.load().answer(query, self.zone.read().as_ref());
        if let QueryAction::Reply(reply) = &mut step {
            reply.answers.shuffle(&mut rand::rng());
            // A CNAME must precede its target's records.
            reply.answers.sort_by_key(|record| record.record_type() != RecordType::CNAME);
        }
        (step, forwarding)
    }

    /// Forwards `query` upstream.
    async fn forward(&self, query: &Message, forwarding: ForwardTarget) -> Message {
        let Some(question) = query.queries.first() else { return empty_reply(query, ResponseCode::FormErr) };
        let dnssec = DnssecFlags {
            dnssec_ok: query.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok),
            checking_disabled: query.metadata.checking_disabled,
        };
        let question = forwarding.renamed.as_ref().unwrap_or(question);
        let Some(answer) = self.upstream.resolve(question, dnssec, forwarding.servers, &self.metrics).await else {
            return empty_reply(query, ResponseCode::ServFail);
        };
        let mut reply = empty_reply(query, answer.metadata.response_code);
        reply.metadata.authentic_data = answer.metadata.authentic_data;
        reply.answers = answer.answers;
        reply.authorities = answer.authorities;
        reply.additionals = answer.additionals;
        restore(&mut reply, query, forwarding.renamed.as_ref());
        reply
    }

    /// Resolves the target of a CNAME that points outside the cluster.
    async fn resolve_external_cname(&self, mut reply: Message, target: Name) -> Message {
        let Some(mut question) = reply.queries.first().cloned() else { return reply };
        question.set_name(target);
        let mut query = Message::new(reply.metadata.id, MessageType::Query, OpCode::Query);
        query.queries.push(question);
        query.metadata.checking_disabled = reply.metadata.checking_disabled;
        query.edns.clone_from(&reply.edns);
        let answer = match self.decide(&query) {
            (QueryAction::Reply(answer), _) => answer,
            (_, forwarding) => self.forward(&query, forwarding).await,
        };
        reply.answers.extend(answer.answers);
        reply.metadata.response_code = answer.metadata.response_code;
        reply
    }

    async fn finish(&self, query: &Message, (step, forwarding): (QueryAction, ForwardTarget)) -> Message {
        match step {
            QueryAction::Reply(reply) => reply,
            QueryAction::Forward => self.forward(query, forwarding).await,
            QueryAction::Chase(reply, target) => self.resolve_external_cname(reply, target).await,
        }
    }
}

/// Binds the UDP and TCP sockets to the same port. Port 0 picks a port that is free for both.
pub(super) async fn bind(listen: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let mut tries = 0;
    loop {
        tries += 1;
        let udp = UdpSocket::bind(listen).await?;
        match TcpListener::bind(udp.local_addr()?).await {
            Ok(tcp) => return Ok((udp, tcp)),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && listen.port() == 0 && tries < BIND_TRIES => {}
            Err(error) => return Err(error),
        }
    }
}

/// Starts both loops; they end with `stop`. Each socket has its own limits, so the clients of the DNS pod cannot use up
/// those of the host.
pub(super) fn spawn(udp: UdpSocket, tcp: TcpListener, shared: &Arc<Shared>, stop: &CancellationToken) {
    let datagrams = serve_udp(Arc::new(udp), Arc::clone(shared), stop.clone());
    let streams = shared.draining.clone().run_until_cancelled_owned(serve_tcp(tcp, Arc::clone(shared), stop.clone()));
    shared.tasks.spawn(stop.clone().run_until_cancelled_owned(datagrams));
    shared.tasks.spawn(stop.clone().run_until_cancelled_owned(streams));
}

async fn serve_udp(socket: Arc<UdpSocket>, shared: Arc<Shared>, stop: CancellationToken) {
    let forwards = FairLimiter::new(MAX_CONCURRENT_FORWARDS);
    let mut buffer = vec![0; QUERY_SIZE];
    while let Some(received) = shared.draining.run_until_cancelled(socket.recv_from(&mut buffer)).await {
        let (length, from) = match received {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "cannot receive DNS query");
                tokio::time::sleep(ERROR_BACKOFF).await;
                continue;
            }
        };
        let Some(query) = parse(&buffer[..length]) else { continue };
        let query_labels = QueryLabels::new(&query, from.ip(), "udp");
        let decided = match shared.decide(&query) {
            (QueryAction::Reply(reply), _) => {
                shared.metrics.count(&query_labels, &reply);
                send(&socket, from, &query, reply).await;
                continue;
            }
            decided => decided,
        };
        let Some(client_permit) = forwards.try_acquire(from.ip()) else {
            let reply = empty_reply(&query, ResponseCode::ServFail);
            shared.metrics.count(&query_labels, &reply);
            send(&socket, from, &query, reply).await;
            continue;
        };
        let (socket, owner) = (Arc::clone(&socket), Arc::clone(&shared));
        shared.tasks.spawn(stop.clone().run_until_cancelled_owned(async move {
            let reply = owner.finish(&query, decided).await;
            owner.metrics.count(&query_labels, &reply);
            send(&socket, from, &query, reply).await;
            drop(client_permit);
        }));
    }
}

async fn send(socket: &UdpSocket, to: SocketAddr, query: &Message, reply: Message) {
    let Some(bytes) = encode_udp(reply, query) else { return };
    if let Err(error) = socket.send_to(&bytes, to).await {
        tracing::debug!(%to, %error, "cannot send DNS reply");
    }
}

async fn serve_tcp(listener: TcpListener, shared: Arc<Shared>, stop: CancellationToken) {
    let connections = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let shares = FairLimiter::new(MAX_CONNECTIONS);

    loop {
        // Acquire a permit first, so that excess connections wait in the listen backlog.
        let Ok(permit) = Arc::clone(&connections).acquire_owned().await else { return };
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept DNS connection");
                tokio::time::sleep(ERROR_BACKOFF).await;
                continue;
            }
        };
        // Close the connection at once if the client has reached its share.
        let Some(client_permit) = shares.try_acquire(from.ip()) else { continue };
        let owner = Arc::clone(&shared);
        shared.tasks.spawn(stop.clone().run_until_cancelled_owned(async move {
            if let Err(error) = serve_connection(stream, from.ip(), &owner).await {
                tracing::debug!(%error, "DNS connection closed with an error");
            }
            drop((client_permit, permit));
        }));
    }
}

/// Serves queries on a TCP connection until the client closes it or is idle.
async fn serve_connection(mut stream: TcpStream, client: IpAddr, shared: &Shared) -> io::Result<()> {
    while let Ok(message) = timeout(IDLE_TIMEOUT, read_framed(&mut stream)).await {
        let message = match message {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            other => other?,
        };
        let Some(query) = parse(&message) else { return Ok(()) };
        let query_labels = QueryLabels::new(&query, client, "tcp");
        let reply = shared.finish(&query, shared.decide(&query)).await;
        shared.metrics.count(&query_labels, &reply);
        let bytes = reply.to_vec().map_err(io::Error::other)?;
        timeout(IDLE_TIMEOUT, write_framed(&mut stream, &bytes)).await??;
    }
    Ok(())
}

/// Parses a query. Other messages get no reply, so that two servers cannot be made to loop.
fn parse(bytes: &[u8]) -> Option<Message> {
    let query = Message::from_vec(bytes).ok()?;
    (query.metadata.message_type == MessageType::Query).then_some(query)
}
