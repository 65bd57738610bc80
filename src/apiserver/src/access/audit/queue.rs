//! The bounded queue of encoded events between request handlers and an audit backend. A slow backend drops events and
//! never delays a request. All lines share one buffer, so an event costs one copy and a burst becomes one write.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A batch of this size is written without further delay.
const FULL_BATCH_BYTES: usize = 256 << 10;

pub(super) struct Queue {
    capacity: usize,
    waiting: Mutex<QueueState>,
    notify: Notify,
}

#[derive(Default)]
struct QueueState {
    lines: Vec<u8>,
    closed: bool,
}

impl Queue {
    /// Creates a queue that holds up to `capacity` bytes.
    pub(super) fn new(capacity: usize) -> Queue {
        Queue { capacity, waiting: Mutex::default(), notify: Notify::new() }
    }

    /// Returns false if the queue is full or closed.
    pub(super) fn push(&self, line: &[u8]) -> bool {
        let (before, after) = {
            let mut waiting = self.waiting.lock();
            let before = waiting.lines.len();
            if waiting.closed || before + line.len() > self.capacity {
                return false;
            }
            waiting.lines.extend_from_slice(line);
            (before, waiting.lines.len())
        };
        // The consumer needs a wake-up only for the first line and for a full batch.
        if before == 0 || (before < FULL_BATCH_BYTES && after >= FULL_BATCH_BYTES) {
            self.notify.notify_one();
        }
        true
    }

    /// Rejects further lines. Queued lines can still be taken.
    pub(super) fn close(&self) {
        self.waiting.lock().closed = true;
        self.notify.notify_one();
    }

    /// Waits for a line, then up to `batch_delay` for more. Returns `None` once the queue is closed and empty.
    pub(super) async fn take(&self, batch_delay: Duration) -> Option<Vec<u8>> {
        self.until(|waiting| waiting.closed || !waiting.lines.is_empty()).await;
        let batch_full = self.until(|waiting| waiting.closed || waiting.lines.len() >= FULL_BATCH_BYTES);
        drop(tokio::time::timeout(batch_delay, batch_full).await);
        let lines = std::mem::take(&mut self.waiting.lock().lines);
        (!lines.is_empty()).then_some(lines)
    }

    async fn until(&self, condition: impl Fn(&QueueState) -> bool) {
        while !condition(&self.waiting.lock()) {
            self.notify.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn batches_lines_that_arrive_together() {
        let queue = Queue::new(1 << 20);
        let batch_delay = Duration::from_secs(1);
        let begun = tokio::time::Instant::now();
        let (taken, ()) = tokio::join!(queue.take(batch_delay), async {
            assert!(queue.push(b"a\n"));
            tokio::time::sleep(batch_delay / 2).await;
            assert!(queue.push(b"b\n"));
        });
        assert_eq!((taken.unwrap().as_slice(), begun.elapsed()), (&b"a\nb\n"[..], batch_delay));
        // A full batch is returned immediately.
        assert!(queue.push(&vec![b'x'; FULL_BATCH_BYTES]));
        queue.take(batch_delay).await.unwrap();
        assert_eq!(begun.elapsed(), batch_delay);
    }

    #[tokio::test(start_paused = true)]
    async fn rejects_lines_when_full_and_drains_after_close() {
        let queue = Queue::new(4);
        assert!(queue.push(b"ab\n"));
        assert!(!queue.push(b"c\n"));
        queue.close();
        assert!(!queue.push(b"\n"));
        assert_eq!(queue.take(Duration::MAX).await.as_deref(), Some(&b"ab\n"[..]));
        assert_eq!(queue.take(Duration::MAX).await, None);
    }
}
