//! A pod's state directory and its records.
//!
//! `<state>/pods/<pod>/` contains `pod.json`, `shim.sock`, `shim.log`, `shm/`, `oci/` (libcontainer's state) and, per
//! container, `c/<id>/` with `container.json` (written by the runtime), `state.json` and `plan.json` (written by the
//! shim) and `bundle/`. Records are replaced atomically. They contain containers' environments, so only root can read
//! them.

use crate::images::ImageConfig;
use crate::private_files;
use crate::selinux::Labels;
use crate::spec::{ContainerId, ContainerSpec, PodId, PodSpec};
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

#[derive(Clone, Debug)]
pub(crate) struct PodDir(PathBuf);

impl PodDir {
    pub(crate) const SOCKET: &'static str = "shim.sock";

    pub(crate) fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
    pub(crate) fn record(&self) -> PathBuf {
        self.0.join("pod.json")
    }
    pub(crate) fn socket(&self) -> PathBuf {
        self.0.join(Self::SOCKET)
    }
    pub(crate) fn log(&self) -> PathBuf {
        self.0.join("shim.log")
    }
    pub(crate) fn shm(&self) -> PathBuf {
        self.0.join("shm")
    }
    pub(crate) fn oci_root(&self) -> PathBuf {
        self.0.join("oci")
    }
    pub(crate) fn containers(&self) -> PathBuf {
        self.0.join("c")
    }
    pub(crate) fn container(&self, id: &ContainerId) -> ContainerDir {
        ContainerDir(self.containers().join(id.as_str()))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct ContainerDir(PathBuf);

impl ContainerDir {
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
    pub(crate) fn record(&self) -> PathBuf {
        self.0.join("container.json")
    }
    pub(crate) fn state(&self) -> PathBuf {
        self.0.join("state.json")
    }
    pub(crate) fn plan(&self) -> PathBuf {
        self.0.join("plan.json")
    }
    pub(crate) fn bundle(&self) -> PathBuf {
        self.0.join("bundle")
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PodRecord {
    pub spec: PodSpec,
    pub created_at: Timestamp,
    /// Distinguishes a reboot from a shim crash.
    pub boot_id: String,
    pub cgroup_path: String,
    /// The cgroup of the shim processes.
    pub shim_cgroup: String,
    /// The mount point of the pod's network namespace. `None` with the host network.
    pub netns: Option<PathBuf>,
    /// The host ID of the pod's root user. `None` without a user namespace.
    #[serde(default)]
    pub first_id: Option<u32>,
    /// `None` if the pod's containers get no SELinux labels.
    #[serde(default)]
    pub selinux: Option<PodLabel>,
    #[serde(default)]
    pub stopped: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PodLabel {
    /// The level of containers that do not set one.
    pub level: String,
    /// The label of the pod's session keyring.
    pub keyring: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    pub id: ContainerId,
    pub pod_id: PodId,
    pub spec: ContainerSpec,
    pub image_id: String,
    pub image: ImageConfig,
    /// The image's layer directories below `snapshots`, topmost first.
    pub layers: Vec<String>,
    pub snapshots: PathBuf,
    /// Holds the writable layer (`upper`, `work`) and the mounted `rootfs`.
    pub writable: PathBuf,
    pub cgroup_path: String,
    /// Name of the AppArmor profile.
    #[serde(default)]
    pub apparmor: Option<String>,
    #[serde(default)]
    pub selinux: Option<Labels>,
    pub created_at: Timestamp,
}

impl ContainerRecord {
    pub(crate) fn file_label(&self) -> Option<&str> {
        self.selinux.as_ref().map(|labels| labels.file.as_str())
    }

    /// Holds the directories that the image declares as volumes.
    pub(crate) fn image_volumes(&self) -> PathBuf {
        self.writable.join("volumes")
    }
}

/// Replaces `path` by the JSON of `value`.
pub(crate) fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    private_files::create_file(Path::new(&new))?.write_all(&serde_json::to_vec(value)?)?;
    fs::rename(&new, path)
}

pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

/// Changes with each reboot.
pub(crate) fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").map_or_else(|_| String::new(), |id| id.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn replaces_record_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.json");
        write(&path, &vec![1, 2]).unwrap();
        write(&path, &vec![3]).unwrap();
        assert_eq!(read::<Vec<i32>>(&path).unwrap(), [3]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600, "nobody else reads it");
    }
}
