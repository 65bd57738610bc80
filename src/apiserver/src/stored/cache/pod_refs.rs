//! What pods refer to: the objects a node may read because a pod bound to it uses them. Asked by the node authorizer
//! and by the service account admission.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
pub(crate) use objects::references::names;
use objects::{pods::is_mirror, quota, status::Status};

use crate::stored::cache::{Entry, Hub};

/// The kinds of what pods refer to.
const RESOURCES: [&str; 5] = ["secrets", "configmaps", "serviceaccounts", "persistentvolumeclaims", "resourceclaims"];

/// What requests are judged by in pods that are there. It is taken from each once and kept beside it: whatever a node asks for one
/// of its pods, all of them are looked at, and so are those of a namespace with quotas for each new one.
#[derive(Debug)]
pub(crate) struct Digest {
    pub(crate) quota: quota::Extract,
    is_mirror: bool,
    /// In the order of [`RESOURCES`].
    names: [Vec<String>; RESOURCES.len()],
}

impl Digest {
    pub(crate) fn of(pod: &Pod) -> Digest {
        let names = RESOURCES.map(|resource| names(pod, resource));
        Digest { quota: quota::Extract::of(pod), is_mirror: is_mirror(pod), names }
    }

    /// Names of the objects of `resource` in its namespace that the pod uses.
    pub(crate) fn names(&self, resource: &str) -> &[String] {
        let place = RESOURCES.iter().position(|known| *known == resource);
        place.map(|place| self.names[place].as_slice()).unwrap_or_default()
    }

    fn uses(&self, resource: &str, name: &str) -> bool {
        self.names(resource).iter().any(|used| used == name)
    }
}

/// The pods, of one namespace or of all, that give a node access to what they refer to. Those that it has made itself
/// give none.
pub(crate) fn on_node(hub: &Hub, node: &str, namespace: &str) -> Result<Vec<Arc<Entry>>, Status> {
    let mut bound = hub.kind("pods")?.on_node(node);
    bound.retain(|entry| namespace.is_empty() || entry.namespace() == namespace);
    // Looked into when the cache is free for others again.
    bound.retain(|entry| entry.pod().is_some_and(|pod| !pod.is_mirror));
    Ok(bound)
}

/// Whether the pod is in the cache, and bound to the node.
pub(crate) fn is_on_node(hub: &Hub, node: &str, namespace: &str, name: &str) -> Result<bool, Status> {
    let pods = hub.kind("pods")?;
    let Some(position) = pods.projector().position("spec.nodeName") else { return Ok(false) };
    let pod = pods.get_in(namespace, name);
    Ok(pod.is_some_and(|pod| pod.projection.fields.get(position).is_some_and(|at| &**at == node)))
}

/// Whether a pod uses the object `name` of `resource` in its namespace.
pub(crate) fn uses(pod: &Entry, resource: &str, name: &str) -> bool {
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
        let pod = Digest::of(&pod);
        assert!(pod.uses("secrets", "pull") && pod.uses("secrets", "env") && !pod.uses("secrets", "other"));
        assert!(pod.uses("configmaps", "kube-root-ca.crt") && !pod.uses("pods", "p"));
        assert!(pod.uses("persistentvolumeclaims", "claim") && pod.uses("persistentvolumeclaims", "p-e"));
        assert!(pod.uses("serviceaccounts", "sa"));
    }

    #[test]
    fn a_claim_that_only_the_status_names_is_not_used() {
        let uses = |claims: serde_json::Value| {
            let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [], "resourceClaims": claims},
                "status": {"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "p-gpu-x"}]}});
            Digest::of(&serde_json::from_value(pod).unwrap()).uses("resourceclaims", "p-gpu-x")
        };
        assert!(uses(json!([{"name": "gpu", "resourceClaimTemplateName": "t"}])));
        assert!(!uses(json!([])));
    }
}
