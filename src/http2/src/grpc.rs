//! gRPC message framing: a compression flag byte, a four-byte length, and the message.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The flag and the length before each message.
pub const PREFIX: usize = 5;

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum FrameError {
    #[error("gRPC message of {0} bytes exceeds the size limit")]
    TooLong(usize),
    #[error("compressed gRPC messages are not supported")]
    Compressed,
}

/// Appends the prefix of a message with this length.
#[inline]
pub fn put_prefix(output: &mut BytesMut, length: usize) {
    output.put_u8(0);
    output.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
}

/// Frames an encoded message.
pub fn frame(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(PREFIX + message.len());
    put_prefix(&mut frame, message.len());
    frame.extend_from_slice(message);
    frame.freeze()
}

/// The length of the first message. `None` if its prefix is incomplete.
#[inline]
pub fn message_length(received: &[u8], max: usize) -> Result<Option<usize>, FrameError> {
    let Some(&[flag, ref length @ ..]) = received.first_chunk::<PREFIX>() else { return Ok(None) };
    match u32::from_be_bytes(*length) as usize {
        _ if flag != 0 => Err(FrameError::Compressed),
        length if length > max => Err(FrameError::TooLong(length)),
        length => Ok(Some(length)),
    }
}

/// Removes the first message from the buffer. `None` if it is incomplete.
pub fn take(received: &mut BytesMut, max: usize) -> Result<Option<Bytes>, FrameError> {
    let length = message_length(received, max)?.filter(|length| received.len() - PREFIX >= *length);
    Ok(length.map(|length| {
        received.advance(PREFIX);
        received.split_to(length).freeze()
    }))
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
            found.extend(take(&mut received, 3).unwrap());
        }
        assert_eq!(found, ["one", "two"]);
    }

    #[test]
    fn oversized_message_is_rejected_from_its_header() {
        assert_eq!(take(&mut BytesMut::from(&[0, 255, 0, 0, 0][..]), 16 << 20), Err(FrameError::TooLong(255 << 24)));
        assert_eq!(take(&mut BytesMut::from(&[1, 0, 0, 0, 0][..]), 16 << 20), Err(FrameError::Compressed));
    }
}
