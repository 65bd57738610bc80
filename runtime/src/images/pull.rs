//! Pulls an image: selects the endpoint, resolves the name ([`resolve`]), fetches the layers ([`layers`]) and records the
//! image.

mod artifact;
mod layers;
mod resolve;

use self::layers::LayerFetcher;
use self::resolve::{Resolved, ResolvedImage, resolve};
use super::connect::TransportSecurity;
use super::digest::Digest;
use super::download::BlobRef;
use super::endpoint::Endpoint;
use super::manifest::MEDIA_TYPES;
use super::peer_registry::Peers;
use super::registry::{ATTEMPTS, Client, Session};
use super::store::{Addition, LayerName, Store, StoredImage};
use super::transfer_status::{PullMeter, TransferStatus};
use super::{Auth, ImageError, ImageRecord, ImageRef, Progress, RegistriesConfig, Requester};
use http::HeaderValue;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The limit on the indexes and manifest that a pod's pull adds to an image that is already shared.
const MAX_FURTHER_DOCUMENT_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Puller {
    store: Arc<Store>,
    config: RegistriesConfig,
    client: Arc<Client>,
    in_flight: Mutex<HashMap<String, Weak<PullsOfName>>>,
}

/// The pulls of one name run one at a time.
#[derive(Debug, Default)]
struct PullsOfName {
    turn: tokio::sync::Mutex<()>,
    meter: Mutex<Option<PullMeter>>,
}

/// What one pull requests, and for whom.
struct Pull<'a> {
    name: &'a ImageRef,
    requester: Requester<'a>,
    auth: &'a Auth,
    progress: mpsc::UnboundedSender<Progress>,
    meter: &'a Mutex<Option<PullMeter>>,
}

impl Pull<'_> {
    fn start_meter(&self, layers: impl Iterator<Item = BlobRef>) {
        *self.meter.lock() = Some(PullMeter::new(self.requester.marks, layers));
    }

    /// The names and grants that the image gets if the name resolves to this manifest.
    fn addition(&self, manifest: Digest) -> Addition {
        // The registry did not resolve the tag of `NAME:TAG@DIGEST`, so that tag is not recorded.
        let tag = if self.name.digest().is_none() { self.name.without_digest() } else { None };

        Addition {
            names: tag.into_iter().collect(),
            repo_digest: Some(self.name.with_digest(manifest)),
            marks: self.requester.marks.to_vec(),
            ..Addition::default()
        }
    }
}

/// A stored image that a name resolves to.
struct UnchangedImage {
    record: ImageRecord,
    /// Whether other nodes can fetch it from this node.
    can_be_served: bool,
}

/// The errors of the endpoints tried so far.
#[derive(Default)]
struct EndpointErrors {
    mirrors: Vec<String>,
    /// The registry's own error, if a mirror entry names the registry. It is then not tried again in another way.
    registry_error: Option<ImageError>,
    /// The error of the registry's own host over plain HTTP, with its index in `mirrors`.
    plain_error: Option<(usize, ImageError)>,
}

impl EndpointErrors {
    fn record(&mut self, name: &ImageRef, place: &str, error: ImageError, itself: bool, is_plain_registry: bool) {
        tracing::info!(image = %name, place, %error, "cannot pull image from mirror; trying the next endpoint");
        if itself && error.is_registry_response() {
            self.registry_error = Some(error);
        } else {
            self.mirrors.push(format!("{place}: {error}"));
            if is_plain_registry && (itself || !matches!(error, ImageError::Unreachable { .. })) {
                self.plain_error = Some((self.mirrors.len() - 1, error));
            }
        }
    }

