//! Unpacked layers on disk, with their leases and garbage collection.

use super::Store;
use crate::dir_tree::discard;
use crate::images::ImageError;
use crate::images::digest::chain_ids;
use crate::images::mount::mounted;
use crate::images::unpack::unpack;
use crate::records;
use nix::sys::statvfs::statvfs;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The lower directory of an image without layers, since an overlay needs one.
pub(in crate::images) const EMPTY: &str = "empty";
/// Hex digits in a layer's directory name: 96 bits, and short enough for many to fit in the mount options.
const DIR_NAME_LENGTH: usize = 24;

/// The record of an unpacked layer.
#[derive(Debug, Serialize, Deserialize)]
struct Layer {
    chain_id: String,
    diff_id: String,
    bytes: u64,
}

/// An unpacked layer without a name. Dropping it deletes its files.
pub(in crate::images) struct StagedLayer {
    dir: PathBuf,
    chain_id: String,
}

impl Drop for StagedLayer {
    fn drop(&mut self) {
        discard(&self.dir);
    }
}

/// Keeps layers from being collected while it exists.
#[derive(Debug)]
pub(crate) struct LayerLease {
    store: Arc<Store>,
    dirs: Vec<String>,
}

impl Drop for LayerLease {
    fn drop(&mut self) {
        let mut state = self.store.state.lock();
        for dir in &self.dirs {
            if let Some(count) = state.leases.get_mut(dir) {
                *count -= 1;
                if *count == 0 {
                    state.leases.remove(dir);
                }
            }
        }
        drop(state);
        self.store.record_use(&self.dirs);
    }
}

fn dir_name(chain_id: &str) -> String {
    chain_id.trim_start_matches("sha256:").chars().take(DIR_NAME_LENGTH).collect()
}

/// Whether the layer's record is missing or torn. Release 0.1 left such layers after a power failure.
fn is_damaged(layer: &Path) -> bool {
    match fs::read(layer.join("layer.json")) {
        Ok(bytes) => serde_json::from_slice::<Layer>(&bytes).is_err(),
        Err(error) => error.kind() == io::ErrorKind::NotFound && layer.exists(),
    }
}

/// Returns the layers' directories, topmost first.
pub(in crate::images) fn layer_dirs(diff_ids: &[String]) -> Vec<String> {
    if diff_ids.is_empty() {
        return vec![EMPTY.to_owned()];
    }
    chain_ids(diff_ids).iter().rev().map(|chain| dir_name(chain)).collect()
}

impl Store {
    pub(in crate::images) fn snapshots_dir(&self) -> PathBuf {
        self.root.join("snapshots")
    }

    pub(in crate::images) fn lease(store: &Arc<Self>, layers: &[String]) -> LayerLease {
        let mut state = store.state.lock();
        for layer in layers {
            *state.leases.entry(layer.clone()).or_default() += 1;
        }
        LayerLease { store: Arc::clone(store), dirs: layers.to_vec() }
    }

    /// Whether the layer with this chain ID is unpacked.
    pub(in crate::images) fn has_layer(&self, chain_id: &str) -> bool {
        let record = self.snapshots_dir().join(dir_name(chain_id)).join("layer.json");
        records::read::<Layer>(&record).is_ok_and(|layer| layer.chain_id == chain_id)
    }

    /// Unpacks layer `index` of `diff_ids` from its tar, compressed or not, and checks it against its diff id.
    pub(in crate::images) fn add_layer(
        &self,
        diff_ids: &[String],
        index: usize,
        tar: impl Read,
    ) -> Result<(), ImageError> {
        self.commit_layer(self.stage_layer(diff_ids, index, tar)?)
    }

