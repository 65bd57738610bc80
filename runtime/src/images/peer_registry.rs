//! Serves this node's images to other nodes like a registry: manifests by tag and digest, and layers as they were
//! downloaded or imported.
//!
//! An unpacked layer cannot be repacked byte for byte, so the layers of shared registries are also kept in `blobs/`.
//! [`ImageRecord::shared`] lists an image's blobs; a missing one is fetched from another source.

use super::digest::{self, Hashing, hex};
use super::download;
use super::manifest::Document;
use super::registries::RegistriesConfig;
use super::store::Store;
use super::{ImageError, ImageRecord, ImageRef};
use crate::dir_tree::discard;
use serde_json::json;
use std::collections::HashSet;
use std::fs::{self, DirEntry, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// A newer blob may belong to an image that is not recorded yet.
const MIN_UNUSED_AGE: Duration = Duration::from_secs(3600);
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// A local manifest or blob of an image.
#[derive(Debug)]
pub struct SharedPart {
    /// `sha256:…` of the file.
    pub digest: String,
    pub file: PathBuf,
}

impl RegistriesConfig {
    /// Whether a registry's images are shared between nodes.
    pub(super) fn shares(&self, domain: &str) -> bool {
        [domain, "*"].iter().any(|name| self.shared.contains(*name))
    }
}

impl Store {
    fn blob(&self, digest: &str) -> Option<PathBuf> {
        Some(self.blobs_dir().join(hex(digest)?))
    }

    pub(super) fn has_blob(&self, digest: &str) -> bool {
        self.blob(digest).is_some_and(|file| file.exists())
    }

    /// Whether all of the image's blobs are available, which they are not if it was pulled before sharing was enabled.
    pub(super) fn can_serve(&self, image: &ImageRecord) -> bool {
        !image.shared.is_empty() && image.shared.iter().all(|digest| self.has_blob(digest))
    }

    /// Keeps a verified blob for sharing. A failure only affects other nodes. Blocks.
    pub(super) fn keep_file(&self, digest: &str, from: &Path) {
        let Some(to) = self.blob(digest).filter(|to| !to.exists()) else { return };
        // A blob with a name is served without verification, so its content must be on disk first.
        if let Err(error) = durable::sync(from).and_then(|()| fs::hard_link(from, &to)) {
            tracing::info!(digest, %error, "cannot keep a layer for sharing with other nodes");
        }
    }

    /// Records an image's blobs, starting with the document that its names resolve to.
    pub(super) fn set_shared_blobs(&self, id: &str, parts: Vec<String>) -> Result<(), ImageError> {
        self.change(id, |record| record.shared = parts)
    }

    /// Makes an imported image shareable, generating a manifest if the archive has none.
    pub(super) fn share_import(
        &self,
        record: &ImageRecord,
        manifest: Option<&[u8]>,
        layers: &[PathBuf],
        config_size: usize,
    ) -> Result<(), ImageError> {
        let mut described = Vec::new();
        for layer in layers {
            let at = ImageError::io(layer);
            let (digest, size) = Hashing::new(File::open(layer).map_err(&at)?).finish().map_err(&at)?;
            self.keep_file(&digest, layer);
            described.push((digest, size));
        }
        let manifest = match manifest {
            Some(manifest) => manifest.to_vec(),
            None => generate_manifest(&record.id, config_size, &described),
        };
        let top = digest::sha256(&manifest);
        self.write_blob(&top, &manifest)?;
        let parts = std::iter::once(top).chain(described.into_iter().map(|(digest, _)| digest)).collect();
        self.set_shared_blobs(&record.id, parts)
    }

    /// `part` is `manifests/<tag or digest>` or `blobs/<digest>`. `may` authorizes the requester for an image.
    pub(super) fn shared(
        &self,
        repository: &str,
        part: &str,
        may: &dyn Fn(&ImageRecord, &ImageRef) -> bool,
    ) -> Option<SharedPart> {
        let (kind, reference) = part.split_once('/')?;
        let (by_digest, by_name) = (format!("{repository}@"), format!("{repository}:"));
        let name: ImageRef = repository.parse().ok()?;
        let images = self.list().into_iter().filter(|image| {
            let digests = image.repo_digests.iter().any(|known| known.starts_with(&by_digest));
            digests || image.names.iter().any(|known| known.starts_with(&by_name))
        });
        for image in images.filter(|image| !image.shared.is_empty() && may(image, &name)) {
            let digest = match kind {
                "manifests" if !reference.contains(':') => {
                    let named = image.names.contains(&format!("{by_name}{reference}"));
                    image.shared.first().filter(|_| named).cloned()
                }
                _ => image.shared.iter().chain([&image.id]).find(|known| *known == reference).cloned(),
            };
            let file = digest.as_ref().and_then(|digest| self.blob(digest)).filter(|file| file.exists());
            if let (Some(digest), Some(file)) = (digest, file) {
                return Some(SharedPart { digest, file });
            }
        }
        None
    }

    /// Removes blobs that no image refers to.
    pub(super) fn collect_blobs(&self) {
        download::remove_stale(&self.ingest_dir());
        let images = self.list();
        let digests = images.iter().flat_map(|image| {
            let named = image.repo_digests.iter().filter_map(|name| name.split_once('@')).map(|(_, digest)| digest);
            image.shared.iter().map(String::as_str).chain([image.id.as_str()]).chain(named)
        });
        let needed: HashSet<&str> = digests.filter_map(hex).collect();
        let Ok(entries) = fs::read_dir(self.blobs_dir()) else { return };
        for entry in entries.flatten() {
            if is_stale(&entry) && !needed.contains(&*entry.file_name().to_string_lossy()) {
                discard(&entry.path());
            }
        }
    }
}

/// Whether the file has not been modified for a while.
pub(super) fn is_stale(file: &DirEntry) -> bool {
    let came = file.metadata().and_then(|metadata| metadata.modified());
    came.is_ok_and(|came| SystemTime::now().duration_since(came).is_ok_and(|age| age > MIN_UNUSED_AGE))
}

fn generate_manifest(id: &str, config_size: usize, layers: &[(String, u64)]) -> Vec<u8> {
    let layers: Vec<_> = layers
        .iter()
        .map(|(digest, size)| json!({"mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": digest, "size": size}))
        .collect();
    let config = json!({"mediaType": "application/vnd.oci.image.config.v1+json", "digest": id, "size": config_size});
    json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers}).to_string().into_bytes()
}