    /// A registry that uses plain HTTP is expected to fail over TLS, so that failure would only hide the cause.
    fn relevant_error(&mut self, last: ImageError) -> ImageError {
        match self.plain_error.take() {
            Some((index, error)) if matches!(last, ImageError::Unreachable { .. }) => {
                self.mirrors.remove(index);
                error
            }
            _ => last,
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
        requester: Requester<'_>,
        name: &ImageRef,
        auth: &Auth,
        on_progress: &(impl Fn(Progress) + Send + Sync),
    ) -> Result<ImageRecord, ImageError> {
        let pulls = self.pull_lock(&name.to_string());
        // A pull that waited here finds the layers present and only fetches the manifests.
        let _guard = pulls.turn.lock().await;
        *pulls.meter.lock() = None;
        let (progress, mut steps) = mpsc::unbounded_channel();
        let pull = Pull { name, requester, auth, progress, meter: &pulls.meter };
        let mut work = std::pin::pin!(self.pull_from_anywhere(&pull));
        loop {
            tokio::select! {
                biased;
                Some(step) = steps.recv() => {
                    if let Some(meter) = pulls.meter.lock().as_mut() {
                        meter.record(&step);
                    }
                    on_progress(step);
                }
                result = &mut work => {
                    while let Ok(step) = steps.try_recv() {
                        on_progress(step);
                    }
                    return result;
                }
            }
        }
    }

    pub(super) fn status(&self, name: &ImageRef, marks: &[String]) -> Option<TransferStatus> {
        let pulls = self.in_flight.lock().get(&name.to_string())?.upgrade()?;
        let meter = pulls.meter.lock();
        let may_see = |meter: &&PullMeter| marks.is_empty() || marks.iter().any(|mark| meter.marks.contains(mark));

        meter.as_ref().filter(may_see).map(PullMeter::status)
    }

    pub(super) fn share_with(&self, peers: Peers) {
        self.client.peers.set(peers);
    }

    /// Pulls from the registry and, if it is shared, from other nodes: first for a digest, whose content is the same
    /// everywhere, and as a last resort for a tag. Other nodes authorize the pull by its marks.
    async fn pull_from_anywhere(&self, pull: &Pull<'_>) -> Result<ImageRecord, ImageError> {
        let name = pull.name;
        let shared = self.config.shares(name.domain()) && self.client.peers.is_set();
        if shared
            && name.digest().is_some()
            && let Ok(record) = self.pull_from_peers(pull, pull.requester.marks).await
        {
            return Ok(record);
        }

        let error = match self.try_endpoints(pull).await {
            Err(error) if shared && !error.is_local() => error,
            result => return result,
        };

        // If the registry denies access, other nodes may only provide public images.
        let marks = if error.is_unauthorized() { &[] } else { pull.requester.marks };
        if error.is_unauthorized() && self.is_name_of_forbidden_image(pull) {
            return Err(error);
        }

        // Other nodes may have copies of an earlier import, so only the registry can move an imported tag.
        if let Some(image) = self.imported_with_tag(name) {
            if !(pull.requester.may_use)(&image.without_config()) {
                return Err(error);
            }

            tracing::info!(image = %name, %error, "cannot pull image from its registry; using the imported image");
            let store = Arc::clone(&self.store);
            return blocking(move || store.load(&image)).await;
        }

        match self.pull_from_peers(pull, marks).await {
            Ok(record) => {
                tracing::info!(image = %name, %error, "cannot pull image from its registry; pulled it from another node");
                Ok(record)
            }
            Err(_) => Err(error),
        }
    }

    /// The image with this tag, if it was imported or built on this node.
    fn imported_with_tag(&self, name: &ImageRef) -> Option<Arc<StoredImage>> {
        let image = self.store.find(&name.to_string())?;
        let is_imported = image.pinned && image.without_config().is_preloaded_in(&name.repository());

        (is_imported && name.digest().is_none()).then_some(image)
    }

    /// Whether the name belongs to a stored image that the requester may not use. The requester must not be able to move
    /// that tag to an image of another node.
    fn is_name_of_forbidden_image(&self, pull: &Pull<'_>) -> bool {
        let is_pod = !pull.requester.marks.is_empty();
        let stored = self.store.find(&pull.name.to_string());

        is_pod && stored.is_some_and(|image| !(pull.requester.may_use)(&image.without_config()))
    }

    async fn pull_from_peers(&self, pull: &Pull<'_>, marks: &[String]) -> Result<ImageRecord, ImageError> {
        let pulled = self.pull_from(pull, self.peer_source(marks, pull.name), None).await;
        pulled.inspect_err(|error| tracing::debug!(image = %pull.name, %error, "cannot pull image from other nodes"))
    }

    fn pull_lock(&self, key: &str) -> Arc<PullsOfName> {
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
    async fn try_endpoints(&self, pull: &Pull<'_>) -> Result<ImageRecord, ImageError> {
        let Pull { name, auth, .. } = *pull;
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
                let is_plain_registry =
                    endpoint.authority == registry.authority && endpoint.security == Some(TransportSecurity::Plain);
                let place = format!("{url} ({})", endpoint.root);
                match self.pull_from_mirror(pull, endpoint, &repository).await {
                    Ok(record) => return Ok(record),
                    // Another endpoint would not fix a local error.
                    Err(error) if error.is_local() => return Err(error),
                    Err(error) => {
                        let elsewhere = !matches!(error, ImageError::NotFound(_));
                        refused.record(name, &place, error, itself, is_plain_registry);
                        if elsewhere {
                            break;
                        }
                    }
                }
            }
        }
        let pulled = match refused.registry_error.take() {
            Some(error) => Err(error),
            None if self.config.only_mirrors && !mirrors.is_empty() => Err(ImageError::NotFound(name.to_string())),
            None => {
                let auth = if *auth == Auth::Anonymous { self.config.auth_of(name.domain()) } else { auth.clone() };
                self.pull_from_endpoint(pull, registry, name.path(), auth).await
            }
        };
        pulled
            .map_err(|error| match refused.relevant_error(error) {
                ImageError::NotFound(_) => ImageError::NotFound(name.to_string()),
                ImageError::Unauthorized(_) => ImageError::Unauthorized(name.to_string()),
                other => other,
            })
            .map_err(|last| match refused.mirrors.is_empty() {
                true => last,
                false => ImageError::Everywhere { last: Box::new(last), mirrors: refused.mirrors },
            })
    }

