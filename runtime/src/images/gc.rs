//! Image garbage collection: removes the least recently used images until enough space is free.
//!
//! A layer's last use is the modification time of its record. It is set when the last container on the layer is
//! removed, and survives restarts.

use super::store::{Store, layer_dirs};
use super::{ImageError, ImageRecord};
use jiff::Timestamp;
use std::collections::HashSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::SystemTime;

impl Store {
    /// Records the use of an image. `layers` are its layers, topmost first; the top one represents the image.
    pub(super) fn record_use(&self, layers: &[String]) {
        let Some(record) = layers.first().map(|dir| self.layer_record(dir)) else { return };
        // An image without layers has no such file and uses no space.
        if let Ok(file) = File::options().append(true).open(&record)
            && let Err(error) = file.set_modified(SystemTime::now())
        {
            tracing::debug!(?record, %error, "cannot record the image's last use");
        }
    }

    fn layer_record(&self, dir: &str) -> PathBuf {
        self.snapshots_dir().join(dir).join("layer.json")
    }

    fn last_used(&self, image: &ImageRecord) -> Timestamp {
        let top = layer_dirs(&image.diff_ids).first().map(|dir| self.layer_record(dir));
        let noted = top.and_then(|record| fs::metadata(record).ok()?.modified().ok());
        noted.and_then(|time| Timestamp::try_from(time).ok()).map_or(image.added_at, |time| time.max(image.added_at))
    }

    pub(super) fn free(&self, bytes: u64, retained: &HashSet<String>) -> Result<u64, ImageError> {
        let mut freed = self.collect_layers()?;
        let mut unused: Vec<_> = self
            .list()
            .into_iter()
            .filter(|image| !image.pinned && !retained.contains(&image.id))
            .map(|image| (self.last_used(&image), image))
            .collect();
        unused.sort_by_key(|(used, _)| *used);
        for (_, image) in unused {
            if freed >= bytes {
                break;
            }
            self.drop_unless_pinned(&image.id)?;
            freed += self.collect_layers()?;
        }
        Ok(freed)
    }
}
