//! The listener: TLS with optional client certificates, HTTP/1.1 and HTTP/2 on one port, upgrades and graceful drain.
//!
//! Each connection has its own task. It is closed when it is idle, or when it is still unauthenticated and its slot is
//! needed (see `connection`). Connections of ordinary users run on a separate runtime
//! ([`Limits::crowd`](crate::Limits::crowd)), so that overload does not delay nodes or administrators. At shutdown,
//! connections from other servers close last, because the store still needs them.

use std::{
    future::poll_fn,
    net::{Ipv4Addr, SocketAddr},
    ops::Deref,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use hyper::{Request, body::Incoming, server::conn::http1, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use jiff::Timestamp;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    access::authn::{
        User,
        cert_validity::LenientValidityVerifier,
        certificate,
        user::{MASTERS, NODES, SERVERS},
    },
    handler::{
        self, Origin,
        connection_limits::{ConnectionLimiter, TrackedConnection},
        filter_chain::ApiHandler,
    },
    persistence::excluded_nodes::{Exclusions, NodeCertificate},
    support::{body::request_body, limits::Permit},
    transport::{
        connection::{Activity, AdmittedStream, RunningRequest},
        self_wake::SelfWakePoller,
    },
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for the headers of the first request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed accept, for example without free file descriptors, to avoid spinning.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_CONCURRENT_STREAMS: u32 = 1000;
const STREAM_WINDOW: u32 = 256 * 1024;
/// The send buffer per stream, which fills when a client does not read.
const STREAM_BUFFER: usize = 64 * 1024;
const CONNECTION_WINDOW: u32 = 1024 * 1024;
/// The limit on an HTTP/1.1 request's line and headers: twice the longest possible URI.
const MAX_HEADER_BYTES: usize = 128 * 1024;
/// The limit for HTTP/1.1. An impersonating proxy sends one header for each group of its user.
const MAX_HEADER_COUNT: usize = 1000;
/// Smaller than for HTTP/1.1, because each stream of a connection has its own headers.
const MAX_HTTP2_HEADER_BYTES: u32 = 16 * 1024;
const HTTP2: &[u8] = b"h2";

/// The state that the listener and its connections share.
pub(crate) struct ListenerState {
    pub(crate) api_handler: Arc<ApiHandler>,
    pub(crate) tls: TlsAcceptor,
    pub(crate) verifier: Arc<LenientValidityVerifier>,
    pub(crate) exclusions: Exclusions,
    pub(crate) connections: Arc<ConnectionLimiter>,
    /// Cancelled after `stop`. Other servers are served until then.
    pub(crate) closed: CancellationToken,
    /// Tracks the accept loop and the connections from other servers.
    pub(crate) ports: TaskTracker,
}

impl Deref for ListenerState {
    type Target = Arc<ApiHandler>;

    fn deref(&self) -> &Arc<ApiHandler> {
        &self.api_handler
    }
}

/// Accepts connections until the listener is closed. Each runs in its own task.
pub(crate) async fn accept(port: &Arc<ListenerState>, listener: TcpListener) {
    loop {
        let accepted = tokio::select! {
            () = port.closed.cancelled() => return,
            accepted = accept_one(port, &listener) => accepted,
        };
        match accepted {
            Ok((stream, permit)) => {
                tokio::spawn(serve(port.clone(), stream, permit));
            }
            Err(error) => {
                tracing::warn!(%error, "the API server cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn accept_one(port: &ListenerState, listener: &TcpListener) -> std::io::Result<(TcpStream, Option<Permit>)> {
    let permit = port.limiter.for_connection().await;
    Ok((listener.accept().await?.0, permit))
}

/// Serves one connection until it closes.
pub(crate) async fn connection(port: Arc<ListenerState>, stream: TcpStream) {
    let permit = port.limiter.for_connection().await;
    serve(port, stream, permit).await;
}

async fn serve(port: Arc<ListenerState>, stream: TcpStream, permit: Option<Permit>) {
    // Shutdown waits for this connection at least until the handshake has identified the client.
    let waited_for = port.tasks.token();
    let peer = stream.peer_addr().ok();
    let tracked = port.connections.register(peer.map_or(Ipv4Addr::UNSPECIFIED.into(), |peer: SocketAddr| peer.ip()));
    let tls = tokio::select! {
        tls = handshake(&port, stream, permit, tracked.clone()) => tls,
        () = tracked.evicted() => None,
    };
    let Some(mut tls) = tls else { return };
    let session = tls.get_ref().1;
    let leaf = session.peer_certificates().and_then(|chain| chain.first());
    let node_certificate = leaf.and_then(|leaf| NodeCertificate::parse(leaf));
    // An excluded node connects as anonymous, so that the response can report its exclusion.
    let leaf = leaf.filter(|_| !port.exclusions.is_denied(node_certificate.as_ref()));
    let left = leaf.and_then(|leaf| certificate::seconds_until_expiry(leaf, Timestamp::now()));
    left.into_iter().for_each(|left| port.metrics.certificates.observe(left));
    let certificate = leaf.and_then(|leaf| certificate::user_of(leaf, Timestamp::now())).map(Arc::new);
    let node_certificate = node_certificate.filter(|_| certificate.is_some());
    let http2 = session.alpn_protocol() == Some(HTTP2);
    let of_server = certificate.as_ref().is_some_and(|user: &Arc<User>| user.in_group(SERVERS));
    let (end, tracker) = if of_server { (&port.closed, &port.ports) } else { (&port.stop, &port.tasks) };
    let (end, counted) = (end.clone(), tracker.token());
    drop(waited_for);
    if end.is_cancelled() {
        return;
    }
    let crowd = port.limiter.user_runtime.clone().filter(|_| !certificate.as_deref().is_some_and(is_cluster_critical));
    let client = Client { peer, certificate, tracked };
    let moves = crowd.is_some();
    let talk = Box::pin(async move {
        if moves && let Err(error) = tls.get_mut().0.move_to_current_runtime() {
            tracing::debug!(%error, "cannot move the connection to the user runtime; leaving it on the accepting runtime");
        }
        port.metrics.connections.inc();
        tokio::select! {
            () = http(&port, TokioIo::new(tls), http2, client, &end) => {}
            () = port.exclusions.wait_until_denied(node_certificate) => tracing::info!(?peer, "closing the connection of an excluded node"),
        }
        port.metrics.connections.dec();
        drop(counted);
    });
    match crowd {
        // The join fails only on a panic, which has already been logged.
        Some(threads) => drop(threads.spawn(talk).await),
        None => talk.await,
    }
}

/// Whether the user's requests must not queue behind those of ordinary users.
fn is_cluster_critical(user: &User) -> bool {
    [MASTERS, NODES, SERVERS].iter().any(|group| user.in_group(group))
}

async fn handshake(
    port: &ListenerState,
    stream: TcpStream,
    permit: Option<Permit>,
    tracked: Arc<TrackedConnection>,
) -> Option<TlsStream<AdmittedStream>> {
    let peer = stream.peer_addr().ok();
    if let Err(error) = tune(&stream) {
        tracing::debug!(%error, "cannot set socket options on the connection");
    }
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, port.tls.accept(AdmittedStream::new(stream, permit, tracked))).await {
        Ok(Ok(tls)) => return Some(tls),
        Ok(Err(error)) => tracing::debug!(?peer, %error, "TLS handshake failed"),
        Err(_) => tracing::debug!(?peer, "TLS handshake timed out"),
    }
    None
}

/// Disables Nagle's algorithm and enables keepalive, so that vanished peers, including tunnels of dead hosts, are
/// dropped after a minute.
fn tune(stream: &TcpStream) -> nix::Result<()> {
    setsockopt(stream, sockopt::TcpNoDelay, &true)?;
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &15)?;
    setsockopt(stream, sockopt::TcpKeepInterval, &15)?;
    setsockopt(stream, sockopt::TcpKeepCount, &3)
}

/// The client of a connection.
struct Client {
    peer: Option<SocketAddr>,
    certificate: Option<Arc<User>>,
    tracked: Arc<TrackedConnection>,
}

async fn http<I>(port: &Arc<ListenerState>, io: I, http2: bool, client: Client, end: &CancellationToken)
where
    I: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let Client { peer, certificate, tracked } = client;
    let activity = Arc::new(Activity::default());
    let for_requests = tracked.clone();
    let (counted, serving) = (activity.clone(), port.api_handler.clone());
    let service = service_fn(move |request: Request<Incoming>| {
        let origin = Origin {
            peer,
            certificate: certificate.clone(),
            in_process_user: None,
            connection: Some(for_requests.clone()),
        };
        let (api_handler, running) = (serving.clone(), RunningRequest::new(counted.clone()));
        async move {
            let response = handler::handle(api_handler, origin, request.map(request_body)).await;
            Ok::<_, std::convert::Infallible>(response.map(|body| running.attach_to(body)))
        }
    });
    let ended = if http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
            .max_header_list_size(MAX_HTTP2_HEADER_BYTES)
            .max_send_buf_size(STREAM_BUFFER)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(Some(Duration::from_secs(30)))
            .keep_alive_timeout(Duration::from_secs(15));
        drive(
            port,
            end,
            (&activity, &tracked),
            builder.serve_connection(io, service),
            http2::Connection::graceful_shutdown,
        )
        .await
    } else {
        let mut builder = http1::Builder::new();
        // `drive` closes stalled connections, even within the headers, without a timer per request.
        builder.half_close(true).header_read_timeout(None::<Duration>);
        // The buffer's size alone is no limit, because one read can exceed it.
        builder.max_buf_size(MAX_HEADER_BYTES).max_header_size(MAX_HEADER_BYTES).max_headers(MAX_HEADER_COUNT);
        let connection = builder.serve_connection(io, service).with_upgrades();
        drive(port, end, (&activity, &tracked), connection, http1::UpgradeableConnection::graceful_shutdown).await
    };
    if let Err(error) = ended {
        tracing::trace!(?peer, %error, "connection ended");
    }
}

/// Runs a connection until it ends. An idle one gets a graceful shutdown, and is dropped if that does not complete.
async fn drive<C>(
    port: &ListenerState,
    end: &CancellationToken,
    (activity, tracked): (&Activity, &TrackedConnection),
    connection: C,
    graceful_shutdown: impl Fn(Pin<&mut C>),
) -> Result<(), hyper::Error>
where
    C: Future<Output = Result<(), hyper::Error>>,
{
    let mut connection = pin!(connection);
    let poller = SelfWakePoller::default();
    let mut is_closing = false;
    loop {
        let requests = activity.requests();
        let idle_timeout =
            if requests == 0 || is_closing { port.limiter.idle.min(FIRST_REQUEST_TIMEOUT) } else { port.limiter.idle };
        tokio::select! {
            // Read a pending request before concluding that the connection is idle.
            biased;
            ended = poll_fn(|cx| poller.poll(connection.as_mut(), cx)) => return ended,
            () = tracked.evicted() => return Ok(()),
            () = end.cancelled(), if !is_closing => {}
            () = tokio::time::sleep(idle_timeout) => match (activity.idle_since(requests), is_closing) {
                (true, true) => return Ok(()),
                (true, false) => {}
                (false, _) => continue,
            },
        }
        is_closing = true;
        graceful_shutdown(connection.as_mut());
    }
}
