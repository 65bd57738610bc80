//! The open streams and the output buffer of one connection.
//!
//! Shared by the connection task, which does the socket I/O, and the request tasks. Invariants: output to
//! [`Streams::out`] respects the client's flow control windows. A client that does not read holds at most [`FULL`]
//! bytes plus one small response per request. A stream counts as open until its response has ended *and* its handler
//! has finished, so resets cannot bypass the concurrency limit (the Rapid Reset attack).

mod call;

use std::collections::HashMap;
use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http2::grpc::PREFIX;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;

use super::super::grpc;
use super::super::limits::{MAX_CALLS, STREAM_WINDOW};
use super::super::status::{Code, Status};
use super::frame::{self, ACK, DATA, END_STREAM, MAX_PAYLOAD, MAX_WINDOW, Reason, Violation, WINDOW};
use super::hpack::Encoder;

pub(in crate::etcd) use call::{Body, Respond};

/// With this much unsent output, reading stops and large responses pause.
const FULL: usize = 256 << 10;
/// The output buffer capacity that is retained when it is empty.
const RETAINED_BUFFER_BYTES: usize = 16 << 10;

/// The state of one stream.
#[derive(Default)]
struct Stream {
    /// Received data that the handler has not read yet.
    body: BytesMut,
    /// Whether the client has closed its side of the stream.
    ended: bool,
    /// The client has reset the stream.
    reset: bool,
    /// The remaining receive window, and the bytes consumed since the last `WINDOW_UPDATE`.
    credit: u32,
    taken: u32,
    reader: Option<Waker>,
    /// The send window, in bytes.
    window: i64,
    writer: Option<Waker>,
    /// The rest of a response that waits for window space. Its handler has finished.
    left: Option<Box<(Bytes, Ending)>>,
}

/// How a response ends.
enum Ending {
    Trailers(Status),
    Data,
}

impl Stream {
    /// Marks the stream as reset and wakes its handler.
    fn mark_reset(&mut self) {
        self.reset = true;
        self.reader.take().into_iter().chain(self.writer.take()).for_each(Waker::wake);
    }
}

pub(in crate::etcd) struct Streams {
    open: HashMap<u32, Stream>,
    /// The highest stream ID that the client has opened.
    last: u32,
    out: BytesMut,
    encoder: Encoder,
    /// The connection's send window, and the initial send window of a new stream.
    window: i64,
    initial: i64,
    /// A handler is waiting for the output buffer to drain.
    backpressured: bool,
    /// A handler has added output.
    has_new_output: bool,
    /// The waker of the connection task, while it is idle.
    connection: Option<Waker>,
}

/// A shared handle to a connection's streams.
#[derive(Clone)]
pub(in crate::etcd) struct Shared(Arc<Mutex<Streams>>);

impl Shared {
    pub(in crate::etcd) fn new() -> Self {
        Self(Arc::new(Mutex::new(Streams {
            open: HashMap::new(),
            last: 0,
            out: BytesMut::new(),
            encoder: Encoder::default(),
            window: WINDOW,
            initial: WINDOW,
            backpressured: false,
            has_new_output: false,
            connection: None,
        })))
    }

    pub(in crate::etcd) fn lock(&self) -> MutexGuard<'_, Streams> {
        self.0.lock()
    }
}

/// Input.
impl Streams {
    /// Opens a stream, or refuses it and returns false if the concurrency limit is reached.
    pub(super) fn begin(&mut self, id: u32, ended: bool) -> bool {
        self.last = id;
        if self.open.len() >= MAX_CALLS as usize {
            self.reset(id, Reason::RefusedStream);
            return false;
        }
        let stream = Stream { ended, credit: STREAM_WINDOW, window: self.initial, ..Stream::default() };
        self.open.insert(id, stream);
        true
    }

    pub(super) fn last(&self) -> u32 {
        self.last
    }

    pub(in crate::etcd) fn has_multiple_streams(&self) -> bool {
        self.open.len() > 1
    }

    /// Looks up a stream. Using an ID that was never opened is a protocol error.
    fn existing_stream(&mut self, id: u32) -> Result<Option<&mut Stream>, Violation> {
        if id == 0 || id > self.last {
            return Err(Violation::protocol("sent a frame for a stream that it has not opened"));
        }
        Ok(self.open.get_mut(&id))
    }

