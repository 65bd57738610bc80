//! Long work apart from short. What a large body asks for (parsing, merging, validating, encoding) takes a thread out of
//! those that serve all connections; the runtime puts another in its place, so that nobody else waits. There are never more
//! such threads than processors ([`Room::for_long_work`](crate::plain::limits::Room::for_long_work)): who comes then waits for one. Whoever
//! waits for something else (the store, a webhook that is asked for its opinion) has none meanwhile. Small bodies stay where they
//! are and cost nothing more.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::Semaphore,
    task::block_in_place,
};

/// Bodies below this size are dealt with in a few milliseconds.
const LARGE: usize = 64 << 10;

/// Does what a body of `size` bytes asks for. The body has to be there already: a slow client must not keep a thread.
pub(crate) async fn run<T>(threads: Arc<Semaphore>, size: usize, work: impl Future<Output = T> + Send) -> T {
    let runtime = Handle::current();
    if size < LARGE || !matches!(runtime.runtime_flavor(), RuntimeFlavor::MultiThread) {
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

/// Waits until this task is woken: what the work waits for does that.
async fn woken() {
    let mut waits = true;
    poll_fn(|_| if std::mem::take(&mut waits) { Poll::Pending } else { Poll::Ready(()) }).await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn others_go_on_while_a_large_body_is_worked_on() {
        let (ask, asked) = std::sync::mpsc::channel();
        let (answer, answered) = std::sync::mpsc::channel();
        let large = tokio::spawn(run(Arc::new(Semaphore::new(1)), LARGE, async move {
            ask.send(()).unwrap();
            // Holds the thread until the other task has run.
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
    async fn who_waits_for_an_answer_keeps_no_thread_from_others() {
        let threads = Arc::new(Semaphore::new(1));
        let (answer, answered) = tokio::sync::oneshot::channel();
        let (ask, asked) = tokio::sync::oneshot::channel();
        let asking = tokio::spawn(run(threads.clone(), LARGE, async move {
            ask.send(()).unwrap();
            answered.await.unwrap()
        }));
        asked.await.unwrap();
        let other = run(threads, LARGE, async move { answer.send("yes").unwrap() });
        tokio::time::timeout(Duration::from_secs(20), other).await.expect("the only thread is kept");
        assert_eq!(asking.await.unwrap(), "yes");
    }
}
