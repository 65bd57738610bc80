//! The fuzz harness for the decoders of a backend's response.

use bytes::BytesMut;
use http::{HeaderMap, Method, StatusCode};

use super::response_body::Decoded;
use super::response_head::HeadParser;

#[derive(Debug, PartialEq)]
struct Response {
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
    trailers: Option<HeaderMap>,
    /// The bytes after the response, which belong to the next one.
    rest: Vec<u8>,
}

/// The response and its end must not depend on the size of the reads.
pub fn backend_response(input: &[u8], size: usize) -> bool {
    // A longer input could exceed a limit only while it is incomplete.
    let input = &input[..input.len().min(8 << 10)];
    let whole = read(input, input.len().max(1));
    assert_eq!(read(input, size), whole);
    whole.is_some()
}

/// `None` if the response is invalid or incomplete.
fn read(input: &[u8], size: usize) -> Option<Response> {
    let (mut reads, mut buffer, mut parser) = (input.chunks(size), BytesMut::new(), HeadParser::default());
    let mut head = loop {
        buffer.extend_from_slice(reads.next()?);
        if let Some(head) = parser.parse(&mut buffer, &Method::GET).ok()? {
            break head;
        }
    };
    let (mut body, mut trailers) = (Vec::new(), None);
    loop {
        match head.body.decode(&mut buffer).ok()? {
            Decoded::Frame(frame) => match frame.into_data() {
                Ok(data) => body.extend_from_slice(&data),
                Err(frame) => trailers = frame.into_trailers().ok(),
            },
            Decoded::Incomplete => match reads.next() {
                Some(read) => buffer.extend_from_slice(read),
                None => head.body.end_of_input().ok()?,
            },
            Decoded::End => break,
        }
    }
    let rest = buffer.iter().chain(reads.flatten()).copied().collect();
    Some(Response { status: head.parts.status, headers: head.parts.headers, body, trailers, rest })
}
