//! Runs expensive matching away from the threads that serve connections, for one request of a namespace at a time. So
//! the patterns of a namespace use at most one CPU, and its requests wait only for each other.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::keyed_locks::KeyedLocks;

/// More than one even on a single CPU, where the kernel then lets a short search overtake a long one.
const MAX_CONCURRENT_NAMESPACES: usize = 4;
const MAX_WAIT: Duration = Duration::from_secs(10);

/// The request waited too long for its turn.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Busy;

pub(crate) struct MatchQueue {
    namespaces: KeyedLocks,
    slots: Arc<Semaphore>,
}

impl Default for MatchQueue {
    fn default() -> Self {
        Self { namespaces: KeyedLocks::default(), slots: Arc::new(Semaphore::new(MAX_CONCURRENT_NAMESPACES)) }
    }
}

impl MatchQueue {
    /// Waits until the namespace may match. Dropping the result ends the turn.
    pub(crate) async fn turn(&self, namespace: &str) -> Result<impl Send + use<>, Busy> {
        let waiting = async {
            let own = self.namespaces.lock_for(namespace).lock_owned().await;
            Arc::clone(&self.slots).acquire_owned().await.ok().map(|slot| (own, slot))
        };
        timeout(MAX_WAIT, waiting).await.ok().flatten().ok_or(Busy)
    }

    pub(crate) async fn run<T>(&self, namespace: &str, work: impl FnOnce() -> T) -> Result<T, Busy> {
        let _turn = self.turn(namespace).await?;
        Ok(match Handle::current().runtime_flavor() {
            // The work borrows the request, so this thread keeps it, and another one takes over the connections.
            RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
            _ => work(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl MatchQueue {
        /// Call this during a turn of the namespace.
        pub(crate) fn has_waiters(&self, namespace: &str) -> bool {
            Arc::strong_count(&self.namespaces.lock_for(namespace)) > 2
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_waits_only_for_itself() {
        let queue = MatchQueue::default();
        let turn = queue.turn("greedy").await.unwrap();
        assert_eq!(tokio::join!(queue.run("greedy", || 1), queue.run("shop", || 2)), (Err(Busy), Ok(2)));
        drop(turn);
        assert_eq!(queue.run("greedy", || 1).await, Ok(1));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_a_search() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let search = move || {
            tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(60))
        };
        let task = tokio::spawn(async move { MatchQueue::default().run("greedy", search).await });
        assert_eq!(task.await.unwrap(), Ok(Ok(())));
    }
}
