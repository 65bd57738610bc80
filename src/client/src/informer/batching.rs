//! Reads watch events in batches: the next event and all that are already waiting behind it.
//!
//! Metadata-only informers also pause between reads. They watch every object and are not latency-sensitive, so they
//! should not wake up for each write. Other informers read events immediately.

use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::Duration;

use futures::io::Lines;
use futures::{AsyncBufRead, FutureExt, StreamExt};
use tokio::time::{Instant, sleep_until};

/// Minimum interval between reads. An event after a longer idle period is read immediately.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// A batch ends with the line that reaches this size.
const BATCH_BYTES: usize = 256 << 10;

pub(super) struct EventBatcher {
    enabled: bool,
    last_read: Option<Instant>,
}

impl EventBatcher {
    pub(super) fn new(enabled: bool) -> Self {
        Self { enabled, last_read: None }
    }

    /// Appends the next lines to `batch` once they are due. Returns false at the end of the stream. In that case, and
    /// after an error, `batch` still holds the lines that were read.
    pub(super) async fn read<R: AsyncBufRead + Unpin>(
        &mut self,
        lines: &mut Lines<R>,
        batch: &mut Vec<String>,
    ) -> io::Result<bool> {
        let (mut next, mut bytes) = (self.next(lines).await, 0);
        while let Some(line) = next.transpose()? {
            bytes += line.len() + 1;
            batch.push(line);
            if bytes >= BATCH_BYTES {
                return Ok(true);
            }
            // This polls with the task's waker, which stays registered if no line is waiting.
            let Poll::Ready(waiting) = poll_fn(|cx| Poll::Ready(lines.poll_next_unpin(cx))).await else {
                return Ok(true);
            };
            next = waiting;
        }
        Ok(false)
    }

    /// Returns the next line once it is due.
    async fn next<R: AsyncBufRead + Unpin>(&mut self, lines: &mut Lines<R>) -> Option<io::Result<String>> {
        if !self.enabled {
            return lines.next().await;
        }
        if let Some(line) = lines.next().now_or_never() {
            return line;
        }
        if let Some(until) =
            self.last_read.map(|looked| looked + BATCH_INTERVAL).filter(|until| *until > Instant::now())
        {
            sleep_until(until).await;
        }
        let line = lines.next().await;
        self.last_read = Some(Instant::now());
        line
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc;
    use futures::{AsyncBufReadExt, TryStreamExt};

    use super::*;

    /// The read times of three lines that arrive after 0, 10 and 20 ms.
    async fn taken(enabled: bool) -> Vec<u128> {
        let (sender, receiver) = mpsc::unbounded::<io::Result<&[u8]>>();
        let mut lines = receiver.into_async_read().lines();
        let mut pace = EventBatcher::new(enabled);
        let began = Instant::now();
        let (times, ()) = tokio::join!(
            async {
                let mut times = Vec::new();
                while let Some(line) = pace.next(&mut lines).await {
                    line.unwrap();
                    times.push(began.elapsed().as_millis());
                }
                times
            },
            async {
                for after in [0, 10, 20] {
                    sleep_until(began + Duration::from_millis(after)).await;
                    sender.unbounded_send(Ok(b"{}\n")).unwrap();
                }
                drop(sender);
            }
        );
        times
    }

    #[tokio::test]
    async fn batch_takes_waiting_lines_up_to_the_size_limit() {
        let (sender, receiver) = mpsc::unbounded::<io::Result<Vec<u8>>>();
        let (mut lines, mut batcher) = (receiver.into_async_read().lines(), EventBatcher::new(false));
        for line in ["a".repeat(BATCH_BYTES - 2), "b".into(), "c".into(), "d".into()] {
            sender.unbounded_send(Ok(format!("{line}\n").into_bytes())).unwrap();
        }
        let mut batch = Vec::new();
        assert!(batcher.read(&mut lines, &mut batch).await.unwrap());
        assert_eq!(std::mem::take(&mut batch).len(), 2);
        assert!(batcher.read(&mut lines, &mut batch).await.unwrap());
        assert_eq!(std::mem::take(&mut batch), ["c", "d"]);
        sender.unbounded_send(Ok(b"e\n".to_vec())).unwrap();
        drop(sender);
        assert!(!batcher.read(&mut lines, &mut batch).await.unwrap());
        assert_eq!(batch, ["e"]);
    }

    #[tokio::test(start_paused = true)]
    async fn reads_the_first_event_immediately_and_batches_the_rest() {
        assert_eq!(taken(false).await, [0, 10, 20]);
        assert_eq!(taken(true).await, [0, 50, 50]);
    }
}
