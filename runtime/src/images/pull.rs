//! Pulls an image: resolves the name, selects the platform, fetches the config, downloads missing layers in parallel,
//! unpacks them in order as they arrive and records the image.

use super::digest;
use super::download::{Blob, Observer, download};
use super::endpoint::Endpoint;
use super::manifest::{self, ConfigFile, Descriptor, Document, MAX_DOCUMENT, MEDIA_TYPES};
use super::peer_registry::{self, Peers};
use super::pipeline::{GrowingFile, Written, decompress_ahead};
use super::registry::{ATTEMPTS, Client, Session, read_body};
use super::store::{Origin, StagedLayer, Store, layer_dirs};
use super::{Auth, ImageError, ImageRecord, ImageRef, Progress, RegistriesConfig};
use crate::overlay::MAX_LAYERS;
use http::HeaderValue;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::sync::{Arc, Weak};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

/// Limits nested indexes.
const MAX_NESTING: usize = 4;
/// Per image.
const MAX_PARALLEL_DOWNLOADS: usize = 3;

#[derive(Debug)]
pub(super) struct Puller {
    store: Arc<Store>,
    config: RegistriesConfig,
    client: Arc<Client>,
    in_flight: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

/// The manifest and config that a name resolves to.
struct ResolvedImage {
    manifest: Document,
    /// The raw documents and their digests: indexes first, the manifest last.
    documents: Vec<(String, Vec<u8>)>,
    digest: String,
    config: ConfigFile,
    config_bytes: Vec<u8>,
}

/// The errors of the endpoints tried so far.
#[derive(Default)]
struct EndpointErrors {
    mirrors: Vec<String>,
    /// The registry's own error, if a mirror entry names the registry. It is then not tried again in another way.
    registry_error: Option<ImageError>,
}

impl EndpointErrors {
    fn record(&mut self, name: &ImageRef, place: &str, error: ImageError, itself: bool) {
        tracing::info!(image = %name, place, %error, "cannot pull image from mirror; trying the next endpoint");
        if itself && error.is_registry_response() {
            self.registry_error = Some(error);
        } else {
            self.mirrors.push(format!("{place}: {error}"));
        }
    }
}

impl Puller {
    pub(super) fn new(store: Arc<Store>, config: RegistriesConfig) -> Self {
        let client = Arc::new(Client::new(&config));
        Self { store, config, client, in_flight: Mutex::default() }
    }

    pub(super) async fn pull(
        &self,
        marks: &[String],
        name: &ImageRef,
        auth: &Auth,
        on_progress: &(impl Fn(Progress) + Send + Sync),
    ) -> Result<ImageRecord, ImageError> {
        let turn = self.pull_lock(&name.to_string());
        // A pull that waited here finds the layers present and only fetches the manifests.
        let _guard = turn.lock().await;
        let (progress, mut steps) = mpsc::unbounded_channel();
        let mut work = std::pin::pin!(self.pull_from_anywhere(marks, name, auth, progress));
        loop {
            tokio::select! {
                biased;
                Some(step) = steps.recv() => on_progress(step),
                result = &mut work => {
                    while let Ok(step) = steps.try_recv() {
                        on_progress(step);
                    }
                    return result;
                }
            }
        }
    }

    pub(super) fn share_with(&self, peers: Peers) {
        self.client.peers.set(peers);
    }

    /// Pulls from the registry and, if it is shared, from other nodes: first for a digest, whose content is the same
    /// everywhere, and as a last resort for a tag. Other nodes authorize the pull by its marks.
    async fn pull_from_anywhere(
        &self,
        marks: &[String],
        name: &ImageRef,
        auth: &Auth,
        progress: mpsc::UnboundedSender<Progress>,
    ) -> Result<ImageRecord, ImageError> {
        let shared = self.config.shares(name.domain()) && self.client.peers.is_set();
        if shared
            && name.digest().is_some()
            && let Ok(record) = self.pull_from_peers(marks, name, &progress).await
        {
            return Ok(record);
        }
        let error = match self.try_endpoints(marks, name, auth, &progress).await {
            Err(error) if shared && !error.is_local() => error,
            result => return result,
        };
        // If the registry denies access, other nodes may only provide public images.
        let marks: &[String] = if error.is_unauthorized() { &[] } else { marks };
        match self.pull_from_peers(marks, name, &progress).await {
            Ok(record) => {
                tracing::info!(image = %name, %error, "cannot pull image from its registry; pulled it from another node");
                Ok(record)
            }
            Err(_) => Err(error),
        }
    }

