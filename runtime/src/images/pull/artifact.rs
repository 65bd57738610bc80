//! Pulls an OCI artifact, such as a model, for an image volume. Each blob becomes a layer of an ordinary image that has no
//! platform, so the store needs no second kind of content.

use super::{Pull, blocking, report_progress};
use crate::images::archive_limits::{DiskBudget, MAX_PATH_BYTES, display_name};
use crate::images::compression::{Window, decompress};
use crate::images::digest::{Digest, Hashing};
use crate::images::download::{BlobRef, Observer, download};
use crate::images::manifest::{Config, Descriptor, ImageUse};
use crate::images::pipeline::Cancellable;
use crate::images::registry::Session;
use crate::images::store::{LayerId, LayerName, Store};
use crate::images::{ImageError, ImageRecord};
use crate::overlay::MAX_LAYERS;
use serde_json::json;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::Path;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// ModelPack's current and former annotations, and that of ORAS.
const PATH_ANNOTATIONS: [&str; 3] =
    ["org.cncf.model.filepath", "org.cnai.model.filepath", "org.opencontainers.image.title"];
/// ORAS marks a directory with it. It gives plain files the media type of a tar too.
const UNPACK_ANNOTATION: &str = "io.deis.oras.content.unpack";
const MODEL_MEDIA_TYPES: [&str; 2] = ["application/vnd.cncf.model.", "application/vnd.cnai.model."];
const TAR_BLOCK_BYTES: u64 = 512;

pub(super) struct Artifact {
    /// The digest of the first document.
    pub digest: Digest,
    pub layers: Vec<ArtifactLayer>,
}

pub(super) struct ArtifactLayer {
    pub blob: BlobRef,
    /// The blob's path in the volume. `None` if the blob is an archive to unpack.
    file: Option<String>,
}

pub(super) fn parse_layers(what: &str, descriptors: &[Descriptor]) -> Result<Vec<ArtifactLayer>, ImageError> {
    let malformed = |reason| Err(ImageError::Malformed { what: what.to_owned(), reason });
    if descriptors.len() > MAX_LAYERS {
        return malformed(format!("it has {} layers, and the kernel's limit is {MAX_LAYERS}", descriptors.len()));
    }

    let mut layers = Vec::new();
    for descriptor in descriptors {
        let blob = BlobRef { digest: descriptor.digest()?, size: descriptor.size };
        let file = file_path(descriptor, blob.digest);
        if let Some(path) = file.as_deref().filter(|path| !is_valid_path(path)) {
            return malformed(format!("{:?} is not a valid relative path", display_name(path.as_bytes())));
        }
        layers.push(ArtifactLayer { blob, file });
    }
    Ok(layers)
}

fn file_path(layer: &Descriptor, digest: Digest) -> Option<String> {
    let path = PATH_ANNOTATIONS.iter().find_map(|key| layer.annotations.get(*key));
    let is_tar = layer.media_type.split('+').next().is_some_and(|base| base.ends_with(".tar"));
    let is_model = MODEL_MEDIA_TYPES.iter().any(|prefix| layer.media_type.starts_with(prefix));
    let is_directory = layer.annotations.get(UNPACK_ANNOTATION).is_some_and(|value| value == "true");
    if is_directory || (is_tar && (is_model || path.is_none())) {
        return None;
    }

    Some(path.cloned().unwrap_or_else(|| format!("sha256-{}", digest.hex())))
}

/// In a layer, a name that starts with `.wh.` deletes a file.
fn is_valid_path(path: &str) -> bool {
    let is_valid_name = |name: &str| !matches!(name, "" | "..") && !name.starts_with(".wh.");
    path.len() <= MAX_PATH_BYTES && !path.contains('\0') && path.split('/').all(is_valid_name)
}

impl ArtifactLayer {
    /// The layer's tar, which may be compressed.
    fn open(&self, blob: &Path) -> io::Result<Box<dyn Read + Send>> {
        let content = File::open(blob)?;
        let Some(path) = &self.file else { return Ok(Box::new(content)) };

        let size = content.metadata()?.len();
        let mut header = tar::Header::new_gnu();
        header.set_size(size);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        let mut headers = tar::Builder::new(Vec::new());
        headers.append_data(&mut header, path, io::empty())?;

        let trailer = io::repeat(0).take(size.next_multiple_of(TAR_BLOCK_BYTES) - size + 2 * TAR_BLOCK_BYTES);
        Ok(Box::new(Cursor::new(headers.get_ref().clone()).chain(content).chain(trailer)))
    }

