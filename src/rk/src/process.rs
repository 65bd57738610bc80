//! Setup of the rk process: logging, async runtimes, startup progress, systemd notification, stops and restarts.

pub(crate) mod dns_pod;
pub(crate) mod exec;
pub(crate) mod logging;
pub(crate) mod notify;
pub(crate) mod progress;
pub(crate) mod stop;
pub(crate) mod threads;
