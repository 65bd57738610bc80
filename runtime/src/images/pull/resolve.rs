//! Resolves an image name to a manifest and a configuration, and parses every digest in them.

use super::artifact::{self, Artifact, ArtifactLayer};
use crate::images::digest::Digest;
use crate::images::download::BlobRef;
use crate::images::manifest::{self, Config, Document, MAX_DOCUMENT, MEDIA_TYPES};
use crate::images::registry::{Session, read_body};
use crate::images::{ImageError, ImageRef, ImageUse};

/// Limits nested indexes.
const MAX_NESTING: usize = 4;

/// The manifest and configuration that a name resolves to.
pub(super) struct ResolvedImage {
    /// The digest of the first document.
    pub digest: Digest,
    /// The indexes, topmost first, and then the manifest.
    pub documents: Vec<Vec<u8>>,
    pub layers: Vec<BlobRef>,
    pub config: Config,
}

pub(super) enum Resolved {
    Image(ResolvedImage),
    Artifact(Artifact),
}

/// What a document refers to. The parsed document can be large, so it is not kept during further requests.
enum Content {
    Index { manifest: Digest },
    Manifest { config: Digest, layers: Vec<BlobRef> },
    Artifact(Vec<ArtifactLayer>),
}

pub(super) async fn resolve(session: &Session<'_>, name: &ImageRef, usage: ImageUse) -> Result<Resolved, ImageError> {
    let what = name.to_string();
    let mut reference = name.digest().or(name.tag()).unwrap_or("latest").to_owned();
    let mut expected: Option<Digest> = name.digest().map(str::parse).transpose()?;
    let mut documents: Vec<Vec<u8>> = Vec::new();

    let (config, layers) = loop {
        // The indexes and the manifest share one limit.
        let limit = MAX_DOCUMENT - documents.iter().map(Vec::len).sum::<usize>();
        let bytes = fetch_document(session, &format!("manifests/{reference}"), expected, limit).await?;
        let bytes = bytes.ok_or_else(|| manifest::too_large(&format!("the manifest of {what}")))?;

        let content = parse_document(&what, &bytes, usage)?;
        documents.push(bytes);
        match content {
            Content::Manifest { config, layers } => break (config, layers),
            Content::Artifact(layers) => {
                return Ok(Resolved::Artifact(Artifact { digest: Digest::of(&documents[0]), layers }));
            }
            Content::Index { .. } if documents.len() > MAX_NESTING => {
                return Err(ImageError::Malformed { what, reason: "its indexes are nested too deeply".into() });
            }
            Content::Index { manifest } => {
                reference = manifest.to_string();
                expected = Some(manifest);
            }
        }
    };

    let bytes = fetch_document(session, &format!("blobs/{config}"), Some(config), MAX_DOCUMENT).await?;
    let bytes = bytes.ok_or_else(|| manifest::too_large(&format!("the configuration of {what}")))?;
    let config = Config::parse_for(usage, &what, bytes, layers.len())?;

    Ok(Resolved::Image(ResolvedImage { digest: Digest::of(&documents[0]), documents, layers, config }))
}

fn parse_document(what: &str, bytes: &[u8], usage: ImageUse) -> Result<Content, ImageError> {
    let document: Document = manifest::parse(&format!("the manifest of {what}"), bytes)?;

    let Some(config) = &document.config else {
        if document.manifests.is_empty() {
            return Err(ImageError::Unsupported(format!("{what}: manifests of schema {}", document.schema_version)));
        }
        return Ok(Content::Index { manifest: manifest::choose_for(usage, what, &document.manifests)?.digest()? });
    };

    if usage == ImageUse::Volume && config.is_artifact_config() {
        return artifact::parse_layers(what, &document.layers).map(Content::Artifact);
    }

    let mut layers = Vec::new();
    for layer in &document.layers {
        layers.push(BlobRef { digest: layer.digest()?, size: layer.size });
    }
    Ok(Content::Manifest { config: config.digest()?, layers })
}

/// Fetches a small document, and verifies its digest if `expected` is set. `None` if it has more than `limit` bytes.
async fn fetch_document(
    session: &Session<'_>,
    path: &str,
    expected: Option<Digest>,
    limit: usize,
) -> Result<Option<Vec<u8>>, ImageError> {
    let accept: &[&str] = if path.starts_with("manifests/") { &MEDIA_TYPES } else { &[] };
    let response = session.get(path, accept, None).await?;
    let Some(bytes) = read_body(response, limit).await? else { return Ok(None) };

    let actual = Digest::of(&bytes);
    match expected {
        Some(expected) if expected != actual => Err(ImageError::digest_mismatch(path, expected, actual)),
        _ => Ok(Some(bytes.into())),
    }
}
