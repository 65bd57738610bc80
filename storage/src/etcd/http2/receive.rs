//! Parses a client's frames, enforces RFC 9113 and yields requests.
//!
//! Invariants: any input gives requests, body data or a [`Violation`] that closes the connection. Buffering is bounded
//! to one header block ([`MAX_BLOCK`]) and one window per body. No input is read while the output buffer is full
//! (`Streams::is_full`), which prevents amplification. Every header block is decoded, even for a closed stream, because
//! the HPACK table belongs to the connection.

use std::sync::Arc;
use std::time::Duration;

use super::super::grpc;
use super::super::limits::{CONNECTION_WINDOW, MAX_CALLS, STREAM_WINDOW};
use super::super::status::Status;
use super::frame::{
    ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, Frame, GOAWAY, HEADERS, PING, PREFACE, PRIORITY, PUSH_PROMISE,
    RST_STREAM, Reason, SETTINGS, Violation, WINDOW, WINDOW_UPDATE,
};
use super::hpack::{Decoder, Malformed};
use super::streams::Streams;

/// The maximum encoded size of a header block, and the maximum decoded size of its fields.
const MAX_BLOCK: usize = 32 << 10;
const MAX_LIST: usize = 16 << 10;
/// The overhead counted for each fragment of a header block.
const FRAGMENT_OVERHEAD: usize = 256;
/// Send a connection `WINDOW_UPDATE` after this many bytes.
const WINDOW_UPDATE_THRESHOLD: u32 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::etcd) enum Method {
    Get,
    Post,
    Other,
}

/// The parsed request headers.
#[derive(Debug)]
pub(in crate::etcd) struct Head {
    pub(in crate::etcd) method: Method,
    pub(in crate::etcd) path: Arc<str>,
    /// Whether the content type is gRPC.
    pub(in crate::etcd) grpc: bool,
    /// How long the call may take.
    pub(in crate::etcd) timeout: Result<Option<Duration>, Status>,
    /// The client requires a leader (`hasleader`).
    pub(in crate::etcd) wants_leader: bool,
    /// The headers exceed the size limit.
    pub(in crate::etcd) too_long: bool,
}

/// A new request, with its complete body if that has already arrived.
#[derive(Debug)]
pub(in crate::etcd) struct NewRequest<'a> {
    pub(in crate::etcd) id: u32,
    pub(in crate::etcd) head: Head,
    pub(in crate::etcd) whole: Option<&'a [u8]>,
}

/// The progress of the connection handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handshake {
    Preface,
    Settings,
    Over,
}

/// A partially received header block.
#[derive(Debug)]
struct Block {
    id: u32,
    ended: bool,
    bytes: Vec<u8>,
    /// The size including per-fragment overhead.
    size: usize,
}

#[derive(Debug)]
pub(in crate::etcd) struct Receiver {
    greeting: Handshake,
    decoder: Decoder,
    block: Option<Block>,
    /// The connection's remaining receive window, and the bytes consumed since the last `WINDOW_UPDATE`.
    window: i64,
    taken: u32,
    /// The path of the previous call, cached because the next call often has the same one.
    path: Arc<str>,
}

impl Default for Receiver {
    fn default() -> Self {
        Self {
            greeting: Handshake::Preface,
            decoder: Decoder::default(),
            block: None,
            window: i64::from(CONNECTION_WINDOW),
            taken: 0,
            path: Arc::from(""),
        }
    }
}

/// Sends the initial SETTINGS: maximum concurrent streams, window size and header list size.
pub(in crate::etcd) fn greet(streams: &mut Streams) {
    let settings = [(3, MAX_CALLS), (4, STREAM_WINDOW), (6, u32::try_from(MAX_LIST).unwrap_or(u32::MAX))];
    streams.greet(&settings, CONNECTION_WINDOW - u32::try_from(WINDOW).unwrap_or(0));
}

impl Receiver {
    pub(in crate::etcd) fn is_greeted(&self) -> bool {
        self.greeting == Handshake::Over
    }