    fn diff_id(&self, store: &Store, blob: &Path, cancellation: &CancellationToken) -> io::Result<Digest> {
        let mut tar = Hashing::new(Cancellable { inner: decompress(self.open(blob)?)?, cancellation });
        DiskBudget::new(&store.ingest_dir()).drain(&mut tar)?;

        Ok(tar.finish()?.0)
    }
}

/// Downloads one blob at a time, so the pull needs extra disk space only for the largest.
pub(super) async fn fetch(
    store: &Arc<Store>,
    pull: &Pull<'_>,
    session: &Session<'_>,
    artifact: Artifact,
) -> Result<ImageRecord, ImageError> {
    // Nodes do not share artifacts, so only a registry has authorized this pull.
    if session.endpoint.is_peers() {
        return Err(ImageError::NotFound(pull.name.to_string()));
    }

    let addition = pull.addition(artifact.digest);
    let name = pull.name.with_digest(artifact.digest);
    if let Some(stored) = store.select(|image| image.repo_digests.contains(&name)).pop() {
        let store = Arc::clone(store);
        return blocking(move || store.extend(stored.id, &addition)).await;
    }

    pull.start_meter(artifact.layers.iter().map(|layer| layer.blob));
    let cancellation = CancellationToken::new();
    let _cancel_on_drop = cancellation.clone().drop_guard();

    let mut diff_ids = Vec::new();
    let mut _lease = None;
    for layer in artifact.layers {
        let observer = Observer::progress_only(|step| report_progress(&pull.progress, step));
        let blob = download(store, session, layer.blob, observer).await?;

        let store = Arc::clone(store);
        let cancellation = cancellation.clone();
        (diff_ids, _lease) = blocking(move || {
            let failed = ImageError::io(&blob.path);
            diff_ids.push(layer.diff_id(&store, &blob.path, &cancellation).map_err(&failed)?);
            let lease = Store::lease(&store, &LayerName::of_image(&diff_ids));

            let layers = LayerId::of_image(&diff_ids);
            let tar = layer.open(&blob.path).map_err(failed)?;
            let staged = store.stage_layer(&layers, layers.len() - 1, tar, Window::Small, &cancellation)?;
            drop(blob);

            store.commit_layer(&staged)?;
            Ok((diff_ids, Some(lease)))
        })
        .await?;
    }

    let root = json!({"type": "layers", "diff_ids": diff_ids.iter().map(Digest::to_string).collect::<Vec<_>>()});
    let config = json!({"architecture": "unknown", "os": "unknown", "rootfs": root}).to_string();
    let config = Config::parse_for(ImageUse::Volume, &pull.name.to_string(), config.into_bytes(), diff_ids.len())?;
    let store = Arc::clone(store);
    blocking(move || store.register(&config, &addition)).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    fn parse(media_type: &str, annotations: Value) -> Result<ArtifactLayer, ImageError> {
        let layer = json!({"mediaType": media_type, "digest": Digest::of(b"").to_string(), "annotations": annotations});
        Ok(parse_layers("model", &[serde_json::from_value(layer).unwrap()])?.remove(0))
    }

    #[test]
    fn only_directories_and_model_archives_are_unpacked() {
        let [model, _, title] = PATH_ANNOTATIONS;
        for (media_type, annotations, expected) in [
            ("application/vnd.oci.image.layer.v1.tar", json!({title: "a.tar"}), Some("a.tar")),
            ("application/vnd.oci.image.layer.v1.tar+gzip", json!({title: "a", UNPACK_ANNOTATION: "true"}), None),
            ("application/vnd.cncf.model.weight.v1.raw", json!({model: "a/b", title: "b"}), Some("a/b")),
            ("application/vnd.cncf.model.weight.v1.tar+zstd", json!({model: "a/b"}), None),
        ] {
            assert_eq!(parse(media_type, annotations).unwrap().file.as_deref(), expected, "{media_type}");
        }

        for path in ["", "/etc/passwd", "../a", "a/../../b", "a/", "a/.wh.b"] {
            assert!(parse("text/plain", json!({title: path})).is_err(), "{path}");
        }
    }

    #[test]
    fn a_compressed_file_with_a_long_name_stays_as_it_is() {
        let name = format!("{}/weights.gz", "d".repeat(200));
        let blob = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&blob, b"\x1f\x8b\x08").unwrap();

        let layer = parse("application/gzip", json!({PATH_ANNOTATIONS[2]: name})).unwrap();
        let mut archive = tar::Archive::new(decompress(layer.open(blob.path()).unwrap()).unwrap());
        let mut entry = archive.entries().unwrap().next().unwrap().unwrap();
        let mut content = Vec::new();
        entry.read_to_end(&mut content).unwrap();

        assert_eq!(entry.path().unwrap(), Path::new(&name));
        assert_eq!(content, b"\x1f\x8b\x08");
    }
}
