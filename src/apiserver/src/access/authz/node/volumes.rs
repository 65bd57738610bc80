//! Local volumes and their snapshots: the node that one is labelled with has the data, and sees to it. It may watch these, and
//! write what `admission::node_restriction` lets through; of all others it sees nothing by this.

use objects::{local_volumes::NODE, snapshots, status::Status};

use super::Attributes;
use crate::stored::cache::Hub;

/// Whether the node looks after what the request is about.
pub(super) fn is_keeper(hub: &Hub, node: &str, wanted: &Attributes<'_>) -> Result<bool, Status> {
    let prefix = match (wanted.group, wanted.resource, wanted.subresource) {
        ("", "persistentvolumes", "") => "persistentvolumes",
        (snapshots::GROUP, "volumesnapshotcontents", "" | "status") => "snapshot.storage.k8s.io/volumesnapshotcontents",
        _ => return Ok(false),
    };
    match wanted.verb {
        "list" | "watch" => Ok(wanted.selected_node == node),
        "get" | "patch" | "update" if !wanted.name.is_empty() => {
            let found = hub.kind(prefix)?.get(wanted.name);
            Ok(found.is_some_and(|entry| entry.projection.labels.get(NODE).is_some_and(|keeper| keeper == node)))
        }
        _ => Ok(false),
    }
}

/// Whether a node narrows its lists of these by [`NODE`].
pub(crate) fn are_kept(group: &str, resource: &str) -> bool {
    matches!((group, resource), ("", "persistentvolumes") | (snapshots::GROUP, "volumesnapshotcontents"))
}
