//! The stop signals of a server, an agent or a witness, and the deadline that they set.
//!
//! Invariant: after SIGTERM or SIGINT, the process exits at the deadline whatever its tasks do. The thread that receives
//! the signals and enforces the deadline runs nothing else. An exit at the deadline is as safe as a crash.

use parking_lot::{Condvar, Mutex};
use std::io;
use std::sync::{LazyLock, mpsc};
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// With [`LOG_TIMEOUT`] and the exit itself, this is less than 5 seconds.
const STOP_TIMEOUT: Duration = Duration::from_millis(4600);
const LOG_TIMEOUT: Duration = Duration::from_millis(200);
const MIN_TIME_AFTER_OVERRUN: Duration = Duration::from_secs(2);

static SIGNALLED: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);
/// `None` until a signal arrives.
static DEADLINE: Mutex<Option<Instant>> = Mutex::new(None);
static DEADLINE_CHANGED: Condvar = Condvar::new();

/// Handles the stop signals from now on. Further calls do nothing.
pub(crate) fn listen() -> io::Result<()> {
    static IS_LISTENING: Mutex<bool> = Mutex::new(false);

    if std::mem::replace(&mut *IS_LISTENING.lock(), true) {
        return Ok(());
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let context = runtime.enter();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    drop(context);

    let run = move || {
        runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        });

        upgrade::machine::cancel_restart();
        *DEADLINE.lock() = Some(Instant::now() + STOP_TIMEOUT);
        SIGNALLED.cancel();

        wait_for_deadline();
        force_exit();
    };

    std::thread::Builder::new().name("stop-signal".into()).spawn(run).map(drop)
}

fn wait_for_deadline() {
    let mut deadline = DEADLINE.lock();

    while let Some(at) = deadline.filter(|at| Instant::now() < *at) {
        DEADLINE_CHANGED.wait_until(&mut deadline, at);
    }
}

/// Logs on another thread, because a blocked log may be the reason why rk has not stopped.
fn force_exit() {
    let (logging, logged) = mpsc::channel::<()>();
    let log = move || {
        tracing::error!("rk did not stop in time, because a task or a system call is stuck; exiting now");
        drop(logging);
    };

    drop(std::thread::Builder::new().spawn(log));
    logged.recv_timeout(LOG_TIMEOUT).ok();

    std::process::exit(1);
}

pub(crate) async fn signalled() {
    SIGNALLED.cancelled().await;
}

pub(crate) fn is_signalled() -> bool {
    SIGNALLED.is_cancelled()
}

/// Runs `work` for at most `limit`. The time for the rest of the stop begins afterwards.
pub(crate) async fn postpone<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    move_deadline(limit + STOP_TIMEOUT);
    let result = tokio::time::timeout(limit, work).await;
    move_deadline(STOP_TIMEOUT);

    result.ok()
}

/// Runs `work`, which is normally short, for at most `limit`. The deadline moves only if too little time would remain.
pub(crate) async fn allow_overrun<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let started = Instant::now();
    let left = time_left(Duration::ZERO).min(STOP_TIMEOUT);

    let result = postpone(limit, work).await;
    move_deadline(left.saturating_sub(started.elapsed()).max(MIN_TIME_AFTER_OVERRUN));

    result
}

fn move_deadline(from_now: Duration) {
    if let Some(deadline) = DEADLINE.lock().as_mut() {
        *deadline = Instant::now() + from_now;
    }

    DEADLINE_CHANGED.notify_one();
}

/// The time that a step may take if the later steps need `reserve`. It is unlimited without a signal.
pub(crate) fn time_left(reserve: Duration) -> Duration {
    DEADLINE.lock().map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now() + reserve))
}

/// Waits for a component to stop, but leaves `reserve` for the later steps.
pub(crate) async fn step(component: &str, reserve: Duration, stopped: impl Future<Output = ()>) {
    if tokio::time::timeout(time_left(reserve), stopped).await.is_err() {
        tracing::warn!(component, "a component did not stop in time; continuing the shutdown");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::signal::{Signal, raise};
    use std::process::{Command, Stdio};

    const CHILD: &str = "RK_TEST_STUCK_PROCESS";

    /// The only thread of the runtime receives the signal in a task that does not yield.
    fn run_stuck_process(blocks_log: bool) {
        tracing_subscriber::fmt().with_writer(io::stderr).init();
        let _log = blocks_log.then(|| io::stderr().lock());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();

        runtime.block_on(async {
            listen().unwrap();
            raise(Signal::SIGTERM).unwrap();

            let (_sender, never) = mpsc::channel::<()>();
            never.recv_timeout(STOP_TIMEOUT * 2).unwrap_err();
        });
    }

    #[test]
    fn a_task_that_does_not_yield_cannot_prevent_the_exit() {
        if let Ok(log) = std::env::var(CHILD) {
            return run_stuck_process(log == "blocked");
        }

        let start = |log| {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.arg("a_task_that_does_not_yield_cannot_prevent_the_exit").env(CHILD, log);
            command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
        };
        let [writable, blocked] = ["writable", "blocked"].map(start).map(|child| child.wait_with_output().unwrap());

        assert_eq!([writable.status.code(), blocked.status.code()], [Some(1); 2]);
        assert!(String::from_utf8_lossy(&writable.stderr).contains("did not stop in time"), "{writable:?}");
    }
}
