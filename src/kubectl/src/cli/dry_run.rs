//! The `--dry-run` flag: none, client or server.

use crate::cli::flags::Args;
use crate::error::{Result, local_error};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DryRun {
    Off,
    Client,
    Server,
}

impl DryRun {
    pub(crate) fn from_args(args: &Args) -> Result<Self> {
        match args.text("dry-run") {
            None | Some("none" | "false") => Ok(Self::Off),
            Some("client" | "unchanged" | "true") => Ok(Self::Client),
            Some("server") => Ok(Self::Server),
            Some(other) => Err(local_error(format!(
                "Invalid dry-run value ({other}). Must be \"none\", \"server\", or \"client\"."
            ))),
        }
    }

    /// The value of the `dryRun` query parameter.
    pub(crate) fn query(self) -> &'static str {
        if self == Self::Server { "All" } else { "" }
    }

    /// Appends the dry-run suffix to a result: `created (dry run)`.
    pub(crate) fn with_suffix(self, done: &str) -> String {
        match self {
            Self::Off => done.to_owned(),
            Self::Client => format!("{done} (dry run)"),
            Self::Server => format!("{done} (server dry run)"),
        }
    }
}
