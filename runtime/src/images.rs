//! The node's image store: pulls, imports and builds images and unpacks them into layered snapshots.
//!
//! Layout below `RuntimeConfig::root`: `images/<digest>.json` (records), `snapshots/<layer>/fs` (unpacked layers, one
//! per chain ID, shared between images), `blobs/<digest>` (configs, plus manifests and compressed layers if nodes
//! [`peer_registry`] images), `ingest/` (downloads in progress). Files are renamed into place when complete. Layers are
//! verified while they are unpacked. Every digest is parsed where it enters ([`digest`]), and a pull or import must prove
//! its access to a layer that is already stored.
//!
//! To survive a power failure, a layer is synced before it gets its name, and before any record refers to it. A record
//! is synced before the operation returns, and its removal is synced before its layers are deleted.

mod access;
mod archive_dir;
mod archive_limits;
mod build;
mod compression;
mod connect;
mod credentials;
mod digest;
mod download;
mod endpoint;
mod gc;
mod import;
#[doc(hidden)]
pub mod lenient_json;
mod manifest;
mod mount;
mod peer_registry;
mod pipeline;
mod platform;
mod preload;
mod pull;
pub mod reference;
mod registries;
pub(crate) mod registry;
mod sniff;
mod store;
mod transfer_status;
mod unpack;

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

#[doc(hidden)]
pub use access::{ANONYMOUS_MARK, PRELOADED_MARK, Requester};
pub use archive_dir::open_archive;
pub(crate) use archive_limits::DiskBudget;
#[doc(hidden)]
pub use import::staged::StagedArchive;
#[doc(hidden)]
pub use manifest::ImageUse;
pub use peer_registry::{
    ARCHITECTURE_HEADER, MARKS, PEERS_PATH, PeerConnecting, PeerStream, Peers, SharedPart, serves_architecture,
};
pub use preload::PreloadGuard;
pub use reference::{ImageRef, ParseRefError};
pub use registries::{Identity, RegistriesConfig, Rewrite};
pub(crate) use store::{LayerLease, LayerName};
use store::{Store, StoredImage};
#[doc(hidden)]
pub use transfer_status::{TransferStatus, decimal_size};

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Images {
    store: Arc<Store>,
    puller: Arc<pull::Puller>,
}

/// An image present on this node, unpacked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// The digest of the image's config, `sha256:…`.
    pub id: String,
    /// Canonical names with tag, e.g. `docker.io/library/busybox:latest`.
    pub names: Vec<String>,
    /// `name@sha256:…`
    pub repo_digests: Vec<String>,
    /// The unpacked size of its layers in bytes.
    pub size: u64,
    pub config: ImageConfig,
    /// sha256 of each layer's tar, lowest first.
    pub diff_ids: Vec<String>,
    /// Exempt from garbage collection, because it was built or imported and may not be in any registry.
    #[serde(default)]
    pub pinned: bool,
    /// By repository, the credential marks with which it was pulled ([`Images::pull_for`]). Empty if it was never
    /// pulled on anyone's behalf.
    #[serde(default)]
    pub grants: BTreeMap<String, Vec<String>>,
    /// Digests of the blobs that other nodes can fetch: indexes and manifests from the top down, then layers.
    #[serde(default)]
    pub shared: Vec<String>,
    pub added_at: jiff::Timestamp,
}

/// The run configuration of an image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageConfig {
    pub user: String,
    pub env: Vec<String>,
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    pub working_dir: String,
    pub exposed_ports: Vec<String>,
    pub volumes: Vec<String>,
    pub stop_signal: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// Whether the image is 32-bit on a 64-bit host.
    pub compat: bool,
}

impl ImageConfig {
    /// Removes the labels and ports. They have no effect on a container, and can have megabytes.
    #[doc(hidden)]
    pub fn remove_metadata(&mut self) {
        self.labels = BTreeMap::new();
        self.exposed_ports = Vec::new();
    }
}

/// Registry credentials.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Auth {
    #[default]
    Anonymous,
    Basic {
        username: String,
        password: String,
    },
    /// A refresh (identity) token, exchanged for access tokens.
    IdentityToken(String),
    /// A bearer token that is sent unchanged.
    Bearer(String),
}

impl std::fmt::Debug for Auth {
    /// Prints only the variant, to keep secrets out of logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Anonymous => "Anonymous",
            Self::Basic { .. } => "Basic",
            Self::IdentityToken(_) => "IdentityToken",
            Self::Bearer(_) => "Bearer",
        })
    }
}

