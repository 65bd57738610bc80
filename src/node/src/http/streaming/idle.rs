//! An idle timeout for streaming connections, whose client may have vanished silently. As upstream does, any frame
//! counts as activity, so a client that sends pings can stay indefinitely.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// The default of the kubelet's `streamingConnectionIdleTimeout`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

/// A connection with an idle timeout. The timeout is checked on reads, so the user must always be reading.
pub(crate) struct IdleTimeout<S> {
    io: S,
    /// The time of the last read or write.
    last_activity: Instant,
    /// Reset only when it fires.
    timer: Pin<Box<Sleep>>,
}

impl<S: Unpin> IdleTimeout<S> {
    pub(crate) fn new(io: S) -> Self {
        Self { io, last_activity: Instant::now(), timer: Box::pin(sleep(IDLE_TIMEOUT)) }
    }

    /// Records activity.
    fn record_activity<T>(&mut self, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if matches!(polled, Poll::Ready(Ok(_))) {
            self.last_activity = Instant::now();
        }
        polled
    }

    fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let end = self.last_activity + IDLE_TIMEOUT;
            if end <= Instant::now() {
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "the connection was idle for four hours"));
            }
            self.timer.as_mut().reset(end);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for IdleTimeout<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = Pin::new(&mut this.io).poll_read(cx, buffer);
        match this.record_activity(read) {
            Poll::Pending => this.poll_timeout(cx).map(Err),
            read => read,
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for IdleTimeout<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.io).poll_write(cx, data);
        this.record_activity(written)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_connection_times_out_and_active_one_does_not() {
        let (mut client, node) = tokio::io::duplex(64);
        let mut node = IdleTimeout::new(node);
        for _ in 0..3 {
            advance(IDLE_TIMEOUT * 3 / 4).await;
            client.write_all(b"a").await.unwrap();
            assert_eq!(node.read_u8().await.unwrap(), b'a');
            advance(IDLE_TIMEOUT * 3 / 4).await;
            node.write_all(b"b").await.unwrap();
        }
        let begun = Instant::now();
        assert_eq!(node.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(begun.elapsed() >= IDLE_TIMEOUT);
    }
}
