//! The cluster state that a server persists outside the datastore, in `server/cluster.json`: the cluster-wide settings
//! and the last known server addresses.

use crate::network_settings::ClusterNetwork;
use anyhow::Context;
use pki::files;
use runtime::block_in_place;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

/// Settings that must match on all servers. The first server's flags define them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    pub network: ClusterNetwork,
    /// The NodePort range, inclusive.
    pub node_ports: (u16, u16),
}

impl ClusterSettings {
    pub fn node_ports(&self) -> RangeInclusive<u16> {
        self.node_ports.0..=self.node_ports.1
    }
}

/// Written last during a join, so its presence means that the other files are complete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalClusterState {
    pub settings: ClusterSettings,
    /// The last known `HOST:PORT` of the other servers. Empty for a single server.
    pub servers: Vec<String>,
    /// The latest known cluster generation. The server never rejoins an older one.
    #[serde(default)]
    pub generation: u64,
}

impl LocalClusterState {
    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("server/cluster.json")
    }

    pub fn load(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = Self::path(data_dir);
        let Some(text) = files::read_if_present(&path)? else { return Ok(None) };
        serde_json::from_str(&text).map(Some).with_context(|| format!("cannot read {}", path.display()))
    }

    /// Writes the file only if its content changed.
    pub(crate) fn store_if_changed(&self, data_dir: &Path) -> anyhow::Result<()> {
        if Self::load(data_dir).ok().flatten().as_ref() == Some(self) { Ok(()) } else { self.store(data_dir) }
    }

    pub fn store(&self, data_dir: &Path) -> anyhow::Result<()> {
        let text = serde_json::to_vec_pretty(self)?;
        Ok(block_in_place::run(|| files::write_private(&Self::path(data_dir), &text))?)
    }
}

/// Whether the data directory has a cluster state file.
pub fn exists(data_dir: &Path) -> bool {
    LocalClusterState::path(data_dir).exists()
}

/// Whether the data directory has a datastore.
pub fn has_store(data_dir: &Path) -> bool {
    store_dir(data_dir).join("FORMAT").exists()
}

pub fn store_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("server/db")
}

/// The marker file of a server that was removed from its cluster.
pub fn removed_path(data_dir: &Path) -> PathBuf {
    data_dir.join("server/removed")
}
