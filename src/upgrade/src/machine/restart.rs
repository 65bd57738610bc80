//! Connects an upgrade to the life of the rk process: the request to stop, and what happens after the stop.
//!
//! The state is global, like the signals that also stop the process.

use super::installation::{self, OWN_EXECUTABLE};
use super::{Probe, probe, watchdog};
use membership::members::data_formats::TRIAL_VARIABLE;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, OnceLock};
use tokio_util::sync::CancellationToken;

static REQUEST: OnceLock<Request> = OnceLock::new();
static STOP: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);
static CANCELLED: AtomicBool = AtomicBool::new(false);

/// What the process does after it has stopped.
pub(super) enum Request {
    /// Become the watchdog of the trial that is saved in this data directory.
    Trial(PathBuf),
    Confirm,
    Fail,
    /// Execute this file, which has replaced the running executable.
    Execute(PathBuf),
}

/// Requests the stop. Only the first request counts; returns whether this is the first.
pub(super) fn request(request: Request) -> bool {
    let is_first = REQUEST.set(request).is_ok();
    STOP.cancel();
    is_first
}

pub(super) fn is_stopping() -> bool {
    STOP.is_cancelled() || CANCELLED.load(Ordering::Relaxed)
}

/// Resolves when an upgrade needs this process to stop gracefully.
pub async fn stop_requested() {
    STOP.cancelled().await;
}

/// Called when a signal stops rk. The process then exits, whatever an upgrade has requested.
pub fn cancel_restart() {
    CANCELLED.store(true, Ordering::Relaxed);
}

/// Called after the stop. Returns the exit status if an upgrade requested the stop, or starts the trial. A version that
/// cannot stop cleanly can be replaced, but is not installed.
pub fn continue_after_stop(stopped_cleanly: bool) -> Option<ExitCode> {
    Some(match REQUEST.get().filter(|_| !CANCELLED.load(Ordering::Relaxed))? {
        Request::Confirm if stopped_cleanly => ExitCode::from(watchdog::EXIT_HEALTHY),
        Request::Confirm | Request::Fail => ExitCode::from(watchdog::EXIT_FAILED),
        Request::Execute(executable) => {
            let mut arguments = std::env::args_os();
            let error = Command::new(executable).arg0(arguments.next().unwrap_or_default()).args(arguments).exec();
            eprintln!("rk: cannot start {}: {error}", executable.display());
            ExitCode::FAILURE
        }
        Request::Trial(data_dir) => {
            // The exec releases the memory, the locks and the sockets of this process.
            let mut arguments = std::env::args_os();
            let mut command = Command::new(OWN_EXECUTABLE);
            command.arg0(arguments.next().unwrap_or_default()).arg(watchdog::COMMAND).arg(data_dir).args(arguments);
            eprintln!("rk: cannot start the upgrade watchdog: {}", command.exec());
            ExitCode::FAILURE
        }
    })
}

/// In a trial, passes the error with which rk exits to the watchdog.
pub fn note_exit_error(error: &str) {
    if let Some(data_dir) = std::env::var_os(TRIAL_VARIABLE) {
        installation::write_reason(Path::new(&data_dir), error);
    }
}

/// Runs one of the hidden commands of an upgrade, or returns `None`. The process must still have only one thread.
pub fn run_hidden_command(arguments: &[OsString]) -> Option<ExitCode> {
    let result = match arguments {
        [_, command] if command == probe::COMMAND => {
            serde_json::to_string(&Probe::own()).map(|json| println!("{json}")).map_err(anyhow::Error::from)
        }
        [name, command, data_dir, rest @ ..] if command == watchdog::COMMAND => {
            watchdog::run(name, Path::new(data_dir), rest)
        }
        [name, command, parent, executable, rest @ ..] if command == watchdog::LAUNCH_COMMAND => {
            watchdog::launch(name, parent, Path::new(executable), rest)
        }
        _ => return None,
    };
    Some(match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            note_exit_error(&format!("{error:#}"));
            eprintln!("rk: {error:#}");
            ExitCode::FAILURE
        }
    })
}
