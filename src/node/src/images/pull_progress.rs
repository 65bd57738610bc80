//! Decides when a long pull reports its progress as an Event.
//!
//! A pod gets 25 Events at once, and then one in five minutes. So the interval grows to that rate, which leaves enough
//! Events for the end of the pull and the start of the containers.

use std::time::Duration;

const FIRST_INTERVAL: Duration = Duration::from_secs(5);
const MAX_INTERVAL: Duration = Duration::from_secs(300);

pub(super) async fn report_during<T>(mut pull: impl Future<Output = T> + Unpin, report: impl Fn()) -> T {
    let mut interval = FIRST_INTERVAL;
    loop {
        match tokio::time::timeout(interval, &mut pull).await {
            Ok(result) => return result,
            Err(_) => report(),
        }
        interval = (interval * 3 / 2).min(MAX_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_short_pull_reports_nothing_and_a_long_one_little() {
        for (seconds, expected) in [(4, 0), (60, 4), (3600, 20)] {
            let reports = Cell::new(0);
            let pull = Box::pin(tokio::time::sleep(Duration::from_secs(seconds)));
            report_during(pull, || reports.set(reports.get() + 1)).await;

            assert_eq!(reports.get(), expected);
        }
    }
}
