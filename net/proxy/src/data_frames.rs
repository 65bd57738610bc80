//! Charges an HTTP/2 connection for the DATA frames that the `h2` library has buffered.
//!
//! Flow control limits only the payload. Each buffered frame also takes a slot in a table that never shrinks, and keeps
//! the buffer that it was read into alive. The library reports neither, so [`CountedStream`] counts the frames that
//! arrive and [`CountedBody`] subtracts those that are read. Frames that the library discards stay in the count until
//! no body has unread frames.
//!
//! hyper does not reveal a body's stream ID, so the frames are charged to the connection and not to a request.

pub(crate) mod fuzz;

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::body::BoxError;
use super::budget::{Charge, cost};
use super::write_forwarding::forward_writes;

const FRAME_HEADER: usize = 9;
const DATA: u8 = 0;

/// What differs between connections from clients and connections to backends.
pub(crate) struct Role {
    /// The length of the input before the first frame.
    pub(crate) preface: usize,
    /// The bytes of slots that are not charged.
    pub(crate) free_slots: usize,
    /// The bytes of read buffers that are charged elsewhere, given the number of unread bodies.
    pub(crate) prepaid: fn(usize) -> usize,
}

/// The buffered frames of one connection.
pub(crate) struct DataFrames {
    role: Role,
    charge: Arc<Charge>,
    counts: Mutex<Counts>,
    readers: Mutex<Vec<Weak<Reader>>>,
    evicted: DropGuard,
}

#[derive(Default)]
struct Counts {
    frames: usize,
    peak_frames: usize,
    /// The bytes of read buffers that `frames` may keep alive.
    retained: usize,
    /// The number of [`Unread`] guards.
    unread: usize,
    charged: usize,
}

impl DataFrames {
    /// `evicted` is cancelled when the budget evicts the connection of `charge`.
    pub(crate) fn new(role: Role, charge: Arc<Charge>, evicted: &CancellationToken) -> Arc<Self> {
        let evicted = evicted.child_token();
        let (counts, readers) = Default::default();
        let this = Arc::new(Self { role, charge, counts, readers, evicted: evicted.clone().drop_guard() });
        let frames = Arc::downgrade(&this);
        // Any body keeps the whole table alive, even after the connection is closed.
        tokio::spawn(async move {
            evicted.cancelled().await;
            let readers = frames.upgrade().map(|frames| std::mem::take(&mut *frames.readers.lock()));
            readers.iter().flatten().filter_map(Weak::upgrade).for_each(Reader::abort);
        });
        this
    }

    pub(crate) fn charged(&self) -> usize {
        self.counts.lock().charged
    }

    /// Hold this while frames may arrive for a body that is not yet a [`CountedBody`].
    pub(crate) fn unread(self: &Arc<Self>) -> Unread {
        self.counts.lock().unread += 1;
        Unread(Arc::clone(self))
    }

    fn needed(&self, counts: &Counts) -> usize {
        let slots = counts.peak_frames.next_power_of_two() * cost::FRAME_SLOT;
        let buffers = counts.retained.saturating_sub((self.role.prepaid)(counts.unread));
        slots.saturating_sub(self.role.free_slots) + buffers / cost::STEP * cost::STEP
    }

    fn received(&self, frames: usize, bytes: usize) {
        let mut counts = self.counts.lock();
        counts.frames += frames;
        counts.peak_frames = counts.peak_frames.max(counts.frames);
        counts.retained = (counts.retained + bytes).min(counts.frames.saturating_mul(cost::FRAME_BUFFER));
        let needed = self.needed(&counts);
        if needed > counts.charged {
            self.charge.add(needed - counts.charged);
            counts.charged = needed;
        }
    }

    fn consumed(&self, frame: &Frame<Bytes>) {
        if frame.data_ref().is_some_and(|data| !data.is_empty()) {
            let mut counts = self.counts.lock();
            counts.frames = counts.frames.saturating_sub(1);
        }
    }
}

/// Stands for a body that may have buffered frames. Without any, nothing is buffered.
pub(crate) struct Unread(Arc<DataFrames>);

impl Drop for Unread {
    fn drop(&mut self) {
        let mut counts = self.0.counts.lock();
        counts.unread -= 1;
        if counts.unread == 0 {
            (counts.frames, counts.retained) = (0, 0);
            let needed = self.0.needed(&counts);
            if needed < counts.charged {
                self.0.charge.release(counts.charged - needed);
                counts.charged = needed;
            }
        }
    }
}

