//! WebSocket connections (RFC 6455) after the HTTP upgrade, for servers and clients. `tungstenite` parses and formats
//! the frames.
//!
//! Reading and writing are independent of each other. Replies to pings and close frames go through the same bounded
//! queue as data. This keeps them in order, and a peer that sends pings without reading cannot make a buffer grow.

use std::io;

use bytes::Bytes;
use futures::StreamExt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, Join, ReadHalf, Sink};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Error};

pub use tungstenite::handshake::{client::generate_key, derive_accept_key};
pub use tungstenite::protocol::Role;

/// How many messages may wait for a slow peer before senders block.
const QUEUE_LENGTH: usize = 4;
/// Queued messages are combined into writes of about this many bytes.
const BATCH_SIZE: usize = crate::relay::PAYLOAD_BYTES;
/// The capacity of a full batch, which exceeds [`BATCH_SIZE`] by its frame headers.
const BATCH_CAPACITY: usize = BATCH_SIZE + (1 << 10);
const READ_BUFFER_SIZE: usize = 16 << 10;

/// Close codes of RFC 6455, section 7.4.1.
pub mod close {
    pub const NORMAL: u16 = 1000;
    pub const PROTOCOL: u16 = 1002;
    pub const INVALID_TEXT: u16 = 1007;
    pub const TOO_BIG: u16 = 1009;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    Text(Bytes),
    Binary(Bytes),
}

#[derive(Debug, PartialEq, Eq)]
pub enum Incoming {
    Data(Message),
    Ping(Bytes),
    Close,
}

#[derive(Debug)]
pub enum Outgoing {
    Data(Message),
    Pong(Bytes),
    /// Nothing is sent after this frame.
    Close(u16),
}

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("the connection ended without a WebSocket close frame")]
    Disconnected,
    #[error(transparent)]
    Io(io::Error),
    /// The peer violated the protocol or exceeded the size limit. `code` is the close code to reply with.
    #[error("invalid WebSocket message: {reason}")]
    Invalid { code: u16, reason: String },
}

impl From<Error> for ReadError {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::Io(error) => return Self::Io(error),
            Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => return Self::Disconnected,
            Error::Capacity(_) => close::TOO_BIG,
            Error::Utf8(_) => close::INVALID_TEXT,
            _ => close::PROTOCOL,
        };
        Self::Invalid { code, reason: error.to_string() }
    }
}

impl Outgoing {
    /// Appends this frame to `out`. Clients must pass a random `mask`; servers must pass none.
    pub fn encode(self, out: &mut Vec<u8>, mask: Option<[u8; 4]>) {
        let mut frame = match self {
            Self::Data(Message::Text(text)) => Frame::message(text, OpCode::Data(Data::Text), true),
            Self::Data(Message::Binary(data)) => Frame::message(data, OpCode::Data(Data::Binary), true),
            Self::Pong(data) => Frame::pong(data),
            Self::Close(code) => Frame::close(Some(CloseFrame { code: code.into(), reason: "".into() })),
        };
        frame.header_mut().mask = mask;

        // Writing to a vector cannot fail.
        frame.header().format(frame.payload().len() as u64, out).unwrap_or_default();
        let start = out.len();
        out.extend_from_slice(frame.payload());

        if let Some(mask) = mask {
            apply_mask(&mut out[start..], mask);
        }
    }
}

/// Masks 16 bytes at a time. The library's loop is fast only if it is vectorized, and this crate is optimized for size.
fn apply_mask(payload: &mut [u8], mask: [u8; 4]) {
    let wide_mask = u128::from(u32::from_ne_bytes(mask)) * 0x0000_0001_0000_0001_0000_0001_0000_0001;
    let (blocks, rest) = payload.as_chunks_mut::<16>();

    for block in blocks {
        *block = (u128::from_ne_bytes(*block) ^ wide_mask).to_ne_bytes();
    }

    for (byte, key) in rest.iter_mut().zip(wide_mask.to_ne_bytes()) {
        *byte ^= key;
    }
}

/// Reads messages and never writes: the caller replies to pings and close frames. The library's own replies are
/// discarded.
pub struct Reader<R>(Box<WebSocketStream<Join<R, Sink>>>);

