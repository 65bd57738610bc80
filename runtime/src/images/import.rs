//! Imports docker-archive and OCI-archive tars from a stream.
//!
//! The manifest may come last, so all files are first extracted to a temporary directory. An archive can have both
//! layouts (Docker 25 and later); Docker's manifest.json then takes precedence, because it has the full names.

pub(super) mod staged;

use super::archive_limits::{self, DiskBudget, HeaderLimit};
use super::digest::{Digest, Hashing};
use super::manifest::{self, Config, ConfigFile, Descriptor, DockerEntry, Document};
use super::platform;
use super::sniff;
use super::store::{Addition, LayerId, LayerName, Store};
use super::{ImageError, ImageRecord, ImageRef};
use crate::dir_tree::discard;
use std::cell::Cell;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use tar::{Archive, Entry, EntryType};

const NAME_ANNOTATIONS: [&str; 2] = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];
/// A longer chain of links is treated as a loop.
const MAX_LINKS: usize = 8;
/// Limits nested indexes.
const MAX_NESTING: usize = 4;
/// The limit on the sum of an archive's image configurations, which the import returns in memory.
const MAX_TOTAL_CONFIG_BYTES: usize = 64 << 20;

pub(super) fn import(store: &Arc<Store>, archive: impl Read) -> Result<Vec<ImageRecord>, ImageError> {
    for_each_image(store, archive, &|contents, image| contents.add_image(store, image))
}

pub(super) fn missing_layers(store: &Store, archive: impl Read) -> Result<Vec<PathBuf>, ImageError> {
    let lists = for_each_image(store, archive, &|_, image| {
        let config = Config::parse(&image.description(), image.config.clone(), image.layers.len())?;
        // Other nodes get the blobs of a shared image, and an unpacked layer cannot provide its blob.
        if image.names.iter().any(|name| store.registries.shares(name.domain())) {
            return Ok(image.layers);
        }

        Ok(layers_to_read(store, &config).into_iter().map(|index| image.layers[index].clone()).collect())
    })?;

    Ok(lists.concat())
}

/// An imported image is available to all pods. So the archive must have the content of every layer that they cannot use
/// already, even if the store has that layer.
fn layers_to_read(store: &Store, config: &Config) -> Vec<usize> {
    let layers = LayerId::of_image(&config.diff_ids);
    let public = store.usable_layers(&config.diff_ids, &|stored| stored.is_public_or_granted_to(&[]));

    (0..layers.len()).filter(|index| *index >= public || !store.has_layer(layers[*index])).collect()
}

type Visitor<'a, T> = &'a dyn Fn(&Contents, ArchivedImage) -> Result<T, ImageError>;

fn for_each_image<T>(store: &Store, archive: impl Read, visit: Visitor<'_, T>) -> Result<Vec<T>, ImageError> {
    let dir = store.temporary(&store.ingest_dir());
    fs::create_dir_all(&dir).map_err(ImageError::io(&dir))?;
    let result = Contents::read(archive, &dir).and_then(|contents| contents.visit_images(visit));
    discard(&dir);
    result
}

/// The extracted files of an archive.
struct Contents {
    files: HashMap<PathBuf, PathBuf>,
    links: HashMap<PathBuf, PathBuf>,
    /// Numbers the extracted files. A path can appear twice, so it can exceed the length of `files`.
    extracted: usize,
    budget: DiskBudget,
    /// The total size of the configurations that were imported so far.
    config_bytes: Cell<usize>,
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
        let mut contents = Self {
            files: HashMap::new(),
            links: HashMap::new(),
            extracted: 0,
            budget: DiskBudget::new(dir),
            config_bytes: Cell::new(0),
        };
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
        if self.extracted + self.links.len() >= archive_limits::MAX_ARCHIVE_ENTRIES {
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
                let aside = dir.join(self.extracted.to_string());
                self.extracted += 1;
                let mut file = File::create(&aside).map_err(&at)?;
                match path.strip_prefix("blobs/sha256") {
                    Ok(name) => {
                        let mut hashing = Hashing::new(&mut *entry);
                        self.budget.copy(&mut hashing, &mut file).map_err(&at)?;
                        let (actual, _) = hashing.finish().map_err(&at)?;
                        let actual = actual.to_string();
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
            reason: format!("{} is listed in its manifest but missing", display_path(path)),
        })?;
        File::open(aside).map_err(ImageError::io(aside))
    }

    fn document(&self, path: &Path) -> Result<Vec<u8>, ImageError> {
        let mut bytes = Vec::new();
        let mut file = self.open(path)?.take(manifest::MAX_DOCUMENT as u64 + 1);
        file.read_to_end(&mut bytes).map_err(ImageError::io(path))?;

        if bytes.len() > manifest::MAX_DOCUMENT {
            return Err(manifest::too_large(&display_path(path)));
        }
        Ok(bytes)
    }

