//! The scheduler's cache: nodes, their pods, and the objects that volumes and affinity refer to.

use crate::affinity::AffinityTerms;
use crate::devices::DeviceCache;
use crate::pod_groups::{GroupKey, GroupMembers, TopologyDomain, group_of, topology};
use crate::pod_requests;
use crate::volume_binding::AssumedVolumes;
use crate::volumes::VolumeCache;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolumeClaim, Pod, PodSpec, Service, Volume};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use objects::quantity::Quantity;
use objects::resources::{self, Amounts};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// A pod with precomputed scheduling data.
#[derive(Debug, Clone)]
pub(crate) struct PodInfo {
    pub(crate) pod: Arc<Pod>,
    pub(crate) requests: Amounts,
    /// Requests for scoring, with upstream's defaults (100m, 200Mi) for containers that have none.
    pub(crate) scored: Amounts,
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

fn claims_of(pod: &Pod) -> Vec<ClaimName> {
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
    pub(crate) fn new(pod: Arc<Pod>) -> Self {
        let (requests, scored) = pod_requests::requests_and_scored(&pod);
        let terms = Arc::new(AffinityTerms::from_pod(&pod));
        let claims = claims_of(&pod);
        Self { pod, requests, scored, terms, claims }
    }

    /// Whether the pod uses a claim.
    pub(crate) fn uses(&self, namespace: &str, claim: &str) -> bool {
        self.claims.iter().any(|own| own.name == claim) && self.namespace() == namespace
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

    pub(crate) fn spec(&self) -> Option<&PodSpec> {
        self.pod.spec.as_ref()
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

/// A node with its bound and assumed pods.
#[derive(Debug, Clone)]
pub(crate) struct NodeInfo {
    pub(crate) node: Arc<Node>,
    pub(crate) pods: Vec<Arc<PodInfo>>,
    pub(crate) requested: Amounts,
    pub(crate) scored: Amounts,
}

impl NodeInfo {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self { node, pods: Vec::new(), requested: Amounts::new(), scored: Amounts::new() }
    }

    pub(crate) fn name(&self) -> &str {
        self.node.metadata.name.as_deref().unwrap_or_default()
    }

    pub(crate) fn labels(&self) -> Option<&BTreeMap<String, String>> {
        self.node.metadata.labels.as_ref()
    }

    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.labels()?.get(key).map(String::as_str)
    }

    pub(crate) fn allocatable(&self, resource: &str) -> Quantity {
        let status = self.node.status.as_ref();
        let amounts = status.and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));
        amounts.and_then(|amounts| amounts.get(resource)).map_or(Quantity::ZERO, Quantity::of)
    }

    pub(crate) fn add(&mut self, pod: Arc<PodInfo>) {
        resources::add(&mut self.requested, &pod.requests);
        resources::add(&mut self.scored, &pod.scored);
        self.pods.push(pod);
    }

    pub(crate) fn remove(&mut self, uid: &str) {
        let Some(index) = self.pods.iter().position(|pod| pod.uid() == uid) else { return };
        let pod = self.pods.swap_remove(index);
        let subtract = |sum: &mut Amounts, amounts: &Amounts| {
            for (name, amount) in amounts {
                *sum.entry(name.clone()).or_default() -= *amount;
            }
        };
        subtract(&mut self.requested, &pod.requests);
        subtract(&mut self.scored, &pod.scored);
    }
}

/// The whole state. Nodes are ordered by name, so that ties are broken deterministically.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    nodes: BTreeMap<String, NodeInfo>,
    /// Node of each pod that has one, by uid.
    placed: HashMap<String, String>,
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
    pub(crate) namespaces: HashMap<String, Arc<Namespace>>,
    /// By namespace and name.
    pub(crate) services: HashMap<String, HashMap<String, Arc<Service>>>,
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
}

