//! Walks through the files of pods. One takes as long as the pod likes, who may have made millions of files for it: so others wait a
//! moment for its end, and then it goes on beside theirs. Each pod has one at a time.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use super::schedule::Signs;

/// So long the next pod waits.
const TURN: Duration = Duration::from_secs(5);

struct Walk<T> {
    began: Instant,
    signs: Signs,
    files: JoinHandle<T>,
    /// Others have waited for it.
    had_its_turn: bool,
}

/// A walk that has ended.
pub(super) struct Walked<T> {
    pub(super) began: Instant,
    /// As they were before it.
    pub(super) signs: Signs,
    pub(super) found: T,
}

/// By the pods' UIDs.
pub(super) struct Walks<T>(HashMap<String, Walk<T>>);

impl<T: Default> Walks<T> {
    pub(super) fn new() -> Self {
        Self(HashMap::new())
    }

    pub(super) fn is_under_way(&self, uid: &str) -> bool {
        self.0.contains_key(uid)
    }

    pub(super) fn begin(&mut self, uid: &str, signs: Signs, files: JoinHandle<T>) {
        self.0.insert(uid.to_owned(), Walk { began: Instant::now(), signs, files, had_its_turn: false });
    }

    /// What the pod's walk has found, when it has ended.
    pub(super) async fn end(&mut self, uid: &str) -> Option<Walked<T>> {
        let walk = self.0.get_mut(uid)?;
        if walk.had_its_turn && !walk.files.is_finished() {
            return None;
        }
        walk.had_its_turn = true;
        let found = tokio::time::timeout(TURN, &mut walk.files).await.ok()?.unwrap_or_default();
        let walked = Walked { began: walk.began, signs: walk.signs, found };
        self.0.remove(uid);
        Some(walked)
    }

    /// Forgets the walks of pods that are gone. They end with the folders.
    pub(super) fn retain(&mut self, is_there: impl Fn(&str) -> bool) {
        self.0.retain(|uid, _| is_there(uid));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pod_with_endless_files_holds_others_up_once() {
        let (signs, begun) = (Signs { cpu_ns: 1, free: 1 }, tokio::time::Instant::now());
        let (done, ends) = tokio::sync::oneshot::channel::<u64>();
        let mut walks = Walks::new();
        walks.begin("endless", signs, tokio::spawn(async { ends.await.unwrap_or_default() }));
        for _ in 0..10 {
            assert!(walks.end("endless").await.is_none());
            walks.begin("other", signs, tokio::spawn(async { 7 }));
            assert_eq!(walks.end("other").await.map(|walked| walked.found), Some(7));
        }
        assert!(begun.elapsed() < TURN * 2 && walks.is_under_way("endless") && !walks.is_under_way("other"));
        done.send(8).unwrap();
        while !walks.0["endless"].files.is_finished() {
            tokio::task::yield_now().await;
        }
        assert!(walks.end("endless").await.is_some_and(|walked| walked.found == 8));
    }
}
