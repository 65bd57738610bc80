//! gRPC message framing over HTTP/2 streams.
//!
//! Invariants: no message larger than [`MAX_MESSAGE`] is buffered, and large messages are buffered only within
//! [`Limits`]. Responses respect the client's flow control. An undecodable request gets an error status and does not
//! close the connection.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http2::grpc::{FrameError, PREFIX, message_length, put_prefix};
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;

use super::http2::{Body, Respond};
use super::limits::{Limits, SMALL};
use super::status::{Code, Status};

/// The maximum request size: the store's largest transaction plus encoding overhead.
pub const MAX_MESSAGE: usize = crate::request_validation::MAX_TXN_BYTES + (512 << 10);
/// The maximum size of a streamed request, which holds at most two keys.
const MAX_STREAMED: usize = 64 << 10;
/// Encoding a response above this size takes about a millisecond.
const LONG: usize = 1 << 20;

/// The client has disconnected or cancelled the call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Disconnected;

/// The stream of messages from the client.
pub(super) struct Inbound {
    body: Body,
    buffer: BytesMut,
    max: usize,
    limits: Arc<Limits>,
    /// The memory reserved for the message that is being received.
    memory_permit: Option<OwnedSemaphorePermit>,
}

impl Inbound {
    pub(super) fn new(body: Body, limits: Arc<Limits>) -> Self {
        Self { body, buffer: BytesMut::new(), max: MAX_MESSAGE, limits, memory_permit: None }
    }

    /// Applies the smaller size limit for streamed requests.
    pub(super) fn streamed(&mut self) {
        self.max = MAX_STREAMED;
    }

    /// The next message, or `None` at the end of the stream. Cancel-safe.
    pub(super) async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        loop {
            if let Some(message) = take(&mut self.buffer, self.max)? {
                let decoded = decode(&message);
                self.memory_permit = None;
                return decoded.map(Some);
            }
            if self.memory_permit.is_none()
                && let Ok(Some(length)) = message_length(&self.buffer, self.max)
            {
                self.memory_permit = self.limits.incoming(length).await;
                self.buffer.reserve(PREFIX + length - self.buffer.len());
            }
            match self.body.next().await.transpose() {
                Some(Ok(piece)) if self.buffer.is_empty() => self.buffer = piece,
                Some(Ok(piece)) => self.buffer.extend_from_slice(&piece),
                Some(Err(Disconnected)) => {
                    return Err(Status::new(Code::Unavailable, "the client cancelled the request"));
                }
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(Status::new(Code::Internal, "the stream ends within a message")),
            }
        }
    }

    /// Reads the single message of a unary call.
    pub(super) async fn only<M: Message + Default>(&mut self) -> Result<M, Status> {
        let missing = || Status::new(Code::Internal, "the request has no message");
        let message = self.next().await?.ok_or_else(missing)?;
        match self.next::<super::wire::Empty>().await? {
            None => Ok(message),
            Some(_) => Err(Status::new(Code::Internal, "the request has more than one message")),
        }
    }
}

fn decode<M: Message + Default>(message: &[u8]) -> Result<M, Status> {
    M::decode(message)
        .map_err(|error| Status::new(Code::Internal, format!("grpc: error unmarshalling request: {error}")))
}

/// Removes the first message from `buffer`, if it is complete. Clients pass no real limit.
pub(super) fn take(buffer: &mut BytesMut, max: usize) -> Result<Option<Bytes>, Status> {
    http2::grpc::take(buffer, max).map_err(|error| match error {
        FrameError::Compressed => Status::unimplemented("grpc: compressed messages are not supported"),
        FrameError::TooLong(length) => {
            Status::new(Code::ResourceExhausted, format!("grpc: received message larger than max ({length} vs. {max})"))
        }
    })
}

/// A message with its prefix.
pub(super) fn frame(message: &impl Message) -> Result<Bytes, Status> {
    let mut framed = BytesMut::new();
    write(&mut framed, message)?;
    Ok(framed.freeze())
}