    /// Buffers body data. `size` is the amount charged to the window, including padding.
    pub(in crate::etcd) fn receive(
        &mut self,
        id: u32,
        piece: &[u8],
        size: usize,
        ended: bool,
    ) -> Result<(), Violation> {
        // Ignore data that was in flight when the stream was closed or reset.
        let Some(stream) = self.existing_stream(id)?.filter(|stream| !stream.reset) else { return Ok(()) };
        if stream.ended {
            self.reset_with_error(id, Reason::StreamClosed);
            return Ok(());
        }
        let size = u32::try_from(size).unwrap_or(u32::MAX);
        let Some(credit) = stream.credit.checked_sub(size) else {
            self.reset_with_error(id, Reason::FlowControl);
            return Ok(());
        };
        stream.credit = credit;
        stream.taken += size.saturating_sub(u32::try_from(piece.len()).unwrap_or(u32::MAX));
        stream.body.extend_from_slice(piece);
        stream.ended = ended;
        stream.reader.take().into_iter().for_each(Waker::wake);
        Ok(())
    }

    /// Stores the complete body of a new request.
    pub(in crate::etcd) fn store_body(&mut self, id: u32, body: &[u8]) {
        if let Some(stream) = self.open.get_mut(&id) {
            stream.body.extend_from_slice(body);
        }
    }

    /// Handles trailers. They may end the stream, and are otherwise ignored.
    pub(super) fn trailers(&mut self, id: u32, ended: bool) -> Result<(), Violation> {
        if ended {
            return self.receive(id, &[], 0, true);
        }
        if self.existing_stream(id)?.is_some() {
            self.reset_with_error(id, Reason::Protocol);
        }
        Ok(())
    }

    pub(super) fn was_reset(&mut self, id: u32) -> Result<(), Violation> {
        self.existing_stream(id)?;
        self.mark_reset(id);
        Ok(())
    }

    /// Marks a stream as reset. It stays open until its handler finishes.
    fn mark_reset(&mut self, id: u32) {
        if let Some(stream) = self.open.get_mut(&id) {
            stream.mark_reset();
            if stream.left.is_some() {
                self.open.remove(&id);
            }
        }
    }

    /// Rejects a stream whose headers are not a valid request.
    pub(super) fn refuse_malformed(&mut self, id: u32) {
        self.open.remove(&id);
        self.reset(id, Reason::Protocol);
    }

    /// Resets a stream after a stream error.
    fn reset_with_error(&mut self, id: u32, reason: Reason) {
        self.reset(id, reason);
        self.mark_reset(id);
    }

    pub(super) fn reset(&mut self, id: u32, reason: Reason) {
        frame::number(&mut self.out, frame::RST_STREAM, id, reason as u32);
    }

    /// Handles a `WINDOW_UPDATE` for a stream or the connection.
    pub(super) fn window_update(&mut self, id: u32, more: u32) -> Result<(), Violation> {
        let more = i64::from(more);
        if id == 0 {
            if more == 0 || self.window + more > MAX_WINDOW {
                return Err(Violation::new(Reason::FlowControl, "sent an invalid WINDOW_UPDATE for the connection"));
            }
            let stuck = self.window <= 0;
            self.window += more;
            if stuck {
                self.wake_writers();
            }
            return Ok(());
        }
        let Some(stream) = self.existing_stream(id)? else { return Ok(()) };
        if more == 0 || stream.window + more > MAX_WINDOW {
            self.reset_with_error(id, Reason::FlowControl);
            return Ok(());
        }
        stream.window += more;
        stream.writer.take().into_iter().for_each(Waker::wake);
        self.drain(id);
        Ok(())
    }

    pub(super) fn settings(&mut self, settings: impl Iterator<Item = (u16, u32)>) -> Result<(), Violation> {
        let mut initial = None;
        for (setting, value) in settings {
            match setting {
                1 => self.encoder.table_size(value),
                4 if i64::from(value) > MAX_WINDOW => {
                    return Err(Violation::new(Reason::FlowControl, "set a window that is too large"));
                }
                // Applied once per frame, because it visits every stream.
                4 => initial = Some(i64::from(value)),
                2 if value > 1 => return Err(Violation::protocol("sent an invalid SETTINGS_ENABLE_PUSH")),
                5 if !(16_384..=16_777_215).contains(&value) => {
                    return Err(Violation::protocol("sent an invalid SETTINGS_MAX_FRAME_SIZE"));
                }
                _ => {}
            }
        }
        frame::head(&mut self.out, 0, frame::SETTINGS, ACK, 0);
        initial.map_or(Ok(()), |initial| self.initial_window(initial))
    }

