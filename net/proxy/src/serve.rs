//! Serves client connections, with a connection limit and handshake and idle timeouts. A client that
//! half-closes its connection still gets its response; the request of a disconnected client is cancelled.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::active_config::ActiveConfig;
use super::basic_auth::BasicAuthenticator;
use super::body::{Body, BoxError};
use super::client_certificates::ClientIdentity;
use super::client_hello::PeekedHello;
use super::client_socket::ClientSocket;
use super::concurrency_limit::{ConcurrencyLimiter, ConcurrencyPermit};
use super::early_response::{self, ClientConnection};
use super::l4_routes::{self, TlsDestination};
use super::listener::{ListenerConfig, StopSignals};
use super::match_conditions::ListenAddress;
use super::metrics::Metrics;
use super::mirror::Mirrors;
use super::pool::Pool;
use super::rate_limit::RateLimiter;
use super::table::L4Protocol;
use super::unread_responses::Backlog;
use super::{acme_tls_alpn, client_hello, proxy_protocol};

pub(crate) const MAX_CONNECTIONS: usize = 16_384;
/// For the TLS handshake and the PROXY protocol header.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for reading a request's headers, and the idle timeout between requests.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// For requests in flight when the listener is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const MAX_HEADER_BYTES: u16 = 32 << 10;
const MAX_CONCURRENT_STREAMS: u32 = 128;
/// The start of the HTTP/2 preface, which clients send in one write. No HTTP/1 method starts with it.
const HTTP2: &[u8; 3] = b"PRI";

/// A client connection counts toward the limit while any clone of this exists.
pub(crate) type ConnectionPermit = Arc<(OwnedSemaphorePermit, TaskTrackerToken)>;
/// The permits that a request holds: its connection's, and its client's concurrency permit if the route has a limit.
pub(crate) type RequestPermits = (ConnectionPermit, Option<ConcurrencyPermit>);

/// The state that all connections share.
pub(crate) struct ProxyState {
    pub(crate) live: Arc<ArcSwap<ActiveConfig>>,
    pub(crate) pool: Arc<Pool>,
    pub(crate) mirrors: Mirrors,
    pub(crate) metrics: Metrics,
    pub(crate) limits: RateLimiter,
    pub(crate) backlog: Arc<Backlog>,
    pub(crate) concurrency: Arc<ConcurrencyLimiter>,
    pub(crate) basic_auth: BasicAuthenticator,
    pub(crate) connection_slots: Arc<Semaphore>,
    /// A task for each listener that accepts no more connections, but still has some.
    pub(crate) stopped_listeners: TaskTracker,
    pub(crate) began: Instant,
}

