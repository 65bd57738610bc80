//! Replaces the rk process with a new one that has the same PID: for a restart, and for the trial of an upgrade.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::os::unix::process::CommandExt;
use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

/// No service manager limits the stop before a trial. This is the `TimeoutStopSec` of the systemd unit.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

static OPEN_FILES: OnceLock<nix::Result<(u64, u64)>> = OnceLock::new();

/// rk raises its open file limit. A new process must find the original limit again, because containers get that one.
pub(crate) fn remember_limits() {
    OPEN_FILES.get_or_init(|| getrlimit(Resource::RLIMIT_NOFILE));
}

fn restore_limits() {
    if let Some(&Ok((soft, hard))) = OPEN_FILES.get()
        && let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, soft, hard)
    {
        tracing::debug!(%error, "cannot restore the open file limit");
    }
}

/// Re-executes rk with the same arguments. Returns only on failure.
pub(crate) fn restart() -> std::io::Error {
    restore_limits();
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_else(|| "rk".into());
    // This path works even if the executable was replaced on disk.
    std::process::Command::new("/proc/self/exe").arg0(name).args(args).exec()
}

/// Starts the trial, or returns the exit status, if an upgrade has requested the stop.
pub(crate) fn continue_upgrade(stopped_cleanly: bool) -> Option<ExitCode> {
    restore_limits();
    upgrade::machine::continue_after_stop(stopped_cleanly)
}

/// Starts a requested trial even if the stop hangs, for example on a dead mount. A trial's own stop is limited by its
/// watchdog.
pub(crate) fn limit_stop_for_upgrade() -> std::io::Result<()> {
    let wait = || {
        std::thread::sleep(STOP_TIMEOUT);
        tracing::warn!("rk has not stopped within {STOP_TIMEOUT:?}; continuing the upgrade");
        continue_upgrade(false);
    };
    std::thread::Builder::new().name("stop-timeout".into()).spawn(wait).map(drop)
}
