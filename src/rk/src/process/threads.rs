//! The async runtimes.
//!
//! User requests run on a separate runtime, so that the OS scheduler gives nodes, administrators and internal
//! components their share of CPU under any load. A server's node also has its own, so that a blocked disk or mount does
//! not stall the API server.

use std::io;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::context::TokioContext;

/// Large enough for the deepest documents that the parsers accept, even in debug builds. Unused stack costs no memory.
const STACK_BYTES: usize = 16 << 20;

/// How long shutdown waits for blocking calls. A read from a dead disk must not prevent exit.
pub(crate) fn shutdown_timeout() -> Duration {
    const LIMIT: Duration = Duration::from_millis(500);
    const EXIT_TIME: Duration = Duration::from_millis(150);

    super::stop::time_left(EXIT_TIME).min(LIMIT)
}

/// Builds a multi-threaded runtime.
pub(crate) fn runtime(name: &str) -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .enable_all()
        .thread_name(name)
        .worker_threads(workers())
        .thread_stack_size(STACK_BYTES)
        .build()
}

/// One per CPU, from 2 to 8. On small hosts more workers only add stacks.
fn workers() -> usize {
    std::thread::available_parallelism().map_or(2, |cores| cores.get().clamp(2, 8))
}

/// An additional runtime that can be dropped from within another.
pub(crate) struct SecondaryRuntime {
    handle: Handle,
    /// `None` after shutdown.
    runtime: Option<Runtime>,
}

impl SecondaryRuntime {
    pub(crate) fn start(name: &str) -> io::Result<Self> {
        runtime(name).map(|runtime| Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    pub(crate) fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Runs `work` in this runtime's context, so that its tasks, sockets and timers belong to these threads. The caller
    /// still polls `work` itself.
    pub(crate) fn enter<F: Future>(&self, work: F) -> impl Future<Output = F::Output> {
        TokioContext::new(work, self.handle())
    }

    /// Cancels all tasks and briefly waits for blocking calls.
    pub(crate) async fn shutdown(mut self) {
        let Some(runtime) = self.runtime.take() else { return };
        let ended = tokio::task::spawn_blocking(move || runtime.shutdown_timeout(shutdown_timeout()));
        if let Err(error) = ended.await {
            tracing::error!(%error, "internal error: cannot shut down an async runtime's threads");
        }
    }
}

impl Drop for SecondaryRuntime {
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
    async fn spawned_tasks_run_on_the_secondary_runtime() {
        let beside = SecondaryRuntime::start("rk-beside").unwrap();
        let name = async { std::thread::current().name().map(str::to_owned) };
        let begun = beside.enter(async { tokio::spawn(name).await.unwrap() });
        assert_eq!(begun.await.as_deref(), Some("rk-beside"));
        beside.shutdown().await;
    }
}
