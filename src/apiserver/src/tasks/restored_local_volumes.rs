//! Corrects the objects of local volumes after a restore of the datastore, before the API serves them.
//!
//! Invariant: no operation that was in progress in the snapshot deletes data. It may have been completed or undone
//! since, and its directory may now hold the only copy of newer data.

use std::collections::HashSet;
use std::sync::Arc;

use objects::local_volumes::{MAINTENANCE, MOVE, PROVISIONED_BY, PROVISIONER, RESTORED, RETAINED, SIZE};
use objects::replicated_volumes::CONVERTED_FROM;
use objects::{status::Status, strategy::Part};
use serde_json::Value;

use crate::{admission::Api, tasks::writer::LoopbackWriter, verbs::rest::update::UpdateMode};

const VOLUMES: &str = "persistentvolumes";
const CLAIMS: &str = "persistentvolumeclaims";

/// Changes only objects that were last written before a restore, so an interrupted run continues at the next start.
pub(super) async fn correct(api: &Arc<Api>) -> Result<(), Status> {
    let Some(last_restored) = api.config.store.revision().checked_sub(storage::archive::SKIPPED_REVISIONS) else {
        return Ok(());
    };
    let list = |kind| api.watch_cache.kind(kind).map(|cache| cache.list("", |entry| !entry.undecryptable).entries);
    let writer = LoopbackWriter::new(api);

    let mut live_claims = HashSet::new();
    for entry in list(CLAIMS)? {
        let claim = entry.decode()?;
        let is_restored = entry.revision <= last_restored;
        if is_restored && is_terminating(&claim) {
            continue;
        }
        live_claims.extend(claim["metadata"]["uid"].as_str().map(str::to_owned));

        if is_restored && claim["status"]["phase"] == "Pending" {
            let target = ("v1", CLAIMS, entry.name());
            writer.try_update_in(entry.namespace(), target, Part::Main, UpdateMode::Direct, marked).await?;
        }
    }

    for entry in list(VOLUMES)?.iter().filter(|entry| entry.revision <= last_restored) {
        let volume = entry.decode()?;
        if corrected(&volume, &live_claims) != volume {
            // After this write, the volume no longer counts as restored.
            let change = |volume: &Value| super::restored_volumes::marked(&corrected(volume, &live_claims));
            writer.try_update(("v1", VOLUMES, entry.name()), Part::Main, UpdateMode::Direct, change).await?;
        }
    }
    api.watch_cache.linearize().await?;
    Ok(())
}

fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

fn marked(object: &Value) -> Value {
    let mut new = object.clone();
    new["metadata"]["annotations"][RESTORED] = "true".into();
    new
}

/// `live_claims` has the UIDs of the PVCs that were not being deleted.
fn corrected(volume: &Value, live_claims: &HashSet<String>) -> Value {
    let annotations = &volume["metadata"]["annotations"];
    let is_local = annotations[PROVISIONED_BY] == PROVISIONER;
    let mut new = if is_local && annotations[SIZE].is_null() { marked(volume) } else { volume.clone() };

    let is_released = volume["spec"]["claimRef"]["uid"].as_str().is_some_and(|uid| !live_claims.contains(uid));
    let deletes = volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete";
    if is_local && deletes && (is_released || is_terminating(volume)) {
        let reason = "the volume was being deleted in a restored snapshot, and its directory may have newer data";
        new["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
        new["metadata"]["annotations"][RETAINED] = reason.into();
    }

    if annotations[MAINTENANCE].as_str().is_some_and(|reason| !reason.is_empty()) {
        let name = volume["metadata"]["name"].as_str().unwrap_or_default();
        let reason = format!(
            "it was being moved, restored or converted in a restored snapshot; check with `rk volume ls` that no \
             other directory has newer data, then run `kubectl annotate pv {name} {MAINTENANCE}-`"
        );
        new["metadata"]["annotations"][MAINTENANCE] = reason.into();
    }

    // Each names a directory that a command deletes.
    if let Some(annotations) = new.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.remove(MOVE);
        annotations.remove(CONVERTED_FROM);
    }
    new
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn volume(claim: &str) -> Value {
        json!({"metadata": {"name": "v", "annotations": {PROVISIONED_BY: PROVISIONER, SIZE: "1Gi"}},
               "spec": {"claimRef": {"uid": claim}, "persistentVolumeReclaimPolicy": "Delete"}})
    }

    fn restore(volume: &Value) -> Value {
        corrected(volume, &["live".to_owned()].into())
    }

    #[test]
    fn retains_only_local_volumes_that_were_being_deleted() {
        let mut terminating = volume("live");
        terminating["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        for volume in [terminating, volume("deleted")] {
            assert_eq!(restore(&volume)["spec"]["persistentVolumeReclaimPolicy"], "Retain");
        }

        let mut foreign = volume("deleted");
        foreign["metadata"] = json!({"name": "v"});
        for volume in [foreign, volume("live")] {
            assert_eq!(restore(&volume), volume);
        }
    }

    #[test]
    fn drops_the_plans_of_commands_but_keeps_pods_waiting() {
        let mut moving = volume("live");
        for name in [MOVE, CONVERTED_FROM, MAINTENANCE] {
            moving["metadata"]["annotations"][name] = json!("old");
        }

        let restored = restore(&moving);
        let annotations = &restored["metadata"]["annotations"];
        assert!(annotations[MOVE].is_null() && annotations[CONVERTED_FROM].is_null());
        assert!(annotations[MAINTENANCE].as_str().unwrap().contains("restored snapshot"));
    }
}
