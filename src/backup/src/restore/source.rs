//! Reads backups from a repository: their files, objects and volumes. All methods except `open` block.
//!
//! An ID selects exactly one backup. `latest` selects the newest backup that has what is requested, and takes a volume
//! that failed in that backup from the newest one that has its data.

use super::blocking;
use crate::repository::manifest::{Manifest, VolumeRecord};
use crate::repository::{self, Backup, Repository, RepositoryOptions};
use anyhow::{Context, ensure};
use jiff::Timestamp;
use rustic_core::repofile::{Node, NodeType};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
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

pub(super) const LATEST: &str = "latest";

type Copies = BTreeMap<String, VolumeCopy>;
type History<'a> = Box<dyn Iterator<Item = anyhow::Result<(Backup, Manifest)>> + 'a>;

/// The backups that an ID or `latest` selects.
pub(super) struct Backups {
    repository: Repository,
    newest: Backup,
    is_latest: bool,
}

impl Backups {
    /// `cluster` selects among the clusters of a shared repository, if `id` is `latest`.
    pub(super) async fn open(options: RepositoryOptions, id: String, cluster: Option<String>) -> anyhow::Result<Self> {
        let repository = Box::pin(repository::open(options)).await?;
        blocking(move || Self::new(repository, &id, cluster.as_deref())).await
    }

    pub(super) fn new(repository: Repository, id: &str, cluster: Option<&str>) -> anyhow::Result<Self> {
        let newest = repository.find(id, cluster)?;
        Ok(Self { repository, newest, is_latest: id == LATEST })
    }

    /// Newest first. Each manifest is read when the iterator reaches it.
    pub(super) fn history(&self) -> anyhow::Result<History<'_>> {
        if self.is_latest {
            return Ok(Box::new(self.repository.history(&self.newest.cluster)?));
        }
        Ok(Box::new(std::iter::once(Ok((self.newest.clone(), self.repository.manifest(&self.newest)?)))))
    }

    pub(super) fn newest(&self) -> anyhow::Result<Source> {
        self.matching(&|_| true)?.next().context("there are no backups")?
    }

    /// The backups whose manifest `accept` accepts, newest first.
    pub(super) fn matching<'a>(
        &'a self,
        accept: &'a dyn Fn(&Manifest) -> bool,
    ) -> anyhow::Result<impl Iterator<Item = anyhow::Result<Source>> + 'a> {
        Ok(self.history()?.enumerate().filter_map(move |(index, found)| match found {
            Ok((backup, manifest)) => accept(&manifest).then(|| self.load(index, &backup, manifest)),
            Err(error) => Some(Err(error)),
        }))
    }

    /// `index` is the position of `backup` in the history.
    fn load(&self, index: usize, backup: &Backup, mut manifest: Manifest) -> anyhow::Result<Source> {
        let copies = self.copies(index, backup, &manifest.volumes)?;
        // A static volume has no node after its Node is deleted.
        for record in manifest.volumes.iter_mut().filter(|record| record.node.is_empty()) {
            record.node = copies.get(&record.name).map(|copy| copy.record.node.clone()).unwrap_or_default();
        }
        let (id, short_id, time) = (backup.id.clone(), backup.short_id().to_owned(), backup.time);
        let (repository, position) = (self.repository.clone(), (index, backup.clone()));
        Ok(Source { repository, position, id, short_id, time, manifest, copies })
    }

    /// The newest copies of volumes that `source` has no record of, by name.
    pub(super) fn older_copies(&self, source: &Source, wanted: &[VolumeRecord]) -> anyhow::Result<Copies> {
        self.copies(source.position.0, &source.position.1, wanted)
    }

    fn copies(&self, index: usize, backup: &Backup, records: &[VolumeRecord]) -> anyhow::Result<Copies> {
        let older = self.history()?.skip(index + 1);
        let older = older.map(|found| found.map(|(backup, manifest)| (backup, manifest.volumes)));
        newest_copies(backup, records, older)
            .context("cannot find the newest data of a volume: pass a backup ID instead of \"latest\"")
    }
}

/// The data of a volume in one backup.
#[derive(Clone)]
pub(super) struct VolumeCopy {
    pub(super) record: VolumeRecord,
    /// The short ID of the backup.
    pub(super) backup: String,
    pub(super) time: Timestamp,
}

