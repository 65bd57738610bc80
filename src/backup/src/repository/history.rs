//! The copies of each volume in a cluster's backups.
//!
//! A *good copy* of a volume is a restic snapshot that the manifest of a backup names, and that is still in the
//! repository. Whether other volumes of that backup failed does not matter. The snapshots of an interrupted backup are
//! not copies, because no manifest describes them.

use super::manifest::Manifest;
use super::{Backup, Repository, catalog};
use std::collections::HashSet;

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
}
