//! Moves the directories of k3s's local volumes into rk's storage. They are renamed, so nothing is copied and
//! uninstalling k3s does not delete them.

use crate::json_objects::text;
use anyhow::ensure;
use serde_json::Value;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const PATHS: [&str; 2] = ["/spec/hostPath/path", "/spec/local/path"];

/// The move of one volume's directory.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VolumeMove {
    pub(super) from: PathBuf,
    pub(super) to: PathBuf,
}

/// Plans the move from `theirs` to `ours`, if the volume is on this `node`.
pub(super) fn plan(volume: &Value, theirs: &Path, ours: &Path, node: &str) -> Option<VolumeMove> {
    let terms = volume.pointer("/spec/nodeAffinity/required/nodeSelectorTerms").and_then(Value::as_array)?;
    let wanted = terms.iter().filter_map(|term| term["matchExpressions"].as_array()).flatten();
    let mut nodes = wanted.filter_map(|one| one["values"].as_array()).flatten();
    let path = PATHS.iter().map(|path| text(volume, path)).find(|path| !path.is_empty())?;
    let name = Path::new(path).strip_prefix(theirs).ok().filter(|name| name.components().count() == 1)?;
    nodes.any(|named| named == node).then(|| VolumeMove { from: path.into(), to: ours.join(name) })
}

impl VolumeMove {
    /// Renames the directory unless that is already done. A missing directory is only reported.
    pub(super) fn execute(&self) -> anyhow::Result<()> {
        let (from, to) = (self.from.display(), self.to.display());
        if self.to.exists() {
            ensure!(
                !self.from.exists(),
                "both {from} and {to} exist: remove the one that does not hold the volume's data"
            );
            return Ok(());
        }
        if !self.from.exists() {
            eprintln!("rk: {from} does not exist; importing the volume without its data");
            return Ok(());
        }
        // Volumes are world-writable for pods, so the parent directory keeps other host users out.
        if let Some(directory) = self.to.parent().filter(|directory| !directory.exists()) {
            host::startup_requirements::create_private_dir(directory)?;
        }
        durable::rename(&self.from, &self.to).map_err(|error| match error.kind() {
            ErrorKind::CrossesDevices => {
                anyhow::anyhow!(
                    "{from} and {to} are on different file systems: move the directory with `mv`, then run \
                     this command again"
                )
            }
            _ => anyhow::Error::new(error).context(format!("cannot move {from} to {to}")),
        })
    }

    /// The PersistentVolume with its new path.
    pub(super) fn with_new_path(&self, mut volume: Value) -> Value {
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
    fn moves_local_volume_directories_once() {
        let folder = std::env::temp_dir().join(format!("rk-migrate-volumes-{}", std::process::id()));
        let (theirs, ours) = (folder.join("k3s/storage"), folder.join("rk/storage"));
        std::fs::create_dir_all(theirs.join("pvc-1")).unwrap();
        std::fs::write(theirs.join("pvc-1/data"), "kept").unwrap();
        let own = volume(&theirs.join("pvc-1"), "edge");
        assert_eq!(plan(&own, &theirs, &ours, "other"), None);
        assert_eq!(plan(&volume(Path::new("/mnt/data"), "edge"), &theirs, &ours, "edge"), None);
        let way = plan(&own, &theirs, &ours, "edge").unwrap();
        way.execute().unwrap();
        way.execute().unwrap();
        assert_eq!(std::fs::read_to_string(ours.join("pvc-1/data")).unwrap(), "kept");
        let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&ours).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o700, "the machine's other users stay out");
        assert_eq!(way.with_new_path(own)["spec"]["hostPath"]["path"], json!(ours.join("pvc-1")));
        plan(&volume(&theirs.join("pvc-2"), "edge"), &theirs, &ours, "edge").unwrap().execute().unwrap();
        assert!(!ours.join("pvc-2").exists(), "there was nothing to move");
        std::fs::create_dir(theirs.join("pvc-1")).unwrap();
        assert!(way.execute().unwrap_err().to_string().contains("both"));
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