    /// The first half of [`Self::add_layer`]. The layer is not used until it is committed.
    pub(in crate::images) fn stage_layer(
        &self,
        diff_ids: &[String],
        index: usize,
        tar: impl Read,
    ) -> Result<StagedLayer, ImageError> {
        let chain = chain_ids(&diff_ids[..=index]);
        let (chain_id, diff_id) = (&chain[index], &diff_ids[index]);
        let dir = self.snapshots_dir();
        let parents: Vec<PathBuf> =
            chain[..index].iter().rev().map(|below| dir.join(dir_name(below)).join("fs")).collect();
        let staged = StagedLayer { dir: self.temporary(&dir), chain_id: chain_id.clone() };
        let bytes = unpack(tar, &staged.dir.join("fs"), &parents, diff_id).map_err(|error| match error {
            ImageError::BrokenArchive { entry, offset, reason } => {
                let reason = format!("{reason} (layer {} of {}, {diff_id})", index + 1, diff_ids.len());
                ImageError::BrokenArchive { entry, offset, reason }
            }
            other => other,
        })?;
        let layer = Layer { chain_id: chain_id.clone(), diff_id: diff_id.clone(), bytes };
        records::write(&staged.dir.join("layer.json"), &layer).map_err(ImageError::io(&staged.dir))?;
        Ok(staged)
    }

    pub(in crate::images) fn commit_layer(&self, layer: StagedLayer) -> Result<(), ImageError> {
        // A layer with a name is reused without verification, so its files must be on disk first.
        let synced = File::open(&layer.dir).and_then(crate::sys::fs::sync_file_system);
        synced.and_then(|()| self.publish_layer(&layer.dir, &layer.chain_id)).map_err(ImageError::io(&layer.dir))
    }

    /// Gives the complete layer in `new` its name.
    fn publish_layer(&self, new: &Path, chain_id: &str) -> io::Result<()> {
        let dir = self.snapshots_dir();
        let (target, damaged) = (dir.join(dir_name(chain_id)), self.temporary(&dir));
        let writing = self.writing.lock();
        let published = match fs::rename(new, &target) {
            // A concurrent pull unpacked the same layer first.
            Err(_) if self.has_layer(chain_id) => Ok(()),
            Err(_) if is_damaged(&target) => fs::rename(&target, &damaged).and_then(|()| fs::rename(new, &target)),
            result => result,
        };
        drop(writing);
        discard(&damaged);
        published
    }

    /// Syncs the names of the layers. Call it before writing a record that refers to them.
    pub(super) fn sync_layer_names(&self) -> Result<(), ImageError> {
        let dir = self.snapshots_dir();
        durable::sync(&dir).map_err(ImageError::io(&dir))
    }

    pub(super) fn layers_size(&self, diff_ids: &[String]) -> u64 {
        chain_ids(diff_ids).iter().map(|chain| self.layer_size(&dir_name(chain))).sum()
    }

    fn layer_size(&self, dir: &str) -> u64 {
        let record = self.snapshots_dir().join(dir).join("layer.json");
        records::read::<Layer>(&record).map_or(0, |layer| layer.bytes)
    }

