//! Parses the head of a backend's response, and determines the framing of its body (RFC 9112). Does no I/O.
//!
//! Three obsolete forms are accepted: lines that end without CR, spaces before a header's colon, and folded lines. The
//! client never sees them, because it gets the parsed headers.

use std::io::BufRead as _;

use bytes::{Buf as _, Bytes, BytesMut};
use http::header::{self, HeaderName, HeaderValue};
use http::{Method, Response, StatusCode, Version, response};

use super::Http1Error;
use super::response_body::BodyDecoder;
use crate::budget::cost;
use crate::headers::content_length;

pub(super) const MAX_HEADER_COUNT: usize = 1000;
/// hyper reuses a response's header map for the client's next request, which also gets the forwarding headers.
const MIN_MAP_CAPACITY: usize = 12;
const PROTOCOL: &[u8] = b"HTTP/1.";

pub(super) struct ResponseHead {
    pub(super) parts: response::Parts,
    pub(super) body: BodyDecoder,
    pub(super) keeps_alive: bool,
}

/// Finds the end of a head. It scans each byte once, however slowly the input arrives.
#[derive(Default)]
pub(super) struct HeadParser {
    scanned: usize,
    lines: usize,
}

impl HeadParser {
    /// Removes a head from `input`, or returns `None` if it is incomplete. `method` is the request's.
    pub(super) fn parse(&mut self, input: &mut BytesMut, method: &Method) -> Result<Option<ResponseHead>, Http1Error> {
        if self.scanned == 0 {
            input.advance(input.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count());
        }
        // A server of another protocol may never send an empty line.
        if input.iter().zip(PROTOCOL).any(|(byte, wanted)| byte != wanted) {
            return Err(Http1Error::StatusLine);
        }
        while self.scanned < input.len() {
            self.scanned += line_length(&input[self.scanned..]);
            self.lines += 1;
            if matches!(input[..self.scanned], [.., b'\n', b'\n'] | [.., b'\n', b'\r', b'\n']) {
                let Self { scanned, lines } = std::mem::take(self);
                return parse_head(&input.split_to(scanned).freeze(), lines, method).map(Some);
            }
        }
        if input.len() >= cost::BACKEND_BUFFER { Err(Http1Error::HeadersTooLarge) } else { Ok(None) }
    }
}

/// The length up to and including the first LF, or of all input.
pub(super) fn line_length(mut input: &[u8]) -> usize {
    // The standard library's only access to `memchr`. It cannot fail on a slice.
    input.skip_until(b'\n').unwrap_or_default()
}

fn without_line_end(line: &[u8]) -> &[u8] {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.strip_suffix(b"\r").unwrap_or(line)
}

pub(super) fn trim(mut text: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] | [rest @ .., b' ' | b'\t'] = text {
        text = rest;
    }
    text
}

/// `lines` is at least the number of headers.
fn parse_head(head: &Bytes, lines: usize, method: &Method) -> Result<ResponseHead, Http1Error> {
    let (line, mut rest) = head.split_at(line_length(head));
    let (mut parts, ()) = Response::new(()).into_parts();
    (parts.version, parts.status) = parse_status_line(without_line_end(line)).ok_or(Http1Error::StatusLine)?;
    parts.headers.reserve(lines.clamp(MIN_MAP_CAPACITY, cost::USUAL_HEADER_COUNT));
    let (mut is_close, mut is_keep_alive, mut is_chunked) = (false, false, None);
    while !without_line_end(rest).is_empty() {
        let (name, value) = parse_field(head, &mut rest).ok_or(Http1Error::Header)?;
        let has = |wanted: &[u8]| elements(&value).any(|element| element.eq_ignore_ascii_case(wanted));
        match name {
            header::CONNECTION => {
                (is_close, is_keep_alive) = (is_close || has(b"close"), is_keep_alive || has(b"keep-alive"))
            }
            header::TRANSFER_ENCODING => {
                is_chunked = elements(&value).next_back().map(|last| last.eq_ignore_ascii_case(b"chunked"));
            }
            _ => {}
        }
        if parts.headers.len() == MAX_HEADER_COUNT {
            return Err(Http1Error::HeadersTooLarge);
        }
        parts.headers.try_append(name, value).map_err(|_| Http1Error::HeadersTooLarge)?;
    }
    let body = body_decoder(&parts, is_chunked, method).ok_or(Http1Error::Framing)?;
    let is_last =
        is_close || parts.status == StatusCode::SWITCHING_PROTOCOLS || matches!(body, BodyDecoder::UntilClose);
    let keeps_alive = !is_last && (is_keep_alive || parts.version == Version::HTTP_11);
    Ok(ResponseHead { parts, body, keeps_alive })
}