    async fn pull_from_peers(
        &self,
        marks: &[String],
        name: &ImageRef,
        progress: &mpsc::UnboundedSender<Progress>,
    ) -> Result<ImageRecord, ImageError> {
        let endpoint = Endpoint::of_peers(name.domain());
        let pulled = self.pull_from(endpoint, name.path(), marks, name, Auth::Anonymous, progress).await;
        pulled.inspect_err(|error| tracing::debug!(image = %name, %error, "cannot pull image from other nodes"))
    }

    fn pull_lock(&self, key: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut in_flight = self.in_flight.lock();
        in_flight.retain(|_, turn| turn.strong_count() > 0);
        if let Some(turn) = in_flight.get(key).and_then(Weak::upgrade) {
            return turn;
        }
        let turn = Arc::default();
        in_flight.insert(key.to_owned(), Arc::downgrade(&turn));
        turn
    }

    /// Tries the mirrors in order, then the registry. The error is the registry's, with the mirrors' errors attached.
    async fn try_endpoints(
        &self,
        marks: &[String],
        name: &ImageRef,
        auth: &Auth,
        progress: &mpsc::UnboundedSender<Progress>,
    ) -> Result<ImageRecord, ImageError> {
        let registry = Endpoint::of_registry(name.domain(), &self.config);
        let mut refused = EndpointErrors::default();
        let (mirrors, repository) = self.config.mirrors_of(name.domain(), name.path());
        for url in mirrors {
            let endpoints = match Endpoint::of_mirror(url, name.domain(), &self.config) {
                Ok(endpoints) => endpoints,
                Err(reason) => {
                    refused.mirrors.push(format!("{url:?} {reason}"));
                    continue;
                }
            };
            for endpoint in endpoints {
                let itself = endpoint.same_location(&registry) && repository == name.path();
                let place = format!("{url} ({})", endpoint.root);
                match self.pull_from_mirror(endpoint, &repository, marks, name, auth, progress).await {
                    Ok(record) => return Ok(record),
                    // Another endpoint would not fix a local error.
                    Err(error) if error.is_local() => return Err(error),
                    Err(error) => {
                        let elsewhere = !matches!(error, ImageError::NotFound(_));
                        refused.record(name, &place, error, itself);
                        if elsewhere {
                            break;
                        }
                    }
                }
            }
        }
        let pulled = match refused.registry_error {
            Some(error) => Err(error),
            None if self.config.only_mirrors && !mirrors.is_empty() => Err(ImageError::NotFound(name.to_string())),
            None => {
                let auth = if *auth == Auth::Anonymous { self.config.auth_of(name.domain()) } else { auth.clone() };
                self.pull_from(registry, name.path(), marks, name, auth, progress).await
            }
        };
        pulled
            .map_err(|error| match error {
                ImageError::NotFound(_) => ImageError::NotFound(name.to_string()),
                ImageError::Unauthorized(_) => ImageError::Unauthorized(name.to_string()),
                other => other,
            })
            .map_err(|last| match refused.mirrors.is_empty() {
                true => last,
                false => ImageError::Everywhere { last: Box::new(last), mirrors: refused.mirrors },
            })
    }

    /// A mirror gets the node's credentials for it. If the entry is the registry itself, the pod's credentials are
    /// tried first, as they would be without an entry.
    async fn pull_from_mirror(
        &self,
        endpoint: Endpoint,
        repository: &str,
        marks: &[String],
        name: &ImageRef,
        auth: &Auth,
        progress: &mpsc::UnboundedSender<Progress>,
    ) -> Result<ImageRecord, ImageError> {
        let known = self.config.auth_of(&endpoint.authority);
        let itself = endpoint.authority == Endpoint::of_registry(name.domain(), &self.config).authority;
        if itself && *auth != Auth::Anonymous && *auth != known {
            let pulled = self.pull_from(endpoint.clone(), repository, marks, name, auth.clone(), progress).await;
            if !matches!(pulled, Err(ImageError::Unauthorized(_))) {
                return pulled;
            }
        }
        self.pull_from(endpoint, repository, marks, name, known, progress).await
    }

