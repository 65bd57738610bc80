//! Adapts the timeouts and the batching to a disk that takes seconds to flush, as SD cards do.
//!
//! Only a finished flush counts, so that a disk that hangs gets no extra time.

use std::time::Duration;

use super::Cluster;

/// A write waits for the batch before it, and each batch is flushed by the leader and then by a follower. This is twice
/// that many flushes.
const FLUSHES_PER_REQUEST: u32 = 8;

impl Cluster {
    /// The duration of the latest flush, if it was slow.
    pub(crate) fn slow_flush(&self) -> Option<Duration> {
        Some(self.files.last_flush()).filter(|took| *took >= self.timing.heartbeat)
    }

    /// The timeout of a client request.
    pub(crate) fn request_timeout(&self) -> Duration {
        let extra = self.slow_flush().unwrap_or_default() * FLUSHES_PER_REQUEST;
        self.timing.request + extra.min(self.timing.answer * 2)
    }

    /// How long the leader delays coalesced writes. A slow disk has used up that time already.
    pub(crate) fn hold(&self) -> Duration {
        self.timing.hold.saturating_sub(self.slow_flush().unwrap_or_default() * 2)
    }
}
