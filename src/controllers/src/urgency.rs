//! Classifies changes for the work queue: which need a sync at once, which may be batched, and which need none.
//!
//! Invariant: a change that lowers availability, or that a user or the next step of a rollout waits for, is immediate.
//! The watch event of a controller's own status write is not, because each write would then trigger the next one.

use client::{Change, Index, Informer};
use k8s_openapi::api::core::v1::Namespace;
use kube::Resource;
use objects::pods::CachedPod;

use crate::controller_ref::controller_of;
use crate::pods;

/// How soon a change must be reconciled, from the least to the most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The controller reads nothing that changed.
    Ignored,
    /// At once if the queue is quiet. In a busy queue, the key waits so that one sync handles many changes.
    Batched,
    Immediate,
}

impl Urgency {
    pub(crate) fn immediate_if(condition: bool) -> Self {
        if condition { Self::Immediate } else { Self::Batched }
    }

    /// Lowers the urgency in a terminating namespace, where every pod is being deleted and none can be replaced.
    pub(crate) fn unless_terminating(self, namespaces: &Informer<Namespace>, pod: &CachedPod) -> Self {
        let is_terminating = || {
            let namespace = namespaces.get("", pod.metadata.namespace.as_deref().unwrap_or_default());
            namespace.is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_some())
        };
        if self == Self::Immediate && is_terminating() { Self::Batched } else { self }
    }
}

/// Active pods that are not ready, by the UID of their controller.
const UNREADY_BY_CONTROLLER: Index<CachedPod> = Index {
    name: "unready pods by controller",
    values: |pod| {
        let owner = controller_of(&pod.metadata).filter(|_| pods::is_active(pod) && !pods::is_ready(pod));
        owner.map(|owner| owner.uid.clone()).into_iter().collect()
    },
};

/// The urgency of a change for the object's own controller. The kind must have a `metadata.generation`.
pub(crate) fn of_own_object<K: Resource>(change: &Change<K>) -> Urgency {
    let new = change.object().meta();
    Urgency::immediate_if(change.old().is_none_or(|old| {
        old.meta().generation != new.generation || old.meta().deletion_timestamp != new.deletion_timestamp
    }))
}

/// The urgency of a pod change for the pod's controller. The last pod that becomes ready is immediate, so that a
/// rollout does not wait between its steps.
pub(crate) fn of_owned_pod(change: &Change<CachedPod>, all: &Informer<CachedPod>) -> Urgency {
    let (pod, owner) = (change.object(), controller_of(&change.object().metadata));
    let urgency = match change {
        Change::Added(_) => Urgency::immediate_if(owner.is_none() || !pods::is_active(pod)),
        Change::Modified { old, new } => of_pod_update(old, new),
        Change::Deleted(_) => Urgency::Immediate,
    };
    let became_ready = pods::is_ready(pod) && change.old().is_none_or(|old| !pods::is_ready(old));
    let is_last =
        became_ready && owner.is_some_and(|owner| all.count_by_index(&UNREADY_BY_CONTROLLER, &owner.uid) == 0);
    if is_last { Urgency::Immediate } else { urgency }
}

/// The urgency of a pod update for controllers that count pods.
pub(crate) fn of_pod_update(old: &CachedPod, new: &CachedPod) -> Urgency {
    let lifecycle = |pod: &CachedPod| (pods::is_terminating(pod), pods::is_terminal(pod));
    if lifecycle(old) != lifecycle(new)
        || (pods::is_ready(old) && !pods::is_ready(new))
        || old.metadata.labels != new.metadata.labels
        || old.metadata.owner_references != new.metadata.owner_references
    {
        return Urgency::Immediate;
    }
    // Changes are coalesced: a sync may have read a ready state between two unready ones.
    let has_progressed = pods::is_ready(old) != pods::is_ready(new)
        || pods::ready_transition_time(old) != pods::ready_transition_time(new)
        || pods::phase(old) != pods::phase(new)
        || pods::node_name(old) != pods::node_name(new);
    // The failure back-off reads the container statuses of failed pods.
    if has_progressed || pods::is_failed(new) { Urgency::Batched } else { Urgency::Ignored }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};

    use super::*;
    use crate::pods::fixture::{at, labelled, pod, ready};

    fn owned_by(mut pod: CachedPod, uid: &str) -> CachedPod {
        let reference = OwnerReference { uid: uid.into(), controller: Some(true), ..Default::default() };
        pod.metadata.owner_references = Some(vec![reference]);
        pod
    }

    #[test]
    fn only_losses_and_ownership_changes_are_immediate() {
        let (starting, running) = (pod("a", "Running"), ready("a", "n", 0));
        let (mut terminating, mut annotated) = (running.clone(), running.clone());
        terminating.metadata.deletion_timestamp = Some(Time(at(1)));
        annotated.metadata.annotations = Some([("a".to_owned(), "b".to_owned())].into());
        assert_eq!(of_pod_update(&running, &annotated), Urgency::Ignored);
        assert_eq!(of_pod_update(&starting, &running), Urgency::Batched);
        assert_eq!(of_pod_update(&running, &ready("a", "n", 5)), Urgency::Batched);
        assert_eq!(of_pod_update(&running, &starting), Urgency::Immediate);
        assert_eq!(of_pod_update(&running, &terminating), Urgency::Immediate);
        assert_eq!(of_pod_update(&starting, &pod("a", "Failed")), Urgency::Immediate);
        assert_eq!(of_pod_update(&running, &labelled(running.clone(), &[("a", "b")])), Urgency::Immediate);
        assert_eq!(of_pod_update(&running, &owned_by(running.clone(), "other")), Urgency::Immediate);
    }

    #[tokio::test]
    async fn last_ready_pod_of_a_controller_is_immediate() {
        let fake = FakeApi::new();
        fake.put(&owned_by(pod("slow", "Pending"), "waiting")).unwrap();
        let informers = Informers::new(fake.client());
        let all = informers.of::<CachedPod>();
        all.synced().await;
        let becomes_ready = |owner: &str| Change::Modified {
            old: Arc::new(owned_by(pod("a", "Pending"), owner)),
            new: Arc::new(owned_by(ready("a", "n", 0), owner)),
        };
        assert_eq!(of_owned_pod(&becomes_ready("waiting"), &all), Urgency::Batched);
        assert_eq!(of_owned_pod(&becomes_ready("complete"), &all), Urgency::Immediate);
    }

    #[test]
    fn coalesced_readiness_changes_are_not_ignored() {
        use crate::pods::fixture::unready;
        assert_eq!(of_pod_update(&unready("a", 0), &unready("a", 5)), Urgency::Batched);
    }
}
