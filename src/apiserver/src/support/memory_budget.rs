//! The memory budget for network requests, accounted per user: incoming bodies, their parsed trees, unsent responses
//! and watches. The total never exceeds [`TOTAL_BUDGET`]; the manual's page on limits gives the bound for the whole
//! process.
//!
//! A user may hold at most three times the memory that remains free. So a single client can use most of the budget, and
//! the next client always finds some, however many requests the first has in flight. A request that does not fit gets
//! HTTP 429. The handler applies this; in-process components limit themselves and bypass it.

mod tree_size;
mod yaml_aliases;

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::StreamExt;
use http::Response;
use http_body::{Frame, SizeHint};
use objects::status::Status;
use parking_lot::{Mutex, MutexGuard};

pub(crate) use self::tree_size::{MAX_ESTIMATE, body_tree_size as tree_of, check_depth, json_tree_size};
use crate::support::body::{Body, BoxError, RequestBody, request_body};

/// The budget for all requests together.
const TOTAL_BUDGET: usize = 256 << 20;
/// The most that one request can hold under the sharing rule.
pub(crate) const MAX_REQUEST_BYTES: usize = TOTAL_BUDGET / 4 * 3;
/// The base cost of a request: its task, headers, share of the connection's buffers, and small documents.
const BASE_REQUEST_BYTES: usize = 16 << 10;
/// The Retry-After value of a rejection.
const RETRY_AFTER_SECONDS: u32 = 1;

/// The memory budget that all network requests share.
pub(crate) struct MemoryBudget {
    state: Mutex<BudgetState>,
    hasher: RandomState,
}

struct BudgetState {
    free: usize,
    /// Reserved bytes, by the hash of the user name.
    reserved: HashMap<u64, usize>,
}

impl BudgetState {
    fn take(&mut self, owner: u64, bytes: usize) -> bool {
        let reserved = self.reserved.get(&owner).copied().unwrap_or(0) + bytes;
        let fits = self.free.checked_sub(bytes).is_some_and(|left| reserved <= left.saturating_mul(3));
        if fits {
            self.free -= bytes;
            self.reserved.insert(owner, reserved);
        }
        fits
    }

    fn release(&mut self, owner: u64, bytes: usize) {
        self.free += bytes;
        if let Some(reserved) = self.reserved.get_mut(&owner) {
            *reserved = reserved.saturating_sub(bytes);
            if *reserved == 0 {
                self.reserved.remove(&owner);
            }
        }
    }
}

impl MemoryBudget {
    pub(crate) fn new() -> Arc<MemoryBudget> {
        let state = BudgetState { free: TOTAL_BUDGET, reserved: HashMap::new() };
        Arc::new(MemoryBudget { state: Mutex::new(state), hasher: RandomState::new() })
    }

    /// Reserves the base cost for a new request of this user.
    pub(crate) fn reserve(self: &Arc<Self>, user: &str) -> Result<Arc<MemoryReservation>, Status> {
        let owner = self.hasher.hash_one(user);
        let (bytes, buffered, rejected) = (AtomicUsize::new(0), AtomicUsize::new(0), AtomicBool::new(false));
        let reservation = MemoryReservation { memory: self.clone(), owner, bytes, buffered, rejected };
        reservation.grow(BASE_REQUEST_BYTES)?;
        Ok(Arc::new(reservation))
    }

    fn state(&self) -> MutexGuard<'_, BudgetState> {
        self.state.lock()
    }
}

/// The memory of one request. It is released on drop, which happens when the last part of the response is sent.
pub(crate) struct MemoryReservation {
    memory: Arc<MemoryBudget>,
    owner: u64,
    bytes: AtomicUsize,
    /// Bytes that are released with their buffers instead of with the request.
    buffered: AtomicUsize,
    rejected: AtomicBool,
}

impl MemoryReservation {
    /// Reserves more memory, or returns the error for the client.
    pub(crate) fn grow(&self, bytes: usize) -> Result<(), Status> {
        self.take(bytes, &self.bytes)
    }

    /// Releases memory while the request continues.
    pub(crate) fn shrink(&self, bytes: usize) {
        self.release(bytes, &self.bytes);
    }

