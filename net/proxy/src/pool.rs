//! The backend connection pool. HTTP/1.1 connections carry one request at a time, and several idle ones are kept per
//! endpoint. One HTTP/2 connection carries all of an endpoint's requests, until its buffered frames cost too much.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use egress::http1::Stream;
use http::{HeaderMap, Request, header, request, response};
use http_body::{Body as _, Frame, SizeHint};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use super::active_config::ActiveConfig;
use super::backend_http1::Http1Connection;
use super::backend_tls::BackendTlsClient;
use super::body::{self, Body, BoxError};
use super::budget::{Budget, Charge, cost};
use super::data_frames::{CountedBody, CountedStream, DataFrames, Role};
use super::endpoint::Endpoint;
use super::headers;
use super::interim_responses::InterimSender;
use super::table::Protocol;
use super::wakeups::ReusableTimer;

/// If this is lower than the number of busy clients, connections are constantly closed and reopened.
const MAX_IDLE_PER_ENDPOINT: usize = 256;
/// Shorter than common servers' keep-alive timeouts, so that they rarely close a connection just as it is reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a backend may go on reading a request body after its response.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The flow-control window of an HTTP/2 connection to a backend. Unread responses exhaust the memory budget long
/// before they fill it.
const CONNECTION_WINDOW: u32 = 1 << 30;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// An HTTP/2 connection whose buffered frames cost more gets no new requests. Only closing it frees all that memory.
const MAX_FRAME_CHARGE: usize = 4 << 20;
/// Each request is charged for its stream's window. The free slots keep an ordinary connection from being evicted.
const CLIENT: Role = Role { preface: 0, free_slots: 64 << 10, prepaid: |bodies| bodies * cost::BACKEND_BUFFER };

#[derive(Clone)]
pub(crate) struct ConnectTarget {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) protocol: Protocol,
    /// If set, TLS is used and the backend's certificate is verified, regardless of `protocol`.
    pub(crate) trust: Option<Arc<BackendTlsClient>>,
}

/// Connections with the same key are interchangeable.
type Key = (SocketAddr, Protocol, Option<u64>);

impl ConnectTarget {
    fn key(&self) -> Key {
        (self.endpoint.address, self.protocol, self.trust.as_ref().map(|trust| trust.id))
    }
}

struct ChargedConnection {
    http1: Http1Connection,
    /// Zero while a request uses the connection and is charged for it.
    charge: Charge,
}

#[derive(Clone)]
struct Http2Connection {
    sender: http2::SendRequest<Body>,
    frames: Arc<DataFrames>,
}

impl Http2Connection {
    fn is_usable(&self) -> bool {
        !self.sender.is_closed() && self.frames.charged() <= MAX_FRAME_CHARGE
    }
}

/// Runs the tasks of an HTTP/2 connection until the budget evicts it.
#[derive(Clone)]
struct UntilEvicted(CancellationToken);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for UntilEvicted {
    fn execute(&self, task: F) {
        tokio::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}

struct Http2Stream {
    connection: Http2Connection,
    /// `None` until the response arrives.
    body: Option<CountedBody>,
}

enum Sender {
    Single(Box<ChargedConnection>),
    Shared(Box<Http2Stream>),
}

impl Sender {
    fn shared(connection: Http2Connection) -> Self {
        Self::Shared(Box::new(Http2Stream { connection, body: None }))
    }
}

/// A request to a backend.
pub(crate) struct BackendRequest<'a> {
    pub(crate) head: request::Parts,
    /// Taken when the request is sent.
    pub(crate) body: Option<Body>,
    /// Whether it may be sent more than once. If not, sending it also releases its headers.
    pub(crate) is_repeatable: bool,
    pub(crate) interim: Option<InterimSender<'a>>,
}

impl BackendRequest<'_> {
    pub(crate) fn new(head: request::Parts, body: Option<Body>) -> Self {
        Self { head, body, is_repeatable: false, interim: None }
    }
}

/// A connection checked out for one request. It is also the body of the response.
pub(crate) struct PooledConnection {
    pub(crate) target: ConnectTarget,
    sender: Sender,
    /// Whether it has served earlier requests, and so may have been closed in the meantime.
    pub(crate) reused: bool,
    /// For the timeouts of the connection's requests.
    pub(crate) timer: ReusableTimer,
}

/// A request that got no response that can be forwarded.
#[derive(Debug)]
pub(crate) struct SendError {
    pub(crate) error: BoxError,
    /// Whether none of the request was sent. It is then unchanged.
    pub(crate) is_unsent: bool,
}

