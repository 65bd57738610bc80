//! Decodes the body of a backend's response. Does no I/O. Unlike in a head, every line must end with CRLF.

use std::io::BufRead as _;

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Frame;
use httparse::Status;

use super::Http1Error;
use super::response_head::MAX_HEADER_COUNT;

/// The limit of a chunk's size line, and of all chunk extensions and trailers of a body together.
const MAX_METADATA_BYTES: usize = 16 << 10;

pub(super) enum Decoded {
    Frame(Frame<Bytes>),
    /// More input is needed.
    Incomplete,
    End,
}

pub(super) enum BodyDecoder {
    /// With the number of bytes that remain.
    Length(u64),
    Chunked(Box<Chunks>),
    UntilClose,
    Ended,
}

#[derive(Default)]
pub(super) struct Chunks {
    position: Position,
    /// The bytes of input that are known not to end the current line.
    scanned: usize,
    metadata_bytes: usize,
    trailers: HeaderMap,
}

#[derive(Clone, Copy, Default)]
enum Position {
    #[default]
    Size,
    /// With the number of bytes that remain before the CRLF.
    Data(u64),
    Trailers,
}

impl BodyDecoder {
    pub(super) fn chunked() -> Self {
        Self::Chunked(Box::default())
    }

    /// The number of bytes that remain, if it is known.
    pub(super) fn remaining(&self) -> Option<u64> {
        match self {
            Self::Length(left) => Some(*left),
            Self::Ended => Some(0),
            Self::Chunked(_) | Self::UntilClose => None,
        }
    }

    /// Removes the next frame from `input`. Bytes after the end of the body stay there.
    pub(super) fn decode(&mut self, input: &mut BytesMut) -> Result<Decoded, Http1Error> {
        match self {
            Self::Length(0) | Self::Ended => Ok(Decoded::End),
            Self::Length(left) => Ok(take(input, left)),
            Self::UntilClose => Ok(take(input, &mut { u64::MAX })),
            Self::Chunked(chunks) => {
                let decoded = chunks.decode(input)?;
                if !matches!(decoded, Decoded::End) {
                    return Ok(decoded);
                }
                let trailers = std::mem::take(&mut chunks.trailers);
                *self = Self::Ended;
                Ok(if trailers.is_empty() { Decoded::End } else { Decoded::Frame(Frame::trailers(trailers)) })
            }
        }
    }

    /// Call if the connection ends while more input is needed.
    pub(super) fn end_of_input(&mut self) -> Result<(), Http1Error> {
        let Self::UntilClose = self else { return Err(Http1Error::Closed) };
        *self = Self::Ended;
        Ok(())
    }
}

fn take(input: &mut BytesMut, left: &mut u64) -> Decoded {
    let count = usize::try_from(*left).unwrap_or(usize::MAX).min(input.len());
    *left -= count as u64;
    if count == 0 { Decoded::Incomplete } else { Decoded::Frame(Frame::data(input.split_to(count).freeze())) }
}

/// The length up to and including the first LF, or of all input.
fn line_length(mut input: &[u8]) -> usize {
    // The standard library's only access to `memchr`. It cannot fail on a slice.
    input.skip_until(b'\n').unwrap_or_default()
}

impl Chunks {
    fn decode(&mut self, input: &mut BytesMut) -> Result<Decoded, Http1Error> {
        loop {
            match &mut self.position {
                Position::Data(0) if !b"\r\n".starts_with(&input[..input.len().min(2)]) => {
                    return Err(Http1Error::Chunk);
                }
                Position::Data(left @ 1..) => return Ok(take(input, left)),
                _ => {}
            }
            let length = self.scanned + line_length(&input[self.scanned..]);
            if length > MAX_METADATA_BYTES {
                return Err(Http1Error::HeadersTooLarge);
            }
            if !input[..length].ends_with(b"\n") {
                self.scanned = length;
                return Ok(Decoded::Incomplete);
            }
            let is_last = self.line(&input[..length]).ok_or(Http1Error::Chunk)?;
            if self.metadata_bytes > MAX_METADATA_BYTES || self.trailers.len() > MAX_HEADER_COUNT {
                return Err(Http1Error::HeadersTooLarge);
            }
            input.advance(length);
            self.scanned = 0;
            if is_last {
                return Ok(Decoded::End);
            }
        }
    }