impl ProxyState {
    /// Milliseconds since the start.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// The acceptors that terminate client TLS.
#[derive(Clone)]
pub(crate) struct Tls {
    pub(crate) http: TlsAcceptor,
    /// Without ALPN, for any application protocol.
    pub(crate) any: TlsAcceptor,
}

/// Serves an accepted connection. `open` is dropped when the connection has ended.
pub(crate) fn spawn(
    stream: TcpStream,
    peer: SocketAddr,
    config: &ListenerConfig,
    shared: &Arc<ProxyState>,
    stop: &StopSignals,
    open: TaskTrackerToken,
) {
    let Ok(permit) = Arc::clone(&shared.connection_slots).try_acquire_owned() else { return };
    let (disconnect, tls) = (CancellationToken::new(), config.tls.clone());
    let handler = ConnectionHandler {
        port: config.port,
        shared: Arc::clone(shared),
        connection_permit: Arc::new((permit, open)),
        stop: stop.clone(),
        disconnect: disconnect.clone(),
        requested: Arc::default(),
    };
    tokio::spawn(async move {
        let served = tokio::select! {
            served = handler.serve(stream, peer, tls) => served,
            () = disconnect.cancelled() => Err("the client does not read its responses".into()),
        };
        if let Err(error) = served {
            tracing::trace!(%peer, %error, "client connection failed");
        }
    });
}

struct ConnectionHandler {
    port: Option<u16>,
    shared: Arc<ProxyState>,
    connection_permit: ConnectionPermit,
    stop: StopSignals,
    /// Cancelled to close this connection at once.
    disconnect: CancellationToken,
    /// Notified on each request.
    requested: Arc<Notify>,
}

impl ConnectionHandler {
    async fn serve(self, stream: TcpStream, peer: SocketAddr, tls: Option<Tls>) -> Result<(), BoxError> {
        let mut wire = ClientSocket::new(stream)?;
        let (announces, trusted_proxies, listen_address) = {
            let live = self.shared.live.load();
            let ip = wire.destination(!live.dedicated_addresses.is_empty());
            let listen_address = ListenAddress { ip, is_dedicated: live.dedicated_addresses.contains(&ip) };
            let trusted_proxies =
                early_response::cidrs_contain(&live.trusted_proxies, peer).then(|| Arc::clone(&live.trusted_proxies));
            (early_response::cidrs_contain(&live.proxies.announcing, peer), trusted_proxies, listen_address)
        };
        let announced =
            if announces { timeout(HANDSHAKE_TIMEOUT, proxy_protocol::read(&mut wire)).await?? } else { None };
        let (address, secure, trusted) = (announced.unwrap_or(peer), tls.is_some(), trusted_proxies.is_some());
        // A client reported by the PROXY protocol may have forged `X-Forwarded-For`.
        let trusted_proxies = trusted_proxies.filter(|_| announced.is_none());
        let mut visitor = ClientConnection {
            address,
            port: self.port,
            listen_address,
            secure,
            trusted,
            trusted_proxies,
            client_address: None,
            sni: None,
        };
        let Some(tls) = tls else {
            let tunnel = self.shared.live.load().tunnels.bare(L4Protocol::Tcp, self.port, listen_address);
            if let Some(tunnel) = tunnel {
                return Box::pin(l4_routes::forward_tcp(&self.shared, &tunnel, (wire, address))).await;
            }
            // Allocate no buffers until the client sends something.
            let mut first = [0; HTTP2.len()];
            timeout(IDLE_TIMEOUT, wire.peek(&mut first)).await??;
            // HTTP/2 with prior knowledge, as used by plaintext gRPC clients.
            return self.serve_http(wire.clone(), wire, visitor, &first == HTTP2).await;
        };
        let (stream, way) = self.route_tls(&mut wire, listen_address).await?;
        let guard = match way {
            TlsDestination::Tunnel(tunnel) => {
                return Box::pin(l4_routes::forward_tls(&self.shared, &tunnel, (stream, address), &tls.any)).await;
            }
            TlsDestination::AcmeChallenge(acceptor) => {
                timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await??.shutdown().await.ok();
                return Ok(());
            }
            TlsDestination::Proxy(guard) => guard,
        };
        let acceptor = guard.as_ref().map_or(&tls.http, |(guard, is_strict)| guard.acceptor(*is_strict));
        let stream = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await??;
        visitor.sni = stream.get_ref().1.server_name().map(|name| name.to_ascii_lowercase().into());
        visitor.client_address = guard.map(|(guard, is_strict)| {
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            Arc::new(ClientIdentity::new(guard, is_strict, chain))
        });
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        self.serve_http(stream, wire, visitor, is_http2).await
    }

    /// Routes a TLS connection by its ClientHello. The returned socket replays the bytes read.
    async fn route_tls(
        &self,
        wire: &mut ClientSocket,
        spot: ListenAddress,
    ) -> Result<(ClientSocket, TlsDestination), BoxError> {
        let is_usual = |live: &ActiveConfig| live.tunnels.is_empty() && live.tls_alpn_challenges.is_empty();
        if is_usual(&self.shared.live.load()) {
            return Ok((wire.clone(), TlsDestination::Proxy(None)));
        }
        let PeekedHello { begun, host, is_acme_challenge } =
            timeout(HANDSHAKE_TIMEOUT, client_hello::read(wire)).await??;
        let live = self.shared.live.load();
        if let Some(digest) = live.tls_alpn_challenges.get(&host).filter(|_| is_acme_challenge) {
            return Ok((
                wire.with_replay(begun),
                TlsDestination::AcmeChallenge(acme_tls_alpn::acceptor(&host, digest)?),
            ));
        }
        let way = live.tunnels.find(self.port, spot, &host, live.router.host_owners.owners(&host))?;
        Ok((wire.with_replay(begun), way))
    }

