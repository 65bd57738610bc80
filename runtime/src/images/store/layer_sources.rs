//! Records the blobs from which a layer was verified, and the registries that served them.
//!
//! A later pull uses them to prove its access to the layer without a download. The file is only a cache: if it is lost,
//! the layer is downloaded again.

use super::{LayerId, Store};
use crate::images::digest::Digest;
use crate::records;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The limit on the sources of one layer. The oldest is removed first.
const MAX_SOURCES: usize = 32;

/// A blob that has the content of a layer, and the registry that served it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::images) struct LayerSource {
    /// The domain in the image's name, also if a mirror or another node served the blob.
    pub registry: String,
    pub blob: Digest,
    /// The blob's real size, which can differ from the size in a manifest.
    pub size: u64,
}

impl Store {
    fn layer_sources_path(&self, layer: LayerId) -> PathBuf {
        self.layer_dir(&layer.name()).join("sources.json")
    }

    /// Empty for a layer that was imported, or pulled by an earlier release.
    pub(in crate::images) fn layer_sources(&self, layer: LayerId) -> Vec<LayerSource> {
        records::read(&self.layer_sources_path(layer)).unwrap_or_default()
    }

    pub(in crate::images) fn add_layer_source(&self, layer: LayerId, source: LayerSource) {
        let _writing = self.writing.lock();
        let mut sources = self.layer_sources(layer);
        if sources.contains(&source) {
            return;
        }

        sources.push(source);
        sources.drain(..sources.len().saturating_sub(MAX_SOURCES));

        let path = self.layer_sources_path(layer);
        if let Err(error) = records::write(&path, &sources) {
            tracing::warn!(?path, %error, "cannot record the source of a layer; a later pull may download it again");
        }
    }
}
