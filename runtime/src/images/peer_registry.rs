//! Serves this node's images to other nodes like a registry: manifests by tag and digest, and layers as they were
//! downloaded or imported.
//!
//! An unpacked layer cannot be repacked byte for byte, so the layers of shared registries are also kept in `blobs/`.
//! [`ImageRecord::shared`] lists an image's blobs; a missing one is fetched from another source.

use super::digest::{Digest, Hashing};
use super::download;
use super::manifest::Config;
use super::registries::RegistriesConfig;
use super::store::{Store, StoredImage};
use super::{ImageError, ImageRecord, ImageRef};
use crate::dir_tree::discard;
use serde_json::json;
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
    pub(super) fn has_blob(&self, digest: Digest) -> bool {
        self.blob_path(digest).exists()
    }

    /// Whether all of the image's blobs are available, which they are not if it was pulled before sharing was enabled.
    pub(super) fn can_serve(&self, image: &StoredImage) -> bool {
        !image.shared.is_empty() && image.shared.iter().all(|digest| self.has_blob(*digest))
    }

    /// Keeps a verified blob for sharing. A failure only affects other nodes. Blocks.
    pub(super) fn keep_file(&self, digest: Digest, from: &Path) {
        let to = self.blob_path(digest);
        if to.exists() {
            return;
        }

        // A blob with a name is served without verification, so its content must be on disk first.
        if let Err(error) = durable::sync(from).and_then(|()| fs::hard_link(from, &to)) {
            tracing::info!(%digest, %error, "cannot keep a layer for sharing with other nodes");
        }
    }

    /// Keeps the blobs of an imported image, and generates a manifest if the archive has none. Returns their digests,
    /// starting with the manifest.
    pub(super) fn keep_import(
        &self,
        config: &Config,
        manifest: Option<Vec<u8>>,
        layers: &[&Path],
    ) -> Result<Vec<Digest>, ImageError> {
        let mut described = Vec::new();
        for layer in layers {
            let at = ImageError::io(layer);
            let (digest, size) = Hashing::new(File::open(layer).map_err(&at)?).finish().map_err(&at)?;
            self.keep_file(digest, layer);
            described.push((digest, size));
        }

        let manifest = manifest.unwrap_or_else(|| generate_manifest(config, &described));
        let mut blobs = vec![self.write_blob(&manifest)?];
        blobs.extend(described.into_iter().map(|(digest, _)| digest));
        Ok(blobs)
    }

    /// `part` is `manifests/<tag or digest>` or `blobs/<digest>`. `may` authorizes the requester for an image.
    pub(super) fn shared(
        &self,
        repository: &str,
        part: &str,
        may: &dyn Fn(&ImageRecord, &ImageRef) -> bool,
    ) -> Option<SharedPart> {
        let (kind, reference) = part.split_once('/')?;
        let is_tag = kind == "manifests" && !reference.contains(':');
        let separator = if is_tag { ':' } else { '@' };
        let name: ImageRef = format!("{repository}{separator}{reference}").parse().ok()?;
        // The caller has checked that this repository's registry is shared.
        if name.repository() != repository {
            return None;
        }

        let images = self.select(|image| !image.shared.is_empty() && image.is_in_repository_of(&name));
        images.iter().find_map(|image| {
            let digest = shared_digest(image, &name)?;
            let is_served = self.has_blob(digest) && may(&image.without_config(), &name);
            is_served.then(|| SharedPart { digest: digest.to_string(), file: self.blob_path(digest) })
        })
    }

    /// Removes blobs that no image refers to.
    pub(super) fn collect_blobs(&self) {
        download::remove_stale(&self.ingest_dir());

        let needed = self.needed_blobs();
        let Ok(entries) = fs::read_dir(self.blobs_dir()) else { return };
        for entry in entries.flatten() {
            let digest = entry.file_name().to_str().and_then(Digest::from_hex);
            if is_stale(&entry) && !digest.is_some_and(|digest| needed.contains(&digest)) {
                discard(&entry.path());
            }
        }
    }
}

/// The blob of this image that `name` refers to.
fn shared_digest(image: &StoredImage, name: &ImageRef) -> Option<Digest> {
    if let Some(digest) = name.digest() {
        let digest: Digest = digest.parse().ok()?;
        return (digest == image.id || image.shared.contains(&digest)).then_some(digest);
    }
    if !image.names.contains(name) {
        return None;
    }

    // Another tenant may have pulled the same image with another manifest, so a tag gets a manifest of its own repository.
    // Only a docker-archive has none. Its generated manifest is the first blob.
    let own = image.repo_digests.iter().rev().filter(|known| known.has_repository_of(name));
    let mut own = own.filter_map(|known| known.digest()?.parse::<Digest>().ok());
    own.find(|digest| image.shared.contains(digest)).or_else(|| image.shared.first().copied())
}

/// Whether the file has not been modified for a while.
pub(super) fn is_stale(file: &DirEntry) -> bool {
    let came = file.metadata().and_then(|metadata| metadata.modified());
    came.is_ok_and(|came| SystemTime::now().duration_since(came).is_ok_and(|age| age > MIN_UNUSED_AGE))
}

fn generate_manifest(config: &Config, layers: &[(Digest, u64)]) -> Vec<u8> {
    let id = Digest::of(config.bytes());
    let config_size = config.bytes().len();
    let layers: Vec<_> = layers
        .iter()
        .map(|(digest, size)| json!({"mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": digest, "size": size}))
        .collect();
    let config = json!({"mediaType": "application/vnd.oci.image.config.v1+json", "digest": id, "size": config_size});
    json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers}).to_string().into_bytes()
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
