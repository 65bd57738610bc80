//! The on-disk image store: records, names and small documents. Layers are in [`layers`].
//!
//! Every path in the store is built from a [`Digest`] or a [`LayerName`]. Lookups use an index in memory, under a lock
//! that is never held during disk I/O. An image's configuration is read from its record when it is needed.

mod layer_id;
mod layer_sources;
mod layers;
mod record;

pub(crate) use layer_id::LayerName;
pub(super) use layer_id::{EMPTY, LayerId};
pub(super) use layer_sources::LayerSource;
pub(crate) use layers::LayerLease;
pub(super) use record::{Addition, StoredImage};

use super::digest::Digest;
use super::manifest::Config;
use super::preload::PreloadState;
use super::{ImageConfig, ImageError, ImageRecord, ImageRef, RegistriesConfig};
use crate::dir_tree::discard;
use crate::records;
use jiff::Timestamp;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;

/// The shortest prefix of an ID that identifies an image.
const MIN_ID_DIGITS: usize = 12;

#[derive(Debug)]
pub(super) struct Store {
    root: PathBuf,
    /// Says which registries' images are kept for sharing.
    pub(super) registries: RegistriesConfig,
    /// Serializes changes on disk. Acquire it before `state`.
    writing: Mutex<()>,
    /// Serializes the decompression of layers that may need a large zstd window.
    large_window: Mutex<()>,
    state: Mutex<State>,
    counter: AtomicU64,
    /// Notified after each write of a record. Its receivers lock `state`, so do not send while holding `state`.
    pub(super) changes: watch::Sender<PreloadState>,
}

#[derive(Debug, Default)]
struct State {
    images: BTreeMap<Digest, Arc<StoredImage>>,
    /// The estimated memory of the images that are not pinned, in bytes.
    unpinned_memory: usize,
    /// Reference counts of the layer directories that containers and running operations use.
    leases: HashMap<LayerName, usize>,
}

impl State {
    fn insert(&mut self, image: StoredImage) {
        self.remove(image.id);
        if !image.pinned {
            self.unpinned_memory += image.memory();
        }
        self.images.insert(image.id, Arc::new(image));
    }

    fn remove(&mut self, id: Digest) {
        if let Some(image) = self.images.remove(&id)
            && !image.pinned
        {
            self.unpinned_memory -= image.memory();
        }
    }
}