fn parse_status_line(line: &[u8]) -> Option<(Version, StatusCode)> {
    let (version, rest) = match line.strip_prefix(PROTOCOL)? {
        [b'1', b' ', rest @ ..] => (Version::HTTP_11, rest),
        [b'0', b' ', rest @ ..] => (Version::HTTP_10, rest),
        _ => return None,
    };
    let (code, reason) = rest.split_at_checked(3)?;
    let is_text = reason.iter().all(|byte| *byte == b'\t' || !byte.is_ascii_control());
    let status = StatusCode::from_bytes(code).ok()?;
    (is_text && matches!(reason, [] | [b' ', ..])).then_some((version, status))
}

/// Removes a header from `rest`, which is a part of `head`. The `http` library rejects invalid bytes.
fn parse_field(head: &Bytes, rest: &mut &[u8]) -> Option<(HeaderName, HeaderValue)> {
    let is_indented = |text: &[u8]| matches!(text, [b' ' | b'\t', ..]);
    let line = without_line_end(rest.split_off(..line_length(rest))?);
    let colon = line.iter().position(|byte| *byte == b':').filter(|_| !is_indented(line))?;
    let (name, value) = (HeaderName::from_bytes(trim(&line[..colon])).ok()?, trim(&line[colon + 1..]));
    if !is_indented(rest) {
        return Some((name, HeaderValue::from_maybe_shared(head.slice_ref(value)).ok()?));
    }
    let mut unfolded = value.to_vec();
    while is_indented(rest) {
        unfolded.push(b' ');
        unfolded.extend_from_slice(trim(without_line_end(rest.split_off(..line_length(rest))?)));
    }
    Some((name, HeaderValue::from_bytes(trim(&unfolded)).ok()?))
}

fn elements(list: &HeaderValue) -> impl DoubleEndedIterator<Item = &[u8]> {
    list.as_bytes().split(|byte| *byte == b',').map(trim)
}

/// `is_chunked` is `None` without `Transfer-Encoding`. The result is `None` if the framing is invalid.
fn body_decoder(head: &response::Parts, is_chunked: Option<bool>, method: &Method) -> Option<BodyDecoder> {
    if matches!(head.status.as_u16(), ..200 | 204 | 304) || method == Method::HEAD {
        return Some(BodyDecoder::Ended);
    }
    match is_chunked {
        Some(_) if head.version == Version::HTTP_10 => None,
        Some(true) => Some(BodyDecoder::chunked()),
        Some(false) => Some(BodyDecoder::UntilClose),
        None => match content_length(&head.headers) {
            Some(length) => Some(BodyDecoder::Length(length)),
            None => (!head.headers.contains_key(header::CONTENT_LENGTH)).then_some(BodyDecoder::UntilClose),
        },
    }
}

