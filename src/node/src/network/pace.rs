//! For tables that are made anew, as a whole, with each change in the cluster: services, names, policies. What one of them costs depends
//! on what users have written, and so does how often it is made. Whoever changes something all the time gets half of a thread for it on
//! each node, and no more; a few changes in a row, as a rollout has them, are in force as soon as ever.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Changes that come together are worked off together.
const GATHER: Duration = Duration::from_millis(10);
/// Rest that may be owed: each table earns as much of it as it took.
const CREDIT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Pace {
    /// When the table was begun that is being made.
    began: Option<Instant>,
    /// When no rest is owed any more.
    rested: Option<Instant>,
}

impl Pace {
    /// Waits for a change, and until it is time for the next table. Whoever asks is done with the last one.
    pub(crate) async fn after<T>(&mut self, change: impl Future<Output = T>) -> T {
        if let Some(began) = self.began.take() {
            self.rested = Some(self.rested.map_or(began, |rested| rested.max(began)) + began.elapsed() * 2);
        }
        let changed = change.await;
        let owed = self.rested.map(|rested| rested.saturating_duration_since(Instant::now())).unwrap_or_default();
        sleep(owed.saturating_sub(CREDIT).max(GATHER)).await;
        self.began = Some(Instant::now());
        changed
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changes_that_never_end_take_half_of_the_time_and_one_alone_does_not_wait() {
        let (mut pace, second, start) = (Pace::default(), Duration::from_secs(1), Instant::now());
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
    async fn a_few_changes_in_a_row_do_not_wait_for_each_other() {
        let (mut pace, work) = (Pace::default(), CREDIT / 10);
        for round in 0..3 {
            let start = Instant::now();
            for _ in 0..10 {
                pace.after(async {}).await;
                advance(work).await;
            }
            assert!(start.elapsed() < (work + GATHER * 2) * 10, "round {round}: {:?}", start.elapsed());
            pace.after(advance(CREDIT * 2)).await;
        }
    }
}
