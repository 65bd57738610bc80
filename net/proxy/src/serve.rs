//! Serves client connections, with handshake and idle timeouts. A client that
//! half-closes its connection still gets its response; the request of a disconnected client is cancelled.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::active_config::ActiveConfig;
use super::basic_auth::BasicAuthenticator;
use super::body::{self, Body, BoxError};
use super::budget::{Budget, cost};
use super::client_certificates::ClientIdentity;
use super::client_hello::PeekedHello;
use super::client_socket::ClientSocket;
use super::concurrency_limit::ConcurrencyLimiter;
use super::connection_usage::{ConnectionUsage, READ_BUFFER};
use super::data_frames::{CountedBody, CountedStream, DataFrames, Role};
use super::early_response::{self, ClientConnection};
use super::in_flight::InFlight;
use super::interim_responses::InterimStream;
use super::l4_routes::{self, TlsDestination};
use super::listener::{ListenerConfig, StopSignals};
use super::match_conditions::ListenAddress;
use super::match_queue::MatchQueue;
use super::metrics::Metrics;
use super::pool::Pool;
use super::rate_limit::RateLimiter;
use super::refusals::Refusal;
use super::table::L4Protocol;
use super::target_encoding::http1::FramingSlot;
use super::target_encoding::{self, EncodingStream};
use super::wakeups::{ConnectionTimer, when_woken};
use super::{acme_tls_alpn, client_hello, headers, proxy_protocol};

/// For the TLS handshake and the PROXY protocol header.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for reading a request's headers, and the idle timeout between requests.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// For requests in flight when the listener is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
pub(crate) const MAX_HEADER_BYTES: u16 = 32 << 10;
/// The flow-control window of an HTTP/2 connection, and of each of its streams.
const UPLOAD_WINDOW: u32 = 1 << 20;
const MAX_CONCURRENT_STREAMS: u32 = 128;
/// The start of the HTTP/2 preface, which clients send in one write. No HTTP/1 method starts with it.
const HTTP2: &[u8; 3] = b"PRI";
/// [`ConnectionUsage`] charges this much input of an HTTP/2 connection.
const HTTP2_INPUT: usize = UPLOAD_WINDOW as usize + READ_BUFFER;
const SERVER: Role = Role { preface: 24, free_slots: cost::STEP, prepaid: |_| HTTP2_INPUT };

/// The state that all connections share.
pub(crate) struct ProxyState {
    pub(crate) live: Arc<ArcSwap<ActiveConfig>>,
    pub(crate) pool: Arc<Pool>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) metrics: Metrics,
    pub(crate) limits: RateLimiter,
    pub(crate) unread_deadline: Duration,
    pub(crate) concurrency: Arc<ConcurrencyLimiter>,
    pub(crate) basic_auth: BasicAuthenticator,
    pub(crate) match_queue: MatchQueue,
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
    let (disconnect, tls) = (CancellationToken::new(), config.tls.clone());
    let charge = shared.budget.open(peer.ip(), cost::CONNECTION, disconnect.clone());
    let usage = Arc::new(ConnectionUsage::new(charge, disconnect, open));
    let (shared, stop) = (Arc::clone(shared), stop.for_connection());
    let handler = ConnectionHandler { port: config.port, shared, usage, stop };
    tokio::spawn(async move {
        let served = tokio::select! {
            biased;
            () = when_woken(handler.usage.disconnect.cancelled()) => Err("the connection exceeded a limit".into()),
            served = handler.serve(stream, peer, tls) => served,
        };
        if let Err(error) = served {
            tracing::trace!(%peer, %error, "client connection failed");
        }
    });
}

struct ConnectionHandler {
    port: Option<u16>,
    shared: Arc<ProxyState>,
    usage: Arc<ConnectionUsage>,
    stop: StopSignals,
}

