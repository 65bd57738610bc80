//! Connections to backends. One with HTTP/1.1 carries a request at a time and is kept for the next, some for each address; one with
//! HTTP/2 carries all of its address.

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

use super::backlog::BACKEND_COST;
use super::body::Body;
use super::table::Protocol;
use super::trust::Trust;

/// Connections of an address that wait for work. With fewer than there are busy clients, some are closed and opened all the time.
const MOST_IDLE: usize = 256;
/// Shorter than what common servers have, so that they seldom close one that is about to be used.
const LONGEST_IDLE: Duration = Duration::from_secs(4);
/// The read buffer of an HTTP/1.1 connection to a backend. This is also the size limit of a response head.
pub(crate) const READ_BUFFER: usize = 64 << 10;
/// The flow-control window of an HTTP/2 connection to a backend. Unread responses reach their memory limit long before they fill it.
const CONNECTION_WINDOW: u32 = 1 << 30;
const PULSE: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(crate) struct Place {
    pub(crate) address: SocketAddr,
    pub(crate) protocol: Protocol,
    /// Where who is there has to prove who he is: by TLS, whatever the protocol says.
    pub(crate) trust: Option<Arc<Trust>>,
}

/// What connections have in common that stand in for each other.
type Key = (SocketAddr, Protocol, Option<u64>);

impl Place {
    fn key(&self) -> Key {
        (self.address, self.protocol, self.trust.as_ref().map(|trust| trust.number))
    }
}

enum Sender {
    /// For one request at a time.
    Single(http1::SendRequest<Body>),
    Shared(http2::SendRequest<Body>),
}

/// A connection, for one request.
pub(crate) struct Link {
    key: Key,
    sender: Sender,
    /// It had requests before, and may have been closed in the meantime.
    pub(crate) reused: bool,
}

/// Why there is no answer.
pub(crate) struct Unanswered {
    pub(crate) error: hyper::Error,
    /// The request, where nothing of it was sent.
    pub(crate) request: Option<Box<Request<Body>>>,
}

impl Link {
    pub(crate) async fn send(&mut self, request: Request<Body>) -> Result<Response<Incoming>, Unanswered> {
        let sent = match &mut self.sender {
            Sender::Single(sender) => sender.try_send_request(request).await,
            Sender::Shared(sender) => sender.try_send_request(request).await,
        };
        sent.map_err(|mut error| {
            let request = error.take_message().map(Box::new);
            Unanswered { error: error.into_error(), request }
        })
    }
}

#[derive(Default)]
struct Kept {
    /// The one that has waited longest comes first.
    single: HashMap<Key, VecDeque<(http1::SendRequest<Body>, Instant)>>,
    shared: HashMap<Key, http2::SendRequest<Body>>,
}

pub(crate) struct Pool {
    kept: Mutex<Kept>,
    tls: Arc<ClientConfig>,
    /// The same, for HTTP/2.
    tls_h2: Arc<ClientConfig>,
}

/// The same TLS for one protocol.
pub(crate) fn speaking(tls: &ClientConfig, protocol: &[u8]) -> Arc<ClientConfig> {
    let mut config = tls.clone();
    config.alpn_protocols = vec![protocol.to_vec()];
    Arc::new(config)
}

impl Pool {
    pub(crate) fn new(tls: &ClientConfig) -> Self {
        Self { kept: Mutex::default(), tls: speaking(tls, b"http/1.1"), tls_h2: speaking(tls, b"h2") }
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A connection that is there, or a new one.
    pub(crate) async fn take(&self, place: &Place, patience: Duration) -> io::Result<Link> {
        let key = place.key();
        if let Some(sender) = self.waiting(&key) {
            return Ok(Link { key, sender, reused: true });
        }
        let connected = tokio::time::timeout(patience, self.connect(place)).await;
        let sender = connected.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        if let Sender::Shared(sender) = &sender {
            self.kept().shared.insert(key, sender.clone());
        }
        Ok(Link { key, sender, reused: false })
    }

    fn waiting(&self, key: &Key) -> Option<Sender> {
        let mut kept = self.kept();
        if let Some(sender) = kept.shared.get(key).filter(|sender| !sender.is_closed()) {
            return Some(Sender::Shared(sender.clone()));
        }
        let waiting = kept.single.get_mut(key)?;
        while let Some((sender, since)) = waiting.pop_back() {
            if sender.is_ready() && since.elapsed() < LONGEST_IDLE {
                return Some(Sender::Single(sender));
            }
        }
        None
    }

    /// Takes back a connection whose answer has been read.
    pub(crate) fn give(&self, link: Link) {
        let Sender::Single(sender) = link.sender else { return };
        let now = Instant::now();
        let mut kept = self.kept();
        let waiting = kept.single.entry(link.key).or_default();
        while waiting.pop_front_if(|(sender, since)| sender.is_closed() || now - *since >= LONGEST_IDLE).is_some() {}
        if waiting.len() < MOST_IDLE && !sender.is_closed() {
            waiting.push_back((sender, now));
        }
    }

    /// A connection for all has failed one: the next gets another.
    pub(crate) fn forget(&self, place: &Place) {
        self.kept().shared.remove(&place.key());
    }

    /// Closes what leads elsewhere, once its requests are answered.
    pub(crate) fn retain(&self, addresses: &HashSet<SocketAddr>, trusts: &HashSet<u64>) {
        let is_alive = |(address, _, trust): &Key| {
            addresses.contains(address) && trust.is_none_or(|trust| trusts.contains(&trust))
        };
        let mut kept = self.kept();
        kept.single.retain(|key, _| is_alive(key));
        kept.shared.retain(|key, _| is_alive(key));
    }

    async fn connect(&self, place: &Place) -> io::Result<Sender> {
        let stream = TcpStream::connect(place.address).await?;
        stream.set_nodelay(true)?;
        let http2 = matches!(place.protocol, Protocol::H2c | Protocol::H2);
        let (tls, name) = match (&place.trust, place.protocol) {
            (Some(trust), _) => (trust.http(http2), trust.name.clone()),
            (None, Protocol::Http | Protocol::H2c) => return greet(stream, http2).await,
            (None, Protocol::Https) => (&self.tls, ServerName::from(place.address.ip())),
            (None, Protocol::H2) => (&self.tls_h2, ServerName::from(place.address.ip())),
        };
        let stream = TlsConnector::from(Arc::clone(tls)).connect(name, stream).await?;
        greet(stream, http2).await
    }
}

async fn greet(stream: impl http1::Stream, http2: bool) -> io::Result<Sender> {
    if http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new()).keep_alive_interval(PULSE);
        // An unread stream buffers only what the backlog charges for it, and leaves the connection window to the other streams.
        builder.initial_stream_window_size(u32::try_from(BACKEND_COST).ok());
        builder.initial_connection_window_size(CONNECTION_WINDOW);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        // Whoever has sent a request is told of an error.
        tokio::spawn(async move { connection.await.unwrap_or_default() });
        return Ok(Sender::Shared(sender));
    }
    let (sender, connection) = http1::handshake(stream, Some(READ_BUFFER)).await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    Ok(Sender::Single(sender))
}
