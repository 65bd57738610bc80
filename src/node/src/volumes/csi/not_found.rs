//! Handles NOT_FOUND from NodeUnpublishVolume and NodeUnstageVolume.
//!
//! The CSI specification requires the caller to verify that the volume has not been deleted, and to retry with
//! exponential back-off. The node's evidence is the mount. While there is one, the error may be temporary in the
//! driver, for example after a restart. A mount can also outlive a deleted volume, so the retries are limited.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::proto::EmptyMessage;
use crate::grpc::Code;
use crate::grpc::client::CallError;

/// After this time, a volume that its driver still does not find counts as deleted.
const RETRY_PERIOD: Duration = Duration::from_secs(60);
/// Retries are more frequent than this, so an older entry belongs to an abandoned teardown.
const ENTRY_LIFETIME: Duration = Duration::from_secs(600);

/// When the driver first returned NOT_FOUND, by target path or staging path.
#[derive(Default)]
pub(super) struct NotFoundRetries(Mutex<HashMap<PathBuf, Instant>>);

impl NotFoundRetries {
    /// Runs a teardown call for `path`. NOT_FOUND is an error to retry while `may_exist` is true, for at most
    /// [`RETRY_PERIOD`]. Otherwise it is a success, and the caller must unmount what is left.
    pub(super) async fn verify(
        &self,
        call: impl Future<Output = Result<EmptyMessage, CallError>>,
        path: &Path,
        may_exist: impl Future<Output = bool>,
    ) -> Result<(), CallError> {
        match call.await {
            Ok(_) => {}
            Err(CallError::Status(status)) if status.code == Code::NOT_FOUND => {
                if may_exist.await {
                    if self.first_failure(path).elapsed() < RETRY_PERIOD {
                        return Err(status.into());
                    }
                    tracing::warn!(path = %path.display(), error = %status, "the CSI driver still cannot find the volume; treating it as deleted");
                }
            }
            Err(error) => return Err(error),
        }
        self.0.lock().remove(path);
        Ok(())
    }

    fn first_failure(&self, path: &Path) -> Instant {
        let mut all = self.0.lock();
        all.retain(|_, first| first.elapsed() < ENTRY_LIFETIME);
        *all.entry(path.to_owned()).or_insert_with(Instant::now)
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use tokio::time::advance;

    use super::*;
    use crate::grpc::Status;

    async fn is_done(retries: &NotFoundRetries, path: &str, code: Code, is_mounted: bool) -> bool {
        let call = ready(Err(Status::new(code, "no such volume").into()));
        retries.verify(call, Path::new(path), ready(is_mounted)).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn not_found_is_retried_for_a_limited_time_while_the_volume_is_mounted() {
        let retries = NotFoundRetries::default();
        assert!(is_done(&retries, "a", Code::NOT_FOUND, false).await);
        assert!(!is_done(&retries, "a", Code::NOT_FOUND, true).await);
        advance(RETRY_PERIOD).await;
        assert!(!is_done(&retries, "b", Code::NOT_FOUND, true).await, "each volume has its own period");
        assert!(!is_done(&retries, "a", Code::INTERNAL, false).await, "other errors are always retried");
        assert!(is_done(&retries, "a", Code::NOT_FOUND, true).await);
        assert!(!is_done(&retries, "a", Code::NOT_FOUND, true).await, "the next teardown has a new period");
        advance(ENTRY_LIFETIME).await;
        assert!(!is_done(&retries, "b", Code::NOT_FOUND, true).await, "an abandoned teardown does not count");
    }
}
