//! What `rk volume` asks a node: the folders of volumes and snapshots that are on its disks, with what they take; and to remove
//! one that nothing in the API knows.

use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::{LocalError, at, folder, in_background, known};
use crate::volumes::VolumeContext;

/// A folder of a volume or a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Kept {
    pub path: PathBuf,
    pub used_bytes: u64,
}

/// The folders of the volumes that the API knows, and all in `places` that are named as rk and k3s name them.
pub(crate) async fn kept(context: &VolumeContext, places: Vec<PathBuf>) -> Result<Vec<Kept>, LocalError> {
    let mut found: BTreeSet<PathBuf> = known(&context.local).into_iter().collect();
    // Where volumes are unless somebody says otherwise.
    let usual = context.config.root.with_file_name("storage");
    in_background(Path::new("volumes"), move || {
        found.extend(places.iter().chain([&usual]).flat_map(|place| named(place)));
        found.retain(|path| path.is_dir());
        let used = |path: &Path| runtime::project::used(path).unwrap_or_else(|| runtime::disk_usage(path).used_bytes);
        Ok(found.into_iter().map(|path| Kept { used_bytes: used(&path), path }).collect())
    })
    .await
}

fn named(place: &Path) -> Vec<PathBuf> {
    let below = |folder: PathBuf, prefix: &'static str| {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        entries.filter(move |entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|entry| entry.path())
    };
    below(place.to_owned(), "pvc-").chain(below(place.join(".snapshots"), "snapcontent-")).collect()
}

fn is_named(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.is_absolute() && (name.starts_with("pvc-") || name.starts_with("snapcontent-"))
}

/// Removes a folder that no volume or snapshot of this node has.
pub(crate) async fn remove_leftover(context: &VolumeContext, path: PathBuf) -> Result<(), LocalError> {
    let local = &context.local;
    let is_settled = local.volumes.is_told() && local.snapshots.get().is_some_and(client::Informer::is_told);
    if !is_settled {
        return Err(LocalError::Busy(path));
    }
    if !is_named(&path) {
        return Err(LocalError::Refused(path));
    }
    let turn = local.turn(&path)?;
    let (gone, known) = (path.clone(), known(local));
    in_background(&path, move || {
        let _alone = turn;
        remove_unknown(&gone, &known)
    })
    .await
}

/// Whatever way leads there: a folder that is known has other names where links are about. What is in one that is known belongs to
/// whoever uses that, however it is named.
fn remove_unknown(path: &Path, known: &HashSet<PathBuf>) -> Result<(), LocalError> {
    let real = match path.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        real => real.map_err(at(path))?,
    };
    let mut known = known.iter().filter_map(|known| known.canonicalize().ok());
    if known.any(|known| known.starts_with(&real) || real.starts_with(&known)) {
        return Err(LocalError::Refused(real));
    }
    folder::remove(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_known_by_any_way_that_leads_to_it() {
        let top = tempfile::tempdir().unwrap();
        let (disk, alias) = (top.path().join("disk"), top.path().join("alias"));
        for name in ["pvc-1", "pvc-2"] {
            fs::create_dir_all(disk.join(name)).unwrap();
        }
        std::os::unix::fs::symlink(&disk, &alias).unwrap();
        fs::create_dir(disk.join("pvc-1/pvc-old")).unwrap();
        let known = HashSet::from([disk.join("pvc-1")]);
        for path in [alias.join("pvc-1"), disk.join("../disk/pvc-1"), disk.join("pvc-1/pvc-old")] {
            assert!(matches!(remove_unknown(&path, &known), Err(LocalError::Refused(_))));
        }
        remove_unknown(&alias.join("pvc-2"), &known).unwrap();
        assert!(disk.join("pvc-1/pvc-old").exists() && !disk.join("pvc-2").exists());
    }

    #[test]
    fn only_folders_of_volumes_and_snapshots_are_found() {
        let top = tempfile::tempdir().unwrap();
        for name in ["pvc-1_default_data", "photos", ".snapshots/snapcontent-1"] {
            fs::create_dir_all(top.path().join(name)).unwrap();
        }
        let found = named(top.path());
        assert_eq!(found, [top.path().join("pvc-1_default_data"), top.path().join(".snapshots/snapcontent-1")]);
        assert!(found.iter().all(|path| is_named(path)) && !is_named(&top.path().join("photos")));
    }
}