/// Finds the frame headers in a connection's input.
#[derive(Default)]
struct Scanner {
    /// The bytes before the next header.
    skip: usize,
    header: [u8; FRAME_HEADER],
    filled: usize,
}

impl Scanner {
    /// Returns the number of DATA frames that are not empty.
    fn scan(&mut self, mut input: &[u8]) -> usize {
        let mut frames = 0;
        loop {
            let skipped = self.skip.min(input.len());
            self.skip -= skipped;
            let Some((&byte, rest)) = input[skipped..].split_first() else { return frames };
            input = rest;
            self.header[self.filled] = byte;
            self.filled = (self.filled + 1) % FRAME_HEADER;
            if self.filled == 0 {
                let [high, middle, low, kind, ..] = self.header;
                self.skip = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
                frames += usize::from(kind == DATA && self.skip > 0);
            }
        }
    }
}

/// The decrypted stream of an HTTP/2 connection.
pub(crate) struct CountedStream<S> {
    stream: S,
    scanner: Scanner,
    frames: Arc<DataFrames>,
}

impl<S> CountedStream<S> {
    pub(crate) fn new(stream: S, frames: &Arc<DataFrames>) -> Self {
        let scanner = Scanner { skip: frames.role.preface, ..Scanner::default() };
        Self { stream, scanner, frames: Arc::clone(frames) }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CountedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.frames.evicted.token().is_cancelled() {
            return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        let input = &buffer.filled()[before..];
        let frames = self.scanner.scan(input);
        self.frames.received(frames, input.len());
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CountedStream<S> {
    forward_writes!(stream);
}

/// An HTTP/2 body. It is also the body's waker, so it knows that a frame has arrived even if no task polls it again.
pub(crate) struct Reader {
    frames: Arc<DataFrames>,
    /// `None` after an eviction.
    body: Mutex<Option<Incoming>>,
    /// The library wakes with its own lock held, so do not call the library with this one held.
    state: Mutex<ReaderState>,
}

#[derive(Default)]
struct ReaderState {
    unread: Option<Unread>,
    task: Option<Waker>,
}

impl Reader {
    fn poll_frame(self: &Arc<Self>, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.state.lock().task = Some(cx.waker().clone());
        let waker = Waker::from(Arc::clone(self));
        let polled = match &mut *self.body.lock() {
            Some(body) => Pin::new(body).poll_frame(&mut Context::from_waker(&waker)),
            None => return Poll::Ready(Some(Err("the HTTP/2 connection was closed to free memory".into()))),
        };
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.frames.consumed(frame);
        } else {
            let mut state = self.state.lock();
            // Otherwise a frame has arrived since the poll.
            if state.task.is_some() {
                state.unread = None;
            }
        }
        polled.map_err(Into::into)
    }

    fn abort(self: Arc<Self>) {
        let body = self.body.lock().take();
        drop(body);
        self.wake();
    }
}

impl Wake for Reader {
    fn wake(self: Arc<Self>) {
        let mut state = self.state.lock();
        let Some(task) = state.task.take() else { return };
        state.unread.get_or_insert_with(|| self.frames.unread());
        drop(state);
        task.wake();
    }
}

/// The body of a client's request or of an HTTP/2 backend's response.
pub(crate) enum CountedBody {
    /// An HTTP/1.1 body, or an empty one.
    Plain(Incoming),
    Http2(Arc<Reader>),
}

impl CountedBody {
    pub(crate) fn new(body: Incoming, frames: Option<&Arc<DataFrames>>) -> Self {
        let Some(frames) = frames.filter(|_| !body.is_end_stream()) else { return Self::Plain(body) };
        let state = Mutex::new(ReaderState { unread: Some(frames.unread()), task: None });
        let reader = Arc::new(Reader { frames: Arc::clone(frames), body: Mutex::new(Some(body)), state });
        let mut readers = frames.readers.lock();
        if readers.len() == readers.capacity() {
            readers.retain(|reader| reader.strong_count() > 0);
        }
        readers.push(Arc::downgrade(&reader));
        drop(readers);
        if frames.evicted.token().is_cancelled() {
            Arc::clone(&reader).abort();
        }
        Self::Http2(reader)
    }
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            Self::Plain(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Http2(reader) => reader.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Plain(body) => body.is_end_stream(),
            Self::Http2(reader) => reader.body.lock().as_ref().is_some_and(Body::is_end_stream),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Plain(body) => body.size_hint(),
            Self::Http2(reader) => reader.body.lock().as_ref().map(Body::size_hint).unwrap_or_default(),
        }
    }
}

impl Drop for CountedBody {
    fn drop(&mut self) {
        let Self::Http2(reader) = self else { return };
        let (body, buffered) = (reader.body.lock().take(), reader.frames.counts.lock().frames);
        // Subtracts the frames that are dropped with the body.
        if let Some(mut body) = body {
            for _ in 0..buffered {
                let polled = Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop()));
                let Poll::Ready(Some(Ok(frame))) = polled else { break };
                reader.frames.consumed(&frame);
            }
        }
        *reader.state.lock() = ReaderState::default();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use tokio::time::timeout;

