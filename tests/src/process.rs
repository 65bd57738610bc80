//! Child processes that are killed when the test ends.

use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

/// A background process whose output goes to a file. Dropping it kills it.
#[derive(Debug)]
pub struct Background {
    child: Child,
    log: PathBuf,
}

impl Background {
    /// # Panics
    /// When it cannot be started.
    pub fn start(mut command: Command, log: &Path) -> Self {
        let file = File::options().create(true).append(true).open(log).expect("open the log file");
        let errors = file.try_clone().expect("share the log file");
        let child = command.stdin(Stdio::null()).stdout(file).stderr(errors).spawn();
        Self { child: child.unwrap_or_else(|error| panic!("start {command:?}: {error}")), log: log.to_owned() }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// The exit status, when it has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("ask for the exit status")
    }

    /// Sends a signal and waits for the process to exit.
    ///
    /// # Panics
    /// When the process has not exited within 30 s.
    pub fn end(&mut self, signal: Signal) -> ExitStatus {
        self.signal(signal);
        let deadline = Instant::now() + Duration::from_secs(30);
        crate::until("the process ends", deadline - Instant::now(), || self.ended().ok_or("still running"))
    }

    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).expect("process ids fit"));
        if let Err(error) = kill(pid, signal) {
            eprintln!("signal {signal} to {pid}: {error}");
        }
    }

    /// Prints the end of the log, for a failed test.
    pub fn tell_log(&self) {
        let log = self.log();
        let tail: Vec<_> = log.lines().rev().take(60).collect();
        eprintln!("--- end of {} ---", self.log.display());
        tail.iter().rev().for_each(|line| eprintln!("{line}"));
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        if self.ended().is_none() {
            self.end(Signal::SIGKILL);
        }
        if std::thread::panicking() {
            self.tell_log();
        }
    }
}

/// Runs a command to completion. A non-zero exit status is an error that includes its output.
pub fn check(command: &mut Command, input: Option<&str>) -> anyhow::Result<String> {
    let output = output(command, input)?;
    stdout_of(command, &output)
}

/// The standard output of a command that has run. A non-zero exit status is an error that includes its output.
pub(crate) fn stdout_of(command: &Command, output: &Output) -> anyhow::Result<String> {
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if !output.status.success() {
        bail!("{command:?}: {}\n{stdout}{stderr}", output.status);
    }
    Ok(stdout.into_owned())
}

/// Runs a command to completion, whatever its exit status.
pub fn output(command: &mut Command, input: Option<&str>) -> anyhow::Result<Output> {
    command.stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() });
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
    if let (Some(mut stdin), Some(input)) = (child.stdin.take(), input) {
        stdin.write_all(input.as_bytes()).context("cannot write its standard input")?;
    }
    child.wait_with_output().with_context(|| format!("cannot wait for {command:?}"))
}
