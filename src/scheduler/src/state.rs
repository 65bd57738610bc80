//! The scheduler's cache: nodes, their pods, and the objects that volumes and affinity refer to.

mod node_info;

use crate::affinity::{AffinityTerms, Namespaces, PlacedTerm};
use crate::devices::DeviceCache;
use crate::label_index::{Property, SelectorIndex, tokens_of};
use crate::node_table::{NodeId, NodeSet, NodeTable};
use crate::pod_groups::{GroupKey, GroupMembers, TopologyDomain, group_of, topology};
use crate::pod_index::{DomainCounts, PlacedPod, PodIndex, PodQuery};
use crate::pod_requests::{self, Compute, Resources};
use crate::volume_binding::AssumedVolumes;
use crate::volumes::VolumeCache;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolumeClaim, PodSpec, Service, Volume};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use objects::devices::is_extended_resource;
use objects::pods::CachedPod;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

pub(crate) use node_info::NodeInfo;

/// A pod with precomputed scheduling data.
#[derive(Debug, Clone)]
pub(crate) struct PodInfo {
    pub(crate) pod: Arc<CachedPod>,
    pub(crate) requests: Resources,
    /// Requests for scoring, with upstream's defaults (100m, 200Mi) for containers that have none.
    pub(crate) scored: Compute,
    pub(crate) terms: Arc<AffinityTerms>,
    pub(crate) claims: Vec<ClaimName>,
}

/// A claim that a pod uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClaimName {
    pub(crate) name: String,
    /// It is made for the pod's `ephemeral` volume.
    pub(crate) ephemeral: bool,
}

fn claims_of(pod: &CachedPod) -> Vec<ClaimName> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let claim = |volume: &Volume| match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(source), _) => Some(ClaimName { name: source.claim_name.clone(), ephemeral: false }),
        (None, Some(_)) => {
            let pod = pod.metadata.name.as_deref().unwrap_or_default();
            Some(ClaimName { name: format!("{pod}-{}", volume.name), ephemeral: true })
        }
        (None, None) => None,
    };
    // Two volumes may use the same PVC.
    let mut seen = HashSet::new();
    volumes.filter_map(claim).filter(|claim| seen.insert(claim.name.clone())).collect()
}

impl PodInfo {
    pub(crate) fn new(pod: Arc<CachedPod>) -> Self {
        let (requests, scored) = pod_requests::requests_and_scored(&pod);
        let terms = AffinityTerms::from_pod(&pod);
        let claims = claims_of(&pod);
        Self { pod, requests, scored, terms, claims }
    }

    /// Whether the pod uses a claim.
    pub(crate) fn uses(&self, namespace: &str, claim: &str) -> bool {
        self.claims.iter().any(|own| own.name == claim) && self.namespace() == namespace
    }

    /// Whether the pod may be served by DRA devices.
    pub(crate) fn wants_devices(&self) -> bool {
        self.spec().is_some_and(|spec| spec.resource_claims.as_ref().is_some_and(|claims| !claims.is_empty()))
            || self.requests.other.keys().any(|resource| is_extended_resource(resource))
    }

