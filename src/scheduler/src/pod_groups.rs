//! Indexes pods by PodGroup, and reads a group's gang and topology requirements.

use crate::state::{Cluster, PodInfo};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Namespace and name of a group.
pub(crate) type GroupKey = (String, String);

/// The pod's PodGroup.
pub(crate) fn group_of(pod: &PodInfo) -> Option<GroupKey> {
    let name = pod.spec()?.scheduling_group.as_ref()?.pod_group_name.clone()?;
    Some((pod.namespace().to_owned(), name))
}

/// How many pods must be scheduled together before the rest are scheduled individually. `None` if there is no minimum.
pub(crate) fn min_count(group: &PodGroup) -> Option<usize> {
    match &group.spec.scheduling_policy.gang {
        Some(gang) => Some(usize::try_from(gang.min_count).unwrap_or(0)),
        // The first placement fixes the topology domain, so it is chosen for all existing pods.
        None => topology(group).map(|_| 1),
    }
}

/// The topology key: all the group's pods need nodes with the same value of this label.
pub(crate) fn topology(group: &PodGroup) -> Option<&str> {
    let constraints = group.spec.scheduling_constraints.as_ref()?.topology.as_ref()?;
    constraints.first().map(|constraint| constraint.key.as_str())
}

/// A topology domain: the nodes with the same value of a label.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TopologyDomain {
    /// How many more pods fit on these nodes.
    pub(crate) free_slots: i64,
    pub(crate) value: String,
    pub(crate) nodes: Vec<String>,
}

/// The domains, fullest first, which leaves the emptier ones for large groups.
pub(crate) fn domains(cluster: &Cluster, topology: &str) -> Vec<Arc<TopologyDomain>> {
    let mut found: BTreeMap<&str, TopologyDomain> = BTreeMap::new();
    for node in cluster.nodes() {
        let Some(value) = node.label(topology) else { continue };
        let new = || TopologyDomain { free_slots: 0, value: value.to_owned(), nodes: Vec::new() };
        let domain = found.entry(value).or_insert_with(new);
        let taken = i64::try_from(node.pods.len()).unwrap_or(i64::MAX);
        let places = node.capacity.pods.value().saturating_sub(taken).max(0);
        domain.free_slots = domain.free_slots.saturating_add(places);
        domain.nodes.push(node.name().to_owned());
    }
    let mut domains: Vec<Arc<TopologyDomain>> = found.into_values().map(Arc::new).collect();
    domains.sort();
    domains
}

/// Pods by group. Pods without a group are ignored.
#[derive(Debug, Default)]
pub(crate) struct GroupMembers {
    /// By uid.
    groups: HashMap<String, GroupKey>,
    pods: HashMap<GroupKey, HashMap<String, Arc<PodInfo>>>,
}

impl GroupMembers {
    /// Adds a pod, or takes over its new state.
    pub(crate) fn add(&mut self, pod: &Arc<PodInfo>) {
        let Some(group) = group_of(pod) else { return };
        self.pods.entry(group.clone()).or_default().insert(pod.uid().to_owned(), pod.clone());
        self.groups.insert(pod.uid().to_owned(), group);
    }

    pub(crate) fn remove(&mut self, uid: &str) {
        let Some(group) = self.groups.remove(uid) else { return };
        if let Some(pods) = self.pods.get_mut(&group) {
            pods.remove(uid);
            if pods.is_empty() {
                self.pods.remove(&group);
            }
        }
    }

    pub(crate) fn count(&self, group: &GroupKey) -> usize {
        self.pods.get(group).map_or(0, HashMap::len)
    }

    pub(crate) fn in_group(&self, group: &GroupKey) -> impl Iterator<Item = &Arc<PodInfo>> {
        self.pods.get(group).into_iter().flat_map(HashMap::values)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use serde_json::json;

    pub(crate) fn member(uid: &str, group: &str) -> Arc<PodInfo> {
        let spec = json!({"containers": [], "schedulingGroup": {"podGroupName": group}});
        let pod = json!({"metadata": {"uid": uid, "namespace": "ns"}, "spec": spec});
        Arc::new(PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap())))
    }

    pub(crate) fn key(group: &str) -> GroupKey {
        ("ns".to_owned(), group.to_owned())
    }

    #[test]
    fn a_group_is_forgotten_with_its_last_pod() {
        let mut members = GroupMembers::default();
        for (uid, group) in [("a", "one"), ("b", "one"), ("c", "two"), ("a", "one")] {
            members.add(&member(uid, group));
        }
        assert_eq!((members.in_group(&key("one")).count(), members.in_group(&key("two")).count()), (2, 1));
        for uid in ["a", "b", "b", "c"] {
            members.remove(uid);
        }
        assert!(members.groups.is_empty() && members.pods.is_empty());
    }
}