impl Cluster {
    /// A pod's claim, where it is known.
    pub(crate) fn claim(&self, pod: &PodInfo, name: &str) -> Option<&Arc<PersistentVolumeClaim>> {
        self.claims.get(&(pod.namespace().to_owned(), name.to_owned()))
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.values()
    }

    pub(crate) fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.nodes.get(name)
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn set_node(&mut self, node: Arc<Node>) {
        let name = node.metadata.name.clone().unwrap_or_default();
        match self.nodes.get_mut(&name) {
            Some(info) => info.node = node,
            None => {
                let mut info = NodeInfo::new(node);
                self.on_unknown_nodes.remove(&name).into_iter().flatten().for_each(|pod| info.add(pod));
                self.nodes.insert(name, info);
            }
        }
    }

    pub(crate) fn set_service(&mut self, service: Arc<Service>) {
        let meta = &service.metadata;
        let (namespace, name) = (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default());
        self.services.entry(namespace).or_default().insert(name, service);
    }

    pub(crate) fn remove_service(&mut self, service: &Service) {
        let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
        let Some(services) = self.services.get_mut(namespace) else { return };
        services.remove(service.metadata.name.as_deref().unwrap_or_default());
        if services.is_empty() {
            self.services.remove(namespace);
        }
    }

    pub(crate) fn remove_node(&mut self, name: &str) {
        if let Some(info) = self.nodes.remove(name)
            && !info.pods.is_empty()
        {
            self.on_unknown_nodes.insert(name.to_owned(), info.pods);
        }
    }

    /// Adds a bound or assumed pod to a node, replacing any earlier entry.
    pub(crate) fn place(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.forget(pod.uid());
        self.clear_nomination(pod.uid());
        self.placed.insert(pod.uid().to_owned(), node.to_owned());
        self.members.add(&pod);
        match self.nodes.get_mut(node) {
            Some(info) => info.add(pod),
            None => self.on_unknown_nodes.entry(node.to_owned()).or_default().push(pod),
        }
    }

    /// Removes a bound or assumed pod.
    pub(crate) fn forget(&mut self, uid: &str) {
        let Some(node) = self.placed.remove(uid) else { return };
        self.members.remove(uid);
        if let Some(info) = self.nodes.get_mut(&node) {
            info.remove(uid);
        } else if let Some(pods) = self.on_unknown_nodes.get_mut(&node) {
            pods.retain(|pod| pod.uid() != uid);
            if pods.is_empty() {
                self.on_unknown_nodes.remove(&node);
            }
        }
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
        self.placed.get(pod.uid()).map(String::as_str)
    }

    /// That node, if it is known.
    fn node_of(&self, pod: &PodInfo) -> Option<&NodeInfo> {
        self.node(self.node_name_of(pod)?)
    }

    /// The candidate nodes for a pod. While its gang is tried in one domain, only that domain's nodes.
    pub(crate) fn nodes_for(&self, pod: &PodInfo) -> Vec<&NodeInfo> {
        let tried = self.trial_domain.as_ref().filter(|(tried, _)| group_of(pod).as_ref() == Some(tried));
        match tried {
            Some((_, domain)) => domain.nodes.iter().filter_map(|name| self.nodes.get(name)).collect(),
            None => self.nodes.values().collect(),
        }
    }

    /// How many pods of a group have a node, and are not about to leave it.
    pub(crate) fn running(&self, group: &GroupKey) -> usize {
        self.members.in_group(group).filter(|pod| !pod.is_terminating() && self.node_of(pod).is_some()).count()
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
        assert_eq!(cluster.running(&key("one")), 0, "nobody knows the nodes yet");
        cluster.set_node(node("n1"));
        cluster.set_node(node("n2"));
        cluster.place(member("b", "one"), "n1");
        assert_eq!((cluster.running(&key("one")), cluster.running(&key("two"))), (3, 0));
        cluster.remove_node("n1");
        cluster.forget("c");
        assert_eq!(cluster.running(&key("one")), 0);
    }
}
