//! Pod status and mirror pod predicates, shared by servers and nodes.

mod cached;

#[doc(hidden)]
pub use self::cached::{CachedPod, CachedSpec, SharedSpecs, TOKEN_VOLUME_PREFIX};
pub use crate::compat::in_pods::*;
use k8s_openapi::api::core::v1::{Pod, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// Annotation on mirror pods. The value identifies the version of the static pod.
pub const MIRROR: &str = "kubernetes.io/config.mirror";

/// Length of a static pod's hexadecimal UID. UIDs from the API server are longer and contain dashes.
pub const STATIC_POD_UID_LENGTH: usize = 32;

/// Whether the UID is that of a static pod. Its mirror pod has a different UID.
pub fn is_static_pod_uid(uid: &str) -> bool {
    uid.len() == STATIC_POD_UID_LENGTH && uid.bytes().all(|letter| letter.is_ascii_hexdigit())
}

/// A [`Pod`] or a [`CachedPod`].
#[doc(hidden)]
pub trait AnyPod {
    fn pod_metadata(&self) -> &ObjectMeta;

    /// The spec. That of a [`CachedPod`] has no node name.
    fn pod_spec(&self) -> Option<&PodSpec>;

    fn pod_status(&self) -> Option<&PodStatus>;

    fn is_mirror(&self) -> bool {
        self.pod_metadata().annotations.as_ref().is_some_and(|all| all.contains_key(MIRROR))
    }

    fn is_terminal(&self) -> bool {
        matches!(self.pod_status().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"))
    }

    fn is_ready(&self) -> bool {
        let mut conditions = self.pod_status().into_iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
    }

    /// See [`is_selectable`].
    fn is_selectable(&self) -> bool {
        let metadata = self.pod_metadata();
        let is_of_node = self.is_mirror() || metadata.uid.as_deref().is_some_and(is_static_pod_uid);
        !is_of_node || metadata.namespace.as_deref() == Some("kube-system")
    }
}

impl AnyPod for Pod {
    fn pod_metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn pod_spec(&self) -> Option<&PodSpec> {
        self.spec.as_ref()
    }

    fn pod_status(&self) -> Option<&PodStatus> {
        self.status.as_ref()
    }
}

impl<P: AnyPod> AnyPod for std::sync::Arc<P> {
    fn pod_metadata(&self) -> &ObjectMeta {
        P::pod_metadata(self)
    }

    fn pod_spec(&self) -> Option<&PodSpec> {
        P::pod_spec(self)
    }

    fn pod_status(&self) -> Option<&PodStatus> {
        P::pod_status(self)
    }
}

/// Whether this is a mirror pod.
pub fn is_mirror(pod: &Pod) -> bool {
    pod.is_mirror()
}

/// Whether the pod is in a terminal phase.
pub fn is_terminal(pod: &Pod) -> bool {
    pod.is_terminal()
}

pub fn is_ready(pod: &Pod) -> bool {
    pod.is_ready()
}

/// Whether selectors of Services, PodDisruptionBudgets and NetworkPolicies may match the pod. A compromised node could
/// create mirror pods with any namespace and labels to capture traffic, so mirror pods match only in the system
/// namespace.
pub fn is_selectable(pod: &Pod) -> bool {
    pod.is_selectable()
}

/// Upstream's name for an annotation that is immutable on pods, because changing it would escape a restriction.
pub fn immutable_annotation(key: &str) -> Option<&'static str> {
    match key {
        MIRROR => Some("mirror pod annotation"),
        _ => key.starts_with(crate::app_armor::ANNOTATION).then_some("AppArmor annotations"),
    }
}

/// Whether a volume of the pod refers to this PVC of its namespace.
#[doc(hidden)]
pub fn uses_claim(pod: &Pod, claim: &str) -> bool {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(|volume| {
        volume.persistent_volume_claim.as_ref().is_some_and(|source| source.claim_name == claim)
            || (volume.ephemeral.is_some() && format!("{name}-{}", volume.name) == claim)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(status: Value) -> Pod {
        serde_json::from_value(json!({"metadata": {}, "status": status})).unwrap()
    }

    #[test]
    fn server_uid_is_never_static_pod_uid() {
        assert!(is_static_pod_uid("0123456789abcdef0123456789abcdef"));
        assert!(
            !is_static_pod_uid("0b1c6cbb-1c5c-4f4e-9d8e-0123456789ab")
                && !is_static_pod_uid("0b1c6cbb-1c5c-4f4e-9d8e-01234567")
        );
    }

    #[test]
    fn succeeded_and_failed_are_terminal() {
        let is_over = |phase: &str| is_terminal(&pod(json!({"phase": phase})));
        assert!(is_over("Succeeded") && is_over("Failed"));
        assert!(!is_over("Pending") && !is_over("Running") && !is_over("Unknown") && !is_terminal(&Pod::default()));
    }

    #[test]
    fn readiness_depends_only_on_the_ready_condition() {
        let is_ready =
            |kind: &str, status: &str| is_ready(&pod(json!({"conditions": [{"type": kind, "status": status}]})));
        assert!(is_ready("Ready", "True"));
        assert!(!is_ready("Ready", "False") && !is_ready("ContainersReady", "True"));
    }

    #[test]
    fn mirror_pods_are_selectable_only_in_system_namespace() {
        let chosen = |namespace: &str, metadata: Value| {
            let mut pod: Pod = serde_json::from_value(json!({"metadata": metadata})).unwrap();
            pod.metadata.namespace = Some(namespace.to_owned());
            is_selectable(&pod)
        };
        let mirror = json!({"uid": "0b1c6cbb-1c5c-4f4e-9d8e-0123456789ab", "annotations": {MIRROR: ""}});
        let of_file = json!({"uid": "0123456789abcdef0123456789abcdef"});
        for own in [mirror, of_file] {
            assert!(chosen("kube-system", own.clone()) && !chosen("shop", own.clone()), "{own}");
        }
        assert!(chosen("shop", json!({"annotations": {"kubernetes.io/config.source": "api"}})));
    }
}
