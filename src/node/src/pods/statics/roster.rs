//! Which pod the node has under a name: one of a file, or one of the API. Pure.
//!
//! A pod of a file goes before any other. What had the name before, be it an earlier version of the same file, ends first: both may want
//! the same port or device.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use objects::pods::{MIRROR, is_mirror};

/// All that is known of one name.
#[derive(Default)]
pub(super) struct Name<'n> {
    /// The pod that a file makes.
    pub(super) file: Option<&'n Arc<Pod>>,
    /// What the API has on this node.
    pub(super) told: Option<&'n Arc<Pod>>,
    /// What the node has now.
    pub(super) now: Option<&'n Arc<Pod>>,
    /// The UID of a mirror whose status is an earlier life's.
    pub(super) former: Option<&'n str>,
}

impl Name<'_> {
    /// Whether the pod of the file is there already.
    pub(super) fn stays(&self) -> bool {
        self.file.zip(self.now).is_some_and(|(file, now)| file.metadata.uid == now.metadata.uid)
    }

    /// What the node is to have. `is_free`: nothing is left here of others of this name, nor of an earlier life.
    pub(super) fn next(&self, is_free: impl FnOnce() -> bool) -> Option<Arc<Pod>> {
        let Some(file) = self.file else { return self.told.filter(|pod| !is_mirror(pod)).cloned() };
        if !self.stays() && (self.now.is_some() || !is_free()) {
            return None;
        }
        let uid = file.metadata.uid.as_ref();
        let mirror = self.told.filter(|told| mirrored(told) == uid && told.metadata.uid.as_deref() != self.former);
        Some(mirror.map_or_else(|| file.clone(), |mirror| Arc::new(with_status(file, mirror))))
    }

    /// A mirror of nothing.
    pub(super) fn is_orphan(&self) -> bool {
        self.file.is_none() && self.now.is_none() && self.told.is_some_and(|pod| is_mirror(pod))
    }
}

/// The UID of the pod that a mirror shows.
pub(crate) fn mirrored(pod: &Pod) -> Option<&String> {
    pod.metadata.annotations.as_ref()?.get(MIRROR)
}

/// The pod as its file has it, with what the API knows of how it fares.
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
    fn a_new_version_comes_when_the_old_one_has_ended() {
        let (old, new, mirror) = (pod("old", None), pod("new", None), pod("m", Some("old")));
        let name = Name { file: Some(&new), told: Some(&mirror), now: Some(&old), ..Name::default() };
        assert!(name.next(|| true).is_none());
        let name = Name { now: None, ..name };
        assert!(name.next(|| false).is_none(), "its containers still end");
        assert_eq!(shown(name.next(|| true)), is("new", "Pending"), "the mirror shows the old one");
    }

    #[test]
    fn a_mirror_tells_how_its_pod_fares_unless_it_is_an_earlier_lifes() {
        let (file, mirror) = (pod("f", None), pod("m", Some("f")));
        let name = Name { file: Some(&file), told: Some(&mirror), now: Some(&file), former: None };
        assert_eq!(shown(name.next(|| false)), is("f", "Running"));
        assert_eq!(shown(Name { former: Some("m"), ..name }.next(|| false)), is("f", "Pending"));
    }

    #[test]
    fn mirrors_are_no_pods_and_those_of_nothing_go() {
        let (other, mirror) = (pod("o", None), pod("m", Some("f")));
        assert_eq!(shown(Name { told: Some(&other), ..Name::default() }.next(|| false)), is("o", "Pending"));
        let orphan = Name { told: Some(&mirror), ..Name::default() };
        assert!(orphan.next(|| true).is_none() && orphan.is_orphan());
        assert!(!Name { file: Some(&other), ..orphan }.is_orphan());
    }

    #[test]
    fn a_pod_of_the_api_gives_way_to_a_file_of_its_name() {
        let (file, other) = (pod("f", None), pod("o", None));
        let name = Name { file: Some(&file), told: Some(&other), now: Some(&other), former: None };
        assert!(name.next(|| true).is_none());
        assert_eq!(shown(Name { now: None, ..name }.next(|| true)), is("f", "Pending"));
    }
}
