//! The on-disk image store: records, names and small documents. Layers are in [`layers`].
//!
//! Frequent queries are answered from memory, under a lock that is never held during disk I/O.

mod layers;

pub(crate) use layers::LayerLease;
pub(super) use layers::{EMPTY, StagedLayer, layer_dirs};

use super::digest::hex;
use super::manifest::ConfigFile;
use super::preload::PreloadState;
use super::{ImageError, ImageRecord, ImageRef, RegistriesConfig};
use crate::dir_tree::discard;
use crate::records;
use jiff::Timestamp;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;

#[derive(Debug)]
pub(super) struct Store {
    root: PathBuf,
    /// Says which registries' images are kept for sharing.
    pub(super) registries: RegistriesConfig,
    /// Serializes changes on disk. Acquire it before `state`.
    writing: Mutex<()>,
    state: Mutex<State>,
    counter: AtomicU64,
    /// Notified after each write of a record. Its receivers lock `state`, so do not send while holding `state`.
    pub(super) changes: watch::Sender<PreloadState>,
}

#[derive(Debug, Default)]
struct State {
    images: BTreeMap<String, ImageRecord>,
    /// Reference counts of the layer directories that containers and running operations use.
    leases: HashMap<String, usize>,
}

/// How an image, or one of its names, was added.
pub(super) enum Origin {
    /// Imported or built locally, and therefore pinned.
    Local,
    /// Pulled from a registry with these credential marks.
    Pulled { repository: String, marks: Vec<String> },
    /// The image already exists.
    Existing,
}

/// The maximum number of marks per repository of an image.
const MAX_GRANTS: usize = 100;

