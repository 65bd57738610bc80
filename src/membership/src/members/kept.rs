//! What a server keeps of its cluster beside the store, in `server/` of the data folder: the settings that hold for all
//! servers, and where the others were last known. Keys and tokens lie in files of their own.

use crate::network::ClusterNetwork;
use anyhow::Context;
use pki::files;
use runtime::apart;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

/// Settings that must be the same on every server. The first server's flags make them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub network: ClusterNetwork,
    /// First and last.
    pub node_ports: (u16, u16),
}

impl Settings {
    pub fn node_ports(&self) -> RangeInclusive<u16> {
        self.node_ports.0..=self.node_ports.1
    }
}

/// Written last when a server is let in: it says that all the others are whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    pub settings: Settings,
    /// `HOST:PORT` of the other servers when they were last seen; none: this server is, or was, alone.
    pub servers: Vec<String>,
    /// Of the cluster, as far as this server knows: it does not go back to an older one.
    #[serde(default)]
    pub generation: u64,
}

impl Kept {
    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("server/cluster.json")
    }

    pub fn load(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = Self::path(data_dir);
        let Some(text) = files::read_if_present(&path)? else { return Ok(None) };
        serde_json::from_str(&text).map(Some).with_context(|| format!("read {}", path.display()))
    }

    /// Spares the disk what it has already.
    pub(crate) fn store_if_changed(&self, data_dir: &Path) -> anyhow::Result<()> {
        if Self::load(data_dir).ok().flatten().as_ref() == Some(self) { Ok(()) } else { self.store(data_dir) }
    }

    pub fn store(&self, data_dir: &Path) -> anyhow::Result<()> {
        let text = serde_json::to_vec_pretty(self)?;
        Ok(apart::run(|| files::write_private(&Self::path(data_dir), &text))?)
    }
}

/// Whether the settings are known in a data folder.
pub fn is_there(data_dir: &Path) -> bool {
    Kept::path(data_dir).exists()
}

/// Whether there is a store in a data folder.
pub fn has_store(data_dir: &Path) -> bool {
    store_folder(data_dir).join("FORMAT").exists()
}

pub fn store_folder(data_dir: &Path) -> PathBuf {
    data_dir.join("server/db")
}

/// Where it is remembered that this server was removed from its cluster.
pub fn removed_path(data_dir: &Path) -> PathBuf {
    data_dir.join("server/removed")
}
