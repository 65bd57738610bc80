//! The paths of CSI volumes below the kubelet directory. They are the same as the kubelet's, because drivers rely on
//! them.
//!
//! ```text
//! plugins/kubernetes.io/csi/<driver>/<hash>/globalmount              staged for all pods; next to it, vol_data.json
//! pods/<uid>/volumes/kubernetes.io~csi/<volume>/mount                published for one pod; next to it, vol_data.json
//! plugins/kubernetes.io/csi/volumeDevices/staging/<volume>           the same for block devices
//! plugins/kubernetes.io/csi/volumeDevices/publish/<volume>/<uid>
//! pods/<uid>/volumeDevices/kubernetes.io~csi/<volume>/vol_data.json
//! ```

use std::fs;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use super::vol_data::VolumeRecord;
use crate::file_name::FileName;

const RECORD_FILE: &str = "vol_data.json";
const FILESYSTEM_DIR: &str = "volumes/kubernetes.io~csi";
const BLOCK_DIR: &str = "volumeDevices/kubernetes.io~csi";

/// The layout of the kubelet directory.
#[derive(Clone, Debug)]
pub(super) struct CsiPaths {
    root: PathBuf,
}

/// The paths of one volume of one pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PublishPaths {
    /// Contains the record, and is removed with it.
    pub(super) dir: PathBuf,
    pub(super) block: bool,
    /// The path that the driver creates.
    pub(super) target: PathBuf,
}

impl PublishPaths {
    pub(super) fn record(&self) -> PathBuf {
        self.dir.join(RECORD_FILE)
    }
}

/// The staging paths of a volume, shared by all pods on the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StagingPaths {
    pub(super) record: PathBuf,
    pub(super) target: PathBuf,
}

impl CsiPaths {
    pub(super) fn new(root: PathBuf) -> CsiPaths {
        CsiPaths { root }
    }

    /// The paths of volume `name` of pod `uid`. `name` is a PersistentVolume's name, or an inline volume's name in the
    /// pod spec.
    pub(super) fn publish(&self, uid: &str, name: &FileName, block: bool) -> PublishPaths {
        let pod = self.root.join("pods").join(uid);
        if block {
            let target = self.devices().join("publish").join(name).join(uid);
            return PublishPaths { dir: pod.join(BLOCK_DIR).join(name), block, target };
        }
        let dir = pod.join(FILESYSTEM_DIR).join(name);
        PublishPaths { target: dir.join("mount"), dir, block }
    }

    pub(super) fn stage(&self, record: &VolumeRecord, block: bool) -> StagingPaths {
        if block {
            let devices = self.devices();
            let record_path = devices.join(&record.name).join("data").join(RECORD_FILE);
            return StagingPaths { record: record_path, target: devices.join("staging").join(&record.name) };
        }
        let hash = format!("{:x}", Sha256::digest(record.handle.as_bytes()));
        let dir = self.plugin().join(&record.driver).join(hash);
        StagingPaths { record: dir.join(RECORD_FILE), target: dir.join("globalmount") }
    }

    fn plugin(&self) -> PathBuf {
        self.root.join("plugins/kubernetes.io/csi")
    }

    fn devices(&self) -> PathBuf {
        self.plugin().join("volumeDevices")
    }

    /// The UIDs of all pod directories.
    pub(super) fn pods(&self) -> Vec<String> {
        names(&self.root.join("pods")).iter().map(FileName::to_string).collect()
    }

    /// The pods for which rk has or had CSI volumes.
    pub(super) fn rk_pods(&self) -> Vec<String> {
        let ours = |uid: &String| {
            self.pod_volumes(uid).iter().any(|(_, record)| record.as_ref().is_some_and(VolumeRecord::is_ours))
        };
        self.pods().into_iter().filter(ours).collect()
    }

