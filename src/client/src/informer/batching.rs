//! Batches watch events for metadata-only informers. These watch every object and are not latency-sensitive, so they
//! should not wake up for each write. Other informers read events immediately.

use std::io;
use std::time::Duration;

use futures::io::Lines;
use futures::{AsyncBufRead, FutureExt, StreamExt};
use tokio::time::{Instant, sleep_until};

/// Minimum interval between reads. An event after a longer idle period is read immediately.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct EventBatcher {
    enabled: bool,
    last_read: Option<Instant>,
}

impl EventBatcher {
    pub(super) fn new(enabled: bool) -> Self {
        Self { enabled, last_read: None }
    }

    /// Returns the next line once it is due.
    pub(super) async fn next<R: AsyncBufRead + Unpin>(&mut self, lines: &mut Lines<R>) -> Option<io::Result<String>> {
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

    #[tokio::test(start_paused = true)]
    async fn reads_the_first_event_immediately_and_batches_the_rest() {
        assert_eq!(taken(false).await, [0, 10, 20]);
        assert_eq!(taken(true).await, [0, 50, 50]);
    }
}
