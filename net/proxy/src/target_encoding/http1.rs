//! Finds the request lines of an HTTP/1 connection.
//!
//! The scanner does not interpret headers. It stops at the end of each request head, and hyper's parse of that head
//! decides how long the body is. If the two ever disagree about where a head ends, the scanner changes nothing more.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{Step, TargetScanner, encode};
use crate::serve::MAX_HEADER_BYTES;

#[derive(Clone, Copy)]
enum Framing {
    Length(u64),
    Chunked,
    Upgraded,
}

/// Passes hyper's framing of a request from the service to the scanner.
#[derive(Clone, Default)]
pub(crate) struct FramingSlot(Arc<Mutex<Option<Framing>>>);

impl FramingSlot {
    /// Call for each request, before hyper reads again. `None` is a chunked body.
    pub(crate) fn set_body_length(&self, length: Option<u64>) {
        *self.0.lock() = Some(length.map_or(Framing::Chunked, Framing::Length));
    }

    /// Call before a 101 response is sent.
    pub(crate) fn set_upgraded(&self) {
        *self.0.lock() = Some(Framing::Upgraded);
    }
}

#[derive(Clone, Copy)]
enum State {
    /// With the number of bytes that are known not to end the line.
    RequestLine(usize),
    Headers(HeaderLine),
    AwaitingFraming,
    /// With the number of bytes that remain.
    Body(u64),
    Chunked(Chunked),
    /// Everything is passed unchanged.
    Opaque,
}

/// What the current line of a request head contains so far.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HeaderLine {
    Nothing,
    CarriageReturn,
    Text,
}

/// The position in a chunked body. The syntax is not checked: hyper closes the connection after an invalid body.
#[derive(Clone, Copy)]
enum Chunked {
    Size(u64),
    Extension(u64),
    SizeLineFeed(u64),
    /// With the number of bytes that remain, including the final CRLF.
    Data(u64),
    TrailerStart,
    Trailer,
    TrailerLineFeed,
    LastLineFeed,
}

impl Chunked {
    /// Consumes at least one byte of `input`, which is not empty. The position is `None` at the end of the body.
    fn advance(self, input: &[u8]) -> (usize, Option<Self>) {
        let next = match (self, input[0]) {
            (Self::Data(length), _) => {
                let (count, left) = take(length, input);
                return (count, Some(if left == 0 { Self::Size(0) } else { Self::Data(left) }));
            }
            (Self::Size(size) | Self::Extension(size), b'\r') => Self::SizeLineFeed(size),
            (Self::Size(size), byte) => match char::from(byte).to_digit(16) {
                Some(digit) => Self::Size(size.saturating_mul(16).saturating_add(u64::from(digit))),
                None => Self::Extension(size),
            },
            (Self::Extension(size), _) => Self::Extension(size),
            (Self::SizeLineFeed(0) | Self::TrailerLineFeed, _) => Self::TrailerStart,
            (Self::SizeLineFeed(size), _) => Self::Data(size.saturating_add(2)),
            (Self::TrailerStart, b'\r') => Self::LastLineFeed,
            (Self::Trailer, b'\r') => Self::TrailerLineFeed,
            (Self::TrailerStart | Self::Trailer, _) => Self::Trailer,
            (Self::LastLineFeed, _) => return (1, None),
        };
        (1, Some(next))
    }
}

/// Returns how many of the next `length` bytes are in `input`, and how many are not.
fn take(length: u64, input: &[u8]) -> (usize, u64) {
    let count = usize::try_from(length).unwrap_or(usize::MAX).min(input.len());
    (count, length - count as u64)
}

pub(crate) struct Scanner {
    state: State,
    framing: FramingSlot,
}

impl Scanner {
    pub(crate) fn new(framing: FramingSlot) -> Self {
        Self { state: State::RequestLine(0), framing }
    }

    fn request_line(&mut self, input: &[u8], scanned: usize) -> Step {
        let empty_lines = input.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
        if empty_lines > 0 {
            return Step::pass(empty_lines);
        }
        // Any control character ends the wait, so that hyper rejects other protocols at once.
        let Some(end) = input.iter().skip(scanned).position(|byte| *byte < b' ').map(|at| scanned + at) else {
            let is_too_long = input.len() >= usize::from(MAX_HEADER_BYTES);
            self.state = if is_too_long { State::Opaque } else { State::RequestLine(input.len()) };
            return Step::pass(if is_too_long { input.len() } else { 0 });
        };
        let mut words = input[..end].split(|byte| *byte == b' ');
        let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        match encode(target) {
            Some(replacement) => {
                self.state = State::Headers(HeaderLine::Text);
                Step { passed: method.len() + 1, removed: target.len(), replacement }
            }
            None => Step::pass(end + self.headers(&input[end..], HeaderLine::Text)),
        }
    }

    /// Returns how many bytes belong to the request head.
    fn headers(&mut self, input: &[u8], mut line: HeaderLine) -> usize {
        let mut at = 0;
        loop {
            if line == HeaderLine::Text {
                at += input[at..].iter().take_while(|byte| **byte != b'\n').count();
            }
            let Some(&byte) = input.get(at) else { break };
            at += 1;
            line = match (line, byte) {
                (HeaderLine::Text, b'\n') => HeaderLine::Nothing,
                (_, b'\n') => {
                    self.state = State::AwaitingFraming;
                    return at;
                }
                (HeaderLine::Nothing, b'\r') => HeaderLine::CarriageReturn,
                _ => HeaderLine::Text,
            };
        }
        self.state = State::Headers(line);
        at
    }

