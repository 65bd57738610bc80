//! The listener: TLS with optional client certificates, HTTP/1.1 and HTTP/2 on one port, upgrades, graceful drain.
//! A connection has a task of its own, and is given up when it does nothing, or when others need its place before its client
//! has said who it is (`connection`). Users' tasks have threads of their own ([`Limits::crowd`](crate::Limits::crowd)): requests
//! that come faster than they can be answered delay neither nodes nor administrators. At the end the other servers'
//! connections go last, since the store still needs them when requests are over.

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
        User, certificate,
        early::OrEarly,
        user::{MASTERS, NODES, SERVERS},
    },
    handler::{
        self, Origin,
        gate::Gate,
        guests::{Guest, Guests},
    },
    plain::{body::request_body, limits::Permit},
    stored::exclusions::{Exclusions, Holder},
    transport::{
        connection::{Activity, Admitted, Running},
        own_calls::OwnCalls,
    },
};

const HANDSHAKE: Duration = Duration::from_secs(10);
/// For the first request to come, head and all.
const FIRST: Duration = Duration::from_secs(10);
/// After a failed accept (out of file descriptors), rather than spinning.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
const STREAMS: u32 = 1000;
const STREAM_WINDOW: u32 = 256 * 1024;
/// What is kept ready for a client that does not read, for each of its streams.
const STREAM_BUFFER: usize = 64 * 1024;
const CONNECTION_WINDOW: u32 = 1024 * 1024;
/// What is read ahead of HTTP/1.1, and so the longest head: the longest URI there is, and as much again.
const HEAD: usize = 128 * 1024;
const HTTP2: &[u8] = b"h2";

/// The port, and what connections go by.
pub(crate) struct Port {
    pub(crate) gate: Arc<Gate>,
    pub(crate) tls: TlsAcceptor,
    pub(crate) verifier: Arc<OrEarly>,
    pub(crate) exclusions: Exclusions,
    pub(crate) guests: Arc<Guests>,
    /// Later than `stop`: the other servers are served until then.
    pub(crate) closed: CancellationToken,
    /// The listener, and the other servers' connections.
    pub(crate) ports: TaskTracker,
}

impl Deref for Port {
    type Target = Arc<Gate>;

    fn deref(&self) -> &Arc<Gate> {
        &self.gate
    }
}

/// Accepts until the port is given up. Connections go on in tasks of their own.
pub(crate) async fn accept(port: &Arc<Port>, listener: TcpListener) {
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
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn accept_one(port: &Port, listener: &TcpListener) -> std::io::Result<(TcpStream, Option<Permit>)> {
    let permit = port.room.for_connection().await;
    Ok((listener.accept().await?.0, permit))
}

/// Serves one connection to its end.
pub(crate) async fn connection(port: Arc<Port>, stream: TcpStream) {
    let permit = port.room.for_connection().await;
    serve(port, stream, permit).await;
}

async fn serve(port: Arc<Port>, stream: TcpStream, permit: Option<Permit>) {
    // Who it is, and thus how long it is waited for, is known after the handshake.
    let waited_for = port.tasks.token();
    let peer = stream.peer_addr().ok();
    let guest = port.guests.come(peer.map_or(Ipv4Addr::UNSPECIFIED.into(), |peer: SocketAddr| peer.ip()));
    let tls = tokio::select! {
        tls = handshake(&port, stream, permit, guest.clone()) => tls,
        () = guest.leaves() => None,
    };
    let Some(mut tls) = tls else { return };
    let session = tls.get_ref().1;
    let leaf = session.peer_certificates().and_then(|chain| chain.first());
    let holder = leaf.and_then(|leaf| Holder::of(leaf));
    // Whoever is shut out comes in as anybody does: so it can be told that it is.
    let leaf = leaf.filter(|_| !port.exclusions.refuses(holder.as_ref()));
    let left = leaf.and_then(|leaf| certificate::left(leaf, Timestamp::now()));
    left.into_iter().for_each(|left| port.metrics.certificates.observe(left));
    let certificate = leaf.and_then(|leaf| certificate::user_of(leaf, Timestamp::now())).map(Arc::new);
    let holder = holder.filter(|_| certificate.is_some());
    let http2 = session.alpn_protocol() == Some(HTTP2);
    let of_server = certificate.as_ref().is_some_and(|user: &Arc<User>| user.in_group(SERVERS));
    let (end, tracker) = if of_server { (&port.closed, &port.ports) } else { (&port.stop, &port.tasks) };
    let (end, counted) = (end.clone(), tracker.token());
    drop(waited_for);
    if end.is_cancelled() {
        return;
    }
    let crowd = port.room.crowd.clone().filter(|_| !certificate.as_deref().is_some_and(keeps_the_cluster_going));
    let client = Client { peer, certificate, guest };
    let moves = crowd.is_some();
    let talk = Box::pin(async move {
        if moves && let Err(error) = tls.get_mut().0.move_here() {
            tracing::debug!(%error, "a connection is waited for by the threads that accepted it");
        }
        port.metrics.connections.inc();
        tokio::select! {
            () = http(&port, TokioIo::new(tls), http2, client, &end) => {}
            () = port.exclusions.refused(holder) => tracing::info!(?peer, "a connection of an excluded node is closed"),
        }
        port.metrics.connections.dec();
        drop(counted);
    });
    match crowd {
        // It fails only when it panics, which has been said by then.
        Some(threads) => drop(threads.spawn(talk).await),
        None => talk.await,
    }
}

/// Whose requests are not to wait for those of the crowd.
fn keeps_the_cluster_going(user: &User) -> bool {
    [MASTERS, NODES, SERVERS].iter().any(|group| user.in_group(group))
}

async fn handshake(
    port: &Port,
    stream: TcpStream,
    permit: Option<Permit>,
    guest: Arc<Guest>,
) -> Option<TlsStream<Admitted>> {
    let peer = stream.peer_addr().ok();
    if let Err(error) = tune(&stream) {
        tracing::debug!(%error, "cannot set options of a connection");
    }
    match tokio::time::timeout(HANDSHAKE, port.tls.accept(Admitted::new(stream, permit, guest))).await {
        Ok(Ok(tls)) => return Some(tls),
        Ok(Err(error)) => tracing::debug!(?peer, %error, "TLS handshake failed"),
        Err(_) => tracing::debug!(?peer, "TLS handshake took too long"),
    }
    None
}

/// No delays; and peers that vanish without a word, tunnels of dead machines among them, are given up after a minute.
fn tune(stream: &TcpStream) -> nix::Result<()> {
    setsockopt(stream, sockopt::TcpNoDelay, &true)?;
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &15)?;
    setsockopt(stream, sockopt::TcpKeepInterval, &15)?;
    setsockopt(stream, sockopt::TcpKeepCount, &3)
}

