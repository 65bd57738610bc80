//! Throttles the updates of Services, DNS records and network policies. Users control both the cost and the frequency
//! of an update. Continuous changes get at most half of one thread on each node, while a short burst, as in a rollout,
//! is applied without extra delay.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// The minimum time between the starts of two rebuilds. A change after a quiet period does not wait.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// The idle time that may be owed before throttling starts. Each rebuild owes as much idle time as it took.
const BURST_ALLOWANCE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct RebuildThrottle {
    /// The start of the current rebuild.
    rebuild_started: Option<Instant>,
    /// When the owed idle time is paid off.
    idle_until: Option<Instant>,
    /// The earliest start of the next rebuild.
    next_start: Option<Instant>,
}

impl RebuildThrottle {
    /// Waits for a change and then until the next rebuild is allowed. Calling it marks the previous rebuild as
    /// finished.
    pub(crate) async fn after<T>(&mut self, change: impl Future<Output = T>) -> T {
        if let Some(began) = self.rebuild_started.take() {
            self.next_start = Some(began + MIN_INTERVAL);
            self.idle_until = Some(self.idle_until.map_or(began, |rested| rested.max(began)) + began.elapsed() * 2);
        }
        let changed = change.await;
        let [owed, interval] = [self.idle_until, self.next_start]
            .map(|until| until.map(|until| until.saturating_duration_since(Instant::now())).unwrap_or_default());
        sleep(owed.saturating_sub(BURST_ALLOWANCE).max(interval)).await;
        self.rebuild_started = Some(Instant::now());
        changed
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn continuous_changes_use_half_the_time_and_single_change_is_prompt() {
        let (mut pace, second, start) = (RebuildThrottle::default(), Duration::from_secs(1), Instant::now());
        for _ in 0..10 {
            pace.after(async {}).await;
            advance(second).await;
        }
        assert!((second * 18..second * 19).contains(&start.elapsed()), "{:?}", start.elapsed());
        let start = Instant::now();
        pace.after(advance(second * 3)).await;
        assert!(start.elapsed() < second * 3 + second / 10, "{:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn short_burst_is_not_throttled() {
        let (mut pace, work) = (RebuildThrottle::default(), BURST_ALLOWANCE / 10);
        for round in 0..3 {
            let start = Instant::now();
            for _ in 0..10 {
                pace.after(async {}).await;
                advance(work).await;
            }
            assert!(start.elapsed() < (work + MIN_INTERVAL * 2) * 10, "round {round}: {:?}", start.elapsed());
            pace.after(advance(BURST_ALLOWANCE * 2)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_change_that_follows_another_waits() {
        let (mut pace, start) = (RebuildThrottle::default(), Instant::now());
        pace.after(async {}).await;
        assert!(start.elapsed() < MIN_INTERVAL / 2, "{:?}", start.elapsed());
        pace.after(async {}).await;
        assert!(start.elapsed() >= MIN_INTERVAL, "{:?}", start.elapsed());
    }
}
