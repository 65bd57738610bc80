//! Checks that a server's data directory matches its flags, and adds recovery advice to datastore errors. Runs once,
//! when the datastore opens.

use crate::config::ServerConfig;
use anyhow::{anyhow, ensure};
use membership::members::local_state::LocalClusterState;
use storage::{OpenError, Store};

/// Adds recovery advice to a corruption error.
pub(super) fn with_recovery_advice(config: &ServerConfig, error: OpenError) -> anyhow::Error {
    if !matches!(error, OpenError::Corrupt { .. }) {
        return error.into();
    }
    let others =
        LocalClusterState::load(&config.data_dir).is_ok_and(|kept| kept.is_some_and(|kept| !kept.servers.is_empty()));
    if others {
        let (name, directory) = (&config.name, config.data_dir.join("server"));
        anyhow!(
            "{error}; run `rk member remove {name}` on another server, move {} away, and join again",
            directory.display()
        )
    } else {
        anyhow!("{error}; list the snapshots with `rk snapshot ls` and restore one with `rk snapshot restore`")
    }
}

/// The checks that need the open datastore.
pub(super) fn validate(config: &ServerConfig, store: &Store, joining: bool) -> anyhow::Result<()> {
    let members = store.members().len();
    let directory = config.data_dir.join("server");
    ensure!(
        joining || members > 1 || config.servers.is_empty() || config.token.is_some(),
        "{0} already contains a different cluster: remove --server to keep it, or move {0} away and add --token to join \
         another cluster",
        directory.display()
    );
    for name in ["ca.crt", "ca.key", "service-account.key"] {
        let path = directory.join("tls").join(name);
        ensure!(
            !joining && members < 2 || path.exists(),
            "{} is missing: copy it from another server of the cluster",
            path.display()
        );
    }
    Ok(())
}

/// The saved and configured server URLs, for finding the other members.
pub(super) fn known_server_urls(config: &ServerConfig) -> anyhow::Result<Vec<String>> {
    let kept = LocalClusterState::load(&config.data_dir)?.map_or_else(Vec::new, |kept| kept.servers);
    Ok(kept.iter().map(|address| format!("https://{address}")).chain(config.servers.iter().cloned()).collect())
}
