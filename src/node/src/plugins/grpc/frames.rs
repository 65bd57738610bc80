//! Messages in HTTP bodies: a byte for compression, four for the length, the message.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::MAX_MESSAGE;

const HEAD: usize = 5;

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(super) enum FrameError {
    #[error("a message of {0} bytes is too long")]
    TooLong(usize),
    #[error("a message is compressed")]
    Compressed,
}

/// The frame of a message that is encoded already.
pub(super) fn frame(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(HEAD + message.len());
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    frame.extend_from_slice(message);
    frame.freeze()
}

/// Takes the first message from what has come so far; `None`: it isn't all there.
pub(super) fn take(received: &mut BytesMut) -> Result<Option<Bytes>, FrameError> {
    let Some(mut head) = received.get(..HEAD) else { return Ok(None) };
    if head.get_u8() != 0 {
        return Err(FrameError::Compressed);
    }
    let length = usize::try_from(head.get_u32()).unwrap_or(usize::MAX);
    if length > MAX_MESSAGE {
        return Err(FrameError::TooLong(length));
    }
    if received.len() < HEAD + length {
        return Ok(None);
    }
    received.advance(HEAD);
    Ok(Some(received.split_to(length).freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_taken_one_by_one_as_they_come() {
        let whole = [frame(b"one"), frame(b"two")].concat();
        let (mut received, mut found) = (BytesMut::new(), Vec::new());
        for byte in whole {
            received.put_u8(byte);
            found.extend(take(&mut received).unwrap());
        }
        assert_eq!(found, ["one", "two"]);
    }

    #[test]
    fn what_is_too_long_is_not_waited_for() {
        assert_eq!(take(&mut BytesMut::from(&[0, 255, 0, 0, 0][..])), Err(FrameError::TooLong(255 << 24)));
        assert_eq!(take(&mut BytesMut::from(&[1, 0, 0, 0, 0][..])), Err(FrameError::Compressed));
    }
}
