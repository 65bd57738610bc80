//! Runs volume operations that can hang in the kernel, as when a file server stops responding.
//!
//! Such a call cannot be cancelled. It runs on its own thread, which nothing waits for, not even process exit. While it
//! hangs, no other operation starts on the same path, so a dead server costs one thread per volume.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Long enough to stat a healthy file system, however busy it is.
pub(super) const STAT_TIMEOUT: Duration = Duration::from_secs(10);
/// For operations on many files, which can take arbitrarily long.
pub(super) const BULK_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

static BUSY_PATHS: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Marks a path as busy until it is dropped.
struct BusyGuard(PathBuf);

impl BusyGuard {
    fn acquire(path: &Path) -> Option<BusyGuard> {
        let taken = BUSY_PATHS.lock().insert(path.to_owned());
        taken.then(|| BusyGuard(path.to_owned()))
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        BUSY_PATHS.lock().remove(&self.0);
    }
}

/// Runs `work` on its own thread and waits at most `limit`, after which it continues in the background. Only one
/// operation per `path` runs at a time.
pub(super) async fn run<T: Send + 'static>(
    path: &Path,
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let Some(guard) = BusyGuard::acquire(path) else {
        return Err(io::Error::new(io::ErrorKind::TimedOut, "a previous operation on this volume is still blocked"));
    };
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().name("volume".to_owned()).spawn(move || {
        let result = work();
        drop(guard);
        // The caller may have timed out.
        drop(sender.send(result));
    })?;
    match tokio::time::timeout(limit, receiver).await {
        Ok(response) => {
            response.map_err(|_| io::Error::other("internal error: the thread for a volume's I/O panicked"))
        }
        Err(_) => {
            let text = format!("the volume did not respond within {} seconds", limit.as_secs());
            Err(io::Error::new(io::ErrorKind::TimedOut, text))
        }
    }
}

/// Whether an operation is still running at or below `root`.
pub(super) fn is_busy(root: &Path) -> bool {
    BUSY_PATHS.lock().iter().any(|path| path.starts_with(root))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[tokio::test]
    async fn hung_operation_blocks_only_its_own_path() {
        let (release, held) = mpsc::channel::<()>();
        let dead = Path::new("/test/aside/dead");
        let hangs = run(dead, Duration::from_millis(1), move || held.recv().is_ok()).await;
        assert_eq!(hangs.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(is_busy(Path::new("/test/aside")));
        assert!(run(dead, STAT_TIMEOUT, || ()).await.is_err(), "no second thread for a dead server");
        assert_eq!(run(Path::new("/test/aside/other"), STAT_TIMEOUT, || 7).await.unwrap(), 7);
        release.send(()).unwrap();
        while is_busy(dead) {
            tokio::task::yield_now().await;
        }
        assert!(run(dead, STAT_TIMEOUT, || ()).await.is_ok());
    }
}