    /// Returns whether the line ends the body, or `None` if it is invalid.
    fn line(&mut self, line: &[u8]) -> Option<bool> {
        let text = line.strip_suffix(b"\r\n")?;
        match self.position {
            Position::Size => {
                // `httparse` reads a line without digits as the last chunk.
                text.first().filter(|byte| byte.is_ascii_hexdigit())?;
                let Ok(Status::Complete((_, size))) = httparse::parse_chunk_size(line) else { return None };
                self.metadata_bytes += text.iter().skip_while(|byte| **byte != b';').count();
                self.position = if size == 0 { Position::Trailers } else { Position::Data(size) };
            }
            Position::Data(_) => self.position = Position::Size,
            Position::Trailers if text.is_empty() => return Some(true),
            Position::Trailers => {
                let (section, mut fields) = ([line, b"\r\n"].concat(), [httparse::EMPTY_HEADER]);
                let Ok(Status::Complete((_, [field]))) = httparse::parse_headers(&section, &mut fields) else {
                    return None;
                };
                let name = HeaderName::from_bytes(field.name.as_bytes()).ok()?;
                self.metadata_bytes += text.len();
                self.trailers.try_append(name, HeaderValue::from_bytes(field.value).ok()?).ok()?;
            }
        }
        Some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The data and trailers of a chunked body, and the input after it.
    fn decode(input: &str) -> Result<(String, BytesMut), Http1Error> {
        let (mut decoder, mut input, mut text) = (BodyDecoder::chunked(), BytesMut::from(input), String::new());
        loop {
            match decoder.decode(&mut input)? {
                Decoded::Frame(frame) => match frame.data_ref() {
                    Some(data) => text += str::from_utf8(data).unwrap(),
                    None => text += &format!("{:?}", frame.trailers_ref().unwrap()),
                },
                Decoded::Incomplete => decoder.end_of_input()?,
                Decoded::End => return Ok((text, input)),
            }
        }
    }

    #[test]
    fn decodes_chunks_and_trailers() {
        let (text, rest) = decode("a \t;x=\"y\"\r\n01234\r\n789\r\n001 \r\n!\r\n0;z\r\nA: 1 \r\n\r\nnext").unwrap();
        assert_eq!((text.as_str(), &rest[..]), ("01234\r\n789!{\"a\": \"1\"}", &b"next"[..]));
    }

    #[test]
    fn rejects_ambiguous_chunks() {
        for size in ["", " 1", "+1", "0x1", "1 1", "1g", "1\n", "1;a\nb", "1;a\rb", "10000000000000001"] {
            assert_eq!(decode(&format!("{size}\r\nx\r\n0\r\n\r\n")), Err(Http1Error::Chunk), "{size:?}");
        }
        for body in
            ["1\r\nxy", "1\r\nx\n", "1\r\nx\r0", "0\r\n\n", "0\r\na\r\n", "0\r\na : 1\r\n", "0\r\na: 1\r\n 2\r\n"]
        {
            assert_eq!(decode(body), Err(Http1Error::Chunk), "{body:?}");
        }
    }

    #[test]
    fn limits_what_is_not_data() {
        let long = "a".repeat(1000);
        for body in [
            "0".repeat(MAX_METADATA_BYTES + 1),
            format!("1;{long}\r\nx\r\n").repeat(17),
            format!("0\r\n{}", format!("a: {long}\r\n").repeat(17)),
            format!("0\r\n{}", "a:\r\n".repeat(MAX_HEADER_COUNT + 1)),
        ] {
            assert_eq!(decode(&body), Err(Http1Error::HeadersTooLarge), "{body:.20}");
        }
    }
}
