//! Offloads CPU-heavy work. Processing a large body (parsing, merging, validating, encoding) takes its thread out of
//! the runtime's worker pool, and the runtime replaces it so that other requests do not wait. There is at most one such
//! thread per CPU ([`ResourceLimiter::for_long_work`](crate::support::limits::ResourceLimiter::for_long_work)); further
//! requests wait for one. A request holds no thread while it waits for the store or a webhook. Small bodies are
//! processed inline at no extra cost.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::Semaphore,
    task::block_in_place,
};

/// Smaller bodies take only a few milliseconds.
const MIN_OFFLOAD_BYTES: usize = 64 << 10;

/// Runs the work for a body of `size` bytes. The body must be fully read, so that a slow client cannot hold a thread.
pub(crate) async fn run<T>(threads: Arc<Semaphore>, size: usize, work: impl Future<Output = T> + Send) -> T {
    let runtime = Handle::current();
    if size < MIN_OFFLOAD_BYTES || !matches!(runtime.runtime_flavor(), RuntimeFlavor::MultiThread) {
        return work.await;
    }
    let mut work = pin!(work);
    loop {
        {
            let _thread = threads.acquire().await;
            let step = poll_fn(|cx| Poll::Ready(block_in_place(|| work.as_mut().poll(cx)))).await;
            if let Poll::Ready(done) = step {
                return done;
            }
        }
        woken().await;
    }
}

/// Waits until whatever the work is waiting for wakes this task.
async fn woken() {
    let mut waits = true;
    poll_fn(|_| if std::mem::take(&mut waits) { Poll::Pending } else { Poll::Ready(()) }).await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn large_body_does_not_block_other_tasks() {
        let (ask, asked) = std::sync::mpsc::channel();
        let (answer, answered) = std::sync::mpsc::channel();
        let large = tokio::spawn(run(Arc::new(Semaphore::new(1)), MIN_OFFLOAD_BYTES, async move {
            ask.send(()).unwrap();
            // Blocks the thread until the other task has run.
            answered.recv_timeout(Duration::from_secs(20)).is_ok()
        }));
        tokio::spawn(async move {
            while asked.try_recv().is_err() {
                tokio::task::yield_now().await;
            }
            answer.send(()).unwrap();
        });
        assert!(large.await.unwrap());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn waiting_request_holds_no_thread() {
        let threads = Arc::new(Semaphore::new(1));
        let (answer, answered) = tokio::sync::oneshot::channel();
        let (ask, asked) = tokio::sync::oneshot::channel();
        let asking = tokio::spawn(run(threads.clone(), MIN_OFFLOAD_BYTES, async move {
            ask.send(()).unwrap();
            answered.await.unwrap()
        }));
        asked.await.unwrap();
        let other = run(threads, MIN_OFFLOAD_BYTES, async move { answer.send("yes").unwrap() });
        tokio::time::timeout(Duration::from_secs(20), other).await.expect("the only thread is kept");
        assert_eq!(asking.await.unwrap(), "yes");
    }
}
