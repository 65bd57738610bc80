//! The HTTP/1.1 client for backends. A request writes to its connection and reads from it in the request's own task.
//!
//! Other tasks use the socket in two cases only: an upload that outlasts the response head continues in its own task,
//! and a watcher closes an idle connection that is evicted or receives anything.
//!
//! Invariant: a connection is reused only if the request and the response both ended exactly where their framing says.

pub(crate) mod fuzz;
mod request_writer;
mod response_body;
mod response_head;
mod socket;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{BufMut as _, Bytes, BytesMut};
use egress::http1::Stream;
use http::{StatusCode, response};
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use self::request_writer::RequestWriter;
use self::response_body::{BodyDecoder, Decoded};
use self::response_head::{HeadParser, ResponseHead};
use self::socket::Socket;
use super::body::BoxError;
use super::budget::cost;
use super::pool::{BackendRequest, SendError};

const MIN_READ_SIZE: usize = 8 << 10;
/// The limit of all input up to the end of the final head. An endless stream of interim responses or empty lines would
/// use up each poll's cooperative budget, so that the timeout never fires.
const MAX_BYTES_BEFORE_BODY: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Http1Error {
    #[error("the connection was closed before the end of the response")]
    Closed,
    #[error("the response has an invalid status line")]
    StatusLine,
    #[error("the response has an invalid header")]
    Header,
    #[error("the response's headers are too large")]
    HeadersTooLarge,
    #[error("the response has an invalid Content-Length or Transfer-Encoding")]
    Framing,
    #[error("the response has an invalid chunk")]
    Chunk,
    #[error("the request body does not match its Content-Length")]
    RequestLength,
}

/// Carries one request at a time, and is the body of the response. Dropping it closes the socket, even if the backend
/// does not read.
pub(crate) struct Http1Connection {
    socket: Arc<Mutex<Socket>>,
    close: DropGuard,
    writer: RequestWriter,
    /// The task that writes the rest of the request after the response head.
    upload: Option<AbortOnDropHandle<Result<(), BoxError>>>,
    input: BytesMut,
    /// Grows while reads fill the buffer.
    read_size: usize,
    body: BodyDecoder,
    keeps_alive: bool,
}

impl Http1Connection {
    /// Cancelling `close` closes the socket.
    pub(crate) fn new(stream: impl Stream, close: CancellationToken) -> Self {
        Self {
            socket: Socket::watched(Box::new(stream), close.clone()),
            close: close.drop_guard(),
            writer: RequestWriter::default(),
            upload: None,
            input: BytesMut::new(),
            read_size: MIN_READ_SIZE,
            body: BodyDecoder::Ended,
            keeps_alive: false,
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.close.token().is_cancelled()
    }

    /// Returns the head of the final response.
    pub(crate) async fn send(&mut self, request: &mut BackendRequest<'_>) -> Result<response::Parts, SendError> {
        self.keeps_alive = false;
        if !poll_fn(|cx| Poll::Ready(self.socket.lock().leave_idle(cx))).await {
            return Err(SendError { error: Http1Error::Closed.into(), is_unsent: true });
        }
        self.writer.start(&request.head, request.body.take());
        if !request.is_repeatable {
            // The values keep the client's read buffer alive.
            request.head.headers.clear();
        }
        let (mut parser, mut received) = (HeadParser::default(), 0);
        poll_fn(|cx| self.poll_head(&mut parser, &mut received, request, cx))
            .await
            .map_err(|error| SendError { error, is_unsent: false })
    }

    fn poll_head(
        &mut self,
        parser: &mut HeadParser,
        received: &mut usize,
        request: &mut BackendRequest<'_>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<response::Parts, BoxError>> {
        if let Poll::Ready(Err(error)) = self.writer.poll(&self.socket, cx) {
            return Poll::Ready(Err(error));
        }
        loop {
            let Some(ResponseHead { parts, body, keeps_alive }) =
                parser.parse(&mut self.input, &request.head.method)?
            else {
                if *received > MAX_BYTES_BEFORE_BODY {
                    return Poll::Ready(Err(Http1Error::HeadersTooLarge.into()));
                }
                match ready!(self.poll_read(cx))? {
                    0 => return Poll::Ready(Err(Http1Error::Closed.into())),
                    count => *received += count,
                }
                continue;
            };
            if !parts.status.is_informational() || parts.status == StatusCode::SWITCHING_PROTOCOLS {
                (self.body, self.keeps_alive) = (body, keeps_alive);
                if !self.writer.is_done() {
                    self.spawn_upload();
                }
                return Poll::Ready(Ok(parts));
            }
            if let Some(interim) = &mut request.interim {
                interim.send(parts);
            }
        }
    }

    /// The upload must not depend on the response body, which nothing polls while the client does not read.
    fn spawn_upload(&mut self) {
        let (mut writer, socket) = (std::mem::take(&mut self.writer), Arc::clone(&self.socket));
        let close = self.close.token().clone();
        self.upload = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            let written = close.run_until_cancelled(poll_fn(|cx| writer.poll(&socket, cx))).await;
            written.unwrap_or_else(|| Err(Http1Error::Closed.into())).inspect_err(|_| close.cancel())
        })));
    }

    /// Appends to `input`. The parsers fail before it holds [`cost::BACKEND_BUFFER`] bytes that they cannot consume.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<usize, BoxError>> {
        let remaining = cost::BACKEND_BUFFER - self.input.len();
        let wanted = self.read_size.min(remaining);
        // Chunks that are not yet written keep the buffer alive, so use up most of it before allocating another.
        if !self.input.try_reclaim(wanted) && self.input.capacity() - self.input.len() <= wanted / 2 {
            self.input.reserve(wanted);
        }
        let count = ready!(self.socket.lock().poll_read(cx, &mut (&mut self.input).limit(remaining)))?;
        if count >= self.read_size {
            self.read_size = cost::BACKEND_BUFFER.min(2 * self.read_size);
        } else if count < self.read_size / 4 {
            self.read_size = MIN_READ_SIZE.max(self.read_size / 2);
        }
        Poll::Ready(Ok(count))
    }

    pub(crate) fn is_uploading(&self) -> bool {
        self.upload.is_some()
    }

    /// Waits until the whole request is written.
    pub(crate) fn poll_upload(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        let Some(upload) = &mut self.upload else { return Poll::Ready(Ok(())) };
        let ended = ready!(Pin::new(upload).poll(cx));
        self.upload = None;
        let written = ended.map_err(BoxError::from).flatten();
        Poll::Ready(written.inspect_err(|_| self.keeps_alive = false))
    }

    /// Call after the response. Returns whether the connection can carry another request when its upload has ended.
    pub(crate) fn enter_idle(&mut self) -> bool {
        self.keeps_alive && self.is_end_stream() && self.input.is_empty() && self.socket.lock().enter_idle()
    }

    /// Call after a 101 response. Returns the stream, and the bytes that were already read from it.
    pub(crate) fn into_upgraded(self) -> Option<(Box<dyn Stream>, BytesMut)> {
        let stream = self.socket.lock().take_stream()?;
        Some((stream, self.input))
    }
}