    /// Consumes frames up to and including the next request. Returns the number of bytes consumed, which is 0 if no
    /// frame is complete.
    pub(in crate::etcd) fn next<'a>(
        &mut self,
        streams: &mut Streams,
        input: &'a [u8],
    ) -> Result<(usize, Option<NewRequest<'a>>), Violation> {
        let mut at = 0;
        if self.greeting == Handshake::Preface {
            let known = input.len().min(PREFACE.len());
            if input[..known] != PREFACE[..known] {
                return Err(Violation::protocol("does not speak HTTP/2"));
            }
            if known < PREFACE.len() {
                return Ok((0, None));
            }
            (at, self.greeting) = (known, Handshake::Settings);
        }
        while let Some((frame, size)) = Frame::parse(&input[at..])? {
            let rest = &input[at + size..];
            // A call's message usually arrives with its headers. The rest of a partial frame precedes any other frame.
            let follows = match frame.kind {
                HEADERS if frame.has(END_HEADERS) && !frame.has(END_STREAM) => match Frame::parse(rest)? {
                    None if !rest.is_empty() => return Ok((at, None)),
                    follows => follows.filter(|(next, _)| next.kind == DATA && next.stream == frame.stream),
                },
                _ => None,
            };
            at += size;
            let begun = self.frame(streams, &frame)?;
            if let Some(begun) = begun {
                return self.with_message(streams, begun, follows).map(|(taken, begun)| (at + taken, Some(begun)));
            }
        }
        Ok((at, None))
    }

    /// Attaches the DATA frame that follows the headers, if it ends the stream.
    fn with_message<'a>(
        &mut self,
        streams: &mut Streams,
        mut begun: NewRequest<'a>,
        follows: Option<(Frame<'a>, usize)>,
    ) -> Result<(usize, NewRequest<'a>), Violation> {
        let Some((data, size)) = follows.filter(|(data, _)| data.has(END_STREAM)) else { return Ok((0, begun)) };
        self.count(streams, data.payload.len())?;
        streams.receive(begun.id, &[], 0, true)?;
        begun.whole = Some(data.content()?);
        Ok((size, begun))
    }

    fn frame<'a>(&mut self, streams: &mut Streams, frame: &Frame<'a>) -> Result<Option<NewRequest<'a>>, Violation> {
        if self.greeting == Handshake::Settings {
            if frame.kind != SETTINGS || frame.has(ACK) {
                return Err(Violation::protocol("did not start with a SETTINGS frame"));
            }
            self.greeting = Handshake::Over;
        }
        if self.block.is_some() && frame.kind != CONTINUATION {
            return Err(Violation::protocol("sent another frame in the middle of a header block"));
        }
        let of_connection = matches!(frame.kind, SETTINGS | PING | GOAWAY);
        if (frame.stream == 0) != of_connection
            && (frame.kind <= PING || frame.kind == CONTINUATION || frame.kind == GOAWAY)
        {
            return Err(Violation::protocol("sent a frame on an invalid stream"));
        }
        match frame.kind {
            DATA => {
                let content = frame.content()?;
                self.count(streams, frame.payload.len())?;
                streams.receive(frame.stream, content, frame.payload.len(), frame.has(END_STREAM))?;
            }
            HEADERS => return self.headers(streams, frame),
            CONTINUATION => return self.continuation(streams, frame),
            PRIORITY if frame.payload.len() != 5 => return Err(Violation::size()),
            RST_STREAM => {
                frame.number()?;
                streams.was_reset(frame.stream)?;
            }
            SETTINGS if frame.has(ACK) && !frame.payload.is_empty() => return Err(Violation::size()),
            SETTINGS if !frame.has(ACK) => streams.settings(frame.settings()?)?,
            PUSH_PROMISE => return Err(Violation::protocol("sent a PUSH_PROMISE frame")),
            PING if frame.payload.len() != 8 => return Err(Violation::size()),
            PING if !frame.has(ACK) => streams.pong(frame.payload),
            GOAWAY if frame.payload.len() < 8 => return Err(Violation::size()),
            WINDOW_UPDATE => streams.window_update(frame.stream, frame.number()? & 0x7fff_ffff)?,
            _ => {}
        }
        Ok(None)
    }

    /// Charges received bytes to the connection window, even for closed streams.
    fn count(&mut self, streams: &mut Streams, bytes: usize) -> Result<(), Violation> {
        // The frame size limit ensures that this fits.
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.window -= i64::from(bytes);
        if self.window < 0 {
            return Err(Violation::new(Reason::FlowControl, "exceeded the connection's flow control window"));
        }
        self.taken += bytes;
        if self.taken >= WINDOW_UPDATE_THRESHOLD {
            streams.send_window_update(self.taken);
            self.window += i64::from(std::mem::take(&mut self.taken));
        }
        Ok(())
    }

    fn headers<'a>(&mut self, streams: &mut Streams, frame: &Frame<'a>) -> Result<Option<NewRequest<'a>>, Violation> {
        let (id, ended, content) = (frame.stream, frame.has(END_STREAM), frame.content()?);
        if frame.has(END_HEADERS) {
            return self.block(streams, id, ended, content);
        }
        self.block = Some(Block { id, ended, bytes: content.to_vec(), size: content.len() + FRAGMENT_OVERHEAD });
        Ok(None)
    }

    fn continuation<'a>(
        &mut self,
        streams: &mut Streams,
        frame: &Frame<'a>,
    ) -> Result<Option<NewRequest<'a>>, Violation> {
        let Some(mut block) = self.block.take_if(|block| block.id == frame.stream) else {
            return Err(Violation::protocol("sent a CONTINUATION frame without a HEADERS frame"));
        };
        block.bytes.extend_from_slice(frame.payload);
        block.size += frame.payload.len() + FRAGMENT_OVERHEAD;
        if block.size > MAX_BLOCK {
            return Err(Violation::new(Reason::EnhanceYourCalm, "sent a header block that is too large"));
        }
        if frame.has(END_HEADERS) {
            return self.block(streams, block.id, block.ended, &block.bytes);
        }
        self.block = Some(block);
        Ok(None)
    }

    /// Handles a complete header block: request headers or trailers.
    fn block<'a>(
        &mut self,
        streams: &mut Streams,
        id: u32,
        ended: bool,
        block: &[u8],
    ) -> Result<Option<NewRequest<'a>>, Violation> {
        let head = self.decode(block)?;
        if id <= streams.last() {
            streams.trailers(id, ended)?;
            return Ok(None);
        }
        if id.is_multiple_of(2) {
            return Err(Violation::protocol("opened a stream with an even ID"));
        }
        if !streams.begin(id, ended) {
            return Ok(None);
        }
        match head {
            Some(head) => Ok(Some(NewRequest { id, head, whole: None })),
            None => {
                streams.refuse_malformed(id);
                Ok(None)
            }
        }
    }

    /// Decodes a header block. Returns `None` if it is not a well-formed request.
    fn decode(&mut self, block: &[u8]) -> Result<Option<Head>, Violation> {
        let (mut method, mut path) = (None, None);
        let mut well_formed = true;
        let mut size = 0;
        let mut head = Head {
            method: Method::Other,
            path: self.path.clone(),
            grpc: false,
            timeout: Ok(None),
            wants_leader: false,
            too_long: false,
        };
        let known = &self.path;
        let decoded = self.decoder.decode(block, |name, value| {
            size += name.len() + value.len() + 32;
            match name {
                b":method" => {
                    let new = match value {
                        b"GET" => Method::Get,
                        b"POST" => Method::Post,
                        _ => Method::Other,
                    };
                    well_formed &= method.replace(new).is_none();
                }
                b":path" => {
                    let new =
                        if value == known.as_bytes() { None } else { Some(String::from_utf8_lossy(value).into()) };
                    well_formed &= path.replace(new).is_none();
                }
                b"content-type" => head.grpc = value.starts_with(b"application/grpc"),
                b"grpc-timeout" => head.timeout = grpc::timeout(value),
                b"hasleader" => head.wants_leader = value == b"true",
                b"connection" | b"transfer-encoding" | b"upgrade" | b"keep-alive" | b"proxy-connection" => {
                    well_formed = false;
                }
                _ => well_formed &= !name.iter().any(u8::is_ascii_uppercase),
            }
        });
        decoded.map_err(|malformed| match malformed {
            Malformed::Large => {
                Violation::new(Reason::EnhanceYourCalm, "sent headers that exceed the decoded size limit")
            }
            _ => Violation::new(Reason::Compression, "sent headers with invalid HPACK encoding"),
        })?;
        head.too_long = size > MAX_LIST;
        let (Some(method), Some(path)) = (method, path) else { return Ok(None) };
        head.method = method;
        if let Some(path) = path.filter(|_| !head.too_long) {
            self.path = path;
            head.path = self.path.clone();
        }
        Ok(well_formed.then_some(head))
    }
}

/// Feeds arbitrary chunks to a connection and gives each request an empty response. This is the entry point for
/// `fuzz/`.
pub fn read_frames<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> bool {
    let shared = super::streams::Shared::new();
    let mut receiver = Receiver::default();
    let mut input = Vec::new();
    for piece in pieces {
        input.extend_from_slice(piece);
        loop {
            let mut streams = shared.lock();
            let (taken, begun) = match receiver.next(&mut streams, &input) {
                Ok(next) => next,
                Err(violation) => {
                    streams.end_with(violation.reason);
                    return false;
                }
            };
            let (more, id) = (begun.is_some(), begun.map(|begun| begun.id));
            if let Some(id) = id.filter(|id| id % 4 == 1) {
                streams.refuse(id, &Status::ok());
            }
            let sent = streams.out().len();
            streams.sent(sent);
            input.drain(..taken);
            if !more {
                break;
            }
        }
    }
    true
}
