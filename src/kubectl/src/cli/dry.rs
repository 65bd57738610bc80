//! `--dry-run`: what would be done, by this program alone or as the server says.

use crate::cli::flags::Args;
use crate::error::{Result, told};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dry {
    Not,
    Client,
    Server,
}

impl Dry {
    pub(crate) fn of(args: &Args) -> Result<Self> {
        match args.text("dry-run") {
            None | Some("none" | "false") => Ok(Self::Not),
            Some("client" | "unchanged" | "true") => Ok(Self::Client),
            Some("server") => Ok(Self::Server),
            Some(other) => {
                Err(told(format!("Invalid dry-run value ({other}). Must be \"none\", \"server\", or \"client\".")))
            }
        }
    }

    /// Value of the query's `dryRun`.
    pub(crate) fn query(self) -> &'static str {
        if self == Self::Server { "All" } else { "" }
    }

    /// `created (dry run)`
    pub(crate) fn told(self, done: &str) -> String {
        match self {
            Self::Not => done.to_owned(),
            Self::Client => format!("{done} (dry run)"),
            Self::Server => format!("{done} (server dry run)"),
        }
    }
}