    pub(crate) fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }

    pub(crate) fn namespace(&self) -> &str {
        self.pod.metadata.namespace.as_deref().unwrap_or_default()
    }

    pub(crate) fn name(&self) -> &str {
        self.pod.metadata.name.as_deref().unwrap_or_default()
    }

    pub(crate) fn labels(&self) -> Option<&BTreeMap<String, String>> {
        self.pod.metadata.labels.as_ref()
    }

    /// The spec without the node name.
    pub(crate) fn spec(&self) -> Option<&PodSpec> {
        self.pod.spec.as_deref()
    }

    /// The UID of the pod's controller.
    pub(crate) fn owner_uid(&self) -> Option<&str> {
        let owners = self.pod.metadata.owner_references.as_deref().unwrap_or_default();
        owners.iter().find(|owner| owner.controller == Some(true)).map(|owner| owner.uid.as_str())
    }

    pub(crate) fn priority(&self) -> i32 {
        self.spec().and_then(|spec| spec.priority).unwrap_or(0)
    }

    pub(crate) fn created(&self) -> Option<Timestamp> {
        self.pod.metadata.creation_timestamp.as_ref().map(|time| time.0)
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.pod.metadata.deletion_timestamp.is_some()
    }

    /// The node that preemption chose for it, as its status says.
    pub(crate) fn nominated_node(&self) -> Option<&str> {
        self.pod.status.as_ref()?.nominated_node_name.as_deref().filter(|node| !node.is_empty())
    }

    /// The start time. Of two pods with equal priority, preemption spares the older one.
    pub(crate) fn started(&self) -> Option<Timestamp> {
        let started = self.pod.status.as_ref().and_then(|status| status.start_time.as_ref());
        started.map(|time| time.0).or_else(|| self.created())
    }

    /// The host ports that the pod occupies while it runs: (address, protocol, port).
    pub(crate) fn host_ports(&self) -> impl Iterator<Item = (&str, &str, i32)> {
        let sidecars = self.spec().and_then(|spec| spec.init_containers.as_deref()).unwrap_or_default().iter();
        let sidecars = sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
        let containers = self.spec().map(|spec| spec.containers.as_slice()).unwrap_or_default();
        containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten()).filter_map(|port| {
            let host_port = port.host_port.filter(|port| *port > 0)?;
            let address = port.host_ip.as_deref().filter(|ip| !ip.is_empty()).unwrap_or("0.0.0.0");
            Some((address, port.protocol.as_deref().unwrap_or("TCP"), host_port))
        })
    }
}

/// A bound or assumed pod.
#[derive(Debug)]
struct Placement {
    /// The pod's ID in the [`PodIndex`].
    id: u64,
    pod: Arc<PodInfo>,
    node: String,
}

/// The whole state. Nodes are ordered by name, so that ties are broken deterministically.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    nodes: NodeTable,
    /// By pod UID.
    placed: HashMap<String, Placement>,
    last_pod_id: u64,
    index: PodIndex,
    /// The placed pods of each group.
    members: GroupMembers,
    /// Pods on nodes that are not cached yet.
    on_unknown_nodes: HashMap<String, Vec<Arc<PodInfo>>>,
    pub(crate) groups: HashMap<GroupKey, Arc<PodGroup>>,
    /// The topology domain that a gang is currently being tried in.
    pub(crate) trial_domain: Option<(GroupKey, Arc<TopologyDomain>)>,
    /// Nominated nodes by pod UID. Lower-priority pods may not use that capacity.
    nominated: HashMap<String, String>,
    /// Nominated pods by node.
    nominated_by_node: HashMap<String, Vec<Arc<PodInfo>>>,
    namespaces: Namespaces,
    /// The Services that have a selector, by namespace and name.
    services: SelectorIndex<(String, String), Arc<Service>>,
    pub(crate) volumes: VolumeCache,
    pub(crate) claims: HashMap<(String, String), Arc<PersistentVolumeClaim>>,
    pub(crate) classes: HashMap<String, Arc<StorageClass>>,
    /// CSINode objects, by node name.
    pub(crate) csi_nodes: HashMap<String, Arc<CSINode>>,
    pub(crate) csi_drivers: HashMap<String, Arc<CSIDriver>>,
    pub(crate) capacities: HashMap<(String, String), Arc<CSIStorageCapacity>>,
    /// By node and name.
    pub(crate) attachments: HashMap<String, HashMap<String, Arc<VolumeAttachment>>>,
    pub(crate) assumed_volumes: AssumedVolumes,
    pub(crate) devices: DeviceCache,
    pub(crate) scoring_strategy: Option<crate::ScoringStrategy>,
}

fn service_key(service: &Service) -> (String, String) {
    (service.metadata.namespace.clone().unwrap_or_default(), service.metadata.name.clone().unwrap_or_default())
}

