//! Node access to local volumes and their snapshots. The node named in the label holds the data and manages the object.
//! It may watch these objects and make the changes that `admission::node_restriction` allows. A node may also get a
//! static `local` volume whose node affinity selects it, so that it can check a backup's request while no pod runs.

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use objects::{local_volumes::NODE, replicated_volumes, selector::node_selector_matches, snapshots, status::Status};

use super::Attributes;
use crate::persistence::cache::WatchCache;

/// The labels that name a node that holds the data.
pub(crate) const NODE_LABELS: [&str; 3] =
    [NODE, replicated_volumes::NODE_LABELS[0], replicated_volumes::NODE_LABELS[1]];

/// Whether the request is for local volumes or snapshots that the node manages.
pub(super) fn is_managed_by_node(
    watch_cache: &WatchCache,
    node: &str,
    attributes: &Attributes<'_>,
) -> Result<bool, Status> {
    let prefix = match (attributes.group, attributes.resource, attributes.subresource) {
        ("", "persistentvolumes", "") => "persistentvolumes",
        (snapshots::GROUP, "volumesnapshotcontents", "" | "status") => "snapshot.storage.k8s.io/volumesnapshotcontents",
        _ => return Ok(false),
    };
    match attributes.verb {
        "list" | "watch" => Ok(attributes.selected_node == node),
        "get" | "patch" | "update" if !attributes.name.is_empty() => {
            let found = watch_cache.kind(prefix)?.get(attributes.name);
            Ok(found.is_some_and(|entry| {
                NODE_LABELS.iter().any(|label| entry.projection.labels.get(label).is_some_and(|owner| owner == node))
            }))
        }
        _ => Ok(false),
    }
}

/// Whether the named PersistentVolume is a `local` volume with a PVC, and its node affinity selects the node.
pub(super) fn is_on_node(watch_cache: &WatchCache, node: &str, volume: &str) -> Result<bool, Status> {
    let (Some(volume), Some(node)) =
        (watch_cache.kind("persistentvolumes")?.get(volume), watch_cache.kind("nodes")?.get(node))
    else {
        return Ok(false);
    };
    let spec = volume.typed::<PersistentVolume>()?.spec.filter(|spec| spec.local.is_some() && spec.claim_ref.is_some());
    let Some(required) = spec.and_then(|spec| spec.node_affinity?.required) else { return Ok(false) };
    let node: Node = node.typed()?;
    Ok(node_selector_matches(&required, &node))
}

/// Whether nodes list this resource with a selector on one of the [`NODE_LABELS`].
pub(crate) fn is_selected_by_node_label(group: &str, resource: &str) -> bool {
    matches!((group, resource), ("", "persistentvolumes") | (snapshots::GROUP, "volumesnapshotcontents"))
}