impl<R: AsyncRead + Unpin> Reader<R> {
    /// `max_message` limits each frame and each reassembled message, in bytes.
    pub async fn new(input: R, role: Role, max_message: usize) -> Self {
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_SIZE)
            .max_frame_size(Some(max_message))
            .max_message_size(Some(max_message));
        let stream = tokio::io::join(input, tokio::io::sink());
        Self(Box::new(Box::pin(WebSocketStream::from_raw_socket(stream, role, Some(config))).await))
    }

    pub async fn read(&mut self) -> Result<Incoming, ReadError> {
        loop {
            return Ok(match self.0.next().await.ok_or(ReadError::Disconnected)?? {
                tungstenite::Message::Text(text) => Incoming::Data(Message::Text(text.into())),
                tungstenite::Message::Binary(data) => Incoming::Data(Message::Binary(data)),
                tungstenite::Message::Ping(data) => Incoming::Ping(data),
                tungstenite::Message::Close(_) => Incoming::Close,
                tungstenite::Message::Pong(_) | tungstenite::Message::Frame(_) => continue,
            });
        }
    }
}

/// The sending side of [`open`]. Any number of tasks may hold a clone.
pub type Sender = mpsc::Sender<Outgoing>;

/// The receiving side of [`open`]. It replies to pings and close frames while it is being read.
pub struct Receiver<I> {
    reader: Reader<ReadHalf<I>>,
    sender: Sender,
}

/// Takes over an upgraded connection and starts the task that writes to it. The task ends after a close frame, when the
/// receiver and all senders are dropped, or when a write fails.
pub async fn open<I>(io: I, role: Role, max_message: usize) -> (Receiver<I>, Sender, JoinHandle<io::Result<()>>)
where
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    let (input, output) = tokio::io::split(io);
    let (sender, queue) = mpsc::channel(QUEUE_LENGTH);
    let receiver = Receiver { reader: Reader::new(input, role, max_message).await, sender: sender.clone() };
    (receiver, sender, tokio::spawn(write(output, role, queue)))
}

async fn write(mut output: impl AsyncWrite + Unpin, role: Role, mut queue: mpsc::Receiver<Outgoing>) -> io::Result<()> {
    let mut closed = false;
    while !closed && let Some(first) = queue.recv().await {
        let mut batch = Vec::with_capacity(if queue.is_empty() { 0 } else { BATCH_CAPACITY });
        let mut next = Some(first);
        while let Some(frame) = next {
            closed = matches!(frame, Outgoing::Close(_));
            frame.encode(&mut batch, (role == Role::Client).then(rand::random));
            next = if closed || batch.len() >= BATCH_SIZE { None } else { queue.try_recv().ok() };
        }
        output.write_all(&batch).await?;
        output.flush().await?;
    }
    // The server closes the TCP connection first (RFC 6455, section 7.1.1).
    if role == Role::Server { output.shutdown().await } else { Ok(()) }
}

impl<I: AsyncRead> Receiver<I> {
    /// The next data message, or `None` when the connection has ended. An invalid message is answered with a close
    /// frame.
    pub async fn try_next(&mut self) -> io::Result<Option<Message>> {
        loop {
            match self.reader.read().await {
                Ok(Incoming::Data(message)) => return Ok(Some(message)),
                Ok(Incoming::Ping(data)) => self.reply(Outgoing::Pong(data)).await,
                Ok(Incoming::Close) => {
                    self.reply(Outgoing::Close(close::NORMAL)).await;
                    return Ok(None);
                }
                Err(ReadError::Disconnected) => return Ok(None),
                Err(ReadError::Io(error)) => return Err(error),
                Err(error @ ReadError::Invalid { code, .. }) => {
                    self.reply(Outgoing::Close(code)).await;
                    return Err(io::Error::new(io::ErrorKind::InvalidData, error));
                }
            }
        }
    }

    /// Like [`Self::try_next`], but logs an error and treats it as the end of the connection.
    pub async fn next(&mut self) -> Option<Message> {
        self.try_next().await.inspect_err(|error| tracing::debug!(%error, "WebSocket connection failed")).ok()?
    }

