//! Reads one backup from a repository: its files, objects and volumes. All methods except `open` block.

use super::{blocking, report};
use crate::repository::manifest::{Manifest, VolumeRecord};
use crate::repository::{self, Repository, RepositoryOptions};
use anyhow::{Context, ensure};
use jiff::Timestamp;
use rustic_core::repofile::{Node, NodeType};
use serde_json::Value;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use transfer::{Entry, Kind, Time, Writer};

/// Larger than any object that the API server accepts.
const MAX_OBJECT_BYTES: u64 = 16 << 20;
/// Limits the JSON of the objects that one command holds in memory.
const MAX_SELECTED_BYTES: usize = 128 << 20;
/// The setuid, setgid and sticky bits in restic's format, and in Unix format.
const SPECIAL_BITS: [(u32, u32); 3] = [(1 << 23, 0o4000), (1 << 22, 0o2000), (1 << 20, 0o1000)];

pub(super) struct Source {
    repository: Repository,
    pub(super) id: String,
    pub(super) short_id: String,
    pub(super) time: Timestamp,
    pub(super) manifest: Manifest,
}

impl Source {
    /// `cluster` selects among the clusters of a shared repository, if `id` is `latest`.
    pub(super) async fn open(options: RepositoryOptions, id: String, cluster: Option<String>) -> anyhow::Result<Self> {
        let repository = Box::pin(repository::open(options)).await?;
        let source = blocking(move || {
            let backup = repository.find(&id, cluster.as_deref())?;
            let manifest = repository.manifest(&backup)?;
            let (id, short_id, time) = (backup.id.clone(), backup.short_id().to_owned(), backup.time);
            Ok(Self { repository, id, short_id, time, manifest })
        })
        .await?;
        let Self { short_id, time, manifest: Manifest { server, rk_version, .. }, .. } = &source;
        report(&format!("backup {short_id} was taken at {time:.0} on server {server}, with rk {rk_version}"));
        Ok(source)
    }

    /// The record of a PersistentVolume. Only local volumes have one.
    pub(super) fn record(&self, volume: &str) -> Option<&VolumeRecord> {
        self.manifest.volumes.iter().find(|record| record.name == volume)
    }

    fn file(&self, path: &str) -> anyhow::Result<Node> {
        let node = self.repository.node(&self.id, Path::new(path))?.filter(Node::is_file);
        node.with_context(|| format!("backup {} has no file {path}: restore another backup", self.short_id))
    }

    /// Writes a file of the backup to the new file `target`, and syncs its content.
    pub(super) fn save_file(&self, path: &str, target: &Path) -> anyhow::Result<()> {
        self.save(&self.file(path)?, target)
    }

    fn save(&self, node: &Node, target: &Path) -> anyhow::Result<()> {
        let copy = || {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(target)?;
            io::copy(&mut self.repository.reader(node), &mut file)?;
            file.sync_all()
        };
        copy().with_context(|| format!("restore {}", target.display()))
    }

    /// Writes the regular files below the directory `path`, if the backup has it, below `target`. Returns their
    /// relative paths. It creates no symbolic links, so no path can lead out of `target`.
    pub(super) fn save_files(&self, path: &str, target: &Path) -> anyhow::Result<Vec<PathBuf>> {
        let mut saved = Vec::new();
        if self.repository.node(&self.id, Path::new(path))?.is_none() {
            return Ok(saved);
        }
        for item in self.repository.walk(&self.id, Path::new(path))? {
            let (relative, node) = item?;
            if node.is_file() {
                let file = target.join(&relative);
                durable::create_dir_all_with_mode(file.parent().unwrap_or(target), 0o700)
                    .with_context(|| format!("create the directory of {}", file.display()))?;
                self.save(&node, &file)?;
                durable::sync_parent(&file).with_context(|| format!("sync the directory of {}", file.display()))?;
                saved.push(relative);
            }
        }
        Ok(saved)
    }

    /// Adds the objects of a file with one JSON object per line to `objects`, if `select` accepts them.
    pub(super) fn read_objects(
        &self,
        path: &str,
        objects: &mut Objects,
        select: &dyn Fn(&Value) -> bool,
    ) -> anyhow::Result<()> {
        let mut lines = BufReader::new(self.repository.reader(&self.file(path)?));
        objects.read(&mut lines, select).with_context(|| format!("read {path} of backup {}", self.short_id))
    }

