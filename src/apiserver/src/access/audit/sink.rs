//! An audit backend's queue and its count of dropped events. Every drop is counted, but only the first is logged until
//! the backend recovers.

use std::{
    fmt::Display,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use prometheus_client::metrics::counter::Counter;

use super::queue::Queue;

/// Queue capacity: about ten thousand events without objects.
const MAX_QUEUED_BYTES: usize = 8 << 20;

pub(super) struct Sink {
    /// `log` or `webhook`, as upstream names them.
    name: &'static str,
    pub(super) queue: Queue,
    lost: Counter,
    is_dropping: AtomicBool,
    /// The value of `lost` at the last successful delivery.
    lost_before: AtomicU64,
}

impl Sink {
    pub(super) fn new(name: &'static str, lost: Counter) -> Sink {
        Sink {
            name,
            queue: Queue::new(MAX_QUEUED_BYTES),
            lost,
            is_dropping: AtomicBool::new(false),
            lost_before: AtomicU64::new(0),
        }
    }

    pub(super) fn push(&self, line: &[u8]) {
        if !self.queue.push(line) {
            self.record_dropped(1, &"the queue is full");
        }
    }

    /// Records dropped events.
    pub(super) fn record_dropped(&self, events: usize, why: &dyn Display) {
        self.lost.inc_by(events as u64);
        if !self.is_dropping.swap(true, Ordering::Relaxed) {
            tracing::warn!(plugin = self.name, %why, "dropping audit events; see the metric apiserver_audit_error_total");
        }
    }

    /// Records a delivery. The backend counts as recovered only if nothing was dropped since the previous delivery.
    pub(super) fn record_delivered(&self) {
        let lost = self.lost.get();
        let lost_none = self.lost_before.swap(lost, Ordering::Relaxed) == lost;
        if lost_none && self.is_dropping.swap(false, Ordering::Relaxed) {
            tracing::info!(plugin = self.name, lost, "audit backend recovered");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_every_dropped_event() {
        let sink = Sink::new("log", Counter::default());
        sink.push(b"{}\n");
        assert_eq!(sink.lost.get(), 0);
        sink.push(&vec![b' '; MAX_QUEUED_BYTES]);
        sink.record_dropped(2, &"the disk is full");
        assert_eq!(sink.lost.get(), 3);
        assert!(sink.is_dropping.load(Ordering::Relaxed));
        sink.record_delivered();
        assert!(sink.is_dropping.load(Ordering::Relaxed), "some were lost since the last time");
        sink.record_delivered();
        assert!(!sink.is_dropping.load(Ordering::Relaxed));
    }
}
