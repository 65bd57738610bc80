//! Rewrites the `:authority` header of incoming gRPC calls. Go, C++ and Python clients that dial a Unix socket send its
//! path there, and etcdctl 3.4 can send a URL. The HTTP/2 library rejects both as invalid. rk does not use the header.
//!
//! HPACK compresses headers with a table that both sides maintain. The new value has the same length as the old one, so
//! that both tables evict entries at the same time. Anything that cannot be parsed passes through unchanged.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::hpack::{Field, Literal, Name, write_literal};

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

/// A client connection whose `:authority` headers are rewritten.
#[derive(Debug)]
pub struct AuthorityRewritingStream<T> {
    stream: T,
    rewriter: Rewriter,
}

impl<T> AuthorityRewritingStream<T> {
    pub fn new(stream: T) -> Self {
        AuthorityRewritingStream { stream, rewriter: Rewriter::default() }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for AuthorityRewritingStream<T> {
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

impl<T: AsyncWrite + Unpin> AsyncWrite for AuthorityRewritingStream<T> {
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
            // The library's handshake ends with the preface. This makes a handshake timeout wait for SETTINGS too.
            if self.received.len() < PREFACE_BYTES + FRAME_HEADER_BYTES {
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
    let (value, rest) = authority(frame.get(start..)?)?;
    let mut new = frame[..frame.len() - rest.len() - value.encoded_length].to_vec();
    // Socket paths are shorter, and a longer value could make the frame too large.
    let length = Some(value.decode().ok()?.len()).filter(|length| *length < 0x7f)?;
    write_literal(&mut new, &vec![b'x'; length]);
    new.extend_from_slice(rest);
    let payload = u32::try_from(new.len() - FRAME_HEADER_BYTES).ok()?;
    new[..3].copy_from_slice(&payload.to_be_bytes()[1..]);
    Some(new)
}

/// The `:authority` value of a header block, and the bytes after it.
fn authority(mut block: &[u8]) -> Option<(Literal<'_>, &[u8])> {
    loop {
        let Field::Literal { name, value, .. } = Field::read(&mut block).ok()?? else { continue };
        let is_authority = match name {
            Name::Indexed(index) => index == AUTHORITY_INDEX,
            Name::Literal(name) => name.is(b":authority"),
        };
        if is_authority {
            return Some((value, block));
        }
    }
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
