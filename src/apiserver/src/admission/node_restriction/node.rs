//! Restricts a node's writes to Nodes: only its own, and no field that affects scheduling, routing or garbage
//! collection.

use serde_json::Value;

use super::{AdmissionContext, AdmissionOperation, is_unchanged};

/// The reason to deny `node`'s write to the Node called `name`, if any.
pub(super) fn denial_reason(
    review: &AdmissionContext<'_>,
    node: &str,
    name: &str,
    object: Option<&Value>,
) -> Option<String> {
    if name != node {
        return Some(format!("node {node:?} is not allowed to modify node {name:?}"));
    }
    if review.operation == AdmissionOperation::Delete {
        return None;
    }
    // All hosts route to the pod CIDR. Upstream leaves this to validation, which accepts any CIDR if none was set.
    if !is_unchanged(review, object, "/spec/podCIDR") || !is_unchanged(review, object, "/spec/podCIDRs") {
        return Some(format!("node {node:?} is not allowed to set podCIDR: the control plane assigns pod CIDRs"));
    }
    let labels = changed_restricted_labels(object, review.old).join(", ");
    if review.operation == AdmissionOperation::Create {
        if !is_unchanged(review, object, "/spec/configSource") {
            return Some(format!("node {node:?} is not allowed to create pods with a non-nil configSource"));
        }
        // Deleting the owner would delete the Node, and the node could register again without its labels and taints.
        if !is_unchanged(review, object, "/metadata/ownerReferences") {
            return Some(format!("node {node:?} is not allowed to set ownerReferences"));
        }
        return (!labels.is_empty())
            .then(|| format!("node {node:?} is not allowed to set the following labels: {labels}"));
    }
    // These checks apply to all subresources, because a status update includes metadata too.
    for (pointer, what) in [
        ("/spec/configSource", "update configSource to a new non-nil configSource"),
        ("/spec/taints", "modify taints"),
        ("/metadata/ownerReferences", "modify ownerReferences"),
    ] {
        // Old kubelets omit configSource in status updates.
        let is_left_out =
            pointer == "/spec/configSource" && object.is_none_or(|object| object.pointer(pointer).is_none());
        if !is_left_out && !is_unchanged(review, object, pointer) {
            return Some(format!("node {node:?} is not allowed to {what}"));
        }
    }
    (!labels.is_empty()).then(|| format!("is not allowed to modify labels: {labels}"))
}

/// The changed labels in Kubernetes domains that a node may not set on itself.
fn changed_restricted_labels(new: Option<&Value>, old: Option<&Value>) -> Vec<String> {
    let labels = |value: Option<&Value>| {
        value.and_then(|v| v.pointer("/metadata/labels")).and_then(Value::as_object).cloned().unwrap_or_default()
    };
    let (new, old) = (labels(new), labels(old));
    let mut changed: Vec<String> =
        new.keys().chain(old.keys()).filter(|key| new.get(*key) != old.get(*key)).cloned().collect();
    changed.sort();
    changed.dedup();
    changed.retain(|key| is_restricted(key));
    changed
}

fn is_restricted(key: &str) -> bool {
    const KUBELET_LABELS: [&str; 11] = [
        "kubernetes.io/hostname",
        "kubernetes.io/os",
        "kubernetes.io/arch",
        "beta.kubernetes.io/os",
        "beta.kubernetes.io/arch",
        "beta.kubernetes.io/instance-type",
        "node.kubernetes.io/instance-type",
        "topology.kubernetes.io/region",
        "topology.kubernetes.io/zone",
        "failure-domain.beta.kubernetes.io/region",
        "failure-domain.beta.kubernetes.io/zone",
    ];
    let Some((domain, _)) = key.split_once('/') else { return false };
    let in_domain = |wanted: &str| domain == wanted || domain.ends_with(&format!(".{wanted}"));
    if in_domain("node-restriction.kubernetes.io") {
        return true;
    }
    (in_domain("kubernetes.io") || in_domain("k8s.io"))
        && !KUBELET_LABELS.contains(&key)
        && !in_domain("kubelet.kubernetes.io")
        && !in_domain("node.kubernetes.io")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_kubelet_labels_but_not_restricted_ones() {
        assert!(!is_restricted("kubernetes.io/hostname"));
        assert!(!is_restricted("node.kubernetes.io/whatever"));
        assert!(!is_restricted("example.com/x"));
        assert!(is_restricted("node-restriction.kubernetes.io/tier"));
        assert!(is_restricted("node-role.kubernetes.io/control-plane"));
    }
}
