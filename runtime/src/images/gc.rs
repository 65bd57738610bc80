//! Image garbage collection: removes the least recently used images until enough space is free.
//!
//! A layer's last use is the modification time of its record. It is set when the last container on the layer is
//! removed, and survives restarts.

use super::ImageError;
use super::digest::Digest;
use super::store::{LayerName, Store, StoredImage};
use jiff::Timestamp;
use std::collections::HashSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

/// The limit on the memory of the index for pulled images, which is enough for several thousand. Tiny images need so
/// little disk space that the disk thresholds would not bound their number.
pub(super) const MAX_INDEX_BYTES: usize = 8 << 20;

impl super::Images {
    /// A directory on the file system that holds the images.
    #[doc(hidden)]
    pub fn file_system_path(&self) -> PathBuf {
        self.snapshots_dir()
    }
}

impl Store {
    /// Records the use of an image. `layers` are its layers, topmost first; the top one represents the image.
    pub(super) fn record_use(&self, layers: &[LayerName]) {
        let Some(record) = layers.first().map(|dir| self.layer_record(dir)) else { return };
        // An image without layers has no such file and uses no space.
        if let Ok(file) = File::options().append(true).open(&record)
            && let Err(error) = file.set_modified(SystemTime::now())
        {
            tracing::debug!(?record, %error, "cannot record the image's last use");
        }
    }

    fn layer_record(&self, name: &LayerName) -> PathBuf {
        self.layer_dir(name).join("layer.json")
    }

    fn last_used(&self, image: &StoredImage) -> Timestamp {
        let top = LayerName::of_image(&image.diff_ids).first().map(|dir| self.layer_record(dir));
        let noted = top.and_then(|record| fs::metadata(record).ok()?.modified().ok());
        noted.and_then(|time| Timestamp::try_from(time).ok()).map_or(image.added_at, |time| time.max(image.added_at))
    }

    /// The images that may be removed, least recently used first.
    fn removable(&self, retained: &HashSet<String>) -> Vec<Arc<StoredImage>> {
        let mut images = self.select(|image| !image.pinned);
        images.retain(|image| !retained.contains(&image.id.to_string()));
        images.sort_by_cached_key(|image| (self.last_used(image), image.added_at));
        images
    }

    pub(super) fn gc(&self, in_use: &HashSet<String>) -> Result<u64, ImageError> {
        let unused: Vec<Digest> = self.removable(in_use).iter().map(|image| image.id).collect();
        self.drop_unless_pinned(&unused)?;
        self.collect_layers()
    }

    pub(super) fn free(&self, bytes: u64, retained: &HashSet<String>) -> Result<u64, ImageError> {
        let mut freed = self.collect_layers()?;
        for image in self.removable(retained) {
            if freed >= bytes {
                break;
            }
            self.drop_unless_pinned(&[image.id])?;
            freed += self.collect_layers()?;
        }
        Ok(freed)
    }

    /// Removes images until the index needs at most `bytes` of memory. Returns their number.
    pub(super) fn shrink_index(&self, bytes: usize, retained: &HashSet<String>) -> Result<usize, ImageError> {
        let mut memory = self.unpinned_memory();
        let mut selected = Vec::new();
        for image in self.removable(retained) {
            if memory <= bytes {
                break;
            }
            memory = memory.saturating_sub(image.memory());
            selected.push(image.id);
        }

        if !selected.is_empty() {
            self.drop_unless_pinned(&selected)?;
            self.collect_layers()?;
        }
        Ok(selected.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::{ImageConfig, Images, RegistriesConfig};

    #[test]
    fn a_full_index_loses_its_oldest_unused_images() {
        let root = tempfile::tempdir().unwrap();
        let images = Images::open(root.path().to_owned(), RegistriesConfig::default()).unwrap();
        let ids = ["0", "1", "2", "3", "4"].map(|user| {
            let config = ImageConfig { user: user.to_owned(), ..ImageConfig::default() };
            images.add_layer_image(&format!("app:{user}").parse().unwrap(), &[], &config).unwrap().id
        });
        for id in &ids[1..] {
            images.pin(id, false).unwrap();
        }

        let half = images.store.unpinned_memory() / 2;
        let in_use = HashSet::from([ids[1].clone()]);
        assert_eq!(images.store.shrink_index(half, &in_use).unwrap(), 2);

        assert_eq!(ids.map(|id| images.get(&id).is_some()), [true, true, false, false, true]);
        assert_eq!(images.store.unpinned_memory(), half);
    }
}
