//! Collects the files of the `/cluster` snapshot: the staged cluster state and the server's configuration.

use super::archive::{self, Files};
use super::manifest;
use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use transfer::{Entry, Kind, Time};

/// The directory that is saved as a whole if it holds the configuration file. Another one may hold unrelated files.
const CONFIG_DIR: &str = "/etc/rk";
const INPUTS_FILE: &str = "server/backup-inputs.json";
const MAX_FILES: usize = 100_000;

/// How a server was started. The server records it, because `rk backup create` cannot see the server's flags.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerInputs {
    pub config: PathBuf,
    /// The other files that its flags name.
    pub files: Vec<PathBuf>,
    pub arguments: Vec<String>,
}

impl ServerInputs {
    /// Blocking.
    pub(super) fn load(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = data_dir.join(INPUTS_FILE);
        let text = pki::files::read_if_present(&path)?;
        text.map(|text| serde_json::from_str(&text))
            .transpose()
            .with_context(|| format!("cannot read {}", path.display()))
    }

    /// Writes the file if it has changed. Blocking.
    pub(super) fn store(&self, data_dir: &Path) -> anyhow::Result<()> {
        if Self::load(data_dir).ok().flatten().as_ref() == Some(self) {
            return Ok(());
        }
        let path = data_dir.join(INPUTS_FILE);
        durable::replace(&path, &serde_json::to_vec(self)?).with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Maps the paths in the snapshot to their entries and their sources on disk. The order is depth first by name.
pub(super) struct ClusterFiles {
    entries: BTreeMap<PathBuf, (Entry, PathBuf)>,
    excluded: Vec<PathBuf>,
}

impl ClusterFiles {
    /// Blocking. Files and directories in `excluded` are left out.
    pub(super) fn collect(
        staging: &Path,
        data_dir: &Path,
        inputs: &ServerInputs,
        excluded: &[PathBuf],
    ) -> anyhow::Result<Self> {
        let excluded = excluded.iter().filter_map(|path| path.canonicalize().ok()).collect();
        let mut files = Self { entries: BTreeMap::new(), excluded };
        files.add(Path::new(manifest::ROOT), &super::export::staged(staging, manifest::ROOT))?;
        for (target, source) in [
            (manifest::MANIFESTS, "server/manifests"),
            (manifest::STATIC, "server/static"),
            (manifest::POD_MANIFESTS, "agent/pod-manifests"),
        ] {
            files.add(Path::new(target), &data_dir.join(source))?;
        }
        let is_default = inputs.config.parent() == Some(Path::new(CONFIG_DIR));
        if is_default {
            files.add(Path::new(manifest::CONFIG), Path::new(CONFIG_DIR))?;
        } else if let Some(name) = inputs.config.file_name() {
            let target = Path::new(manifest::CONFIG).join(name);
            files.add(&target, &inputs.config)?;
            files.add(&target.with_added_extension("d"), &inputs.config.with_added_extension("d"))?;
        }
        for source in inputs.files.iter().filter(|path| path.is_file() && !(is_default && path.starts_with(CONFIG_DIR)))
        {
            let has_parent = source.components().any(|component| component == Component::ParentDir);
            let source = if has_parent { source.canonicalize()? } else { source.clone() };
            files.add(&Path::new(manifest::FILES).join(source.strip_prefix("/")?), &source)?;
        }
        Ok(files)
    }

    /// Adds a file or a directory with its contents, if it exists. Symbolic links are followed.
    fn add(&mut self, target: &Path, source: &Path) -> anyhow::Result<()> {
        let failed = || format!("cannot read {}", source.display());
        let real = match source.canonicalize() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            real => real.with_context(failed)?,
        };
        let metadata = fs::metadata(&real).with_context(failed)?;
        if self.excluded.contains(&real) || !(metadata.is_file() || metadata.is_dir()) {
            return Ok(());
        }
        ensure!(self.entries.len() < MAX_FILES, "{}: a backup holds at most {MAX_FILES} configuration files", failed());
        let path = target.strip_prefix(manifest::ROOT)?;
        for parent in path.ancestors().skip(1) {
            self.entries.entry(parent.into()).or_insert_with(|| (archive::directory(parent), PathBuf::new()));
        }
        let mtime = Time { seconds: metadata.mtime(), nanos: 0 };
        let (kind, size) = if metadata.is_dir() { (Kind::Directory, 0) } else { (Kind::File, metadata.len()) };
        let (mode, uid, gid) = (metadata.mode() & 0o777, metadata.uid(), metadata.gid());
        let entry = Entry { kind, size, mode, uid, gid, mtime, ctime: mtime, ..archive::directory(path) };
        self.entries.insert(path.into(), (entry, real.clone()));
        if metadata.is_dir() {
            // This also ends a loop of links.
            self.excluded.push(real.clone());
            for child in fs::read_dir(&real).with_context(failed)? {
                let name = child.with_context(failed)?.file_name();
                self.add(&target.join(&name), &real.join(&name))?;
            }
            self.excluded.pop();
        }
        Ok(())
    }

    /// Opens each file when it is its turn.
    pub(super) fn into_files(self) -> Files {
        Box::new(self.entries.into_values().map(|(mut entry, source)| {
            let failed = |error: io::Error| io::Error::other(format!("cannot read {}: {error}", source.display()));
            let reader: Box<dyn Read + Send> = if entry.kind == Kind::File {
                let file = File::open(&source).map_err(failed)?;
                entry.size = file.metadata().map_err(failed)?.len();
                Box::new(file.take(entry.size))
            } else {
                Box::new(io::empty())
            };
            Ok((entry, reader))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collects_the_configuration_without_its_neighbours_and_excluded_files() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        let names = "staging/cluster/token data/server/manifests/a.yaml data/server/manifests/excluded etc/config.yaml \
                     etc/config.yaml.d/b.yaml etc/unrelated etc/key";
        for path in names.split(' ').map(|name| root.join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "content").unwrap();
        }
        let manifests = root.join("data/server/manifests");
        for (target, name) in [("a.yaml", "link.yaml"), (".", "loop"), ("missing", "dangling")] {
            std::os::unix::fs::symlink(target, manifests.join(name)).unwrap();
        }
        let files = vec![root.join("etc/key"), root.join("etc/missing")];
        let inputs = ServerInputs { config: root.join("etc/config.yaml"), files, arguments: Vec::new() };
        let excluded = [manifests.join("excluded")];
        let collected = ClusterFiles::collect(&root.join("staging"), &root.join("data"), &inputs, &excluded).unwrap();
        let entries = collected.into_files().map(|file| file.unwrap().0).filter(|entry| entry.kind == Kind::File);
        let paths: Vec<_> = entries.map(|entry| entry.path.display().to_string()).collect();
        let key = format!("files{}/etc/key", root.display());
        let expected = [
            "config/config.yaml",
            "config/config.yaml.d/b.yaml",
            &key,
            "manifests/a.yaml",
            "manifests/link.yaml",
            "token",
        ];
        assert_eq!(paths, expected);
    }
}
