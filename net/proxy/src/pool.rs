//! The backend connection pool. HTTP/1.1 connections carry one request at a time, and several idle ones are kept per
//! endpoint. One HTTP/2 connection carries all of an endpoint's requests, until its buffered frames cost too much.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use egress::http1;
use http::{Request, Response, header};
use http_body::{Body as _, Frame};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::active_config::ActiveConfig;
use super::backend_tls::BackendTlsClient;
use super::body::{Body, BoxError};
use super::budget::{Budget, Charge, cost};
use super::connection_driver::ConnectionDriver;
use super::data_frames::{CountedBody, CountedStream, DataFrames, Role};
use super::endpoint::Endpoint;
use super::headers;
use super::table::Protocol;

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
/// The most headers in a response from an HTTP/1.1 backend.
const MAX_RESPONSE_HEADER_COUNT: usize = 1000;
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

/// An HTTP/1.1 connection, which carries one request at a time. Dropping it closes the socket, even if the backend does
/// not read.
struct Http1Connection {
    sender: http1::SendRequest<Body>,
    driver: ConnectionDriver,
    /// Zero while a request uses the connection and is charged for it.
    charge: Charge,
    close: DropGuard,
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

enum Sender {
    Single(Http1Connection),
    Shared(Http2Connection),
}

/// A connection checked out for one request.
pub(crate) struct PooledConnection {
    pub(crate) target: ConnectTarget,
    sender: Sender,
    /// Whether it has served earlier requests, and so may have been closed in the meantime.
    pub(crate) reused: bool,
}

/// A request that got no response that can be forwarded.
pub(crate) struct SendError {
    pub(crate) error: BoxError,
    /// The request, if none of it was sent.
    pub(crate) request: Option<Box<Request<Body>>>,
}

impl PooledConnection {
    pub(crate) async fn send(&mut self, request: Box<Request<Body>>) -> Result<Response<CountedBody>, SendError> {
        let sent = match &mut self.sender {
            Sender::Single(connection) => {
                let driver = connection.driver.borrow();
                let sent = driver.drive(pin!(connection.sender.try_send_request(*request))).await;
                sent.map(|response| response.map(CountedBody::Plain))
            }
            Sender::Shared(Http2Connection { sender, frames }) => {
                let _waiting = frames.unread();
                let sent = sender.try_send_request(*request).await;
                sent.map(|response| response.map(|body| CountedBody::new(body, Some(frames))))
            }
        };
        let response = sent.map_err(|mut error| {
            let request = error.take_message().map(Box::new);
            SendError { error: error.into_error().into(), request }
        })?;
        if !is_decoded(&response) {
            return Err(SendError { error: "the response has an unsupported transfer coding".into(), request: None });
        }
        Ok(response)
    }

    /// Polls the body of this connection's response.
    pub(crate) fn poll_frame(
        &mut self,
        body: &mut CountedBody,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Sender::Single(connection) = &mut self.sender {
            let driver = connection.driver.borrow();
            // With the real waker, the connection would wake this task although it is running.
            let polled = Pin::new(&mut *body).poll_frame(&mut Context::from_waker(Waker::noop()));
            driver.poll();
            if polled.is_ready() {
                return polled;
            }
        }
        Pin::new(body).poll_frame(cx)
    }
}

/// Whether hyper removes all transfer codings of the response's body. The obsolete `identity` changes nothing.
fn is_decoded(response: &Response<CountedBody>) -> bool {
    let mut codings = response.headers().get_all(header::TRANSFER_ENCODING).iter();
    !headers::has_unsupported_coding(response.headers())
        || codings.all(|coding| coding.as_bytes().eq_ignore_ascii_case(b"identity"))
        || response.body().is_end_stream()
}

struct IdleConnection {
    connection: Http1Connection,
    since: Instant,
}

#[derive(Default)]
struct IdleConnections {
    /// Oldest first.
    single: HashMap<Key, VecDeque<IdleConnection>>,
    shared: HashMap<Key, Http2Connection>,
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

impl Pool {
    pub(crate) fn new(tls: &ClientConfig, budget: Arc<Budget>) -> Self {
        Self { idle: Mutex::default(), budget, tls: with_alpn(tls, b"http/1.1"), tls_h2: with_alpn(tls, b"h2") }
    }

    fn idle(&self) -> MutexGuard<'_, IdleConnections> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an idle connection, or opens a new one.
    pub(crate) async fn checkout(&self, target: ConnectTarget, timeout: Duration) -> io::Result<PooledConnection> {
        match self.take_idle(&target.key()) {
            Some(sender) => Ok(PooledConnection { target, sender, reused: true }),
            // Boxed to keep the future of each request small.
            None => Box::pin(self.open(target, timeout)).await,
        }
    }

