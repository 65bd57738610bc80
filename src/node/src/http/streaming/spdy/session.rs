//! One SPDY connection: a task that reads frames and dispatches them to streams, and a task that writes the streams'
//! frames.
//!
//! Unread data is bounded for the whole session. A client that sends more is blocked, even if it ignores flow control.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::frame::{self, Frame, INITIAL_WINDOW, Reset, SpdyError};
use super::header::{Decoder, Encoder, Headers};
use super::stream::{Chunk, Stream};
use super::window::SendWindows;

/// The number of frames that are queued for a slow client.
const WRITE_QUEUE_FRAMES: usize = 32;
/// How many of those frames may carry a payload.
const WRITE_QUEUE_PAYLOADS: usize = 8;
/// The number of new streams that wait to be accepted.
const ACCEPT_BACKLOG: usize = 16;
/// The limit on unread bytes across all streams.
const MAX_UNREAD_BYTES: usize = 1 << 20;
const CHUNK_BYTES: usize = 32 << 10;
/// The buffer for frame headers and small frames. Larger payloads bypass it.
const READ_BUFFER_BYTES: usize = 4 << 10;
const MAX_STREAMS: usize = 2_048;
const WRITE_BATCH_BYTES: usize = egress::relay::PAYLOAD_BYTES;
/// The capacity of a full batch, which exceeds [`WRITE_BATCH_BYTES`] by its frame headers.
const WRITE_BATCH_CAPACITY: usize = WRITE_BATCH_BYTES + (1 << 10);
/// How long the client may take to close after the last frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A frame, and the payload of a data frame.
#[derive(Debug)]
pub(super) enum Outgoing {
    Frame(Frame),
    Data {
        id: u32,
        payload: Bytes,
        /// One of [`Shared::payload_slots`].
        slot: OwnedSemaphorePermit,
    },
    /// Ends the connection; nothing is written after it.
    Close,
}

/// The state that the session shares with its streams.
pub(super) struct Shared {
    pub(super) out: mpsc::Sender<Outgoing>,
    /// Limits the memory of the frames in `out`.
    pub(super) payload_slots: Arc<Semaphore>,
    pub(super) windows: Mutex<SendWindows>,
    streams: Mutex<HashMap<u32, StreamEntry>>,
}

struct StreamEntry {
    /// `None` once the client has ended its side.
    chunks: Option<mpsc::UnboundedSender<Chunk>>,
    /// This side has ended.
    finished: bool,
}

impl Shared {
    pub(super) fn windows(&self) -> MutexGuard<'_, SendWindows> {
        self.windows.lock()
    }

    /// Closes this side of the stream.
    pub(super) fn finish(&self, id: u32) {
        let mut streams = self.streams.lock();
        if let Some(entry) = streams.get_mut(&id) {
            entry.finished = true;
            if entry.chunks.is_none() {
                streams.remove(&id);
            }
        }
        drop(streams);
        self.windows().close(id);
    }

    /// Closes the client's side of the stream.
    fn finish_remote(&self, id: u32) {
        let mut streams = self.streams.lock();
        if let Some(entry) = streams.get_mut(&id) {
            entry.chunks = None;
            if entry.finished {
                streams.remove(&id);
            }
        }
    }

    /// Closes both sides of the stream.
    fn drop_stream(&self, id: u32) {
        if let Some(chunks) = self.streams.lock().remove(&id).and_then(|e| e.chunks) {
            drop(chunks.send(Chunk::Reset));
        }
        self.windows().close(id);
    }
}

/// The server side of a connection.
pub(crate) struct SpdySession {
    /// The streams that the client opens. New streams are refused once this is dropped.
    pub(crate) incoming: mpsc::Receiver<Stream>,
    /// Cancelled when the connection has ended.
    pub(crate) closed: CancellationToken,
    shared: Arc<Shared>,
    reader: AbortOnDropHandle<()>,
    writer: AbortOnDropHandle<()>,
}

