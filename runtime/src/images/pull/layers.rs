//! Fetches an image's layers: downloads them in parallel, and unpacks them in order as they arrive.
//!
//! Anyone can list a layer's digests in a manifest. So a pull uses a stored layer only after it has proved its access,
//! either with a HEAD request ([`size_to_confirm`]), or by downloading the content. The layer is stored once in both
//! cases.

use super::resolve::ResolvedImage;
use super::{Source, blocking, report_progress};
use crate::images::compression::Window;
use crate::images::download::{Blob, BlobRef, Observer, download};
use crate::images::pipeline::{GrowingFile, Written};
use crate::images::store::{LayerId, LayerSource, Store};
use crate::images::{ImageError, Progress};
use http::HeaderValue;
use std::fs::File;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Per image.
const MAX_PARALLEL_DOWNLOADS: usize = 3;

pub(super) struct LayerFetcher {
    pub store: Arc<Store>,
    pub source: Source,
    /// Other nodes, which are tried before `source`.
    pub peers: Option<Source>,
    /// The Authorization header that `source` has accepted.
    pub authorization: Option<HeaderValue>,
    /// The domain in the image's name.
    pub registry: String,
    /// Whether the blobs are kept for other nodes.
    pub is_shared: bool,
    pub cancellation: CancellationToken,
    /// How many layers, from the lowest, belong to stored images that the requester may use.
    pub usable_layers: usize,
    pub progress: mpsc::UnboundedSender<Progress>,
}

struct LayerDownload {
    /// Returns `None` if the stored layer may be used.
    task: AbortOnDropHandle<Result<Option<Blob>, ImageError>>,
    arriving: watch::Receiver<Written>,
}

impl LayerFetcher {
    /// The caller must hold a lease on the image's layers.
    pub(super) async fn fetch(self, image: &ResolvedImage) -> Result<(), ImageError> {
        let fetcher = Arc::new(self);
        let layers: Arc<[LayerId]> = LayerId::of_image(&image.config.diff_ids).into();
        let slots = Arc::new(Semaphore::new(MAX_PARALLEL_DOWNLOADS));

        let mut downloads = Vec::new();
        for (index, &blob) in image.layers.iter().enumerate() {
            let fetcher = Arc::clone(&fetcher);
            let slots = Arc::clone(&slots);
            let layer = layers[index];
            let (written, arriving) = watch::channel(None);

            let task = tokio::spawn(async move {
                let _slot = slots.acquire().await;
                if fetcher.may_reuse(index, layer, blob).await {
                    return Ok(None);
                }
                fetcher.download(blob, written).await.map(Some)
            });
            downloads.push(LayerDownload { task: AbortOnDropHandle::new(task), arriving });
        }

        for (index, download) in downloads.into_iter().enumerate() {
            let step = fetcher.add_layer(download, &layers, index, image.layers[index]).await?;
            report_progress(&fetcher.progress, step);
        }
        Ok(())
    }

    /// Whether the store has the layer, and the requester has proved its access without a download.
    async fn may_reuse(&self, index: usize, layer: LayerId, blob: BlobRef) -> bool {
        if !self.store.has_layer(layer) || (self.is_shared && !self.store.has_blob(blob.digest)) {
            return false;
        }

        // Another node can confirm anything, like a tenant's own registry.
        if self.source.endpoint.is_peers() && index >= self.usable_layers {
            return false;
        }

        let sources = self.store.layer_sources(layer);
        let request = LayerRequest {
            registry: &self.registry,
            blob,
            is_usable: index < self.usable_layers,
            is_shared: self.is_shared,
        };
        let Some(size) = size_to_confirm(&request, &sources) else { return false };

        let session = self.source.session();
        session.authorization.lock().clone_from(&self.authorization);
        session.has_blob(blob.digest, size).await
    }

    async fn download(&self, blob: BlobRef, written: watch::Sender<Written>) -> Result<Blob, ImageError> {
        let report = |step| report_progress(&self.progress, step);

        // A blob from another node is verified before it is unpacked.
        if let Some(peers) = &self.peers
            && let Ok(file) = download(&self.store, &peers.session(), blob, Observer::progress_only(report)).await
        {
            return Ok(file);
        }

        let session = self.source.session();
        session.authorization.lock().clone_from(&self.authorization);
        let is_peer = self.source.endpoint.is_peers();
        let observer = if is_peer { Observer::progress_only(report) } else { Observer { report, written } };
        download(&self.store, &session, blob, observer).await
    }

