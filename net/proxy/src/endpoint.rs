//! One address of a backend, and the sockets that are connected to it.
//!
//! An endpoint leaves the table when its pod terminates or its machine dies, and the proxy does not know which. New
//! requests never use it. Its open connections continue, but TCP now checks them every second, so they fail within
//! seconds if the machine is dead.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use socket2::TcpKeepalive;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::client_socket::ClientSocket;

/// How long an unreachable endpoint is tried last.
pub(crate) const UNHEALTHY_MILLIS: u64 = 10_000;
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBES: u32 = 3;
/// How long a removed endpoint may take to acknowledge data. TCP sends no keepalive probes during that time.
const ACK_TIMEOUT: Duration = Duration::from_secs(3);
/// More data may fill the receive window of a live backend, and the kernel would then apply [`ACK_TIMEOUT`] too.
const MAX_CHECKED_BYTES: usize = 32 << 10;

/// Shared by all backends with this address, and kept across tables.
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    /// Cancelled when the address leaves the table.
    pub(crate) removed: CancellationToken,
    /// Other endpoints are preferred until this time.
    unhealthy_until: AtomicU64,
    sockets: Mutex<Vec<Weak<Liveness>>>,
}

impl Endpoint {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self {
            address,
            removed: CancellationToken::new(),
            unhealthy_until: AtomicU64::new(0),
            sockets: Mutex::default(),
        }
    }

    /// `now` is in milliseconds.
    pub(crate) fn is_healthy(&self, now: u64) -> bool {
        self.unhealthy_until.load(Ordering::Relaxed) <= now
    }

    pub(crate) fn mark_unhealthy(&self, now: u64) {
        self.unhealthy_until.store(now + UNHEALTHY_MILLIS, Ordering::Relaxed);
    }

    /// Call after the address has left the table.
    pub(crate) fn remove(&self) {
        self.removed.cancel();
        let sockets = std::mem::take(&mut *self.sockets.lock());
        sockets.iter().filter_map(Weak::upgrade).for_each(|socket| socket.start_probing());
    }

    /// Runs a connection attempt until it times out or the endpoint is removed.
    pub(crate) async fn attempt<T>(
        &self,
        timeout: Duration,
        attempt: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let attempt = self.removed.run_until_cancelled(tokio::time::timeout(timeout, attempt));
        attempt.await.ok_or_else(removed)??
    }

    pub(crate) async fn connect(&self) -> io::Result<BackendSocket> {
        let socket = ClientSocket::new(TcpStream::connect(self.address).await?)?;
        let liveness = Arc::new(Liveness { socket: socket.clone(), state: Mutex::default() });
        let mut sockets = self.sockets.lock();
        if self.removed.is_cancelled() {
            return Err(removed());
        }
        if sockets.len() == sockets.capacity() {
            sockets.retain(|socket| socket.strong_count() > 0);
        }
        sockets.push(Arc::downgrade(&liveness));
        Ok(BackendSocket { socket, liveness })
    }
}

fn removed() -> io::Error {
    io::Error::other("the endpoint was removed")
}

struct Liveness {
    socket: ClientSocket,
    state: Mutex<LivenessState>,
}

#[derive(Default)]
struct LivenessState {
    is_probing: bool,
    /// The bytes sent since the backend last sent something.
    unanswered: usize,
    has_ack_timeout: bool,
}

impl Liveness {
    fn start_probing(&self) {
        let probes = TcpKeepalive::new().with_time(PROBE_INTERVAL).with_interval(PROBE_INTERVAL).with_retries(PROBES);
        // If an option cannot be set, the route's timeouts still apply.
        self.socket.options().set_tcp_keepalive(&probes).ok();
        self.update(|state| state.is_probing = true);
    }

    fn update(&self, change: impl FnOnce(&mut LivenessState)) {
        let mut state = self.state.lock();
        change(&mut state);
        let wanted = state.is_probing && (1..=MAX_CHECKED_BYTES).contains(&state.unanswered);
        if std::mem::replace(&mut state.has_ack_timeout, wanted) != wanted {
            self.socket.options().set_tcp_user_timeout(wanted.then_some(ACK_TIMEOUT)).ok();
        }
    }

    fn sent(&self, bytes: usize) -> Poll<io::Result<usize>> {
        self.update(|state| state.unanswered = state.unanswered.saturating_add(bytes));
        Poll::Ready(Ok(bytes))
    }
}

/// A TCP connection to an endpoint.
pub(crate) struct BackendSocket {
    socket: ClientSocket,
    liveness: Arc<Liveness>,
}

impl AsyncRead for BackendSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        self.liveness.update(|state| state.unanswered = 0);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BackendSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let sent = ready!(Pin::new(&mut self.socket).poll_write(cx, bytes))?;
        self.liveness.sent(sent)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let sent = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, parts))?;
        self.liveness.sent(sent)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
