//! The PodTopologyLabels plugin: copies the node's region and zone labels to a pod, where its containers can read them.
//! Runs when a pod is created with a node name, and when it is bound.

use std::collections::BTreeMap;

use objects::status::Status;

use crate::state::ServerState;

const LABELS: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

/// The topology labels of a node.
pub(crate) fn node_labels(state: &ServerState, node: &str) -> Result<BTreeMap<String, String>, Status> {
    let Some(entry) = state.watch_cache.kind("nodes")?.get(node) else { return Ok(BTreeMap::new()) };
    let known = LABELS.into_iter().filter_map(|name| Some((name, entry.projection.labels.get(name)?)));
    Ok(known.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}
