//! PodTopologyLabels: a pod says in which region and zone it is as soon as it has a node, and its containers can read that from its
//! labels. Nodes are asked when a pod is made with one, and when it is bound to one.

use std::collections::BTreeMap;

use objects::status::Status;
use serde_json::{Value, json};

use crate::{plain::encoded::metadata_mut, state::State};

const LABELS: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

/// What a node says of its place.
pub(crate) fn of_node(state: &State, node: &str) -> Result<BTreeMap<String, String>, Status> {
    let Some(entry) = state.hub.kind("nodes")?.get(node) else { return Ok(BTreeMap::new()) };
    let known = LABELS.into_iter().filter_map(|name| entry.projection.labels.get_key_value(name));
    Ok(known.map(|(name, value)| (name.clone(), value.clone())).collect())
}

/// Gives a new pod what `node` says of its place. Labels that the pod has already stay as they are.
pub(crate) fn label(state: &State, pod: &mut Value, node: &str) -> Result<(), Status> {
    let labels = of_node(state, node)?;
    if labels.is_empty() {
        return Ok(());
    }
    let own = metadata_mut(pod).entry("labels").or_insert_with(|| json!({}));
    if let Some(own) = own.as_object_mut() {
        for (name, value) in labels {
            own.entry(name).or_insert_with(|| value.into());
        }
    }
    Ok(())
}
