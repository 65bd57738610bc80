//! Request mirroring: sends copies of requests to other backends and discards the responses. A mirror never delays the
//! client: it is aborted if it falls behind, and skipped if memory is scarce.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http_body::Frame;
use http_body_util::BodyExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use super::body::BoxError;
use super::budget::cost;
use super::headers;
use super::pool::{BackendRequest, ConnectTarget, Pool};
use super::refusals::Refusal;
use super::serve::ProxyState;

/// How far a mirror may fall behind.
const MAX_BUFFERED_FRAMES: usize = 64;
const MAX_BUFFERED_BYTES: usize = 1 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// For a mirrored request and its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A body frame, or `None` at the end of the body.
type BodyChunk = Option<Frame<Bytes>>;

impl ProxyState {
    /// Starts a mirrored request and registers it in `copies` to receive the body. `None` means that there is no body.
    pub(crate) fn mirror(
        &self,
        (namespace, client): (&str, IpAddr),
        target: ConnectTarget,
        head: Parts,
        copies: Option<&mut MirrorSinks>,
    ) {
        let length = head.headers.get(http::header::CONTENT_LENGTH).and_then(|text| text.to_str().ok()?.parse().ok());
        let buffer = copies.as_ref().map_or(0, |_| length.unwrap_or(usize::MAX).min(MAX_BUFFERED_BYTES));
        let bytes = cost::REQUEST + cost::BACKEND_BUFFER + headers::size(&head.headers) + buffer;
        if !self.budget.has_spare(bytes) {
            return self.budget.refusals.count(Refusal::Mirror, client, Some(namespace));
        }
        let Ok(reservation) = self.budget.reserve(namespace, client, bytes) else { return };
        let body = copies.map(|copies| {
            let (sender, receiver) = mpsc::channel(MAX_BUFFERED_FRAMES);
            copies.0.push(MirrorSink { pieces: sender, memory: Arc::new(Semaphore::new(buffer)) });
            MirrorBody(receiver).boxed_unsync()
        });
        let (request, pool) = (BackendRequest::new(head, body), Arc::clone(&self.pool));
        tokio::spawn(async move {
            let delivery = timeout(REQUEST_TIMEOUT, deliver(&pool, &target, request));
            if let Some(Err(_)) = reservation.evicted.run_until_cancelled(delivery).await {
                tracing::debug!(address = %target.endpoint.address, "mirrored request timed out");
            }
            drop(reservation);
        });
    }
}

async fn deliver(pool: &Arc<Pool>, target: &ConnectTarget, mut request: BackendRequest<'_>) {
    while let Ok(mut link) = pool.checkout(target.clone(), CONNECT_TIMEOUT).await {
        let Err(unanswered) = link.send(&mut request).await else {
            while let Some(Ok(_)) = link.frame().await {}
            return pool.checkin(link);
        };
        pool.forget(target);
        // Try again only if the pooled connection was closed in the meantime.
        if !(unanswered.is_unsent && link.reused) {
            return;
        }
    }
}

/// The mirrors that receive a request's body.
#[derive(Default)]
pub(crate) struct MirrorSinks(Vec<MirrorSink>);

struct MirrorSink {
    pieces: mpsc::Sender<BodyChunk>,
    /// One permit for each byte that is reserved for this mirror's body.
    memory: Arc<Semaphore>,
}

impl MirrorSinks {
    pub(crate) fn send(&mut self, frame: &Frame<Bytes>) {
        self.0.retain(|copy| copy.send(frame).is_some());
    }

    pub(crate) fn end(&mut self) {
        for copy in self.0.drain(..) {
            copy.pieces.try_send(None).unwrap_or_default();
        }
    }
}

impl MirrorSink {
    /// Returns `None` if the buffer is full, which aborts the mirror.
    fn send(&self, frame: &Frame<Bytes>) -> Option<()> {
        let piece = match frame.data_ref() {
            Some(data) => Some(Frame::data(self.hold(data)?)),
            None => frame.trailers_ref().cloned().map(Frame::trailers),
        };
        self.pieces.try_send(piece).ok()
    }

    /// Copies the bytes, because a small frame would keep a large read buffer alive.
    fn hold(&self, data: &Bytes) -> Option<Bytes> {
        let permit = Arc::clone(&self.memory).try_acquire_many_owned(u32::try_from(data.len()).ok()?).ok()?;
        Some(Bytes::from_owner(ChargedBytes { data: Bytes::copy_from_slice(data), _permit: permit }))
    }
}

struct ChargedBytes {
    data: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// The body of a mirrored request. It fails unless the sender marks its end.
struct MirrorBody(mpsc::Receiver<BodyChunk>);

impl http_body::Body for MirrorBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Poll::Ready(match ready!(self.0.poll_recv(cx)) {
            Some(piece) => piece.map(Ok),
            None => Some(Err("the original request was aborted, or the mirror fell behind".into())),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_that_falls_behind_is_aborted() {
        let copy = || {
            let (pieces, receiver) = mpsc::channel(MAX_BUFFERED_FRAMES);
            (MirrorSink { pieces, memory: Arc::new(Semaphore::new(5)) }, receiver)
        };
        let ((one, mut reads), (other, _silent)) = (copy(), copy());
        let mut copies = MirrorSinks(vec![one, other]);
        copies.send(&Frame::data(Bytes::from_static(b"12345")));
        assert_eq!(copies.0.len(), 2);
        drop(reads.try_recv().unwrap());
        copies.send(&Frame::data(Bytes::from_static(b"12345")));
        assert_eq!(copies.0.len(), 1, "the copy that nobody reads is given up");
    }

    #[tokio::test]
    async fn a_silent_mirror_does_not_make_requests_fail() {
        use crate::tests::*;

        let silent = TcpListener::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
        let mirrors = vec![Mirror { backend: "copy".to_owned(), protocol: Protocol::Http, part: 1, total: 1 }];
        let mut table = table(&[backend(false).await], Protocol::Http, Options { mirrors, ..Options::default() });
        table.backends.insert("copy".to_owned(), vec![silent.local_addr().unwrap()]);
        let (proxy, listener) = proxy(table).await;
        let proxy = proxy.with_memory_budget(1 << 20);
        for _ in 0..20 {
            assert!(exchange(&listener, &get("/")).await.starts_with("HTTP/1.1 200"));
        }
        assert!(proxy.metrics().contains("rk_ingress_refusals_total{reason=\"mirror\"}"));
    }
}
