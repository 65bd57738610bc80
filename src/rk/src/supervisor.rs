//! Wires the components together and defines their startup and shutdown order.
//!
//! - Server: join, files, datastore, API server, listener, controllers and scheduler, node, manifests and demo. With
//!   other servers, the node starts before the API server, which needs quorum.
//! - Witness: join, Raft log, listener.
//! - Agent: join, API client, node, tunnels.
//!
//! Shutdown runs in reverse. Containers keep running and are adopted at the next start, unless the host itself shuts
//! down.

mod address_change;
mod admin_kubeconfig;
mod admin_policy_server;
pub(crate) mod agent;
mod api_config;
mod api_vip;
mod certificate_files;
mod data_dir_check;
pub(crate) mod dialer;
mod etcd;
mod heap_trim;
mod image_preload;
mod leader_election;
pub(crate) mod node_startup;
mod node_tunnels;
mod pod_index_server;
mod reaper;
mod registered_nodes;
mod registry_mirror;
pub(crate) mod routes;
pub(crate) mod server;
mod serving_certificate;
pub(crate) mod shutdown_kind;
mod upgrade_routes;
pub(crate) mod witness;
mod write_gate;

use crate::process::stop;

/// Waits for Ctrl-C or SIGTERM, or until an upgrade needs rk to stop.
async fn shutdown_signal() -> anyhow::Result<()> {
    stop::listen()?;

    tokio::select! {
        () = stop::signalled() => {}
        () = upgrade::machine::stop_requested() => crate::process::exec::limit_stop_for_upgrade()?,
    }
    Ok(())
}

async fn wait_for_task<T>(task: tokio::task::JoinHandle<T>) {
    if let Err(error) = task.await {
        tracing::error!(%error, "internal error: a background task panicked or was cancelled");
    }
}
