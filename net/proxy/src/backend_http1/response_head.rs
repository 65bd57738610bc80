//! Reads the head of a backend's response with `httparse`, and determines the framing of its body (RFC 9112). Does no I/O.
//!
//! Three obsolete forms are accepted: lines that end without CR, spaces before a header's colon, and folded lines. The
//! client never sees them, because it gets the parsed headers. As in Traefik, the status line may have repeated spaces,
//! and a header with a space inside its name is removed.

use std::mem::MaybeUninit;

use bytes::{Buf as _, Bytes, BytesMut};
use http::header::{self, HeaderName, HeaderValue};
use http::{Method, Response, StatusCode, Version, response};
use httparse::{ParserConfig, Status};

use super::Http1Error;
use super::response_body::BodyDecoder;
use crate::budget::cost;
use crate::headers::{content_length, elements};

pub(super) const MAX_HEADER_COUNT: usize = 1000;
/// hyper reuses a response's header map for the client's next request, which also gets the forwarding headers.
const MIN_MAP_CAPACITY: usize = 12;
const VERSION_BYTES: usize = "HTTP/1.1".len();

pub(super) struct ResponseHead {
    pub(super) parts: response::Parts,
    pub(super) body: BodyDecoder,
    pub(super) keeps_alive: bool,
}

/// `httparse` starts again on each call. So that slow input does not take quadratic time, it is called again only when an
/// empty line has arrived.
#[derive(Default)]
pub(super) struct HeadParser {
    scanned: usize,
}

impl HeadParser {
    /// Removes a head from `input`, or returns `None` if it is incomplete. `method` is the request's.
    pub(super) fn parse(&mut self, input: &mut BytesMut, method: &Method) -> Result<Option<ResponseHead>, Http1Error> {
        if self.scanned == 0 {
            input.advance(input.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count());
        }
        let mut new = input[self.scanned.saturating_sub(2)..].windows(3);
        // A server of another protocol may never send an empty line.
        if (self.scanned < VERSION_BYTES || new.any(|end| matches!(end, [_, b'\n', b'\n'] | b"\n\r\n")))
            && let Some((parts, length)) = parse_head(input)?
        {
            input.advance(length);
            self.scanned = 0;
            let body = body_decoder(&parts, method).ok_or(Http1Error::Framing)?;
            let keeps_alive = keeps_alive(&parts) && !matches!(body, BodyDecoder::UntilClose);
            return Ok(Some(ResponseHead { parts, body, keeps_alive }));
        }
        self.scanned = input.len();
        if input.len() >= cost::BACKEND_BUFFER { Err(Http1Error::HeadersTooLarge) } else { Ok(None) }
    }
}

/// Returns the head and its length, or `None` if it is incomplete.
fn parse_head(input: &[u8]) -> Result<Option<(response::Parts, usize)>, Http1Error> {
    match parse_masked_head(input, input) {
        Err(Http1Error::Header) => parse_masked_head(&mask_spaces_in_names(input), input),
        parsed => parsed,
    }
}

/// Copies the head, with `_` for each space inside a header name, so that `httparse` still checks all other bytes. Its
/// own option to ignore invalid lines would also ignore a damaged `Content-Length`.
fn mask_spaces_in_names(input: &[u8]) -> Vec<u8> {
    let mut masked = Vec::new();
    for line in input.split_inclusive(|byte| *byte == b'\n') {
        let has_name = !masked.is_empty() && !matches!(line, [b' ' | b'\t', ..]);
        let name = line.split(|byte| *byte == b':').next().filter(|_| has_name).unwrap_or_default().trim_ascii_end();

        masked.extend(name.iter().map(|byte| if *byte == b' ' { b'_' } else { *byte }));
        masked.extend_from_slice(&line[name.len()..]);
        if matches!(line, b"\n" | b"\r\n") {
            break;
        }
    }
    masked
}