impl Store {
    pub(super) fn open(root: PathBuf, registries: RegistriesConfig) -> Result<Self, ImageError> {
        let store = Self {
            root,
            registries,
            writing: Mutex::default(),
            large_window: Mutex::default(),
            state: Mutex::default(),
            counter: AtomicU64::new(0),
            changes: watch::Sender::new(PreloadState::default()),
        };

        // These directories become durable with the first layer, which syncs the file system.
        let empty = store.snapshots_dir().join(EMPTY).join("fs");
        for dir in [store.records_dir(), store.blobs_dir(), store.ingest_dir(), empty] {
            fs::create_dir_all(&dir).map_err(ImageError::io(&dir))?;
        }
        store.clear_unfinished();

        let dir = store.records_dir();
        for entry in fs::read_dir(&dir).map_err(ImageError::io(&dir))?.flatten() {
            let path = entry.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                store.load_record(&path);
            }
        }
        Ok(store)
    }

    /// Adds a stored record to the index. Earlier releases stored digests without checking them, so an invalid record is
    /// deleted.
    fn load_record(&self, path: &Path) {
        let record: ImageRecord = match records::read(path) {
            Ok(record) => record,
            Err(error) => {
                tracing::warn!(?path, %error, "skipping unreadable image record");
                return;
            }
        };

        let names: Vec<String> = record.names.iter().chain(&record.repo_digests).take(5).cloned().collect();
        match self.validate_record(path, record) {
            // The image is then pulled or imported again. Its record stays, because a disk may only be unmounted.
            Ok(image) if self.has_lost_a_layer(&image) => {
                tracing::warn!(?path, ?names, "skipping image whose layers are missing");
            }
            Ok(image) => self.state.lock().insert(image),
            Err(error) => {
                tracing::warn!(?path, ?names, %error, "removing invalid image; it may have been an attack on this node");
                discard(path);
            }
        }
    }

    fn has_lost_a_layer(&self, image: &StoredImage) -> bool {
        let is_missing = |layer: &LayerId| matches!(self.layer_dir(&layer.name()).try_exists(), Ok(false));
        LayerId::of_image(&image.diff_ids).iter().any(is_missing)
    }

    fn validate_record(&self, path: &Path, record: ImageRecord) -> Result<StoredImage, ImageError> {
        let image = StoredImage::parse(record)?;
        let malformed = |reason: &str| ImageError::Malformed { what: image.id.to_string(), reason: reason.to_owned() };

        if path != self.record_path(image.id) {
            return Err(malformed("its record has the file name of another image"));
        }

        let lowest = LayerId::of_image(&image.diff_ids[..image.diff_ids.len().min(1)]);
        if lowest.iter().any(|layer| self.has_other_layer_at(*layer)) {
            return Err(malformed("its lowest layer is an upper layer of another image"));
        }
        Ok(image)
    }

    /// Removes a previous process's temporary files, except resumable downloads.
    fn clear_unfinished(&self) {
        for (dir, keep) in [(self.ingest_dir(), ".part"), (self.snapshots_dir(), "")] {
            let Ok(entries) = fs::read_dir(&dir) else { continue };
            for entry in entries.flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                let unfinished = if keep.is_empty() { name.starts_with("new-") } else { !name.ends_with(keep) };
                if unfinished {
                    discard(&entry.path());
                }
            }
        }
    }

    fn records_dir(&self) -> PathBuf {
        self.root.join("images")
    }

    fn record_path(&self, id: Digest) -> PathBuf {
        self.records_dir().join(format!("{}.json", id.hex()))
    }

    pub(super) fn blobs_dir(&self) -> PathBuf {
        self.root.join("blobs")
    }

    pub(super) fn blob_path(&self, digest: Digest) -> PathBuf {
        self.blobs_dir().join(digest.hex())
    }

    pub(super) fn ingest_dir(&self) -> PathBuf {
        self.root.join("ingest")
    }

    /// A unique path in `dir` for a file that is renamed when complete.
    pub(super) fn temporary(&self, dir: &Path) -> PathBuf {
        let number = self.counter.fetch_add(1, Ordering::Relaxed);
        dir.join(format!("new-{}-{number}", std::process::id()))
    }

    /// Stores a small document under its digest, and returns the digest.
    pub(super) fn write_blob(&self, bytes: &[u8]) -> Result<Digest, ImageError> {
        let digest = Digest::of(bytes);
        let path = self.blob_path(digest);

        durable::replace_via(&self.temporary(&self.blobs_dir()), &path, bytes).map_err(ImageError::io(&path))?;
        Ok(digest)
    }

    /// Records an image whose layers are unpacked. The requester must have proved its access to each layer.
    pub(super) fn register(&self, config: &Config, addition: &Addition) -> Result<ImageRecord, ImageError> {
        let id = self.write_blob(config.bytes())?;
        self.sync_layer_names()?;

        let _writing = self.writing.lock();
        let mut image = match self.by_id(id) {
            Some(known) => StoredImage::clone(&known),
            None => StoredImage::new(id, config.diff_ids.clone(), self.layers_size(&config.diff_ids), Timestamp::now()),
        };
        image.shared.retain(|digest| self.has_blob(*digest));
        image.add(addition);

        self.write_with_names(image, config.run_config()?, &addition.names)
    }

    /// Adds names and grants to a stored image.
    pub(super) fn extend(&self, id: Digest, addition: &Addition) -> Result<ImageRecord, ImageError> {
        let _writing = self.writing.lock();
        let known = self.by_id(id).ok_or_else(|| ImageError::NotPresent(id.to_string()))?;
        let config = self.read_config(id)?;

        let mut image = StoredImage::clone(&known);
        image.add(addition);
        if image == *known && self.others_with_names(id, &addition.names).is_empty() {
            return Ok(image.to_record(config));
        }

        self.write_with_names(image, config, &addition.names)
    }

    fn others_with_names(&self, id: Digest, names: &[ImageRef]) -> Vec<Arc<StoredImage>> {
        self.select(|other| other.id != id && other.names.iter().any(|name| names.contains(name)))
    }

    /// Writes a record, and removes `names` from other images. The caller must hold `writing`.
    fn write_with_names(
        &self,
        image: StoredImage,
        config: ImageConfig,
        names: &[ImageRef],
    ) -> Result<ImageRecord, ImageError> {
        let others = self.others_with_names(image.id, names);
        if !others.is_empty() {
            self.note_retag(&image.id.to_string());
        }

        // Write the new owner of a name first, so that a power failure or a full disk cannot leave it on no image.
        let record = self.write(image, config)?;

        for other in others {
            let mut other = Arc::unwrap_or_clone(other);
            other.names.retain(|name| !names.contains(name));
            // An image that has lost its last name is no longer pinned.
            other.pinned &= !other.names.is_empty();

            match self.read_config(other.id) {
                Ok(config) => drop(self.write(other, config)?),
                Err(ImageError::NotPresent(_)) => self.state.lock().remove(other.id),
                Err(error) => return Err(error),
            }
        }
        Ok(record)
    }

    /// The caller must hold `writing`.
    fn write(&self, image: StoredImage, config: ImageConfig) -> Result<ImageRecord, ImageError> {
        let path = self.record_path(image.id);
        let record = image.to_record(config);
        let json = serde_json::to_vec(&record).map_err(|error| ImageError::io(&path)(error.into()))?;
        durable::replace_via(&path.with_extension("json.new"), &path, &json).map_err(ImageError::io(&path))?;

        self.state.lock().insert(image);
        self.changes.send_modify(|_| ());
        Ok(record)
    }

    /// An image whose record was deleted or damaged is not present, so that the next pull or import repairs it.
    fn read_config(&self, id: Digest) -> Result<ImageConfig, ImageError> {
        use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};

        let path = self.record_path(id);
        match records::read::<ImageRecord>(&path) {
            Ok(record) => Ok(record.config),
            Err(error) if matches!(error.kind(), NotFound | InvalidData | UnexpectedEof) => {
                Err(ImageError::NotPresent(id.to_string()))
            }
            Err(error) => Err(ImageError::io(&path)(error)),
        }
    }

    /// The whole record of an image. Reads the disk.
    pub(super) fn load(&self, image: &StoredImage) -> Result<ImageRecord, ImageError> {
        Ok(image.to_record(self.read_config(image.id)?))
    }

    pub(super) fn by_id(&self, id: Digest) -> Option<Arc<StoredImage>> {
        self.state.lock().images.get(&id).cloned()
    }

    pub(super) fn select(&self, is_wanted: impl Fn(&StoredImage) -> bool) -> Vec<Arc<StoredImage>> {
        self.state.lock().images.values().filter(|image| is_wanted(image)).cloned().collect()
    }

    /// Finds an image, but does not authorize its use: `NAME@ID` finds the image with that ID under any name.
    pub(super) fn find(&self, name_or_id: &str) -> Option<Arc<StoredImage>> {
        if let Some(image) = self.find_by_id_prefix(name_or_id) {
            return Some(image);
        }

        let name: ImageRef = name_or_id.parse().ok()?;
        let Some(digest) = name.digest() else { return self.select(|image| image.names.contains(&name)).pop() };

        let digest: Digest = digest.parse().ok()?;
        let wanted = name.with_digest(digest);
        self.select(|image| image.repo_digests.contains(&wanted)).pop().or_else(|| self.by_id(digest))
    }

    fn find_by_id_prefix(&self, text: &str) -> Option<Arc<StoredImage>> {
        let prefix = text.strip_prefix("sha256:").unwrap_or(text);
        if prefix.len() < MIN_ID_DIGITS {
            return None;
        }

        let first = Digest::from_hex(&format!("{prefix:0<64}"))?;
        let last = Digest::from_hex(&format!("{prefix:f<64}"))?;
        let state = self.state.lock();
        let mut matching = state.images.range(first..=last).map(|(_, image)| image);
        match (matching.next(), matching.next()) {
            (Some(image), None) => Some(Arc::clone(image)),
            _ => None,
        }
    }

    pub(super) fn present(&self, name_or_id: &str) -> Result<Arc<StoredImage>, ImageError> {
        self.find(name_or_id).ok_or_else(|| ImageError::NotPresent(name_or_id.to_owned()))
    }

    /// How many of these layers, from the lowest, are also the layers of a stored image that `may_use` accepts.
    pub(super) fn usable_layers(&self, diff_ids: &[Digest], may_use: &dyn Fn(&ImageRecord) -> bool) -> usize {
        let mut usable = 0;
        for image in self.select(|image| image.diff_ids.first() == diff_ids.first()) {
            let common = image.diff_ids.iter().zip(diff_ids).take_while(|(stored, wanted)| stored == wanted).count();
            if common > usable && may_use(&image.without_config()) {
                usable = common;
            }
        }
        usable
    }

    pub(super) fn unpinned_memory(&self) -> usize {
        self.state.lock().unpinned_memory
    }

    pub(super) fn remove(&self, name_or_id: &str) -> Result<(), ImageError> {
        let image = self.present(name_or_id)?;
        if let Some(name) = one_of_several(&image, name_or_id) {
            return self.change(image.id, |image| image.names.retain(|known| *known != name));
        }

        let writing = self.writing.lock();
        self.delete(&[image])?;
        drop(writing);

        self.collect_layers().map(drop)
    }

    pub(super) fn image_to_delete(&self, name_or_id: &str) -> Result<Option<Digest>, ImageError> {
        let image = self.present(name_or_id)?;
        Ok(one_of_several(&image, name_or_id).is_none().then_some(image.id))
    }

    /// Removes images for garbage collection, except those that an import has pinned since they were selected.
    pub(super) fn drop_unless_pinned(&self, ids: &[Digest]) -> Result<(), ImageError> {
        let _writing = self.writing.lock();
        let unpinned: Vec<_> = ids.iter().filter_map(|id| self.by_id(*id)).filter(|image| !image.pinned).collect();
        self.delete(&unpinned)
    }

    /// The caller must hold `writing`.
    fn delete(&self, images: &[Arc<StoredImage>]) -> Result<(), ImageError> {
        for image in images {
            let path = self.record_path(image.id);
            durable::remove_file(&path).map_err(ImageError::io(&path))?;
            self.state.lock().remove(image.id);
        }

        // Blobs are named by their content, so another image may have the same one. A running pull may be about to use a
        // compressed layer, so those are left to `collect_blobs`.
        let needed = self.needed_blobs();
        for image in images {
            for digest in image.documents().filter(|digest| !needed.contains(digest)) {
                discard(&self.blob_path(digest));
            }
        }
        Ok(())
    }

    pub(super) fn needed_blobs(&self) -> HashSet<Digest> {
        let images = self.select(|_| true);
        images.iter().flat_map(|image| image.documents().chain(image.shared.iter().copied())).collect()
    }

    pub(super) fn tag(&self, name_or_id: &str, name: &ImageRef) -> Result<(), ImageError> {
        let image = self.present(name_or_id)?;
        let addition = Addition { names: name.without_digest().into_iter().collect(), ..Addition::default() };
        self.extend(image.id, &addition).map(drop)
    }

    pub(super) fn pin(&self, name_or_id: &str, pinned: bool) -> Result<(), ImageError> {
        self.change(self.present(name_or_id)?.id, |image| image.pinned = pinned)
    }

    fn change(&self, id: Digest, change: impl FnOnce(&mut StoredImage)) -> Result<(), ImageError> {
        // Hold the lock across read and write: a pull may rename the image, or it may be removed concurrently.
        let _writing = self.writing.lock();
        let known = self.by_id(id).ok_or_else(|| ImageError::NotPresent(id.to_string()))?;

        let mut image = Arc::unwrap_or_clone(known);
        change(&mut image);
        self.write(image, self.read_config(id)?).map(drop)
    }
}