impl Store {
    pub(super) fn open(root: PathBuf, registries: RegistriesConfig) -> Result<Self, ImageError> {
        let (writing, state) = (Mutex::default(), Mutex::default());
        let changes = watch::Sender::new(PreloadState::default());
        let store = Self { root, registries, writing, state, changes, counter: AtomicU64::new(0) };
        let empty = store.snapshots_dir().join(EMPTY).join("fs");
        // These directories become durable with the first layer, which syncs the file system.
        for dir in [store.records_dir(), store.blobs_dir(), store.ingest_dir(), empty] {
            fs::create_dir_all(&dir).map_err(ImageError::io(&dir))?;
        }
        store.clear_unfinished();
        let dir = store.records_dir();
        for entry in fs::read_dir(&dir).map_err(ImageError::io(&dir))?.flatten() {
            if entry.path().extension().is_none_or(|e| e != "json") {
                continue;
            }
            match records::read::<ImageRecord>(&entry.path()) {
                Ok(record) => {
                    store.state.lock().images.insert(record.id.clone(), record);
                }
                Err(error) => tracing::warn!(path = ?entry.path(), %error, "skipping unreadable image record"),
            }
        }
        Ok(store)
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

    pub(super) fn blobs_dir(&self) -> PathBuf {
        self.root.join("blobs")
    }

    pub(super) fn ingest_dir(&self) -> PathBuf {
        self.root.join("ingest")
    }

    /// A unique path in `dir` for a file that is renamed when complete.
    pub(super) fn temporary(&self, dir: &Path) -> PathBuf {
        let number = self.counter.fetch_add(1, Ordering::Relaxed);
        dir.join(format!("new-{}-{number}", std::process::id()))
    }

    /// Stores a small document under its digest.
    pub(super) fn write_blob(&self, digest: &str, bytes: &[u8]) -> Result<(), ImageError> {
        let Some(hex) = hex(digest) else { return Err(bad_digest(digest)) };
        let path = self.blobs_dir().join(hex);
        durable::replace_via(&self.temporary(&self.blobs_dir()), &path, bytes).map_err(ImageError::io(&path))
    }

    /// Records an image whose layers are unpacked, or updates an existing one if there is no config. Its names are
    /// removed from other images.
    pub(super) fn register(
        &self,
        id: &str,
        config: Option<&ConfigFile>,
        names: &[String],
        repo_digest: Option<String>,
        origin: Origin,
    ) -> Result<ImageRecord, ImageError> {
        if config.is_some() {
            self.sync_layer_names()?;
        }
        let _writing = self.writing.lock();
        let known = self.state.lock().images.get(id).cloned();
        let mut record = match (&known, config) {
            (Some(known), _) => known.clone(),
            (None, Some(config)) => self.record_of(id, config),
            (None, None) => return Err(ImageError::NotPresent(id.to_owned())),
        };
        match origin {
            Origin::Local => record.pinned = true,
            Origin::Pulled { repository, marks } if !marks.is_empty() => {
                let grants = record.grants.entry(repository).or_default();
                grants.retain(|mark| !marks.contains(mark));
                grants.extend(marks);
                grants.drain(..grants.len().saturating_sub(MAX_GRANTS));
            }
            Origin::Pulled { .. } | Origin::Existing => {}
        }
        for name in names.iter().filter(|n| !n.is_empty()) {
            if !record.names.contains(name) {
                record.names.push(name.clone());
            }
        }
        if let Some(digest) = repo_digest.filter(|d| !record.repo_digests.contains(d)) {
            record.repo_digests.push(digest);
        }
        let others: Vec<ImageRecord> = self
            .state
            .lock()
            .images
            .values()
            .filter(|other| other.id != id && other.names.iter().any(|n| names.contains(n)))
            .cloned()
            .collect();
        if !others.is_empty() {
            self.note_retag(id);
        }
        // Write the new owner of a name first, so that a power failure or a full disk cannot leave it on no image.
        if known.as_ref() != Some(&record) {
            self.write(record.clone())?;
        }
        for mut other in others {
            other.names.retain(|n| !names.contains(n));
            // An image that has lost its last name is no longer pinned.
            other.pinned &= !other.names.is_empty();
            self.write(other)?;
        }
        Ok(record)
    }

    /// The caller must hold `writing`.
    fn write(&self, record: ImageRecord) -> Result<(), ImageError> {
        self.save(&record)?;
        self.state.lock().images.insert(record.id.clone(), record);
        self.changes.send_modify(|_| ());
        Ok(())
    }

    fn record_of(&self, id: &str, config: &ConfigFile) -> ImageRecord {
        let diff_ids = config.rootfs.diff_ids.clone();
        ImageRecord {
            id: id.to_owned(),
            names: Vec::new(),
            repo_digests: Vec::new(),
            size: self.layers_size(&diff_ids),
            config: config.run_config(),
            diff_ids,
            pinned: false,
            grants: BTreeMap::new(),
            shared: Vec::new(),
            added_at: Timestamp::now(),
        }
    }

    fn save(&self, record: &ImageRecord) -> Result<(), ImageError> {
        let Some(hex) = hex(&record.id) else { return Err(bad_digest(&record.id)) };
        let path = self.records_dir().join(format!("{hex}.json"));
        let json = serde_json::to_vec(record).map_err(|error| ImageError::io(&path)(error.into()))?;
        durable::replace_via(&path.with_extension("json.new"), &path, &json).map_err(ImageError::io(&path))
    }

    pub(super) fn get(&self, name_or_id: &str) -> Option<ImageRecord> {
        let state = self.state.lock();
        if let Some(record) = state.images.get(name_or_id) {
            return Some(record.clone());
        }
        let bare = name_or_id.strip_prefix("sha256:").unwrap_or(name_or_id);
        if bare.len() >= 12 && bare.bytes().all(|b| b.is_ascii_hexdigit()) {
            let mut fitting = state.images.values().filter(|r| hex(&r.id).is_some_and(|h| h.starts_with(bare)));
            if let (Some(record), None) = (fitting.next(), fitting.next()) {
                return Some(record.clone());
            }
        }
        let name: ImageRef = name_or_id.parse().ok()?;
        let found = match name.digest() {
            Some(digest) => {
                let wanted = format!("{}@{digest}", name.repository());
                state.images.values().find(|r| r.repo_digests.contains(&wanted) || r.id == digest)
            }
            None => {
                let wanted = name.to_string();
                state.images.values().find(|r| r.names.contains(&wanted))
            }
        };
        found.cloned()
    }

    pub(super) fn list(&self) -> Vec<ImageRecord> {
        self.state.lock().images.values().cloned().collect()
    }

    pub(super) fn remove(&self, name_or_id: &str) -> Result<(), ImageError> {
        let record = self.present(name_or_id)?;
        if let Some(name) = one_of_several(&record, name_or_id) {
            return self.change(&record.id, |record| record.names.retain(|n| *n != name));
        }
        self.drop_image(&record)?;
        self.collect_layers().map(drop)
    }

    pub(super) fn image_to_delete(&self, name_or_id: &str) -> Result<Option<ImageRecord>, ImageError> {
        let record = self.present(name_or_id)?;
        Ok(Some(record).filter(|record| one_of_several(record, name_or_id).is_none()))
    }

    fn present(&self, name_or_id: &str) -> Result<ImageRecord, ImageError> {
        self.get(name_or_id).ok_or_else(|| ImageError::NotPresent(name_or_id.to_owned()))
    }

    fn drop_image(&self, record: &ImageRecord) -> Result<(), ImageError> {
        let _writing = self.writing.lock();
        self.delete(record)
    }

    /// Removes an image for garbage collection, unless an import has pinned it since it was selected.
    pub(super) fn drop_unless_pinned(&self, id: &str) -> Result<(), ImageError> {
        let _writing = self.writing.lock();
        let unpinned = self.state.lock().images.get(id).filter(|record| !record.pinned).cloned();
        unpinned.map_or(Ok(()), |record| self.delete(&record))
    }

    /// The caller must hold `writing`.
    fn delete(&self, record: &ImageRecord) -> Result<(), ImageError> {
        if let Some(hex) = hex(&record.id) {
            let path = self.records_dir().join(format!("{hex}.json"));
            durable::remove_file(&path).map_err(ImageError::io(&path))?;
            discard(&self.blobs_dir().join(hex));
        }
        for digest in record.repo_digests.iter().filter_map(|d| d.split_once('@')).filter_map(|(_, d)| hex(d)) {
            discard(&self.blobs_dir().join(digest));
        }
        self.state.lock().images.remove(&record.id);
        Ok(())
    }

    pub(super) fn tag(&self, name_or_id: &str, name: &ImageRef) -> Result<(), ImageError> {
        let record = self.present(name_or_id)?;
        self.register(&record.id, None, &[name.tagged_name().unwrap_or_default()], None, Origin::Existing).map(drop)
    }

    pub(super) fn pin(&self, name_or_id: &str, pinned: bool) -> Result<(), ImageError> {
        self.change(name_or_id, |record| record.pinned = pinned)
    }

    pub(super) fn change(&self, name_or_id: &str, change: impl FnOnce(&mut ImageRecord)) -> Result<(), ImageError> {
        let id = self.present(name_or_id)?.id;
        // Hold the lock across read and write: a pull may rename the image, or it may be removed concurrently.
        let _writing = self.writing.lock();
        let known = self.state.lock().images.get(&id).cloned();
        let mut record = known.ok_or_else(|| ImageError::NotPresent(name_or_id.to_owned()))?;
        change(&mut record);
        self.write(record)
    }

    pub(super) fn gc(&self, in_use: &HashSet<String>) -> Result<u64, ImageError> {
        for record in self.list() {
            if !record.pinned && !in_use.contains(&record.id) {
                self.drop_unless_pinned(&record.id)?;
            }
        }
        self.collect_layers()
    }
}

/// The canonical name, if `name_or_id` is a name and the image has others.
fn one_of_several(record: &ImageRecord, name_or_id: &str) -> Option<String> {
    let name = name_or_id.parse::<ImageRef>().ok()?.to_string();
    (record.names.contains(&name) && record.names.len() > 1).then_some(name)
}

pub(super) fn bad_digest(digest: &str) -> ImageError {
    ImageError::Malformed { what: format!("digest {digest:?}"), reason: "only sha256 is supported".into() }
}