    async fn open(&self, target: ConnectTarget, timeout: Duration) -> io::Result<PooledConnection> {
        let sender = target.endpoint.attempt(timeout, Box::pin(self.connect(&target))).await?;
        if let Sender::Shared(sender) = &sender {
            let mut idle = self.idle();
            if !target.endpoint.removed.is_cancelled() {
                idle.shared.insert(target.key(), sender.clone());
            }
        }
        Ok(PooledConnection { target, sender, reused: false })
    }

    fn take_idle(&self, key: &Key) -> Option<Sender> {
        if matches!(key.1, Protocol::H2c | Protocol::H2) {
            return self.idle().shared.get(key).filter(|sender| sender.is_usable()).cloned().map(Sender::Shared);
        }
        loop {
            let IdleConnection { connection, since } = self.idle().single.get_mut(key)?.pop_back()?;
            // After this, the budget cannot close the connection.
            connection.charge.reset(0);
            let is_open = connection.sender.is_ready() && !connection.close.token().is_cancelled();
            if is_open && since.elapsed() < IDLE_TIMEOUT {
                return Some(Sender::Single(connection));
            }
        }
    }

    /// Returns a connection to the pool after its response has been read.
    pub(crate) fn checkin(self: &Arc<Self>, link: PooledConnection) {
        let (Sender::Single(mut connection), target) = (link.sender, link.target) else { return };
        // A response body may be dropped while the runtime shuts down.
        let Ok(runtime) = Handle::try_current() else { return };
        if connection.sender.is_closed() {
            return;
        }
        connection.charge.reset(cost::POOLED_CONNECTION);
        if connection.sender.is_ready() {
            return self.keep(&target, connection, &runtime);
        }
        let pool = Arc::clone(self);
        runtime.spawn(async move {
            if let Ok(Ok(())) = tokio::time::timeout(UPLOAD_TIMEOUT, connection.sender.ready()).await {
                pool.keep(&target, connection, &Handle::current());
            }
        });
    }

    fn keep(self: &Arc<Self>, target: &ConnectTarget, connection: Http1Connection, runtime: &Handle) {
        let (key, since) = (target.key(), Instant::now());
        let mut idle = self.idle();
        if target.endpoint.removed.is_cancelled() {
            return;
        }
        let waiting = idle.single.entry(key).or_default();
        if waiting.len() < MAX_IDLE_PER_ENDPOINT {
            waiting.push_back(IdleConnection { connection, since });
        }
        if !std::mem::replace(&mut idle.is_expiring, true) {
            runtime.spawn(Arc::clone(self).expire());
        }
    }

    /// Closes expired HTTP/1.1 connections until none is idle.
    async fn expire(self: Arc<Self>) {
        loop {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            let mut idle = self.idle();
            idle.single.retain(|_, waiting| {
                waiting.retain(|connection| connection.since.elapsed() < IDLE_TIMEOUT);
                !waiting.is_empty()
            });
            if idle.single.is_empty() {
                idle.single.shrink_to_fit();
                idle.is_expiring = false;
                return;
            }
        }
    }

    /// Drops a failed HTTP/2 connection, so that the next request opens a new one.
    pub(crate) fn forget(&self, target: &ConnectTarget) {
        self.idle().shared.remove(&target.key());
    }

    /// Closes connections to removed endpoints or with outdated TLS settings, once their requests finish.
    pub(crate) fn retain(&self, live: &ActiveConfig) {
        let trusts = live.backend_tls_ids();
        let is_alive = |(address, _, trust): &Key| {
            live.endpoints.contains_key(address) && trust.is_none_or(|trust| trusts.contains(&trust))
        };
        let mut idle = self.idle();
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

    async fn handshake(&self, stream: impl http1::Stream, target: &ConnectTarget, http2: bool) -> io::Result<Sender> {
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
            return Ok(Sender::Shared(Http2Connection { sender, frames }));
        }
        let mut builder = http1::Builder::new();
        // The buffer's size is also the size limit of a response head.
        builder.max_buf_size(cost::BACKEND_BUFFER).max_headers(MAX_RESPONSE_HEADER_COUNT);
        // The client gets these headers in their standard form (RFC 9112 sections 5.1 and 5.2).
        builder.allow_spaces_after_header_name_in_responses(true).allow_obsolete_multiline_headers_in_responses(true);
        let (sender, connection) = http1::handshake_with(builder, stream).await.map_err(io::Error::other)?;
        let close = CancellationToken::new();
        let driver = ConnectionDriver::spawn(Box::pin(connection), close.clone());
        let charge = self.budget.open(target.endpoint.address.ip(), 0, close.clone());
        Ok(Sender::Single(Http1Connection { sender, driver, charge, close: close.drop_guard() }))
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
