//! Each volume's last good backup, as a JSON array in the status ConfigMap. `rk status`, the dashboard and the state
//! metrics read it.

use super::catalog::Backup;
use super::manifest::VolumeRecord;
use super::status::Status;
use super::volume_backup::Records;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

const VOLUMES: &str = "volumes";
/// The number of volumes that did not fit.
const VOLUMES_OMITTED: &str = "volumesOmitted";
/// A ConfigMap holds 1 MiB.
const MAX_BYTES: usize = 768 << 10;
const MAX_ERROR_CHARS: usize = 300;
/// The length of the IDs that `rk backup list` prints.
const ID_CHARS: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct VolumeStatus {
    /// The name of the PersistentVolume.
    pub(super) name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    claim: Option<String>,
    /// The newest backup that has a good copy.
    #[serde(rename = "lastBackupID", skip_serializing_if = "Option::is_none")]
    pub(super) last_backup_id: Option<String>,
    /// When that backup started.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_backup_time: Option<String>,
    /// Why the last backup failed to save the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// Why backups do not save this kind of volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    unsupported: Option<String>,
}

/// The volumes of the backup `id`, with the failed ones first. `earlier` has each volume's newest copy before it.
pub(super) fn after_backup(
    records: &Records,
    id: &str,
    time: Timestamp,
    earlier: &HashMap<String, Backup>,
) -> Vec<VolumeStatus> {
    let status = |record: &VolumeRecord, is_supported: bool| {
        let copy = match record.snapshot {
            Some(_) => Some((id, time)),
            None => earlier.get(&record.name).map(|backup| (backup.id.as_str(), backup.time)),
        };
        let reason: Option<String> = record.error.as_ref().map(|error| error.chars().take(MAX_ERROR_CHARS).collect());
        let (error, unsupported) = if is_supported { (reason, None) } else { (None, reason) };
        VolumeStatus {
            name: record.name.clone(),
            namespace: record.namespace.clone(),
            claim: record.claim.clone(),
            last_backup_id: copy.map(|(id, _)| id.chars().take(ID_CHARS).collect()),
            last_backup_time: copy.map(|(_, time)| format!("{time:.0}")),
            error,
            unsupported,
        }
    };
    let supported = records.volumes.iter().map(|record| status(record, true));
    let mut all: Vec<_> = supported.chain(records.unsupported.iter().map(|record| status(record, false))).collect();
    all.sort_by_key(|volume| volume.error.is_none());
    all
}

/// Stores as many volumes as fit.
pub(super) fn set(status: &mut Status, volumes: &[VolumeStatus]) {
    status.remove(&[VOLUMES, VOLUMES_OMITTED]);
    let stored = store(status, volumes);
    if stored < volumes.len() {
        status.set(VOLUMES_OMITTED, &(volumes.len() - stored).to_string());
    }
}

fn store(status: &mut Status, volumes: &[VolumeStatus]) -> usize {
    let mut bytes = 0;
    let encoded = volumes.iter().filter_map(|volume| serde_json::to_string(volume).ok());
    let fitting = encoded.take_while(|text| {
        bytes += text.len() + 2;
        bytes <= MAX_BYTES
    });
    let lines: Vec<_> = fitting.collect();
    if !lines.is_empty() {
        status.set(VOLUMES, &format!("[{}]", lines.join(",\n")));
    }
    lines.len()
}

/// Stops reporting deleted backups as a volume's last one.
pub(super) fn forget(status: &mut Status, deleted: &[Backup]) {
    let mut volumes: Vec<VolumeStatus> =
        status.get(VOLUMES).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    for volume in &mut volumes {
        if volume.last_backup_id.take_if(|id| deleted.iter().any(|backup| backup.short_id() == *id)).is_some() {
            volume.last_backup_time = None;
        }
    }
    store(status, &volumes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(name: &str, error: Option<&str>) -> VolumeRecord {
        let (snapshot, error) = (error.is_none().then(String::new), error.map(str::to_owned));
        VolumeRecord { name: name.to_owned(), snapshot, error, ..VolumeRecord::default() }
    }

    #[test]
    fn a_failed_volume_shows_its_earlier_copy_until_that_is_deleted() {
        let volumes = vec![record("good", None), record("bad", Some("offline"))];
        let records = Records { volumes, unsupported: vec![record("nfs", Some("NFS"))] };
        let old = Backup { id: "0123456789".into(), ..Backup::default() };
        let (time, earlier) = ("2026-03-01T00:00:00.5Z".parse().unwrap(), HashMap::from([("bad".into(), old.clone())]));
        let mut status = Status::default();
        set(&mut status, &after_backup(&records, "abcdef0123", time, &earlier));
        let expected = r#"[{"name":"bad","lastBackupID":"01234567","lastBackupTime":"1970-01-01T00:00:00Z","error":"offline"},
{"name":"good","lastBackupID":"abcdef01","lastBackupTime":"2026-03-01T00:00:00Z"},
{"name":"nfs","unsupported":"NFS"}]"#;
        assert_eq!(status.get(VOLUMES), Some(expected));
        forget(&mut status, &[old]);
        assert!(status.get(VOLUMES).unwrap().starts_with(r#"[{"name":"bad","error":"offline"},"#));
    }

    #[test]
    fn volumes_that_do_not_fit_are_counted() {
        let volume = VolumeStatus { name: "v".repeat(250), ..VolumeStatus::default() };
        let mut status = Status::default();
        set(&mut status, &vec![volume; 5000]);
        let text = status.get(VOLUMES).unwrap();
        let stored = serde_json::from_str::<Vec<VolumeStatus>>(text).unwrap().len();
        assert!(text.len() <= MAX_BYTES && status.get(VOLUMES_OMITTED) == Some(&(5000 - stored).to_string()));
    }
}
