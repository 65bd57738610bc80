//! Startup progress on standard output: one line per step, with the elapsed time.

use std::io::{IsTerminal, Write};
use std::time::Instant;

/// Prints steps to standard output, without color if it is not a terminal.
#[derive(Debug, Clone)]
pub(crate) struct Progress {
    start: Instant,
    colour: bool,
}

impl Progress {
    pub(crate) fn new() -> Self {
        Self { start: Instant::now(), colour: std::io::stdout().is_terminal() }
    }

    /// Prints a completed step.
    pub(crate) fn step(&self, what: &str) {
        let elapsed = self.start.elapsed().as_secs_f64();
        let (on, off) = if self.colour { ("\x1b[32m", "\x1b[0m") } else { ("", "") };
        self.line(&format!("{on}✓{off} {what} ({elapsed:.1} s)"));
    }

    /// Prints a line unchanged.
    pub(crate) fn line(&self, text: &str) {
        // A closed standard output (a broken pipe) must not stop the cluster.
        if writeln!(std::io::stdout(), "{text}").is_err() {
            tracing::debug!("standard output is closed");
        }
    }
}
