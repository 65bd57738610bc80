//! rk's metadata in a snapshot's header, alongside the datastore's own.

use super::keys::{self, SealedKeys};
use anyhow::Context;
use membership::members::local_state;
use serde::{Deserialize, Serialize};
use std::path::Path;
use storage::archive::Manifest;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SnapshotMetadata {
    /// The prefix of the snapshot's name.
    pub(super) base: String,
    /// The node on which the snapshot was taken.
    pub(super) node: String,
    /// The hash of the CA certificate. It identifies the cluster across restores.
    pub(super) ca: String,
    /// The cluster-wide settings, if known.
    pub(super) cluster: Option<local_state::ClusterSettings>,
    pub(super) keys: SealedKeys,
}

impl SnapshotMetadata {
    /// Collects the metadata on a server. Blocking.
    pub(super) fn gather(
        data_dir: &Path,
        base: &str,
        node: &str,
        cluster: Option<local_state::ClusterSettings>,
    ) -> anyhow::Result<Self> {
        let ca = keys::ca_hash(data_dir)?;
        let ca =
            ca.with_context(|| format!("{} is not a server's data directory: check --data-dir", data_dir.display()))?;
        let keys = keys::seal(data_dir, &ca)?;
        Ok(Self { base: base.to_owned(), node: node.to_owned(), ca, cluster, keys })
    }

    pub(super) fn from_manifest(manifest: &Manifest) -> Result<Self, serde_json::Error> {
        Self::deserialize(&manifest.about)
    }
}