    use super::{DATA, Scanner};
    use crate::tests::*;

    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const UNKNOWN: u8 = 0xf0;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    /// Only reached when a test fails.
    const TIMEOUT: Duration = Duration::from_secs(20);

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    /// Reads up to a frame of this type, and returns its stream. `None` if the connection is closed.
    async fn wait_for(peer: &mut TcpStream, kind: u8) -> Option<u32> {
        loop {
            let mut header = [0; 9];
            timeout(TIMEOUT, peer.read_exact(&mut header)).await.unwrap().ok()?;
            let length = usize::from(u16::from_be_bytes([header[1], header[2]]));
            peer.read_exact(&mut vec![0; length]).await.ok()?;
            if header[3] == kind {
                return Some(u32::from_be_bytes(header[5..].try_into().unwrap()));
            }
        }
    }

    /// Returns whether the proxy has processed the frames and kept the connection.
    async fn send(peer: &mut TcpStream, frames: &[u8]) -> bool {
        let sent = peer.write_all(&[frames, &frame(PING, 0, 0, &[0; 8])].concat()).await;
        sent.is_ok() && wait_for(peer, PING).await.is_some()
    }

    /// A proxy with an h2c backend that the test plays, and a client with small stream windows.
    struct Fixture {
        proxy: Proxy,
        listener: ProxyListener,
        arrivals: mpsc::Receiver<TcpStream>,
        client: client2::SendRequest<body::Body>,
    }

    impl Fixture {
        async fn new(budget: usize) -> Self {
            let (arrived, arrivals) = mpsc::channel(1);
            let backend = raw(move |mut stream| {
                let arrived = arrived.clone();
                async move {
                    stream.set_nodelay(true).unwrap();
                    stream.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
                    stream.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
                    arrived.send(stream).await.unwrap();
                }
            });
            let (proxy, listener) = proxy(table(&[backend.await], Protocol::H2c, Options::default())).await;
            let stream = TcpStream::connect(listener.address()).await.unwrap();
            stream.set_nodelay(true).unwrap();
            let mut builder = client2::Builder::new(TokioExecutor::new());
            builder.initial_stream_window_size(1024).initial_connection_window_size(1 << 30);
            let (client, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
            tokio::spawn(connection);
            Self { proxy: proxy.with_memory_budget(budget), listener, arrivals, client }
        }

        /// Starts a response on `backend`, or on a new connection if that is `None`.
        async fn respond(&mut self, backend: Option<TcpStream>) -> (TcpStream, u32, Incoming) {
            let response = self.client.send_request(Request::get("http://shop.example/").body(body::empty()).unwrap());
            let mut backend = match backend {
                Some(backend) => backend,
                None => timeout(TIMEOUT, self.arrivals.recv()).await.unwrap().unwrap(),
            };
            let stream = wait_for(&mut backend, HEADERS).await.unwrap();
            backend.write_all(&frame(HEADERS, END_HEADERS, stream, b"\x88")).await.unwrap();
            (backend, stream, response.await.unwrap().into_body())
        }

        fn used(&self) -> usize {
            self.proxy.shared.budget.usage().0
        }
    }

    #[test]
    fn counts_data_frames_in_reads_of_any_size() {
        let frames = [frame(DATA, 0, 1, &[0; 300]), frame(DATA, 0, 1, &[]), frame(PING, 0, 0, &[0; 8])];
        let input = [PREFACE, &frames.concat().repeat(3)].concat();
        for size in 1..=input.len() {
            let mut scanner = Scanner { skip: PREFACE.len(), ..Scanner::default() };
            assert_eq!(input.chunks(size).map(|read| scanner.scan(read)).sum::<usize>(), 3);
        }
    }

