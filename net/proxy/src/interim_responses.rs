//! Forwards interim responses, such as 103 Early Hints, from HTTP/1.1 backends to HTTP/1.1 clients.
//!
//! hyper's server cannot send them, so [`InterimStream`] writes them between hyper's own writes. It starts one only when
//! hyper flushes the stream, which hyper does only with an empty write buffer. An interim response that could not be
//! started before the final response is dropped.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use futures::task::AtomicWaker;
use http::{HeaderMap, Request, StatusCode, header};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::connection_usage::{ConnectionUsage, lock};
use super::headers;
use super::in_flight::InFlight;

/// The size limit of all interim responses to one request.
const MAX_BYTES: usize = 16 << 10;

/// The interim responses that wait for a client connection.
#[derive(Default)]
pub(crate) struct InterimQueue {
    state: Mutex<QueueState>,
    /// The task of the client connection.
    task: AtomicWaker,
}

#[derive(Default)]
struct QueueState {
    /// The number of the current request. The backend of an earlier request may still send interim responses.
    request: u64,
    /// How many more bytes the current request may queue. Zero if no request can take interim responses.
    allowance: usize,
    queued: Vec<u8>,
}

impl InterimQueue {
    /// Accepts interim responses until `response` is ready.
    pub(crate) async fn accept_during<F: Future + Unpin>(&self, mut response: F) -> F::Output {
        self.reset(MAX_BYTES);
        let response = poll_fn(|cx| {
            self.task.register(cx.waker());
            Pin::new(&mut response).poll(cx)
        })
        .await;
        let has_queued = !lock(&self.state).queued.is_empty();
        if has_queued {
            // hyper flushes the stream before it polls again.
            tokio::task::yield_now().await;
        }
        self.reset(0);
        response
    }

    fn reset(&self, allowance: usize) {
        let mut state = lock(&self.state);
        *state = QueueState { request: state.request + 1, allowance, queued: Vec::new() };
    }

    /// Returns whether the response was queued.
    fn push(&self, request: u64, response: &[u8]) -> bool {
        let mut state = lock(&self.state);
        if state.request != request || state.allowance < response.len() {
            return false;
        }
        state.allowance -= response.len();
        state.queued.extend_from_slice(response);
        drop(state);
        self.task.wake();
        true
    }
}

/// Makes a request to a backend pass its interim responses to the client of `in_flight`.
pub(crate) fn forwarding<B>(mut request: Request<B>, in_flight: &Arc<InFlight>) -> Request<B> {
    let state = lock(&in_flight.connection.interim.state);
    let (number, is_accepted) = (state.request, state.allowance > 0);
    drop(state);
    if is_accepted {
        let in_flight = Arc::downgrade(in_flight);
        hyper::ext::on_informational(&mut request, move |response| {
            // hyper itself responds to `Expect: 100-continue`.
            let Some(in_flight) = in_flight.upgrade().filter(|_| response.status() != StatusCode::CONTINUE) else {
                return;
            };
            let response = serialize(response.status(), response.headers().clone());
            if in_flight.connection.interim.push(number, &response) {
                in_flight.hold(response.len());
            }
        });
    }
    request
}

fn serialize(status: StatusCode, mut fields: HeaderMap) -> Vec<u8> {
    headers::strip(&mut fields);
    fields.remove(header::CONTENT_LENGTH);
    let reason = status.canonical_reason().unwrap_or_default();
    let mut response = format!("HTTP/1.1 {} {reason}\r\n", status.as_str()).into_bytes();
    for (name, value) in &fields {
        response.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    response.extend_from_slice(b"\r\n");
    response
}

/// The decrypted stream of an HTTP/1 connection.
pub(crate) struct InterimStream<S> {
    stream: S,
    usage: Arc<ConnectionUsage>,
    /// The rest of the interim responses that were started. Nothing else is written before it.
    unwritten: Bytes,
}

impl<S: AsyncWrite + Unpin> InterimStream<S> {
    pub(crate) fn new(stream: S, usage: &Arc<ConnectionUsage>) -> Self {
        Self { stream, usage: Arc::clone(usage), unwritten: Bytes::new() }
    }

    fn poll_unwritten(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unwritten.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.unwritten.advance(count),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for InterimStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for InterimStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_unwritten(cx))?;
        Pin::new(&mut self.stream).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_unwritten(cx))?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unwritten(cx))?;
        let queued = std::mem::take(&mut lock(&self.usage.interim.state).queued);
        self.unwritten = queued.into();
        ready!(self.poll_unwritten(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::*;

    const HINT: &str = "HTTP/1.1 103 Early Hints\r\nlink: </a.css>; rel=preload\r\n\r\n";
    const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok";

    #[tokio::test]
    async fn early_hints_arrive_before_the_backend_responds() {
        let (_proxy, listener, mut arrivals) = handed_over().await;
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(get("/").as_bytes()).await.unwrap();
        let mut backend = arrivals.recv().await.unwrap();
        read_head(&mut backend).await;
        backend.write_all(HINT.as_bytes()).await.unwrap();
        assert_eq!(read_head(&mut client).await, HINT);
        backend.write_all(OK.as_bytes()).await.unwrap();
        assert!(read_head(&mut client).await.starts_with("HTTP/1.1 200 OK"));
    }

    #[tokio::test]
    async fn interim_responses_are_limited_and_not_sent_to_http_1_0_clients() {
        let backend = raw(|mut stream| async move {
            read_head(&mut stream).await;
            let response = format!("HTTP/1.1 100 Continue\r\n\r\n{}{OK}", HINT.repeat(1000));
            stream.write_all(response.as_bytes()).await.unwrap();
        });
        let (_proxy, listener) = proxy(table(&[backend.await], Protocol::Http, Options::default())).await;
        let response = exchange(&listener, &get("/")).await;
        let hints = HINT.repeat(super::MAX_BYTES / HINT.len());
        assert!(response.starts_with(&(hints + "HTTP/1.1 200 OK")), "{response}");
        let response = exchange(&listener, &get("/").replace("HTTP/1.1", "HTTP/1.0")).await;
        assert!(response.starts_with("HTTP/1.0 200 OK"), "{response}");
    }
}
