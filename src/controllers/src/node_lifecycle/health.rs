//! Tracks node heartbeats and computes the conditions of an unresponsive node. No I/O: the time is a parameter.

use std::collections::HashMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use objects::nodes::is_ready;
use objects::nodes::uplink::METERED_LEASE_DURATION;
use objects::pods::CachedPod;
use tokio::time::Instant;

use crate::conditions;

/// The grace period for a node that has never posted its status.
const STARTUP_GRACE: Duration = Duration::from_secs(60);

/// The conditions that the kubelet maintains.
const KUBELET_CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

pub(super) fn conditions_of(node: &Node) -> &[NodeCondition] {
    node.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default()
}

pub(super) fn is_unknown(node: &Node) -> bool {
    conditions::find(conditions_of(node), "Ready").is_some_and(|c| c.status == "Unknown")
}

pub(super) fn renewal(lease: &Lease) -> Option<Timestamp> {
    lease.spec.as_ref()?.renew_time.as_ref().map(|t| t.0)
}

/// Whether the Lease has the long duration of a node on a metered link.
fn is_metered(lease: &Lease) -> bool {
    let seconds = lease.spec.as_ref().and_then(|spec| spec.lease_duration_seconds).unwrap_or_default();

    u64::try_from(seconds).is_ok_and(|seconds| seconds >= METERED_LEASE_DURATION.as_secs())
}

fn heartbeat(node: &Node) -> Option<Timestamp> {
    conditions::find(conditions_of(node), "Ready")?.last_heartbeat_time.as_ref().map(|t| t.0)
}

/// A node's last heartbeats, and when they last changed.
#[derive(Debug)]
struct NodeHealth {
    uid: String,
    renewal: Option<Timestamp>,
    heartbeat: Option<Timestamp>,
    last_change: Instant,
    was_ready: bool,
    /// The node became NotReady, and some of its pods are not marked yet.
    pods_unmarked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    Alive { check_in: Duration },
    Unresponsive,
}

/// The change since the previous observation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    Registered,
    NotReady,
    Nothing,
}

#[derive(Debug)]
pub(super) struct NodeHealthMap {
    /// The node monitor grace period.
    grace: Duration,
    nodes: HashMap<String, NodeHealth>,
}

impl NodeHealthMap {
    pub(super) fn new(grace: Duration) -> Self {
        Self { grace, nodes: HashMap::new() }
    }

    /// Records a Lease renewal. Ignores nodes that `observe` has not seen yet.
    pub(super) fn renewed(&mut self, name: &str, renewal: Option<Timestamp>, now: Instant) {
        if let Some(entry) = self.nodes.get_mut(name)
            && entry.renewal != renewal
        {
            entry.renewal = renewal;
            entry.last_change = now;
        }
    }

    /// A node can extend only its own grace period, and only to a fixed value.
    fn grace_of(&self, node: &Node, lease: Option<&Lease>) -> Duration {
        let has_reported = conditions_of(node).iter().any(|condition| condition.type_ == "Ready");
        let grace = if has_reported { self.grace } else { STARTUP_GRACE };

        if lease.is_some_and(is_metered) { grace.max(METERED_LEASE_DURATION) } else { grace }
    }

    pub(super) fn observe(&mut self, node: &Node, lease: Option<&Lease>, now: Instant) -> (Liveness, Transition) {
        let renewal = lease.and_then(renewal);
        let name = node.metadata.name.clone().unwrap_or_default();
        let uid = node.metadata.uid.clone().unwrap_or_default();
        let (heartbeat, ready) = (heartbeat(node), is_ready(node));
        let fresh = NodeHealth {
            uid: uid.clone(),
            renewal,
            heartbeat,
            last_change: now,
            was_ready: ready,
            pods_unmarked: false,
        };
        let known = self.nodes.get(&name).is_some_and(|entry| entry.uid == uid);
        if !known {
            self.nodes.insert(name.clone(), fresh);
        }
        let grace = self.grace_of(node, lease);
        let Some(entry) = self.nodes.get_mut(&name).filter(|_| known) else {
            return (Liveness::Alive { check_in: grace }, Transition::Registered);
        };
        if entry.renewal != renewal || entry.heartbeat != heartbeat {
            (entry.renewal, entry.heartbeat, entry.last_change) = (renewal, heartbeat, now);
        }
        let fell = std::mem::replace(&mut entry.was_ready, ready) && !ready;
        entry.pods_unmarked = !ready && (fell || entry.pods_unmarked);
        let transition = if fell { Transition::NotReady } else { Transition::Nothing };
        let left = grace.saturating_sub(now.duration_since(entry.last_change));
        let verdict = if left.is_zero() { Liveness::Unresponsive } else { Liveness::Alive { check_in: left } };
        (verdict, transition)
    }