    /// Sends the files of a volume to `writer`, and commits them.
    pub(super) fn write_volume(&self, record: &VolumeRecord, mut writer: Writer) -> anyhow::Result<()> {
        let snapshot = record.snapshot.as_deref().context("the backup has no data for this volume")?;
        for item in self.repository.walk(snapshot, &record.path())? {
            let (path, node) = item?;
            let entry = entry(path, &node);
            let written = if node.is_file() {
                writer.add(&entry, &mut self.repository.reader(&node))
            } else {
                writer.add(&entry, &mut io::empty())
            };
            written.with_context(|| format!("at the file /{}", entry.path.display()))?;
        }
        writer.commit()?;
        Ok(())
    }
}

/// Objects from a backup, with a limit on their total size.
#[derive(Default)]
pub(super) struct Objects {
    pub(super) list: Vec<Value>,
    bytes: usize,
}

impl Objects {
    fn read(&mut self, lines: &mut dyn BufRead, select: &dyn Fn(&Value) -> bool) -> anyhow::Result<()> {
        let mut line = Vec::new();
        while (&mut *lines).take(MAX_OBJECT_BYTES).read_until(b'\n', &mut line)? > 0 {
            let object: Value = serde_json::from_slice(&line).context("an object is not valid JSON, or too large")?;
            ensure!(object["metadata"].is_object(), "an object has no metadata");
            if select(&object) {
                self.bytes += line.len();
                ensure!(
                    self.bytes <= MAX_SELECTED_BYTES,
                    "the selected objects exceed {} MiB: restore fewer namespaces at once, or the whole cluster",
                    MAX_SELECTED_BYTES >> 20
                );
                self.list.push(object);
            }
            line.clear();
        }
        Ok(())
    }
}

fn entry(path: PathBuf, node: &Node) -> Entry {
    let meta = &node.meta;
    let kind = match &node.node_type {
        NodeType::File => Kind::File,
        NodeType::Dir => Kind::Directory,
        link @ NodeType::Symlink { .. } => Kind::Symlink(link.to_link().to_owned()),
        NodeType::Dev { device } => Kind::BlockDevice(*device),
        NodeType::Chardev { device } => Kind::CharDevice(*device),
        NodeType::Fifo => Kind::Fifo,
        NodeType::Socket => Kind::Socket,
    };
    let mode = meta.mode.unwrap_or(0o600);
    let special: u32 = SPECIAL_BITS.iter().filter(|(restic, _)| mode & restic != 0).map(|(_, unix)| unix).sum();
    let xattrs = meta.extended_attributes.iter();
    Entry {
        path,
        kind,
        mode: (mode & 0o777) | special,
        uid: meta.uid.unwrap_or(0),
        gid: meta.gid.unwrap_or(0),
        size: if node.is_file() { meta.size } else { 0 },
        mtime: meta.mtime.map(time).unwrap_or_default(),
        ctime: Time::default(),
        inode: meta.inode,
        links: meta.links,
        xattrs: xattrs.map(|xattr| (xattr.name.clone().into(), xattr.value.clone().unwrap_or_default())).collect(),
    }
}

fn time(at: Timestamp) -> Time {
    // Before 1970, the nanoseconds of a `Timestamp` are negative.
    let nanos = at.subsec_nanosecond();
    Time { seconds: at.as_second() - i64::from(nanos < 0), nanos: nanos.rem_euclid(1_000_000_000).unsigned_abs() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustic_core::repofile::Metadata;

    #[test]
    fn converts_modes_and_times_from_the_restic_format() {
        let mtime = Some(Timestamp::from_millisecond(-1250).unwrap());
        let mode = Some((1 << 31) | (1 << 22) | (1 << 20) | 0o750);
        let meta = Metadata { mode, mtime, uid: Some(70), size: 4096, ..Metadata::default() };
        let entry = entry("a".into(), &Node::new_node("a".as_ref(), NodeType::Dir, meta));
        assert_eq!((entry.kind, entry.mode, entry.uid, entry.size), (Kind::Directory, 0o3750, 70, 0));
        assert_eq!(entry.mtime, Time { seconds: -2, nanos: 750_000_000 });
    }

    #[test]
    fn reads_selected_objects_and_rejects_bad_lines() {
        let read = |text: &str, bytes| {
            let mut objects = Objects { list: Vec::new(), bytes };
            objects.read(&mut text.as_bytes(), &|object| object["kind"] == "A").map(|()| objects.list.len())
        };
        let text = "{\"kind\":\"A\",\"metadata\":{}}\n{\"kind\":\"B\",\"metadata\":{}}\n";
        assert_eq!(read(text, 0).unwrap(), 1);
        assert!(read(text, MAX_SELECTED_BYTES).unwrap_err().to_string().contains("128 MiB"));
        assert!(read("{\"kind\":", 0).is_err() && read("[]\n", 0).is_err());
    }
}
