//! Naming, listing and pruning of snapshots.
//!
//! A snapshot is named `BASE-NODE-SECONDS`. Listing uses a file's header, not its name. Pruning removes only valid
//! snapshots of this node with the given base name.

use super::metadata::SnapshotMetadata;
use anyhow::Context;
use serde::Serialize;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use storage::archive::{self, Manifest};

/// A file in the snapshot directory or bucket.
#[derive(Clone, Debug, Serialize)]
pub(super) struct SnapshotEntry {
    pub(super) name: String,
    pub(super) location: String,
    pub(super) size: u64,
    /// The snapshot's metadata, or why the file is invalid.
    #[serde(flatten)]
    pub(super) state: SnapshotState,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum SnapshotState {
    #[serde(untagged)]
    Good(SnapshotInfo),
    #[serde(untagged)]
    Bad { error: String },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SnapshotInfo {
    /// Seconds since 1970.
    pub(super) created: i64,
    pub(super) revision: u64,
    pub(super) changed: u64,
    pub(super) keys: u64,
    pub(super) base: String,
    pub(super) node: String,
    pub(super) cluster: String,
    pub(super) version: String,
}

impl SnapshotInfo {
    pub(super) fn from_manifest(manifest: &Manifest) -> Result<Self, serde_json::Error> {
        let SnapshotMetadata { base, node, .. } = SnapshotMetadata::from_manifest(manifest)?;
        Ok(Self {
            created: manifest.created,
            revision: manifest.revision,
            changed: manifest.changed,
            keys: manifest.keys,
            base,
            node,
            cluster: manifest.cluster.to_string(),
            version: manifest.written_by.clone(),
        })
    }
}

impl SnapshotState {
    pub(super) fn from_result(manifest: Result<Manifest, archive::ArchiveError>) -> Self {
        match manifest {
            Ok(manifest) => match SnapshotInfo::from_manifest(&manifest) {
                Ok(facts) => Self::Good(facts),
                Err(error) => Self::Bad { error: format!("invalid snapshot metadata: {error}") },
            },
            Err(error) => Self::Bad { error: error.to_string() },
        }
    }
}

impl SnapshotEntry {
    pub(super) fn info(&self) -> Option<&SnapshotInfo> {
        match &self.state {
            SnapshotState::Good(facts) => Some(facts),
            SnapshotState::Bad { .. } => None,
        }
    }
}

/// The name of a snapshot.
pub(super) fn name(base: &str, node: &str, created: i64) -> String {
    format!("{base}-{node}-{created}")
}

/// Whether `text` is a valid snapshot name or prefix: not a path and not hidden.
pub(super) fn is_valid_name(text: &str) -> bool {
    let good = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    !text.is_empty() && text.len() <= 200 && !text.starts_with(['.', '-']) && text.bytes().all(good)
}

/// Whether this is the temporary name of a snapshot being written.
fn is_partial(name: &str) -> bool {
    name.starts_with('.') && name.ends_with(".tmp")
}

/// Lists the directory, newest first, and verifies each file in full. Blocking.
pub(super) fn list(dir: &Path) -> anyhow::Result<Vec<SnapshotEntry>> {
    entries(dir, archive::check)
}

/// Like `list`, but reads only the headers. Blocking.
pub(super) fn list_headers(dir: &Path) -> anyhow::Result<Vec<SnapshotEntry>> {
    entries(dir, archive::describe)
}

fn entries(
    dir: &Path,
    look: impl Fn(&Path) -> Result<Manifest, archive::ArchiveError>,
) -> anyhow::Result<Vec<SnapshotEntry>> {
    let place = || format!("read {}", dir.display());
    let files = match fs::read_dir(dir) {
        Ok(files) => files,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).with_context(place),
    };
    let mut entries = Vec::new();
    for file in files {
        let file = file.with_context(place)?;
        let name = file.file_name().to_string_lossy().into_owned();
        if is_partial(&name) {
            continue;
        }
        let path = file.path();
        let metadata = match file.metadata() {
            // It was pruned in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata.with_context(place)?,
        };
        let looked = metadata.is_file().then(|| look(&path));
        let state = match looked {
            None => SnapshotState::Bad { error: "not a regular file".to_owned() },
            Some(Err(archive::ArchiveError::Io { source, .. })) if source.kind() == io::ErrorKind::NotFound => continue,
            Some(looked) => SnapshotState::from_result(looked),
        };
        entries.push(SnapshotEntry { name, location: path.display().to_string(), size: metadata.len(), state });
    }
    sort(&mut entries);
    Ok(entries)
}

/// Sorts newest first, with invalid files last.
pub(super) fn sort(entries: &mut [SnapshotEntry]) {
    let order = |entry: &SnapshotEntry| (entry.info().map(|facts| facts.created), entry.name.clone());
    entries.sort_by_key(|entry| std::cmp::Reverse(order(entry)));
}

/// The valid snapshots of one node and base name, except the newest `keep`.
pub(super) fn beyond_retention<'a>(
    entries: &'a [SnapshotEntry],
    base: &str,
    node: &str,
    keep: usize,
) -> Vec<&'a SnapshotEntry> {
    let mut own: Vec<_> = entries
        .iter()
        .filter_map(|entry| Some((entry.info().filter(|facts| facts.base == base && facts.node == node)?, entry)))
        .collect();
    own.sort_by_key(|(facts, entry)| std::cmp::Reverse((facts.created, &entry.name)));
    own.into_iter().skip(keep).map(|(_, entry)| entry).collect()
}

