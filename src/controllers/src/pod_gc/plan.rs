//! Decides which pods to garbage-collect. No I/O.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use client::ObjectKey;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use objects::nodes::is_ready;
use objects::pods::CachedPod;

use crate::pods;

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Whether a NotReady node has the out-of-service taint.
pub(crate) fn is_out_of_service(node: &Node) -> bool {
    let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
    taints.iter().any(|taint| taint.key == OUT_OF_SERVICE) && !is_ready(node)
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum GcAction<'a> {
    Keep,
    Wait(Duration),
    /// To be removed once the server confirms that this node does not exist.
    Orphan(&'a str),
    Remove,
}

/// `missing` is how long the pod's node has been missing.
pub(super) fn decide<'a>(
    pod: &'a CachedPod,
    node: Option<&Node>,
    missing: Option<Duration>,
    quarantine: Duration,
) -> GcAction<'a> {
    let terminating = pods::is_terminating(pod);
    match (pods::node_name(pod), node, missing) {
        (None, ..) if terminating => GcAction::Remove,
        (Some(_), Some(node), _) if terminating && is_out_of_service(node) => GcAction::Remove,
        (Some(name), None, Some(missing)) => {
            let left = quarantine.saturating_sub(missing);
            if left.is_zero() { GcAction::Orphan(name) } else { GcAction::Wait(left) }
        }
        _ => GcAction::Keep,
    }
}

/// Evicted pods are deleted first, then the oldest.
type Rank = (bool, Option<Timestamp>);

/// The terminated pods in the order of deletion.
#[derive(Default)]
pub(super) struct TerminatedPods {
    ranks: HashMap<ObjectKey, Rank>,
    ordered: BTreeSet<(Rank, ObjectKey)>,
}

impl TerminatedPods {
    pub(super) fn insert(&mut self, pod: &CachedPod) {
        let key = ObjectKey::of(pod);
        self.remove(&key);
        let is_evicted = pod.status.as_ref().and_then(|s| s.reason.as_deref()) == Some("Evicted");
        let rank = (!is_evicted, pod.metadata.creation_timestamp.as_ref().map(|t| t.0));
        self.ranks.insert(key.clone(), rank);
        self.ordered.insert((rank, key));
    }

    pub(super) fn remove(&mut self, key: &ObjectKey) {
        if let Some(rank) = self.ranks.remove(key) {
            self.ordered.remove(&(rank, key.clone()));
        }
    }

    /// The pods beyond `threshold`. A threshold of zero keeps all.
    pub(super) fn surplus(&self, threshold: usize) -> Vec<ObjectKey> {
        let count = if threshold == 0 { 0 } else { self.ordered.len().saturating_sub(threshold) };
        self.ordered.iter().take(count).map(|(_, key)| key.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{NodeSpec, Taint};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;
    use crate::pods::fixture::{at, pod, ready};

    const MINUTE: Duration = Duration::from_secs(60);

    fn terminating(mut pod: CachedPod) -> CachedPod {
        pod.metadata.deletion_timestamp = Some(Time(at(1)));
        pod
    }

    #[test]
    fn a_pod_of_a_missing_node_waits_out_the_quarantine() {
        let pod = ready("a", "gone", 0);
        assert_eq!(decide(&pod, None, Some(Duration::from_secs(50)), MINUTE), GcAction::Wait(Duration::from_secs(10)));
        assert_eq!(decide(&pod, None, Some(MINUTE), MINUTE), GcAction::Orphan("gone"));
        assert_eq!(decide(&pod, Some(&Node::default()), None, MINUTE), GcAction::Keep);
    }

    #[test]
    fn a_deleted_pod_without_a_node_is_removed() {
        assert_eq!(decide(&terminating(pod("a", "Pending")), None, None, MINUTE), GcAction::Remove);
        assert_eq!(decide(&pod("a", "Pending"), None, None, MINUTE), GcAction::Keep);
    }

    #[test]
    fn deleted_pods_leave_a_node_out_of_service() {
        let taint = Taint { key: OUT_OF_SERVICE.into(), effect: "NoExecute".into(), ..Taint::default() };
        let spec = Some(NodeSpec { taints: Some(vec![taint]), ..NodeSpec::default() });
        let node = Node { spec, ..Node::default() };
        assert_eq!(decide(&terminating(ready("a", "n", 0)), Some(&node), None, MINUTE), GcAction::Remove);
        assert_eq!(decide(&ready("a", "n", 0), Some(&node), None, MINUTE), GcAction::Keep);
    }

    #[test]
    fn the_evicted_and_then_the_oldest_are_surplus() {
        let aged = |name: &str, second, reason: Option<&str>| {
            let mut pod = pod(name, "Failed");
            pod.metadata.creation_timestamp = Some(Time(at(second)));
            pod.status.as_mut().unwrap().reason = reason.map(str::to_owned);
            pod
        };
        let all = [aged("young", 30, None), aged("old", 10, None), aged("evicted", 20, Some("Evicted"))];
        let mut terminated = TerminatedPods::default();
        all.iter().chain(&all).for_each(|pod| terminated.insert(pod));
        let names = |keep| terminated.surplus(keep).into_iter().map(|key| key.name).collect::<Vec<_>>();
        assert_eq!(names(2), ["evicted"]);
        assert_eq!(names(1), ["evicted", "old"]);
        assert!(names(3).is_empty() && names(0).is_empty());
    }

    #[test]
    fn returns_only_the_surplus() {
        for size in [3, 300] {
            let mut terminated = TerminatedPods::default();
            (0..=size).for_each(|number| terminated.insert(&pod(&format!("p{number}"), "Failed")));
            assert_eq!(terminated.surplus(size), [ObjectKey::new("ns", "p0")]);
            terminated.remove(&ObjectKey::new("ns", "p1"));
            assert!(terminated.surplus(size).is_empty());
        }
    }
}