    async fn pull_from(
        &self,
        endpoint: Endpoint,
        repository: &str,
        marks: &[String],
        name: &ImageRef,
        auth: Auth,
        progress: &mpsc::UnboundedSender<Progress>,
    ) -> Result<ImageRecord, ImageError> {
        let shared = self.config.shares(name.domain());
        let peers = (shared && self.client.peers.is_set()).then(|| self.peer_source(marks, name));
        let source = match &peers {
            Some(peers) if endpoint == peers.endpoint => peers.clone(),
            // Retry less if other nodes are available as a fallback.
            _ => {
                let attempts = if peers.is_some() { 2 } else { ATTEMPTS };
                let (client, repository) = (Arc::clone(&self.client), repository.to_owned());
                Source { client, endpoint, repository, auth, marks: None, attempts }
            }
        };
        let peers = peers.filter(|peers| peers.endpoint != source.endpoint);
        let session = source.session();
        let here = match self.unchanged(&session, marks, name).await? {
            Some(record) if !shared || self.store.can_serve(&record) => return Ok(record),
            here => here,
        };
        let found = match (find(&session, name).await, here) {
            // The missing blobs are only needed for sharing with other nodes.
            (Err(_), Some(record)) => return Ok(record),
            (found, _) => found?,
        };
        let layers = found.manifest.layers.len();
        report_progress(progress, Progress::Resolved { digest: found.digest.clone(), layers });
        let directories = layer_dirs(&found.config.rootfs.diff_ids);
        let _lease = Store::lease(&self.store, &directories);
        let authorization = session.authorization.lock().clone();
        self.fetch_layers(&source, peers.as_ref(), authorization.clone(), &found, (shared, progress)).await?;
        let layers = found.manifest.layers.iter().filter(|layer| shared && !self.store.has_blob(&layer.digest));
        let unkept: Vec<Descriptor> = layers.cloned().collect();
        let id = digest::sha256(&found.config_bytes);
        let names: Vec<String> = name.tagged_name().filter(|_| name.digest().is_none()).into_iter().collect();
        let reference = name.digest().unwrap_or(&found.digest);
        let digest = format!("{}@{reference}", name.repository());
        let store = Arc::clone(&self.store);
        let origin = Origin::Pulled { repository: name.repository(), marks: marks.to_vec() };
        let record = blocking(move || {
            store.write_blob(&id, &found.config_bytes)?;
            let record = store.register(&id, Some(&found.config), &names, Some(digest), origin)?;
            if shared {
                for (digest, document) in &found.documents {
                    store.write_blob(digest, document)?;
                }
                store.set_shared_blobs(&id, peer_registry::parts(&found.documents, &found.manifest))?;
            }
            Ok(record)
        })
        .await?;
        if !unkept.is_empty() {
            tokio::spawn(fetch_for_sharing(Arc::clone(&self.store), source.clone(), authorization, unkept));
        }
        Ok(record)
    }

    /// The other nodes as a source for this image.
    fn peer_source(&self, marks: &[String], name: &ImageRef) -> Source {
        Source {
            client: Arc::clone(&self.client),
            endpoint: Endpoint::of_peers(name.domain()),
            repository: name.path().to_owned(),
            auth: Auth::Anonymous,
            marks: HeaderValue::from_str(&marks.join(",")).ok(),
            attempts: 1,
        }
    }

    /// Returns the local image if it matches the registry's current digest. The registry answered the HEAD request, so
    /// these credentials are authorized to pull it.
    async fn unchanged(
        &self,
        session: &Session<'_>,
        marks: &[String],
        name: &ImageRef,
    ) -> Result<Option<ImageRecord>, ImageError> {
        let repository = name.repository();
        let begins = format!("{repository}@");
        if !self.store.list().iter().any(|image| image.repo_digests.iter().any(|known| known.starts_with(&begins))) {
            return Ok(None);
        }
        let reference = name.digest().or(name.tag()).unwrap_or("latest");
        let remote_digest = match session.digest(&format!("manifests/{reference}"), &MEDIA_TYPES).await {
            Ok(remote_digest) => name.digest().map(str::to_owned).or(remote_digest),
            // Some registries only support GET, which also returns better errors.
            Err(ImageError::NotFound(_) | ImageError::Status { status: 400..500, .. }) => None,
            Err(error) => return Err(error),
        };
        let wanted = remote_digest.map(|digest| format!("{begins}{digest}"));
        let here = wanted.and_then(|it| self.store.list().into_iter().find(|image| image.repo_digests.contains(&it)));
        let Some(here) = here else { return Ok(None) };
        let names: Vec<String> = name.tagged_name().filter(|_| name.digest().is_none()).into_iter().collect();
        let store = Arc::clone(&self.store);
        let origin = Origin::Pulled { repository, marks: marks.to_vec() };
        match blocking(move || store.register(&here.id, None, &names, None, origin)).await {
            // It was just garbage-collected, so pull it again.
            Err(ImageError::NotPresent(_)) => Ok(None),
            renewed => renewed.map(Some),
        }
    }

