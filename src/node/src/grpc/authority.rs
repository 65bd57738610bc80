//! Rewrites the `:authority` header of incoming gRPC calls. Go, C++ and Python clients that dial a Unix socket send its
//! path there, and the HTTP/2 library rejects that as invalid. Nothing here uses the header.
//!
//! HPACK compresses headers with a table that both sides maintain. The new value has the same length as the old one, so
//! that both tables evict entries at the same time. Anything that cannot be parsed passes through unchanged.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;

/// The length of the client's connection preface.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
/// The HTTP/2 library closes the connection on a larger frame.
const MAX_FRAME_BYTES: usize = 16 << 10;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
/// The header name as a literal, for clients that do not use the static table.
const AUTHORITY_LITERAL: &[u8] = b"\x0a:authority";

/// A client connection whose `:authority` headers are rewritten.
#[derive(Debug)]
pub(super) struct AuthorityRewritingStream {
    stream: UnixStream,
    rewriter: Rewriter,
}

impl AuthorityRewritingStream {
    pub(super) fn new(stream: UnixStream) -> AuthorityRewritingStream {
        AuthorityRewritingStream { stream, rewriter: Rewriter::default() }
    }
}

impl AsyncRead for AuthorityRewritingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let AuthorityRewritingStream { stream, rewriter } = &mut *self;
        while rewriter.ready.is_empty() {
            let mut chunk = [0; 4096];
            let mut read = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut *stream).poll_read(context, &mut read))?;
            if read.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            rewriter.feed(read.filled());
        }
        let length = rewriter.ready.len().min(buffer.remaining());
        buffer.put_slice(&rewriter.ready.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for AuthorityRewritingStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Consumes the client's bytes and buffers the rewritten bytes for the HTTP/2 library.
#[derive(Debug, Default)]
struct Rewriter {
    preface_seen: bool,
    received: BytesMut,
    ready: BytesMut,
}

impl Rewriter {
    fn feed(&mut self, bytes: &[u8]) {
        self.received.extend_from_slice(bytes);
        if !self.preface_seen {
            if self.received.len() < PREFACE_BYTES {
                return;
            }
            self.preface_seen = true;
            self.ready.extend_from_slice(&self.received.split_to(PREFACE_BYTES));
        }
        while let Some(length) = frame_length(&self.received) {
            if length > FRAME_HEADER_BYTES + MAX_FRAME_BYTES {
                self.ready.extend_from_slice(&self.received.split());
            } else if self.received.len() < length {
                return;
            } else {
                let frame = self.received.split_to(length);
                self.ready.extend_from_slice(&rewritten(&frame).unwrap_or_else(|| frame.to_vec()));
            }
        }
    }
}

fn frame_length(bytes: &[u8]) -> Option<usize> {
    let head = bytes.get(..FRAME_HEADER_BYTES)?;
    Some(FRAME_HEADER_BYTES + (usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2])))
}

/// The frame with its authority replaced, or `None` if it has none.
fn rewritten(frame: &[u8]) -> Option<Vec<u8>> {
    let (kind, flags) = (frame[3], frame[4]);
    if kind != HEADERS {
        return None;
    }
    let before = usize::from(flags & PADDED != 0) + if flags & PRIORITY != 0 { 5 } else { 0 };
    let start = FRAME_HEADER_BYTES + before;
    let (at, end) = authority(frame.get(start..)?)?;
    let (at, end) = (start + at, start + end);
    let length = text_length(&frame[at..end])?;
    let mut new = frame[..at].to_vec();
    // A length up to 126 fits in one byte, and socket paths are shorter.
    new.push(u8::try_from(length).ok().filter(|length| *length < 0x7f)?);
    new.resize(new.len() + length, b'x');
    new.extend_from_slice(&frame[end..]);
    let payload = u32::try_from(new.len() - FRAME_HEADER_BYTES).ok()?;
    new[..3].copy_from_slice(&payload.to_be_bytes()[1..]);
    Some(new)
}

