//! What the crate `membership` needs from the crate `node`, so that neither depends on the other.

use std::fs;
use std::path::Path;

use egress::http1::Stream;
use futures::future::BoxFuture;

/// The file of the offline cache that names its database.
pub const CURRENT_FILE: &str = "current";
/// A file of an earlier release's offline cache. It decrypts only with the same key as the other files, and that release
/// deletes a cache without it.
pub const KEY_CHECK_FILE: &str = "mark";

/// A running node agent.
pub trait NodeAgent: Send + Sync + 'static {
    /// Serves the kubelet API on an already authenticated connection until it closes.
    fn serve_kubelet_api(&self, connection: Box<dyn Stream>) -> BoxFuture<'_, ()>;

    /// Counts a failed renewal of the node's client certificate.
    fn count_failed_renewal(&self);
}

/// Whether the directory holds an offline cache with objects. It needs no key.
pub fn has_offline_cache(directory: &Path) -> bool {
    directory.join(CURRENT_FILE).exists() || has_legacy_offline_cache(directory)
}

/// Like [`has_offline_cache`], for the files of an earlier release.
pub fn has_legacy_offline_cache(directory: &Path) -> bool {
    directory.join(KEY_CHECK_FILE).exists() && fs::read_dir(directory).is_ok_and(|entries| entries.count() > 1)
}
