//! Keeps an agent from changing which nodes serve load balancers. Such changes are ignored with a warning and not
//! rejected, because an agent sends its `--node-label` flags at every start and would otherwise fail to start.
//!
//! At registration the labels apply, as taints do. The exception is the first `enablelb` label in a cluster, which
//! would remove all load balancers from the other nodes. A server's node is not restricted: its machine has the CA key.

use k8s_openapi::api::core::v1::Node;
use objects::{status::Status, strategy::Draft};
use serde_json::Value;

use super::AdmissionContext;
use crate::persistence::cache::CacheEntry;

const ENABLED: &str = "svccontroller.k3s.cattle.io/enablelb";
const POOL: &str = "svccontroller.k3s.cattle.io/lbpool";
/// A node may add this label, which affects only itself, but may not remove it.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Undoes the changes to load balancer labels that the requesting node may not make.
pub(crate) fn mutate(review: &mut AdmissionContext<'_>, draft: &mut Draft) -> Result<(), Status> {
    let Some(node) = review.user.node_name() else { return Ok(()) };
    let object = draft.view()?;
    let ignored: Vec<&str> = match review.old {
        Some(old) => {
            let is_changed = |key: &&str| label(object, key) != label(old, key);
            let is_restricted = |key: &&str| *key != EXCLUDED || label(object, key).is_none();
            [ENABLED, POOL, EXCLUDED].into_iter().filter(is_changed).filter(is_restricted).collect()
        }
        None if label(object, ENABLED) == Some("true") && !is_any_enabled(review)? => vec![ENABLED],
        None => Vec::new(),
    };
    if ignored.is_empty() || review.api.config.store.members().iter().any(|known| known.member.name == node) {
        return Ok(());
    }
    let labels = draft.edit::<Node>()?.metadata.labels.get_or_insert_default();
    for key in ignored {
        match review.old.and_then(|old| label(old, key)) {
            Some(value) => labels.insert(key.to_owned(), value.into()),
            None => labels.remove(key),
        };
        if review.old.is_none() {
            tracing::warn!(node, label = key, "ignoring a label of a new node; set it with `kubectl label node`");
        }
        review.warnings.push(format!("ignoring the label {key}: only an administrator can change it"));
    }
    Ok(())
}

fn label<'v>(node: &'v Value, key: &str) -> Option<&'v str> {
    node["metadata"]["labels"][key].as_str()
}

fn is_any_enabled(review: &AdmissionContext<'_>) -> Result<bool, Status> {
    let is_enabled = |node: &CacheEntry| node.projection.labels.get(ENABLED).is_some_and(|value| value == "true");
    Ok(!review.api.watch_cache.kind("nodes")?.page("", "", 1, 0, is_enabled).entries.is_empty())
}
