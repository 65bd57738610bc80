//! Connections of clients: accepted while there is room, greeted within a time, closed when they do nothing. A client that has
//! said all it has to say has its answer all the same; what one that has gone asked for is given up.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::backlog::Backlog;
use super::body::{Body, BoxError};
use super::clients::Client;
use super::conditions::Spot;
use super::gate::{self, Visitor};
use super::hello::Hello;
use super::limits::Limits;
use super::live::Live;
use super::metrics::Metrics;
use super::mirror::Mirrors;
use super::pool::Pool;
use super::queues::{Queues, Ticket};
use super::sign_ins::SignIns;
use super::table::Bare;
use super::tunnels::{self, Way};
use super::wire::Wire;
use super::{announce, hello, proofs};

/// Open connections of clients.
pub(crate) const ROOM: usize = 16_384;
/// For TLS, and for what a balancer says.
pub(crate) const GREETING: Duration = Duration::from_secs(10);
/// For a request's headers, and between requests.
const IDLE: Duration = Duration::from_secs(60);
/// For requests under way when the port is closed.
const DRAIN: Duration = Duration::from_secs(30);
const PULSE: Duration = Duration::from_secs(30);
/// When no more can be accepted.
const PAUSE: Duration = Duration::from_millis(100);
/// Bytes of a request's headers.
const HEADERS: u16 = 32 << 10;
const STREAMS: u32 = 128;
/// No method begins like this but the one that HTTP/2 opens with, which clients send in one piece.
const HTTP2: &[u8; 3] = b"PRI";

/// A client's connection has its place for as long as any part of it holds this.
pub(crate) type Turn = Arc<OwnedSemaphorePermit>;
/// The same for a request, with its place among those of its client where these are counted.
pub(crate) type Held = (Turn, Option<Ticket>);

/// What all connections share.
pub(crate) struct Shared {
    pub(crate) live: Arc<ArcSwap<Live>>,
    pub(crate) pool: Arc<Pool>,
    pub(crate) mirrors: Mirrors,
    pub(crate) metrics: Metrics,
    pub(crate) limits: Limits,
    pub(crate) backlog: Arc<Backlog>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) sign_ins: SignIns,
    pub(crate) room: Arc<Semaphore>,
    pub(crate) began: Instant,
}

impl Shared {
    /// Milliseconds since the start.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// Who ends the TLS of clients.
#[derive(Clone)]
pub(crate) struct Tls {
    pub(crate) http: TlsAcceptor,
    /// Whatever is spoken in it.
    pub(crate) any: TlsAcceptor,
}

/// `port`: the one that routes name which are for clients that come here.
pub(crate) async fn accept(
    listener: TcpListener,
    port: Option<u16>,
    shared: Arc<Shared>,
    tls: Option<Tls>,
    stop: CancellationToken,
) {
    let _deadlines = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&shared.backlog).enforce_deadline()));
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        let Ok((stream, address)) = accepted else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&shared.room).try_acquire_owned() else { continue };
        let (shared, tls, stop) = (Arc::clone(&shared), tls.clone(), stop.clone());
        tokio::spawn(async move {
            let disconnect = CancellationToken::new();
            let guest = Guest { port, shared, turn: Arc::new(permit), stop, disconnect: disconnect.clone() };
            let served = tokio::select! {
                served = guest.welcome(stream, address, tls) => served,
                () = disconnect.cancelled() => Err("the client does not read its responses".into()),
            };
            if let Err(error) = served {
                tracing::trace!(%address, %error, "a connection broke off");
            }
        });
    }
    // A program that is just being started has a copy of the socket, and would keep the port.
    socket2::SockRef::from(&listener).shutdown(std::net::Shutdown::Read).ok();
}

struct Guest {
    port: Option<u16>,
    shared: Arc<Shared>,
    turn: Turn,
    stop: CancellationToken,
    /// Cancelled to close this connection at once.
    disconnect: CancellationToken,
}

