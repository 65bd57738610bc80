//! The record of imported archives. An import extracts the whole archive, so an unchanged archive is imported again only
//! if one of its images is missing. The record is a cache: without it, every archive is imported.

use runtime::{ImageRecord, Images};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Identifies the content of a file. Unlike the modification time, the change time cannot be preserved by a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    size: u64,
    changed: (i64, i64),
}

impl Fingerprint {
    /// `None` for a directory, whose times do not cover its files.
    pub(super) fn of(path: &Path) -> Option<Self> {
        let metadata = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
        Some(Self { size: metadata.len(), changed: (metadata.ctime(), metadata.ctime_nsec()) })
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Archive {
    fingerprint: Option<Fingerprint>,
    /// The names of each image ID.
    images: BTreeMap<String, Vec<String>>,
}

#[derive(Debug)]
pub(super) struct ImportedArchives {
    file: PathBuf,
    /// By the archive's path.
    archives: BTreeMap<String, Archive>,
}

impl ImportedArchives {
    pub(super) fn load(file: PathBuf) -> Self {
        let archives = fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        Self { file, archives }
    }

    /// Whether importing the archive would change nothing.
    pub(super) fn is_current(&self, path: &Path, images: &Images) -> bool {
        let is_present = |(id, names): (&String, &Vec<String>)| {
            images.get(id).is_some_and(|image| image.pinned && names.iter().all(|name| image.names.contains(name)))
        };
        self.archives.get(path.to_string_lossy().as_ref()).is_some_and(|archive| {
            archive.fingerprint.is_some()
                && archive.fingerprint == Fingerprint::of(path)
                && archive.images.iter().all(is_present)
        })
    }

    /// The IDs of the images from archives that have changed since. The import may move their names to other images.
    pub(super) fn outdated_images(&self) -> impl Iterator<Item = &str> {
        let changed = self.archives.iter().filter(|(path, archive)| {
            let path = Path::new(path);
            path.exists() && (archive.fingerprint.is_none() || archive.fingerprint != Fingerprint::of(path))
        });
        changed.flat_map(|(_, archive)| archive.images.keys().map(String::as_str))
    }

    /// `fingerprint` must be from before the import, because the archive may have been replaced during the import.
    pub(super) fn record(&mut self, path: &Path, fingerprint: Option<Fingerprint>, images: &[ImageRecord]) {
        let images = images.iter().map(|image| (image.id.clone(), image.names.clone())).collect();
        self.archives.retain(|path, _| Path::new(path).exists());
        self.archives.insert(path.to_string_lossy().into_owned(), Archive { fingerprint, images });
        let written = serde_json::to_vec(&self.archives)
            .map_err(std::io::Error::from)
            .and_then(|bytes| runtime::block_in_place::run(|| durable::replace(&self.file, &bytes)));
        if let Err(error) = written {
            tracing::warn!(file = %self.file.display(), %error, "cannot record the import; it is repeated at the next start");
        }
    }
}