/// The digests of a pulled image's documents, topmost first, and of its layers.
pub(super) fn parts(documents: &[(String, Vec<u8>)], manifest: &Document) -> Vec<String> {
    let documents = documents.iter().map(|(digest, _)| digest.clone());
    documents.chain(manifest.layers.iter().map(|layer| layer.digest.clone())).collect()
}

/// Opens connections on which other nodes serve the registry API over HTTP/1.1, below [`PEERS_PATH`].
pub type Peers = std::sync::Arc<dyn Fn() -> PeerConnecting + Send + Sync>;
/// The peer connector, once it is set.
#[derive(Default)]
pub(super) struct PeerConnector(std::sync::OnceLock<Peers>);

impl std::fmt::Debug for PeerConnector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PeerConnector({})", self.is_set())
    }
}

impl PeerConnector {
    pub(super) fn set(&self, peers: Peers) {
        if self.0.set(peers).is_err() {
            tracing::error!("internal error: the connector for image sharing was set twice");
        }
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.get().is_some()
    }

    pub(super) async fn connect(&self) -> io::Result<Box<dyn PeerStream>> {
        match self.0.get() {
            Some(peers) => peers().await,
            None => Err(io::Error::new(io::ErrorKind::NotConnected, "image sharing with other nodes is not set up")),
        }
    }
}

/// A pending connection to other nodes.
pub type PeerConnecting = std::pin::Pin<Box<dyn Future<Output = io::Result<Box<dyn PeerStream>>> + Send>>;

/// A connection to other nodes' image servers.
pub trait PeerStream: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin {}
impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin> PeerStream for T {}

/// The path prefix of the image sharing API.
pub const PEERS_PATH: &str = "/rk/v1/images";
/// The header with the comma-separated credential marks of a pull ([`super::Images::pull_for`]).
pub const MARKS: &str = "rk-marks";
/// The header with the architecture of the node that requests an image.
pub const ARCHITECTURE_HEADER: &str = "rk-architecture";

/// Whether this node may serve `part` to a node of the `requester` architecture, which older nodes do not send.
///
/// A node has only its own platform's variant of a tag. The first response wins, so a node of another architecture
/// would hide the nodes that have the right variant. Content that is requested by digest is the same on all nodes.
pub fn serves_architecture(part: &str, requester: Option<&str>) -> bool {
    let is_tag = part.strip_prefix("manifests/").is_some_and(|reference| !reference.contains(':'));
    !is_tag || requester.is_none_or(|architecture| architecture == crate::arch::ARCHITECTURE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_served_only_to_the_same_architecture() {
        assert!(serves_architecture("manifests/v1", Some(crate::arch::ARCHITECTURE)));
        assert!(serves_architecture("manifests/v1", None));
        assert!(!serves_architecture("manifests/v1", Some("mips")));
        assert!(serves_architecture("manifests/sha256:1", Some("mips")));
        assert!(serves_architecture("blobs/sha256:1", Some("mips")));
    }
}