    /// Whether some of a NotReady node's pods may still be marked Ready.
    pub(super) fn has_unmarked_pods(&self, name: &str) -> bool {
        self.nodes.get(name).is_some_and(|entry| entry.pods_unmarked)
    }

    /// Records that all the node's pods are marked not ready.
    pub(super) fn marked(&mut self, name: &str) {
        if let Some(entry) = self.nodes.get_mut(name) {
            entry.pods_unmarked = false;
        }
    }

    /// Stops tracking a node. Returns its UID if it was tracked.
    pub(super) fn forget(&mut self, name: &str) -> Option<String> {
        self.nodes.remove(name).map(|entry| entry.uid)
    }
}

/// The node's conditions with the kubelet's set to Unknown; `None` if they already are.
pub(super) fn unknown(node: &Node, now: Timestamp) -> Option<Vec<NodeCondition>> {
    let mut all = conditions_of(node).to_vec();
    let mut changed = false;
    for type_ in KUBELET_CONDITIONS {
        let old = conditions::find(&all, type_);
        if old.is_some_and(|c| c.status == "Unknown") {
            continue;
        }
        let (reason, message, beat) = old.map_or_else(
            || {
                (
                    "NodeStatusNeverUpdated",
                    "Kubelet never posted node status.",
                    node.metadata.creation_timestamp.clone(),
                )
            },
            |c| ("NodeStatusUnknown", "Kubelet stopped posting node status.", c.last_heartbeat_time.clone()),
        );
        let condition = NodeCondition {
            type_: type_.into(),
            status: "Unknown".into(),
            reason: Some(reason.into()),
            message: Some(message.into()),
            last_heartbeat_time: beat,
            last_transition_time: None,
        };
        changed |= conditions::set(&mut all, condition, now);
    }
    changed.then_some(all)
}

