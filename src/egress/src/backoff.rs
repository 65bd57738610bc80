//! Exponential back-off, for anything that reconnects or retries.

use std::time::Duration;

/// A delay that doubles from `first` to `max`.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
    has_jitter: bool,
}

impl Backoff {
    /// Each delay is up to 25% shorter, so that clients do not retry in lockstep.
    pub fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, next: first, has_jitter: true }
    }

    #[doc(hidden)]
    pub fn without_jitter(first: Duration, max: Duration) -> Self {
        Self { has_jitter: false, ..Self::new(first, max) }
    }

    pub fn reset(&mut self) {
        self.next = self.first;
    }

    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = (delay * 2).min(self.max);
        if self.has_jitter { delay.mul_f64(rand::random_range(0.75..=1.0)) } else { delay }
    }

    /// The next delay, without jitter.
    #[doc(hidden)]
    pub fn peek(&self) -> Duration {
        self.next
    }

    /// Sleeps for the next delay. The delay grows only if the sleep is not cancelled.
    #[doc(hidden)]
    pub async fn sleep(&mut self) {
        let mut after = self.clone();
        tokio::time::sleep(after.next_delay()).await;
        *self = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_up_to_the_maximum_and_resets() {
        let mut backoff = Backoff::without_jitter(Duration::from_millis(100), Duration::from_secs(1));
        assert_eq!([0; 6].map(|_| backoff.next_delay().as_millis()), [100, 200, 400, 800, 1000, 1000]);
        backoff.reset();
        assert_eq!(backoff.next_delay().as_millis(), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_sleep_does_not_count() {
        let mut backoff = Backoff::without_jitter(Duration::from_secs(2), Duration::from_secs(60));
        tokio::time::timeout(Duration::from_secs(1), backoff.sleep()).await.unwrap_err();
        assert_eq!(backoff.peek().as_secs(), 2);
        backoff.sleep().await;
        assert_eq!(backoff.peek().as_secs(), 4);
    }
}
