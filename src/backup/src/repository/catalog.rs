//! Groups restic snapshots into backups by their tags. Snapshots without rk's tags belong to other programs.

use super::manifest;
use anyhow::{Context, bail, ensure};
use jiff::Timestamp;
use rustic_core::repofile::{SnapshotFile, SnapshotId};
use serde::Serialize;
use std::collections::{BTreeSet, HashMap};

/// Followed by the cluster ID.
pub(super) const CLUSTER_TAG: &str = "rk-cluster=";
/// Followed by a random value that all snapshots of one backup share.
pub(super) const RUN_TAG: &str = "rk-backup=";
/// Marks the `/cluster` snapshot of a backup that lacks a volume.
pub(super) const PARTIAL_TAG: &str = "rk-partial";
/// Followed by the time at which a scheduled backup was due. A retry has the same value as the first attempt.
pub(super) const DUE_TAG: &str = "rk-due=";
/// Identifies the marker of a [trimmed](super::trim) backup.
pub(super) const TRIMMED_TAG: &str = "rk-trimmed";
/// On a marker, followed by the name of a PersistentVolume whose snapshot remains.
pub(super) const KEPT_TAG: &str = "rk-kept=";

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Backup {
    /// The ID of the `/cluster` snapshot.
    pub(crate) id: String,
    /// When the backup started.
    pub(crate) time: Timestamp,
    pub(crate) cluster: String,
    pub(crate) server: String,
    /// Whether a volume could not be read, or the backup is trimmed.
    pub(crate) partial: bool,
    /// Whether retention has deleted some of its volumes.
    pub(crate) trimmed: bool,
    /// The number of saved volumes.
    pub(crate) volumes: usize,
    /// The size of all files.
    pub(crate) bytes: u64,
    #[serde(skip)]
    pub(super) run: String,
    /// The value of [`DUE_TAG`].
    #[serde(skip)]
    pub(super) due: Option<String>,
}

impl Backup {
    pub(crate) fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}

/// The snapshots of a repository.
#[derive(Default)]
pub(super) struct Catalog {
    pub(super) snapshots: Vec<SnapshotFile>,
    /// The errors of the snapshot files that could not be read.
    pub(super) unreadable: Vec<String>,
}

pub(super) fn hex(id: SnapshotId) -> String {
    id.to_hex().as_str().to_owned()
}

/// The cluster and the run of a snapshot that rk created.
pub(super) fn owner(snapshot: &SnapshotFile) -> Option<(&str, &str)> {
    tag_value(snapshot, CLUSTER_TAG).zip(tag_value(snapshot, RUN_TAG))
}

fn tag_value<'s>(snapshot: &'s SnapshotFile, prefix: &str) -> Option<&'s str> {
    snapshot.tags.iter().find_map(|tag| tag.strip_prefix(prefix))
}

/// The name of the PersistentVolume in a snapshot.
pub(super) fn volume(snapshot: &SnapshotFile) -> Option<&str> {
    snapshot.paths.iter().find_map(|path| path.strip_prefix(manifest::VOLUMES)?.strip_prefix('/'))
}

fn is_final(snapshot: &SnapshotFile) -> bool {
    snapshot.paths.contains(manifest::ROOT)
}

impl Catalog {
    /// Fails if a snapshot could not be read, because it may be the newest backup.
    pub(super) fn ensure_readable(&self) -> anyhow::Result<()> {
        let Some(first) = self.unreadable.first() else { return Ok(()) };
        bail!(
            "cannot read {} of the repository's snapshots: {first}. If a file is damaged, move it out of the repository",
            self.unreadable.len()
        )
    }

