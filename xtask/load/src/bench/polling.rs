//! Polling with a timeout.

use std::time::{Duration, Instant};

use anyhow::ensure;

/// The poll interval, which bounds the measurement error.
const PAUSE: Duration = Duration::from_millis(5);
const PRECISE: Duration = Duration::from_millis(1);
const RELAXED: Duration = Duration::from_millis(100);

/// A named wait with a timeout.
pub(crate) struct Poller {
    what: &'static str,
    limit: Duration,
    pause: Duration,
    since: Instant,
}

impl Poller {
    pub(crate) fn new(what: &'static str, limit: Duration) -> Self {
        Self { what, limit, pause: PAUSE, since: Instant::now() }
    }

    /// Polls more often, for waits of a few milliseconds.
    pub(crate) fn precise(what: &'static str, limit: Duration) -> Self {
        Self { pause: PRECISE, ..Self::new(what, limit) }
    }

    /// Polls less often, for waits that are not measured.
    pub(crate) fn relaxed(what: &'static str, limit: Duration) -> Self {
        Self { pause: RELAXED, ..Self::new(what, limit) }
    }

    /// A short pause; an error when time is up.
    pub(crate) async fn pause(&self) -> anyhow::Result<()> {
        ensure!(self.since.elapsed() < self.limit, "{} took more than {:?}", self.what, self.limit);
        tokio::time::sleep(self.pause).await;
        Ok(())
    }
}