    /// Tries the pod's credentials, as containerd does, and then the node's credentials for the mirror. An
    /// administrator's credentials go only to the registry itself, because a CRI request can restrict them to one host.
    async fn pull_from_mirror(
        &self,
        pull: &Pull<'_>,
        endpoint: Endpoint,
        repository: &str,
    ) -> Result<ImageRecord, ImageError> {
        let known = self.config.auth_of(&endpoint.authority);
        let itself = endpoint.authority == Endpoint::of_registry(pull.name.domain(), &self.config).authority;
        let is_pod = !pull.requester.marks.is_empty();
        let gets_credentials = itself || (is_pod && self.config.mirrors_get_credentials(pull.name.domain()));

        let mut first_error = None;
        if gets_credentials && *pull.auth != Auth::Anonymous && *pull.auth != known {
            match self.pull_from_endpoint(pull, endpoint.clone(), repository, pull.auth.clone()).await {
                Err(ImageError::Unauthorized(_)) => {}
                // A mirror can refuse another registry's credentials in these ways too.
                Err(
                    error @ (ImageError::NotFound(_)
                    | ImageError::Malformed { .. }
                    | ImageError::Status { .. }
                    | ImageError::TooManyRequests { .. }),
                ) if !itself => first_error = Some(error),
                result => return result,
            }
        }

        let pulled = self.pull_from_endpoint(pull, endpoint, repository, known).await;
        pulled.map_err(|error| first_error.filter(|_| error.is_unauthorized()).unwrap_or(error))
    }

    async fn pull_from_endpoint(
        &self,
        pull: &Pull<'_>,
        endpoint: Endpoint,
        repository: &str,
        auth: Auth,
    ) -> Result<ImageRecord, ImageError> {
        let has_peers = self.config.shares(pull.name.domain()) && self.client.peers.is_set();
        let peers = has_peers.then(|| self.peer_source(pull.requester.marks, pull.name));

        let source = Source {
            client: Arc::clone(&self.client),
            endpoint,
            repository: repository.to_owned(),
            auth,
            marks: None,
            // Retry less if other nodes are available as a fallback.
            attempts: if has_peers { 2 } else { ATTEMPTS },
        };
        self.pull_from(pull, source, peers).await
    }

    /// Pulls the image from `source`. Layers are first requested from `peers`.
    async fn pull_from(
        &self,
        pull: &Pull<'_>,
        source: Source,
        peers: Option<Source>,
    ) -> Result<ImageRecord, ImageError> {
        let is_shared = self.config.shares(pull.name.domain());
        let session = source.session();

        let is_stored = match self.unchanged(&session, pull).await? {
            Some(image) if image.can_be_served || !is_shared => return Ok(image.record),
            image => image.is_some(),
        };

        match self.fetch_image(pull, &source, peers, &session).await {
            // The missing blobs are only needed for sharing with other nodes.
            Err(error) if is_stored => {
                tracing::info!(image = %pull.name, %error, "cannot download an image for sharing with other nodes");
                self.unchanged(&session, pull).await?.map(|image| image.record).ok_or(error)
            }
            result => result,
        }
    }