    #[tokio::test]
    async fn a_client_is_charged_for_a_burst_of_small_frames() {
        let (proxy, listener) = proxy(Table::default()).await;
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        let post = frame(HEADERS, END_HEADERS, 1, b"\x83\x86\x84\x01\x01a");
        let burst = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &post, &frame(DATA, 0, 1, b"x").repeat(2000)].concat();
        client.write_all(&burst).await.unwrap();
        assert_eq!(wait_for(&mut client, HEADERS).await, Some(1));
        assert!(send(&mut client, &[]).await);
        assert!(proxy.shared.budget.usage().0 > 2000 * 256);
    }

    #[tokio::test]
    async fn a_backend_that_exceeds_the_budget_with_small_frames_is_disconnected() {
        let small = |stream| frame(DATA, 0, stream, b"x");
        // With the filler, each frame keeps a read buffer alive.
        for (filler, count) in [(Vec::new(), 30_000), (frame(UNKNOWN, 0, 0, &[0; 16_000]), 2000)] {
            let mut fixture = Fixture::new(4 << 20).await;
            let (mut backend, stream, unread) = fixture.respond(None).await;
            assert!(!send(&mut backend, &[small(stream), filler].concat().repeat(count)).await);
            assert!(unread.collect().await.is_err(), "a truncated response must not look complete");
            let _reconnected = fixture.respond(None).await;
        }
    }

    #[tokio::test]
    async fn eviction_drops_the_bodies_that_no_client_reads() {
        let mut fixture = Fixture::new(4 << 20).await;
        let (mut backend, stream, mut unread) = fixture.respond(None).await;
        assert!(send(&mut backend, &frame(DATA, 0, stream, b"x").repeat(8000)).await);
        fixture.proxy.shared.budget.set_limit(1 << 20);
        assert_eq!(wait_for(&mut backend, UNKNOWN).await, None);
        let mut size = 0;
        while let Some(Ok(frame)) = unread.frame().await {
            size += frame.into_data().unwrap().len();
        }
        assert!(size < 2000, "{size}");
    }

    #[tokio::test]
    async fn a_slow_reader_of_small_messages_gets_them_all_and_does_not_disturb_others() {
        let mut fixture = Fixture::new(MEMORY_BUDGET).await;
        let (backend, slow_stream, slow) = fixture.respond(None).await;
        let (mut backend, fast_stream, mut fast) = fixture.respond(Some(backend)).await;
        assert!(send(&mut backend, &frame(DATA, 0, slow_stream, b"ab").repeat(20_000)).await);
        assert!(fixture.used() > 19_000 * 256);
        backend.write_all(&frame(DATA, 0, fast_stream, b"fast")).await.unwrap();
        assert_eq!(fast.frame().await.unwrap().unwrap().into_data().unwrap(), "fast");
        // New requests get another connection, so that this one closes after its last response.
        let _other = fixture.respond(None).await;
        let ends = [slow_stream, fast_stream].map(|stream| frame(DATA, END_STREAM, stream, &[]));
        backend.write_all(&ends.concat()).await.unwrap();
        assert_eq!(slow.collect().await.unwrap().to_bytes(), "ab".repeat(20_000));
        fast.collect().await.unwrap();
        assert_eq!(wait_for(&mut backend, UNKNOWN).await, None);
        drop(backend);
        let released = async {
            while fixture.used() > 1 << 20 {
                tokio::task::yield_now().await;
            }
        };
        timeout(TIMEOUT, released).await.unwrap();
    }

    #[tokio::test]
    async fn frames_that_were_read_are_not_charged() {
        let mut fixture = Fixture::new(MEMORY_BUDGET).await;
        // A request that waits for its response keeps the count from being reset.
        let (mut backend, stream, mut body) = fixture.respond(None).await;
        let mut waiting = TcpStream::connect(fixture.listener.address()).await.unwrap();
        waiting.write_all(get("/").as_bytes()).await.unwrap();
        wait_for(&mut backend, HEADERS).await.unwrap();
        for _ in 0..100 {
            backend.write_all(&frame(DATA, 0, stream, b"x").repeat(50)).await.unwrap();
            let mut left = 50;
            while left > 0 {
                left -= body.frame().await.unwrap().unwrap().into_data().unwrap().len();
            }
        }
        assert!(fixture.used() < 600 << 10, "{}", fixture.used());
    }
}
