//! Warns if the newest copy of a static volume may be that of an empty disk. Unlike a provisioned volume, a static one
//! does not keep its pods waiting on a new machine. They start without their data, and the next backup saves that.

use super::report;
use super::selection::Selection;
use super::source::{Backups, VolumeCopy};
use crate::repository::manifest::VolumeRecord;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use objects::local_volumes::is_local;
use objects::replicated_volumes::is_replicated;

/// Blocking.
pub(super) fn warn(backups: &Backups, selections: &[Selection], nodes: &[Node]) {
    let claims = selections
        .iter()
        .flat_map(|selection| &selection.claims)
        .filter(|claim| !is_local(&claim.volume) && !is_replicated(&claim.volume));
    let mut open: Vec<_> = claims.filter_map(|claim| Some((claim, claim.data.as_ref()?))).collect();
    // A damaged older backup must not stop the restore.
    let mut history = backups.history().into_iter().flatten().flatten();
    while !open.is_empty()
        && let Some((backup, manifest)) = history.next()
    {
        open.retain(|(claim, copy)| {
            let node = nodes.iter().find(|node| node.metadata.name.as_ref() == Some(&copy.record.node));
            let joined = node.and_then(|node| node.metadata.creation_timestamp.as_ref()).map(|time| time.0);
            let is_found = manifest.volumes.iter().any(|record| is_of_earlier_disk(record, backup.time, copy, joined));
            if is_found {
                report(&format!(
                    "warning: volume {claim} got another PersistentVolume or machine after backup {} from {:.0}. If its \
                     pods have started on an empty disk since, restore that backup instead of \"latest\"",
                    backup.short_id(),
                    backup.time
                ));
            }
            !is_found
        });
    }
}

/// Whether `record`, from `time`, has data of the same PVC from before a change of its disk. `joined` is when the node of
/// `copy` was created.
fn is_of_earlier_disk(record: &VolumeRecord, time: Timestamp, copy: &VolumeCopy, joined: Option<Timestamp>) -> bool {
    let newest = &copy.record;
    let has_changed = (&record.name, &record.node) != (&newest.name, &newest.node)
        || joined.is_some_and(|joined| (time..copy.time).contains(&joined));
    let is_same_claim = (&record.namespace, &record.claim) == (&newest.namespace, &newest.claim);
    is_same_claim && record.snapshot.is_some() && time < copy.time && has_changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_a_copy_from_before_a_new_volume_or_machine() {
        let record = |name: &str, claim: &str| VolumeRecord {
            name: name.to_owned(),
            claim: Some(claim.to_owned()),
            snapshot: Some(String::new()),
            ..VolumeRecord::default()
        };
        let at = |second| Timestamp::from_second(second).unwrap();
        let copy = VolumeCopy { record: record("disk", "data"), backup: String::new(), time: at(30) };
        for (name, claim, joined, expected) in [
            ("disk", "data", 5, false),
            ("disk", "data", 20, true),
            ("disk", "data", 40, false),
            ("old-disk", "data", 5, true),
            ("old-disk", "other", 20, false),
        ] {
            let is_found = is_of_earlier_disk(&record(name, claim), at(10), &copy, Some(at(joined)));
            assert_eq!(is_found, expected, "{name} {claim} {joined}");
        }
    }
}
