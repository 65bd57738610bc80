//! Periodically returns free heap memory to the kernel. The allocator releases free pages only while the process
//! allocates, so an idle process would keep them.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// The time after which a usual startup has ended.
const STARTUP_TIME: Duration = Duration::from_secs(15);
const TRIM_INTERVAL: Duration = Duration::from_secs(60);

/// Releases the heap that only the startup needed, and then trims the heap periodically until `stop`.
pub(super) async fn trim_after_startup(stop: CancellationToken) {
    if stop.run_until_cancelled(tokio::time::sleep(STARTUP_TIME)).await.is_some() {
        trim().await;
        trim_periodically(stop).await;
    }
}

/// Trims the heap periodically until `stop`.
pub(super) async fn trim_periodically(stop: CancellationToken) {
    runtime::heap::limit_free_space();

    while stop.run_until_cancelled(tokio::time::sleep(TRIM_INTERVAL)).await.is_some() {
        trim().await;
    }
}

/// Returns free memory to the kernel now.
pub(super) async fn trim() {
    if let Err(error) = tokio::task::spawn_blocking(runtime::trim_heap).await {
        tracing::debug!(%error, "cannot trim the heap");
    }
}
