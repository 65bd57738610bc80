//! The API of [`Store`] that reports a full disk.

use super::Store;

impl Store {
    /// Whether a write has failed because this member's disk is full, and there is still no space for it.
    pub fn is_disk_full(&self) -> bool {
        self.inner.cluster.is_disk_full()
    }

    /// Waits until [`Store::is_disk_full`] returns `full`. Cancel-safe.
    pub async fn wait_for_disk_full(&self, full: bool) {
        let mut failed = self.inner.cluster.failed_write.subscribe();
        // The sender lives as long as `self`, so this cannot fail.
        drop(failed.wait_for(|write| write.is_some() == full).await);
    }
}
