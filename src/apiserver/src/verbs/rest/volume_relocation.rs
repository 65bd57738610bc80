//! The node affinity and the path of a PersistentVolume are immutable, as upstream. The exception is a local volume
//! under maintenance, so that a move or restore can point it to another node with one atomic write. The node affinity
//! of a replicated volume follows its replicas. Under maintenance, either kind of volume can become the other.

use objects::local_volumes::{MAINTENANCE, MOVE, PROVISIONED_BY, PROVISIONER, SIZE, SOURCE};
use objects::replicated_volumes;
use objects::shared_volumes::{self, Access};
use serde_json::Value;

use crate::access::{authn::User, authz::Attributes};

const LOCATION_FIELDS: [&str; 3] = ["/spec/nodeAffinity/required", "/spec/local/path", "/spec/hostPath/path"];
/// The annotations and labels that decide which directory a node reads, writes or deletes. `rk volume move` writes the
/// last one.
const PATH_ANNOTATIONS: [&str; 12] = [
    SIZE,
    shared_volumes::EXPORTED,
    shared_volumes::VIEW_TARGET,
    Access::ReadOnly.annotation(),
    Access::ReadWrite.annotation(),
    replicated_volumes::NODE_LABELS[0],
    replicated_volumes::NODE_LABELS[1],
    SOURCE,
    replicated_volumes::RECORD,
    replicated_volumes::CONVERTED_FROM,
    replicated_volumes::RETIRED,
    MOVE,
];

/// The object to validate an update against: `old` with the location of `new`. `None` unless `old` is under maintenance
/// and its location changes.
pub(super) fn baseline(old: &Value, new: &Value) -> Option<Value> {
    let annotations = &old["metadata"]["annotations"];
    let is_replicated =
        |object: &Value| object["metadata"]["annotations"][PROVISIONED_BY] == replicated_volumes::PROVISIONER;
    let is_in_maintenance = annotations[MAINTENANCE].as_str().is_some_and(|reason| !reason.is_empty());

    if is_replicated(old) {
        let mut baseline = old.clone();
        baseline["spec"]["nodeAffinity"] = new["spec"]["nodeAffinity"].clone();
        if is_in_maintenance && new["metadata"]["annotations"][PROVISIONED_BY] == PROVISIONER {
            baseline["spec"]["local"] = new["spec"]["local"].clone();
        }
        return (baseline != *old).then_some(baseline);
    }
    if annotations[PROVISIONED_BY] != PROVISIONER || !is_in_maintenance {
        return None;
    }
    let mut baseline = old.clone();
    if is_replicated(new) {
        baseline["spec"].as_object_mut()?.remove("hostPath");
        baseline["spec"]["local"] = new["spec"]["local"].clone();
    }
    for field in LOCATION_FIELDS {
        if let (Some(before), Some(after)) = (baseline.pointer_mut(field), new.pointer(field)) {
            before.clone_from(after);
        }
    }
    (baseline != *old).then_some(baseline)
}

/// Whether the update changes an annotation that selects files on a node. NodeRestriction checks the changes of nodes.
pub(super) fn selects_files(user: &User, old: &Value, new: &Value) -> bool {
    user.node_name().is_none() && changes_path_annotation(old, new)
}

/// A label of the same name counts too, because nodes read it if the annotation is missing.
fn changes_path_annotation(old: &Value, new: &Value) -> bool {
    let differs = |map: &str, name: &str| old["metadata"][map][name] != new["metadata"][map][name];
    PATH_ANNOTATIONS.iter().any(|name| differs("annotations", name) || differs("labels", name))
}

/// Choosing a volume's path gives access to the host, so it needs the permission to create a volume with that path.
pub(super) fn permission(user: &User) -> Attributes<'_> {
    Attributes { verb: "create", version: "v1", resource: "persistentvolumes", ..Attributes::for_user(user) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_location_of_a_local_volume_under_maintenance_may_change() {
        let volume = |provisioner: &str, reason: &str, location: &str, mode: &str| {
            json!({"metadata": {"annotations": {PROVISIONED_BY: provisioner, MAINTENANCE: reason}},
                   "spec": {"hostPath": {"path": location}, "nodeAffinity": {"required": location}, "volumeMode": mode}})
        };
        let new = volume(PROVISIONER, "move", "b", "Block");
        let allowed = baseline(&volume(PROVISIONER, "move", "a", "Filesystem"), &new);
        assert_eq!(allowed, Some(volume(PROVISIONER, "move", "b", "Filesystem")));
        assert_eq!(baseline(&volume(PROVISIONER, "", "a", "Filesystem"), &new), None);
        assert_eq!(baseline(&new, &new), None);
        assert_eq!(baseline(&volume("other", "move", "a", "Filesystem"), &new), None);
    }

    #[test]
    fn the_data_source_and_the_plan_of_a_move_select_files() {
        let with = |map: &str, name: &str| json!({"metadata": {map: {name: "etc"}}});
        let old = with("annotations", MAINTENANCE);
        assert!(changes_path_annotation(&old, &with("annotations", SOURCE)));
        assert!(changes_path_annotation(&old, &with("labels", SOURCE)));
        assert!(changes_path_annotation(&with("labels", replicated_volumes::NODE_LABELS[1]), &old));
        assert!(changes_path_annotation(&with("annotations", SIZE), &old));
        assert!(changes_path_annotation(&old, &with("annotations", replicated_volumes::RETIRED)));
        assert!(changes_path_annotation(&old, &with("annotations", MOVE)));
        assert!(!changes_path_annotation(&old, &with("annotations", "example.com/owner")));
    }

    #[test]
    fn a_replicated_volume_becomes_local_only_under_maintenance() {
        let volume = |provisioner: &str, reason: &str, path: &str| {
            json!({"metadata": {"annotations": {PROVISIONED_BY: provisioner, MAINTENANCE: reason}},
                   "spec": {"local": {"path": path}, "nodeAffinity": {}}})
        };
        let replicated = |reason, path| volume(replicated_volumes::PROVISIONER, reason, path);
        let local = volume(PROVISIONER, "", "/data");

        assert_eq!(baseline(&replicated("convert", "/dev/drbd1"), &local), Some(replicated("convert", "/data")));
        assert_eq!(baseline(&replicated("", "/dev/drbd1"), &local), None);
        assert_eq!(baseline(&replicated("convert", "/dev/drbd1"), &replicated("", "/data")), None);
    }
}
