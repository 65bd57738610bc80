//! Deletes the volume snapshots that retention does not need from a backup that stays only for other volumes.
//!
//! Invariant: such a *trimmed* backup has a marker, which is written first. It is an extra restic snapshot whose tags
//! name the volumes that remain. So a snapshot that retention has deleted can be told from one that is lost.

use super::catalog::{self, Backup, Catalog, KEPT_TAG, TRIMMED_TAG};
use super::manifest;
use super::retention::KeptForVolumes;
use super::session::{Opened, Session};
use rustic_core::FileType;
use rustic_core::repofile::{SnapshotFile, SnapshotId};
use std::collections::{BTreeMap, BTreeSet};

/// What to delete from one backup.
pub(super) struct Trim {
    pub(super) backup: Backup,
    /// The names of the PersistentVolumes whose snapshots remain.
    kept: BTreeSet<String>,
    /// The other volumes' snapshots, and any earlier marker.
    deleted: Vec<SnapshotId>,
}

/// Omits the backups that have nothing to delete.
pub(super) fn plan(catalog: &Catalog, kept_for_volumes: &BTreeMap<String, KeptForVolumes>) -> Vec<Trim> {
    let trim = |backup: Backup| {
        let kept = kept_for_volumes.get(&backup.id)?.copies.clone();
        let is_surplus = |snapshot: &&SnapshotFile| catalog::volume(snapshot).is_some_and(|name| !kept.contains(name));
        let mut deleted: Vec<_> = catalog.snapshots_of(&backup).filter(is_surplus).map(|found| found.id).collect();
        if deleted.is_empty() {
            return None;
        }
        deleted.extend(catalog.markers(&backup).map(|marker| marker.id));
        Some(Trim { backup, kept, deleted })
    };
    catalog.backups().into_iter().filter_map(trim).collect()
}

impl Trim {
    pub(super) fn apply(&self, session: &Session, repository: &Opened) -> anyhow::Result<()> {
        // The marker shares the tree of `/cluster`, so it needs no space. Its path keeps it from counting as a backup.
        let SnapshotFile { time, hostname, tree, tags, .. } = session.catalog.snapshot(&self.backup.id)?.clone();
        let mut marker = SnapshotFile { time, hostname, tree, tags, ..SnapshotFile::default() };
        marker.paths.add(manifest::TRIMMED.to_owned());
        marker.tags.add(TRIMMED_TAG.to_owned());
        for name in &self.kept {
            marker.tags.add(format!("{KEPT_TAG}{name}"));
        }
        session.written(repository.save_snapshots(vec![marker]))?;
        session.backend.commit(FileType::Snapshot)?;
        session.written(repository.delete_snapshots(&self.deleted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::archive::{Archiver, Failure};
    use crate::repository::manifest::{Manifest, VolumeRecord};
    use crate::repository::model_test::files;
    use crate::repository::session::Access;
    use crate::repository::session::tests::opener;
    use crate::repository::volume_backup::Records;
    use crate::repository::{Repository, commands, create};
    use std::sync::Arc;

    #[test]
    fn verification_accepts_trimmed_volumes_but_not_lost_ones() {
        let temporary = tempfile::tempdir().unwrap();
        let open = opener(temporary.path());
        let mut archiver = Archiver::new(open(Access::Append)).unwrap();
        let template = create::template(&archiver, "one", "server", jiff::Zoned::now());
        let volumes = ["a", "b", "c"].map(|name| {
            let record = VolumeRecord { name: name.to_owned(), ..VolumeRecord::default() };
            let saved = archiver.archive(template.clone(), &record.path(), None, files(0, Vec::new()));
            saved.map_err(Failure::into_error).unwrap();
            VolumeRecord { snapshot: Some(catalog::hex(archiver.commit().unwrap())), ..record }
        });
        let manifest = serde_json::to_string(&Manifest { volumes: volumes.to_vec(), ..Manifest::default() }).unwrap();
        let cluster = files(0, vec![("manifest.json".into(), manifest)]);
        let id = create::finish(&mut archiver, template, &Records::default(), cluster).unwrap().id;
        drop(archiver);

        let verify = || {
            let repository = Repository::load(Arc::new(open(Access::Read))).unwrap();
            let backups = repository.backups().unwrap();
            commands::check(repository, &backups, true)
        };
        for names in [&["a", "b"][..], &["a"]] {
            let (session, copies) = (open(Access::Delete), names.iter().map(|name| (*name).to_owned()).collect());
            let kept = BTreeMap::from([(id.clone(), KeptForVolumes { copies, ..KeptForVolumes::default() })]);
            commands::remove(&session, &[], &plan(&session.catalog, &kept), &BTreeSet::from(["one"])).unwrap();
            drop(session);
            verify().unwrap();
        }
        let session = open(Access::Delete);
        assert_eq!(session.catalog.snapshots.len(), 3, "the cluster state, one volume and one marker");
        let lost = session.catalog.snapshot(volumes[0].snapshot.as_ref().unwrap()).unwrap().id;
        session.connect().unwrap().delete_snapshots(&[lost]).unwrap();
        drop(session);
        assert!(verify().is_err());
    }
}
