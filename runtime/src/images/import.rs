//! Imports docker-archive and OCI-archive tars from a stream.
//!
//! The manifest may come last, so all files are first extracted to a temporary directory. An archive can have both
//! layouts (Docker 25 and later); Docker's manifest.json then takes precedence, because it has the full names.

use super::archive_limits::{self, DiskBudget, HeaderLimit};
use super::digest::{self, Hashing};
use super::manifest::{self, ConfigFile, Descriptor, DockerEntry, Document};
use super::platform;
use super::sniff;
use super::store::{Origin, Store, layer_dirs};
use super::{ImageError, ImageRecord, ImageRef};
use crate::dir_tree::discard;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use tar::{Archive, Entry, EntryType};

const NAME_ANNOTATIONS: [&str; 2] = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];
/// A longer chain of links is treated as a loop.
const MAX_LINKS: usize = 8;
/// Limits nested indexes. Through a link, an index can even refer to itself.
const MAX_NESTING: usize = 4;

pub(super) fn import(store: &Arc<Store>, archive: impl Read) -> Result<Vec<ImageRecord>, ImageError> {
    let dir = store.temporary(&store.ingest_dir());
    fs::create_dir_all(&dir).map_err(ImageError::io(&dir))?;
    let result = Contents::read(archive, &dir).and_then(|contents| contents.register(store));
    discard(&dir);
    result
}

/// The extracted files of an archive.
struct Contents {
    files: HashMap<PathBuf, PathBuf>,
    links: HashMap<PathBuf, PathBuf>,
    budget: DiskBudget,
}

fn broken(entry: &str, offset: u64, dir: &Path, error: &io::Error) -> ImageError {
    match error.kind() {
        _ if archive_limits::is_budget_exceeded(error) => ImageError::NoRoom(error.to_string()),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ImageError::NoSpace(dir.to_path_buf()),
        _ => ImageError::BrokenArchive { entry: entry.to_owned(), offset, reason: error.to_string() },
    }
}

/// Resolves `.` and `..` lexically. These paths are only used as keys and are never opened.
fn normal(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => {
                normal.pop();
            }
            _ => {}
        }
    }
    normal
}

impl Contents {
    fn read(archive: impl Read, dir: &Path) -> Result<Self, ImageError> {
        let tar = sniff::tar_in(archive).map_err(|error| broken("", 0, dir, &error))?;
        let headers = HeaderLimit::default();
        let mut archive = Archive::new(headers.wrap(tar.map_err(|found| ImageError::NotAnArchive { found })?));
        let mut contents = Self { files: HashMap::new(), links: HashMap::new(), budget: DiskBudget::new(dir) };
        let mut last = (0, String::new());
        let mut entries = archive.entries().map_err(|error| broken("", 0, dir, &error))?;
        while let Some(entry) = headers.next_entry(&mut entries) {
            let mut entry = entry.map_err(|error| broken(&last.1, last.0, dir, &error))?;
            last = (entry.raw_header_position(), archive_limits::display_name(&entry.path_bytes()));
            contents.extract(&mut entry, dir).map_err(|error| match error {
                ImageError::Io { source, .. } => broken(&last.1, last.0, dir, &source),
                other => other,
            })?;
            io::copy(&mut entry, &mut io::sink()).map_err(|error| broken(&last.1, last.0, dir, &error))?;
        }
        if contents.files.is_empty() {
            return Err(ImageError::UnknownArchive("the input".into()));
        }
        Ok(contents)
    }

    fn extract(&mut self, entry: &mut Entry<'_, impl Read>, dir: &Path) -> Result<(), ImageError> {
        let at = ImageError::io(dir);
        let path = normal(&entry.path().map_err(&at)?);
        let refused = |reason: String| Err(ImageError::Malformed { what: "archive".into(), reason });
        if self.files.len() + self.links.len() >= archive_limits::MAX_ARCHIVE_ENTRIES {
            return refused(format!("it has more than {} entries", archive_limits::MAX_ARCHIVE_ENTRIES));
        }
        let link = entry.link_name_bytes().map_or(0, |target| target.len());
        if path.as_os_str().len().max(link) > archive_limits::MAX_PATH_BYTES {
            return refused(format!("a path in it is longer than {} bytes", archive_limits::MAX_PATH_BYTES));
        }
        match entry.header().entry_type() {
            EntryType::Symlink | EntryType::Link => {
                let target = entry.link_name().map_err(&at)?.unwrap_or_default().into_owned();
                let base = match entry.header().entry_type() {
                    EntryType::Symlink => path.parent().unwrap_or(Path::new("")),
                    _ => Path::new(""),
                };
                self.links.insert(path.clone(), normal(&base.join(target)));
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let aside = dir.join(self.files.len().to_string());
                let mut file = File::create(&aside).map_err(&at)?;
                match path.strip_prefix("blobs/sha256") {
                    Ok(name) => {
                        let mut hashing = Hashing::new(&mut *entry);
                        self.budget.copy(&mut hashing, &mut file).map_err(&at)?;
                        let (actual, _) = hashing.finish().map_err(&at)?;
                        let expected = format!("sha256:{}", name.display());
                        if actual != expected {
                            let what = format!("archive entry {}", path.display());
                            return Err(ImageError::DigestMismatch { what, expected, actual });
                        }
                    }
                    Err(_) => {
                        self.budget.copy(entry, &mut file).map_err(&at)?;
                    }
                }
                self.files.insert(path, aside);
            }
            _ => {}
        }
        Ok(())
    }

