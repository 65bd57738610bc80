//! Request mirroring: sends copies of requests to other backends and discards the responses. A mirror never delays the
//! client: it is aborted if it falls behind, and skipped if too many are in flight. All mirrors share one limit on
//! buffered bytes.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http::request::Parts;
use http_body::Frame;
use http_body_util::BodyExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use super::body::{self, Body, BoxError};
use super::pool::{ConnectTarget, Pool};

const MAX_IN_FLIGHT: usize = 256;
/// Per mirrored request.
const MAX_BUFFERED_FRAMES: usize = 64;
/// For all mirrored requests together.
const MAX_BUFFERED_BYTES: usize = 32 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// For a mirrored request and its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A body frame, or `None` at the end of the body.
type BodyChunk = Option<Frame<Bytes>>;

pub(crate) struct Mirrors {
    pool: Arc<Pool>,
    slots: Arc<Semaphore>,
    /// One permit per buffered byte.
    memory: Arc<Semaphore>,
}

impl Mirrors {
    pub(crate) fn new(pool: Arc<Pool>) -> Self {
        Self {
            pool,
            slots: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            memory: Arc::new(Semaphore::new(MAX_BUFFERED_BYTES)),
        }
    }

    /// Starts a mirrored request and registers it in `copies` to receive the body. `None` means that there is no body.
    pub(crate) fn begin(&self, target: ConnectTarget, head: Parts, copies: Option<&mut MirrorSinks>) {
        let Ok(permit) = Arc::clone(&self.slots).try_acquire_owned() else { return };
        let body = copies.map_or_else(body::empty, |copies| {
            let (sender, receiver) = mpsc::channel(MAX_BUFFERED_FRAMES);
            copies.0.push(MirrorSink { pieces: sender, memory: Arc::clone(&self.memory) });
            MirrorBody(receiver).boxed_unsync()
        });
        let (request, pool) = (Request::from_parts(head, body), Arc::clone(&self.pool));
        tokio::spawn(async move {
            if timeout(REQUEST_TIMEOUT, deliver(&pool, &target, request)).await.is_err() {
                tracing::debug!(address = %target.address, "mirrored request timed out");
            }
            drop(permit);
        });
    }
}

async fn deliver(pool: &Pool, target: &ConnectTarget, mut request: Request<Body>) {
    while let Ok(mut link) = pool.checkout(target, CONNECT_TIMEOUT).await {
        let unanswered = match link.send(request).await {
            Ok(response) => {
                let mut answer = response.into_body();
                while let Some(Ok(_)) = answer.frame().await {}
                return pool.checkin(link);
            }
            Err(unanswered) => unanswered,
        };
        pool.forget(target);
        // The pooled connection was closed in the meantime.
        match unanswered.request.filter(|_| link.reused) {
            Some(again) => request = *again,
            None => return,
        }
    }
}

/// The mirrors that receive a request's body.
#[derive(Default)]
pub(crate) struct MirrorSinks(Vec<MirrorSink>);

struct MirrorSink {
    pieces: mpsc::Sender<BodyChunk>,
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

    /// Charges the bytes to the memory limit until they are sent or dropped.
    fn hold(&self, data: &Bytes) -> Option<Bytes> {
        let permit = Arc::clone(&self.memory).try_acquire_many_owned(u32::try_from(data.len()).ok()?).ok()?;
        Some(Bytes::from_owner(ChargedBytes { data: data.clone(), _permit: permit }))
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
    fn mirrors_share_one_memory_limit() {
        let memory = Arc::new(Semaphore::new(10));
        let copy = || {
            let (pieces, receiver) = mpsc::channel(MAX_BUFFERED_FRAMES);
            (MirrorSink { pieces, memory: Arc::clone(&memory) }, receiver)
        };
        let ((one, mut reads), (other, _silent)) = (copy(), copy());
        let mut copies = MirrorSinks(vec![one, other]);
        copies.send(&Frame::data(Bytes::from_static(b"12345")));
        assert_eq!((copies.0.len(), memory.available_permits()), (2, 0));
        drop(reads.try_recv().unwrap());
        copies.send(&Frame::data(Bytes::from_static(b"12345")));
        assert_eq!(copies.0.len(), 1, "the copy that nobody reads is given up");
    }
}