/// Appends a message with its prefix.
pub(super) fn write(framed: &mut BytesMut, message: &impl Message) -> Result<(), Status> {
    let length = message.encoded_len();
    if u32::try_from(length).is_err() {
        return Err(Status::new(Code::ResourceExhausted, "the response is too large"));
    }
    framed.reserve(PREFIX + length);
    put_prefix(framed, length);
    message.encode_raw(framed);
    Ok(())
}

/// Runs slow work on the blocking pool, off the store's thread.
pub(super) async fn offload<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|_| Err(Status::new(Code::Internal, "the request handler panicked")))
}

/// Sends a unary response or an error status. A large response waits for the client's flow control.
pub(super) async fn answer<M: Message + 'static>(respond: Respond, outcome: Result<M, Status>, limits: &Limits) {
    let message = match outcome {
        Ok(message) => message,
        Err(status) => return respond.refuse(&status),
    };
    let size = message.encoded_len();
    let _permit = limits.outgoing(size).await;
    let framed = if size <= LONG { frame(&message) } else { offload(move || frame(&message)).await };
    let framed = match framed {
        Ok(framed) => framed,
        Err(status) => return respond.refuse(&status),
    };
    if size <= SMALL {
        return respond.answer(framed);
    }

    let Ok(mut outbound) = respond.open() else { return };
    if outbound.push(framed).await.is_ok() {
        outbound.finish(&Status::ok());
    }
}

/// Parses a `grpc-timeout` header: at most eight digits and a unit.
pub(super) fn timeout(value: &[u8]) -> Result<Option<Duration>, Status> {
    let malformed = || Status::new(Code::Internal, "malformed grpc-timeout");
    let text = std::str::from_utf8(value).map_err(|_| malformed())?;
    let (digits, unit) = text.split_at_checked(text.len().wrapping_sub(1)).ok_or_else(malformed)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return Err(malformed());
    }
    let count: u64 = digits.parse().map_err(|_| malformed())?;
    Ok(Some(match unit {
        "H" => Duration::from_secs(count * 3600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return Err(malformed()),
    }))
}

#[cfg(test)]
mod tests {
    use bytes::BufMut as _;

    use super::*;

    #[test]
    fn takes_message_once_complete() {
        let message = super::super::wire::PutRequest { key: b"k".to_vec(), ..Default::default() };
        let framed = frame(&message).unwrap();
        let mut buffer = BytesMut::new();
        for byte in &framed[..framed.len() - 1] {
            buffer.put_u8(*byte);
            assert_eq!(take(&mut buffer, MAX_MESSAGE), Ok(None));
        }
        buffer.put_u8(framed[framed.len() - 1]);
        buffer.put_u8(0);
        assert_eq!(take(&mut buffer, MAX_MESSAGE), Ok(Some(framed.slice(PREFIX..))));
        assert_eq!(buffer.len(), 1);
    }

    #[test]
    fn rejects_compressed_and_oversized_messages_by_prefix() {
        let refused = |bytes: &[u8]| take(&mut BytesMut::from(bytes), MAX_MESSAGE).unwrap_err().code;
        assert_eq!(refused(&[1, 0, 0, 0, 1]), Code::Unimplemented);
        assert_eq!(refused(&[0, 0xff, 0, 0, 0]), Code::ResourceExhausted);
    }

    #[test]
    fn parses_timeout_units() {
        let of = |text: &str| timeout(text.as_bytes());
        assert_eq!(of("5S"), Ok(Some(Duration::from_secs(5))));
        assert_eq!(of("99999999H"), Ok(Some(Duration::from_secs(99_999_999 * 3600))));
        assert_eq!(of("250m"), Ok(Some(Duration::from_millis(250))));
        for bad in ["", "S", "5", "5x", "123456789S", "-1S", "5µ"] {
            assert!(of(bad).is_err(), "{bad}");
        }
    }
}