    /// The backups, newest first.
    pub(super) fn backups(&self) -> Vec<Backup> {
        let mut totals = HashMap::<_, (usize, u64, bool)>::new();
        for snapshot in &self.snapshots {
            let (volumes, bytes, trimmed) = totals.entry(owner(snapshot)).or_default();
            *volumes += usize::from(volume(snapshot).is_some());
            *trimmed |= snapshot.tags.contains(TRIMMED_TAG);
            *bytes += snapshot.summary.as_ref().map_or(0, |summary| summary.total_bytes_processed);
        }
        let backup = |snapshot: &SnapshotFile| {
            let (cluster, run) = owner(snapshot).filter(|_| is_final(snapshot))?;
            let (volumes, bytes, trimmed) = *totals.get(&Some((cluster, run)))?;
            Some(Backup {
                id: hex(snapshot.id),
                time: snapshot.time.timestamp(),
                cluster: cluster.to_owned(),
                server: snapshot.hostname.clone(),
                partial: trimmed || snapshot.tags.contains(PARTIAL_TAG),
                trimmed,
                volumes,
                bytes,
                run: run.to_owned(),
                due: tag_value(snapshot, DUE_TAG).map(str::to_owned),
            })
        };
        let mut backups: Vec<_> = self.snapshots.iter().filter_map(backup).collect();
        backups.sort_by(|a, b| (b.time, &b.id).cmp(&(a.time, &a.id)));
        backups
    }

    pub(super) fn snapshots_of<'a>(&'a self, backup: &'a Backup) -> impl Iterator<Item = &'a SnapshotFile> {
        self.snapshots.iter().filter(|snapshot| owner(snapshot) == Some((&backup.cluster, &backup.run)))
    }

    /// A trimmed backup has one marker, or several after an interrupted prune.
    pub(super) fn markers<'a>(&'a self, backup: &'a Backup) -> impl Iterator<Item = &'a SnapshotFile> {
        self.snapshots_of(backup).filter(|snapshot| snapshot.tags.contains(TRIMMED_TAG))
    }

    /// Finds a snapshot by its ID, or by the ID that it had before `restic copy` or `restic tag`.
    pub(super) fn snapshot(&self, id: &str) -> anyhow::Result<&SnapshotFile> {
        let id: SnapshotId = id.parse().ok().with_context(|| format!("{id:?} is not a snapshot ID"))?;
        let found = self.snapshots.iter().find(|snapshot| snapshot.id == id || snapshot.original == Some(id));
        found.with_context(|| format!("the restic snapshot {id} is missing or unreadable"))
    }

    /// The newest snapshot of `path` from this cluster.
    pub(super) fn parent(&self, cluster: &str, path: &str) -> Option<SnapshotId> {
        let matches = |snapshot: &&SnapshotFile| {
            snapshot.paths.contains(path) && owner(snapshot).is_some_and(|owner| owner.0 == cluster)
        };
        self.snapshots.iter().filter(matches).max_by_key(|snapshot| snapshot.time.timestamp()).map(|found| found.id)
    }

    /// For each PersistentVolume of `cluster`, the newest backup that has a good copy of it, with any PVC. Needs no
    /// index.
    pub(super) fn newest_copies(&self, cluster: &str) -> HashMap<String, Backup> {
        let backups = self.backups();
        let runs: HashMap<_, _> = backups.iter().map(|backup| ((&*backup.cluster, &*backup.run), backup)).collect();
        let mut newest = HashMap::<String, Backup>::new();
        for snapshot in &self.snapshots {
            let backup = owner(snapshot).filter(|owner| owner.0 == cluster).and_then(|owner| runs.get(&owner));
            if let Some((backup, name)) = backup.zip(volume(snapshot))
                && newest.get(name).is_none_or(|known| known.time < backup.time)
            {
                newest.insert(name.to_owned(), (*backup).clone());
            }
        }
        newest
    }

    /// The volume snapshots of `cluster` that belong to no backup once the `deleted` backups are gone. This includes
    /// those of interrupted backups.
    pub(super) fn unused_volumes(&self, cluster: &str, deleted: &[Backup]) -> Vec<SnapshotId> {
        let mut remaining = self.backups();
        remaining.retain(|backup| deleted.iter().all(|deleted| deleted.id != backup.id));
        let runs: BTreeSet<_> = remaining.iter().map(|backup| backup.run.as_str()).collect();
        let is_unused = |snapshot: &&SnapshotFile| {
            !is_final(snapshot) && owner(snapshot).is_some_and(|(owner, run)| owner == cluster && !runs.contains(run))
        };
        self.snapshots.iter().filter(is_unused).map(|snapshot| snapshot.id).collect()
    }