    fn initial_window(&mut self, initial: i64) -> Result<(), Violation> {
        let more = initial - self.initial;
        self.initial = initial;
        let too_much = |stream: &mut Stream| {
            stream.window += more;
            stream.window > MAX_WINDOW
        };
        if self.open.values_mut().any(too_much) {
            return Err(Violation::new(Reason::FlowControl, "set a window that is too large for a stream"));
        }
        if more > 0 {
            self.wake_writers();
        }
        Ok(())
    }

    pub(super) fn pong(&mut self, payload: &[u8]) {
        frame::head(&mut self.out, payload.len(), frame::PING, ACK, 0);
        self.out.extend_from_slice(payload);
    }

    /// Sends a `WINDOW_UPDATE` for the connection.
    pub(super) fn send_window_update(&mut self, bytes: u32) {
        frame::number(&mut self.out, frame::WINDOW_UPDATE, 0, bytes);
    }
}

/// Output.
impl Streams {
    /// Sends the server preface.
    pub(in crate::etcd) fn greet(&mut self, settings: &[(u16, u32)], window: u32) {
        frame::head(&mut self.out, settings.len() * 6, frame::SETTINGS, 0, 0);
        for (setting, value) in settings {
            self.out.put_u16(*setting);
            self.out.put_u32(*value);
        }
        self.send_window_update(window);
    }

    /// Sends GOAWAY.
    pub(in crate::etcd) fn end_with(&mut self, reason: Reason) {
        frame::goaway(&mut self.out, self.last, reason);
    }

    pub(in crate::etcd) fn is_full(&self) -> bool {
        self.out.len() >= FULL
    }

    /// The pending output.
    pub(in crate::etcd) fn out(&self) -> &[u8] {
        &self.out
    }

    pub(in crate::etcd) fn sent(&mut self, bytes: usize) {
        self.out.advance(bytes);
        if self.out.is_empty() && self.out.capacity() > RETAINED_BUFFER_BYTES {
            self.out = BytesMut::new();
        }
        if self.backpressured && !self.is_full() {
            self.wake_writers();
        }
    }

    /// Whether a handler has added output. If not, the connection task is woken when one does.
    pub(in crate::etcd) fn take_new_output(&mut self, cx: &Context<'_>) -> bool {
        let has_output = std::mem::take(&mut self.has_new_output);
        if !has_output && self.connection.as_ref().is_none_or(|known| !known.will_wake(cx.waker())) {
            self.connection = Some(cx.waker().clone());
        }
        has_output
    }

    /// Wakes the handlers that wait for window or buffer space.
    fn wake_writers(&mut self) {
        self.backpressured = false;
        let mut left = Vec::new();
        for (id, stream) in &mut self.open {
            stream.writer.take().into_iter().for_each(Waker::wake);
            if stream.left.is_some() {
                left.push(*id);
            }
        }
        left.into_iter().for_each(|id| self.drain(id));
    }

    /// Returns the stream if it can still take a response, and removes it if it was reset.
    fn answerable(&mut self, id: u32) -> Option<&mut Stream> {
        if self.open.get(&id)?.reset {
            self.open.remove(&id);
        }
        self.open.get_mut(&id)
    }

    fn head(&mut self, id: u32) {
        let encoder = &mut self.encoder;
        frame::headers(&mut self.out, 0, id, |out| encoder.response_head(out));
    }

    /// Sends a response with one small message.
    pub(in crate::etcd) fn answer(&mut self, id: u32, message: &impl Message) {
        let all = self.window;
        let Some(stream) = self.answerable(id) else { return };
        let length = message.encoded_len();
        let size = PREFIX + length;
        let window = stream.window.min(all);
        if size > MAX_PAYLOAD || i64::try_from(size).is_ok_and(|size| size > window) {
            return match grpc::frame(message) {
                Ok(framed) => {
                    self.head(id);
                    self.send_or_queue(id, framed, Ending::Trailers(Status::ok()));
                }
                Err(status) => self.refuse(id, &status),
            };
        }
        stream.window -= size as i64;
        self.window -= size as i64;
        self.head(id);
        frame::head(&mut self.out, size, DATA, 0, id);
        grpc::put(&mut self.out, message, length);
        self.end(id, &Status::ok());
    }

