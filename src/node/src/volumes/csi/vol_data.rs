//! A CSI volume's record on disk, the kubelet's `vol_data.json`. It has enough to tear the volume down after a crash.
//! The record is written before the driver is called, and removed after the driver has undone its work.

use std::path::Path;
use std::{fs, io};

use runtime::block_in_place;
use serde::{Deserialize, Serialize};

use crate::file_name::FileName;

pub(super) const EPHEMERAL: &str = "Ephemeral";
pub(super) const PERSISTENT: &str = "Persistent";
pub(super) const PENDING: &str = "asked";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VolumeRecord {
    #[serde(rename = "specVolID")]
    pub(super) name: FileName,
    #[serde(default, rename = "volumeHandle")]
    pub(super) handle: String,
    #[serde(rename = "driverName")]
    pub(super) driver: FileName,
    #[serde(default, rename = "nodeName")]
    pub(super) node: String,
    /// Empty if the volume needs no attachment.
    #[serde(default, rename = "attachmentID")]
    pub(super) attachment: String,
    #[serde(default, rename = "volumeLifecycleMode")]
    pub(super) lifecycle: String,
    /// Specific to rk: the UID of the VolumeAttachment that the driver was called with. Empty if there is none, or if
    /// an older version wrote the record.
    #[serde(default, rename = "rk.io/attachment-uid", skip_serializing_if = "String::is_empty")]
    pub(super) attached_as: String,
    /// Specific to rk: [`PENDING`] at first, and the [`mount_epoch`] once the driver has succeeded. Empty if another
    /// kubelet wrote the record.
    #[serde(default, rename = "rk.io/done", skip_serializing_if = "String::is_empty")]
    pub(super) done: String,
}

impl VolumeRecord {
    /// Another kubelet may use or have used the same directory. rk must not unmount its volumes.
    pub(super) fn is_ours(&self) -> bool {
        !self.done.is_empty()
    }

    /// Whether the volume was detached and attached again since this record was written. The old staging mount then
    /// refers to a disk that is gone.
    pub(super) fn is_outdated(&self, now: &VolumeRecord) -> bool {
        let is_known = !self.attached_as.is_empty() && !now.attached_as.is_empty();
        is_known && self.attached_as != now.attached_as
    }

    /// `None` if the record is missing or invalid. Drivers can write to its directory.
    pub(super) fn read(path: &Path) -> Option<VolumeRecord> {
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }

    #[cfg(test)]
    pub(super) fn for_test(name: &str, handle: &str) -> VolumeRecord {
        let fields = serde_json::json!({"specVolID": name, "driverName": "d.example", "volumeHandle": handle});
        serde_json::from_value(fields).unwrap()
    }

    /// Writes the record atomically and durably.
    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        let content = serde_json::to_vec(self)?;
        block_in_place::run(|| {
            durable::create_dir_all_with_mode(path.parent().unwrap_or(path), 0o750)?;
            durable::replace_via(&path.with_extension("tmp"), path, &content)
        })
    }
}

/// Identifies the mounts that this process sees. It changes when the host reboots, or when the container that runs rk
/// restarts.
pub(super) fn mount_epoch() -> String {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let mounts = fs::read_link("/proc/self/ns/mnt").unwrap_or_default();
    format!("{} {}", boot.trim(), mounts.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_another_attachment_is_outdated() {
        let record = |uid: &str| VolumeRecord { attached_as: uid.to_owned(), ..VolumeRecord::for_test("pv", "h") };
        assert!(record("a").is_outdated(&record("b")) && !record("a").is_outdated(&record("a")));
        assert!(!record("").is_outdated(&record("b")), "an earlier version did not write it down");
        assert!(!record("a").is_outdated(&record("")), "it needs no attachment any more");
    }

    #[test]
    fn records_use_the_kubelet_format() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/vol_data.json");
        let theirs = r#"{"attachmentID":"csi-1","driverName":"d","nodeName":"n","specVolID":"pv","volumeHandle":"h","volumeLifecycleMode":"Persistent"}"#;
        let record: VolumeRecord = serde_json::from_str(theirs).unwrap();
        record.write(&path).unwrap();
        let ours: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        assert_eq!(ours, serde_json::from_str::<serde_json::Value>(theirs).unwrap());
        assert_eq!(VolumeRecord::read(&path), Some(record));
        fs::write(&path, "{\"driverNa").unwrap();
        assert_eq!(VolumeRecord::read(&path), None);
    }

    #[test]
    fn a_record_with_a_path_in_a_name_is_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("vol_data.json");
        for (name, driver) in [("/etc", "d"), ("pv", "../../x"), ("", "d"), ("pv", "")] {
            fs::write(&path, serde_json::json!({"specVolID": name, "driverName": driver}).to_string()).unwrap();
            assert_eq!(VolumeRecord::read(&path), None, "{name} {driver}");
        }
    }
}
