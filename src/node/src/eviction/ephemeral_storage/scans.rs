//! The running scans of pods' files. A pod with millions of files can make its scan arbitrarily slow, so other pods
//! wait for it only briefly, and then it continues concurrently. Each pod has at most one scan at a time.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use super::schedule::WriteIndicators;

/// How long the next pod waits for a scan.
const SCAN_WAIT: Duration = Duration::from_secs(5);

struct RunningScan<T> {
    started_at: Instant,
    indicators: WriteIndicators,
    files: JoinHandle<T>,
    /// Other pods have already waited for this scan.
    waited_for: bool,
}

/// A finished scan.
pub(super) struct FinishedScan<T> {
    pub(super) started_at: Instant,
    /// The indicators before the scan.
    pub(super) indicators: WriteIndicators,
    pub(super) found: T,
}

/// The running scans by pod UID.
pub(super) struct RunningScans<T>(HashMap<String, RunningScan<T>>);

impl<T: Default> RunningScans<T> {
    pub(super) fn new() -> Self {
        Self(HashMap::new())
    }

    pub(super) fn is_running(&self, uid: &str) -> bool {
        self.0.contains_key(uid)
    }

    pub(super) fn begin(&mut self, uid: &str, indicators: WriteIndicators, files: JoinHandle<T>) {
        self.0.insert(uid.to_owned(), RunningScan { started_at: Instant::now(), indicators, files, waited_for: false });
    }

    /// The result of the pod's scan, if it has finished.
    pub(super) async fn take_result(&mut self, uid: &str) -> Option<FinishedScan<T>> {
        let walk = self.0.get_mut(uid)?;
        if walk.waited_for && !walk.files.is_finished() {
            return None;
        }
        walk.waited_for = true;
        let found = tokio::time::timeout(SCAN_WAIT, &mut walk.files).await.ok()?.unwrap_or_default();
        let walked = FinishedScan { started_at: walk.started_at, indicators: walk.indicators, found };
        self.0.remove(uid);
        Some(walked)
    }

    /// Forgets the scans of deleted pods. They end when the directories are removed.
    pub(super) fn retain(&mut self, is_there: impl Fn(&str) -> bool) {
        self.0.retain(|uid, _| is_there(uid));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_scan_delays_other_pods_only_once() {
        let (indicators, begun) = (WriteIndicators { cpu_ns: 1, free: 1 }, tokio::time::Instant::now());
        let (done, ends) = tokio::sync::oneshot::channel::<u64>();
        let mut walks = RunningScans::new();
        walks.begin("endless", indicators, tokio::spawn(async { ends.await.unwrap_or_default() }));
        for _ in 0..10 {
            assert!(walks.take_result("endless").await.is_none());
            walks.begin("other", indicators, tokio::spawn(async { 7 }));
            assert_eq!(walks.take_result("other").await.map(|walked| walked.found), Some(7));
        }
        assert!(begun.elapsed() < SCAN_WAIT * 2 && walks.is_running("endless") && !walks.is_running("other"));
        done.send(8).unwrap();
        while !walks.0["endless"].files.is_finished() {
            tokio::task::yield_now().await;
        }
        assert!(walks.take_result("endless").await.is_some_and(|walked| walked.found == 8));
    }
}
