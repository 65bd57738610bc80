//! The subset of SPDY/3.1 that a port-forward client needs.
//!
//! Headers are sent as zlib stored blocks, which decode with or without the SPDY dictionary. Response headers carry no
//! new information and are not parsed.

use bytes::{Buf, Bytes, BytesMut};

const VERSION: u16 = 0x8003;
const SYN_STREAM: u16 = 1;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const FIN: u8 = 1;
/// The size of a frame header: type or stream ID, flags and length.
const HEADER_BYTES: usize = 8;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    Data {
        id: u32,
        data: Bytes,
        last: bool,
    },
    Reset {
        id: u32,
    },
    /// Must be echoed unchanged.
    Ping(Bytes),
    Other,
}

fn length(out: &mut Vec<u8>, flags: u8, length: usize) {
    // Frames are far below the 24-bit length limit.
    let length = u32::try_from(length).unwrap_or(0).to_be_bytes();
    out.extend([flags, length[1], length[2], length[3]]);
}

/// Opens a stream. The first stream, with ID 1, also starts the zlib stream.
pub(crate) fn open(out: &mut Vec<u8>, id: u32, headers: &[(&str, &str)]) {
    let number = |text: usize| u32::try_from(text).unwrap_or(0).to_be_bytes();
    let mut block = number(headers.len()).to_vec();
    for text in headers.iter().flat_map(|(name, value)| [name, value]) {
        block.extend(number(text.len()));
        block.extend(text.as_bytes());
    }
    let stored = u16::try_from(block.len()).unwrap_or(0);
    let mut payload = id.to_be_bytes().to_vec();
    // No associated stream, highest priority, no credential slot.
    payload.extend([0; 6]);
    payload.extend(if id == 1 { &[0x78, 0x01][..] } else { &[] });
    payload.push(0);
    payload.extend(stored.to_le_bytes());
    payload.extend((!stored).to_le_bytes());
    payload.extend(block);
    out.extend(VERSION.to_be_bytes());
    out.extend(SYN_STREAM.to_be_bytes());
    length(out, 0, payload.len());
    out.extend(payload);
}

pub(crate) fn data(out: &mut Vec<u8>, id: u32, data: &[u8], last: bool) {
    out.extend(id.to_be_bytes());
    length(out, if last { FIN } else { 0 }, data.len());
    out.extend_from_slice(data);
}

/// Takes the next complete frame from the buffer.
pub(crate) fn take(wire: &mut BytesMut) -> Option<Frame> {
    let head: [u8; HEADER_BYTES] = wire.get(..HEADER_BYTES)?.try_into().ok()?;
    let [a, b, c, d, flags, long, middle, short] = head;
    let length = u32::from_be_bytes([0, long, middle, short]) as usize;
    if wire.len() < HEADER_BYTES + length {
        return None;
    }
    let frame = wire.split_to(HEADER_BYTES + length).freeze();
    if a & 0x80 == 0 {
        let id = u32::from_be_bytes([a, b, c, d]);
        return Some(Frame::Data { id, data: frame.slice(HEADER_BYTES..), last: flags & FIN != 0 });
    }
    match u16::from_be_bytes([c, d]) {
        RST_STREAM if length >= 4 => Some(Frame::Reset { id: frame.slice(HEADER_BYTES..).get_u32() }),
        PING => Some(Frame::Ping(frame)),
        _ => Some(Frame::Other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_complete_frames() {
        let mut out = Vec::new();
        data(&mut out, 3, b"text", false);
        data(&mut out, 3, b"", true);
        out.extend([0x80, 3, 0, 3, 0, 0, 0, 8, 0, 0, 0, 3, 0, 0, 0, 5]);
        let mut wire = BytesMut::from(&out[..10]);
        assert_eq!(take(&mut wire), None);
        wire.extend_from_slice(&out[10..]);
        assert_eq!(take(&mut wire), Some(Frame::Data { id: 3, data: Bytes::from_static(b"text"), last: false }));
        assert_eq!(take(&mut wire), Some(Frame::Data { id: 3, data: Bytes::new(), last: true }));
        assert_eq!(take(&mut wire), Some(Frame::Reset { id: 3 }));
        assert_eq!(take(&mut wire), None);
    }

    #[test]
    fn headers_are_stored_and_not_compressed() {
        let mut out = Vec::new();
        open(&mut out, 1, &[("port", "80")]);
        let block = [&[0, 0, 0, 1, 0, 0, 0, 4][..], b"port", &[0, 0, 0, 2], b"80"].concat();
        assert_eq!(out[..8], [0x80, 3, 0, 1, 0, 0, 0, 35]);
        assert_eq!(out[18..25], [0x78, 1, 0, 18, 0, 0xed, 0xff]);
        assert_eq!(out[25..], block);
    }
}
