//! A progress bar on standard error, if that is a terminal.

use runtime::images::TransferStatus;
use std::io::IsTerminal as _;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::io::AsyncRead;
use tokio_util::io::InspectReader;

const INTERVAL: Duration = Duration::from_millis(250);
const CLEAR_LINE: &str = "\r\x1b[K";

/// Shows the status until `work` is done, and then clears the line.
pub(super) async fn show_during<T, F>(verb: &str, work: impl Future<Output = T>, status: impl Fn() -> F) -> T
where
    F: Future<Output = Option<TransferStatus>>,
{
    let mut work = pin!(work);
    if !std::io::stderr().is_terminal() {
        return work.await;
    }

    loop {
        if let Ok(result) = tokio::time::timeout(INTERVAL, &mut work).await {
            eprint!("{CLEAR_LINE}");
            return result;
        }

        // A line that wraps could not be cleared.
        let width = usize::from(kubectl::terminal_width().filter(|width| *width > 0).unwrap_or(80)) - 1;
        let text = line(verb, status().await);
        eprint!("{CLEAR_LINE}{text:.width$}");
    }
}

fn line(verb: &str, status: Option<TransferStatus>) -> String {
    let Some(status) = status else { return verb.to_owned() };
    let Some(percent) = status.percent() else { return format!("{verb} {status}") };

    let bar: String = (1..=10).map(|tenth| if tenth * 10 <= percent { '#' } else { '-' }).collect();
    format!("{verb} [{bar}] {status}")
}

/// Counts the bytes of one or more readers.
pub(super) struct ByteCounter {
    bytes: Arc<AtomicU64>,
    total_bytes: u64,
    started: Instant,
}

impl ByteCounter {
    pub(super) fn new(total_bytes: u64) -> Self {
        Self { bytes: Arc::default(), total_bytes, started: Instant::now() }
    }

    pub(super) fn count<R: AsyncRead>(&self, reader: R) -> impl AsyncRead + use<R> {
        let bytes = self.bytes.clone();
        InspectReader::new(reader, move |read| _ = bytes.fetch_add(read.len() as u64, Ordering::Relaxed))
    }

    pub(super) async fn show_during<T>(&self, verb: &str, work: impl Future<Output = T>) -> T {
        let status = || async {
            let bytes = self.bytes.load(Ordering::Relaxed);
            Some(TransferStatus { bytes, total_bytes: self.total_bytes, elapsed: self.started.elapsed() })
        };

        show_during(verb, Box::pin(work), status).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_total_gets_a_bar() {
        let status = |total_bytes| Some(TransferStatus { bytes: 30, total_bytes, elapsed: Duration::from_secs(3) });

        assert_eq!(line("pulling", status(100)), "pulling [###-------] 30 B of 100 B (30%), 10 B/s, about 7s left");
        assert_eq!(line("reading", status(0)), "reading 30 B, 10 B/s");
    }
}
