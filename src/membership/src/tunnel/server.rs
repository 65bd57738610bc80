//! The server's end: tracks one tunnel for each node and opens streams through it.

use super::deadlock_guard::{self, DeadlockGuard};
use super::frame_writer::FrameWriter;
use super::keepalive::{self, IdleMonitor};
use super::stream_limits::{StreamLimiter, StreamPermit};
use super::yamux_config;
use apiserver::User;
use futures::channel::oneshot;
use objects::nodes::uplink::Uplink;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt, TokioAsyncReadCompatExt};
use tokio_util::sync::CancellationToken;

type Reply = oneshot::Sender<Result<yamux::Stream, yamux::ConnectionError>>;

/// Why no stream could be opened.
#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    #[error(
        "the tunnel of node {0:?} to this server is not connected: rk is not running on the node, or the node \
         cannot reach this server"
    )]
    NotConnected(String),
    #[error("the tunnel of node {0:?} to this server was lost")]
    Lost(String),
    #[error("node {0:?} has too many open streams for this user: close some logs, exec or port-forward sessions")]
    Busy(String),
}

/// The handle for opening streams to one node.
#[derive(Debug, Clone)]
struct Tunnel {
    requests: mpsc::Sender<Reply>,
    limiter: Arc<StreamLimiter>,
    /// Cancelled when the node opens a new tunnel.
    replaced: CancellationToken,
}

/// The tunnels of all nodes. When a node reconnects, its new tunnel replaces the old one.
#[derive(Debug, Clone, Default)]
pub struct Tunnels {
    nodes: Arc<Mutex<HashMap<String, Tunnel>>>,
}

impl Tunnels {
    /// Nodes with a tunnel.
    pub fn connected(&self) -> Vec<String> {
        self.nodes.lock().keys().cloned().collect()
    }

    /// Opens a stream to `node` for `user`.
    pub async fn open(&self, node: &str, user: &User) -> Result<TunnelStream, TunnelError> {
        let tunnel = self.nodes.lock().get(node).cloned().ok_or_else(|| TunnelError::NotConnected(node.to_owned()))?;
        let place = tunnel.limiter.try_acquire(user).ok_or_else(|| TunnelError::Busy(node.to_owned()))?;
        let (reply, stream) = oneshot::channel();
        let lost = || TunnelError::Lost(node.to_owned());
        tunnel.requests.send(reply).await.map_err(|_| lost())?;
        match stream.await {
            Ok(Ok(stream)) => Ok(TunnelStream { inner: stream.compat(), _permit: place }),
            Ok(Err(_)) | Err(_) => Err(lost()),
        }
    }

    /// Drives the tunnel of `node` over `connection` until it ends.
    pub async fn serve(&self, node: String, connection: impl AsyncRead + AsyncWrite + Unpin + Send) {
        self.serve_over(node, connection, Uplink::Unmetered).await;
    }

    /// Like [`Self::serve`], with the keep-alive intervals for the node's link.
    #[doc(hidden)]
    pub async fn serve_over(
        &self,
        node: String,
        connection: impl AsyncRead + AsyncWrite + Unpin + Send,
        uplink: Uplink,
    ) {
        let (sender, requests) = mpsc::channel(16);
        let replaced = CancellationToken::new();
        let tunnel = Tunnel { requests: sender.clone(), limiter: Arc::default(), replaced: replaced.clone() };
        // Close the previous tunnel, so that its pending requests fail instead of hanging.
        if let Some(former) = self.nodes.lock().insert(node.clone(), tunnel) {
            former.replaced.cancel();
        }
        tracing::info!(%node, "node connected its tunnel to this server");
        let (connection, pulse) = keepalive::monitor(FrameWriter::new(connection).compat());
        let (connection, relief) = deadlock_guard::guard(connection);
        let connection = yamux::Connection::new(connection, yamux_config(), yamux::Mode::Client);
        let pulse = pulse.over(uplink);
        let ended = replaced.run_until_cancelled(drive(connection, (pulse, relief), requests)).await.unwrap_or(Ok(()));
        self.forget(&node, &sender);
        tracing::info!(%node, error = ended.err().map(tracing::field::display), "node disconnected from its tunnel to \
            this server");
    }

    /// Removes the tunnel unless it was replaced.
    fn forget(&self, node: &str, tunnel: &mpsc::Sender<Reply>) {
        let mut nodes = self.nodes.lock();
        if nodes.get(node).is_some_and(|current| current.requests.same_channel(tunnel)) {
            nodes.remove(node);
        }
    }
}

/// Opens a stream for each request. yamux only makes progress while polled for inbound streams, which this end never
/// accepts.
async fn drive<T>(
    mut connection: yamux::Connection<T>,
    (mut pulse, relief): (IdleMonitor, DeadlockGuard),
    mut requests: mpsc::Receiver<Reply>,
) -> Result<(), yamux::ConnectionError>
where
    T: futures::AsyncRead + futures::AsyncWrite + Unpin,
{
    let mut requested: Option<Reply> = None;
    poll_fn(|context| {
        loop {
            if requested.is_none()
                && let Poll::Ready(next) = requests.poll_recv(context)
            {
                requested = next;
            }
            if requested.is_none() {
                break;
            }
            let Poll::Ready(opened) = connection.poll_new_outbound(context) else { break };
            // If the requester is gone, dropping the stream closes it.
            if requested.take().is_some_and(|reply| reply.send(opened).is_err()) {
                tracing::trace!("the stream's requester is gone");
            }
        }
        loop {
            match connection.poll_next_inbound(context) {
                Poll::Ready(Some(Ok(stream))) => drop(stream),
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Err(error)),
                Poll::Ready(None) => return Poll::Ready(Ok(())),
                Poll::Pending if relief.unblock_if_stalled() => {}
                Poll::Pending => return pulse.poll_lost(context).map(|silent| Err(silent.into())),
            }
        }
    })
    .await
}

/// A stream to a node's HTTP API; counts against the tunnel's limit until it is dropped.
pub struct TunnelStream {
    inner: Compat<yamux::Stream>,
    _permit: StreamPermit,
}

impl AsyncRead for TunnelStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_read(context, buffer)
    }
}

impl AsyncWrite for TunnelStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().inner).poll_write(context, data)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_shutdown(context)
    }
}
