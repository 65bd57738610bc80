//! Unpacked layers on disk, with their leases and garbage collection.

use super::{EMPTY, LayerId, LayerName, Store};
use crate::dir_tree::discard;
use crate::images::ImageError;
use crate::images::archive_limits::DiskBudget;
use crate::images::compression::{self, Window};
use crate::images::digest::{Digest, Hashing};
use crate::images::mount::mounted;
use crate::images::pipeline::{Cancellable, decompress_ahead};
use crate::images::unpack::unpack;
use crate::records;
use nix::sys::statvfs::statvfs;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The record of an unpacked layer.
#[derive(Debug, Serialize, Deserialize)]
struct Layer {
    chain_id: Digest,
    diff_id: Digest,
    bytes: u64,
}

impl Layer {
    fn id(&self) -> LayerId {
        LayerId { chain_id: self.chain_id, diff_id: self.diff_id }
    }
}

/// A verified layer that is not committed yet. Dropping it deletes its files.
pub(in crate::images) struct StagedLayer {
    /// `None` if the store already has the layer.
    dir: Option<PathBuf>,
    id: LayerId,
}

impl Drop for StagedLayer {
    fn drop(&mut self) {
        if let Some(dir) = &self.dir {
            discard(dir);
        }
    }
}

/// Keeps layers from being collected while it exists.
#[derive(Debug)]
pub(crate) struct LayerLease {
    store: Arc<Store>,
    dirs: Vec<LayerName>,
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

/// Whether the layer's record is missing or torn. Release 0.1 left such layers after a power failure.
fn is_damaged(layer: &Path) -> bool {
    match fs::read(layer.join("layer.json")) {
        Ok(bytes) => serde_json::from_slice::<Layer>(&bytes).is_err(),
        Err(error) => error.kind() == io::ErrorKind::NotFound && layer.exists(),
    }
}

fn layer_size(dir: &Path) -> u64 {
    records::read::<Layer>(&dir.join("layer.json")).map_or(0, |layer| layer.bytes)
}

impl Store {
    pub(in crate::images) fn snapshots_dir(&self) -> PathBuf {
        self.root.join("snapshots")
    }

    pub(in crate::images) fn layer_dir(&self, name: &LayerName) -> PathBuf {
        self.snapshots_dir().join(name.as_str())
    }

    pub(in crate::images) fn lease(store: &Arc<Self>, layers: &[LayerName]) -> LayerLease {
        let mut state = store.state.lock();
        for layer in layers {
            *state.leases.entry(layer.clone()).or_default() += 1;
        }
        LayerLease { store: Arc::clone(store), dirs: layers.to_vec() }
    }

    fn stored_layer_at(&self, layer: LayerId) -> Option<LayerId> {
        let record = self.layer_dir(&layer.name()).join("layer.json");
        records::read::<Layer>(&record).ok().map(|stored| stored.id())
    }

    /// Whether the layer is unpacked. That does not permit its use.
    pub(in crate::images) fn has_layer(&self, layer: LayerId) -> bool {
        self.stored_layer_at(layer) == Some(layer)
    }

    /// Whether the directory of this layer holds a different layer.
    pub(super) fn has_other_layer_at(&self, layer: LayerId) -> bool {
        self.stored_layer_at(layer).is_some_and(|stored| stored != layer)
    }

    /// Verifies and stores layer `index` of `layers` from a tar file, compressed or not.
    pub(in crate::images) fn add_layer(&self, layers: &[LayerId], index: usize, file: &File) -> Result<(), ImageError> {
        self.commit_layer(&self.stage_layer_file(layers, index, file, &CancellationToken::new())?)
    }

    /// Like [`Self::stage_layer`], for a complete file. It may need a large zstd window.
    pub(in crate::images) fn stage_layer_file(
        &self,
        layers: &[LayerId],
        index: usize,
        mut file: &File,
        cancellation: &CancellationToken,
    ) -> Result<StagedLayer, ImageError> {
        match self.stage_layer(layers, index, file, Window::Small, cancellation) {
            Err(ImageError::BrokenArchive { .. })
                if compression::is_zstd_file(file) && !cancellation.is_cancelled() => {}
            result => return result,
        }

        let _large_window = self.large_window.lock();
        file.rewind().map_err(ImageError::io(&self.ingest_dir()))?;
        self.stage_layer(layers, index, file, Window::Large, cancellation)
    }

    /// Checks a blob against the diff ID of layer `index`, and unpacks it unless the store has the layer. The caller must
    /// hold a lease on `layers`.
    pub(in crate::images) fn stage_layer(
        &self,
        layers: &[LayerId],
        index: usize,
        blob: impl Read + Send,
        window: Window,
        cancellation: &CancellationToken,
    ) -> Result<StagedLayer, ImageError> {
        let id = layers[index];
        let staged = decompress_ahead(blob, window, |tar| {
            let tar = Cancellable { inner: tar, cancellation };
            if self.has_layer(id) { self.verify_layer(id, tar) } else { self.unpack_layer(id, &layers[..index], tar) }
        });

        staged.map_err(ImageError::io(&self.snapshots_dir()))?.map_err(|error| match error {
            ImageError::BrokenArchive { entry, offset, reason } => {
                let reason = format!("{reason} (layer {} of {}, {})", index + 1, layers.len(), id.diff_id);
                ImageError::BrokenArchive { entry, offset, reason }
            }
            other => other,
        })
    }

