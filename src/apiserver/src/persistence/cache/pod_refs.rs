//! The objects that pods reference, which a node may read if the pod is bound to it. Used by the Node authorizer and
//! the ServiceAccount admission plugin.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
pub(crate) use objects::references::names;
use objects::{pods::is_mirror, quota, status::Status};

use crate::persistence::cache::{CacheEntry, WatchCache};

/// The resources that pods can reference.
const RESOURCES: [&str; 5] = ["secrets", "configmaps", "serviceaccounts", "persistentvolumeclaims", "resourceclaims"];

/// The parts of a pod that authorization and quota need. It is computed once and cached, because a node's request scans
/// all of that node's pods, and each new pod in a namespace with quotas scans that namespace's.
#[derive(Debug)]
pub(crate) struct PodSummary {
    pub(crate) quota: quota::Extract,
    is_mirror: bool,
    /// In the order of [`RESOURCES`].
    names: [Vec<String>; RESOURCES.len()],
}

impl PodSummary {
    pub(crate) fn from_pod(pod: &Pod) -> PodSummary {
        let names = RESOURCES.map(|resource| names(pod, resource));
        PodSummary { quota: quota::Extract::of(pod), is_mirror: is_mirror(pod), names }
    }

    /// Returns the names of the `resource` objects in its namespace that the pod references.
    pub(crate) fn names(&self, resource: &str) -> &[String] {
        let index = RESOURCES.iter().position(|known| *known == resource);
        index.map(|index| self.names[index].as_slice()).unwrap_or_default()
    }

    fn uses(&self, resource: &str, name: &str) -> bool {
        self.names(resource).iter().any(|used| used == name)
    }
}

/// The pods, in one namespace or all, whose references the node may read. Mirror pods, which the node creates itself,
/// grant nothing.
pub(crate) fn on_node(watch_cache: &WatchCache, node: &str, namespace: &str) -> Result<Vec<Arc<CacheEntry>>, Status> {
    let mut bound = watch_cache.kind("pods")?.on_node(node);
    bound.retain(|entry| namespace.is_empty() || entry.namespace() == namespace);
    // Decode the pods after the cache lock is released.
    bound.retain(|entry| entry.pod().is_some_and(|pod| !pod.is_mirror));
    Ok(bound)
}

/// Whether the pod is in the cache, and bound to the node.
pub(crate) fn is_on_node(watch_cache: &WatchCache, node: &str, namespace: &str, name: &str) -> Result<bool, Status> {
    let pods = watch_cache.kind("pods")?;
    let Some(position) = pods.projector().position("spec.nodeName") else { return Ok(false) };
    let pod = pods.get_in(namespace, name);
    Ok(pod.is_some_and(|pod| pod.projection.fields.get(position) == Some(node)))
}

/// Whether a pod uses the object `name` of `resource` in its namespace.
pub(crate) fn uses(pod: &CacheEntry, resource: &str, name: &str) -> bool {
    pod.pod().is_some_and(|pod| pod.uses(resource, name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn finds_references_in_env_and_volumes() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": {
        "serviceAccountName": "sa",
        "imagePullSecrets": [{"name": "pull"}],
        "containers": [{"name": "c", "envFrom": [{"secretRef": {"name": "env"}}]}],
        "volumes": [
            {"name": "v", "projected": {"sources": [{"configMap": {"name": "kube-root-ca.crt"}}]}},
            {"name": "e", "ephemeral": {}},
            {"name": "d", "persistentVolumeClaim": {"claimName": "claim"}}
        ]}}))
        .unwrap();
        let pod = PodSummary::from_pod(&pod);
        assert!(pod.uses("secrets", "pull") && pod.uses("secrets", "env") && !pod.uses("secrets", "other"));
        assert!(pod.uses("configmaps", "kube-root-ca.crt") && !pod.uses("pods", "p"));
        assert!(pod.uses("persistentvolumeclaims", "claim") && pod.uses("persistentvolumeclaims", "p-e"));
        assert!(pod.uses("serviceaccounts", "sa"));
    }

    #[test]
    fn ignores_claim_named_only_in_status() {
        let uses = |claims: serde_json::Value| {
            let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [], "resourceClaims": claims},
                "status": {"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "p-gpu-x"}]}});
            PodSummary::from_pod(&serde_json::from_value(pod).unwrap()).uses("resourceclaims", "p-gpu-x")
        };
        assert!(uses(json!([{"name": "gpu", "resourceClaimTemplateName": "t"}])));
        assert!(!uses(json!([])));
    }
}