/// The canonical name, if `name_or_id` is a name and the image has others.
fn one_of_several(image: &StoredImage, name_or_id: &str) -> Option<ImageRef> {
    let name: ImageRef = name_or_id.parse().ok()?;
    (image.names.contains(&name) && image.names.len() > 1).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::{FileSource, ImageFile, Images};

    fn open(root: &Path) -> Images {
        Images::open(root.to_owned(), RegistriesConfig::default()).unwrap()
    }

    fn add(images: &Images, name: &str, config: &ImageConfig) -> ImageRecord {
        let file = ImageFile { path: "/name".into(), mode: 0o644, source: FileSource::Bytes(name.to_owned().into()) };
        images.add_layer_image(&name.parse().unwrap(), &[file], config).unwrap()
    }

    #[test]
    fn invalid_records_of_earlier_releases_are_removed_at_start() {
        let root = tempfile::tempdir().unwrap();
        let images = open(root.path());
        let valid = add(&images, "valid:1", &ImageConfig::default());

        // An upper layer of another image, which a record can name by its ChainID.
        let upper = LayerId::of_image(&[Digest::of(b"base"), Digest::of(b"private")])[1];
        let upper_dir = images.store.layer_dir(&upper.name());
        let layer = serde_json::json!({"chain_id": upper.chain_id, "diff_id": upper.diff_id, "bytes": 0});
        fs::create_dir(&upper_dir).unwrap();
        records::write(&upper_dir.join("layer.json"), &layer).unwrap();

        let changes: [&dyn Fn(&mut ImageRecord); 5] = [
            &|record| record.diff_ids[0] = "/var/lib/other".to_owned(),
            &|record| record.diff_ids[0] = upper.chain_id.to_string(),
            &|record| record.id = "sha256:../../other".to_owned(),
            &|record| record.id = Digest::of(b"another file").to_string(),
            &|record| record.names[0] = "../name".to_owned(),
        ];
        for (number, change) in changes.iter().enumerate() {
            let mut record = add(&images, &format!("invalid:{number}"), &ImageConfig::default());
            let path = images.store.record_path(record.id.parse().unwrap());
            change(&mut record);
            records::write(&path, &record).unwrap();
        }

        let images = open(root.path());
        assert_eq!(images.list(), [valid]);
        assert_eq!(fs::read_dir(images.store.records_dir()).unwrap().count(), 1);
    }

    #[test]
    fn the_configuration_is_read_from_disk_and_survives_changes_of_the_record() {
        let root = tempfile::tempdir().unwrap();
        let images = open(root.path());
        let labels = [("note".to_owned(), "x".repeat(1 << 20))].into();
        let config = ImageConfig { labels, ..ImageConfig::default() };
        let image = add(&images, "app:1", &config);

        images.tag("app:1", &"app:2".parse().unwrap()).unwrap();
        images.pin(&image.id, false).unwrap();
        images.remove("app:1").unwrap();

        assert!((1..2000).contains(&images.store.unpinned_memory()));
        assert_eq!(open(root.path()).get("app:2").unwrap().config.labels, config.labels);
    }

    #[test]
    fn an_image_whose_record_was_deleted_can_be_added_again() {
        let root = tempfile::tempdir().unwrap();
        let images = open(root.path());
        let image = add(&images, "app:1", &ImageConfig::default());
        fs::remove_file(images.store.record_path(image.id.parse().unwrap())).unwrap();
        assert_eq!(images.get("app:1"), None);

        add(&images, "app:1", &ImageConfig::default());
        assert_eq!(images.get("app:1"), Some(image));
    }

    #[test]
    fn an_image_whose_layer_was_deleted_is_missing_after_a_start() {
        let root = tempfile::tempdir().unwrap();
        let images = open(root.path());
        let intact = add(&images, "intact:1", &ImageConfig::default());
        let damaged = add(&images, "damaged:1", &ImageConfig::default());

        let layer = LayerId::of_image(&[damaged.diff_ids[0].parse().unwrap()])[0];
        fs::remove_dir_all(images.store.layer_dir(&layer.name())).unwrap();
        assert_eq!(open(root.path()).list(), [intact]);
    }

    #[test]
    fn finds_an_image_by_a_prefix_of_its_id() {
        let root = tempfile::tempdir().unwrap();
        let images = open(root.path());
        let image = add(&images, "app:1", &ImageConfig::default());

        for id in [&image.id[..], &image.id[..19], &image.id[7..19], &image.id[7..]] {
            assert_eq!(images.get(id).as_ref(), Some(&image), "{id}");
        }
        assert_eq!(images.get(&image.id[7..18]), None);
    }
}
