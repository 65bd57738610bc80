//! A cloneable client TCP socket, so that one task can serve it while another detects a disconnect.
//!
//! EOF does not mean that the client is gone: `printf … | nc` half-closes at once and waits for the response. A
//! disconnected client answers the next packet with a reset, and TCP keepalive sends such packets while the backend is
//! silent.

use std::io::{self, ErrorKind, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Shutdown};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

use super::connection_usage::ConnectionUsage;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// How long to drain a request that already has its response, as nginx does.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits the data that the kernel queues for a peer that does not read. It does not limit data in transit.
const MAX_UNSENT_BYTES: u32 = 64 << 10;

#[derive(Clone)]
pub(crate) struct ClientSocket {
    stream: Arc<TcpStream>,
    /// Bytes already read from the socket, which the next reader gets first.
    replay: Bytes,
    usage: Option<Arc<ConnectionUsage>>,
}

impl ClientSocket {
    pub(crate) fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        SockRef::from(&stream)
            .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL))?;
        // Some sandboxes' kernels lack this option.
        SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES).ok();
        Ok(Self { stream: Arc::new(stream), replay: Bytes::new(), usage: None })
    }

    /// Reports the bytes that are read to `usage`.
    pub(crate) fn metered(self, usage: Arc<ConnectionUsage>) -> Self {
        Self { usage: Some(usage), ..self }
    }

    pub(crate) fn options(&self) -> SockRef<'_> {
        SockRef::from(&*self.stream)
    }

    /// A clone that first replays the given bytes.
    pub(crate) fn with_replay(&self, replay: Bytes) -> Self {
        Self { replay, ..self.clone() }
    }

    /// The address that the client connected to. With `led`, the original destination before DNAT.
    pub(crate) fn destination(&self, led: bool) -> IpAddr {
        let own = self.stream.local_addr().map_or(Ipv4Addr::UNSPECIFIED.into(), |address| address.ip().to_canonical());
        if !led {
            return own;
        }
        let socket = SockRef::from(&*self.stream);
        let first = if own.is_ipv4() { socket.original_dst_v4() } else { socket.original_dst_v6() };
        // Without conntrack there is no original destination, and no DNAT either.
        first.ok().and_then(|address| address.as_socket()).map_or(own, |address| address.ip().to_canonical())
    }

    /// Waits for data and peeks at the first bytes.
    pub(crate) async fn peek(&self, first: &mut [u8]) -> io::Result<usize> {
        self.stream.peek(first).await
    }

    /// Waits until the connection is reset.
    pub(crate) async fn broken(&self) {
        // Fails only when the runtime shuts down.
        self.stream.ready(Interest::ERROR).await.ok();
    }

    /// Drains the socket until the client closes it, unless a clone still exists. Closing with unread data would send a
    /// reset, and a client that is still sending would miss the response.
    pub(crate) async fn linger(self) {
        let Some(mut stream) = Arc::into_inner(self.stream) else { return };
        drop(tokio::time::timeout(LINGER_TIMEOUT, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await);
    }

    /// Writes as soon as the socket is writable.
    fn poll_send(
        &self,
        cx: &mut Context<'_>,
        send: impl Fn(&TcpStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.stream.poll_write_ready(cx))?;
            match send(&self.stream) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                sent => return Poll::Ready(sent),
            }
        }
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.replay.is_empty() {
            let count = self.replay.len().min(buffer.remaining());
            buffer.put_slice(&self.replay.split_to(count));
            return Poll::Ready(Ok(()));
        }
        loop {
            ready!(self.stream.poll_read_ready(cx))?;
            let remaining = buffer.remaining();
            // A short read means that the socket is drained, so skip the extra system call until the next readiness
            // event.
            let read = self.stream.try_io(Interest::READABLE, || match self.stream.try_read_buf(buffer)? {
                count if 0 < count && count < remaining => Err(ErrorKind::WouldBlock.into()),
                _ => Ok(()),
            });
            if let Some(usage) = &self.usage {
                usage.received(remaining - buffer.remaining());
            }
            match read {
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Poll::Ready(Err(error)),
                Err(_) if buffer.remaining() == remaining => {}
                Ok(()) | Err(_) => return Poll::Ready(Ok(())),
            }
        }
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send(cx, |stream| stream.try_write(bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, |stream| stream.try_write_vectored(parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(SockRef::from(&*self.stream).shutdown(Shutdown::Write))
    }
}