    /// Sends a trailers-only response.
    pub(in crate::etcd) fn refuse(&mut self, id: u32, status: &Status) {
        if self.answerable(id).is_none() {
            return;
        }
        let encoder = &mut self.encoder;
        frame::headers(&mut self.out, END_STREAM, id, |out| {
            let mut block = encoder.block(out);
            block.status(200).field("content-type", b"application/grpc");
            for (name, value) in fields(status) {
                block.field(name, value.as_bytes());
            }
            if status.code == Code::Unimplemented {
                block.field("grpc-accept-encoding", b"identity");
            }
        });
        self.close(id);
    }

    /// Sends a plain HTTP response.
    pub(in crate::etcd) fn respond_http(&mut self, id: u32, code: u16, content_type: &str, body: String) {
        if self.answerable(id).is_none() {
            return;
        }
        let flags = if body.is_empty() { END_STREAM } else { 0 };
        let encoder = &mut self.encoder;
        frame::headers(&mut self.out, flags, id, |out| {
            let mut block = encoder.block(out);
            block.status(code);
            if !content_type.is_empty() {
                block.field("content-type", content_type.as_bytes());
            }
        });
        if body.is_empty() { self.close(id) } else { self.send_or_queue(id, body.into(), Ending::Data) }
    }

    /// Sends as much of a response as the windows allow, and queues the rest.
    fn send_or_queue(&mut self, id: u32, data: Bytes, ending: Ending) {
        if let Some(stream) = self.answerable(id) {
            stream.left = Some(Box::new((data, ending)));
            self.drain(id);
        }
    }

    fn drain(&mut self, id: u32) {
        let Some(mut left) = self.open.get_mut(&id).and_then(|stream| stream.left.take()) else { return };
        self.put(id, &mut left.0);
        match (left.0.is_empty(), &left.1) {
            (true, Ending::Trailers(status)) => self.end(id, status),
            (true, Ending::Data) => {
                frame::head(&mut self.out, 0, DATA, END_STREAM, id);
                self.close(id);
            }
            (false, _) => {
                if let Some(stream) = self.open.get_mut(&id) {
                    stream.left = Some(left);
                }
            }
        }
    }

    /// Writes as much as the windows allow.
    fn put(&mut self, id: u32, data: &mut Bytes) {
        let Some(stream) = self.open.get_mut(&id) else { return };
        while !data.is_empty() {
            let window = usize::try_from(stream.window.min(self.window)).unwrap_or(0);
            let size = window.min(MAX_PAYLOAD).min(data.len());
            if size == 0 {
                return;
            }
            frame::head(&mut self.out, size, DATA, 0, id);
            self.out.extend_from_slice(&data.split_to(size));
            stream.window -= size as i64;
            self.window -= size as i64;
        }
    }

    /// Sends the trailers.
    fn end(&mut self, id: u32, status: &Status) {
        let encoder = &mut self.encoder;
        frame::headers(&mut self.out, END_STREAM, id, |out| {
            if status.code == Code::Ok && status.message.is_empty() {
                return encoder.ok_trailers(out);
            }
            let mut block = encoder.block(out);
            for (name, value) in fields(status) {
                block.field(name, value.as_bytes());
            }
        });
        self.close(id);
    }

    /// Closes a stream after its response, and tells the client to stop if it is still sending.
    fn close(&mut self, id: u32) {
        if self.open.remove(&id).is_some_and(|stream| !stream.ended) {
            self.reset(id, Reason::NoError);
        }
    }

    /// Closes all streams when the connection has ended.
    pub(in crate::etcd) fn close_all(&mut self) {
        self.open.values_mut().for_each(Stream::mark_reset);
    }
}

/// The header fields of a gRPC status.
fn fields(status: &Status) -> impl Iterator<Item = (&'static str, String)> {
    let message = (!status.message.is_empty()).then(|| ("grpc-message", status.escaped()));
    [("grpc-status", (status.code as u8).to_string())].into_iter().chain(message)
}