    fn find(&self, path: &Path) -> Option<&Path> {
        let mut path = normal(path);
        for _ in 0..MAX_LINKS {
            if let Some(file) = self.files.get(&path) {
                return Some(file);
            }
            path.clone_from(self.links.get(&path)?);
        }
        None
    }

    fn open(&self, path: &Path) -> Result<File, ImageError> {
        let aside = self.find(path).ok_or_else(|| ImageError::Malformed {
            what: "archive".into(),
            reason: format!("{} is listed in its manifest but missing", path.display()),
        })?;
        File::open(aside).map_err(ImageError::io(aside))
    }

    fn document(&self, path: &Path) -> Result<Vec<u8>, ImageError> {
        let mut bytes = Vec::new();
        let mut file = self.open(path)?.take(manifest::MAX_DOCUMENT);
        file.read_to_end(&mut bytes).map_err(ImageError::io(path))?;
        Ok(bytes)
    }

    fn register(&self, store: &Arc<Store>) -> Result<Vec<ImageRecord>, ImageError> {
        if self.find(Path::new("manifest.json")).is_some() {
            let entries: Vec<DockerEntry> =
                manifest::parse("manifest.json", &self.document(Path::new("manifest.json"))?)?;
            return for_this_machine(self.best(&entries).into_iter().map(|entry| self.docker_image(store, entry)));
        }
        if self.find(Path::new("index.json")).is_none() {
            return Err(ImageError::UnknownArchive("the input".into()));
        }
        let index: Document = manifest::parse("index.json", &self.document(Path::new("index.json"))?)?;
        // Entries with the same name are platforms of one image.
        let mut by_name: Vec<(Option<String>, Vec<Descriptor>)> = Vec::new();
        for descriptor in index.manifests {
            let name = name_of(&descriptor);
            match by_name.iter_mut().find(|(known, _)| *known == name) {
                Some((_, all)) => all.push(descriptor),
                None => by_name.push((name, vec![descriptor])),
            }
        }
        for_this_machine(by_name.iter().map(|(name, all)| self.oci_image(store, name.as_deref(), all)))
    }