impl ConnectionHandler {
    async fn serve(&self, stream: TcpStream, peer: SocketAddr, tls: Option<Tls>) -> Result<(), BoxError> {
        let mut wire = ClientSocket::new(stream)?.metered(Arc::clone(&self.usage));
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
        if let Some(client) = announced {
            self.usage.charge.set_client(client.ip());
        }
        let (address, secure, trusted) = (announced.unwrap_or(peer), tls.is_some(), trusted_proxies.is_some());
        // A client reported by the PROXY protocol may have forged `X-Forwarded-For`.
        let trusted_proxies = trusted_proxies.filter(|_| announced.is_none());
        let mut visitor = ClientConnection {
            address,
            address_text: headers::ip_value(address),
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
                return Box::pin(l4_routes::forward_tcp(&self.shared, &tunnel, (wire, address), &self.usage)).await;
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
                return Box::pin(l4_routes::forward_tls(
                    &self.shared,
                    &tunnel,
                    (stream, address),
                    &self.usage,
                    &tls.any,
                ))
                .await;
            }
            TlsDestination::AcmeChallenge(acceptor) => {
                self.usage.charge.add(cost::TLS);
                timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await??.shutdown().await.ok();
                return Ok(());
            }
            TlsDestination::Proxy(guard) => guard,
        };
        self.usage.charge.add(cost::TLS);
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
        let client = visitor.address.ip();
        self.usage.charge.add(if is_http2 { cost::HTTP2 } else { cost::HTTP1 });
        // Boxed to keep connections small until they send something.
        let serving = match is_http2 {
            true => self.http2(stream, visitor).boxed(),
            false => self.http1(stream, &wire, visitor).boxed(),
        };
        let served = tokio::select! {
            biased;
            served = serving => served,
            never = when_woken(self.enforce_deadline(client)) => match never {},
        };
        let error = served.as_ref().err().map(|error| error.downcast_ref::<hyper::Error>());
        if error.flatten().is_some_and(hyper::Error::is_parse_too_large) {
            self.shared.budget.refusals.count(Refusal::HeadersTooLarge, client, None);
        }
        // After a parse error, the client must still get the response that reports it.
        if error.is_none_or(|error| error.is_some_and(hyper::Error::is_parse)) {
            self.stop.closed.run_until_cancelled(wire.linger()).await;
        }
        served
    }

    /// Aborts unread responses. This needs a timer, because nothing polls the body of a blocked response.
    async fn enforce_deadline(&self, client: IpAddr) -> Infallible {
        loop {
            sleep(self.shared.unread_deadline / 10).await;
            for _ in 0..self.usage.sweep(self.shared.unread_deadline) {
                self.shared.budget.refusals.count(Refusal::UnreadResponse, client, None);
            }
        }
    }

    async fn http1(&self, stream: impl Stream, wire: &ClientSocket, visitor: ClientConnection) -> Result<(), BoxError> {
        let mut builder = http1::Builder::new();
        builder
            .timer(ConnectionTimer::default())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(usize::from(MAX_HEADER_BYTES))
            .max_header_size(usize::from(MAX_HEADER_BYTES))
            .half_close(true);
        let framing = FramingSlot::default();
        let stream = EncodingStream::new(stream, target_encoding::http1::Scanner::new(framing.clone()), &self.usage);
        let stream = InterimStream::new(stream, &self.usage);
        let service = self.service(visitor, None, Some(framing));
        let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service).with_upgrades());
        let interrupted = async { self.stop.closed.run_until_cancelled(wire.broken()).await.is_some() };
        tokio::select! {
            biased;
            is_broken = when_woken(interrupted) => if is_broken {
                return Err("the client disconnected".into());
            },
            ended = connection.as_mut() => return ended.map_err(Into::into),
        }
        connection.as_mut().graceful_shutdown();
        timeout(CLOSE_TIMEOUT, connection).await?.map_err(Into::into)
    }

    async fn http2(&self, stream: impl Stream, visitor: ClientConnection) -> Result<(), BoxError> {
        let frames = DataFrames::new(SERVER, Arc::clone(&self.usage.charge), &self.usage.disconnect);
        let mut serving = pin!(self.run_http2(stream, visitor, &frames));
        poll_fn(|cx| {
            // Within one poll, the library reads a request's frames before it passes the request to the service.
            let _accepting = frames.unread();
            serving.as_mut().poll(cx)
        })
        .await
    }

    async fn run_http2(
        &self,
        stream: impl Stream,
        visitor: ClientConnection,
        frames: &Arc<DataFrames>,
    ) -> Result<(), BoxError> {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
            .initial_connection_window_size(UPLOAD_WINDOW)
            .initial_stream_window_size(UPLOAD_WINDOW)
            // The request handler enforces the limit. At this size, the library responds with 431 by itself.
            .max_header_list_size(2 * u32::from(MAX_HEADER_BYTES));
        self.usage.limit_input(HTTP2_INPUT);
        builder.keep_alive_interval(KEEPALIVE_INTERVAL).keep_alive_timeout(KEEPALIVE_INTERVAL);
        let service = self.service(visitor, Some(Arc::clone(frames)), None);
        let stream = EncodingStream::new(stream, target_encoding::http2::Scanner::new(), &self.usage);
        let stream = CountedStream::new(stream, frames);
        let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
        let draining = async {
            // Some clients fail a request if GOAWAY arrives before they have sent anything.
            self.usage.requested.notified().await;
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
        loop {
            let was_idle = self.usage.is_idle();
            sleep(period).await;
            if was_idle && self.usage.is_idle() {
                return;
            }
        }
    }

    /// `frames` is for HTTP/2, and `framing` for HTTP/1.
    fn service(
        &self,
        visitor: ClientConnection,
        frames: Option<Arc<DataFrames>>,
        framing: Option<FramingSlot>,
    ) -> impl Service<Request<Incoming>, Response = Response<Body>, Error = Infallible, Future = ResponseFuture> + use<>
    {
        let (shared, usage, visitor) = (Arc::clone(&self.shared), Arc::clone(&self.usage), Arc::new(visitor));
        // Cloning and dropping the token itself would take its lock.
        let draining = Arc::new(self.stop.draining.clone());
        service_fn(move |mut request: Request<Incoming>| -> ResponseFuture {
            match &framing {
                Some(framing) => framing.set_body_length(request.body().size_hint().exact()),
                None => target_encoding::http2::restore_target(&mut request),
            }
            let (in_flight, version) = (InFlight::start(&usage, &request), request.version());
            let request = request.map(|body| Some(CountedBody::new(body, frames.as_ref())));
            let response = match unrouted_response(&request) {
                Some(response) => std::future::ready(response).boxed(),
                None => shared.answer(request, &visitor, &in_flight),
            };
            let (draining, framing) = (Arc::clone(&draining), framing.clone());
            Box::pin(async move {
                let mut response = response.await;
                in_flight.connection.interim.finish().await;
                let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
                if let Some(framing) = framing.filter(|_| is_upgrade) {
                    framing.set_upgraded();
                }
                // hyper keeps the response's header map for as long as the connection is open.
                let is_last = draining.is_cancelled() || response.headers().len() > cost::USUAL_HEADER_COUNT;
                if version != Version::HTTP_2 && !is_upgrade && is_last {
                    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
                Ok(in_flight.track(response))
            })
        })
    }
}

/// The response to a request that is not for any route.
fn unrouted_response<B>(request: &Request<B>) -> Option<Response<Body>> {
    if headers::has_unsupported_coding(request.headers()) {
        let mut response = Response::new(body::text("the request's Transfer-Encoding is not supported; use chunked\n"));
        *response.status_mut() = StatusCode::NOT_IMPLEMENTED;
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        // Another proxy may have seen a different end of this request.
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        return Some(response);
    }
    // `OPTIONS *` is about the server itself (RFC 9110 section 9.3.7).
    (request.method() == Method::OPTIONS && request.uri().path() == "*").then(|| Response::new(body::empty()))
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for T {}

type ResponseFuture = BoxFuture<'static, Result<Response<Body>, Infallible>>;

#[cfg(test)]
mod tests {
    use crate::tests::*;

    #[tokio::test]
    async fn responds_to_options_for_the_whole_server() {
        let (_proxy, listener) = proxy(Table::default()).await;
        assert!(exchange(&listener, &get("*").replace("GET", "OPTIONS")).await.starts_with("HTTP/1.1 200"));
        assert!(exchange(&listener, &get("*")).await.starts_with("HTTP/1.1 400"));
    }

    #[tokio::test]
    async fn requests_with_other_transfer_codings_get_501_and_close_the_connection() {
        let (_proxy, listener) = proxy(table(&[backend(false).await], Protocol::Http, Options::default())).await;
        for coding in ["gzip, chunked", "chunked, chunked", "gzip\r\nTransfer-Encoding: chunked"] {
            let request =
                format!("POST / HTTP/1.1\r\nHost: shop.example\r\nTransfer-Encoding: {coding}\r\n\r\n0\r\n\r\n");
            let response = exchange(&listener, &(request + &get("/"))).await;
            assert!(response.starts_with("HTTP/1.1 501") && !response.contains("200 OK"), "{response}");
        }
    }
}
