//! gRPC message framing: a compression flag byte, a four-byte length, and the message.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::MAX_MESSAGE_BYTES;

const HEADER_BYTES: usize = 5;

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(super) enum FrameError {
    #[error("gRPC message of {0} bytes exceeds the size limit")]
    TooLong(usize),
    #[error("compressed gRPC messages are not supported")]
    Compressed,
}

/// Frames an encoded message.
pub(super) fn frame(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(HEADER_BYTES + message.len());
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    frame.extend_from_slice(message);
    frame.freeze()
}

/// Removes the first message from the buffer. `None` if it is incomplete.
pub(super) fn take(received: &mut BytesMut) -> Result<Option<Bytes>, FrameError> {
    let Some(mut head) = received.get(..HEADER_BYTES) else { return Ok(None) };
    if head.get_u8() != 0 {
        return Err(FrameError::Compressed);
    }
    let length = usize::try_from(head.get_u32()).unwrap_or(usize::MAX);
    if length > MAX_MESSAGE_BYTES {
        return Err(FrameError::TooLong(length));
    }
    if received.len() < HEADER_BYTES + length {
        return Ok(None);
    }
    received.advance(HEADER_BYTES);
    Ok(Some(received.split_to(length).freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_decoded_incrementally() {
        let whole = [frame(b"one"), frame(b"two")].concat();
        let (mut received, mut found) = (BytesMut::new(), Vec::new());
        for byte in whole {
            received.put_u8(byte);
            found.extend(take(&mut received).unwrap());
        }
        assert_eq!(found, ["one", "two"]);
    }

    #[test]
    fn oversized_message_is_rejected_from_its_header() {
        assert_eq!(take(&mut BytesMut::from(&[0, 255, 0, 0, 0][..])), Err(FrameError::TooLong(255 << 24)));
        assert_eq!(take(&mut BytesMut::from(&[1, 0, 0, 0, 0][..])), Err(FrameError::Compressed));
    }
}
