//! Restarts a task after a panic, so that one bad object cannot stop a component permanently. Used by the scheduler,
//! the node's background tasks and the pod workers.

pub use crate::compat::in_restart_on_panic::*;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use crate::backoff::Backoff;
use futures::FutureExt;

const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Runs the future from `make` to completion. After a panic, creates and runs a new one, with exponential back-off.
pub async fn run_with_restart<F: Future<Output = ()>>(what: &str, mut make: impl FnMut() -> F) {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    while AssertUnwindSafe(async { make().await }).catch_unwind().await.is_err() {
        let pause = backoff.next_delay();
        tracing::error!(what, ?pause, "internal error: a background task panicked; restarting it");
        tokio::time::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn restarts_after_a_panic_until_the_task_returns() {
        let mut runs = 0;
        run_with_restart("test", || {
            runs += 1;
            let run = runs;
            async move { assert!(run == 3, "panics on purpose") }
        })
        .await;
        assert_eq!(runs, 3);
    }
}
