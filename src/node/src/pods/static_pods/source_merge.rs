//! Decides which pod the node runs under a name: a static pod or a pod from the API. Pure.
//!
//! A static pod takes precedence. The previous pod of that name, even an older version of the same manifest, must
//! terminate first, because both may need the same port or device.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use objects::pods::{MIRROR, is_mirror};

/// The pods that have one name.
#[derive(Default)]
pub(super) struct PodCandidates<'n> {
    /// The pod from a manifest file.
    pub(super) file: Option<&'n Arc<Pod>>,
    /// The API's pod on this node.
    pub(super) from_api: Option<&'n Arc<Pod>>,
    /// The pod that the node currently has.
    pub(super) current: Option<&'n Arc<Pod>>,
    /// The UID of a mirror pod whose status belongs to a previous run.
    pub(super) stale_mirror: Option<&'n str>,
}

impl PodCandidates<'_> {
    /// Whether the node already has the manifest's pod.
    pub(super) fn is_current(&self) -> bool {
        self.file.zip(self.current).is_some_and(|(file, now)| file.metadata.uid == now.metadata.uid)
    }

    /// The pod that the node should have. `is_free` says that nothing remains of other pods or previous runs with this
    /// name.
    pub(super) fn desired(&self, is_free: impl FnOnce() -> bool) -> Option<Arc<Pod>> {
        let Some(file) = self.file else { return self.from_api.filter(|pod| !is_mirror(pod)).cloned() };
        if !self.is_current() && (self.current.is_some() || !is_free()) {
            return None;
        }
        let uid = file.metadata.uid.as_ref();
        let mirror = self
            .from_api
            .filter(|from_api| mirrored(from_api) == uid && from_api.metadata.uid.as_deref() != self.stale_mirror);
        Some(mirror.map_or_else(|| file.clone(), |mirror| Arc::new(with_status(file, mirror))))
    }

    /// Whether the API has a mirror pod without a static pod.
    pub(super) fn is_orphan(&self) -> bool {
        self.file.is_none() && self.current.is_none() && self.from_api.is_some_and(|pod| is_mirror(pod))
    }
}

/// The UID of the static pod that a mirror pod represents.
pub(crate) fn mirrored(pod: &Pod) -> Option<&String> {
    pod.metadata.annotations.as_ref()?.get(MIRROR)
}

/// The manifest's pod with the status of its mirror pod.
fn with_status(file: &Pod, mirror: &Pod) -> Pod {
    let mut pod = file.clone();
    pod.metadata.resource_version.clone_from(&mirror.metadata.resource_version);
    pod.metadata.creation_timestamp.clone_from(&mirror.metadata.creation_timestamp);
    pod.status.clone_from(&mirror.status);
    pod
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(uid: &str, mirror_of: Option<&str>) -> Arc<Pod> {
        let annotations = mirror_of.map(|hash| json!({MIRROR: hash}));
        let metadata =
            json!({"name": "p", "namespace": "n", "uid": uid, "resourceVersion": "7", "annotations": annotations});
        let phase = if mirror_of.is_some() { "Running" } else { "Pending" };
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "status": {"phase": phase}})).unwrap())
    }

    fn shown(pod: Option<Arc<Pod>>) -> Option<(String, String)> {
        let pod = pod?;
        Some((pod.metadata.uid.clone()?, pod.status.as_ref()?.phase.clone()?))
    }

    fn is(uid: &str, phase: &str) -> Option<(String, String)> {
        Some((uid.to_owned(), phase.to_owned()))
    }

    #[test]
    fn new_version_starts_after_the_old_one_has_stopped() {
        let (old, new, mirror) = (pod("old", None), pod("new", None), pod("m", Some("old")));
        let name = PodCandidates {
            file: Some(&new),
            from_api: Some(&mirror),
            current: Some(&old),
            ..PodCandidates::default()
        };
        assert!(name.desired(|| true).is_none());
        let name = PodCandidates { current: None, ..name };
        assert!(name.desired(|| false).is_none(), "its containers still end");
        assert_eq!(shown(name.desired(|| true)), is("new", "Pending"), "the mirror shows the old one");
    }

    #[test]
    fn mirror_status_is_used_unless_it_is_stale() {
        let (file, mirror) = (pod("f", None), pod("m", Some("f")));
        let name =
            PodCandidates { file: Some(&file), from_api: Some(&mirror), current: Some(&file), stale_mirror: None };
        assert_eq!(shown(name.desired(|| false)), is("f", "Running"));
        assert_eq!(shown(PodCandidates { stale_mirror: Some("m"), ..name }.desired(|| false)), is("f", "Pending"));
    }

    #[test]
    fn mirror_pods_are_not_run_and_orphans_are_deleted() {
        let (other, mirror) = (pod("o", None), pod("m", Some("f")));
        assert_eq!(
            shown(PodCandidates { from_api: Some(&other), ..PodCandidates::default() }.desired(|| false)),
            is("o", "Pending")
        );
        let orphan = PodCandidates { from_api: Some(&mirror), ..PodCandidates::default() };
        assert!(orphan.desired(|| true).is_none() && orphan.is_orphan());
        assert!(!PodCandidates { file: Some(&other), ..orphan }.is_orphan());
    }

    #[test]
    fn static_pod_takes_precedence_over_api_pod_of_the_same_name() {
        let (file, other) = (pod("f", None), pod("o", None));
        let name =
            PodCandidates { file: Some(&file), from_api: Some(&other), current: Some(&other), stale_mirror: None };
        assert!(name.desired(|| true).is_none());
        assert_eq!(shown(PodCandidates { current: None, ..name }.desired(|| true)), is("f", "Pending"));
    }
}