impl Http2Connection {
    async fn send(&mut self, request: &mut BackendRequest<'_>) -> Result<(response::Parts, CountedBody), SendError> {
        let (_waiting, has_body) = (self.frames.unread(), request.body.is_some());
        let mut copy = Request::new(request.body.take().unwrap_or_else(body::empty));
        let head = &mut request.head;
        (*copy.method_mut(), *copy.uri_mut(), *copy.version_mut()) =
            (head.method.clone(), head.uri.clone(), head.version);
        *copy.headers_mut() =
            if request.is_repeatable { head.headers.clone() } else { std::mem::take(&mut head.headers) };
        let response = self.sender.try_send_request(copy).await.map_err(|mut error| {
            let unsent = error.take_message().map(Request::into_parts);
            let is_unsent = unsent.is_some();
            if let Some((head, body)) = unsent {
                (request.head.headers, request.body) = (head.headers, has_body.then_some(body));
            }
            SendError { error: error.into_error().into(), is_unsent }
        })?;
        Ok(response.map(|body| CountedBody::new(body, Some(&self.frames))).into_parts())
    }
}

impl PooledConnection {
    pub(crate) async fn send(&mut self, request: &mut BackendRequest<'_>) -> Result<response::Parts, SendError> {
        let mut head = match &mut self.sender {
            Sender::Single(connection) => connection.http1.send(request).await?,
            Sender::Shared(stream) => {
                // Boxed to keep the future of each request small.
                let (head, body) = Box::pin(stream.connection.send(request)).await?;
                stream.body = Some(body);
                head
            }
        };
        if !is_decoded(&head.headers) && !self.is_end_stream() {
            return Err(SendError {
                error: "the response has an unsupported transfer coding".into(),
                is_unsent: false,
            });
        }
        // A response without a body has passed its parser with any value. `Transfer-Encoding` overrides the header.
        let has_coding = head.headers.contains_key(header::TRANSFER_ENCODING);
        if !has_coding && !headers::normalize_content_length(&mut head.headers) {
            return Err(SendError { error: "the response has an invalid Content-Length".into(), is_unsent: false });
        }
        Ok(head)
    }

    /// Call after a 101 response. Returns the stream, and the bytes that were already read from it.
    pub(crate) fn into_upgraded(self) -> Option<(Box<dyn Stream>, BytesMut)> {
        let Sender::Single(connection) = self.sender else { return None };
        connection.http1.into_upgraded()
    }
}

impl http_body::Body for PooledConnection {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match &mut self.sender {
            Sender::Single(connection) => Pin::new(&mut connection.http1).poll_frame(cx),
            Sender::Shared(stream) => {
                stream.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.sender {
            Sender::Single(connection) => connection.http1.is_end_stream(),
            Sender::Shared(stream) => stream.body.as_ref().is_none_or(CountedBody::is_end_stream),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.sender {
            Sender::Single(connection) => connection.http1.size_hint(),
            Sender::Shared(stream) => stream.body.as_ref().map(CountedBody::size_hint).unwrap_or_default(),
        }
    }
}

/// Whether all transfer codings of a response's body are removed. The obsolete `identity` changes nothing.
fn is_decoded(fields: &HeaderMap) -> bool {
    let is_identity = |coding: &http::HeaderValue| coding.as_bytes().eq_ignore_ascii_case(b"identity");
    !headers::has_unsupported_coding(fields) || fields.get_all(header::TRANSFER_ENCODING).iter().all(is_identity)
}

struct IdleConnection {
    connection: Box<ChargedConnection>,
    timer: ReusableTimer,
    since: Instant,
}

#[derive(Default)]
struct IdleConnections {
    /// Oldest first.
    single: BTreeMap<Key, VecDeque<IdleConnection>>,
    shared: BTreeMap<Key, Http2Connection>,
    /// Whether a task is running that closes expired connections.
    is_expiring: bool,
}

pub(crate) struct Pool {
    idle: Mutex<IdleConnections>,
    budget: Arc<Budget>,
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

/// Does nothing outside a runtime: a response body may be dropped while the runtime shuts down.
fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    if let Ok(runtime) = Handle::try_current() {
        runtime.spawn(task);
    }
}

impl Pool {
    pub(crate) fn new(tls: &ClientConfig, budget: Arc<Budget>) -> Self {
        Self { idle: Mutex::default(), budget, tls: with_alpn(tls, b"http/1.1"), tls_h2: with_alpn(tls, b"h2") }
    }

    /// Returns an idle connection, or opens a new one.
    pub(crate) async fn checkout(&self, target: ConnectTarget, timeout: Duration) -> io::Result<PooledConnection> {
        match self.take_idle(&target.key()) {
            Some((sender, timer)) => Ok(PooledConnection { target, sender, reused: true, timer }),
            // Boxed to keep the future of each request small.
            None => Box::pin(self.open(target, timeout)).await,
        }
    }