    /// Unpacks a layer while it is downloaded.
    async fn add_layer(
        self: &Arc<Self>,
        download: LayerDownload,
        layers: &Arc<[LayerId]>,
        index: usize,
        blob: BlobRef,
    ) -> Result<Progress, ImageError> {
        let mut early = None;
        if let Some(arriving) = GrowingFile::open(download.arriving).await {
            let fetcher = Arc::clone(self);
            let layers = Arc::clone(layers);
            let stage =
                move || fetcher.store.stage_layer(&layers, index, arriving, Window::Small, &fetcher.cancellation);
            early = Some(blocking(stage).await);
        }

        // An error of the download comes first: it may be the cause, and another endpoint may have the right blob.
        let downloaded =
            download.task.await.map_err(|error| ImageError::Unsupported(format!("download: {error}")))??;
        let Some(file) = downloaded else { return Ok(Progress::LayerPresent { digest: blob.digest.to_string() }) };

        let fetcher = Arc::clone(self);
        let layers = Arc::clone(layers);
        blocking(move || {
            let store = &fetcher.store;
            let opened = File::open(&file.path).map_err(ImageError::io(&file.path))?;
            let size = opened.metadata().map_err(ImageError::io(&file.path))?.len();

            let staged = match early {
                Some(Ok(staged)) => staged,
                Some(Err(error)) if error.is_local() => return Err(error),
                // The early attempt may have read wrong bytes of a download that started over, or needed a large window.
                _ => store.stage_layer_file(&layers, index, &opened, &fetcher.cancellation)?,
            };

            // Deleting the blob before the commit saves writing it to disk.
            if fetcher.is_shared {
                store.keep_file(blob.digest, &file.path);
            }
            drop(opened);
            drop(file);

            store.commit_layer(&staged)?;
            let source = LayerSource { registry: fetcher.registry.clone(), blob: blob.digest, size };
            store.add_layer_source(layers[index], source);
            Ok(Progress::Unpacked { digest: blob.digest.to_string() })
        })
        .await
    }
}

/// A manifest's claim that `blob` has the content of a stored layer.
struct LayerRequest<'a> {
    registry: &'a str,
    blob: BlobRef,
    /// Whether the layer belongs to a stored image that the requester may use.
    is_usable: bool,
    is_shared: bool,
}

/// The blob size that a HEAD request must confirm before the pull may use the stored layer. `None` if only a download
/// can prove access.
fn size_to_confirm(request: &LayerRequest<'_>, sources: &[LayerSource]) -> Option<u64> {
    // A tenant's own registry confirms anything. So the response counts only if that registry has served the blob
    // before, or if the requester can read the layer anyway.
    let is_trusted = |source: &LayerSource| request.is_usable || source.registry == request.registry;
    if let Some(source) = sources.iter().find(|source| source.blob == request.blob.digest && is_trusted(source)) {
        return Some(source.size);
    }

    // An imported layer has no known blob. A shared image needs one, because other nodes get the blobs that it lists.
    let is_imported = sources.is_empty();
    (is_imported && request.is_usable && !request.is_shared).then_some(request.blob.size)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::digest::Digest;

    #[test]
    fn a_head_request_counts_only_if_the_registry_or_the_requester_has_the_layer() {
        let blob = BlobRef { digest: Digest::of(b"blob"), size: 1 };
        let other_blob = BlobRef { digest: Digest::of(b"other"), size: 1 };
        let sources = [LayerSource { registry: "origin.lab".to_owned(), blob: blob.digest, size: 4 }];
        let stranger = LayerRequest { registry: "tenant.lab", blob, is_usable: false, is_shared: false };
        let user = LayerRequest { is_usable: true, ..stranger };

        assert_eq!(size_to_confirm(&stranger, &sources), None);
        assert_eq!(size_to_confirm(&LayerRequest { registry: "origin.lab", ..stranger }, &sources), Some(4));
        assert_eq!(size_to_confirm(&user, &sources), Some(4));
        assert_eq!(size_to_confirm(&LayerRequest { registry: "origin.lab", blob: other_blob, ..user }, &sources), None);

        assert_eq!(size_to_confirm(&stranger, &[]), None);
        assert_eq!(size_to_confirm(&user, &[]), Some(1));
        assert_eq!(size_to_confirm(&LayerRequest { is_shared: true, ..user }, &[]), None);
    }
}