impl Guest {
    async fn welcome(self, stream: TcpStream, peer: SocketAddr, tls: Option<Tls>) -> Result<(), BoxError> {
        let mut wire = Wire::new(stream)?;
        let (announces, relays, spot) = {
            let live = self.shared.live.load();
            let ip = wire.destination(!live.apart.is_empty());
            let spot = Spot { ip, apart: live.apart.contains(&ip) };
            let relays = gate::contain(&live.relays, peer).then(|| Arc::clone(&live.relays));
            (gate::contain(&live.proxies.announcing, peer), relays, spot)
        };
        let announced = if announces { timeout(GREETING, announce::read(&mut wire)).await?? } else { None };
        let (address, secure, trusted) = (announced.unwrap_or(peer), tls.is_some(), relays.is_some());
        // Whose address was announced may have written the header himself.
        let relays = relays.filter(|_| announced.is_none());
        let mut visitor =
            Visitor { address, port: self.port, spot, secure, trusted, relays, client: None, named: None };
        let Some(tls) = tls else {
            let tunnel = self.shared.live.load().tunnels.bare(Bare::Tcp, self.port, spot);
            if let Some(tunnel) = tunnel {
                return Box::pin(tunnels::pass_bare(&self.shared, &tunnel, (wire, address))).await;
            }
            // Who says nothing costs no buffers.
            let mut first = [0; HTTP2.len()];
            timeout(IDLE, wire.peek(&mut first)).await??;
            // As clients of gRPC without TLS begin, who know that there is HTTP/2.
            let stream = wire.clone();
            return match &first == HTTP2 {
                true => self.http2(stream, visitor).await,
                false => self.http1(stream, wire, visitor).await,
            };
        };
        let (stream, way) = self.sort(&mut wire, spot).await?;
        let guard = match way {
            Way::Tunnel(tunnel) => {
                return Box::pin(tunnels::pass(&self.shared, &tunnel, (stream, address), &tls.any)).await;
            }
            Way::Proof(acceptor) => {
                timeout(GREETING, acceptor.accept(stream)).await??.shutdown().await.ok();
                return Ok(());
            }
            Way::Proxy(guard) => guard,
        };
        let acceptor = guard.as_ref().map_or(&tls.http, |(guard, is_strict)| guard.acceptor(*is_strict));
        let stream = timeout(GREETING, acceptor.accept(stream)).await??;
        visitor.named = stream.get_ref().1.server_name().map(|name| name.to_ascii_lowercase().into());
        visitor.client = guard.map(|(guard, is_strict)| {
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            Arc::new(Client::new(guard, is_strict, chain))
        });
        if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
            return self.http2(stream, visitor).await;
        }
        self.http1(stream, wire, visitor).await
    }

    /// What is to be read of a client with TLS, and where it goes.
    async fn sort(&self, wire: &mut Wire, spot: Spot) -> Result<(Wire, Way), BoxError> {
        let is_usual = |live: &Live| live.tunnels.is_empty() && live.proofs.is_empty();
        if is_usual(&self.shared.live.load()) {
            return Ok((wire.clone(), Way::Proxy(None)));
        }
        let Hello { begun, host, wants_proof } = timeout(GREETING, hello::read(wire)).await??;
        let live = self.shared.live.load();
        if let Some(digest) = live.proofs.get(&host).filter(|_| wants_proof) {
            return Ok((wire.again(begun), Way::Proof(proofs::acceptor(&host, digest)?)));
        }
        let way = live.tunnels.find(self.port, spot, &host, live.router.claims.holders(&host))?;
        Ok((wire.again(begun), way))
    }

    /// `wire` is what the stream runs over.
    async fn http1(self, stream: impl Stream, wire: Wire, visitor: Visitor) -> Result<(), BoxError> {
        self.one_by_one(stream, &wire, visitor).await?;
        self.stop.run_until_cancelled(wire.linger()).await;
        Ok(())
    }

    async fn one_by_one(&self, stream: impl Stream, wire: &Wire, visitor: Visitor) -> Result<(), BoxError> {
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(IDLE).max_buf_size(usize::from(HEADERS)).half_close(true);
        let service = service(&self.shared, visitor, &self.turn, self.disconnect.clone());
        let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service).with_upgrades());
        let ended = tokio::select! {
            ended = self.stop.run_until_cancelled(connection.as_mut()) => ended,
            () = wire.broken() => return Err("the client has gone".into()),
        };
        if let Some(ended) = ended {
            return ended.map_err(Into::into);
        }
        connection.as_mut().graceful_shutdown();
        timeout(DRAIN, connection).await?.map_err(Into::into)
    }

    async fn http2(self, stream: impl Stream, visitor: Visitor) -> Result<(), BoxError> {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new()).max_concurrent_streams(STREAMS).max_header_list_size(u32::from(HEADERS));
        builder.keep_alive_interval(PULSE).keep_alive_timeout(PULSE);
        let service = service(&self.shared, visitor, &self.turn, self.disconnect.clone());
        let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
        // One here and one with the service: nobody else holds the turn while there is no request.
        loop {
            match timeout(IDLE, self.stop.run_until_cancelled(connection.as_mut())).await {
                Ok(Some(ended)) => return ended.map_err(Into::into),
                Err(_) if Arc::strong_count(&self.turn) > 2 => {}
                Ok(None) | Err(_) => break,
            }
        }
        connection.as_mut().graceful_shutdown();
        timeout(DRAIN, connection).await?.map_err(Into::into)
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for T {}

type Answering = BoxFuture<'static, Result<Response<Body>, Infallible>>;

fn service(
    shared: &Arc<Shared>,
    visitor: Visitor,
    turn: &Turn,
    disconnect: CancellationToken,
) -> impl Service<Request<Incoming>, Response = Response<Body>, Error = Infallible, Future = Answering> + use<> {
    let (shared, turn) = (Arc::clone(shared), Arc::clone(turn));
    service_fn(move |request: Request<Incoming>| -> Answering {
        let (shared, turn, visitor) = (Arc::clone(&shared), Arc::clone(&turn), visitor.clone());
        let (version, address, disconnect) = (request.version(), visitor.address.ip(), disconnect.clone());
        // On the heap, so that a connection without a request is small.
        Box::pin(async move {
            let response = shared.answer(request, visitor, turn).await;
            Ok(shared.backlog.track(response, version, address, disconnect))
        })
    })
}