    /// `wire` is the socket under `stream`.
    async fn serve_http(
        &self,
        stream: impl Stream,
        wire: ClientSocket,
        visitor: ClientConnection,
        is_http2: bool,
    ) -> Result<(), BoxError> {
        // Boxed to keep connections small until they send something.
        let served = match is_http2 {
            true => Box::pin(self.http2(stream, visitor)).await,
            false => Box::pin(self.http1(stream, &wire, visitor)).await,
        };
        // After a parse error, the client must still get the response that reports it.
        if served.as_ref().err().is_none_or(|error| error.downcast_ref().is_some_and(hyper::Error::is_parse)) {
            self.stop.closed.run_until_cancelled(wire.linger()).await;
        }
        served
    }

    async fn http1(&self, stream: impl Stream, wire: &ClientSocket, visitor: ClientConnection) -> Result<(), BoxError> {
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(usize::from(MAX_HEADER_BYTES))
            .half_close(true);
        let service = self.service(visitor);
        let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service).with_upgrades());
        let ended = tokio::select! {
            ended = self.stop.closed.run_until_cancelled(connection.as_mut()) => ended,
            () = wire.broken() => return Err("the client disconnected".into()),
        };
        if let Some(ended) = ended {
            return ended.map_err(Into::into);
        }
        connection.as_mut().graceful_shutdown();
        timeout(CLOSE_TIMEOUT, connection).await?.map_err(Into::into)
    }

    async fn http2(&self, stream: impl Stream, visitor: ClientConnection) -> Result<(), BoxError> {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
            .max_header_list_size(u32::from(MAX_HEADER_BYTES));
        builder.keep_alive_interval(KEEPALIVE_INTERVAL).keep_alive_timeout(KEEPALIVE_INTERVAL);
        let service = self.service(visitor);
        let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
        let draining = async {
            // Some clients fail a request if GOAWAY arrives before they have sent anything.
            self.requested.notified().await;
            self.stop.draining.cancelled().await;
        };
        tokio::select! {
            biased;
            ended = connection.as_mut() => return ended.map_err(Into::into),
            () = draining => {}
            () = self.stop.closed.cancelled() => {}
            () = self.idle_for(IDLE_TIMEOUT) => {}
        }
        connection.as_mut().graceful_shutdown();
        let closed = async {
            self.stop.closed.cancelled().await;
            sleep(CLOSE_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            ended = connection => ended.map_err(Into::into),
            () = closed => Err("the listener was closed".into()),
            () = self.idle_for(CLOSE_TIMEOUT) => Err("the client did not react to GOAWAY".into()),
        }
    }

    /// Waits until no request is in flight at both the start and the end of a period.
    async fn idle_for(&self, period: Duration) {
        // Without a request in flight, only this handler and the service hold the permit.
        let is_idle = || Arc::strong_count(&self.connection_permit) <= 2;
        loop {
            let was_idle = is_idle();
            sleep(period).await;
            if was_idle && is_idle() {
                return;
            }
        }
    }

    fn service(
        &self,
        visitor: ClientConnection,
    ) -> impl Service<Request<Incoming>, Response = Response<Body>, Error = Infallible, Future = ResponseFuture> + use<>
    {
        let (shared, permit) = (Arc::clone(&self.shared), Arc::clone(&self.connection_permit));
        let (disconnect, requested) = (self.disconnect.clone(), Arc::clone(&self.requested));
        let draining = self.stop.draining.clone();
        service_fn(move |request: Request<Incoming>| -> ResponseFuture {
            requested.notify_one();
            let (shared, permit, visitor) = (Arc::clone(&shared), Arc::clone(&permit), visitor.clone());
            let (version, address) = (request.version(), visitor.address.ip());
            let (disconnect, draining) = (disconnect.clone(), draining.clone());
            // Boxed to keep idle connections small.
            Box::pin(async move {
                let mut response = shared.answer(request, visitor, permit).await;
                let keeps_alive = version != Version::HTTP_2 && response.status() != StatusCode::SWITCHING_PROTOCOLS;
                if keeps_alive && draining.is_cancelled() {
                    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
                Ok(shared.backlog.track(response, version, address, disconnect))
            })
        })
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for T {}

type ResponseFuture = BoxFuture<'static, Result<Response<Body>, Infallible>>;