    async fn fetch_image(
        &self,
        pull: &Pull<'_>,
        source: &Source,
        peers: Option<Source>,
        session: &Session<'_>,
    ) -> Result<ImageRecord, ImageError> {
        let image = match resolve(session, pull.name, pull.requester.usage).await? {
            Resolved::Image(image) => image,
            Resolved::Artifact(found) => return Box::pin(artifact::fetch(&self.store, pull, session, found)).await,
        };
        pull.start_meter(image.layers.iter().copied());
        let resolved = Progress::Resolved { digest: image.digest.to_string(), layers: image.layers.len() };
        report_progress(&pull.progress, resolved);

        // Blobs stay for as long as anyone uses the image, and a tenant can compress the same layers in endless ways. So a
        // pod's pull keeps no second set of layers.
        let is_shared = self.config.shares(pull.name.domain());
        let stored = self.store.by_id(Digest::of(image.config.bytes()));
        let is_pod = !pull.requester.marks.is_empty();
        let served = stored.filter(|stored| is_pod && self.store.can_serve(stored));
        let keeps_documents = is_shared && served.as_ref().is_none_or(|served| adds_only_documents(&image, served));

        // Unpacking runs on other threads, and must end when this future is dropped.
        let cancellation = CancellationToken::new();
        let _cancel_on_drop = cancellation.clone().drop_guard();

        let _lease = Store::lease(&self.store, &LayerName::of_image(&image.config.diff_ids));
        let fetcher = LayerFetcher {
            store: Arc::clone(&self.store),
            source: source.clone(),
            peers,
            authorization: session.authorization.lock().clone(),
            registry: pull.name.domain().to_owned(),
            is_shared: is_shared && served.is_none(),
            cancellation,
            usable_layers: self.store.usable_layers(&image.config.diff_ids, pull.requester.may_use),
            progress: pull.progress.clone(),
        };
        fetcher.fetch(&image).await?;

        let store = Arc::clone(&self.store);
        let mut addition = pull.addition(image.digest);
        blocking(move || {
            if keeps_documents {
                addition.shared = keep_for_sharing(&store, &image)?;
            }
            store.register(&image.config, &addition)
        })
        .await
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

    /// Returns the stored image if it matches the registry's current digest. The registry answered the HEAD request, so
    /// these credentials are authorized to pull it. Only a digest that came from the same repository counts.
    async fn unchanged(&self, session: &Session<'_>, pull: &Pull<'_>) -> Result<Option<UnchangedImage>, ImageError> {
        let name = pull.name;
        let candidates =
            self.store.select(|image| image.repo_digests.iter().any(|known| known.has_repository_of(name)));
        if candidates.is_empty() {
            return Ok(None);
        }

        let reference = name.digest().or(name.tag()).unwrap_or("latest");
        let digest = match session.digest(&format!("manifests/{reference}"), &MEDIA_TYPES).await {
            Ok(reported) => reported,
            // Some registries only support GET, which also returns better errors.
            Err(ImageError::NotFound(_) | ImageError::Status { status: 400..500, .. }) => None,
            Err(error) => return Err(error),
        };

        // A status of 200 alone proves nothing, because a redirect can end at a login page.
        let Some(digest) = digest else { return Ok(None) };
        if name.digest().is_some_and(|requested| requested != digest.to_string()) {
            return Ok(None);
        }

        let wanted = name.with_digest(digest);
        let Some(image) = candidates.into_iter().find(|image| image.repo_digests.contains(&wanted)) else {
            return Ok(None);
        };

        // Another node cannot authorize the use of this node's image. It must send the content.
        if session.endpoint.is_peers() && !(pull.requester.may_use)(&image.without_config()) {
            return Ok(None);
        }

        // A pod's pull adds little to an image that is already shared, but an administrator's adds its manifest.
        let is_complete = !pull.requester.marks.is_empty() || image.shared.contains(&digest);
        let store = Arc::clone(&self.store);
        let addition = pull.addition(digest);
        blocking(move || match store.extend(image.id, &addition) {
            Ok(record) => Ok(Some(UnchangedImage { record, can_be_served: is_complete && store.can_serve(&image) })),
            // It was just garbage-collected, so pull it again.
            Err(ImageError::NotPresent(_)) => Ok(None),
            Err(error) => Err(error),
        })
        .await
    }
}

/// Whether `served` already shares the image's layers, and the image's indexes and manifest are small.
fn adds_only_documents(image: &ResolvedImage, served: &StoredImage) -> bool {
    let document_bytes: usize = image.documents.iter().map(Vec::len).sum();
    document_bytes <= MAX_FURTHER_DOCUMENT_BYTES
        && image.layers.iter().all(|layer| served.shared.contains(&layer.digest))
}

/// Stores the image's indexes and manifest. Returns their digests, topmost first, and those of its layers.
fn keep_for_sharing(store: &Store, image: &ResolvedImage) -> Result<Vec<Digest>, ImageError> {
    let mut blobs = Vec::new();
    for document in &image.documents {
        blobs.push(store.write_blob(document)?);
    }

    blobs.extend(image.layers.iter().map(|layer| layer.digest));
    Ok(blobs)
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
            has_failed_login: AtomicBool::new(false),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tls_error_does_not_hide_the_error_of_a_plain_http_registry() {
        let name: ImageRef = "r.lab:5000/app:1".parse().unwrap();
        for is_plain_registry in [true, false] {
            let mut errors = EndpointErrors::default();
            errors.record(&name, "mirror", ImageError::Unsupported("schema 1".into()), false, is_plain_registry);

            let error = errors.relevant_error(ImageError::Unreachable { host: "r.lab".into(), reason: "TLS".into() });
            assert_eq!(matches!(error, ImageError::Unsupported(_)), is_plain_registry);
            assert_eq!(errors.mirrors.is_empty(), is_plain_registry);
        }
    }
}
