//! Ends a connection on which no data moves in either direction. A slow transfer continues.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

#[derive(Debug, thiserror::Error)]
#[error("the S3 endpoint did not respond for {0:?}")]
struct Stalled(Duration);

/// Whether a [`StallGuard`] has caused the error.
pub(super) fn is_stall(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref());
    causes.any(|cause| cause.is::<Stalled>())
}

/// A stream whose reads and writes fail after `limit` without progress. One task must poll both directions.
pub(super) struct StallGuard<S> {
    stream: S,
    limit: Duration,
    deadline: Pin<Box<Sleep>>,
}

impl<S> StallGuard<S> {
    pub(super) fn new(stream: S, limit: Duration) -> Self {
        Self { stream, limit, deadline: Box::pin(tokio::time::sleep(limit)) }
    }

    /// Handles the result of an operation that moves data.
    fn progress<T>(&mut self, context: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.deadline.as_mut().reset(Instant::now() + self.limit);
        }
        self.or_stalled(context, result)
    }

    fn or_stalled<T>(&mut self, context: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if result.is_pending() && self.deadline.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, Stalled(self.limit))));
        }
        result
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for StallGuard<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.progress(context, result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for StallGuard<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(context, data);
        self.progress(context, result)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(context);
        self.or_stalled(context, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_shutdown(context);
        self.or_stalled(context, result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const LIMIT: Duration = Duration::from_secs(10);
    const STEPS: usize = 20;

    /// Uploads to a server that takes `STEPS` to read, and as many to respond. It falls silent after `steps`.
    async fn exchange(steps: usize) -> anyhow::Result<Bytes> {
        let (client, mut server) = tokio::io::duplex(1000);
        tokio::spawn(async move {
            for step in 0..steps {
                tokio::time::sleep(LIMIT / 2).await;
                if step < STEPS {
                    server.read_exact(&mut [0; 1000]).await.unwrap();
                    continue;
                } else if step == STEPS {
                    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {STEPS}\r\n\r\n");
                    server.write_all(head.as_bytes()).await.unwrap();
                }
                server.write_all(b"x").await.unwrap();
            }
            std::future::pending::<()>().await;
        });
        let request = http::Request::put("/").body(Full::new(Bytes::from(vec![0; STEPS * 1000])))?;
        let response = egress::http1::send(StallGuard::new(client, LIMIT), request).await?;
        Ok(response.into_body().collect().await?.to_bytes())
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_transfer_finishes_and_a_silent_one_fails_at_any_step() {
        assert_eq!(exchange(2 * STEPS).await.unwrap().len(), STEPS);
        for steps in [0, 5, STEPS, STEPS + 5] {
            let error = exchange(steps).await.unwrap_err();
            assert!(is_stall(&error), "{steps}: {error:#}");
        }
    }
}