    /// Charges a buffer to this reservation until its last reference is dropped.
    pub(crate) fn track(self: &Arc<Self>, bytes: Bytes) -> Result<Bytes, Status> {
        let counted = bytes.len();
        self.take(counted, &self.buffered)?;
        Ok(Bytes::from_owner(TrackedBuffer { bytes, counted, reservation: self.clone() }))
    }

    fn take(&self, bytes: usize, part: &AtomicUsize) -> Result<(), Status> {
        let all = bytes.saturating_add(self.bytes.load(Ordering::Relaxed) + self.buffered.load(Ordering::Relaxed));
        if all > MAX_REQUEST_BYTES {
            let why = format!(
                "this request needs about {} MiB of memory, but the limit per request is {} MiB",
                all >> 20,
                MAX_REQUEST_BYTES >> 20
            );
            return Err(Status::too_large(&format!("{why}: request less data at once")));
        }
        if self.memory.state().take(self.owner, bytes) {
            part.fetch_add(bytes, Ordering::Relaxed);
            return Ok(());
        }
        self.rejected.store(true, Ordering::Relaxed);
        Err(too_many_requests())
    }

    fn release(&self, bytes: usize, part: &AtomicUsize) {
        // Most responses fit in the base cost, so skip the lock.
        if bytes > 0 {
            part.fetch_sub(bytes, Ordering::Relaxed);
            self.memory.state().release(self.owner, bytes);
        }
    }

    /// Wraps a body so that its bytes are charged as they arrive.
    pub(crate) fn metered(self: &Arc<Self>, body: RequestBody) -> RequestBody {
        request_body(MeteredBody { body, reservation: self.clone() })
    }

    /// The error for a metered body that could not be read: 429 if memory ran out, otherwise the reader's error.
    pub(crate) fn reason(&self, read_error: Status) -> Status {
        if self.rejected.load(Ordering::Relaxed) { too_many_requests() } else { read_error }
    }

    /// Keeps the unsent part of the response charged after the request has executed. A response that fits the existing
    /// reservation is never rejected, because it may report a completed write.
    pub(crate) fn until_sent(self: Arc<Self>, response: Response<Body>) -> Result<Response<Body>, Status> {
        let (head, body) = response.into_parts();
        let body = match body {
            Body::Empty => Body::Empty,
            Body::Full(bytes) => {
                self.resize(bytes.len().max(BASE_REQUEST_BYTES))?;
                Body::Full(Bytes::from_owner(TrackedBuffer { bytes, counted: 0, reservation: self }))
            }
            // A client that reads too slowly is disconnected when others need the memory. A watch can resume where it
            // stopped.
            Body::Stream(chunks) => {
                self.resize(BASE_REQUEST_BYTES)?;
                Body::stream(chunks.map(move |chunk| Ok(self.track(chunk?)?)))
            }
        };
        Ok(Response::from_parts(head, body))
    }

    /// Sets the reservation to exactly `bytes`.
    fn resize(&self, bytes: usize) -> Result<(), Status> {
        let reserved = self.bytes.load(Ordering::Relaxed);
        if bytes > reserved {
            return self.grow(bytes - reserved);
        }
        self.shrink(reserved - bytes);
        Ok(())
    }
}

fn too_many_requests() -> Status {
    Status::too_many_requests("Too many requests, please try again later.", RETRY_AFTER_SECONDS)
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.memory.state().release(self.owner, *self.bytes.get_mut());
    }
}

/// An outgoing buffer, which the transport drops once it is sent.
struct TrackedBuffer {
    bytes: Bytes,
    /// The bytes that are released with this buffer instead of with the request.
    counted: usize,
    reservation: Arc<MemoryReservation>,
}

impl AsRef<[u8]> for TrackedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for TrackedBuffer {
    fn drop(&mut self) {
        self.reservation.release(self.counted, &self.reservation.buffered);
    }
}

/// An incoming request body that is charged as it arrives.
struct MeteredBody {
    body: RequestBody,
    reservation: Arc<MemoryReservation>,
}

