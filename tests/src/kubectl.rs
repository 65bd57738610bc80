//! Runs upstream kubectl against a server.

use crate::host::Host;
use crate::process::{check, output, stdout_of};
use crate::wait::until_after_changes;
use crate::watch::Watch;
use std::cell::Cell;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

/// kubectl on a host, with a kubeconfig.
#[derive(Debug)]
pub struct Kubectl<'a> {
    /// `None` means the real host.
    pub(crate) host: Option<&'a Host>,
    pub(crate) kubeconfig: &'a Path,
}

impl<'a> Kubectl<'a> {
    /// Runs kubectl on a simulated host.
    pub fn on(host: &'a Host, kubeconfig: &'a Path) -> Self {
        Self { host: Some(host), kubeconfig }
    }
}

impl Kubectl<'_> {
    /// A kubectl command, not yet run.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.host.map_or_else(|| Command::new("kubectl"), |host| host.command("kubectl"));
        command.arg("--kubeconfig").arg(self.kubeconfig).args(arguments);
        command.env("HOME", self.kubeconfig.parent().unwrap_or(Path::new("/")));
        // A short run needs no garbage collection, which takes a fifth of kubectl's CPU time.
        command.env("GOGC", "off").env("GOMEMLIMIT", "256MiB");
        command
    }

    /// Runs it; anything but success is an error that shows its output.
    pub fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = self.command(arguments);
        let first = output(&mut command, None)?;

        // kubectl reads from the WebSocket of `exec` before it has registered its streams. If it is descheduled at that
        // moment, it discards the command's output. It still succeeds if the status arrives later.
        if String::from_utf8_lossy(&first.stderr).contains("Unknown stream id") {
            return check(&mut command, None);
        }
        stdout_of(&command, &first)
    }

    /// Runs it and expects success.
    ///
    /// # Panics
    /// With kubectl's output, when it fails.
    pub fn ok(&self, arguments: &[&str]) -> String {
        self.run(arguments).unwrap_or_else(|error| panic!("{error:#}"))
    }

    /// Runs it with a manifest on its standard input, and expects success.
    ///
    /// # Panics
    /// With kubectl's output, when it fails.
    pub fn ok_with(&self, arguments: &[&str], input: &str) -> String {
        check(&mut self.command(arguments), Some(input)).unwrap_or_else(|error| panic!("{error:#}"))
    }

    /// Runs it and expects failure; returns what it wrote to standard error.
    ///
    /// # Panics
    /// When it succeeds.
    pub fn fails(&self, arguments: &[&str], input: Option<&str>) -> String {
        let Output { status, stdout, stderr } =
            output(&mut self.command(arguments), input).unwrap_or_else(|error| panic!("{error:#}"));
        assert!(!status.success(), "kubectl {arguments:?} succeeded: {}", String::from_utf8_lossy(&stdout));
        String::from_utf8_lossy(&stderr).into_owned()
    }

    /// Waits until its standard output satisfies `accept`, and returns it. A `get` is repeated only after its objects have
    /// changed.
    pub fn until(&self, limit: Duration, arguments: &[&str], accept: impl Fn(&str) -> bool) -> String {
        let (is_served, mut watch, mut checks) = (Cell::new(false), None, 0);
        let condition = || {
            let result = self.run(arguments).map_err(|error| format!("{error:#}"));
            // No event announces the end of other errors, such as those of a server that is starting.
            is_served.set(result.as_ref().err().is_none_or(|error| error.contains("(NotFound)")));
            result.and_then(|text| if accept(&text) { Ok(text) } else { Err(text) })
        };
        let wait_for_change = |left| {
            checks += 1;
            // A watch costs as much as a check, and most conditions hold at the second check.
            let watched = Watch::arguments(arguments).filter(|_| is_served.get() && checks > 1);
            if !watched.is_some_and(|all| watch.get_or_insert_with(|| Watch::start(self.command(&all))).wait(left)) {
                watch = None;
            }
        };
        until_after_changes(&format!("kubectl {}", arguments.join(" ")), limit, condition, wait_for_change)
    }
}