    async fn fetch_layers(
        &self,
        source: &Source,
        peers: Option<&Source>,
        authorization: Option<HeaderValue>,
        found: &ResolvedImage,
        (keep, progress): (bool, &mpsc::UnboundedSender<Progress>),
    ) -> Result<(), ImageError> {
        let diff_ids = &found.config.rootfs.diff_ids;
        let chain = digest::chain_ids(diff_ids);
        let slots = Arc::new(Semaphore::new(MAX_PARALLEL_DOWNLOADS));
        let downloads: Vec<Option<LayerDownload>> = found
            .manifest
            .layers
            .iter()
            .enumerate()
            .map(|(index, layer)| {
                if self.store.has_layer(&chain[index]) {
                    report_progress(progress, Progress::LayerPresent { digest: layer.digest.clone() });
                    return None;
                }
                let (source, peers, authorization, layer) =
                    (source.clone(), peers.cloned(), authorization.clone(), layer.clone());
                let (store, slots, progress) = (Arc::clone(&self.store), Arc::clone(&slots), progress.clone());
                let (written, arriving) = watch::channel(None);
                let task = tokio::spawn(async move {
                    let _slot = slots.acquire().await;
                    let report = |step| report_progress(&progress, step);
                    // A blob from another node is verified before it is unpacked.
                    if let Some(peers) = peers
                        && let Ok(blob) =
                            download(&store, &peers.session(), &layer, Observer::progress_only(report)).await
                    {
                        return Ok(blob);
                    }
                    let session = source.session();
                    *session.authorization.lock() = authorization;
                    let is_peer = source.marks.is_some();
                    let observer = if is_peer { Observer::progress_only(report) } else { Observer { report, written } };
                    download(&store, &session, &layer, observer).await
                });
                Some(LayerDownload { task: AbortOnDropHandle::new(task), arriving })
            })
            .collect();
        for (index, download) in downloads.into_iter().enumerate() {
            let Some(download) = download else { continue };
            let digest = &found.manifest.layers[index].digest;
            self.add_layer(download, diff_ids, index, keep.then(|| digest.clone())).await?;
            report_progress(progress, Progress::Unpacked { digest: digest.clone() });
        }
        Ok(())
    }

    /// Unpacks a layer while it is downloaded. `keep_as` is the digest under which the blob is kept for other nodes.
    async fn add_layer(
        &self,
        download: LayerDownload,
        diff_ids: &[String],
        index: usize,
        keep_as: Option<String>,
    ) -> Result<(), ImageError> {
        let stage = |blob: Box<dyn Read + Send>| {
            let (store, diff_ids) = (Arc::clone(&self.store), diff_ids.to_vec());
            blocking(move || -> Result<StagedLayer, ImageError> {
                decompress_ahead(blob, |tar| store.stage_layer(&diff_ids, index, tar))
                    .map_err(ImageError::io(&store.snapshots_dir()))?
            })
        };
        let early = match GrowingFile::open(download.arriving).await {
            Some(arriving) => Some(stage(Box::new(arriving)).await),
            None => None,
        };
        // An error of the download comes first: it may be the cause, and another endpoint may have the right blob.
        let blob = download.task.await.map_err(|e| ImageError::Unsupported(format!("download: {e}")))??;
        let layer = match early {
            Some(Ok(layer)) => layer,
            Some(Err(error)) if error.is_local() => return Err(error),
            // The early attempt may have read wrong bytes of a download that started over.
            _ => stage(Box::new(File::open(&blob.path).map_err(ImageError::io(&blob.path))?)).await?,
        };
        let store = Arc::clone(&self.store);
        blocking(move || {
            // Deleting the blob first saves writing it to disk.
            let kept = keep_as.zip(Some(blob));
            store.commit_layer(layer)?;
            if let Some((digest, blob)) = kept {
                store.keep_file(&digest, &blob.path);
            }
            Ok(())
        })
        .await
    }
}

struct LayerDownload {
    task: AbortOnDropHandle<Result<Blob, ImageError>>,
    arriving: watch::Receiver<Written>,
}

/// The parameters from which each download opens its own session.
#[derive(Clone)]
struct Source {
    client: Arc<Client>,
    endpoint: Endpoint,
    repository: String,
    auth: Auth,
    marks: Option<HeaderValue>,
    attempts: u32,
}

impl Source {
    fn session(&self) -> Session<'_> {
        Session {
            client: &self.client,
            endpoint: self.endpoint.clone(),
            repository: self.repository.clone(),
            auth: self.auth.clone(),
            authorization: Mutex::new(None),
            marks: self.marks.clone(),
            attempts: self.attempts,
        }
    }
}