impl http_body::Body for MeteredBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Err(status) = self.reservation.grow(data.len())
        {
            return Poll::Ready(Some(Err(status.into())));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flooding_user_leaves_memory_for_others() {
        let memory = MemoryBudget::new();
        let mut flood = Vec::new();
        while let Ok(reservation) = memory.reserve("flood")
            && reservation.grow(1 << 20).is_ok()
        {
            flood.push(reservation);
        }
        assert!((180..=192).contains(&flood.len()), "{}", flood.len());
        assert_eq!(memory.reserve("flood").and_then(|reservation| reservation.grow(1 << 20)).unwrap_err().code(), 429);
        let node = memory.reserve("system:node:a").unwrap();
        node.grow(3 << 20).unwrap();
        drop((flood, node));
        assert_eq!(memory.state().free, TOTAL_BUDGET);
        assert!(memory.state().reserved.is_empty());
    }

    #[test]
    fn oversized_request_is_rejected_permanently() {
        let memory = MemoryBudget::new();
        let reservation = memory.reserve("u").unwrap();
        assert_eq!(reservation.grow(MAX_REQUEST_BYTES + 1).unwrap_err().code(), 413);
        assert!(reservation.grow(MAX_REQUEST_BYTES / 2).is_ok());
        // Reserving it in parts fails too.
        assert_eq!(reservation.grow(MAX_REQUEST_BYTES / 2).unwrap_err().code(), 413);
    }

    #[test]
    fn tracked_buffer_is_charged_until_dropped() {
        let memory = MemoryBudget::new();
        let reservation = memory.reserve("u").unwrap();
        let mut copies: Vec<Bytes> =
            (0..3).map(|_| reservation.track(Bytes::from(vec![0; 1 << 20])).unwrap()).collect();
        let chunks = Body::stream(futures::stream::empty());
        drop(reservation.until_sent(Response::new(chunks)).unwrap());
        assert_eq!(memory.state().free, TOTAL_BUDGET - BASE_REQUEST_BYTES - (3 << 20));
        drop(copies.pop());
        assert_eq!(memory.state().free, TOTAL_BUDGET - BASE_REQUEST_BYTES - (2 << 20));
        drop(copies);
        assert_eq!(memory.state().free, TOTAL_BUDGET);
    }

    #[test]
    fn response_is_charged_until_fully_sent() {
        let memory = MemoryBudget::new();
        let answer = |reservation: Arc<MemoryReservation>| {
            reservation.until_sent(Response::new(Body::from("x".repeat(1 << 20))))
        };
        let reservation = memory.reserve("u").unwrap();
        reservation.grow(5 << 20).unwrap();
        let Body::Full(bytes) = answer(reservation).unwrap().into_body() else { panic!("it is whole") };
        let rest = bytes.slice(900..);
        drop(bytes);
        assert_eq!(memory.state().free, TOTAL_BUDGET - (1 << 20));
        drop(rest);
        assert_eq!(memory.state().free, TOTAL_BUDGET);
        // The budget is exhausted, but this request has already reserved enough.
        let (one, other) = (memory.reserve("u").unwrap(), memory.reserve("u").unwrap());
        one.grow(1 << 20).unwrap();
        let flood: Vec<_> = std::iter::repeat_with(|| memory.reserve("u")).map_while(Result::ok).collect();
        let buffered = answer(one);
        assert!(buffered.is_ok() && answer(other).is_err());
        drop((buffered, flood));
    }

    #[tokio::test]
    async fn disconnects_client_that_does_not_read_its_response() {
        let memory = MemoryBudget::new();
        let endless = futures::stream::repeat_with(|| Ok(Bytes::from(vec![0; 8 << 20])));
        let response = memory.reserve("u").unwrap().until_sent(Response::new(Body::stream(endless))).unwrap();
        let Body::Stream(mut chunks) = response.into_body() else { panic!("it is a stream") };
        let mut unread = Vec::new();
        while let Some(Ok(chunk)) = chunks.next().await {
            unread.push(chunk);
        }
        assert_eq!(unread.len(), 23);
        drop(unread);
        assert!(chunks.next().await.unwrap().is_ok());
    }
}
