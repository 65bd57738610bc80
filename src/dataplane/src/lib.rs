//! The data plane: the processes that serve application traffic. They run in sandboxes and outlive rk.
//!
//! ```text
//! rk (root)                                      worker (unprivileged)
//! node ─► Supervisor ── sockets, Config ───────► Ingress proxy, DNS server or load balancer announcer
//!                    ◄─ sockets, logs, metrics ─
//! ```
//!
//! rk opens the sockets and keeps a copy, so connections wait in the kernel while a crashed worker is replaced. After
//! its own restart, rk gets the sockets back from the worker. A worker of another version is replaced: the new one
//! serves the same sockets before the old one drains.
//!
//! Invariants: no Kubernetes types; rk never reads from a worker's sockets, and trusts nothing that a worker sends.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod fuzz;

mod config;
mod connection;
mod kind;
mod launcher;
mod metrics;
mod protocol;
mod socket;
mod supervisor;
pub mod worker;

use tokio_util::sync::CancellationToken;

pub use config::{Config, ListenerMode};
pub use kind::Kind;
pub use launcher::Launcher;
pub use socket::{Socket, SocketId};
pub use supervisor::Supervisor;

/// The supervisors of a node's workers.
pub struct DataPlane {
    pub proxy: Supervisor,
    pub dns: Supervisor,
    pub announcer: Supervisor,
}

impl DataPlane {
    /// Connects to the workers that are already running. They keep their configuration until the first
    /// [`Supervisor::apply`]. After `stop`, workers are no longer restarted.
    pub async fn adopt(launcher: &Launcher, stop: &CancellationToken) -> Self {
        let adopt = |kind| Supervisor::adopt(launcher.clone(), kind, stop.clone());
        let (proxy, dns, announcer) = tokio::join!(adopt(Kind::Proxy), adopt(Kind::Dns), adopt(Kind::Announcer));
        Self { proxy, dns, announcer }
    }
}
