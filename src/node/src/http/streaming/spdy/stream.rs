//! One stream of a SPDY connection: headers, a reading half and a writing half.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_util::sync::{PollSemaphore, PollSender};

use super::frame::{Frame, Reset};
use super::header::Headers;
use super::session::{Outgoing, Shared};

const MAX_WRITE_BYTES: usize = 32 << 10;
/// The number of bytes that are read before a window update is sent.
const WINDOW_UPDATE_BYTES: u32 = 32 << 10;

pub(super) enum Chunk {
    /// Counts as unread for as long as the permit is held.
    Data(Bytes, OwnedSemaphorePermit),
    Reset,
}

pub(crate) struct Stream {
    pub(crate) headers: Headers,
    pub(crate) reader: StreamReader,
    pub(crate) writer: StreamWriter,
}

impl Stream {
    pub(super) fn new(id: u32, headers: Headers, chunks: mpsc::UnboundedReceiver<Chunk>, shared: &Arc<Shared>) -> Self {
        let sender = PollSender::new(shared.out.clone());
        let slots = PollSemaphore::new(shared.payload_slots.clone());
        Self {
            headers,
            reader: StreamReader { id, chunks, current: None, consumed: 0, shared: shared.clone() },
            writer: StreamWriter { id, sender, slots, shared: shared.clone(), finished: false },
        }
    }
}

/// The reading half of a stream. It reaches EOF when the client half-closes.
pub(crate) struct StreamReader {
    id: u32,
    chunks: mpsc::UnboundedReceiver<Chunk>,
    current: Option<(Bytes, OwnedSemaphorePermit)>,
    /// The bytes read since the last window update.
    consumed: u32,
    shared: Arc<Shared>,
}

impl AsyncRead for StreamReader {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            if let Some((data, _)) = &mut self.current {
                let taken = data.len().min(buf.remaining());
                buf.put_slice(&data[..taken]);
                data.advance(taken);
                if data.is_empty() {
                    self.current = None;
                }
                self.grant(taken);
                return Poll::Ready(Ok(()));
            }
            match ready!(self.chunks.poll_recv(cx)) {
                Some(Chunk::Data(data, permit)) => self.current = Some((data, permit)),
                Some(Chunk::Reset) => return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
                None => return Poll::Ready(Ok(())),
            }
        }
    }
}

impl StreamReader {
    /// Sends a window update once enough has been read. If the queue is full, a later read sends it.
    fn grant(&mut self, taken: usize) {
        self.consumed = self.consumed.saturating_add(u32::try_from(taken).unwrap_or(u32::MAX));
        if self.consumed < WINDOW_UPDATE_BYTES {
            return;
        }
        let update = |id| Outgoing::Frame(Frame::WindowUpdate { id, delta: self.consumed });
        let Ok(mut permits) = self.shared.out.try_reserve_many(2) else { return };
        for id in [self.id, 0] {
            if let Some(slot) = permits.next() {
                slot.send(update(id));
            }
        }
        drop(permits);
        self.consumed = 0;
    }
}

/// The writing half of a stream. Shutting it down or dropping it half-closes the stream.
pub(crate) struct StreamWriter {
    id: u32,
    sender: PollSender<Outgoing>,
    slots: PollSemaphore,
    shared: Arc<Shared>,
    finished: bool,
}

impl StreamWriter {
    /// Resets the stream in both directions.
    pub(crate) async fn reset(mut self) {
        self.finished = true;
        let reset = Frame::RstStream { id: self.id, status: Reset::Cancel as u32 };
        if self.shared.out.send(Outgoing::Frame(reset)).await.is_err() {
            tracing::trace!("SPDY connection is already closed");
        }
        self.shared.finish(self.id);
    }
}

fn end_of_stream(id: u32) -> Outgoing {
    Outgoing::Frame(Frame::Data { id, fin: true, length: 0 })
}

fn broken_pipe<T>(_: T) -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}

impl AsyncWrite for StreamWriter {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if self.finished {
            return Poll::Ready(Err(broken_pipe(())));
        }
        if data.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let id = self.id;
        let slot = ready!(self.slots.poll_acquire(cx)).ok_or_else(|| broken_pipe(()))?;
        // Reserve the queue slot first, so that the window cannot shrink between checking and using it.
        ready!(self.sender.poll_reserve(cx)).map_err(broken_pipe)?;
        let permits = self.shared.windows().poll_capacity(id, cx);
        let permits = match permits {
            Poll::Ready(Some(permits)) => permits,
            Poll::Ready(None) => return Poll::Ready(Err(broken_pipe(()))),
            Poll::Pending => {
                self.sender.abort_send();
                return Poll::Pending;
            }
        };
        let taken = data.len().min(MAX_WRITE_BYTES).min(permits);
        self.shared.windows().take(id, taken);
        let payload = Bytes::copy_from_slice(&data[..taken]);
        self.sender.send_item(Outgoing::Data { id, payload, slot }).map_err(broken_pipe)?;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.finished {
            ready!(self.sender.poll_reserve(cx)).map_err(broken_pipe)?;
            let id = self.id;
            self.sender.send_item(end_of_stream(id)).map_err(broken_pipe)?;
            self.finished = true;
            self.shared.finish(id);
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for StreamWriter {
    fn drop(&mut self) {
        if !self.finished {
            // The queue is full only if the client is not reading. It then sees the end when the connection closes.
            self.sender.abort_send();
            if self.shared.out.try_send(end_of_stream(self.id)).is_err() {
                tracing::trace!(id = self.id, "cannot send the end of a SPDY stream");
            }
            self.shared.finish(self.id);
        }
    }
}