/// Removes all but the newest `keep` snapshots with this node and base name, and returns the removed names. Blocking.
pub(super) fn prune(dir: &Path, base: &str, node: &str, keep: usize) -> anyhow::Result<Vec<String>> {
    let entries = list(dir)?;
    let mut removed = Vec::new();
    for entry in beyond_retention(&entries, base, node, keep) {
        let path = dir.join(&entry.name);
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        removed.push(entry.name.clone());
    }
    Ok(removed)
}

/// Removes the files of interrupted writes. Blocking.
pub(super) fn remove_partial_files(dir: &Path) -> io::Result<()> {
    for file in fs::read_dir(dir)? {
        let file = file?;
        if is_partial(&file.file_name().to_string_lossy()) && file.file_type()?.is_file() {
            fs::remove_file(file.path())?;
        }
    }
    Ok(())
}

/// The path of the snapshot with this name.
pub(super) fn path(dir: &Path, name: &str) -> anyhow::Result<PathBuf> {
    anyhow::ensure!(
        is_valid_name(name),
        "{name:?} is not a valid snapshot name: use letters, digits, '-', '.' and '_'"
    );
    Ok(dir.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(base: &str, node: &str, created: i64) -> SnapshotEntry {
        let facts = SnapshotInfo {
            created,
            revision: 1,
            changed: 1,
            keys: 1,
            base: base.into(),
            node: node.into(),
            cluster: "c".into(),
            version: "1".into(),
        };
        let name = name(base, node, created);
        SnapshotEntry { location: name.clone(), name, size: 1, state: SnapshotState::Good(facts) }
    }

    #[test]
    fn prunes_only_valid_snapshots_of_this_node_and_base() {
        let mut entries: Vec<_> = (1..=4).map(|time| entry("snapshot", "edge", time)).collect();
        entries.push(entry("snapshot", "edge-2", 0));
        entries.push(entry("before-upgrade", "edge", 0));
        let bad = SnapshotState::Bad { error: "damaged".into() };
        entries.push(SnapshotEntry { name: "snapshot-edge-0".into(), location: String::new(), size: 1, state: bad });
        let names = |keep| -> Vec<_> {
            beyond_retention(&entries, "snapshot", "edge", keep).iter().map(|entry| entry.name.clone()).collect()
        };
        assert_eq!(names(2), ["snapshot-edge-2", "snapshot-edge-1"]);
        assert!(names(4).is_empty() && names(0).len() == 4);
        sort(&mut entries);
        assert_eq!((entries[0].name.as_str(), entries[6].info()), ("snapshot-edge-4", None));
    }

    #[test]
    fn names_cannot_escape_the_directory() {
        for bad in ["", ".", "..", "a/b", "../a", ".hidden", "-rf", "a b", "a\n"] {
            assert!(!is_valid_name(bad), "{bad:?}");
        }
        assert!(is_valid_name(&name("snapshot", "edge-1.lab", 1_700_000_000)));
    }

    #[test]
    fn foreign_files_are_listed_and_kept() {
        let dir = std::env::temp_dir().join(format!("rk-snapshot-folder-{}", std::process::id()));
        fs::create_dir_all(dir.join("sub")).unwrap();
        fs::write(dir.join("photo"), "jpeg").unwrap();
        fs::write(dir.join(".snapshot-a-1.tmp"), "half").unwrap();
        let found = list(&dir).unwrap();
        let errors: Vec<_> = found.iter().map(|entry| serde_json::to_value(entry).unwrap()["error"].clone()).collect();
        assert_eq!(found.len(), 2);
        assert!(errors.iter().any(|error| error.as_str().unwrap().contains("not an rk snapshot")), "{errors:?}");
        assert!(prune(&dir, "snapshot", "a", 0).unwrap().is_empty() && dir.join("photo").exists());
        remove_partial_files(&dir).unwrap();
        assert!(!dir.join(".snapshot-a-1.tmp").exists() && dir.join("photo").exists());
        assert!(list(&dir.join("none")).unwrap().is_empty());
        fs::remove_dir_all(&dir).unwrap();
    }
}
