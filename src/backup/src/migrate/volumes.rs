//! Folders of k3s's local volumes, which become rk's: they are renamed, so that nothing is copied and removing k3s removes no data.

use super::choose::text;
use anyhow::ensure;
use serde_json::Value;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const PATHS: [&str; 2] = ["/spec/hostPath/path", "/spec/local/path"];

/// What is to happen to the folder of a volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) from: PathBuf,
    pub(super) to: PathBuf,
}

/// The folder of a volume that is in `theirs` and is to be in `ours`, where it is this machine's `node`.
pub(super) fn plan(volume: &Value, theirs: &Path, ours: &Path, node: &str) -> Option<Move> {
    let terms = volume.pointer("/spec/nodeAffinity/required/nodeSelectorTerms").and_then(Value::as_array)?;
    let wanted = terms.iter().filter_map(|term| term["matchExpressions"].as_array()).flatten();
    let mut nodes = wanted.filter_map(|one| one["values"].as_array()).flatten();
    let path = PATHS.iter().map(|path| text(volume, path)).find(|path| !path.is_empty())?;
    let name = Path::new(path).strip_prefix(theirs).ok().filter(|name| name.components().count() == 1)?;
    nodes.any(|named| named == node).then(|| Move { from: path.into(), to: ours.join(name) })
}

impl Move {
    /// Renames the folder, or finds it renamed. One that is gone keeps nothing else from coming.
    pub(super) fn carry_out(&self) -> anyhow::Result<()> {
        let (from, to) = (self.from.display(), self.to.display());
        if self.to.exists() {
            ensure!(!self.from.exists(), "both {from} and {to} are there: remove the one that is not the volume");
            return Ok(());
        }
        if !self.from.exists() {
            eprintln!("rk: {from} is gone: the volume comes without its data");
            return Ok(());
        }
        // Whoever runs in a pod may write to its volumes: the machine's other users are kept out above them.
        if let Some(folder) = self.to.parent().filter(|folder| !folder.exists()) {
            host::preflight::private_folder(folder)?;
        }
        std::fs::rename(&self.from, &self.to).map_err(|error| match error.kind() {
            ErrorKind::CrossesDevices => {
                anyhow::anyhow!("{from} is on another disk than {to}: move it yourself (`mv`), then run this again")
            }
            _ => anyhow::Error::new(error).context(format!("move {from} to {to}")),
        })
    }

    /// The volume with its new place.
    pub(super) fn told(&self, mut volume: Value) -> Value {
        for path in PATHS {
            if let Some(place) = volume.pointer_mut(path) {
                *place = self.to.to_string_lossy().into_owned().into();
            }
        }
        volume
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn volume(path: &Path, node: &str) -> Value {
        let only = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
        json!({"spec": {"hostPath": {"path": path}, "nodeAffinity": {"required": {"nodeSelectorTerms": [only]}}}})
    }

    #[test]
    fn the_folders_of_this_machine_move_once() {
        let folder = std::env::temp_dir().join(format!("rk-migrate-volumes-{}", std::process::id()));
        let (theirs, ours) = (folder.join("k3s/storage"), folder.join("rk/storage"));
        std::fs::create_dir_all(theirs.join("pvc-1")).unwrap();
        std::fs::write(theirs.join("pvc-1/data"), "kept").unwrap();
        let own = volume(&theirs.join("pvc-1"), "edge");
        assert_eq!(plan(&own, &theirs, &ours, "other"), None);
        assert_eq!(plan(&volume(Path::new("/mnt/data"), "edge"), &theirs, &ours, "edge"), None);
        let way = plan(&own, &theirs, &ours, "edge").unwrap();
        way.carry_out().unwrap();
        way.carry_out().unwrap();
        assert_eq!(std::fs::read_to_string(ours.join("pvc-1/data")).unwrap(), "kept");
        let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&ours).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o700, "the machine's other users stay out");
        assert_eq!(way.told(own)["spec"]["hostPath"]["path"], json!(ours.join("pvc-1")));
        plan(&volume(&theirs.join("pvc-2"), "edge"), &theirs, &ours, "edge").unwrap().carry_out().unwrap();
        assert!(!ours.join("pvc-2").exists(), "there was nothing to move");
        std::fs::create_dir(theirs.join("pvc-1")).unwrap();
        assert!(way.carry_out().unwrap_err().to_string().contains("both"));
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