    async fn open(&self, target: ConnectTarget, timeout: Duration) -> io::Result<PooledConnection> {
        let sender = target.endpoint.attempt(timeout, Box::pin(self.connect(&target))).await?;
        if let Sender::Shared(stream) = &sender {
            let mut idle = self.idle.lock();
            if !target.endpoint.removed.is_cancelled() {
                idle.shared.insert(target.key(), stream.connection.clone());
            }
        }
        Ok(PooledConnection { target, sender, reused: false, timer: ReusableTimer::default() })
    }

    fn take_idle(&self, key: &Key) -> Option<(Sender, ReusableTimer)> {
        if matches!(key.1, Protocol::H2c | Protocol::H2) {
            let connection = self.idle.lock().shared.get(key).filter(|sender| sender.is_usable()).cloned()?;
            return Some((Sender::shared(connection), ReusableTimer::default()));
        }
        loop {
            let IdleConnection { connection, timer, since } = self.idle.lock().single.get_mut(key)?.pop_back()?;
            // After this, the budget cannot close the connection.
            connection.charge.reset(0);
            if !connection.http1.is_closed() && since.elapsed() < IDLE_TIMEOUT {
                return Some((Sender::Single(connection), timer));
            }
        }
    }

    /// Returns a connection to the pool, or closes it if its response has not been read completely.
    pub(crate) fn checkin(self: &Arc<Self>, link: PooledConnection) {
        let PooledConnection { sender: Sender::Single(mut connection), target, timer, .. } = link else { return };
        if !connection.http1.enter_idle() {
            return;
        }
        connection.charge.reset(cost::POOLED_CONNECTION);
        if !connection.http1.is_uploading() {
            return self.keep(&target, connection, timer);
        }
        let pool = Arc::clone(self);
        spawn(async move {
            let upload = poll_fn(|cx| connection.http1.poll_upload(cx));
            if let Ok(Ok(())) = tokio::time::timeout(UPLOAD_TIMEOUT, upload).await {
                pool.keep(&target, connection, timer);
            }
        });
    }

    fn keep(self: &Arc<Self>, target: &ConnectTarget, connection: Box<ChargedConnection>, timer: ReusableTimer) {
        let (key, since) = (target.key(), Instant::now());
        let mut idle = self.idle.lock();
        if target.endpoint.removed.is_cancelled() {
            return;
        }
        let waiting = idle.single.entry(key).or_default();
        if waiting.len() < MAX_IDLE_PER_ENDPOINT {
            waiting.push_back(IdleConnection { connection, timer, since });
        }
        if !std::mem::replace(&mut idle.is_expiring, true) {
            spawn(Arc::clone(self).expire());
        }
    }

    /// Closes expired HTTP/1.1 connections until none is idle.
    async fn expire(self: Arc<Self>) {
        loop {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            let mut idle = self.idle.lock();
            idle.single.retain(|_, waiting| {
                waiting.retain(|connection| connection.since.elapsed() < IDLE_TIMEOUT);
                !waiting.is_empty()
            });
            if idle.single.is_empty() {
                idle.is_expiring = false;
                return;
            }
        }
    }

    /// Drops a failed HTTP/2 connection, so that the next request opens a new one.
    pub(crate) fn forget(&self, target: &ConnectTarget) {
        self.idle.lock().shared.remove(&target.key());
    }

    /// Closes connections to removed endpoints or with outdated TLS settings, once their requests finish.
    pub(crate) fn retain(&self, live: &ActiveConfig) {
        let trusts = live.backend_tls_ids();
        let is_alive = |(address, _, trust): &Key| {
            live.endpoints.contains_key(address) && trust.is_none_or(|trust| trusts.contains(&trust))
        };
        let mut idle = self.idle.lock();
        idle.single.retain(|key, _| is_alive(key));
        idle.shared.retain(|key, _| is_alive(key));
    }

    async fn connect(&self, target: &ConnectTarget) -> io::Result<Sender> {
        let stream = target.endpoint.connect().await?;
        let http2 = matches!(target.protocol, Protocol::H2c | Protocol::H2);
        let (tls, name) = match (&target.trust, target.protocol) {
            (Some(trust), _) => (trust.http(http2), trust.name.clone()),
            (None, Protocol::Http | Protocol::H2c) => return self.handshake(stream, target, http2).await,
            (None, Protocol::Https) => (&self.tls, ServerName::from(target.endpoint.address.ip())),
            (None, Protocol::H2) => (&self.tls_h2, ServerName::from(target.endpoint.address.ip())),
        };
        let stream = TlsConnector::from(Arc::clone(tls)).connect(name, stream).await?;
        self.handshake(stream, target, http2).await
    }