    /// Returns how many bytes belong to the body.
    fn chunks(&mut self, input: &[u8], start: Chunked) -> usize {
        let (mut at, mut position) = (0, Some(start));
        while at < input.len()
            && let Some(current) = position
        {
            let (count, next) = current.advance(&input[at..]);
            (at, position) = (at + count, next);
        }
        self.state = position.map_or(State::RequestLine(0), State::Chunked);
        at
    }
}

impl TargetScanner for Scanner {
    fn scan(&mut self, input: &[u8]) -> Step {
        let framing = self.framing.0.lock().take();
        self.state = match (self.state, framing) {
            (State::AwaitingFraming, Some(Framing::Length(0))) => State::RequestLine(0),
            (State::AwaitingFraming, Some(Framing::Length(length))) => State::Body(length),
            (State::AwaitingFraming, Some(Framing::Chunked)) => State::Chunked(Chunked::Size(0)),
            (State::AwaitingFraming, None) | (_, Some(_)) => State::Opaque,
            (state, None) => state,
        };
        match self.state {
            State::RequestLine(scanned) => self.request_line(input, scanned),
            State::Headers(line) => Step::pass(self.headers(input, line)),
            State::Body(length) => {
                let (count, left) = take(length, input);
                self.state = if left == 0 { State::RequestLine(0) } else { State::Body(left) };
                Step::pass(count)
            }
            State::Chunked(position) => Step::pass(self.chunks(input, position)),
            State::AwaitingFraming | State::Opaque => Step::pass(input.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;
    use tokio_util::task::TaskTracker;

    use super::{FramingSlot, Scanner};
    use crate::connection_usage::ConnectionUsage;
    use crate::target_encoding::EncodingStream;
    use crate::tests::*;

    /// A body that must not be taken for a request.
    const BODY: &str = "\r\n\r\nGET /<> HTTP/1.1\r\n\r\n";

    /// The target and body of each request that hyper parses, if it gets `input` in reads of at most `size` bytes.
    async fn parsed(input: Vec<u8>, size: usize) -> Vec<(String, Bytes)> {
        let (budget, disconnect) = (Arc::new(crate::budget::Budget::new(1 << 30)), CancellationToken::new());
        let charge = budget.open([192, 0, 2, 1].into(), 0, disconnect.clone());
        let usage = Arc::new(ConnectionUsage::new(charge, disconnect, TaskTracker::new().token()));
        let (mut client, server) = tokio::io::duplex(size);
        tokio::spawn(async move { client.write_all(&input).await });
        let (framing, requests) = (FramingSlot::default(), Arc::new(Mutex::new(Vec::new())));
        let stream = tokio::io::join(server, tokio::io::sink());
        let stream = EncodingStream::new(stream, Scanner::new(framing.clone()), &usage);
        let service = service_fn(|request: Request<Incoming>| {
            framing.set_body_length(http_body::Body::size_hint(request.body()).exact());
            let (requests, target) = (Arc::clone(&requests), request.uri().to_string());
            async move {
                let body = request.into_body().collect().await?.to_bytes();
                requests.lock().push((target, body));
                Ok::<_, hyper::Error>(Response::new(Full::new(Bytes::new())))
            }
        });
        http1::Builder::new().half_close(true).serve_connection(TokioIo::new(stream), service).await.unwrap();
        requests.lock().clone()
    }

    #[tokio::test]
    async fn encodes_pipelined_targets_and_leaves_bodies_alone() {
        let length = BODY.len();
        let input = format!(
            "POST /1?\" HTTP/1.1\r\nReferer: /<\r\nContent-Length: {length}\r\n\r\n{BODY}\
             \r\nGET /2` HTTP/1.1\nHost: a\n\n\
             POST /3 HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n\
             {length:x} ;a=1\r\n{BODY}\r\n0{length:X}\r\n{BODY}\r\n0\r\nA: b\r\nB: /<\r\n\r\n\
             GET /4?<"
        );
        let input = [input.as_bytes(), b"\xe9> HTTP/1.1\r\n\r\n"].concat();
        let wanted = [("/1?%22", 1), ("/2%60", 0), ("/3", 2), ("/4?%3C%E9%3E", 0)];
        let wanted = wanted.map(|(target, count)| (target.to_owned(), Bytes::from(BODY.repeat(count))));
        for size in 1..=input.len() {
            assert_eq!(parsed(input.clone(), size).await, wanted, "reads of {size} bytes");
        }
    }

    #[tokio::test]
    async fn upgraded_connections_are_not_changed() {
        let backend = raw(|mut stream| async move {
            read_head(&mut stream).await;
            stream.write_all(b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n").await.unwrap();
            let (mut reader, mut writer) = stream.split();
            tokio::io::copy(&mut reader, &mut writer).await.ok();
        });
        let (_proxy, listener) = proxy(table(&[backend.await], Protocol::Http, Options::default())).await;
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        let data = "GET /<> HTTP/1.1\r\n\r\nno line end";
        let request = get("/?q=\"").replace("close", "upgrade\r\nUpgrade: echo") + data;
        client.write_all(request.as_bytes()).await.unwrap();
        assert!(read_head(&mut client).await.starts_with("HTTP/1.1 101"));
        let mut echoed = vec![0; data.len()];
        client.read_exact(&mut echoed).await.unwrap();
        assert_eq!(echoed, data.as_bytes());
    }
}
