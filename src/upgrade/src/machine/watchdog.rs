//! The watchdog of a trial: the old executable, with the PID of the service, as the parent of the new one.
//!
//! It ends by executing the installed executable, which is the new one only if the trial was healthy. A service manager
//! therefore sees one process that never exits, and the rollback needs no service manager.

use super::installation::{self, Installation, OWN_EXECUTABLE, Record};
use anyhow::{Context, ensure};
use membership::members::data_formats::TRIAL_VARIABLE;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, getppid};
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

pub(super) const COMMAND: &str = "upgrade-watchdog";
pub(super) const LAUNCH_COMMAND: &str = "upgrade-launch";
/// The exit status of a trial that was healthy and then stopped gracefully.
pub(super) const EXIT_HEALTHY: u8 = 79;
/// The exit status of a trial that failed and wrote the reason.
pub(super) const EXIT_FAILED: u8 = 1;
/// The time between SIGTERM and SIGKILL for a trial that is not healthy at its timeout.
const TIMEOUT_GRACE: Duration = Duration::from_secs(15);
/// The same when the service is stopped. At a shutdown of the host, the trial must stop its pods.
const STOP_GRACE: Duration = Duration::from_secs(90);

/// Why the watchdog stopped waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    Exited,
    TimedOut,
    StopSignal,
}

fn handled_signals() -> SigSet {
    [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT].into_iter().collect()
}

/// Runs the saved trial, and then executes the installed executable. Returns only if the service is stopped or that
/// executable cannot be started. `name` and `arguments` are the service's command line.
pub(super) fn run(name: &OsStr, data_dir: &Path, arguments: &[OsString]) -> anyhow::Result<()> {
    let installation = Installation::own(data_dir);
    let mut stopped = false;
    if let Some(mut record) = installation.load().filter(|record| !record.finished) {
        let failure = match supervise(name, data_dir, arguments, &record, &mut stopped) {
            Ok((_, status)) if status.code() == Some(EXIT_HEALTHY.into()) => {
                installation.commit(&record).err().map(|error| format!("is healthy, but cannot be installed: {error}"))
            }
            Ok((event, status)) => Some(describe(event, status, &record, installation::read_reason(data_dir))),
            Err(error) => Some(format!("cannot be started: {error}")),
        };
        let failure = failure.as_deref().unwrap_or("is healthy, but the installed file has another checksum");
        if let Err(error) = installation.finish(&mut record, failure) {
            log(&format!("cannot save the result of the upgrade: {error}"));
        }
        log(&match &record.outcome.failure {
            None => format!("installed version {}", record.outcome.version),
            Some(reason) => format!("the upgrade failed; rolled back to version {}: {reason}", super::version()),
        });
    }
    if stopped {
        return Ok(());
    }
    // A stop signal that is still pending ends the process here.
    handled_signals().thread_unblock()?;
    let error = Command::new(&installation.executable).arg0(name).args(arguments).exec();
    Err(error).with_context(|| format!("cannot start {}", installation.executable.display()))
}

/// Unlike `eprintln!`, does not panic if the log's disk is full.
fn log(message: &str) {
    drop(writeln!(io::stderr(), "rk upgrade: {message}"));
}