    fn verify_layer(&self, id: LayerId, tar: impl Read) -> Result<StagedLayer, ImageError> {
        let broken =
            |error: io::Error| ImageError::BrokenArchive { entry: String::new(), offset: 0, reason: error.to_string() };

        // Unpacking also accepts a tar that was compressed twice.
        let mut hashing = Hashing::new(compression::decompress(tar).map_err(broken)?);
        DiskBudget::new(&self.root).drain(&mut hashing).map_err(broken)?;
        let (actual, _) = hashing.finish().map_err(broken)?;

        if actual != id.diff_id {
            return Err(ImageError::digest_mismatch("layer", id.diff_id, actual));
        }
        Ok(StagedLayer { dir: None, id })
    }

    fn unpack_layer(&self, id: LayerId, below: &[LayerId], tar: impl Read) -> Result<StagedLayer, ImageError> {
        let parents: Vec<PathBuf> = below.iter().rev().map(|layer| self.layer_dir(&layer.name()).join("fs")).collect();
        let dir = self.temporary(&self.snapshots_dir());
        let staged = StagedLayer { dir: Some(dir.clone()), id };

        let bytes = unpack(tar, &dir.join("fs"), &parents, id.diff_id)?;
        let layer = Layer { chain_id: id.chain_id, diff_id: id.diff_id, bytes };
        records::write(&dir.join("layer.json"), &layer).map_err(ImageError::io(&dir))?;
        Ok(staged)
    }

    pub(in crate::images) fn commit_layer(&self, layer: &StagedLayer) -> Result<(), ImageError> {
        let Some(dir) = &layer.dir else { return Ok(()) };

        // The files of a layer with a name are never verified again, so they must be on disk first.
        let synced = File::open(dir).and_then(crate::sys::fs::sync_file_system);
        synced.and_then(|()| self.publish_layer(dir, layer.id)).map_err(ImageError::io(dir))
    }

    /// Gives the complete layer in `new` its name.
    fn publish_layer(&self, new: &Path, id: LayerId) -> io::Result<()> {
        let target = self.layer_dir(&id.name());
        let damaged = self.temporary(&self.snapshots_dir());

        let writing = self.writing.lock();
        let published = match fs::rename(new, &target) {
            // A concurrent pull unpacked the same layer first.
            Err(_) if self.has_layer(id) => Ok(()),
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

    pub(super) fn layers_size(&self, diff_ids: &[Digest]) -> u64 {
        LayerId::of_image(diff_ids).iter().map(|layer| layer_size(&self.layer_dir(&layer.name()))).sum()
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
            let bytes = layer_size(&away);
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
        let state = self.state.lock();
        let images: Vec<_> = state.images.values().cloned().collect();
        let mut needed: HashSet<String> = state.leases.keys().map(LayerName::to_string).collect();
        drop(state);

        for image in images {
            needed.extend(LayerName::of_image(&image.diff_ids).iter().map(LayerName::to_string));
        }

        let dir = self.snapshots_dir();
        needed.extend(mounted(&dir).map_err(ImageError::io(&dir))?);
        Ok(needed)
    }

    pub(in crate::images) fn fs_usage(&self) -> io::Result<(u64, u64, u64)> {
        let dir = self.snapshots_dir();
        let used = fs::read_dir(&dir)?.flatten().map(|entry| layer_size(&entry.path())).sum();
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
        let id = LayerId::of_image(&Digest::parse_all(&image.diff_ids).unwrap())[0];
        let layer = images.store.layer_dir(&id.name());
        fs::write(layer.join("layer.json"), "").unwrap();
        fs::write(layer.join("fs/torn"), "").unwrap();
        fs::write(root.path().join(format!("images/{}.json", image.id.trim_start_matches("sha256:"))), "").unwrap();
        let (images, _) = open_and_add(root.path());
        assert!(images.get("app:1").is_some() && images.store.has_layer(id));
        assert!(!layer.join("fs/torn").exists());
    }

    #[test]
    fn a_cancelled_pull_stops_unpacking() {
        let root = tempfile::tempdir().unwrap();
        let store = Store::open(root.path().to_owned(), RegistriesConfig::default()).unwrap();
        let layers = LayerId::of_image(&[Digest::of(b"endless")]);
        let cancellation = CancellationToken::new();
        cancellation.cancel();

        let staged = store.stage_layer(&layers, 0, io::repeat(0), Window::Small, &cancellation);
        assert!(staged.is_err_and(|error| error.to_string().contains("cancelled")));
    }

    #[test]
    fn garbage_collection_skips_an_image_that_was_pinned_after_its_selection() {
        let root = tempfile::tempdir().unwrap();
        let (images, image) = open_and_add(root.path());
        images.store.drop_unless_pinned(&[image.id.parse().unwrap()]).unwrap();
        assert!(images.get("app:1").is_some());
    }

    #[test]
    fn leased_layers_are_kept_and_queries_do_not_wait_for_disk() {
        let root = tempfile::tempdir().unwrap();
        let store = Arc::new(Store::open(root.path().to_owned(), RegistriesConfig::default()).unwrap());
        let names =
            [b"leased".as_slice(), b"late", b"free"].map(|text| LayerId::of_image(&[Digest::of(text)])[0].name());
        for name in &names {
            fs::create_dir(store.layer_dir(name)).unwrap();
        }
        let [leased, late, _] = &names;

        let writing = store.writing.lock();
        let _lease = Store::lease(&store, std::slice::from_ref(leased));
        assert!(store.select(|_| true).is_empty() && store.find("none").is_none());

        // A layer that was moved just before it was leased.
        let mut moved = vec![(late.to_string(), store.temporary(&store.snapshots_dir()))];
        fs::rename(store.layer_dir(late), &moved[0].1).unwrap();
        let _late = Store::lease(&store, std::slice::from_ref(late));
        store.restore_needed(&mut moved);
        drop(writing);

        store.collect_layers().unwrap();
        assert!(moved.is_empty());
        assert_eq!(names.map(|name| store.layer_dir(&name).exists()), [true, true, false]);
    }
}
