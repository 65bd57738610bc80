//! Setup of the rk process: logging, async runtimes, startup progress and systemd notification.

pub(crate) mod logging;
pub(crate) mod notify;
pub(crate) mod progress;
pub(crate) mod threads;
