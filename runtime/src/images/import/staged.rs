//! An archive that is extracted once, and packed again for each node with only the layers that the node lacks.

use super::Contents;
use crate::images::ImageError;
use crate::images::manifest::MAX_DOCUMENT;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use tar::{Builder, EntryType, Header};

#[doc(hidden)]
pub struct StagedArchive {
    /// The extracted file of each path in the archive.
    files: BTreeMap<PathBuf, PathBuf>,
    /// The extracted file that each path or link leads to.
    targets: HashMap<PathBuf, PathBuf>,
    links: HashMap<PathBuf, PathBuf>,
    /// The extracted indexes, manifests and configurations.
    documents: HashSet<PathBuf>,
}

impl StagedArchive {
    /// Extracts the archive to `dir`, which the caller deletes. Blocks.
    pub fn extract(archive: impl Read, dir: &Path) -> Result<Self, ImageError> {
        let contents = Contents::read(archive, dir)?;
        let paths = contents.files.keys().chain(contents.links.keys());
        let targets = paths.filter_map(|path| Some((path.clone(), contents.find(path)?.to_owned()))).collect();

        let mut documents = HashSet::new();
        for file in contents.files.values() {
            if is_document(file).map_err(ImageError::io(file))? {
                documents.insert(file.clone());
            }
        }

        Ok(Self { files: contents.files.into_iter().collect(), targets, links: contents.links, documents })
    }

    fn files_of(&self, layers: &[PathBuf]) -> HashSet<&PathBuf> {
        layers.iter().filter_map(|layer| self.targets.get(&super::normal(layer))).collect()
    }

    /// The number of different layers among these, and their bytes.
    pub fn measure(&self, layers: &[PathBuf]) -> io::Result<(usize, u64)> {
        let files = self.files_of(layers);
        let bytes = files.iter().map(|file| Ok(file.metadata()?.len())).sum::<io::Result<u64>>()?;

        Ok((files.len(), bytes))
    }

    /// Writes a tar with all documents and links, and with these layers. Blocks.
    pub fn write(&self, layers: &[PathBuf], output: impl Write) -> io::Result<()> {
        let layers = self.files_of(layers);
        let mut tar = Builder::new(output);
        for (path, file) in
            self.files.iter().filter(|(_, file)| layers.contains(file) || self.documents.contains(*file))
        {
            let content = File::open(file)?;
            let mut header = Header::new_gnu();
            header.set_size(content.metadata()?.len());
            tar.append_data(&mut header, path, content)?;
        }

        for (path, target) in self.links.iter().filter(|(path, _)| self.targets.contains_key(*path)) {
            let mut header = Header::new_gnu();
            header.set_entry_type(EntryType::Link);
            header.set_size(0);
            tar.append_link(&mut header, path, target)?;
        }

        tar.into_inner()?.flush()
    }
}

fn is_document(path: &Path) -> io::Result<bool> {
    let file = File::open(path)?;
    let is_small = file.metadata()?.len() <= MAX_DOCUMENT as u64;

    Ok(is_small && serde_json::from_reader::<_, serde::de::IgnoredAny>(io::BufReader::new(file)).is_ok())
}
