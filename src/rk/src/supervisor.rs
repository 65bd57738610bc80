//! The only place that wires components: what starts after what, and the reverse on the way out.
//!
//! ```text
//! server:  (join) ─► files ─► store ─► API server ─► listener ─► controllers, scheduler ─► node ─► manifests, demo
//! agent:   join ─► client ─► node ─► tunnels
//! ```
//! Stopping goes the other way. Containers are not part of it: they go on running, and are found again, unless the machine
//! itself goes down.

pub(crate) mod agent;
mod api_config;
pub(crate) mod dialer;
mod directory;
mod down;
mod elected;
mod etcd;
mod files;
mod heap;
mod images_folder;
mod moves;
mod network_policies;
mod node_tunnels;
mod orphans;
mod place;
pub(crate) mod routes;
pub(crate) mod server;
mod serving;
mod sharing;
pub(crate) mod worker;

use tokio::signal::unix::{SignalKind, signal};

/// Waits for Ctrl-C or SIGTERM.
async fn asked_to_stop() -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}