    async fn handshake(&self, stream: impl Stream, target: &ConnectTarget, http2: bool) -> io::Result<Sender> {
        if http2 {
            let evicted = CancellationToken::new();
            let charge = self.budget.open(target.endpoint.address.ip(), 0, evicted.clone());
            let frames = DataFrames::new(CLIENT, Arc::new(charge), &evicted);
            let stream = CountedStream::new(stream, &frames);
            let mut builder = http2::Builder::new(UntilEvicted(evicted.clone()));
            builder.timer(TokioTimer::new()).keep_alive_interval(KEEPALIVE_INTERVAL);
            // An unread stream buffers only what its request is charged, and leaves the connection window to the other
            // streams.
            builder.initial_stream_window_size(u32::try_from(cost::BACKEND_BUFFER).ok());
            builder.max_send_buf_size(cost::BACKEND_BUFFER);
            builder.initial_connection_window_size(CONNECTION_WINDOW);
            let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
            // Errors are reported through the requests.
            tokio::spawn(evicted.run_until_cancelled_owned(connection));
            return Ok(Sender::shared(Http2Connection { sender, frames }));
        }
        let close = CancellationToken::new();
        let charge = self.budget.open(target.endpoint.address.ip(), 0, close.clone());
        Ok(Sender::Single(Box::new(ChargedConnection { http1: Http1Connection::new(stream, close), charge })))
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::*;

    /// What a client gets if the backend responds with these headers and body.
    async fn forwarded(rest: &str) -> String {
        let response = format!("HTTP/1.1 200 OK\r\n{rest}");
        let backend = raw(move |mut stream| {
            let response = response.clone();
            async move {
                read_head(&mut stream).await;
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        let (_proxy, listener) = proxy(table(&[backend.await], Protocol::Http, Options::default())).await;
        exchange(&listener, &get("/")).await
    }

    #[tokio::test]
    async fn forwards_many_and_obsolete_response_headers() {
        let many = "set-cookie: a=b\r\n".repeat(997);
        let response = forwarded(&format!("A : 1\r\nB: 2\r\n 3\r\n{many}Content-Length: 2\r\n\r\nok")).await;
        assert!(response.contains("\r\na: 1\r\n") && response.contains("\r\nb: 2 3\r\n"), "{response}");
        assert!(response.contains(&many) && response.ends_with("\r\n\r\nok"), "{response}");
        assert!(forwarded(&format!("{many}{many}\r\n")).await.starts_with("HTTP/1.1 502"));
    }

    #[tokio::test]
    async fn responses_with_other_transfer_codings_become_502() {
        for (coding, status) in [
            ("Chunked", 200),
            ("identity", 200),
            ("gzip", 502),
            ("gzip, chunked", 502),
            ("chunked, identity", 502),
            ("gzip\r\nTransfer-Encoding: chunked", 502),
        ] {
            let response = forwarded(&format!("Transfer-Encoding: {coding}\r\n\r\n2\r\nok\r\n0\r\n\r\n")).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{coding}: {response}");
        }
    }

    #[tokio::test]
    async fn upload_continues_after_the_response_has_ended() {
        let (_proxy, listener, mut arrivals) = handed_over().await;
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(b"PUT / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 4\r\n\r\nab").await.unwrap();
        let mut backend = arrivals.recv().await.unwrap();
        read_head(&mut backend).await;
        backend.write_all(b"HTTP/1.1 202 Accepted\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
        assert!(read_head(&mut client).await.starts_with("HTTP/1.1 202"));
        client.write_all(b"cd").await.unwrap();
        let mut body = [0; 4];
        backend.read_exact(&mut body).await.unwrap();
        assert_eq!(&body, b"abcd");
    }

    #[tokio::test]
    async fn idle_connections_are_charged_reused_and_closed() {
        let (proxy, listener, mut arrivals) = handed_over().await;
        let (request, mut backend) = (get("/"), None);
        for _ in 0..2 {
            let respond = async {
                if backend.is_none() {
                    backend = arrivals.recv().await;
                }
                let backend = backend.as_mut().unwrap();
                read_head(backend).await;
                backend.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
            };
            assert!(tokio::join!(exchange(&listener, &request), respond).0.ends_with("ok"));
        }
        proxy.drain(vec![listener]).await;
        assert_eq!(proxy.shared.budget.usage().0, super::cost::POOLED_CONNECTION);
        tokio::time::pause();
        assert_eq!(backend.unwrap().read(&mut [0]).await.unwrap(), 0);
        assert_eq!(proxy.shared.budget.usage().0, 0);
    }
}