/// The newest copy of each volume of `backup`, by name. Reads `older` only while a volume has no copy.
fn newest_copies(
    backup: &Backup,
    records: &[VolumeRecord],
    mut older: impl Iterator<Item = anyhow::Result<(Backup, Vec<VolumeRecord>)>>,
) -> anyhow::Result<Copies> {
    // A retained PersistentVolume can be bound to another PVC later, which must not get the previous owner's data.
    let key = |record: &VolumeRecord| (record.name.clone(), record.namespace.clone(), record.claim.clone());
    let mut missing: BTreeSet<_> = records.iter().map(key).collect();
    let (mut copies, mut next) = (BTreeMap::new(), Some((backup.clone(), records.to_vec())));
    while let Some((backup, records)) = next {
        for record in records.into_iter().filter(|record| record.snapshot.is_some() && missing.remove(&key(record))) {
            let (backup, time) = (backup.short_id().to_owned(), backup.time);
            copies.insert(record.name.clone(), VolumeCopy { record, backup, time });
        }
        next = if missing.is_empty() { None } else { older.next().transpose()? };
    }
    Ok(copies)
}

impl VolumeCopy {
    /// A note for the user, if the data is older than the objects of `source`.
    pub(super) fn age_note(&self, volume: &dyn std::fmt::Display, source: &Source) -> Option<String> {
        let Self { backup, time, .. } = self;
        (*time < source.time).then(|| {
            format!("volume {volume} is missing from backup {}: using backup {backup} from {time:.0}", source.short_id)
        })
    }
}

/// One backup.
pub(super) struct Source {
    repository: Repository,
    /// The backup, with its index in the history.
    position: (usize, Backup),
    pub(super) id: String,
    pub(super) short_id: String,
    pub(super) time: Timestamp,
    pub(super) manifest: Manifest,
    copies: Copies,
}

impl Source {
    pub(super) fn describe(&self) -> String {
        let Self { short_id, time, manifest: Manifest { server, rk_version, .. }, .. } = self;
        format!("backup {short_id} was taken at {time:.0} on server {server}, with rk {rk_version}")
    }

    /// The data of a PersistentVolume.
    pub(super) fn copy(&self, volume: &str) -> Option<&VolumeCopy> {
        self.copies.get(volume)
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
        copy().with_context(|| format!("cannot restore {}", target.display()))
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
                    .with_context(|| format!("cannot create the directory of {}", file.display()))?;
                self.save(&node, &file)?;
                durable::sync_parent(&file)
                    .with_context(|| format!("cannot sync the directory of {}", file.display()))?;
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
        objects.read(&mut lines, select).with_context(|| format!("cannot read {path} of backup {}", self.short_id))
    }

    /// The files of a volume, with their relative paths.
    pub(super) fn files(
        &self,
        copy: &VolumeCopy,
    ) -> anyhow::Result<impl Iterator<Item = anyhow::Result<(PathBuf, Node)>> + use<>> {
        let snapshot = copy.record.snapshot.as_deref().context("the backup has no data for this volume")?;
        self.repository.walk(snapshot, &copy.record.path())
    }

    /// Sends the files of a volume to `writer`, and commits them.
    pub(super) fn write_volume(&self, copy: &VolumeCopy, mut writer: Writer) -> anyhow::Result<()> {
        for item in self.files(copy)? {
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
    fn each_volume_has_its_own_newest_copy() {
        let backups = ["3", "2", "1"].map(|id| {
            let mut backup = Backup::default();
            backup.id = id.to_owned();
            backup
        });
        let record = |name: &str, claim: &str, is_saved: bool| VolumeRecord {
            name: name.to_owned(),
            claim: Some(claim.to_owned()),
            snapshot: is_saved.then(String::new),
            ..VolumeRecord::default()
        };
        let newest = [record("good", "a", true), record("failing", "b", false), record("reused", "new", false)];
        let older = [
            (backups[1].clone(), vec![record("good", "a", true), record("failing", "b", false)]),
            (
                backups[2].clone(),
                vec![record("failing", "b", true), record("reused", "old", true), record("gone", "c", true)],
            ),
        ];
        let copies = newest_copies(&backups[0], &newest, older.into_iter().map(Ok)).unwrap();
        let found: Vec<_> = copies.iter().map(|(name, copy)| (name.as_str(), copy.backup.as_str())).collect();
        assert_eq!(found, [("failing", "1"), ("good", "3")]);
        let damaged = || std::iter::once(Err(anyhow::anyhow!("damaged")));
        assert!(newest_copies(&backups[0], &newest[..1], damaged()).is_ok());
        assert!(newest_copies(&backups[0], &newest, damaged()).is_err());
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
