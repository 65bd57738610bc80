//! Forwards interim responses, such as 103 Early Hints, from HTTP/1.1 backends to HTTP/1.1 clients.
//!
//! hyper's server cannot send them, so [`InterimStream`] writes them between hyper's own writes. It starts one only when
//! hyper flushes the stream, which hyper does only with an empty write buffer. An interim response that could not be
//! started before the final response is dropped.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use http::{HeaderMap, StatusCode, Version, header, response};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::connection_usage::ConnectionUsage;
use super::headers;
use super::in_flight::InFlight;

/// The size limit of all interim responses to one request.
const MAX_BYTES: usize = 16 << 10;

/// The interim responses that wait for a client connection. Only the connection's own task uses it: hyper polls the
/// request's future there, and then flushes the stream.
#[derive(Default)]
pub(crate) struct InterimQueue {
    queued: Mutex<Vec<u8>>,
    /// Saves the lock on each flush.
    has_queued: AtomicBool,
}

impl InterimQueue {
    /// Call before the final response is passed to hyper.
    pub(crate) async fn finish(&self) {
        if self.has_queued.load(Ordering::Relaxed) {
            // hyper flushes the stream before it polls again.
            tokio::task::yield_now().await;
            self.take();
        }
    }

    fn take(&self) -> Vec<u8> {
        self.has_queued.store(false, Ordering::Relaxed);
        std::mem::take(&mut self.queued.lock())
    }
}

/// Passes the interim responses to one request to its client.
pub(crate) struct InterimSender<'a> {
    in_flight: &'a InFlight,
    /// How many more bytes the request may queue.
    allowance: usize,
}

impl<'a> InterimSender<'a> {
    /// `None` if the client cannot get interim responses.
    pub(crate) fn new(in_flight: &'a InFlight) -> Option<Self> {
        (in_flight.version == Version::HTTP_11).then_some(Self { in_flight, allowance: MAX_BYTES })
    }

    pub(crate) fn send(&mut self, head: response::Parts) {
        // hyper itself responds to `Expect: 100-continue`.
        if head.status == StatusCode::CONTINUE {
            return;
        }
        let (response, queue) = (serialize(head.status, head.headers), &self.in_flight.connection.interim);
        let Some(allowance) = self.allowance.checked_sub(response.len()) else { return };
        self.allowance = allowance;
        self.in_flight.hold(response.len());
        queue.queued.lock().extend_from_slice(&response);
        queue.has_queued.store(true, Ordering::Relaxed);
    }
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
        if self.usage.interim.has_queued.load(Ordering::Relaxed) {
            self.unwritten = self.usage.interim.take().into();
            ready!(self.poll_unwritten(cx))?;
        }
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
