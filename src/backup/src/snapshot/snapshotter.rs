//! Takes snapshots on a running server, one at a time, on schedule or on request.

use super::catalog;
use super::metadata::SnapshotMetadata;
use super::settings::SnapshotSettings;
use anyhow::{Context, ensure};
use host::startup_requirements;
use jiff::Timestamp;
use membership::members::local_state;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use storage::Store;
use storage::archive::{Label, Manifest};
use tokio::sync::Mutex;

/// The default name prefix.
pub(super) const BASE: &str = "snapshot";

/// A snapshot that is on disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SavedSnapshot {
    pub(super) path: PathBuf,
    pub(super) revision: u64,
    pub(super) keys: u64,
    pub(super) size: u64,
}

/// Takes the snapshots of a running server. Cheap to clone.
#[derive(Clone)]
pub struct Snapshotter {
    inner: Arc<Inner>,
}

struct Inner {
    store: Store,
    settings: SnapshotSettings,
    data_dir: PathBuf,
    node: String,
    cluster: local_state::ClusterSettings,
    /// Serializes snapshots, which would otherwise compete for the disk.
    save_lock: Mutex<()>,
}

impl Snapshotter {
    pub fn new(
        store: Store,
        settings: SnapshotSettings,
        data_dir: &Path,
        node: &str,
        cluster: local_state::ClusterSettings,
    ) -> Self {
        let (data_dir, node) = (data_dir.to_owned(), node.to_owned());
        Self { inner: Arc::new(Inner { store, settings, data_dir, node, cluster, save_lock: Mutex::new(()) }) }
    }

    pub(super) fn store(&self) -> &Store {
        &self.inner.store
    }

    pub(super) fn settings(&self) -> &SnapshotSettings {
        &self.inner.settings
    }

    pub(super) fn data_dir(&self) -> &Path {
        &self.inner.data_dir
    }

    pub(super) fn node(&self) -> &str {
        &self.inner.node
    }

    /// Takes a snapshot into `dir`, or the default directory.
    pub(super) async fn save(&self, base: &str, dir: Option<&Path>) -> anyhow::Result<SavedSnapshot> {
        let Inner { store, settings, data_dir, node, cluster, save_lock } = &*self.inner;
        let _turn = save_lock.lock().await;
        let about = {
            let (data_dir, base, node, cluster) = (data_dir.clone(), base.to_owned(), node.clone(), cluster.clone());
            tokio::task::spawn_blocking(move || SnapshotMetadata::gather(&data_dir, &base, &node, Some(cluster)))
                .await??
        };
        let target = SnapshotTarget::new(dir.unwrap_or(&settings.dir), &about)?;
        let label = target.label(&about)?;
        let manifest = store.save(target.path.clone(), label).await?;
        target.saved(&manifest)
    }
}

/// The path and creation time of a new snapshot.
pub(super) struct SnapshotTarget {
    created: i64,
    pub(super) path: PathBuf,
}

impl SnapshotTarget {
    /// Creates the directory and picks a name. If this second's name is taken, the next free second is used.
    pub(super) fn new(dir: &Path, about: &SnapshotMetadata) -> anyhow::Result<Self> {
        ensure!(
            catalog::is_valid_name(&about.base),
            "{:?} is not a valid snapshot name prefix: use letters, digits, '-', '.' and '_'",
            about.base
        );
        ensure!(dir.is_absolute(), "the snapshot directory {} must be an absolute path", dir.display());
        if !dir.is_dir() {
            startup_requirements::create_private_dir(dir)?;
        }
        catalog::remove_partial_files(dir)
            .with_context(|| format!("cannot remove partial snapshots in {}", dir.display()))?;
        let now = Timestamp::now().as_second();
        let path = |created| dir.join(catalog::name(&about.base, &about.node, created));
        let created = (now..).find(|created| !path(*created).exists()).unwrap_or(now);
        Ok(Self { created, path: path(created) })
    }

    pub(super) fn label(&self, about: &SnapshotMetadata) -> anyhow::Result<Label> {
        let written_by = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Label { created: self.created, written_by, about: serde_json::to_value(about)? })
    }

    pub(super) fn saved(self, manifest: &Manifest) -> anyhow::Result<SavedSnapshot> {
        let Self { path, .. } = self;
        let size = path.metadata().with_context(|| format!("cannot read the metadata of {}", path.display()))?.len();
        Ok(SavedSnapshot { path, revision: manifest.revision, keys: manifest.keys, size })
    }
}