    /// Drops entries for which another with the same names has a better platform for this host.
    fn best<'e>(&self, entries: &'e [DockerEntry]) -> Vec<&'e DockerEntry> {
        let rank = |entry: &DockerEntry| {
            let config = self.document(Path::new(&entry.config)).ok()?;
            platform::rank(&manifest::parse::<ConfigFile>(&entry.config, &config).ok()?.platform())
        };
        let ranked: Vec<_> = entries.iter().map(|entry| (rank(entry).unwrap_or(usize::MAX), entry)).collect();
        let mut best: HashMap<&[String], usize> = HashMap::new();
        for (rank, entry) in &ranked {
            let known = best.entry(&entry.repo_tags).or_insert(*rank);
            *known = (*known).min(*rank);
        }
        let stays = |rank: usize, names: &[String]| names.is_empty() || best.get(names) == Some(&rank);
        ranked.iter().filter(|(rank, entry)| stays(*rank, &entry.repo_tags)).map(|(_, entry)| *entry).collect()
    }

    fn docker_image(&self, store: &Arc<Store>, entry: &DockerEntry) -> Result<ImageRecord, ImageError> {
        let names = entry
            .repo_tags
            .iter()
            .map(|tag| Ok(tag.parse::<ImageRef>()?.tagged_name().unwrap_or_default()))
            .collect::<Result<Vec<_>, ImageError>>()?;
        let config = self.document(Path::new(&entry.config))?;
        let layers: Vec<PathBuf> = entry.layers.iter().map(PathBuf::from).collect();
        self.image(store, &config, &layers, &names, None)
    }

    fn oci_image(
        &self,
        store: &Arc<Store>,
        name: Option<&str>,
        choices: &[Descriptor],
    ) -> Result<ImageRecord, ImageError> {
        let what = name.unwrap_or("index.json");
        let mut descriptor = match choices {
            [only] => only.clone(),
            _ => manifest::choose(what, choices)?.clone(),
        };
        let mut document: Document = manifest::parse(&descriptor.digest, &self.blob(&descriptor.digest)?)?;
        // An entry may itself be a multi-platform index.
        for _ in 0..MAX_NESTING {
            if document.config.is_some() || document.manifests.is_empty() {
                break;
            }
            let is_present = |entry: &Descriptor| blob_path(&entry.digest).is_ok_and(|path| self.find(&path).is_some());
            descriptor = manifest::choose_present(what, &document.manifests, is_present)?;
            document = manifest::parse(&descriptor.digest, &self.blob(&descriptor.digest)?)?;
        }
        let Some(config) = &document.config else {
            return Err(ImageError::Malformed { what: descriptor.digest, reason: "it has no config".into() });
        };
        let layers = document.layers.iter().map(|layer| blob_path(&layer.digest)).collect::<Result<Vec<_>, _>>()?;
        let name = name.map(str::parse::<ImageRef>).transpose()?;
        let names: Vec<String> = name.iter().filter_map(ImageRef::tagged_name).collect();
        let own = name.map(|name| (format!("{}@{}", name.repository(), descriptor.digest), descriptor.digest));
        self.image(store, &self.blob(&config.digest)?, &layers, &names, own)
    }

    fn blob(&self, digest: &str) -> Result<Vec<u8>, ImageError> {
        self.document(&blob_path(digest)?)
    }

    /// `own` is the image's repo digest and its manifest digest.
    fn image(
        &self,
        store: &Arc<Store>,
        config_bytes: &[u8],
        layers: &[PathBuf],
        names: &[String],
        own: Option<(String, String)>,
    ) -> Result<ImageRecord, ImageError> {
        let what = names.first().map_or("image config", String::as_str);
        let config: ConfigFile = manifest::parse(what, config_bytes)?;
        config.check_platform(what)?;
        let diff_ids = &config.rootfs.diff_ids;
        if diff_ids.len() != layers.len() {
            let reason = format!("{} layers, but its config lists {}", layers.len(), diff_ids.len());
            return Err(ImageError::Malformed { what: what.to_owned(), reason });
        }
        let chain = digest::chain_ids(diff_ids);
        let _lease = Store::lease(store, &layer_dirs(diff_ids));
        for (index, path) in layers.iter().enumerate() {
            if !store.has_layer(&chain[index]) {
                store.add_layer(diff_ids, index, self.open(path)?)?;
            }
        }
        let id = digest::sha256(config_bytes);
        store.write_blob(&id, config_bytes)?;
        // Pin it: it may not be in any registry, or the node may be air-gapped.
        let (repo_digest, manifest) = own.unzip();
        let record = store.register(&id, Some(&config), names, repo_digest, Origin::Local)?;
        if names.iter().any(|name| store.registries.shares(name.split('/').next().unwrap_or_default())) {
            let manifest = manifest.and_then(|digest| self.blob(&digest).ok());
            let files: Vec<PathBuf> =
                layers.iter().filter_map(|layer| self.find(layer)).map(Path::to_path_buf).collect();
            if let Err(error) = store.share_import(&record, manifest.as_deref(), &files, config_bytes.len()) {
                tracing::warn!(image = what, %error, "cannot share the imported image with other nodes");
            }
        }
        // Report only the archive's names; the image may already have others.
        Ok(ImageRecord { names: names.to_vec(), ..record })
    }
}

/// Skips images for other platforms, unless the archive has no others.
fn for_this_machine(
    images: impl Iterator<Item = Result<ImageRecord, ImageError>>,
) -> Result<Vec<ImageRecord>, ImageError> {
    let (mut taken, mut foreign) = (Vec::new(), None);
    for image in images {
        match image {
            Ok(image) => taken.push(image),
            Err(error @ ImageError::Platform(..)) => {
                tracing::info!(%error, "skipping an image in the archive that is for another platform");
                foreign = Some(error);
            }
            Err(error) => return Err(error),
        }
    }
    match foreign {
        Some(error) if taken.is_empty() => Err(error),
        _ => Ok(taken),
    }
}

fn blob_path(digest: &str) -> Result<PathBuf, ImageError> {
    let hex = digest::hex(digest).ok_or_else(|| super::store::bad_digest(digest))?;
    Ok(Path::new("blobs/sha256").join(hex))
}

/// A bare tag is not a name, because it has no repository.
fn name_of(descriptor: &Descriptor) -> Option<String> {
    let name = NAME_ANNOTATIONS.iter().find_map(|key| descriptor.annotations.get(*key))?;
    name.contains(['/', ':']).then(|| name.clone())
}