/// Omits the headers whose names differ between `input` and `original`.
fn parse_masked_head(input: &[u8], original: &[u8]) -> Result<Option<(response::Parts, usize)>, Http1Error> {
    let mut fields = [const { MaybeUninit::uninit() }; MAX_HEADER_COUNT];
    let mut response = httparse::Response::new(&mut []);
    let parsed = ParserConfig::default()
        .allow_multiple_spaces_in_response_status_delimiters(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .parse_response_with_uninit_headers(&mut response, input, &mut fields);
    let length = match parsed {
        Ok(Status::Complete(length)) => length,
        Ok(Status::Partial) => return Ok(None),
        Err(httparse::Error::TooManyHeaders) => return Err(Http1Error::HeadersTooLarge),
        Err(httparse::Error::Version | httparse::Error::Status) => return Err(Http1Error::StatusLine),
        Err(_) => return Err(Http1Error::Header),
    };
    let (mut parts, ()) = Response::new(()).into_parts();
    parts.version = if response.version == Some(1) { Version::HTTP_11 } else { Version::HTTP_10 };
    parts.status = response.code.and_then(|code| StatusCode::from_u16(code).ok()).ok_or(Http1Error::StatusLine)?;
    parts.headers.reserve(response.headers.len().clamp(MIN_MAP_CAPACITY, cost::USUAL_HEADER_COUNT));
    // All values share one copy of the head.
    let head = Bytes::copy_from_slice(&input[..length]);
    for field in &*response.headers {
        let name_start = field.name.as_ptr().addr() - input.as_ptr().addr();
        if !original[name_start..].starts_with(field.name.as_bytes()) {
            continue;
        }

        let start = field.value.as_ptr().addr() - input.as_ptr().addr();
        let name = HeaderName::from_bytes(field.name.as_bytes()).map_err(|_| Http1Error::Header)?;
        let value = HeaderValue::from_maybe_shared(unfold(head.slice(start..start + field.value.len())));
        let value = value.map_err(|_| Http1Error::Header)?;
        parts.headers.try_append(name, value).map_err(|_| Http1Error::HeadersTooLarge)?;
    }
    Ok(Some((parts, length)))
}

fn unfold(value: Bytes) -> Bytes {
    if !value.contains(&b'\n') {
        return value;
    }
    value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).collect::<Vec<_>>().join(&b' ').into()
}

fn keeps_alive(head: &response::Parts) -> bool {
    let has = |wanted: &[u8]| elements(&head.headers, header::CONNECTION).any(|one| one.eq_ignore_ascii_case(wanted));
    let is_last = has(b"close") || head.status == StatusCode::SWITCHING_PROTOCOLS;
    !is_last && (head.version == Version::HTTP_11 || has(b"keep-alive"))
}

/// `None` if the framing is invalid.
fn body_decoder(head: &response::Parts, method: &Method) -> Option<BodyDecoder> {
    if matches!(head.status.as_u16(), ..200 | 204 | 304) || method == Method::HEAD {
        return Some(BodyDecoder::Ended);
    }
    let last_coding = elements(&head.headers, header::TRANSFER_ENCODING).next_back();
    match last_coding.map(|coding| coding.eq_ignore_ascii_case(b"chunked")) {
        Some(_) if head.version == Version::HTTP_10 => None,
        Some(true) => Some(BodyDecoder::chunked()),
        Some(false) => Some(BodyDecoder::UntilClose),
        None => match content_length(&head.headers) {
            Some(length) => Some(BodyDecoder::Length(length)),
            None => (!head.headers.contains_key(header::CONTENT_LENGTH)).then_some(BodyDecoder::UntilClose),
        },
    }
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
    fn removes_headers_with_a_space_inside_the_name() {
        let head = "HTTP/1.1  200  OK\r\nA_b: 1 2\r\nTransfer Encoding: chunked\r\n more\r\nContent-Length : 3\r\n\r\n";
        let response = format!("{head}a b");
        for split in 1..head.len() {
            let (first, second) = response.split_at(split);
            let mut parser = HeadParser::default();
            let mut input = BytesMut::from(first);
            assert!(parser.parse(&mut input, &Method::GET).unwrap().is_none());

            input.extend_from_slice(second.as_bytes());
            let parsed = parser.parse(&mut input, &Method::GET).unwrap().unwrap();
            assert_eq!(parsed.parts.headers.len(), 2);
            assert_eq!(parsed.parts.headers["a_b"], "1 2");
            assert_eq!(parsed.body.remaining(), Some(3));
            assert_eq!(input, "a b");
        }
    }

    #[test]
    fn rejects_invalid_heads() {
        for line in ["HTTP/1.2 200 OK", "HTTP/1.1 20", "HTTP/1.1 2000", "HTTP/1.1 099", "HTTP/1.1 200 \rA"] {
            assert_eq!(parse(&format!("{line}\r\n\r\n"), &Method::GET).err(), Some(Http1Error::StatusLine), "{line}");
        }
        assert_eq!(parse("SSH", &Method::GET).err(), Some(Http1Error::StatusLine));
        for field in [
            "a",
            ": 1",
            " a: 1",
            "a b",
            "a b: \0",
            "a b: 1\r\nContent-Length\x0b: 1",
            "a\r: 1",
            "a(: 1",
            "a: 1\rb: 2",
            "a: 1\r",
            "a: \0",
            "a: 1\r\n \x7f",
            "\r",
        ] {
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
