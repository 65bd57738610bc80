//! A connection that ends by itself when nothing has come or gone for long: its client may have vanished without a word. As upstream
//! has it, any frame counts, so whoever sends pings stays for as long as he likes.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// The kubelet's `streamingConnectionIdleTimeout`, where nobody sets it.
const PATIENCE: Duration = Duration::from_secs(4 * 3600);

/// See the module. Whoever uses it reads all the time: that is when the clock is looked at.
pub(crate) struct Idle<S> {
    io: S,
    /// When something last came or went.
    last: Instant,
    /// Set anew only once it has run out.
    timer: Pin<Box<Sleep>>,
}

impl<S: Unpin> Idle<S> {
    pub(crate) fn new(io: S) -> Self {
        Self { io, last: Instant::now(), timer: Box::pin(sleep(PATIENCE)) }
    }

    /// Notes what has moved.
    fn note<T>(&mut self, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if matches!(polled, Poll::Ready(Ok(_))) {
            self.last = Instant::now();
        }
        polled
    }

    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let end = self.last + PATIENCE;
            if end <= Instant::now() {
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "nothing came or went for four hours"));
            }
            self.timer.as_mut().reset(end);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Idle<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = Pin::new(&mut this.io).poll_read(cx, buffer);
        match this.note(read) {
            Poll::Pending => this.poll_end(cx).map(Err),
            read => read,
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Idle<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.io).poll_write(cx, data);
        this.note(written)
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
    async fn what_is_idle_for_four_hours_ends_and_what_moves_goes_on() {
        let (mut client, node) = tokio::io::duplex(64);
        let mut node = Idle::new(node);
        for _ in 0..3 {
            advance(PATIENCE * 3 / 4).await;
            client.write_all(b"a").await.unwrap();
            assert_eq!(node.read_u8().await.unwrap(), b'a');
            advance(PATIENCE * 3 / 4).await;
            node.write_all(b"b").await.unwrap();
        }
        let begun = Instant::now();
        assert_eq!(node.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(begun.elapsed() >= PATIENCE);
    }
}
