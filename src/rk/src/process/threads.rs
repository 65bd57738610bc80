//! The threads of the async runtimes. Requests of users have threads of their own: however many there are, the system's scheduler
//! gives nodes, administrators and the components of this process their part of the processors. So has the node of a server:
//! while a disk or a mount keeps its threads waiting, the API server takes and answers connections.

use std::io;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::context::TokioContext;

/// Of each thread that runs requests. Documents are as deep as their readers allow, and a build without optimization takes several
/// times the room for each level. What is not used takes no memory.
const STACK: usize = 16 << 20;

/// For blocking calls still under way at the end: a read of a dead disk must not hold up the exit.
pub(crate) const LAST_CALLS: Duration = Duration::from_millis(500);

/// A runtime with a thread for each processor.
pub(crate) fn runtime(name: &str) -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .enable_all()
        .thread_name(name)
        .worker_threads(workers())
        .thread_stack_size(STACK)
        .build()
}

/// Edge boxes have few cores and little memory; more workers than this only add stacks.
fn workers() -> usize {
    std::thread::available_parallelism().map_or(2, |cores| cores.get().clamp(2, 8))
}

/// A second runtime, which may end inside the first.
pub(crate) struct Beside {
    handle: Handle,
    /// Until it ends.
    runtime: Option<Runtime>,
}

impl Beside {
    pub(crate) fn start(name: &str) -> io::Result<Self> {
        runtime(name).map(|runtime| Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    pub(crate) fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Does `work` as a part of this runtime: the tasks that it begins, its sockets and its timers belong to these threads. It is
    /// itself driven by whoever waits for it.
    pub(crate) fn host<F: Future>(&self, work: F) -> impl Future<Output = F::Output> {
        TokioContext::new(work, self.handle())
    }

    /// Ends all tasks, and gives blocking calls a moment.
    pub(crate) async fn end(mut self) {
        let Some(runtime) = self.runtime.take() else { return };
        let ended = tokio::task::spawn_blocking(move || runtime.shutdown_timeout(LAST_CALLS));
        if let Err(error) = ended.await {
            tracing::error!(%error, "threads ended badly");
        }
    }
}

impl Drop for Beside {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_begins_inside_has_threads_of_its_own() {
        let beside = Beside::start("rk-beside").unwrap();
        let name = async { std::thread::current().name().map(str::to_owned) };
        let begun = beside.host(async { tokio::spawn(name).await.unwrap() });
        assert_eq!(begun.await.as_deref(), Some("rk-beside"));
        beside.end().await;
    }
}