/// Steps of a pull.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    Resolved { digest: String, layers: usize },
    LayerPresent { digest: String },
    Downloading { digest: String, done: u64, total: u64 },
    Unpacked { digest: String },
}

/// A file of an image built by [`Images::add_layer_image`].
#[derive(Clone, Debug)]
pub struct ImageFile {
    /// Absolute path in the image.
    pub path: PathBuf,
    pub mode: u32,
    pub source: FileSource,
}

#[derive(Clone, Debug)]
pub enum FileSource {
    Bytes(bytes::Bytes),
    Host(PathBuf),
    Directory,
    Symlink(PathBuf),
}

#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("{0}: not found")]
    NotFound(String),
    #[error("image {0:?} is not present on this node")]
    NotPresent(String),
    #[error("{0}: unauthorized: authentication required or credentials refused")]
    Unauthorized(String),
    #[error("{registry}: too many requests: retry {}", retry_hint(*retry_after))]
    TooManyRequests { registry: String, retry_after: Option<u64> },
    #[error("{url}: unexpected status {status}: {body}{}", retry_hint_suffix(*retry_after))]
    Status { url: String, status: u16, body: String, retry_after: Option<u64> },
    #[error("cannot reach {host}: {reason}")]
    Unreachable { host: String, reason: String },
    /// Like `Unreachable`, but permanent until rk's or a proxy's configuration changes.
    #[error("cannot reach {host}: {reason}")]
    Barred { host: String, reason: String },
    #[error("{0} has no image for this machine's platform ({1})")]
    Platform(String, String),
    #[error("{what} is malformed: {reason}")]
    Malformed { what: String, reason: String },
    #[error(
        "not an image archive but {found}: expected a docker-archive or OCI-archive tar, uncompressed or with \
         gzip or zstd"
    )]
    NotAnArchive { found: String },
    #[error("image {image} is used by {}; use --force to remove it (its layers stay until those containers are \
         removed)", .users.join(", "))]
    InUse { image: String, users: Vec<String> },
    /// The archive itself is broken.
    #[error("broken archive: entry {entry:?} at offset {offset}: {reason}")]
    BrokenArchive { entry: String, offset: u64, reason: String },
    #[error("{what}: digest is {actual}, expected {expected}")]
    DigestMismatch { what: String, expected: String, actual: String },
    #[error("{0} is not a docker-archive or OCI-archive: it contains neither manifest.json nor index.json")]
    UnknownArchive(String),
    #[error("{0} is not supported")]
    Unsupported(String),
    #[error("no space left on device while writing {0}")]
    NoSpace(PathBuf),
    /// The write would use up the disk space that is reserved for the node.
    #[error("{0}")]
    NoRoom(String),
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Reference(#[from] ParseRefError),
    /// `last` is the error from the registry itself.
    #[error("{last}; mirrors tried first: {}", .mirrors.join("; "))]
    Everywhere { last: Box<ImageError>, mirrors: Vec<String> },
}

fn retry_hint(retry_after: Option<u64>) -> String {
    retry_after.map_or_else(|| "later".to_owned(), |seconds| format!("in {seconds} s"))
}

fn retry_hint_suffix(retry_after: Option<u64>) -> String {
    retry_after.map_or_else(String::new, |_| format!("; retry {}", retry_hint(retry_after)))
}

impl ImageError {
    /// Whether the error is local, so that trying another source would not help.
    fn is_local(&self) -> bool {
        matches!(self, Self::NoSpace(_) | Self::NoRoom(_) | Self::Io { .. })
    }

    /// Whether the error is a registry's response, independent of how the registry was reached.
    fn is_registry_response(&self) -> bool {
        matches!(self, Self::NotFound(_) | Self::Unauthorized(_) | Self::TooManyRequests { .. })
    }

    /// Whether the registry denied access.
    #[doc(hidden)]
    pub fn is_unauthorized(&self) -> bool {
        match self {
            Self::Unauthorized(_) => true,
            Self::Everywhere { last, .. } => last.is_unauthorized(),
            _ => false,
        }
    }

    /// The registry's `Retry-After` delay.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::TooManyRequests { retry_after, .. } | Self::Status { retry_after, .. } => {
                retry_after.map(Duration::from_secs)
            }
            Self::Everywhere { last, .. } => last.retry_after(),
            _ => None,
        }
    }

    fn digest_mismatch(what: &str, expected: digest::Digest, actual: digest::Digest) -> Self {
        Self::DigestMismatch { what: what.to_owned(), expected: expected.to_string(), actual: actual.to_string() }
    }

    /// Wraps an I/O error on a store file, distinguishing a full disk.
    pub(crate) fn io(path: &Path) -> impl Fn(io::Error) -> Self + '_ {
        move |source| match source.kind() {
            _ if archive_limits::is_budget_exceeded(&source) => Self::NoRoom(source.to_string()),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::NoSpace(path.to_path_buf()),
            _ => Self::Io { path: path.to_path_buf(), source },
        }
    }
}