/// Who is at the other end.
struct Client {
    peer: Option<SocketAddr>,
    certificate: Option<Arc<User>>,
    guest: Arc<Guest>,
}

async fn http<I>(port: &Arc<Port>, io: I, http2: bool, client: Client, end: &CancellationToken)
where
    I: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let Client { peer, certificate, guest } = client;
    let activity = Arc::new(Activity::default());
    let asking = guest.clone();
    let (counted, serving) = (activity.clone(), port.gate.clone());
    let service = service_fn(move |request: Request<Incoming>| {
        let origin = Origin { peer, certificate: certificate.clone(), fixed: None, guest: Some(asking.clone()) };
        let (gate, running) = (serving.clone(), Running::new(counted.clone()));
        async move {
            let response = handler::handle(gate, origin, request.map(request_body)).await;
            Ok::<_, std::convert::Infallible>(response.map(|body| running.of(body)))
        }
    });
    let ended = if http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(STREAMS)
            .max_send_buf_size(STREAM_BUFFER)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(Some(Duration::from_secs(30)))
            .keep_alive_timeout(Duration::from_secs(15));
        drive(
            port,
            end,
            (&activity, &guest),
            builder.serve_connection(io, service),
            http2::Connection::graceful_shutdown,
        )
        .await
    } else {
        let mut builder = http1::Builder::new();
        // `drive` gives up who does not go on, also within a head, and needs no timer for each request.
        builder.half_close(true).max_buf_size(HEAD).header_read_timeout(None::<Duration>);
        let connection = builder.serve_connection(io, service).with_upgrades();
        drive(port, end, (&activity, &guest), connection, http1::UpgradeableConnection::graceful_shutdown).await
    };
    if let Err(error) = ended {
        tracing::trace!(?peer, %error, "connection ended");
    }
}

/// Runs a connection to its end. One that does nothing is asked to end, and dropped when it does not.
async fn drive<C>(
    port: &Port,
    end: &CancellationToken,
    (activity, guest): (&Activity, &Guest),
    connection: C,
    ask_to_end: impl Fn(Pin<&mut C>),
) -> Result<(), hyper::Error>
where
    C: Future<Output = Result<(), hyper::Error>>,
{
    let mut connection = pin!(connection);
    let own_calls = OwnCalls::default();
    let mut asked = false;
    loop {
        let requests = activity.requests();
        let patience = if requests == 0 || asked { port.room.idle.min(FIRST) } else { port.room.idle };
        tokio::select! {
            // A request that has come is read before the connection is found idle.
            biased;
            ended = poll_fn(|cx| own_calls.poll(connection.as_mut(), cx)) => return ended,
            () = guest.leaves() => return Ok(()),
            () = end.cancelled(), if !asked => {}
            () = tokio::time::sleep(patience) => match (activity.idle_since(requests), asked) {
                (true, true) => return Ok(()),
                (true, false) => {}
                (false, _) => continue,
            },
        }
        asked = true;
        ask_to_end(connection.as_mut());
    }
}
