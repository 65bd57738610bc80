//! The command line: the table of commands, flag parsing, flags that many commands share, and plugins.

pub(crate) mod dry_run;
pub(crate) mod flag_conflicts;
pub(crate) mod flags;
pub(crate) mod plugins;
pub(crate) mod record;
pub(crate) mod verbs;
