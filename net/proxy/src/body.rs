//! Streams request and response bodies, enforcing the size limit and the idle timeout.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Empty, Full};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::budget::cost;
use super::concurrency_limit::ConcurrencyPermit;
use super::data_frames::CountedBody;
use super::headers;
use super::in_flight::InFlight;
use super::mirror::MirrorSinks;
use super::pool::{Pool, PooledConnection};

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type Body = UnsyncBoxBody<Bytes, BoxError>;

pub(crate) fn empty() -> Body {
    Empty::<Bytes>::new().map_err(BoxError::from).boxed_unsync()
}

pub(crate) fn text(text: impl Into<Bytes>) -> Body {
    Full::new(text.into()).map_err(BoxError::from).boxed_unsync()
}

/// The progress of a request body.
#[derive(Default)]
pub(crate) struct UploadProgress {
    last_frame: Mutex<Option<Instant>>,
    too_large: AtomicBool,
    invalid: AtomicBool,
    waits_for_client: AtomicBool,
}

impl UploadProgress {
    pub(crate) fn last_frame(&self) -> Option<Instant> {
        *self.last_frame.lock()
    }

    /// Whether the backend could take more of the body than the client has sent.
    pub(crate) fn waits_for_client(&self) -> bool {
        self.waits_for_client.load(Ordering::Relaxed)
    }

    pub(crate) fn was_too_large(&self) -> bool {
        self.too_large.load(Ordering::Relaxed)
    }

    /// Whether the client sent a malformed or incomplete body.
    pub(crate) fn was_invalid(&self) -> bool {
        self.invalid.load(Ordering::Relaxed)
    }
}

/// A request body that is streamed to the backend.
pub(crate) struct Upload {
    body: CountedBody,
    /// Bytes remaining until the size limit.
    left: u64,
    sent: Arc<UploadProgress>,
    copies: MirrorSinks,
    in_flight: Arc<InFlight>,
    /// How much more the backend connection can buffer than is charged.
    uncharged: usize,
}

impl Upload {
    pub(crate) fn new(
        body: CountedBody,
        max_bytes: Option<u64>,
        sent: Arc<UploadProgress>,
        copies: MirrorSinks,
        in_flight: Arc<InFlight>,
    ) -> Self {
        Self { body, left: max_bytes.unwrap_or(u64::MAX), sent, copies, in_flight, uncharged: cost::UPLOAD }
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.in_flight.set_body_unread(false);
    }
}

impl http_body::Body for Upload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.in_flight.set_body_unread(polled.is_ready());
        self.sent.waits_for_client.store(polled.is_pending(), Ordering::Relaxed);
        let mut frame = std::task::ready!(polled);
        match &mut frame {
            Some(Ok(frame)) => frame.trailers_mut().into_iter().for_each(headers::strip_trailers),
            Some(Err(_)) => self.sent.invalid.store(true, Ordering::Relaxed),
            None => {}
        }
        *self.sent.last_frame.lock() = Some(Instant::now());
        let size = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()).map_or(0, Bytes::len);
        let buffered = size.min(self.uncharged);
        self.uncharged -= buffered;
        self.in_flight.hold(buffered);
        match self.left.checked_sub(size as u64) {
            Some(left) => self.left = left,
            None => {
                self.sent.too_large.store(true, Ordering::Relaxed);
                return Poll::Ready(Some(Err("the request body exceeds the size limit".into())));
            }
        }
        if let Some(Ok(frame)) = &frame {
            self.copies.send(frame);
        }
        if frame.is_none() || self.body.is_end_stream() {
            self.copies.end();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that is streamed to the client. The backend connection returns to the pool afterwards.
pub(crate) struct Download {
    /// `None` only while it is dropped.
    link: Option<PooledConnection>,
    idle_timeout: Duration,
    /// Set while the backend is silent.
    deadline: Option<Instant>,
    pool: Arc<Pool>,
    _held: Option<ConcurrencyPermit>,
}

impl Download {
    pub(crate) fn new(
        link: PooledConnection,
        idle_timeout: Duration,
        pool: Arc<Pool>,
        held: Option<ConcurrencyPermit>,
    ) -> Self {
        Self { link: Some(link), idle_timeout, deadline: None, pool, _held: held }
    }
}

impl http_body::Body for Download {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        let Some(link) = &mut this.link else { return Poll::Ready(None) };
        if let Poll::Ready(frame) = Pin::new(&mut *link).poll_frame(cx) {
            this.deadline = None;
            return Poll::Ready(frame);
        }
        let deadline = *this.deadline.get_or_insert_with(|| Instant::now() + this.idle_timeout);
        std::task::ready!(link.timer.poll_until(deadline, cx));
        Poll::Ready(Some(Err("timed out reading the response body from the backend".into())))
    }

    fn is_end_stream(&self) -> bool {
        self.link.as_ref().is_none_or(PooledConnection::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.link.as_ref().map(PooledConnection::size_hint).unwrap_or_default()
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        if let Some(link) = self.link.take() {
            self.pool.checkin(link);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::*;

    fn chunked(body: &str) -> String {
        get("/").replace("close", "close\r\nTransfer-Encoding: chunked\r\nTrailer: X-Real-Ip") + body
    }

    #[tokio::test]
    async fn request_trailers_do_not_reach_an_http1_backend() {
        let (_proxy, listener, mut arrivals) = handed_over().await;
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(chunked("1\r\na\r\n0\r\nX-Real-Ip: 192.0.2.1\r\n\r\n").as_bytes()).await.unwrap();
        let mut backend = arrivals.recv().await.unwrap();
        assert!(!read_head(&mut backend).await.to_lowercase().contains("trailer"));
        assert_eq!(read_head(&mut backend).await, "1\r\na\r\n0\r\n\r\n");
    }

    #[tokio::test]
    async fn an_http2_backend_gets_no_forwarding_headers_as_trailers() {
        let (_proxy, listener) = proxy(table(&[backend(true).await], Protocol::H2c, Options::default())).await;
        let stream = TokioIo::new(TcpStream::connect(listener.address()).await.unwrap());
        let (mut sender, connection) = client2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        let names = ["checksum", "x-real-ip", "x_forwarded.for", "forwarded", "proxy"];
        let trailers = names.map(|name| (header::HeaderName::from_static(name), HeaderValue::from(1)));
        let frames = [Frame::data(Bytes::from("a")), Frame::trailers(trailers.into_iter().collect())];
        let body = StreamBody::new(futures::stream::iter(frames.map(Ok::<_, Infallible>)));
        let response = sender.send_request(Request::post("http://shop.example/").body(body).unwrap()).await.unwrap();
        let echoed = response.into_body().collect().await.unwrap();
        assert_eq!(echoed.trailers().unwrap().keys().collect::<Vec<_>>(), ["checksum"]);
    }

    #[tokio::test]
    async fn a_malformed_chunk_gets_400() {
        let (_proxy, listener, _arrivals) = handed_over().await;
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(chunked("1\r\na\r\nx\r\n").as_bytes()).await.unwrap();
        assert!(read_head(&mut client).await.starts_with("HTTP/1.1 400"));
    }
}
