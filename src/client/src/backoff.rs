//! Exponential back-off with jitter, for anything that reconnects or retries.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

pub use egress::backoff::Backoff;

/// Returns a random duration up to `within`, to spread out callers that would otherwise act at the same time.
pub fn scatter(within: Duration) -> Duration {
    within.mul_f64(rand::random_range(0.0..1.0))
}

/// Sleeps until `moment`, or forever if it is `None`.
pub async fn until(moment: Option<Instant>) {
    match moment {
        Some(moment) => sleep_until(moment).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_to_the_limit_and_start_over_after_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(400));
        let delays: Vec<_> = (0..4).map(|_| backoff.next_delay().as_millis()).collect();
        for (delay, full) in delays.iter().zip([100, 200, 400, 400]) {
            assert!((full * 3 / 4..=full).contains(delay), "{delays:?}");
        }
        backoff.reset();
        assert!(backoff.next_delay() <= Duration::from_millis(100));
    }
}