impl Body for Http1Connection {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        loop {
            match this.body.decode(&mut this.input)? {
                Decoded::Frame(frame) => return Poll::Ready(Some(Ok(frame))),
                Decoded::End => return Poll::Ready(None),
                Decoded::Incomplete => {}
            }
            if let Poll::Ready(Err(error)) = this.poll_upload(cx) {
                return Poll::Ready(Some(Err(error)));
            }
            if ready!(this.poll_read(cx))? == 0 {
                this.body.end_of_input()?;
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.remaining() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.remaining().map(SizeHint::with_exact).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::DuplexStream;
    use tokio::sync::mpsc;

    use super::*;
    use crate::tests::*;

    const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

    /// The backend's side can buffer `size` bytes in each direction.
    fn connect(size: usize) -> (Http1Connection, DuplexStream) {
        let (stream, backend) = tokio::io::duplex(size);
        (Http1Connection::new(stream, CancellationToken::new()), backend)
    }

    fn get() -> BackendRequest<'static> {
        BackendRequest::new(Request::new(()).into_parts().0, None)
    }

    /// A chunked request, and the sender of its body.
    fn upload() -> (BackendRequest<'static>, mpsc::UnboundedSender<Result<Frame<Bytes>, BoxError>>) {
        let (sender, mut frames) = mpsc::unbounded_channel();
        let body: body::Body = StreamBody::new(futures::stream::poll_fn(move |cx| frames.poll_recv(cx))).boxed_unsync();
        (BackendRequest::new(get().head, Some(body)), sender)
    }

    async fn read_until(backend: &mut DuplexStream, end: &str) {
        let mut received = Vec::new();
        while !received.ends_with(end.as_bytes()) {
            received.push(backend.read_u8().await.unwrap());
        }
    }

    async fn respond(backend: &mut DuplexStream, response: &str) {
        read_until(backend, "\r\n\r\n").await;
        backend.write_all(response.as_bytes()).await.unwrap();
    }

    async fn fetch(connection: &mut Http1Connection, mut request: BackendRequest<'_>) -> Option<Bytes> {
        connection.send(&mut request).await.ok()?;
        Some(connection.collect().await.ok()?.to_bytes())
    }

