//! An in-memory connection that holds memory only for unread data.
//!
//! It behaves like `tokio::io::duplex`, whose buffers keep their largest size until the connection closes. A blocked
//! writer is woken when the pipe is half empty, so that the two ends do not wake each other for every read.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop;

/// Writes share a chunk up to this size, which bounds the number of chunks.
const SHARED_CHUNK_BYTES: usize = 4 << 10;

/// One end of the connection. After it is dropped, the other end reads the remaining data and then EOF, and its writes
/// fail.
#[derive(Debug)]
pub struct PipeEnd {
    incoming: Arc<Mutex<Direction>>,
    outgoing: Arc<Mutex<Direction>>,
}

#[derive(Debug, Default)]
struct Direction {
    chunks: VecDeque<BytesMut>,
    unread: usize,
    limit: usize,
    closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

/// Returns the two ends of a connection. Each direction holds at most `limit` unread bytes.
pub fn duplex(limit: usize) -> (PipeEnd, PipeEnd) {
    let direction = || Arc::new(Mutex::new(Direction { limit, ..Direction::default() }));
    let near = PipeEnd { incoming: direction(), outgoing: direction() };
    let far = PipeEnd { incoming: near.outgoing.clone(), outgoing: near.incoming.clone() };

    (near, far)
}

impl Direction {
    fn push(&mut self, data: &[u8]) {
        self.unread += data.len();

        match self.chunks.back_mut() {
            Some(last) if last.len() + data.len() <= SHARED_CHUNK_BYTES => last.extend_from_slice(data),
            _ => self.chunks.push_back(BytesMut::from(data)),
        }
    }

    fn pop_into(&mut self, buffer: &mut ReadBuf<'_>) {
        while buffer.remaining() > 0
            && let Some(chunk) = self.chunks.front_mut()
        {
            let count = chunk.len().min(buffer.remaining());
            buffer.put_slice(&chunk[..count]);
            chunk.advance(count);
            self.unread -= count;

            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
    }
}

fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

fn close(direction: &Mutex<Direction>) {
    let mut direction = direction.lock();
    direction.closed = true;
    let waiting = [direction.reader.take(), direction.writer.take()];
    drop(direction);

    waiting.into_iter().for_each(wake);
}

impl AsyncRead for PipeEnd {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let budget = ready!(coop::poll_proceed(context));
        let mut direction = self.incoming.lock();
        if direction.unread == 0 && !direction.closed {
            direction.reader = Some(context.waker().clone());
            return Poll::Pending;
        }

        direction.pop_into(buffer);
        let is_half_empty = direction.unread <= direction.limit / 2;
        let writer = direction.writer.take_if(|_| is_half_empty);
        drop(direction);

        wake(writer);
        budget.made_progress();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PipeEnd {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let budget = ready!(coop::poll_proceed(context));
        let mut direction = self.outgoing.lock();
        if direction.closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if data.is_empty() {
            return Poll::Ready(Ok(0));
        }

        let count = data.len().min(direction.limit - direction.unread);
        if count == 0 {
            direction.writer = Some(context.waker().clone());
            return Poll::Pending;
        }

        direction.push(&data[..count]);
        let reader = direction.reader.take();
        drop(direction);

        wake(reader);
        budget.made_progress();
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        close(&self.outgoing);
        Poll::Ready(Ok(()))
    }
}

impl Drop for PipeEnd {
    fn drop(&mut self) {
        close(&self.outgoing);
        close(&self.incoming);
        self.incoming.lock().chunks.clear();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_full_pipe_blocks_its_writer_and_an_empty_one_holds_no_data() {
        let (mut near, mut far) = duplex(100_000);

        assert_eq!(near.write(&vec![1; 150_000]).await.unwrap(), 100_000);
        assert!(near.write(&[1]).now_or_never().is_none());

        far.read_exact(&mut vec![0; 100_000]).await.unwrap();
        assert!(far.incoming.lock().chunks.is_empty());
    }

    #[tokio::test]
    async fn small_writes_share_a_chunk() {
        let (mut near, far) = duplex(1 << 20);

        for _ in 0..2 * SHARED_CHUNK_BYTES {
            near.write_all(b"k").await.unwrap();
        }

        assert_eq!(far.incoming.lock().chunks.len(), 2);
    }

    #[tokio::test]
    async fn a_shutdown_closes_only_one_direction() {
        let (mut near, mut far) = duplex(16);
        near.write_all(b"request").await.unwrap();
        near.shutdown().await.unwrap();

        let mut text = String::new();
        far.read_to_string(&mut text).await.unwrap();
        far.write_all(b" response").await.unwrap();
        drop(far);
        near.read_to_string(&mut text).await.unwrap();

        assert_eq!(text, "request response");
    }

    #[tokio::test]
    async fn dropping_an_end_fails_a_blocked_writer() {
        let (mut near, mut far) = duplex(16);
        let writer = tokio::spawn(async move { near.write_all(&[0; 64]).await });

        far.read_u8().await.unwrap();
        drop(far);

        assert_eq!(writer.await.unwrap().unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