/// Takes over a connection that has been upgraded to SPDY/3.1.
pub(crate) fn open<I>(io: I) -> Result<SpdySession, SpdyError>
where
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    let (input, output) = tokio::io::split(io);
    let (out, queue) = mpsc::channel(WRITE_QUEUE_FRAMES);
    let (backlog, incoming) = mpsc::channel(ACCEPT_BACKLOG);
    let payload_slots = Arc::new(Semaphore::new(WRITE_QUEUE_PAYLOADS));
    let shared =
        Arc::new(Shared { out, payload_slots, windows: Mutex::new(SendWindows::new()), streams: Mutex::default() });
    let closed = CancellationToken::new();
    let encoder = Encoder::new()?;
    let written = closed.clone();
    let writer = tokio::spawn(async move {
        if let Err(error) = write(output, queue, encoder).await {
            tracing::debug!(%error, "cannot write to SPDY connection");
            written.cancel();
        }
    });
    let mut reader = Reader {
        input: BufReader::with_capacity(READ_BUFFER_BYTES, input),
        decoder: Decoder::new(),
        shared: shared.clone(),
        backlog,
        unread: Arc::new(Semaphore::new(MAX_UNREAD_BYTES)),
        last: 0,
        closing: false,
    };
    let ended = closed.clone();
    let reader = tokio::spawn(async move {
        let stop = ended.clone();
        if let Some(Err(error)) = stop.run_until_cancelled(reader.run()).await {
            tracing::debug!(%error, "SPDY connection failed");
            let status = u32::from(!matches!(error, SpdyError::Io(_)));
            reader.send(Frame::GoAway { last: reader.last, status }).await;
            reader.shared.out.send(Outgoing::Close).await.unwrap_or_default();
        }
        let open: Vec<u32> = reader.shared.streams.lock().keys().copied().collect();
        open.into_iter().for_each(|id| reader.shared.drop_stream(id));
        ended.cancel();
    });
    let (reader, writer) = (AbortOnDropHandle::new(reader), AbortOnDropHandle::new(writer));
    Ok(SpdySession { incoming, closed, shared, reader, writer })
}

impl SpdySession {
    /// Flushes the streams' pending frames, sends GOAWAY, and waits briefly for the client to close.
    pub(crate) async fn close(self) {
        let SpdySession { incoming, closed, shared, reader, writer } = self;
        drop(incoming);
        let shutdown = async {
            let go_away = Frame::GoAway { last: 0, status: 0 };
            for last in [Outgoing::Frame(go_away), Outgoing::Close] {
                if shared.out.send(last).await.is_err() {
                    return;
                }
            }
            closed.cancelled().await;
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, shutdown).await.is_err() {
            tracing::debug!("SPDY client did not close the connection");
        }
        drop((reader, writer));
    }
}

async fn write(
    mut output: impl AsyncWrite + Unpin,
    mut queue: mpsc::Receiver<Outgoing>,
    mut encoder: Encoder,
) -> Result<(), SpdyError> {
    while let Some(first) = queue.recv().await {
        let mut batch = Vec::with_capacity(if queue.is_empty() { 0 } else { WRITE_BATCH_CAPACITY });
        let mut next = Some(first);
        let mut closes = false;
        while let Some(outgoing) = next.take() {
            match outgoing {
                Outgoing::Frame(frame) => frame::encode(&mut batch, &frame, &mut encoder)?,
                Outgoing::Data { id, payload, slot } => {
                    let length = u32::try_from(payload.len()).unwrap_or(0);
                    frame::encode(&mut batch, &Frame::Data { id, fin: false, length }, &mut encoder)?;
                    batch.extend_from_slice(&payload);
                    drop(slot);
                }
                Outgoing::Close => closes = true,
            }
            if !closes && batch.len() < WRITE_BATCH_BYTES {
                next = queue.try_recv().ok();
            }
        }
        output.write_all(&batch).await?;
        output.flush().await?;
        if closes {
            break;
        }
    }
    Ok(output.shutdown().await?)
}

struct Reader<I> {
    input: I,
    decoder: Decoder,
    shared: Arc<Shared>,
    backlog: mpsc::Sender<Stream>,
    unread: Arc<Semaphore>,
    /// The client's highest stream ID.
    last: u32,
    /// The client has sent GOAWAY, so no new streams are accepted.
    closing: bool,
}