    /// The pod's volume directories, with their records if readable.
    pub(super) fn pod_volumes(&self, uid: &str) -> Vec<(PublishPaths, Option<VolumeRecord>)> {
        let pod = self.root.join("pods").join(uid);
        let found = [(FILESYSTEM_DIR, false), (BLOCK_DIR, true)].into_iter().flat_map(|(dir, block)| {
            let names = names(&pod.join(dir));
            names.into_iter().map(move |name| (name, block))
        });
        let all_paths = found.map(|(name, block)| self.publish(uid, &name, block));
        let read = all_paths.map(|paths| {
            let record = VolumeRecord::read(&paths.record());
            (paths, record)
        });
        read.collect()
    }

    /// The records of the volumes that rk has staged, and whether each is a block device.
    pub(super) fn staged(&self) -> Vec<(VolumeRecord, bool)> {
        let (plugin, devices) = (self.plugin(), self.devices());
        let of_devices = names(&devices).into_iter().map(|name| (devices.join(name).join("data"), true));
        let drivers = names(&plugin).into_iter().map(|name| plugin.join(name)).filter(|dir| *dir != devices);
        let of_files = drivers.flat_map(|driver| {
            let hashes = names(&driver);
            hashes.into_iter().map(move |hash| (driver.join(hash), false))
        });
        let found = of_devices.chain(of_files);
        let read = found.filter_map(|(dir, block)| Some((VolumeRecord::read(&dir.join(RECORD_FILE))?, block)));
        read.filter(|(record, _)| record.is_ours()).collect()
    }

    /// Removes the pod's empty directories.
    pub(super) fn remove_empty_dirs(&self, uid: &str) {
        let pod = self.root.join("pods").join(uid);
        for dir in [FILESYSTEM_DIR, "volumes", BLOCK_DIR, "volumeDevices", ""] {
            drop(fs::remove_dir(pod.join(dir)));
        }
    }
}

fn names(dir: &Path) -> Vec<FileName> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// The volume handle of an inline ephemeral volume.
pub(super) fn inline_handle(uid: &str, volume: &str) -> String {
    format!("csi-{:x}", Sha256::digest(format!("{uid}{volume}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_match_the_kubelet_layout() {
        let all_paths = CsiPaths::new("/var/lib/kubelet".into());
        let record = VolumeRecord::for_test("pv", "h");
        let mount = all_paths.publish("u1", &record.name, false);
        assert_eq!(mount.target, Path::new("/var/lib/kubelet/pods/u1/volumes/kubernetes.io~csi/pv/mount"));
        assert_eq!(mount.record(), Path::new("/var/lib/kubelet/pods/u1/volumes/kubernetes.io~csi/pv/vol_data.json"));
        // The hash is that of `printf h | sha256sum`.
        let hash = "aaa9402664f1a41f40ebbc52c9993eb66aeb366602958fdfaa283b71e64db123";
        let staged = format!("/var/lib/kubelet/plugins/kubernetes.io/csi/d.example/{hash}/globalmount");
        assert_eq!(all_paths.stage(&record, false).target, Path::new(&staged));
        let device = "/var/lib/kubelet/plugins/kubernetes.io/csi/volumeDevices/publish/pv/u1";
        assert_eq!(all_paths.publish("u1", &record.name, true).target, Path::new(device));
    }

    #[test]
    fn staged_volumes_are_found_without_their_pods() {
        let dir = tempfile::tempdir().unwrap();
        let all_paths = CsiPaths::new(dir.path().to_owned());
        for (name, block, done) in [("files", false, "asked"), ("device", true, "asked"), ("others", false, "")] {
            let record = VolumeRecord { done: done.into(), ..VolumeRecord::for_test(name, name) };
            record.write(&all_paths.stage(&record, block).record).unwrap();
        }
        let found: Vec<_> =
            all_paths.staged().into_iter().map(|(record, block)| (record.name.to_string(), block)).collect();
        assert_eq!(found, [("device".to_owned(), true), ("files".to_owned(), false)]);
    }
}