/// The pod with its Ready condition False; `None` if it is not True.
pub(super) fn not_ready(pod: &CachedPod, now: Timestamp) -> Option<CachedPod> {
    let mut pod = pod.clone();
    let all = pod.status.as_mut()?.conditions.as_mut()?;
    let mut ready = conditions::find(all, "Ready").filter(|c| c.status == "True")?.clone();
    ready.status = "False".into();
    conditions::set(all, ready, now);
    Some(pod)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::coordination::v1::LeaseSpec;
    use k8s_openapi::api::core::v1::NodeStatus;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;

    use super::*;
    use crate::pods;
    use crate::pods::fixture::{at, ready};

    const GRACE: Duration = Duration::from_secs(50);

    fn node(status: &[(&str, &str)]) -> Node {
        let condition = |(type_, status): &(&str, &str)| NodeCondition {
            type_: (*type_).into(),
            status: (*status).into(),
            ..NodeCondition::default()
        };
        let mut node = Node::default();
        node.metadata.name = Some("n".into());
        node.status =
            Some(NodeStatus { conditions: Some(status.iter().map(condition).collect()), ..NodeStatus::default() });
        node
    }

    fn lease(renewed_at: i64, duration_seconds: i32) -> Lease {
        let spec = LeaseSpec {
            renew_time: Some(MicroTime(at(renewed_at))),
            lease_duration_seconds: Some(duration_seconds),
            ..LeaseSpec::default()
        };

        Lease { spec: Some(spec), ..Lease::default() }
    }

    #[test]
    fn metered_node_has_a_longer_but_bounded_grace_period() {
        let node = node(&[("Ready", "True")]);
        let start = Instant::now();

        // The configured grace period, the duration of the Lease, and the node's grace period.
        for (configured, declared, expected) in
            [(50, 120, 120), (20, 120, 120), (300, 120, 300), (50, i32::MAX, 120), (20, 40, 20), (50, -200, 50)]
        {
            let mut sightings = NodeHealthMap::new(Duration::from_secs(configured));
            let lease = lease(0, declared);
            let deadline = start + Duration::from_secs(expected);
            let second = Duration::from_secs(1);
            sightings.observe(&node, Some(&lease), start);

            let (before, _) = sightings.observe(&node, Some(&lease), deadline - second);
            let (after, _) = sightings.observe(&node, Some(&lease), deadline);

            assert_eq!(before, Liveness::Alive { check_in: second }, "{configured} {declared}");
            assert_eq!(after, Liveness::Unresponsive, "{configured} {declared}");
        }
    }

    #[test]
    fn lease_renewal_counts_despite_clock_skew() {
        let (mut sightings, start) = (NodeHealthMap::new(GRACE), Instant::now());
        let node = node(&[("Ready", "True")]);
        let first = sightings.observe(&node, Some(&lease(5_000, 40)), start);
        assert_eq!(first, (Liveness::Alive { check_in: GRACE }, Transition::Registered));
        let later = start + Duration::from_secs(30);
        sightings.renewed("n", Some(at(10)), later);
        let (verdict, _) = sightings.observe(&node, Some(&lease(10, 40)), start + Duration::from_secs(60));
        assert_eq!(verdict, Liveness::Alive { check_in: GRACE - Duration::from_secs(30) });
        let (verdict, _) = sightings.observe(&node, Some(&lease(10, 40)), later + GRACE);
        assert_eq!(verdict, Liveness::Unresponsive);
    }

    #[test]
    fn a_node_that_never_reported_has_more_time() {
        let (mut sightings, start) = (NodeHealthMap::new(GRACE), Instant::now());
        sightings.observe(&node(&[]), None, start);
        let (verdict, _) = sightings.observe(&node(&[]), None, start + GRACE);
        assert_eq!(verdict, Liveness::Alive { check_in: STARTUP_GRACE - GRACE });
    }

    #[test]
    fn reports_not_ready_transition_once() {
        let (mut sightings, now) = (NodeHealthMap::new(GRACE), Instant::now());
        sightings.observe(&node(&[("Ready", "True")]), None, now);
        let down = node(&[("Ready", "False")]);
        assert_eq!(sightings.observe(&down, None, now).1, Transition::NotReady);
        assert_eq!(sightings.observe(&down, None, now).1, Transition::Nothing);
        assert_eq!(sightings.forget("n").as_deref(), Some(""));
    }

    #[test]
    fn unresponsive_node_conditions_become_unknown() {
        let node = node(&[("Ready", "True"), ("NetworkUnavailable", "False")]);
        let all = unknown(&node, at(7)).expect("changed");
        let told =
            |type_| conditions::find(&all, type_).map(|c| (c.status.as_str(), c.reason.as_deref().unwrap_or("")));
        assert_eq!(told("Ready"), Some(("Unknown", "NodeStatusUnknown")));
        assert_eq!(told("DiskPressure"), Some(("Unknown", "NodeStatusNeverUpdated")));
        assert_eq!(told("NetworkUnavailable"), Some(("False", "")));
        let mut again = node.clone();
        again.status.as_mut().unwrap().conditions = Some(all);
        assert_eq!(unknown(&again, at(8)), None);
    }

    #[test]
    fn only_ready_pods_are_marked() {
        let marked = not_ready(&ready("a", "n", 0), at(3)).expect("was ready");
        assert!(!pods::is_ready(&marked));
        assert!(not_ready(&marked, at(4)).is_none());
    }
}
