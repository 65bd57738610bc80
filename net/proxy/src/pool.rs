//! The backend connection pool. HTTP/1.1 connections carry one request at a time, and several idle ones are kept per
//! endpoint. One HTTP/2 connection carries all of an endpoint's requests.

use std::collections::{HashMap, HashSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use egress::http1;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::backend_tls::BackendTlsClient;
use super::body::Body;
use super::table::Protocol;
use super::unread_responses::BACKEND_COST;

/// If this is lower than the number of busy clients, connections are constantly closed and reopened.
const MAX_IDLE_PER_ENDPOINT: usize = 256;
/// Shorter than common servers' keep-alive timeouts, so that they rarely close a connection just as it is reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The read buffer of an HTTP/1.1 connection to a backend. This is also the size limit of a response head.
pub(crate) const READ_BUFFER: usize = 64 << 10;
/// The flow-control window of an HTTP/2 connection to a backend. Unread responses reach their memory limit long before
/// they fill it.
const CONNECTION_WINDOW: u32 = 1 << 30;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(crate) struct ConnectTarget {
    pub(crate) address: SocketAddr,
    pub(crate) protocol: Protocol,
    /// If set, TLS is used and the backend's certificate is verified, regardless of `protocol`.
    pub(crate) trust: Option<Arc<BackendTlsClient>>,
}

/// Connections with the same key are interchangeable.
type Key = (SocketAddr, Protocol, Option<u64>);

impl ConnectTarget {
    fn key(&self) -> Key {
        (self.address, self.protocol, self.trust.as_ref().map(|trust| trust.id))
    }
}

enum Sender {
    /// An HTTP/1.1 connection, which carries one request at a time.
    Single(http1::SendRequest<Body>),
    Shared(http2::SendRequest<Body>),
}

/// A connection checked out for one request.
pub(crate) struct PooledConnection {
    key: Key,
    sender: Sender,
    /// Whether it has served earlier requests, and so may have been closed in the meantime.
    pub(crate) reused: bool,
}

/// A request that got no response.
pub(crate) struct SendError {
    pub(crate) error: hyper::Error,
    /// The request, if none of it was sent.
    pub(crate) request: Option<Box<Request<Body>>>,
}

impl PooledConnection {
    pub(crate) async fn send(&mut self, request: Request<Body>) -> Result<Response<Incoming>, SendError> {
        let sent = match &mut self.sender {
            Sender::Single(sender) => sender.try_send_request(request).await,
            Sender::Shared(sender) => sender.try_send_request(request).await,
        };
        sent.map_err(|mut error| {
            let request = error.take_message().map(Box::new);
            SendError { error: error.into_error(), request }
        })
    }
}

#[derive(Default)]
struct IdleConnections {
    /// Oldest first.
    single: HashMap<Key, VecDeque<(http1::SendRequest<Body>, Instant)>>,
    shared: HashMap<Key, http2::SendRequest<Body>>,
}

pub(crate) struct Pool {
    idle: Mutex<IdleConnections>,
    tls: Arc<ClientConfig>,
    /// The same with ALPN for HTTP/2.
    tls_h2: Arc<ClientConfig>,
}

/// Copies a TLS configuration with a single ALPN protocol.
pub(crate) fn with_alpn(tls: &ClientConfig, protocol: &[u8]) -> Arc<ClientConfig> {
    let mut config = tls.clone();
    config.alpn_protocols = vec![protocol.to_vec()];
    Arc::new(config)
}

impl Pool {
    pub(crate) fn new(tls: &ClientConfig) -> Self {
        Self { idle: Mutex::default(), tls: with_alpn(tls, b"http/1.1"), tls_h2: with_alpn(tls, b"h2") }
    }

    fn idle(&self) -> MutexGuard<'_, IdleConnections> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an idle connection, or opens a new one.
    pub(crate) async fn checkout(
        &self,
        target: &ConnectTarget,
        connect_timeout: Duration,
    ) -> io::Result<PooledConnection> {
        let key = target.key();
        if let Some(sender) = self.take_idle(&key) {
            return Ok(PooledConnection { key, sender, reused: true });
        }
        let connected = tokio::time::timeout(connect_timeout, self.connect(target)).await;
        let sender = connected.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        if let Sender::Shared(sender) = &sender {
            self.idle().shared.insert(key, sender.clone());
        }
        Ok(PooledConnection { key, sender, reused: false })
    }

    fn take_idle(&self, key: &Key) -> Option<Sender> {
        let mut idle = self.idle();
        if let Some(sender) = idle.shared.get(key).filter(|sender| !sender.is_closed()) {
            return Some(Sender::Shared(sender.clone()));
        }
        let waiting = idle.single.get_mut(key)?;
        while let Some((sender, since)) = waiting.pop_back() {
            if sender.is_ready() && since.elapsed() < IDLE_TIMEOUT {
                return Some(Sender::Single(sender));
            }
        }
        None
    }

    /// Returns a connection to the pool after its response has been read.
    pub(crate) fn checkin(&self, link: PooledConnection) {
        let Sender::Single(sender) = link.sender else { return };
        let now = Instant::now();
        let mut idle = self.idle();
        let waiting = idle.single.entry(link.key).or_default();
        while waiting.pop_front_if(|(sender, since)| sender.is_closed() || now - *since >= IDLE_TIMEOUT).is_some() {}
        if waiting.len() < MAX_IDLE_PER_ENDPOINT && !sender.is_closed() {
            waiting.push_back((sender, now));
        }
    }

    /// Drops a failed HTTP/2 connection, so that the next request opens a new one.
    pub(crate) fn forget(&self, target: &ConnectTarget) {
        self.idle().shared.remove(&target.key());
    }

    /// Closes connections to removed endpoints or with outdated TLS settings, once their requests finish.
    pub(crate) fn retain(&self, addresses: &HashSet<SocketAddr>, trusts: &HashSet<u64>) {
        let is_alive = |(address, _, trust): &Key| {
            addresses.contains(address) && trust.is_none_or(|trust| trusts.contains(&trust))
        };
        let mut idle = self.idle();
        idle.single.retain(|key, _| is_alive(key));
        idle.shared.retain(|key, _| is_alive(key));
    }

    async fn connect(&self, target: &ConnectTarget) -> io::Result<Sender> {
        let stream = TcpStream::connect(target.address).await?;
        stream.set_nodelay(true)?;
        let http2 = matches!(target.protocol, Protocol::H2c | Protocol::H2);
        let (tls, name) = match (&target.trust, target.protocol) {
            (Some(trust), _) => (trust.http(http2), trust.name.clone()),
            (None, Protocol::Http | Protocol::H2c) => return handshake(stream, http2).await,
            (None, Protocol::Https) => (&self.tls, ServerName::from(target.address.ip())),
            (None, Protocol::H2) => (&self.tls_h2, ServerName::from(target.address.ip())),
        };
        let stream = TlsConnector::from(Arc::clone(tls)).connect(name, stream).await?;
        handshake(stream, http2).await
    }
}

async fn handshake(stream: impl http1::Stream, http2: bool) -> io::Result<Sender> {
    if http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new()).keep_alive_interval(KEEPALIVE_INTERVAL);
        // An unread stream buffers only what the backlog charges for it, and leaves the connection window to the other
        // streams.
        builder.initial_stream_window_size(u32::try_from(BACKEND_COST).ok());
        builder.initial_connection_window_size(CONNECTION_WINDOW);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        // Errors are reported through the requests.
        tokio::spawn(async move { connection.await.unwrap_or_default() });
        return Ok(Sender::Shared(sender));
    }
    let (sender, connection) = http1::handshake(stream, Some(READ_BUFFER)).await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    Ok(Sender::Single(sender))
}
