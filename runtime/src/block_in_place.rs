//! Runs blocking calls, mostly disk I/O, whose result is needed at once. tokio moves the thread's other tasks to
//! another worker meanwhile. Calls that may never return need a dedicated thread instead, as in the node's handling of
//! hung volumes.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work` on the current thread.
pub fn run<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        // There is no other worker thread, or no runtime at all.
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_blocking() {
        let (begin, begun) = tokio::sync::oneshot::channel();
        let (release, held) = mpsc::channel();
        let slow = tokio::spawn(async move {
            begin.send(()).unwrap();
            super::run(|| held.recv_timeout(Duration::from_secs(20)).is_ok())
        });
        let other = tokio::spawn(async move {
            begun.await.unwrap();
            release.send(()).unwrap();
        });
        assert!(slow.await.unwrap(), "the only thread was kept");
        other.await.unwrap();
    }

    #[test]
    fn works_without_multi_thread_runtime() {
        assert_eq!(super::run(|| 7), 7);
    }
}
