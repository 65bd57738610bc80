//! Limits what clients can hold in the proxy by not reading their responses.
//!
//! A response is *waiting* while the proxy has body data for it that is not yet written to the client's socket. A response that
//! only waits for its backend (a long poll, an idle gRPC stream) is not waiting, and neither is an upgraded connection.
//!
//! - The proxy stops reading from the backend while a response has [`HIGH_WATERMARK`] unwritten bytes.
//! - All waiting responses share [`MEMORY_LIMIT`]. Above it, the proxy closes the client connection of the response that has made
//!   no progress for the longest time. Only closing the connection frees the data that is queued in the HTTP/2 library.
//! - A response that makes no progress for [`DEADLINE`] is aborted. Other streams of its HTTP/2 connection continue.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Version;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::body::{Body, BoxError};
use super::pool::READ_BUFFER;

const MEMORY_LIMIT: usize = 256 << 20;
const DEADLINE: Duration = Duration::from_secs(5 * 60);
const HIGH_WATERMARK: usize = 32 << 10;
/// A smaller chunk counts as this many bytes, because it keeps the buffer that it was read into alive.
const MIN_CHUNK_COST: usize = 4 << 10;
/// The estimated memory of a stream and its headers.
const RESPONSE_COST: usize = 16 << 10;
/// The memory of a backend connection: its read buffer, and one chunk that it has read ahead. Because every unfinished response
/// is charged for this, the memory limit also limits backend connections.
const BACKEND_COST: usize = 2 * READ_BUFFER;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The waiting responses of all client connections.
pub(crate) struct Backlog {
    memory_limit: usize,
    deadline: Duration,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    /// Ordered by the time of the last progress, oldest first.
    responses: BTreeMap<u64, WaitingResponse>,
    next_key: u64,
    total_cost: usize,
}

struct WaitingResponse {
    tracker: Weak<Tracker>,
    cost: usize,
    since: Instant,
}

impl Waiting {
    fn insert(&mut self, response: WaitingResponse) -> u64 {
        self.next_key += 1;
        self.total_cost += response.cost;
        self.responses.insert(self.next_key, response);
        self.next_key
    }

    fn remove(&mut self, key: u64) -> Option<WaitingResponse> {
        self.responses.remove(&key).inspect(|response| self.total_cost -= response.cost)
    }

    /// Removes the oldest response for as long as `condition` holds for it and for the total cost.
    fn remove_while(&mut self, condition: impl Fn(&WaitingResponse, usize) -> bool) -> Vec<Weak<Tracker>> {
        let mut removed = Vec::new();
        while let Some((&key, oldest)) = self.responses.first_key_value()
            && condition(oldest, self.total_cost)
        {
            removed.extend(self.remove(key).map(|response| response.tracker));
        }
        removed
    }
}

impl Default for Backlog {
    fn default() -> Self {
        Self::new(MEMORY_LIMIT, DEADLINE)
    }
}

impl Backlog {
    pub(crate) fn new(memory_limit: usize, deadline: Duration) -> Self {
        Self { memory_limit, deadline, waiting: Mutex::default() }
    }

    /// Applies the limits to a response body. Cancelling `disconnect` must close the client's connection.
    pub(crate) fn track(self: &Arc<Self>, body: Body, version: Version, disconnect: CancellationToken) -> Body {
        if body.is_end_stream() {
            return body;
        }
        let (backlog, source) = (Arc::clone(self), Mutex::new(Some(body)));
        TrackedBody(Arc::new(Tracker { backlog, version, disconnect, source, progress: Mutex::default() }))
            .boxed_unsync()
    }

    /// Aborts responses that miss the deadline. This needs its own task, because nothing polls the body of a blocked response.
    pub(crate) async fn enforce_deadline(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.deadline / 10).await;
            let expired = lock(&self.waiting).remove_while(|response, _| response.since.elapsed() >= self.deadline);
            expired.iter().filter_map(Weak::upgrade).for_each(|tracker| tracker.abort());
        }
    }
}

/// The state of one response. Its body and its unwritten chunks share it.
struct Tracker {
    backlog: Arc<Backlog>,
    version: Version,
    disconnect: CancellationToken,
    /// `None` after the response was aborted or dropped.
    source: Mutex<Option<Body>>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    unwritten: usize,
    holds_backend: bool,
    /// The key in [`Waiting::responses`].
    key: Option<u64>,
    /// The task that waits for `unwritten` to fall below the high watermark.
    waker: Option<Waker>,
}

impl Tracker {
    /// Applies `change`, moves the response to the end of the backlog, and enforces the memory limit.
    fn update(self: &Arc<Self>, change: impl FnOnce(&mut Progress)) {
        let mut progress = lock(&self.progress);
        change(&mut progress);
        let mut waiting = lock(&self.backlog.waiting);
        if let Some(key) = progress.key.take() {
            waiting.remove(key);
        }
        if progress.unwritten > 0 && !self.disconnect.is_cancelled() {
            let cost = progress.unwritten + RESPONSE_COST + if progress.holds_backend { BACKEND_COST } else { 0 };
            let response = WaitingResponse { tracker: Arc::downgrade(self), cost, since: Instant::now() };
            progress.key = Some(waiting.insert(response));
        }
        let evicted = waiting.remove_while(|_, total_cost| total_cost > self.backlog.memory_limit);
        let waker = progress.waker.take();
        drop((waiting, progress));
        if let Some(waker) = waker {
            waker.wake();
        }
        evicted.iter().filter_map(Weak::upgrade).for_each(|tracker| tracker.disconnect.cancel());
    }

    /// Releases the backend connection. An HTTP/2 client gets a stream reset when it reads again; until then, the unwritten chunks
    /// still count against the memory limit.
    fn abort(self: &Arc<Self>) {
        if self.version != Version::HTTP_2 {
            self.disconnect.cancel();
        }
        let source = lock(&self.source).take();
        drop(source);
        self.update(|progress| progress.holds_backend = false);
    }
}

/// A chunk of a body. The HTTP library drops it when it has written the chunk to the socket.
struct Chunk {
    data: Bytes,
    cost: usize,
    tracker: Arc<Tracker>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.tracker.update(|progress| progress.unwritten -= self.cost);
    }
}

struct TrackedBody(Arc<Tracker>);

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let tracker = &self.0;
        let mut source = lock(&tracker.source);
        let Some(body) = source.as_mut() else {
            return Poll::Ready(Some(Err("the client did not read the response in time".into())));
        };
        let mut progress = lock(&tracker.progress);
        if progress.unwritten >= HIGH_WATERMARK {
            progress.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        drop(progress);
        let frame = ready!(Pin::new(&mut *body).poll_frame(cx));
        let track = |data: Bytes| {
            let cost = data.len().max(MIN_CHUNK_COST);
            tracker.update(|progress| {
                progress.unwritten += cost;
                progress.holds_backend = !body.is_end_stream();
            });
            Bytes::from_owner(Chunk { data, cost, tracker: Arc::clone(tracker) })
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(track))))
    }

    fn is_end_stream(&self) -> bool {
        lock(&self.0.source).as_ref().is_some_and(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        lock(&self.0.source).as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        // Unwritten chunks keep the tracker alive, but they must not keep the backend connection.
        let source = lock(&self.0.source).take();
        drop(source);
        if lock(&self.0.progress).holds_backend {
            self.0.update(|progress| progress.holds_backend = false);
        }
    }
}
