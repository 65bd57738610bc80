//! The command line: the table of commands, flag parsing, flags that many commands share, and plugins.

pub(crate) mod conflicts;
pub(crate) mod dry;
pub(crate) mod flags;
pub(crate) mod plugins;
pub(crate) mod record;
pub(crate) mod verbs;