    #[tokio::test]
    async fn responses_may_arrive_in_pieces_of_any_size() {
        let chunked = "HTTP/1.1 103 A\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n\
                       1\r\no\r\n01;a=b\r\nk\r\n0\r\nA: b\r\n\r\n";
        for size in 1..=chunked.len() {
            let (mut connection, mut backend) = connect(size);
            for response in [chunked, OK, chunked] {
                let (body, ()) = tokio::join!(fetch(&mut connection, get()), respond(&mut backend, response));
                assert_eq!(body.unwrap(), "ok");
                assert!(connection.enter_idle());
            }
        }
    }

    #[tokio::test]
    async fn only_a_response_without_framing_may_end_with_the_connection() {
        for (rest, is_complete) in [
            ("\r\nok", true),
            ("", false),
            ("Content-Length: 3\r\n\r\nok", false),
            ("Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n", false),
            ("Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n", false),
        ] {
            let (mut connection, mut backend) = connect(1024);
            let closing = async move { respond(&mut backend, &format!("HTTP/1.1 200 OK\r\n{rest}")).await };
            assert_eq!(tokio::join!(fetch(&mut connection, get()), closing).0.is_some(), is_complete, "{rest}");
            assert!(!connection.enter_idle());
        }
    }

    #[tokio::test]
    async fn endless_input_before_the_final_head_fails() {
        for unit in ["HTTP/1.1 100\n\n", "\r\n"] {
            let ((mut connection, mut backend), mut request) = (connect(1 << 16), get());
            let flood = unit.repeat(1000);
            tokio::spawn(async move {
                read_until(&mut backend, "\r\n\r\n").await;
                while backend.write_all(flood.as_bytes()).await.is_ok() {}
            });
            let failure = connection.send(&mut request).await.err().unwrap();
            assert_eq!(failure.error.downcast_ref(), Some(&Http1Error::HeadersTooLarge));
        }
    }

    #[tokio::test]
    async fn unread_or_surplus_bytes_prevent_reuse() {
        let (mut connection, mut backend) = connect(1024);
        let twice = OK.repeat(2);
        assert_eq!(tokio::join!(fetch(&mut connection, get()), respond(&mut backend, &twice)).0.unwrap(), "ok");
        assert!(!connection.enter_idle());
        let ((mut connection, mut backend), mut request) = (connect(1024), get());
        assert!(tokio::join!(connection.send(&mut request), respond(&mut backend, &OK[..OK.len() - 2])).0.is_ok());
        assert!(!connection.enter_idle());
    }

    #[tokio::test]
    async fn an_idle_connection_that_receives_anything_is_closed() {
        for is_reused_at_once in [true, false] {
            let (mut connection, mut backend) = connect(1024);
            tokio::join!(fetch(&mut connection, get()), respond(&mut backend, OK));
            assert!(connection.enter_idle());
            backend.write_all(OK.as_bytes()).await.unwrap();
            if is_reused_at_once {
                let (mut request, _frames) = upload();
                let failed = connection.send(&mut request).now_or_never().unwrap().unwrap_err();
                assert!(failed.is_unsent && request.body.is_some());
            }
            assert_eq!(backend.read(&mut [0]).await.unwrap(), 0);
            assert!(connection.is_closed());
        }
    }

    #[tokio::test]
    async fn an_upload_continues_while_the_response_is_not_read() {
        let ((mut connection, mut backend), (mut request, frames)) = (connect(1024), upload());
        assert!(tokio::join!(connection.send(&mut request), respond(&mut backend, OK)).0.is_ok());
        frames.send(Ok(Frame::data(vec![b'x'; 100_000].into()))).unwrap();
        drop(frames);
        read_until(&mut backend, "x\r\n0\r\n\r\n").await;
        assert_eq!((&mut connection).collect().await.unwrap().to_bytes(), "ok");
        assert!(connection.enter_idle());
        poll_fn(|cx| connection.poll_upload(cx)).await.unwrap();
    }

    #[tokio::test]
    async fn a_failed_upload_fails_the_response_and_is_not_terminated() {
        let ((mut connection, mut backend), (mut request, frames)) = (connect(1024), upload());
        assert!(tokio::join!(connection.send(&mut request), respond(&mut backend, &OK[..OK.len() - 1])).0.is_ok());
        frames.send(Err("the client disconnected".into())).unwrap();
        assert!((&mut connection).collect().await.is_err());
        assert_eq!(backend.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn a_backend_may_respond_and_close_before_it_has_read_the_upload() {
        for (response, is_complete) in [(OK, true), ("HTTP/1.1 200 OK\r\n\r\nperhaps truncated", false)] {
            let ((mut connection, mut backend), (request, frames)) = (connect(1024), upload());
            frames.send(Ok(Frame::data(vec![b'x'; 100_000].into()))).unwrap();
            let closing = async move { respond(&mut backend, response).await };
            assert_eq!(tokio::join!(fetch(&mut connection, request), closing).0.is_some(), is_complete);
            assert!(!connection.enter_idle());
        }
    }
}