/// Downloads the compressed form of layers that were unpacked before sharing was enabled, so that other nodes can fetch
/// them. Runs in the background.
async fn fetch_for_sharing(
    store: Arc<Store>,
    source: Source,
    authorization: Option<HeaderValue>,
    layers: Vec<Descriptor>,
) {
    for layer in layers {
        let session = source.session();
        session.authorization.lock().clone_from(&authorization);
        match download(&store, &session, &layer, Observer::progress_only(|_| ())).await {
            Ok(blob) => crate::block_in_place::run(|| store.keep_file(&layer.digest, &blob.path)),
            Err(error) => {
                tracing::info!(digest = layer.digest, %error, "cannot download a layer for sharing with other nodes");
                return;
            }
        }
    }
}

fn report_progress(progress: &mpsc::UnboundedSender<Progress>, step: Progress) {
    if progress.send(step).is_err() {
        tracing::trace!("the pull's progress receiver is gone");
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(ImageError::Unsupported(format!("unpacking panicked: {error}"))))
}

async fn find(session: &Session<'_>, name: &ImageRef) -> Result<ResolvedImage, ImageError> {
    let reference = name.digest().or(name.tag()).unwrap_or("latest");
    let (mut bytes, mut digest) = document(session, &format!("manifests/{reference}"), name.digest()).await?;
    let top = digest.clone();
    let mut document_: Document = manifest::parse(&digest, &bytes)?;
    let mut documents = Vec::new();
    while document_.config.is_none() && !document_.manifests.is_empty() {
        let chosen = manifest::choose(&name.to_string(), &document_.manifests)?.digest.clone();
        documents.push((digest, bytes));
        if documents.len() > MAX_NESTING {
            return Err(ImageError::Malformed {
                what: name.to_string(),
                reason: "its indexes are nested too deeply".into(),
            });
        }
        (bytes, digest) = document(session, &format!("manifests/{chosen}"), Some(&chosen)).await?;
        document_ = manifest::parse(&digest, &bytes)?;
    }
    documents.push((digest, bytes));
    let Some(config) = &document_.config else {
        return Err(ImageError::Unsupported(format!("{name}: manifests of schema {}", document_.schema_version)));
    };
    let (config_bytes, _) = document(session, &format!("blobs/{}", config.digest), Some(&config.digest)).await?;
    let config: ConfigFile = manifest::parse(&config.digest, &config_bytes)?;
    config.check_platform(&name.to_string())?;
    if config.rootfs.diff_ids.len() != document_.layers.len() {
        let reason = format!("{} layers, {} diff ids", document_.layers.len(), config.rootfs.diff_ids.len());
        return Err(ImageError::Malformed { what: name.to_string(), reason });
    }
    if document_.layers.len() > MAX_LAYERS {
        let reason = format!("it has {} layers, and the kernel's limit is {MAX_LAYERS}", document_.layers.len());
        return Err(ImageError::Malformed { what: name.to_string(), reason });
    }
    Ok(ResolvedImage { manifest: document_, documents, digest: top, config, config_bytes })
}

/// Fetches a small document and returns it with its digest, which is verified if `expected` is set.
async fn document(session: &Session<'_>, path: &str, expected: Option<&str>) -> Result<(Vec<u8>, String), ImageError> {
    let accept: &[&str] = if path.starts_with("manifests/") { &MEDIA_TYPES } else { &[] };
    let response = session.get(path, accept, None).await?;
    let limit = usize::try_from(MAX_DOCUMENT).unwrap_or(usize::MAX);
    let bytes = read_body(response, limit).await?.to_vec();
    let actual = digest::sha256(&bytes);
    match expected {
        Some(expected) if expected != actual => {
            Err(ImageError::DigestMismatch { what: path.to_owned(), expected: expected.to_owned(), actual })
        }
        _ => Ok((bytes, actual)),
    }
}