    /// Finds a backup by a prefix of its ID, or the newest one for `latest`.
    pub(super) fn find(&self, id: &str, cluster: Option<&str>) -> anyhow::Result<Backup> {
        let mut backups = self.backups();
        if id == "latest" {
            self.ensure_readable().context("cannot determine the latest backup: pass a backup ID instead")?;
            return latest(backups, cluster);
        }
        ensure!(id.len() >= 4, "a backup ID has at least 4 characters: see `rk backup list`");
        backups.retain(|backup| backup.id.starts_with(id));
        ensure!(backups.len() < 2, "several backups have an ID that starts with {id}: pass more characters");
        if backups.is_empty() {
            self.ensure_readable()?;
        }
        backups.pop().with_context(|| format!("there is no backup {id:?}: see `rk backup list`"))
    }
}

fn latest(mut backups: Vec<Backup>, cluster: Option<&str>) -> anyhow::Result<Backup> {
    if let Some(cluster) = cluster.filter(|cluster| backups.iter().any(|backup| backup.cluster == *cluster)) {
        backups.retain(|backup| backup.cluster == cluster);
    }
    let newest = backups.first().context("there are no backups")?;
    ensure!(
        backups.iter().all(|backup| backup.cluster == newest.cluster),
        "there are backups of several clusters: pass a backup ID from `rk backup list` instead of \"latest\""
    );
    Ok(newest.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::tz::TimeZone;

    /// Each row has a path and tags. Later rows are newer, and the ID of row `n` is the byte `n` repeated.
    fn catalog(rows: &[(&str, &str)]) -> Catalog {
        let snapshots = rows.iter().zip(0_u8..).map(|((path, tags), number)| SnapshotFile {
            id: id(number),
            time: Timestamp::from_second(number.into()).unwrap().to_zoned(TimeZone::UTC),
            paths: path.parse().unwrap(),
            tags: tags.parse().unwrap(),
            ..SnapshotFile::default()
        });
        Catalog { snapshots: snapshots.collect(), unreadable: Vec::new() }
    }

    fn id(number: u8) -> SnapshotId {
        rustic_core::Id::new([number; 32]).into()
    }

    const MIXED: [(&str, &str); 8] = [
        ("/volumes/a", "rk-cluster=one,rk-backup=1"),
        ("/cluster", "rk-cluster=one,rk-backup=1"),
        ("/cluster", "rk-cluster=one,rk-backup=2,rk-partial"),
        ("/volumes/a", "rk-cluster=one,rk-backup=interrupted"),
        ("/volumes/a", "rk-cluster=two,rk-backup=interrupted"),
        ("/cluster", "rk-cluster=two,rk-backup=3"),
        ("/cluster", "other-program"),
        ("/volumes/a", "other-program"),
    ];

    #[test]
    fn only_final_snapshots_of_rk_are_backups() {
        let backups = catalog(&MIXED).backups();
        let found: Vec<_> = backups.iter().map(|backup| (backup.short_id(), backup.partial, backup.volumes)).collect();
        assert_eq!(found, [("05050505", false, 0), ("02020202", true, 0), ("01010101", false, 1)]);
    }

    #[test]
    fn latest_is_the_newest_backup_of_one_cluster() {
        let find = |rows, cluster| catalog(rows).find("latest", cluster).map(|backup| backup.run);
        assert_eq!(find(&MIXED, Some("one")).unwrap(), "2");
        assert_eq!(find(&MIXED[..4], Some("new")).unwrap(), "2");
        assert!(find(&MIXED, None).unwrap_err().to_string().contains("several clusters"));
        assert!(find(&MIXED[6..], None).unwrap_err().to_string().contains("no backups"));
    }

    #[test]
    fn an_unreadable_snapshot_blocks_latest_but_not_an_id() {
        let catalog = Catalog { unreadable: vec!["damaged".into()], ..catalog(&MIXED) };
        assert!(catalog.find("latest", Some("one")).is_err());
        assert_eq!(catalog.find("0202", None).unwrap().run, "2");
        assert!(catalog.find("", None).is_err() && catalog.find("0606", None).is_err());
    }

    #[test]
    fn snapshots_of_other_clusters_and_programs_are_neither_parents_nor_unused() {
        let catalog = catalog(&MIXED);
        assert_eq!(catalog.parent("one", "/volumes/a"), Some(id(3)));
        assert_eq!(catalog.unused_volumes("one", &[]), [id(3)]);
        assert_eq!(catalog.unused_volumes("one", &[catalog.find("0101", None).unwrap()]), [id(0), id(3)]);
    }
}