/// Unlike `from_str_radix`, this rejects a sign. It also rejects the values that hyper reserves, above `i64::MAX`.
pub(super) fn number(digits: &[u8], radix: u32) -> Option<u64> {
    let append = |number: i64, digit: &u8| {
        number.checked_mul(radix.into())?.checked_add(char::from(*digit).to_digit(radix)?.into())
    };
    digits.iter().try_fold(0, append).filter(|_| !digits.is_empty()).map(i64::unsigned_abs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(head: &str, method: &Method) -> Result<Option<ResponseHead>, Http1Error> {
        HeadParser::default().parse(&mut BytesMut::from(head), method)
    }

    fn ok(fields: &str) -> Result<Option<ResponseHead>, Http1Error> {
        parse(&format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n"), &Method::GET)
    }

    #[test]
    fn accepts_obsolete_forms() {
        let head = "\r\nHTTP/1.1 404\nA \t:\t1 \nB:\r\n 2\n\t 3 \r\nC:\r\nc: é\r\n\n";
        let ResponseHead { parts, .. } = parse(head, &Method::GET).unwrap().unwrap();
        let fields: Vec<_> = parts.headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
        assert_eq!(fields, [("a", "1"), ("b", "2 3"), ("c", ""), ("c", "é")].map(|one| (one.0, one.1.as_bytes())));
        assert_eq!(parts.status, 404);
    }

    #[test]
    fn rejects_invalid_heads() {
        for line in
            ["HTTP/1.2 200 OK", "HTTP/1.1  200", "HTTP/1.1 20", "HTTP/1.1 2000", "HTTP/1.1 099", "HTTP/1.1 200 \rA"]
        {
            assert_eq!(parse(&format!("{line}\r\n\r\n"), &Method::GET).err(), Some(Http1Error::StatusLine), "{line}");
        }
        assert_eq!(parse("SSH", &Method::GET).err(), Some(Http1Error::StatusLine));
        for field in
            ["a", ": 1", " a: 1", "a b: 1", "a\r: 1", "a(: 1", "a: 1\rb: 2", "a: 1\r", "a: \0", "a: 1\r\n \x7f", "\r"]
        {
            assert_eq!(ok(field).err(), Some(Http1Error::Header), "{field:?}");
        }
        for length in ["", "+1", "-1", "0x1", "1 1", "1,", "1, 2", "1\r\nContent-Length: 2", "18446744073709551615"] {
            assert_eq!(ok(&format!("Content-Length: {length}")).err(), Some(Http1Error::Framing), "{length}");
        }
        let old = "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        assert_eq!(parse(old, &Method::GET).err(), Some(Http1Error::Framing));
        let endless = format!("HTTP/1.1 200 OK\r\nA: {}", "a".repeat(cost::BACKEND_BUFFER));
        assert_eq!(parse(&endless, &Method::GET).err(), Some(Http1Error::HeadersTooLarge));
    }

    #[test]
    fn determines_the_length_and_whether_the_connection_stays_open() {
        for (method, head, wanted) in [
            (Method::GET, "1 200 OK\r\nContent-Length: 5, 5\r\nContent-Length: 05", (Some(5), true)),
            (Method::GET, "1 200 OK\r\nContent-Length: 5\r\nTransfer-Encoding: Chunked", (None, true)),
            (Method::GET, "1 200 OK\r\nContent-Length: 5\r\nTransfer-Encoding: identity", (None, false)),
            (Method::GET, "1 200 OK", (None, false)),
            (Method::HEAD, "1 200 OK\r\nContent-Length: 5", (Some(0), true)),
            (Method::GET, "1 304 A\r\nTransfer-Encoding: chunked", (Some(0), true)),
            (Method::GET, "1 101 A", (Some(0), false)),
            (Method::GET, "1 204 A\r\nConnection: a, Close\r\nConnection: keep-alive", (Some(0), false)),
            (Method::GET, "0 204 A", (Some(0), false)),
            (Method::GET, "0 204 A\r\nConnection: Keep-Alive", (Some(0), true)),
        ] {
            let parsed = parse(&format!("HTTP/1.{head}\r\n\r\n"), &method).unwrap().unwrap();
            assert_eq!((parsed.body.remaining(), parsed.keeps_alive), wanted, "{head}");
        }
    }
}
