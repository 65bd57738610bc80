//! A client's TCP connection, which one part serves while another notices that the client has gone.
//!
//! The end of a client's input says nothing: `printf … | nc` closes its direction at once and waits for the answer. Who has gone
//! answers the next packet with a reset, and where a backend is silent the kernel sends one every now and then.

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

/// Between the kernel's questions whether the client is there.
const PULSE: Duration = Duration::from_secs(30);
/// For the rest of a request that has its answer already, as with nginx.
const LINGER: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(crate) struct Wire {
    stream: Arc<TcpStream>,
    /// What somebody has read already, for whoever reads next.
    begun: Bytes,
}

impl Wire {
    pub(crate) fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(PULSE).with_interval(PULSE))?;
        Ok(Self { stream: Arc::new(stream), begun: Bytes::new() })
    }

    /// The same, from the beginning that was read.
    pub(crate) fn again(&self, begun: Bytes) -> Self {
        Self { stream: Arc::clone(&self.stream), begun }
    }

    /// The address that the client came to; with `led`, before the kernel has led him on to this machine's own.
    pub(crate) fn destination(&self, led: bool) -> IpAddr {
        let own = self.stream.local_addr().map_or(Ipv4Addr::UNSPECIFIED.into(), |address| address.ip().to_canonical());
        if !led {
            return own;
        }
        let socket = SockRef::from(&*self.stream);
        let first = if own.is_ipv4() { socket.original_dst_v4() } else { socket.original_dst_v6() };
        // There is none where connections are not tracked, and so not led on.
        first.ok().and_then(|address| address.as_socket()).map_or(own, |address| address.ip().to_canonical())
    }

    /// Waits for the client to say something, and looks at its first bytes.
    pub(crate) async fn peek(&self, first: &mut [u8]) -> io::Result<usize> {
        self.stream.peek(first).await
    }

    /// Waits until the connection is reset.
    pub(crate) async fn broken(&self) {
        // It fails when the runtime ends.
        self.stream.ready(Interest::ERROR).await.ok();
    }

    /// Reads on until the client has ended, unless the connection lives on elsewhere. Closed with bytes unread it would be reset, and
    /// who is still sending would never see that he has been answered.
    pub(crate) async fn linger(self) {
        let Some(mut stream) = Arc::into_inner(self.stream) else { return };
        drop(tokio::time::timeout(LINGER, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await);
    }

    /// Writes as soon as there is room.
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

impl AsyncRead for Wire {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.begun.is_empty() {
            let count = self.begun.len().min(buffer.remaining());
            buffer.put_slice(&self.begun.split_to(count));
            return Poll::Ready(Ok(()));
        }
        loop {
            ready!(self.stream.poll_read_ready(cx))?;
            let room = buffer.remaining();
            // Less than there was room for is all there is: the kernel need not be asked again before it tells of more.
            let read = self.stream.try_io(Interest::READABLE, || match self.stream.try_read_buf(buffer)? {
                count if 0 < count && count < room => Err(ErrorKind::WouldBlock.into()),
                _ => Ok(()),
            });
            match read {
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Poll::Ready(Err(error)),
                Err(_) if buffer.remaining() == room => {}
                Ok(()) | Err(_) => return Poll::Ready(Ok(())),
            }
        }
    }
}

impl AsyncWrite for Wire {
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