fn service_selector(service: &Service) -> Option<&BTreeMap<String, String>> {
    service.spec.as_ref()?.selector.as_ref().filter(|selector| !selector.is_empty())
}

impl Cluster {
    /// A pod's claim, where it is known.
    pub(crate) fn claim(&self, pod: &PodInfo, name: &str) -> Option<&Arc<PersistentVolumeClaim>> {
        self.claims.get(&(pod.namespace().to_owned(), name.to_owned()))
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.iter()
    }

    pub(crate) fn node_at(&self, id: NodeId) -> Option<&NodeInfo> {
        self.nodes.at(id)
    }

    pub(crate) fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.nodes.get(name)
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.count()
    }

    /// See [`NodeTable::subset`].
    pub(crate) fn node_subset(&self, description: String, filter: impl Fn(&NodeInfo) -> bool) -> Arc<NodeSet> {
        self.nodes.subset(description, filter)
    }

    pub(crate) fn index(&self) -> &PodIndex {
        &self.index
    }

    /// Counts the matching pods on the eligible nodes in each domain of the topology key. Without a key, each node is
    /// its own domain.
    pub(crate) fn counts(&self, query: PodQuery, key: Option<&str>, eligible: Option<&Arc<NodeSet>>) -> DomainCounts {
        self.index.counts(query, self.nodes.domains(key, eligible), &self.namespaces)
    }

    /// The distinct affinity terms of placed pods that select this pod.
    pub(crate) fn terms_selecting(&self, pod: &PodInfo) -> Vec<&Arc<PlacedTerm>> {
        self.index.terms_selecting(pod, &self.namespaces)
    }

    /// The pods with these UIDs that are on known nodes.
    pub(crate) fn placed_pods(&self, uids: &HashSet<String>) -> Vec<&PlacedPod> {
        uids.iter().filter_map(|uid| self.index.get(self.placed.get(uid)?.id)).collect()
    }

    /// The bound or assumed pod with this UID.
    pub(crate) fn placed_pod(&self, uid: &str) -> Option<&PodInfo> {
        self.placed.get(uid).map(|placement| &*placement.pod)
    }

    /// Whether any node has a pod with a lower priority.
    pub(crate) fn has_pod_below(&self, priority: i32) -> bool {
        self.index.lowest_priority().is_some_and(|lowest| lowest < priority)
    }

    pub(crate) fn set_node(&mut self, node: Arc<Node>) {
        let name = node.metadata.name.clone().unwrap_or_default();
        self.nodes.set(node);
        for pod in self.on_unknown_nodes.remove(&name).into_iter().flatten() {
            self.add_to_node(pod, &name);
        }
    }

    pub(crate) fn remove_node(&mut self, name: &str) {
        let Some(info) = self.nodes.remove(name).filter(|info| !info.pods.is_empty()) else { return };
        for placement in info.pods.iter().filter_map(|pod| self.placed.get(pod.uid())) {
            self.index.remove(placement.id, &self.namespaces);
        }
        self.on_unknown_nodes.insert(name.to_owned(), info.pods);
    }

    pub(crate) fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// Adds, updates or deletes a namespace. Returns whether a `namespaceSelector` may now match differently.
    pub(crate) fn set_namespace(&mut self, name: &str, namespace: Option<Arc<Namespace>>) -> bool {
        let old = self.namespaces.remove(name);
        let has_changed =
            old.as_ref().map(|old| &old.metadata.labels) != namespace.as_ref().map(|new| &new.metadata.labels);
        self.namespaces.extend(namespace.map(|namespace| (name.to_owned(), namespace)));
        if has_changed {
            self.index.namespace_labels_changed();
        }
        has_changed
    }

    pub(crate) fn set_service(&mut self, service: Arc<Service>) {
        let Some(selector) = service_selector(&service) else { return self.remove_service(&service) };
        let namespace = Some(service.metadata.namespace.as_deref().unwrap_or_default());
        let lists =
            selector.iter().map(|(key, value)| vec![Property::Label { namespace, key, value }.token()]).collect();
        self.services.insert(service_key(&service), lists, service);
    }

    pub(crate) fn remove_service(&mut self, service: &Service) {
        self.services.remove(&service_key(service));
    }

    /// The merged selectors of the Services that select the pod.
    pub(crate) fn service_selectors(&self, pod: &PodInfo) -> BTreeMap<String, String> {
        let mut merged: BTreeMap<String, String> = BTreeMap::new();
        for service in self.services.candidates(&tokens_of(pod)) {
            let Some(selector) = service_selector(service) else { continue };
            if service.metadata.namespace == pod.pod.metadata.namespace
                && selector.iter().all(|(key, value)| pod.labels().and_then(|labels| labels.get(key)) == Some(value))
            {
                merged.extend(selector.clone());
            }
        }
        merged
    }

    /// Adds a bound or assumed pod to a node, replacing any earlier entry.
    pub(crate) fn place(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.clear_nomination(pod.uid());
        // An updated pod keeps its ID, so that a status update does not rebuild its index entries.
        self.last_pod_id += 1;
        let id = self.remove_from_node(pod.uid()).unwrap_or(self.last_pod_id);
        self.placed.insert(pod.uid().to_owned(), Placement { id, pod: pod.clone(), node: node.to_owned() });
        self.members.add(&pod);
        self.add_to_node(pod, node);
    }

    /// Removes a bound or assumed pod.
    pub(crate) fn forget(&mut self, uid: &str) {
        if let Some(id) = self.remove_from_node(uid) {
            self.index.remove(id, &self.namespaces);
        }
    }

    fn add_to_node(&mut self, pod: Arc<PodInfo>, node: &str) {
        let Some(id) = self.placed.get(pod.uid()).map(|placement| placement.id) else { return };
        if let Some(info) = self.nodes.get_mut(node) {
            info.add(pod.clone());
            self.index.insert(id, pod, info.id, &self.namespaces);
        } else {
            self.index.remove(id, &self.namespaces);
            self.on_unknown_nodes.entry(node.to_owned()).or_default().push(pod);
        }
    }

    /// Removes a pod from everything but the index, and returns its ID there.
    fn remove_from_node(&mut self, uid: &str) -> Option<u64> {
        let Placement { id, pod, node } = self.placed.remove(uid)?;
        self.members.remove(uid);
        if let Some(info) = self.nodes.get_mut(&node) {
            info.remove(&pod);
        } else if let Some(pods) = self.on_unknown_nodes.get_mut(&node) {
            pods.retain(|other| !Arc::ptr_eq(other, &pod));
            if pods.is_empty() {
                self.on_unknown_nodes.remove(&node);
            }
        }
        Some(id)
    }

    /// Reserves capacity on a node for a pod that waits for its victims.
    pub(crate) fn nominate(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.clear_nomination(pod.uid());
        self.nominated.insert(pod.uid().to_owned(), node.to_owned());
        self.nominated_by_node.entry(node.to_owned()).or_default().push(pod);
    }

    /// Clears a pod's nomination. Returns whether it had one.
    pub(crate) fn clear_nomination(&mut self, uid: &str) -> bool {
        let Some(node) = self.nominated.remove(uid) else { return false };
        if let Some(nominees) = self.nominated_by_node.get_mut(&node) {
            nominees.retain(|pod| pod.uid() != uid);
            if nominees.is_empty() {
                self.nominated_by_node.remove(&node);
            }
        }
        true
    }

    /// The pod's nominated node.
    pub(crate) fn nomination(&self, uid: &str) -> Option<&str> {
        self.nominated.get(uid).map(String::as_str)
    }

    /// The pods nominated to a node, except `but`.
    pub(crate) fn nominated_on<'a>(&'a self, node: &'a str, but: &'a str) -> impl Iterator<Item = &'a Arc<PodInfo>> {
        self.nominated_by_node.get(node).into_iter().flatten().filter(move |pod| pod.uid() != but)
    }

    pub(crate) fn is_placed(&self, uid: &str) -> bool {
        self.placed.contains_key(uid)
    }

    /// The name of the node that a pod is counted on.
    pub(crate) fn node_name_of(&self, pod: &PodInfo) -> Option<&str> {
        self.placed.get(pod.uid()).map(|placement| placement.node.as_str())
    }

    /// The node that the pod with this UID is counted on, if that node is known.
    pub(crate) fn placed_node(&self, uid: &str) -> Option<NodeId> {
        self.node(&self.placed.get(uid)?.node).map(|node| node.id)
    }

    /// The node that a pod is counted on, if it is known.
    fn node_of(&self, pod: &PodInfo) -> Option<&NodeInfo> {
        self.node(self.node_name_of(pod)?)
    }

    /// The only candidate nodes for a pod whose gang is being tried in one domain.
    pub(crate) fn trial_nodes(&self, pod: &PodInfo) -> Option<Vec<NodeId>> {
        let (_, domain) = self.trial_domain.as_ref().filter(|(tried, _)| group_of(pod).as_ref() == Some(tried))?;
        Some(domain.nodes.iter().filter_map(|name| Some(self.nodes.get(name)?.id)).collect())
    }

    /// How many pods of a group have a node, and are not about to leave it. Counting stops at `limit`.
    pub(crate) fn running(&self, group: &GroupKey, limit: usize) -> usize {
        let members = self.members.in_group(group).inspect(|_| crate::work_count::add(1));
        members.filter(|pod| !pod.is_terminating() && self.node_of(pod).is_some()).take(limit).count()
    }

    /// All pods of a group that are counted on a node.
    pub(crate) fn placed_of(&self, group: &GroupKey) -> impl Iterator<Item = &Arc<PodInfo>> {
        self.members.in_group(group)
    }

    /// The group of a pod.
    pub(crate) fn group(&self, pod: &PodInfo) -> Option<&Arc<PodGroup>> {
        self.groups.get(&group_of(pod)?)
    }

    /// The pod's group, if it can be disrupted only as a whole.
    pub(crate) fn atomic_group_of(&self, pod: &PodInfo) -> Option<GroupKey> {
        let key = group_of(pod)?;
        let mode = self.groups.get(&key)?.spec.disruption_mode.as_ref()?;
        mode.all.is_some().then_some(key)
    }

    /// A group's topology key and, once it is determined, the value.
    pub(crate) fn domain(&self, group: &GroupKey) -> Option<(&str, Option<&str>)> {
        let key = topology(self.groups.get(group)?)?;
        let tried =
            self.trial_domain.as_ref().filter(|(tried, _)| tried == group).map(|(_, domain)| domain.value.as_str());
        let settled = || {
            let mut staying = self.members.in_group(group).filter(|pod| !pod.is_terminating());
            staying.find_map(|pod| self.node_of(pod)?.label(key))
        };
        Some((key, tried.or_else(settled)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_groups::tests::{key, member};

    #[test]
    fn pods_of_a_group_count_while_their_nodes_are_there() {
        let node = |name: &str| {
            Arc::new(Node {
                metadata: kube::api::ObjectMeta { name: Some(name.into()), ..Default::default() },
                ..Node::default()
            })
        };
        let mut cluster = Cluster::default();
        for (uid, at) in [("a", "n1"), ("b", "n2"), ("c", "n2")] {
            cluster.place(member(uid, "one"), at);
        }
        assert_eq!(cluster.running(&key("one"), 9), 0, "nobody knows the nodes yet");
        cluster.set_node(node("n1"));
        cluster.set_node(node("n2"));
        cluster.place(member("b", "one"), "n1");
        assert_eq!((cluster.running(&key("one"), 9), cluster.running(&key("two"), 9)), (3, 0));
        assert_eq!(crate::work_count::measure(|| assert_eq!(cluster.running(&key("one"), 1), 1)), 1);
        cluster.remove_node("n1");
        cluster.forget("c");
        assert_eq!(cluster.running(&key("one"), 9), 0);
    }
}