impl<I: AsyncRead + Unpin> Reader<I> {
    async fn run(&mut self) -> Result<(), SpdyError> {
        while let Some(frame) = frame::read(&mut self.input, &mut self.decoder).await? {
            match frame {
                Frame::SynStream { id, fin, headers } => self.accept(id, fin, headers).await?,
                Frame::Data { id, fin, length } => self.data(id, fin, length).await?,
                Frame::RstStream { id, .. } => self.shared.drop_stream(id),
                Frame::Headers { id, fin: true, .. } => self.shared.finish_remote(id),
                // Even IDs would be replies to this side's pings, and it sends none.
                Frame::Ping(id) if id % 2 == 1 => self.send(Frame::Ping(id)).await,
                Frame::Settings(settings) => {
                    let initial = settings.iter().find(|(id, _)| *id == INITIAL_WINDOW);
                    if let Some((_, value)) = initial {
                        self.shared.windows().set_initial(*value);
                    }
                }
                Frame::WindowUpdate { id, delta } => self.grant(id, delta).await?,
                Frame::GoAway { .. } => self.closing = true,
                Frame::SynReply { .. } | Frame::Headers { .. } | Frame::Ping(_) | Frame::Other(_) => {}
            }
        }
        Ok(())
    }

    async fn send(&mut self, frame: Frame) {
        if self.shared.out.send(Outgoing::Frame(frame)).await.is_err() {
            tracing::trace!("SPDY connection is already closed");
        }
    }

    async fn reset(&mut self, id: u32, why: Reset) {
        self.send(Frame::RstStream { id, status: why as u32 }).await;
    }

    async fn accept(&mut self, id: u32, fin: bool, headers: Headers) -> Result<(), SpdyError> {
        // IDs may arrive out of order, because Kubernetes' client allocates them before it queues for the connection.
        if id.is_multiple_of(2) || self.shared.streams.lock().contains_key(&id) {
            self.reset(id, Reset::Protocol).await;
            return Err(SpdyError::Malformed("an invalid stream ID"));
        }
        self.last = self.last.max(id);
        if self.closing || self.backlog.is_closed() || self.shared.streams.lock().len() >= MAX_STREAMS {
            self.reset(id, Reset::Refused).await;
            return Ok(());
        }
        let (chunks, receiver) = mpsc::unbounded_channel();
        self.shared.windows().open(id);
        self.shared.streams.lock().insert(id, StreamEntry { chunks: (!fin).then_some(chunks), finished: false });
        self.send(Frame::SynReply { id, fin: false, headers: Headers::default() }).await;
        if self.backlog.send(Stream::new(id, headers, receiver, &self.shared)).await.is_err() {
            self.shared.drop_stream(id);
            self.reset(id, Reset::Refused).await;
        }
        Ok(())
    }

    async fn data(&mut self, id: u32, fin: bool, length: u32) -> Result<(), SpdyError> {
        let chunks = self.shared.streams.lock().get(&id).and_then(|e| e.chunks.clone());
        if chunks.is_none() && length > 0 {
            self.reset(id, Reset::InvalidStream).await;
        }
        let mut left = length as usize;
        while left > 0 {
            let size = left.min(CHUNK_BYTES);
            let mut piece = vec![0; size];
            self.input.read_exact(&mut piece).await?;
            left -= size;
            let Some(chunks) = &chunks else { continue };
            // Wait for the readers. A stream without a reader holds no permits.
            let hold = u32::try_from(size).unwrap_or(u32::MAX);
            let permit = self.unread.clone().acquire_many_owned(hold).await;
            let permit = permit.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
            if chunks.send(Chunk::Data(piece.into(), permit)).is_err() {
                tracing::trace!(id, "dropping data for a stream without a reader");
            }
        }
        if fin {
            self.shared.finish_remote(id);
        }
        Ok(())
    }

    async fn grant(&mut self, id: u32, delta: u32) -> Result<(), SpdyError> {
        let granted = self.shared.windows().grant(id, delta);
        match granted {
            Ok(()) => {}
            Err(_) if id == 0 => return Err(SpdyError::Malformed("a window that is too large")),
            Err(_) => {
                self.shared.drop_stream(id);
                self.reset(id, Reset::FlowControl).await;
            }
        }
        Ok(())
    }
}
