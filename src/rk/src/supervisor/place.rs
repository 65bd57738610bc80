//! Whether the data folder of a server is what its flags take it for, and what helps where it is not. Called once, as the
//! store opens.

use crate::config::ServerConfig;
use anyhow::{anyhow, ensure};
use membership::members::kept::Kept;
use storage::{OpenError, Store};

/// Says what helps against damage that the store could not make up for by itself.
pub(super) fn with_way_out(config: &ServerConfig, error: OpenError) -> anyhow::Error {
    if !matches!(error, OpenError::Corrupt { .. }) {
        return error.into();
    }
    let others = Kept::load(&config.data_dir).is_ok_and(|kept| kept.is_some_and(|kept| !kept.servers.is_empty()));
    if others {
        let (name, folder) = (&config.name, config.data_dir.join("server"));
        anyhow!(
            "{error}; take this server out with `rk member remove {name}` on another one, move {} away, and join again",
            folder.display()
        )
    } else {
        anyhow!("{error}; `rk snapshot restore` puts a snapshot in its place, of those that `rk snapshot ls` lists")
    }
}

/// What cannot be told before the store is open.
pub(super) fn check_place(config: &ServerConfig, store: &Store, joining: bool) -> anyhow::Result<()> {
    let members = store.members().len();
    let folder = config.data_dir.join("server");
    ensure!(
        joining || members > 1 || config.servers.is_empty() || config.token.is_some(),
        "{0} holds a cluster of its own: leave out --server to go on with it, or move {0} out of the way and give --token \
         as well to join another one",
        folder.display()
    );
    for name in ["ca.crt", "ca.key", "service-account.key"] {
        let path = folder.join("tls").join(name);
        ensure!(
            !joining && members < 2 || path.exists(),
            "{} is missing: copy it from another server of the cluster",
            path.display()
        );
    }
    Ok(())
}

/// Servers that may know where the others are now.
pub(super) fn hints(config: &ServerConfig) -> anyhow::Result<Vec<String>> {
    let kept = Kept::load(&config.data_dir)?.map_or_else(Vec::new, |kept| kept.servers);
    Ok(kept.iter().map(|address| format!("https://{address}")).chain(config.servers.iter().cloned()).collect())
}
