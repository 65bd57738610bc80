//! The API of [`Store`] that reports a full or slow disk.

use std::time::Duration;

use super::Store;

impl Store {
    /// Whether a write has failed because this member's disk is full, and there is still no space for it.
    pub fn is_disk_full(&self) -> bool {
        self.inner.cluster.is_disk_full()
    }

    /// The duration of this member's latest flush, if it was slow.
    #[doc(hidden)]
    pub fn slow_flush(&self) -> Option<Duration> {
        self.inner.cluster.slow_flush()
    }

    /// How long this member's current flush has been running.
    #[doc(hidden)]
    pub fn flushing_for(&self) -> Option<Duration> {
        self.inner.cluster.files.flushing_for()
    }

    /// Waits until [`Store::is_disk_full`] returns `full`. Cancel-safe.
    pub async fn wait_for_disk_full(&self, full: bool) {
        let mut failed = self.inner.cluster.failed_write.subscribe();
        // The sender lives as long as `self`, so this cannot fail.
        drop(failed.wait_for(|write| write.is_some() == full).await);
    }
}