/// Runs the staged executable until it has exited. Sets `stopped` if a signal stops the service.
fn supervise(
    name: &OsStr,
    data_dir: &Path,
    arguments: &[OsString],
    record: &Record,
    stopped: &mut bool,
) -> io::Result<(Event, ExitStatus)> {
    handled_signals().thread_block()?;
    let signals = SignalFd::with_flags(&handled_signals(), SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    let mut command = Command::new(OWN_EXECUTABLE);
    command.arg0(name).arg(LAUNCH_COMMAND).arg(std::process::id().to_string()).arg(&record.staged).args(arguments);
    // systemd accepts notifications only from the main process, and the service is already active.
    let mut child = command.env(TRIAL_VARIABLE, data_dir).env_remove("NOTIFY_SOCKET").spawn()?;
    let event = watch(&mut child, &signals, Duration::from_secs(record.timeout_seconds), stopped);
    // Also after an error, the trial must release the data directory before anything else starts.
    child.kill()?;
    let status = child.wait()?;
    Ok((event?, status))
}

/// Waits for the first event. Unless the trial has exited, stops it gracefully.
fn watch(child: &mut Child, signals: &SignalFd, timeout: Duration, stopped: &mut bool) -> io::Result<Event> {
    let first = next_event(child, signals, timeout)?;
    let mut event = first;
    if event != Event::Exited {
        kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM)?;
    }
    if event == Event::TimedOut {
        event = next_event(child, signals, TIMEOUT_GRACE)?;
    }
    if event == Event::StopSignal {
        *stopped = true;
        // A second stop signal ends the grace period.
        next_event(child, signals, STOP_GRACE)?;
    }
    Ok(first)
}

fn next_event(child: &mut Child, signals: &SignalFd, timeout: Duration) -> io::Result<Event> {
    let start = Instant::now();
    loop {
        while let Some(signal) = signals.read_signal()? {
            if signal.ssi_signo != Signal::SIGCHLD as u32 {
                return Ok(Event::StopSignal);
            }
        }
        if child.try_wait()?.is_some() {
            return Ok(Event::Exited);
        }
        let Some(left) = timeout.checked_sub(start.elapsed()) else { return Ok(Event::TimedOut) };
        // poll(2) counts whole milliseconds, so round up.
        let left = PollTimeout::try_from(left.saturating_add(Duration::from_millis(1))).unwrap_or(PollTimeout::MAX);
        match poll(&mut [PollFd::new(signals.as_fd(), PollFlags::POLLIN)], left) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Continues a sentence about the new version. `reason` is the last one that the trial wrote.
fn describe(event: Event, status: ExitStatus, record: &Record, reason: Option<String>) -> String {
    match (event, reason) {
        (Event::StopSignal, _) => "was stopped before it was healthy".to_owned(),
        (Event::TimedOut, Some(reason)) => format!("was not healthy after {} s: {reason}", record.timeout_seconds),
        (Event::TimedOut, None) => {
            format!("was not healthy after {} s and reported no reason; see this machine's log", record.timeout_seconds)
        }
        (Event::Exited, Some(reason)) if status.code() == Some(EXIT_FAILED.into()) => format!("failed: {reason}"),
        (Event::Exited, _) => format!("exited before it was healthy ({status}); see this machine's log"),
    }
}

/// Executes the staged executable so that it cannot outlive the watchdog. Otherwise it would keep the data directory
/// locked when a service manager starts the old executable again. Returns only on failure.
pub(super) fn launch(name: &OsStr, parent: &OsStr, executable: &Path, arguments: &[OsString]) -> anyhow::Result<()> {
    set_pdeathsig(Signal::SIGKILL)?;
    ensure!(parent == getppid().to_string().as_str(), "the upgrade watchdog has exited");
    handled_signals().thread_unblock()?;
    Err(Command::new(executable).arg0(name).args(arguments).exec()).context("cannot start the executable")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Outcome;
    use std::os::unix::process::ExitStatusExt;

    #[test]
    fn reports_the_last_reason_only_if_it_explains_the_failure() {
        let outcome = Outcome { id: String::new(), sha256: String::new(), version: String::new(), failure: None };
        let record = Record { outcome, finished: false, staged: "rk".into(), timeout_seconds: 7 };
        let message = |event, status| describe(event, ExitStatus::from_raw(status), &record, Some("no quorum".into()));
        assert_eq!(message(Event::TimedOut, 0), "was not healthy after 7 s: no quorum");
        assert_eq!(message(Event::Exited, 1 << 8), "failed: no quorum");
        let crashed = message(Event::Exited, Signal::SIGSEGV as i32);
        assert!(crashed.contains("SIGSEGV") && !crashed.contains("no quorum"), "{crashed}");
    }
}