    async fn reply(&mut self, frame: Outgoing) {
        if self.sender.send(frame).await.is_err() {
            tracing::trace!("WebSocket is already closed; dropping the reply");
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    const LIMIT: usize = 4 << 20;
    const MASKED_HELLO: [u8; 11] = [0x81, 0x85, 0x37, 0xfa, 0x21, 0x3d, 0x7f, 0x9f, 0x4d, 0x51, 0x58];

    fn encoded(message: Message, mask: Option<[u8; 4]>) -> Vec<u8> {
        let mut wire = Vec::new();
        Outgoing::Data(message).encode(&mut wire, mask);
        wire
    }

    async fn read_as_server(wire: &[u8], limit: usize) -> Result<Incoming, ReadError> {
        Reader::new(wire, Role::Server, limit).await.read().await
    }

    #[tokio::test]
    async fn payloads_of_all_three_length_encodings_round_trip() {
        for size in [0, 1, 125, 126, 127, 65_535, 65_536, 100_001] {
            let message = Message::Binary((0..size).map(|i| u8::try_from(i % 251).unwrap()).collect());
            let wire = encoded(message.clone(), Some([0x12, 0x34, 0x56, 0x78]));
            assert_eq!(read_as_server(&wire, LIMIT).await.unwrap(), Incoming::Data(message));
        }
    }

    #[tokio::test]
    async fn frames_match_the_examples_of_the_rfc() {
        let hello = || Message::Text("Hello".into());
        assert_eq!(read_as_server(&MASKED_HELLO, 100).await.unwrap(), Incoming::Data(hello()));
        assert_eq!(encoded(hello(), None), [0x81, 0x05, 0x48, 0x65, 0x6c, 0x6c, 0x6f]);
        assert_eq!(encoded(hello(), Some([0x37, 0xfa, 0x21, 0x3d])), MASKED_HELLO);
        let long = encoded(Message::Binary(vec![7; 70_000].into()), Some([0; 4]));
        assert_eq!((long[1], long.len()), (0x80 | 127, 70_014));
    }

    #[tokio::test]
    async fn invalid_frames_are_rejected_with_the_right_close_code() {
        let cases: [(&[u8], Option<u16>); 9] = [
            (&[0x81, 0x01, b'x'], Some(close::PROTOCOL)),
            (&[0xc1, 0x80, 0, 0, 0, 0], Some(close::PROTOCOL)),
            (&[0x83, 0x80, 0, 0, 0, 0], Some(close::PROTOCOL)),
            (&[0x09, 0x80, 0, 0, 0, 0], Some(close::PROTOCOL)),
            (&[0x80, 0x80, 0, 0, 0, 0], Some(close::PROTOCOL)),
            (&[0x81, 0x81, 0, 0, 0, 0, 0xff], Some(close::INVALID_TEXT)),
            (&[0x82, 0xff, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0], Some(close::TOO_BIG)),
            (&[0x82, 0x85, 0, 0, 0, 0, b'x'], None),
            (&[], None),
        ];
        for (wire, expected) in cases {
            let code = match read_as_server(wire, LIMIT).await.unwrap_err() {
                ReadError::Invalid { code, .. } => Some(code),
                ReadError::Disconnected | ReadError::Io(_) => None,
            };
            assert_eq!(code, expected, "{wire:?}");
        }
    }

    #[tokio::test]
    async fn the_size_limit_applies_to_the_sum_of_fragments() {
        let wire = b"\x02\x82\0\0\0\0ab\x80\x82\0\0\0\0cd";
        assert_eq!(read_as_server(wire, 4).await.unwrap(), Incoming::Data(Message::Binary("abcd".into())));
        assert!(matches!(read_as_server(wire, 3).await, Err(ReadError::Invalid { code: close::TOO_BIG, .. })));
    }

    #[tokio::test]
    async fn a_server_sends_queued_data_then_its_replies_then_closes_the_connection() {
        let (server, mut client) = tokio::io::duplex(1 << 10);
        let (mut receiver, sender, _writer) = open(server, Role::Server, LIMIT).await;
        sender.send(Outgoing::Data(Message::Binary("a".into()))).await.unwrap();
        client.write_all(b"\x89\x81\0\0\0\0p\x88\x80\0\0\0\0").await.unwrap();
        assert_eq!(receiver.try_next().await.unwrap(), None);
        let mut wire = Vec::new();
        client.read_to_end(&mut wire).await.unwrap();
        assert_eq!(wire, b"\x82\x01a\x8a\x01p\x88\x02\x03\xe8");
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_sends_pings_without_reading_is_blocked() {
        let (server, mut client) = tokio::io::duplex(1 << 10);
        let (mut receiver, _sender, _writer) = open(server, Role::Server, LIMIT).await;
        tokio::spawn(async move { receiver.next().await });
        let pings = b"\x89\x81\0\0\0\0p".repeat(100_000);
        assert!(tokio::time::timeout(std::time::Duration::from_secs(1), client.write_all(&pings)).await.is_err());
    }
}
