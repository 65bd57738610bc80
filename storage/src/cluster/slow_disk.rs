//! Adapts the timeouts and the batching to a disk that takes seconds to flush, as SD cards do.
//!
//! Only a finished flush counts, so that a disk that hangs gets no extra time.

use std::time::Duration;

use super::{Cluster, Timing};

/// A write waits for the batch before it, and each batch is flushed by the leader and then by a follower. This is twice
/// that many flushes.
const FLUSHES_PER_REQUEST: u32 = 8;

/// Zero for a fast disk. The upper limit keeps one very long flush from delaying requests after the disk has recovered.
fn flush_allowance(last_flush: Duration, timing: &Timing) -> Duration {
    if last_flush < timing.heartbeat { Duration::ZERO } else { last_flush.min(timing.answer / 4) }
}

impl Cluster {
    /// The duration of the latest flush, if it was slow.
    pub(crate) fn slow_flush(&self) -> Option<Duration> {
        Some(self.files.last_flush()).filter(|took| *took >= self.timing.heartbeat)
    }

    /// The extra time that timeouts allow for each flush.
    pub(crate) fn flush_allowance(&self) -> Duration {
        flush_allowance(self.files.last_flush(), &self.timing)
    }

    /// The timeout of a client request.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.timing.request + self.flush_allowance() * FLUSHES_PER_REQUEST
    }

    /// How long the leader delays coalesced writes. A slow disk has used up that time already.
    pub(crate) fn hold(&self) -> Duration {
        self.timing.hold.saturating_sub(self.flush_allowance() * 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_very_long_flush_extends_the_timeouts_only_up_to_a_limit() {
        let allowance = |millis| flush_allowance(Duration::from_millis(millis), &Timing::default()).as_millis();
        assert_eq!([20, 2000, 300_000].map(allowance), [0, 2000, 2500]);
    }
}
