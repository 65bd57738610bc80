//! The copies of each volume in a cluster's backups.
//!
//! A *good copy* of a volume is a restic snapshot that the manifest of a backup names, and that is still in the
//! repository. Whether other volumes of that backup failed does not matter. The snapshots of an interrupted backup are
//! not copies, because no manifest describes them.

use super::manifest::{Manifest, VolumeRecord};
use super::{Backup, Repository, catalog};
use std::collections::{HashMap, HashSet};

impl Repository {
    /// The backups of `cluster` with their manifests, newest first. A manifest is read when the iterator reaches it.
    /// A volume's record has a `snapshot` only if the backup has a good copy of the volume.
    pub(crate) fn history(
        &self,
        cluster: &str,
    ) -> anyhow::Result<impl Iterator<Item = anyhow::Result<(Backup, Manifest)>> + use<'_>> {
        let mut backups = self.backups()?;
        backups.retain(|backup| backup.cluster == cluster);
        let snapshots = self.session.catalog.snapshots.iter();
        let ids = snapshots.flat_map(|snapshot| [Some(snapshot.id), snapshot.original]);
        let present: HashSet<String> = ids.flatten().map(catalog::hex).collect();
        Ok(backups.into_iter().map(move |backup| {
            let mut manifest = self.manifest(&backup)?;
            for record in &mut manifest.volumes {
                if record.snapshot.take_if(|snapshot| !present.contains(snapshot.as_str())).is_some() {
                    record.error = Some("its restic snapshot is missing from the repository".to_owned());
                }
            }
            Ok((backup, manifest))
        }))
    }

    /// By PersistentVolume, the newest backup with a good copy for each of the `records` that has no snapshot. As in a
    /// restore, a copy counts only if it has the same PVC.
    pub(super) fn earlier_copies<'r>(
        &self,
        cluster: &str,
        records: impl Iterator<Item = &'r VolumeRecord>,
    ) -> anyhow::Result<HashMap<String, Backup>> {
        let key = |record: &VolumeRecord| (record.name.clone(), record.namespace.clone(), record.claim.clone());
        // This avoids reading all manifests for a volume that was never saved.
        let saved = self.session.catalog.newest_copies(cluster);
        let records = records.filter(|record| record.snapshot.is_none() && saved.contains_key(&record.name));
        let (mut missing, mut copies) = (records.map(key).collect::<HashSet<_>>(), HashMap::new());
        if missing.is_empty() {
            return Ok(copies);
        }
        for item in self.history(cluster)? {
            let (backup, manifest) = item?;
            let found = manifest.volumes.into_iter().filter(|old| old.snapshot.is_some() && missing.remove(&key(old)));
            copies.extend(found.map(|record| (record.name, backup.clone())));
            if missing.is_empty() {
                break;
            }
        }
        Ok(copies)
    }
}