    fn visit_images<T>(&self, visit: Visitor<'_, T>) -> Result<Vec<T>, ImageError> {
        if self.find(Path::new("manifest.json")).is_some() {
            let entries: Vec<DockerEntry> =
                manifest::parse("manifest.json", &self.document(Path::new("manifest.json"))?)?;
            return for_this_machine(
                self.best(&entries).into_iter().map(|entry| visit(self, self.docker_image(entry)?)),
            );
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
        for_this_machine(by_name.iter().map(|(name, all)| visit(self, self.oci_image(name.as_deref(), all)?)))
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

    fn docker_image(&self, entry: &DockerEntry) -> Result<ArchivedImage, ImageError> {
        let mut names = Vec::new();
        for tag in &entry.repo_tags {
            names.extend(tag.parse::<ImageRef>()?.without_digest());
        }

        let config = self.document(Path::new(&entry.config))?;
        let layers = entry.layers.iter().map(PathBuf::from).collect();
        Ok(ArchivedImage { config, layers, names, repo_digest: None, manifest: None })
    }

    fn oci_image(&self, name: Option<&str>, choices: &[Descriptor]) -> Result<ArchivedImage, ImageError> {
        let what = name.unwrap_or("index.json");
        let mut digest = match choices {
            [only] => only.digest()?,
            _ => manifest::choose(what, choices)?.digest()?,
        };
        let mut document: Document = manifest::parse(&digest.to_string(), &self.blob(digest)?)?;

        // An entry may itself be a multi-platform index.
        for _ in 0..MAX_NESTING {
            if document.config.is_some() || document.manifests.is_empty() {
                break;
            }
            let is_present = |entry: &Descriptor| entry.digest().is_ok_and(|it| self.find(&blob_path(it)).is_some());
            digest = manifest::choose_present(what, &document.manifests, is_present)?.digest()?;
            document = manifest::parse(&digest.to_string(), &self.blob(digest)?)?;
        }
        let Some(config) = &document.config else {
            return Err(ImageError::Malformed { what: digest.to_string(), reason: "it has no config".into() });
        };

        let name = name.map(str::parse::<ImageRef>).transpose()?;
        let image = ArchivedImage {
            config: self.blob(config.digest()?)?,
            layers: document.layers.iter().map(|layer| layer.digest().map(blob_path)).collect::<Result<_, _>>()?,
            names: name.iter().filter_map(ImageRef::without_digest).collect(),
            repo_digest: name.map(|name| name.with_digest(digest)),
            manifest: Some(digest),
        };
        Ok(image)
    }

    /// Reads a document by its digest. The digest is verified here, because the entry may be a link to any other file.
    fn blob(&self, digest: Digest) -> Result<Vec<u8>, ImageError> {
        let path = blob_path(digest);
        let bytes = self.document(&path)?;

        let actual = Digest::of(&bytes);
        if actual != digest {
            return Err(ImageError::digest_mismatch(&format!("archive entry {}", path.display()), digest, actual));
        }
        Ok(bytes)
    }

    fn add_image(&self, store: &Arc<Store>, image: ArchivedImage) -> Result<ImageRecord, ImageError> {
        let what = image.description();
        let config = Config::parse(&what, image.config, image.layers.len())?;

        self.config_bytes.set(self.config_bytes.get() + config.bytes().len());
        if self.config_bytes.get() > MAX_TOTAL_CONFIG_BYTES {
            let reason = format!("its image configurations exceed {} MiB in total", MAX_TOTAL_CONFIG_BYTES >> 20);
            return Err(ImageError::Malformed { what: "archive".into(), reason });
        }

        let layers = LayerId::of_image(&config.diff_ids);
        let _lease = Store::lease(store, &LayerName::of_image(&config.diff_ids));
        for index in layers_to_read(store, &config) {
            store.add_layer(&layers, index, &self.open(&image.layers[index])?)?;
        }

        let mut shared = Vec::new();
        if image.names.iter().any(|name| store.registries.shares(name.domain())) {
            match self.share(store, &config, &image.layers, image.manifest) {
                Ok(blobs) => shared = blobs,
                Err(error) => tracing::warn!(image = what, %error, "cannot share the imported image with other nodes"),
            }
        }

        // Pin it: it may not be in any registry, or the node may be air-gapped.
        let addition =
            Addition { names: image.names, repo_digest: image.repo_digest, marks: Vec::new(), pin: true, shared };
        let record = store.register(&config, &addition)?;

        // Report only the archive's names; the image may already have others.
        Ok(ImageRecord { names: addition.names.iter().map(ImageRef::to_string).collect(), ..record })
    }

    fn share(
        &self,
        store: &Store,
        config: &Config,
        layers: &[PathBuf],
        manifest: Option<Digest>,
    ) -> Result<Vec<Digest>, ImageError> {
        let manifest = manifest.map(|digest| self.blob(digest)).transpose()?;
        let files: Vec<&Path> = layers.iter().filter_map(|layer| self.find(layer)).collect();
        store.keep_import(config, manifest, &files)
    }
}

/// An image as an archive lists it.
struct ArchivedImage {
    config: Vec<u8>,
    /// The paths in the archive.
    layers: Vec<PathBuf>,
    names: Vec<ImageRef>,
    repo_digest: Option<ImageRef>,
    /// `None` in a docker-archive.
    manifest: Option<Digest>,
}

impl ArchivedImage {
    fn description(&self) -> String {
        self.names.first().map_or_else(|| "the image".to_owned(), ImageRef::to_string)
    }
}

/// Skips images for other platforms, unless the archive has no others.
fn for_this_machine<T>(images: impl Iterator<Item = Result<T, ImageError>>) -> Result<Vec<T>, ImageError> {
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

fn blob_path(digest: Digest) -> PathBuf {
    Path::new("blobs/sha256").join(digest.hex())
}

fn display_path(path: &Path) -> String {
    archive_limits::display_name(path.as_os_str().as_encoded_bytes())
}

/// A bare tag is not a name, because it has no repository.
fn name_of(descriptor: &Descriptor) -> Option<String> {
    let name = NAME_ANNOTATIONS.iter().find_map(|key| descriptor.annotations.get(*key))?;
    name.contains(['/', ':']).then(|| name.clone())
}
