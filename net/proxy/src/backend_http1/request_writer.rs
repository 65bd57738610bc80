//! Serializes a request to an HTTP/1.1 backend.
//!
//! The writer itself generates `Content-Length` and `Transfer-Encoding`, so they always describe the bytes that follow.
//! As in nginx, trailers are not sent: they bypass the checks of headers, and some backends merge the two.

use std::io::Write as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use egress::http1::write_header;
use http::header;
use http::request::Parts;
use http_body::{Body as _, Frame};
use parking_lot::Mutex;

use super::Http1Error;
use super::socket::Socket;
use crate::body::{Body, BoxError};
use crate::headers::content_length;

/// Small frames are collected up to this size. A larger buffer is not kept for the next request.
const WRITE_SIZE: usize = 16 << 10;
/// Room for the lines around a chunk.
const CHUNK_OVERHEAD: usize = 32;

enum Framing {
    /// With the number of bytes that remain.
    Length(u64),
    Chunked,
}

#[derive(Default)]
pub(super) struct RequestWriter {
    /// Empty once it is written and flushed.
    output: Vec<u8>,
    written: usize,
    /// The part of the body that is not yet in `output`.
    body: Option<(Body, Framing)>,
}

impl RequestWriter {
    pub(super) fn start(&mut self, head: &Parts, body: Option<Body>) {
        let output = &mut self.output;
        output.extend_from_slice(head.method.as_str().as_bytes());
        output.push(b' ');
        output.extend_from_slice(head.uri.path().as_bytes());
        if let Some(query) = head.uri.query() {
            output.push(b'?');
            output.extend_from_slice(query.as_bytes());
        }
        output.extend_from_slice(b" HTTP/1.1\r\n");
        // As in Go, `Host` is first. A small server may read only the start of a request.
        for host in head.headers.get_all(header::HOST) {
            write_header(output, &header::HOST, host);
        }
        let (mut has_length, mut has_coding) = (false, false);
        for (name, value) in &head.headers {
            match *name {
                header::CONTENT_LENGTH => has_length = true,
                header::TRANSFER_ENCODING => has_coding = true,
                header::HOST => {}
                _ => write_header(output, name, value),
            }
        }
        let length = match body {
            Some(_) => content_length(&head.headers).filter(|_| !has_coding),
            None => Some(0),
        };
        match length {
            Some(length) if has_length => write_header(output, &header::CONTENT_LENGTH, &length.into()),
            Some(_) => {}
            None => output.extend_from_slice(b"Transfer-Encoding: chunked\r\n"),
        }
        output.extend_from_slice(b"\r\n");
        let framing = length.map_or(Framing::Chunked, Framing::Length);
        self.body = body.filter(|_| length != Some(0)).map(|body| (body, framing));
    }

    pub(super) fn is_done(&self) -> bool {
        self.output.is_empty() && self.body.is_none()
    }

    /// Fails only if the body does. A write error just ends the request, because the backend may have responded.
    pub(super) fn poll(&mut self, socket: &Mutex<Socket>, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        while !self.is_done() {
            if self.written == 0 {
                self.fill(cx)?;
            }
            if self.output.is_empty() {
                return Poll::Pending;
            }
            if ready!(socket.lock().poll_write(cx, &self.output, &mut self.written)).is_err() {
                self.body = None;
            }
            self.output.clear();
            self.written = 0;
        }
        if self.output.capacity() > WRITE_SIZE {
            self.output = Vec::new();
        }
        Poll::Ready(Ok(()))
    }

    /// Moves the frames that are ready to `output`.
    fn fill(&mut self, cx: &mut Context<'_>) -> Result<(), BoxError> {
        while self.output.len() < WRITE_SIZE
            && let Some((body, framing)) = &mut self.body
            && let Poll::Ready(frame) = Pin::new(body).poll_frame(cx)
        {
            if framing.encode(frame.transpose()?, &mut self.output)? {
                self.body = None;
            }
        }
        Ok(())
    }
}

impl Framing {
    /// `None` is the end of the body. Returns whether the request is complete.
    fn encode(&mut self, frame: Option<Frame<Bytes>>, output: &mut Vec<u8>) -> Result<bool, BoxError> {
        let data = frame.as_ref().and_then(Frame::data_ref);
        let size = data.map_or(0, Bytes::len) + CHUNK_OVERHEAD;
        if output.len() + size > WRITE_SIZE {
            // Doubling would exceed what the upload is charged.
            output.reserve_exact(size);
        }
        match (self, data) {
            (Self::Length(left), Some(data)) => {
                *left = left.checked_sub(data.len() as u64).ok_or(Http1Error::RequestLength)?;
                output.extend_from_slice(data);
                Ok(*left == 0)
            }
            (Self::Length(_), None) => Err(Http1Error::RequestLength.into()),
            (Self::Chunked, Some(data)) => {
                if !data.is_empty() {
                    write!(output, "{:X}\r\n", data.len())?;
                    output.extend_from_slice(data);
                    output.extend_from_slice(b"\r\n");
                }
                Ok(false)
            }
            (Self::Chunked, None) => {
                output.extend_from_slice(b"0\r\n\r\n");
                Ok(true)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;

    /// The bytes after the request line. The body has two data frames with an empty one between them.
    fn serialized(fields: &[(&str, &str)], has_body: bool) -> Option<String> {
        let request = fields.iter().fold(http::Request::put("/a?b"), |request, field| request.header(field.0, field.1));
        let frames = ["0123456789", "", "x"].map(|data| Frame::data(Bytes::from(data)));
        let body = StreamBody::new(futures::stream::iter(frames.map(Ok))).boxed_unsync();
        let mut writer = RequestWriter::default();
        writer.start(&request.body(()).unwrap().into_parts().0, has_body.then_some(body));
        writer.fill(&mut Context::from_waker(Waker::noop())).ok()?;
        Some(String::from_utf8(writer.output).unwrap().strip_prefix("PUT /a?b HTTP/1.1\r\n").unwrap().to_owned())
    }

    #[test]
    fn header_names_are_written_as_by_traefik() {
        let fields = [("x-api_key", "a"), ("sec-websocket-key", "b"), ("host", "c")];
        assert_eq!(serialized(&fields, false).unwrap(), "Host: c\r\nX-Api_key: a\r\nSec-WebSocket-Key: b\r\n\r\n");
    }

    #[test]
    fn framing_headers_describe_the_body() {
        let (length, coding) = (("content-length", "11"), ("transfer-encoding", "chunked"));
        assert_eq!(serialized(&[("a", "1"), coding], false).unwrap(), "A: 1\r\n\r\n");
        assert_eq!(serialized(&[length], false).unwrap(), "Content-Length: 0\r\n\r\n");
        assert_eq!(serialized(&[length, length], true).unwrap(), "Content-Length: 11\r\n\r\n0123456789x");
        for fields in [&[][..], &[coding], &[length, coding], &[length, ("content-length", "1")]] {
            let wanted = "Transfer-Encoding: chunked\r\n\r\nA\r\n0123456789\r\n1\r\nx\r\n0\r\n\r\n";
            assert_eq!(serialized(fields, true).unwrap(), wanted);
        }
        for wrong in ["9", "12"] {
            assert_eq!(serialized(&[("content-length", wrong)], true), None);
        }
    }
}
