//! Per-connection memory limits. A client that sends incomplete messages or reads no responses blocks only itself.
//!
//! HTTP/2 flow control bounds unread input ([`STREAM_WINDOW`] per call). This module bounds large requests and
//! responses, pending output, and the numbers of handlers, watches and concurrent large reads.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Calls that one connection may have open at once; a watch stream is one, however many watches it carries.
pub const MAX_CALLS: u32 = 2048;
/// Watches of one connection, over all its streams.
pub const MAX_WATCHES: usize = 131_072;
/// The maximum number of concurrent multi-key reads per connection. Further reads wait.
pub const MAX_READERS: usize = 32;
/// The maximum decoded size of the headers of a call.
pub(super) const MAX_HEADER_BYTES: u32 = 16 << 10;
/// The receive window per call. It is small because a client can fill it on every call.
pub(super) const STREAM_WINDOW: u32 = 64 << 10;
/// Large enough that waiting calls never block the others.
pub(super) const CONNECTION_WINDOW: u32 = MAX_CALLS * STREAM_WINDOW;
/// Requests and responses up to this size are not counted.
pub(super) const SMALL: usize = 16 << 10;
/// The budget for large requests, and separately for large responses.
const BYTES: usize = 64 << 20;
/// The budget for streamed and large responses that wait for the socket.
const PENDING_OUTPUT_BYTES: usize = 256 << 10;
const UNIT: usize = 1 << 10;

#[derive(Debug)]
pub(super) struct Limits {
    calls: Arc<Semaphore>,
    pending_output: Arc<Semaphore>,
    incoming: Arc<Semaphore>,
    outgoing: Arc<Semaphore>,
    readers: Arc<Semaphore>,
    watches: Arc<Semaphore>,
}

impl Default for Limits {
    fn default() -> Self {
        let of = |permits| Arc::new(Semaphore::new(permits));
        Self {
            calls: of(MAX_CALLS as usize),
            pending_output: of(PENDING_OUTPUT_BYTES / UNIT),
            incoming: of(BYTES / UNIT),
            outgoing: of(BYTES / UNIT),
            readers: of(MAX_READERS),
            watches: of(MAX_WATCHES),
        }
    }
}

/// Reserves `bytes` of the budget, or the whole budget if `bytes` exceeds it.
async fn reserve(of: &Arc<Semaphore>, bytes: usize) -> Option<OwnedSemaphorePermit> {
    if bytes <= SMALL {
        return None;
    }
    let units = u32::try_from((bytes / UNIT).min(BYTES / UNIT)).unwrap_or(u32::MAX);
    // The semaphore is never closed.
    of.clone().acquire_many_owned(units).await.ok()
}

impl Limits {
    /// Returns `None` if the connection has too many calls. `h2` stops counting a stream when the client resets it, but
    /// its handler may still run (the Rapid Reset attack).
    pub(super) fn call(&self) -> Option<OwnedSemaphorePermit> {
        self.calls.clone().try_acquire_owned().ok()
    }

    /// Reserves the space for one DATA frame.
    pub(super) async fn pending_output(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let units = u32::try_from(bytes.div_ceil(UNIT)).ok()?;
        self.pending_output.clone().acquire_many_owned(units).await.ok()
    }

    pub(super) async fn incoming(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        reserve(&self.incoming, bytes).await
    }

    pub(super) async fn outgoing(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        reserve(&self.outgoing, bytes).await
    }

    pub(super) async fn reading(&self) -> Option<OwnedSemaphorePermit> {
        self.readers.clone().acquire_owned().await.ok()
    }

    /// Returns `None` if the connection has too many watches.
    pub(super) fn watch(&self) -> Option<OwnedSemaphorePermit> {
        self.watches.clone().try_acquire_owned().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_permits_are_limited_and_released() {
        let limits = Limits::default();
        let mut held: Vec<_> = (0..MAX_WATCHES).map(|_| limits.watch().expect("there is room")).collect();
        assert!(limits.watch().is_none());
        held.pop();
        assert!(limits.watch().is_some());
    }

    #[tokio::test]
    async fn oversized_message_takes_the_whole_budget() {
        let limits = Limits::default();
        assert!(limits.outgoing(SMALL).await.is_none());
        let all = limits.outgoing(10 * BYTES).await.expect("room");
        assert_eq!((all.num_permits(), limits.outgoing.available_permits()), (BYTES / UNIT, 0));
        assert_eq!(limits.incoming.available_permits(), BYTES / UNIT);
    }
}
