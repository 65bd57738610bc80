//! What a client connection holds: its charge, its requests, and the input that the TLS and HTTP libraries have buffered.
//!
//! Those libraries do not report their buffers. All bytes received since the proxy last had no unread request body may
//! still be buffered: as an incomplete handshake, incomplete headers, or data in an HTTP/2 flow-control window. So
//! these bytes are charged, up to what the protocol can buffer.

use std::sync::{Arc, Weak};
use std::time::Duration;

use http::Version;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::budget::{Charge, cost};
use super::in_flight::InFlight;
use super::interim_responses::InterimQueue;

/// The most that a TLS handshake or a request's headers can buffer. Such a buffer does not shrink.
pub(crate) const READ_BUFFER: usize = 64 << 10;

pub(crate) struct ConnectionUsage {
    pub(crate) charge: Arc<Charge>,
    /// Cancelled to close the connection at once.
    pub(crate) disconnect: CancellationToken,
    /// Notified on each HTTP/2 request.
    pub(crate) requested: Notify,
    pub(crate) interim: InterimQueue,
    requests: Mutex<Vec<Weak<InFlight>>>,
    input: Mutex<Input>,
    /// Makes a drain wait for this connection.
    _open: TaskTrackerToken,
}

struct Input {
    limit: usize,
    received: usize,
    charged: usize,
    /// The request bodies that may have buffered data.
    unread_bodies: usize,
}

impl ConnectionUsage {
    pub(crate) fn new(charge: Charge, disconnect: CancellationToken, open: TaskTrackerToken) -> Self {
        let input = Mutex::new(Input { limit: READ_BUFFER, received: 0, charged: 0, unread_bodies: 0 });
        let (charge, interim) = (Arc::new(charge), InterimQueue::default());
        Self { charge, disconnect, requested: Notify::new(), interim, requests: Mutex::default(), input, _open: open }
    }

    /// Call with the size of each read from the socket.
    pub(crate) fn received(&self, bytes: usize) {
        let mut input = self.input.lock();
        input.received = input.limit.min(input.received + bytes);
        let needed = input.received / cost::STEP * cost::STEP;
        if needed > input.charged {
            self.charge.add(needed - input.charged);
            input.charged = needed;
        }
    }

    /// Sets how much input the connection's protocol can buffer.
    pub(crate) fn limit_input(&self, limit: usize) {
        let mut input = self.input.lock();
        input.limit = limit;
        self.trim(&mut input, limit);
    }

    fn trim(&self, input: &mut Input, most: usize) {
        input.received = input.received.min(most);
        if input.charged > most {
            self.charge.release(input.charged - most);
            input.charged = most;
        }
    }

    /// Records whether a request's body may have buffered data, and whether it might before.
    pub(crate) fn set_body_unread(&self, before: bool, now: bool) {
        let mut input = self.input.lock();
        input.unread_bodies = input.unread_bodies + usize::from(now) - usize::from(before);
        if input.unread_bodies == 0 {
            input.received = 0;
        }
    }

    pub(crate) fn register(&self, request: &Arc<InFlight>) {
        let mut requests = self.requests.lock();
        if requests.len() == requests.capacity() {
            requests.retain(|request| request.strong_count() > 0);
        }
        requests.push(Arc::downgrade(request));
        if request.version == Version::HTTP_2 {
            self.requested.notify_one();
        }
    }

    fn requests(&self) -> Vec<Arc<InFlight>> {
        self.requests.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Whether no request is in flight, other than aborted ones.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests().iter().all(|request| request.is_aborted())
    }

    /// Aborts the responses that have made no progress for `deadline`, and returns their number. Also releases the
    /// charge for uploads that have ended.
    pub(crate) fn sweep(&self, deadline: Duration) -> usize {
        let mut input = self.input.lock();
        if input.unread_bodies == 0 {
            self.trim(&mut input, READ_BUFFER);
        }
        drop(input);
        self.requests().iter().filter(|request| request.abort_if_unread(deadline)).count()
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::budget::Budget;

    #[test]
    fn charges_input_that_may_be_buffered() {
        let (budget, disconnect) = (Arc::new(Budget::new(1 << 30)), CancellationToken::new());
        let charge = budget.open([192, 0, 2, 1].into(), 0, disconnect.clone());
        let usage = ConnectionUsage::new(charge, disconnect, TaskTracker::new().token());
        usage.limit_input(1 << 20);
        for _ in 0..100 {
            usage.received(1000);
            usage.set_body_unread(false, false);
        }
        assert_eq!(budget.usage().0, 0, "complete requests leave nothing in the buffers");
        usage.set_body_unread(false, true);
        usage.received(2 << 20);
        usage.sweep(Duration::MAX);
        assert_eq!(budget.usage().0, 1 << 20);
        usage.set_body_unread(true, false);
        usage.sweep(Duration::MAX);
        assert_eq!(budget.usage().0, READ_BUFFER);
    }
}
