//! The layout of a backup's `/cluster` snapshot, and the manifest that lists its volumes.

use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The newest manifest format that this version reads and writes.
pub(crate) const FORMAT: u32 = 1;

pub(crate) const ROOT: &str = "/cluster";
pub(crate) const MANIFEST: &str = "/cluster/manifest.json";
/// A file as `rk snapshot save` writes it.
pub(crate) const DATASTORE: &str = "/cluster/datastore.snapshot";
/// The server token, which decrypts the keys in [`DATASTORE`].
pub(crate) const TOKEN: &str = "/cluster/token";
/// The directory of the server's configuration file.
pub(crate) const CONFIG: &str = "/cluster/config";
/// Other files that the server's flags name, under their absolute paths.
pub(crate) const FILES: &str = "/cluster/files";
/// `server/manifests` in the data directory.
pub(crate) const MANIFESTS: &str = "/cluster/manifests";
/// `server/static` in the data directory.
pub(crate) const STATIC: &str = "/cluster/static";
/// `agent/pod-manifests` in the data directory.
pub(crate) const POD_MANIFESTS: &str = "/cluster/pod-manifests";
/// Has a file `NAME.jsonl` for each namespace, with one object on each line. The Namespace is first.
pub(crate) const NAMESPACES: &str = "/cluster/namespaces";
pub(crate) const PERSISTENT_VOLUMES: &str = "/cluster/persistentvolumes.jsonl";
/// The parent directory of a volume in its own snapshot.
pub(crate) const VOLUMES: &str = "/volumes";
/// The path of the marker of a [trimmed](super::trim) backup.
pub(super) const TRIMMED: &str = "/trimmed";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Manifest {
    pub(crate) format: u32,
    pub(crate) rk_version: String,
    /// The UID of the namespace kube-system.
    pub(crate) cluster: String,
    /// The name of the server that created the backup.
    pub(crate) server: String,
    pub(crate) data_dir: PathBuf,
    /// The server's `--config`, if that file existed.
    pub(crate) config_file: Option<PathBuf>,
    /// The server's command line, which may contain secrets.
    pub(crate) server_arguments: Vec<String>,
    pub(crate) namespaces: Vec<String>,
    /// The resources that could not be listed for [`NAMESPACES`].
    pub(crate) unlisted: Vec<String>,
    /// The volumes that the backup saved, or failed to save.
    pub(crate) volumes: Vec<VolumeRecord>,
    /// The volumes of a kind that backups do not save, each with the reason as its `error`. They do not make the backup
    /// partial.
    pub(crate) unsupported: Vec<VolumeRecord>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VolumeRecord {
    /// The name of the PersistentVolume.
    pub(crate) name: String,
    pub(crate) node: String,
    pub(crate) namespace: Option<String>,
    /// The name of the PVC.
    pub(crate) claim: Option<String>,
    /// The ID of the restic snapshot. `None` if the volume could not be read.
    pub(crate) snapshot: Option<String>,
    pub(crate) error: Option<String>,
    /// The volume was saved, but retention has deleted its snapshot since.
    #[serde(skip)]
    pub(crate) expired: bool,
    pub(crate) files: u64,
    pub(crate) bytes: u64,
}

impl VolumeRecord {
    /// The root of the volume in its snapshot.
    pub(crate) fn path(&self) -> PathBuf {
        Path::new(VOLUMES).join(&self.name)
    }
}