impl Images {
    pub(crate) fn open(root: PathBuf, registries: RegistriesConfig) -> Result<Self, ImageError> {
        let store = Arc::new(Store::open(root, registries.clone())?);
        let puller = Arc::new(pull::Puller::new(Arc::clone(&store), registries));
        Ok(Self { store, puller })
    }

    /// Pulls an image. Concurrent pulls of the same name share one download.
    pub async fn pull(
        &self,
        name: &ImageRef,
        auth: &Auth,
        on_progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<ImageRecord, ImageError> {
        self.pull_for(&[], name, auth, on_progress).await
    }

    /// Pulls an image and records `marks`, which identify the credentials, as authorized for its repository.
    pub async fn pull_for(
        &self,
        marks: &[String],
        name: &ImageRef,
        auth: &Auth,
        on_progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<ImageRecord, ImageError> {
        let requester =
            Requester { marks, may_use: &|image| image.is_public_or_granted_to(marks), usage: ImageUse::Container };
        self.puller.pull(requester, name, auth, &on_progress).await
    }

    /// Like [`Images::pull_for`], with the caller's own rule for the stored images whose layers the pull may use.
    #[doc(hidden)]
    pub async fn pull_as(
        &self,
        requester: Requester<'_>,
        name: &ImageRef,
        auth: &Auth,
    ) -> Result<ImageRecord, ImageError> {
        self.puller.pull(requester, name, auth, &|_| ()).await
    }

    /// The progress of the running pull of this name, if it has one of these marks. An administrator has no marks.
    #[doc(hidden)]
    pub fn pull_status(&self, name: &ImageRef, marks: &[String]) -> Option<TransferStatus> {
        self.puller.status(name, marks)
    }

    /// The paths of the layers that an import of this archive would read. The archive need not contain them. Blocks.
    #[doc(hidden)]
    pub fn missing_layers(&self, archive: impl Read) -> Result<Vec<PathBuf>, ImageError> {
        import::missing_layers(&self.store, archive)
    }

    /// Imports a docker-archive or OCI-archive tar (uncompressed, gzip or zstd). The records have the archive's names.
    /// Blocks, so call it outside async code.
    pub fn import(&self, archive: impl Read) -> Result<Vec<ImageRecord>, ImageError> {
        import::import(&self.store, archive)
    }

    /// Builds and pins a single-layer image. The same input yields the same ID. Blocks.
    pub fn add_layer_image(
        &self,
        name: &ImageRef,
        files: &[ImageFile],
        config: &ImageConfig,
    ) -> Result<ImageRecord, ImageError> {
        build::build(&self.store, name, files, config)
    }

    /// Looks up an image by name, by `sha256:` ID, or by an unambiguous ID prefix of at least 12 digits.
    pub fn get(&self, name_or_id: &str) -> Option<ImageRecord> {
        self.load(&*self.store.find(name_or_id)?)
    }

    /// Reads the configuration of every image. A tenant chooses their sizes, so a long-running process must not call this.
    pub fn list(&self) -> Vec<ImageRecord> {
        self.store.select(|_| true).iter().filter_map(|image| self.load(image)).collect()
    }

    fn load(&self, image: &StoredImage) -> Option<ImageRecord> {
        match self.store.load(image) {
            Ok(record) => Some(record),
            Err(ImageError::NotPresent(_)) => None,
            Err(error) => {
                tracing::warn!(image = %image.id, %error, "cannot read the record of an image");
                None
            }
        }
    }

    /// Like [`Images::get`], but answers from memory and leaves the configuration empty.
    #[doc(hidden)]
    pub fn get_without_config(&self, name_or_id: &str) -> Option<ImageRecord> {
        self.store.find(name_or_id).map(|image| image.without_config())
    }

    /// Like [`Images::list`], but answers from memory and leaves the configurations empty.
    #[doc(hidden)]
    pub fn list_without_config(&self) -> Vec<ImageRecord> {
        self.store.select(|_| true).iter().map(|image| image.without_config()).collect()
    }

    /// The ID of the image that removing this name or ID would delete. `None` if it has other names.
    pub(crate) fn image_to_delete(&self, name_or_id: &str) -> Result<Option<String>, ImageError> {
        Ok(self.store.image_to_delete(name_or_id)?.map(String::from))
    }

    /// Removes a name, and the image with its last name. An ID removes the whole image. Layers stay while a container
    /// uses them.
    pub fn remove(&self, name_or_id: &str) -> Result<(), ImageError> {
        self.store.remove(name_or_id)
    }

    /// Adds a name to an image.
    pub fn tag(&self, name_or_id: &str, name: &ImageRef) -> Result<(), ImageError> {
        self.store.tag(name_or_id, name)
    }

    /// Sets whether an image is exempt from garbage collection.
    pub fn pin(&self, name_or_id: &str, pinned: bool) -> Result<(), ImageError> {
        self.store.pin(name_or_id, pinned)
    }

    /// Enables fetching images of shared registries from other nodes.
    pub fn share_with(&self, peers: Peers) {
        self.puller.share_with(peers);
    }

    /// Serves a request from another node. `part` is `manifests/<tag or digest>` or `blobs/<digest>`, and `may`
    /// authorizes the requester for an image. Only shared registries are served. The record that `may` gets
    /// has no configuration.
    pub fn shared(
        &self,
        repository: &str,
        part: &str,
        may: &dyn Fn(&ImageRecord, &ImageRef) -> bool,
    ) -> Option<SharedPart> {
        let domain = repository.split('/').next().unwrap_or_default();
        self.store.registries.shares(domain).then(|| self.store.shared(repository, part, may))?
    }

    /// Removes unpinned images whose id is not in `in_use`, then layers that nothing needs. Returns bytes freed.
    pub fn gc(&self, in_use: &HashSet<String>) -> Result<u64, ImageError> {
        self.store.gc(in_use)
    }

    /// Removes unpinned images whose ID is not in `retained`, least recently used first, until `bytes` are freed.
    /// Returns the bytes freed.
    pub fn free(&self, bytes: u64, retained: &HashSet<String>) -> Result<u64, ImageError> {
        self.store.free(bytes, retained)
    }

    /// Whether pulled images need more memory than their limit. Call [`Images::shrink_index`] then.
    #[doc(hidden)]
    pub fn is_index_full(&self) -> bool {
        self.store.unpinned_memory() > gc::MAX_INDEX_BYTES
    }

    /// Removes unpinned images whose ID is not in `retained`, least recently used first, until a quarter of the index is
    /// free. Returns their number. Blocks.
    #[doc(hidden)]
    pub fn shrink_index(&self, retained: &HashSet<String>) -> Result<usize, ImageError> {
        self.store.shrink_index(gc::MAX_INDEX_BYTES / 4 * 3, retained)
    }

    /// Returns the bytes used by images, and the available and total bytes of their file system: (used, available,
    /// capacity).
    pub fn fs_usage(&self) -> io::Result<(u64, u64, u64)> {
        self.store.fs_usage()
    }

    /// Mounts an image read-only and non-executable at a directory. Its layers are kept while the mount exists,
    /// whichever process created it. Blocks.
    pub fn mount(&self, image: &ImageRecord, at: &Path) -> io::Result<()> {
        mount::mount(&self.store, image, at)
    }

    /// Calls `read` with a function that opens a directory of the image, as a container would see it: the layers are
    /// merged, and symbolic links resolve inside the image. Blocks.
    pub fn inspect<T: Send>(
        &self,
        image: &ImageRecord,
        read: impl FnOnce(&dyn Fn(&Path) -> io::Result<std::fs::File>) -> T + Send,
    ) -> io::Result<T> {
        let _lease = self.lease(&mount::layer_names(image)?);
        mount::with_root(&self.store, image, |root| read(&|path: &Path| mount::open_dir(root, path)))
    }

    pub(crate) fn snapshots_dir(&self) -> PathBuf {
        self.store.snapshots_dir()
    }

    /// Returns an image for a new container, with its layer directories, topmost first.
    pub(crate) fn for_container(&self, name_or_id: &str) -> Result<(ImageRecord, Vec<LayerName>), ImageError> {
        let image = self.store.present(name_or_id)?;
        // The image may have been pulled for an image volume.
        if let Ok(bytes) = std::fs::read(self.store.blob_path(image.id))
            && let Ok(config) = manifest::parse::<manifest::ConfigFile>(name_or_id, &bytes)
        {
            config.check_platform(name_or_id)?;
        }

        let mut record = self.store.load(&image)?;
        record.config.remove_metadata();

        Ok((record, LayerName::of_image(&image.diff_ids)))
    }

    pub(crate) fn lease(&self, layers: &[LayerName]) -> LayerLease {
        Store::lease(&self.store, layers)
    }
}
