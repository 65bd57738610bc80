//! Percent-encodes the bytes of a request target that the `http` library rejects, before hyper parses the request.
//!
//! Browsers and devices send `"`, `<`, `>`, backticks and Latin-1 unescaped, and nginx and Traefik accept them. hyper
//! has no setting for this. Only a target that hyper would reject is changed. Bodies and message boundaries never are.

pub(crate) mod fuzz;

pub(crate) mod http1;
pub(crate) mod http2;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::connection_usage::ConnectionUsage;
use super::write_forwarding::forward_writes;

/// Returns the target with the rejected bytes percent-encoded, or `None` if it has none.
fn encode(target: &[u8]) -> Option<Vec<u8>> {
    if !target.iter().any(|byte| matches!(byte, b'"' | b'<' | b'>' | b'`' | 0x80..)) {
        return None;
    }
    let (mut encoded, mut is_query) = (Vec::with_capacity(target.len()), false);
    let escape = |encoded: &mut Vec<u8>, byte: u8| {
        let digit = |value: u8| b"0123456789ABCDEF"[usize::from(value)];
        encoded.extend([b'%', digit(byte >> 4), digit(byte & 15)]);
    };
    for chunk in target.utf8_chunks() {
        for byte in chunk.valid().bytes() {
            is_query |= byte == b'?';
            match (byte, is_query) {
                (b'<' | b'>', _) | (b'"', true) | (b'`', false) => escape(&mut encoded, byte),
                _ => encoded.push(byte),
            }
        }
        for byte in chunk.invalid() {
            escape(&mut encoded, *byte);
        }
    }
    (encoded.len() != target.len()).then_some(encoded)
}

/// What to do with the start of the input. The rest is scanned again, with more input if the step is empty.
pub(crate) struct Step {
    /// The number of bytes that hyper gets unchanged.
    passed: usize,
    /// The number of bytes after those that hyper does not get.
    removed: usize,
    /// What hyper gets in their place.
    replacement: Vec<u8>,
}

impl Step {
    fn pass(passed: usize) -> Self {
        Self { passed, removed: 0, replacement: Vec::new() }
    }
}

/// Finds the request targets in a connection's input.
pub(crate) trait TargetScanner: Unpin {
    /// `input` is not empty. The scanner must limit how much input it waits for.
    fn scan(&mut self, input: &[u8]) -> Step;
}

/// The decrypted stream of a client connection, with encoded request targets. Each read returns at most one [`Step`].
pub(crate) struct EncodingStream<S, T> {
    stream: S,
    scanner: T,
    usage: Arc<ConnectionUsage>,
    /// Scanned bytes that hyper has not read.
    output: Bytes,
    /// Received bytes that no step has covered.
    input: BytesMut,
}

impl<S, T: TargetScanner> EncodingStream<S, T> {
    pub(crate) fn new(stream: S, scanner: T, usage: &Arc<ConnectionUsage>) -> Self {
        Self { stream, scanner, usage: Arc::clone(usage), output: Bytes::new(), input: BytesMut::new() }
    }

    /// Also charges the bytes that the encoding adds to hyper's buffer.
    fn scan(scanner: &mut T, usage: &ConnectionUsage, input: &[u8]) -> Step {
        let step = scanner.scan(input);
        if step.replacement.len() > step.removed {
            usage.received(step.replacement.len() - step.removed);
        }
        step
    }

    /// Moves the next step from `input` to `output`.
    fn scan_buffered(&mut self) {
        let step = Self::scan(&mut self.scanner, &self.usage, &self.input);
        if step.removed > 0 {
            self.output = [&self.input[..step.passed], step.replacement.as_slice()].concat().into();
            self.input.advance(step.passed + step.removed);
        } else if step.passed > 0 {
            self.output = self.input.split_to(step.passed).freeze();
        }
        if self.input.is_empty() {
            // An idle connection keeps no buffer.
            self.input = BytesMut::new();
        }
    }
}

impl<S: AsyncRead + Unpin, T: TargetScanner> AsyncRead for EncodingStream<S, T> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (this, start) = (self.get_mut(), buffer.filled().len());
        while buffer.remaining() > 0 && buffer.filled().len() == start {
            if this.output.is_empty() && !this.input.is_empty() {
                this.scan_buffered();
            }
            if !this.output.is_empty() {
                let count = this.output.len().min(buffer.remaining());
                buffer.put_slice(&this.output.split_to(count));
                break;
            }
            ready!(Pin::new(&mut this.stream).poll_read(cx, buffer))?;
            let received = &buffer.filled()[start..];
            if received.is_empty() {
                if this.input.is_empty() {
                    break;
                }
                // hyper reports the incomplete request.
                this.output = std::mem::take(&mut this.input).freeze();
                continue;
            }
            // Ordinary input is scanned in hyper's buffer, without a copy.
            let step = match this.input.is_empty() {
                true => Self::scan(&mut this.scanner, &this.usage, received),
                false => Step::pass(0),
            };
            this.input.extend_from_slice(&received[step.passed + step.removed..]);
            buffer.set_filled(start + step.passed);
            this.output = step.replacement.into();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin, T: TargetScanner> AsyncWrite for EncodingStream<S, T> {
    forward_writes!(stream);
}

#[cfg(test)]
mod tests {
    use http::uri::PathAndQuery;

    use super::encode;

    #[test]
    fn encodes_exactly_the_targets_that_the_library_rejects() {
        for prefix in ["/a", "/a?b"] {
            for byte in (b'!'..=u8::MAX).filter(|byte| *byte != 0x7f) {
                let target = [prefix.as_bytes(), &[byte], b"c"].concat();
                let encoded = encode(&target);
                assert_eq!(encoded.is_some(), PathAndQuery::try_from(target.as_slice()).is_err(), "{prefix} {byte}");
                PathAndQuery::try_from(encoded.unwrap_or(target).as_slice()).unwrap();
            }
        }
        assert_eq!(encode("/é?q=é".as_bytes()), None);
        assert_eq!(encode(b"/\xc3\xa9<?q=\xe9\"").unwrap(), "/é%3C?q=%E9%22".as_bytes());
    }
}
