//! Periodically returns free heap memory to the kernel. The allocator releases free pages only while the process
//! allocates, so an idle process would keep them.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// The startup frees much memory, so the first trim comes early.
const FIRST_TRIM_DELAY: Duration = Duration::from_secs(15);
const TRIM_INTERVAL: Duration = Duration::from_secs(60);

/// Trims the heap periodically until `stop`.
pub(super) async fn trim_periodically(stop: CancellationToken) {
    let mut delay = FIRST_TRIM_DELAY;
    while stop.run_until_cancelled(tokio::time::sleep(delay)).await.is_some() {
        delay = TRIM_INTERVAL;
        trim().await;
    }
}

/// Returns free memory to the kernel now.
pub(super) async fn trim() {
    if let Err(error) = tokio::task::spawn_blocking(runtime::trim_heap).await {
        tracing::debug!(%error, "cannot trim the heap");
    }
}