/// The byte range of the `:authority` value in a header block.
fn authority(block: &[u8]) -> Option<(usize, usize)> {
    let mut rest = block;
    while let Some(first) = rest.first() {
        let (prefix, is_literal) = match first {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = integer(&mut rest, prefix)?;
        if !is_literal {
            continue;
        }
        let spelt = name == 0 && rest.starts_with(AUTHORITY_LITERAL);
        if name == 0 {
            skip_string(&mut rest)?;
        }
        let at = block.len() - rest.len();
        skip_string(&mut rest)?;
        if name == AUTHORITY_INDEX || spelt {
            return Some((at, block.len() - rest.len()));
        }
    }
    None
}

/// Decodes an HPACK integer with `prefix` bits in its first byte.
fn integer(bytes: &mut &[u8], prefix: u32) -> Option<usize> {
    let mut next = || bytes.has_remaining().then(|| usize::from(bytes.get_u8()));
    let max_prefix = (1 << prefix) - 1;
    let mut value = next()? & max_prefix;
    if value == max_prefix {
        for shift in [0, 7, 14] {
            let byte = next()?;
            value += (byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        return None;
    }
    Some(value)
}

fn skip_string(bytes: &mut &[u8]) -> Option<()> {
    let length = integer(bytes, 7)?;
    *bytes = bytes.get(length..)?;
    Some(())
}

/// The decoded length of an HPACK string.
fn text_length(mut string: &[u8]) -> Option<usize> {
    let packed = string.first()? & 0x80 != 0;
    let length = integer(&mut string, 7)?;
    Some(if packed { symbols(string) } else { length })
}

/// Counts the symbols in a Huffman-coded string. HPACK's code is canonical, so the number of codes of each length is
/// enough to separate them.
fn symbols(packed: &[u8]) -> usize {
    const CODES: [u32; 31] =
        [0, 0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 4];
    let (mut found, mut code, mut first, mut length) = (0, 0_u32, 0_u32, 0);
    for bit in packed.iter().flat_map(|byte| (0..8).rev().map(move |place| u32::from(byte >> place & 1))) {
        (code, first, length) = (code << 1 | bit, first << 1, length + 1);
        let codes = CODES.get(length).copied().unwrap_or(u32::MAX);
        if code.wrapping_sub(first) < codes {
            (code, first, length) = (0, 0, 0);
            found += 1;
        } else {
            first += codes;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `www.example.com`, Huffman-coded, from RFC 7541 C.4.1.
    const HUFFMAN_CODED: [u8; 13] = [0x8c, 0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];

    fn headers(block: &[u8]) -> Vec<u8> {
        let length = u8::try_from(block.len()).unwrap();
        [&[0, 0, length, HEADERS, 4, 0, 0, 0, 1], block].concat()
    }

    fn passed(pieces: &[&[u8]]) -> Vec<u8> {
        let mut rewriter = Rewriter::default();
        pieces.iter().for_each(|chunk| rewriter.feed(chunk));
        rewriter.ready.to_vec()
    }

    #[test]
    fn authority_is_replaced_with_same_length() {
        // POST, http and an indexed path; then the authority, Huffman-coded or plain; then a header with a literal
        // name.
        let other = [0x40, 1, b'a', 1, b'b'];
        let packed = headers(&[&[0x83, 0x86, 0x84, 0x41][..], &HUFFMAN_CODED, &other].concat());
        let plain = headers(&[&[0x83, 0x86, 0x84, 0x41, 15][..], b"/run/a/b/c.sock", &other].concat());
        let wanted = headers(&[&[0x83, 0x86, 0x84, 0x41, 15][..], &[b'x'; 15], &other].concat());
        assert_eq!(rewritten(&packed).unwrap(), wanted);
        assert_eq!(rewritten(&plain).unwrap(), wanted);
        assert_eq!(rewritten(&headers(&other)), None);
        // As grpcio sends it.
        let spelt = |value: &[u8]| headers(&[&other[..], b"\x40\x0a:authority\x0c", value, &[0x83, 0x86]].concat());
        assert_eq!(rewritten(&spelt(b"run%2Fa.sock")).unwrap(), spelt(&[b'x'; 12]));
    }

    #[test]
    fn other_bytes_pass_through_in_any_chunking() {
        let (preface, settings) = ([b'p'; PREFACE_BYTES], [0, 0, 1, 4, 0, 0, 0, 0, 0, 7]);
        let cut_off = headers(&[0x41, 0x7f]);
        let all = [&preface[..], &settings, &cut_off].concat();
        assert_eq!(passed(&[&all]), all);
        assert_eq!(passed(&all.chunks(1).collect::<Vec<_>>()), all);
    }
}
