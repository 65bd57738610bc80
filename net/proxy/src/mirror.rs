//! Copies of requests for other backends, whose answers nobody hears. A copy keeps no client waiting: one that is slower than the
//! client is given up, and none is made while many are under way. What waits for backends that do not read is bounded, for all copies
//! together.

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
use super::pool::{Place, Pool};

/// Copies under way.
const MOST: usize = 256;
/// Pieces of a body that wait for its copy to be sent.
const PIECES: usize = 64;
/// Bytes of bodies that wait for their copies to be sent.
const BYTES: usize = 32 << 20;
const CONNECTING: Duration = Duration::from_secs(5);
/// For a copy and its answer.
const PATIENCE: Duration = Duration::from_secs(60);

/// What is sent of a body; none: that was all.
type Piece = Option<Frame<Bytes>>;

pub(crate) struct Mirrors {
    pool: Arc<Pool>,
    room: Arc<Semaphore>,
    /// For bytes.
    memory: Arc<Semaphore>,
}

impl Mirrors {
    pub(crate) fn new(pool: Arc<Pool>) -> Self {
        Self { pool, room: Arc::new(Semaphore::new(MOST)), memory: Arc::new(Semaphore::new(BYTES)) }
    }

    /// Sends a copy, whose body `copies` get from now on; `None`: there is no body.
    pub(crate) fn begin(&self, place: Place, head: Parts, copies: Option<&mut Copies>) {
        let Ok(permit) = Arc::clone(&self.room).try_acquire_owned() else { return };
        let body = copies.map_or_else(body::empty, |copies| {
            let (sender, receiver) = mpsc::channel(PIECES);
            copies.0.push(Copy { pieces: sender, memory: Arc::clone(&self.memory) });
            Received(receiver).boxed_unsync()
        });
        let (request, pool) = (Request::from_parts(head, body), Arc::clone(&self.pool));
        tokio::spawn(async move {
            if timeout(PATIENCE, deliver(&pool, &place, request)).await.is_err() {
                tracing::debug!(address = %place.address, "a copy of a request is given up");
            }
            drop(permit);
        });
    }
}

async fn deliver(pool: &Pool, place: &Place, mut request: Request<Body>) {
    while let Ok(mut link) = pool.take(place, CONNECTING).await {
        let unanswered = match link.send(request).await {
            Ok(response) => {
                let mut answer = response.into_body();
                while let Some(Ok(_)) = answer.frame().await {}
                return pool.give(link);
            }
            Err(unanswered) => unanswered,
        };
        pool.forget(place);
        // A kept connection that was closed in the meantime.
        match unanswered.request.filter(|_| link.reused) {
            Some(again) => request = *again,
            None => return,
        }
    }
}

/// Who gets the pieces of a body, too.
#[derive(Default)]
pub(crate) struct Copies(Vec<Copy>);

struct Copy {
    pieces: mpsc::Sender<Piece>,
    memory: Arc<Semaphore>,
}

impl Copies {
    pub(crate) fn send(&mut self, frame: &Frame<Bytes>) {
        self.0.retain(|copy| copy.send(frame).is_some());
    }

    pub(crate) fn end(&mut self) {
        for copy in self.0.drain(..) {
            copy.pieces.try_send(None).unwrap_or_default();
        }
    }
}

impl Copy {
    /// `None`: there is no room, and the copy is given up.
    fn send(&self, frame: &Frame<Bytes>) -> Option<()> {
        let piece = match frame.data_ref() {
            Some(data) => Some(Frame::data(self.hold(data)?)),
            None => frame.trailers_ref().cloned().map(Frame::trailers),
        };
        self.pieces.try_send(piece).ok()
    }

    /// The same bytes, which have their room until they are sent or dropped.
    fn hold(&self, data: &Bytes) -> Option<Bytes> {
        let permit = Arc::clone(&self.memory).try_acquire_many_owned(u32::try_from(data.len()).ok()?).ok()?;
        Some(Bytes::from_owner(Held { data: data.clone(), _permit: permit }))
    }
}

struct Held {
    data: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// The body of a copy. It is whole only if somebody says so.
struct Received(mpsc::Receiver<Piece>);

impl http_body::Body for Received {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Poll::Ready(match ready!(self.0.poll_recv(cx)) {
            Some(piece) => piece.map(Ok),
            None => Some(Err("the request broke off, or came too fast".into())),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_waits_for_all_copies_together_is_bounded() {
        let memory = Arc::new(Semaphore::new(10));
        let copy = || {
            let (pieces, receiver) = mpsc::channel(PIECES);
            (Copy { pieces, memory: Arc::clone(&memory) }, receiver)
        };
        let ((one, mut reads), (other, _silent)) = (copy(), copy());
        let mut copies = Copies(vec![one, other]);
        copies.send(&Frame::data(Bytes::from_static(b"12345")));
        assert_eq!((copies.0.len(), memory.available_permits()), (2, 0));
        drop(reads.try_recv().unwrap());
        copies.send(&Frame::data(Bytes::from_static(b"12345")));
        assert_eq!(copies.0.len(), 1, "the copy that nobody reads is given up");
    }
}