    /// Removes the layers that no image or lease needs. Returns the bytes freed.
    pub(in crate::images) fn collect_layers(&self) -> Result<u64, ImageError> {
        self.collect_blobs();
        let writing = self.writing.lock();
        let (dir, needed) = (self.snapshots_dir(), self.needed()?);
        let (mut moved, mut outcome) = (Vec::new(), Ok(()));
        for entry in fs::read_dir(&dir).map_err(ImageError::io(&dir))?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name == EMPTY || name.starts_with("new-") || needed.contains(&name) {
                continue;
            }
            let away = self.temporary(&dir);
            match fs::rename(entry.path(), &away) {
                Ok(()) => moved.push((name, away)),
                // The rename can fail on a full disk. Layers that were already moved must still be deleted.
                Err(error) => outcome = Err(ImageError::io(&dir)(error)),
            }
        }
        // The moved layers can no longer be found. Restore any that were leased before the move.
        self.restore_needed(&mut moved);
        drop(writing);
        // A half-deleted layer must not get its name back in a power failure. Delete it even if this fails, because the
        // disk may be full.
        if !moved.is_empty() {
            outcome = outcome.and(self.sync_layer_names());
        }
        let remove = |(_, away): (String, PathBuf)| {
            let bytes = self.layer_size(&away.file_name().unwrap_or_default().to_string_lossy());
            discard(&away);
            bytes
        };
        let freed: u64 = moved.into_iter().map(remove).sum();
        outcome.map(|()| freed)
    }

    /// Moves back the layers that turned out to be needed.
    fn restore_needed(&self, moved: &mut Vec<(String, PathBuf)>) {
        if moved.is_empty() {
            return;
        }
        // If that cannot be determined, assume that all are needed.
        let needed = self.needed().ok();
        let is_needed = |name: &String| needed.as_ref().is_none_or(|needed| needed.contains(name));
        // Do not delete a layer that cannot be moved back to its free path: a running container may have it mounted.
        moved.retain(|(name, away)| {
            let place = self.snapshots_dir().join(name);
            !is_needed(name) || (fs::rename(away, &place).is_err() && place.exists())
        });
    }

    /// The layers of images, leases and mounts. The order matters: an image mount holds a lease until the mount is
    /// visible.
    fn needed(&self) -> Result<HashSet<String>, ImageError> {
        let mut needed: HashSet<String> = {
            let state = self.state.lock();
            let of_images = state.images.values().flat_map(|image| layer_dirs(&image.diff_ids));
            of_images.chain(state.leases.keys().cloned()).collect()
        };
        let dir = self.snapshots_dir();
        needed.extend(mounted(&dir).map_err(ImageError::io(&dir))?);
        Ok(needed)
    }

    pub(in crate::images) fn fs_usage(&self) -> io::Result<(u64, u64, u64)> {
        let dir = self.snapshots_dir();
        let used =
            fs::read_dir(&dir)?.flatten().map(|entry| self.layer_size(&entry.file_name().to_string_lossy())).sum();
        let disk = statvfs(&dir)?;
        let unit = disk.fragment_size();
        Ok((used, disk.blocks_available() * unit, disk.blocks() * unit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::{ImageConfig, Images, RegistriesConfig};

    fn open_and_add(root: &Path) -> (Images, crate::ImageRecord) {
        let images = Images::open(root.to_owned(), RegistriesConfig::default()).unwrap();
        let image = images.add_layer_image(&"app:1".parse().unwrap(), &[], &ImageConfig::default()).unwrap();
        (images, image)
    }

    #[test]
    fn an_image_with_empty_records_can_be_added_again() {
        let root = tempfile::tempdir().unwrap();
        let (images, image) = open_and_add(root.path());
        let layer = images.snapshots_dir().join(&layer_dirs(&image.diff_ids)[0]);
        fs::write(layer.join("layer.json"), "").unwrap();
        fs::write(layer.join("fs/torn"), "").unwrap();
        fs::write(root.path().join(format!("images/{}.json", image.id.trim_start_matches("sha256:"))), "").unwrap();
        let (images, _) = open_and_add(root.path());
        assert!(images.get("app:1").is_some() && images.store.has_layer(&image.diff_ids[0]));
        assert!(!layer.join("fs/torn").exists());
    }

    #[test]
    fn garbage_collection_skips_an_image_that_was_pinned_after_its_selection() {
        let root = tempfile::tempdir().unwrap();
        let (images, image) = open_and_add(root.path());
        images.store.drop_unless_pinned(&image.id).unwrap();
        assert!(images.get("app:1").is_some());
    }

    #[test]
    fn leased_layers_are_kept_and_queries_do_not_wait_for_disk() {
        let root = tempfile::tempdir().unwrap();
        let store = Arc::new(Store::open(root.path().to_owned(), RegistriesConfig::default()).unwrap());
        let layer = |name: &str| store.snapshots_dir().join(name);
        for name in ["leased", "late", "free"] {
            fs::create_dir(layer(name)).unwrap();
        }
        let lease = |name: &str| Store::lease(&store, &[name.to_owned()]);
        let writing = store.writing.lock();
        let _lease = lease("leased");
        assert!(store.list().is_empty() && store.get("none").is_none());
        // A layer that was moved just before it was leased.
        let mut moved = vec![("late".to_owned(), store.temporary(&store.snapshots_dir()))];
        fs::rename(layer("late"), &moved[0].1).unwrap();
        let _late = lease("late");
        store.restore_needed(&mut moved);
        drop(writing);
        store.collect_layers().unwrap();
        assert!(moved.is_empty() && layer("leased").exists() && layer("late").exists() && !layer("free").exists());
    }
}
