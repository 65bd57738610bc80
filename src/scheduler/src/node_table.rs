//! The nodes, and cached results that depend only on their names, labels and specs: the nodes that pass a filter, and
//! the topology domain of each node.
//!
//! The cache is emptied when a node is added or deleted, or when its labels or spec change. A status update keeps it.

use crate::state::NodeInfo;
use crate::work_count;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// A node's position in the table. It is reused after the node is deleted.
pub(crate) type NodeId = usize;
/// A topology domain, identified by its first node.
pub(crate) type DomainId = NodeId;

pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";

/// The search for a pod's node stops at this many feasible nodes. This is upstream's `minFeasibleNodesToFind`.
pub(crate) const SAMPLE_SIZE: usize = 100;

/// The cache is emptied when it has this many entries.
const MAX_CACHED: usize = 512;

/// A cache is also emptied when its keys are this large. They come from pod specs and outlive the pods.
pub(crate) const MAX_CACHED_KEY_BYTES: usize = 8 << 20;

/// The nodes that pass a filter.
#[derive(Debug)]
pub(crate) struct NodeSet {
    id: u64,
    /// Ordered by name. If there are more than [`SAMPLE_SIZE`], the zones are interleaved.
    pub(crate) members: Vec<NodeId>,
    is_member: Vec<bool>,
}

impl NodeSet {
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.is_member.get(node).copied().unwrap_or(false)
    }
}

/// The topology domains of one label key.
#[derive(Debug, Default)]
pub(crate) struct Domains {
    pub(crate) id: u64,
    /// How often the cache was emptied before these domains were computed.
    pub(crate) generation: u64,
    /// The number of domains that have an eligible node.
    pub(crate) count: usize,
    of_node: Vec<Option<DomainId>>,
    /// The nodes whose pods are counted. `None` means all.
    eligible: Option<Arc<NodeSet>>,
}

impl Domains {
    /// `None` if the node lacks the label.
    pub(crate) fn of(&self, node: NodeId) -> Option<DomainId> {
        self.of_node.get(node).copied().flatten()
    }

    /// The domain in which the node's pods are counted.
    pub(crate) fn counted_in(&self, node: NodeId) -> Option<DomainId> {
        self.of(node).filter(|_| self.eligible.as_ref().is_none_or(|eligible| eligible.contains(node)))
    }
}

#[derive(Debug, Default)]
struct Cache {
    /// By the filter's description.
    sets: HashMap<String, Arc<NodeSet>>,
    /// By label key and the ID of the eligible nodes.
    domains: HashMap<(Option<String>, Option<u64>), Arc<Domains>>,
    /// The size of the keys of `sets`.
    key_bytes: usize,
    generation: u64,
    last_id: u64,
}

impl Cache {
    fn clear(&mut self) {
        self.sets.clear();
        self.domains.clear();
        self.key_bytes = 0;
        self.generation += 1;
    }

    /// Frees space for a new entry and returns its ID.
    fn reserve(&mut self) -> u64 {
        if self.sets.len() + self.domains.len() >= MAX_CACHED || self.key_bytes >= MAX_CACHED_KEY_BYTES {
            self.clear();
        }
        self.last_id += 1;
        self.last_id
    }
}

#[derive(Debug, Default)]
pub(crate) struct NodeTable {
    ids: BTreeMap<String, NodeId>,
    slots: Vec<Option<NodeInfo>>,
    free: Vec<NodeId>,
    /// The number of nodes that have each label key.
    label_keys: HashMap<String, usize>,
    cache: Mutex<Cache>,
}

impl NodeTable {
    pub(crate) fn count(&self) -> usize {
        self.ids.len()
    }

    /// All nodes, ordered by name.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &NodeInfo> {
        work_count::add(self.ids.len());
        self.ids.values().filter_map(|id| self.at(*id))
    }

    pub(crate) fn at(&self, id: NodeId) -> Option<&NodeInfo> {
        self.slots.get(id)?.as_ref()
    }

    pub(crate) fn get(&self, name: &str) -> Option<&NodeInfo> {
        self.at(*self.ids.get(name)?)
    }

    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut NodeInfo> {
        self.slots.get_mut(*self.ids.get(name)?)?.as_mut()
    }

    /// Adds or updates a node.
    pub(crate) fn set(&mut self, node: Arc<Node>) {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        if let Some(info) = self.get_mut(name) {
            let old = info.update(node.clone());
            if old.metadata.labels == node.metadata.labels && old.spec == node.spec {
                return;
            }
            self.remove_label_keys(&old);
        } else {
            let id = self.free.pop().unwrap_or(self.slots.len());
            self.slots.resize_with(self.slots.len().max(id + 1), || None);
            let mut info = NodeInfo::new(node.clone());
            info.id = id;
            self.slots[id] = Some(info);
            self.ids.insert(name.to_owned(), id);
        }
        for key in node.metadata.labels.iter().flat_map(BTreeMap::keys) {
            *self.label_keys.entry(key.clone()).or_default() += 1;
        }
        self.cache.get_mut().clear();
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<NodeInfo> {
        let id = self.ids.remove(name)?;
        let info = self.slots.get_mut(id)?.take()?;
        self.free.push(id);
        self.remove_label_keys(&info.node);
        self.cache.get_mut().clear();
        Some(info)
    }

    fn remove_label_keys(&mut self, node: &Node) {
        for key in node.metadata.labels.iter().flat_map(BTreeMap::keys) {
            let Some(count) = self.label_keys.get_mut(key) else { continue };
            *count -= 1;
            if *count == 0 {
                self.label_keys.remove(key);
            }
        }
    }

    /// The nodes that pass `filter`, which may read only a node's name, labels and spec. `description` is the cache
    /// key: it must contain every other input of the filter.
    pub(crate) fn subset(&self, description: String, filter: impl Fn(&NodeInfo) -> bool) -> Arc<NodeSet> {
        let mut cache = self.cache.lock();
        if let Some(set) = cache.sets.get(&description) {
            return set.clone();
        }
        let nodes: Vec<&NodeInfo> = self.iter().filter(|node| filter(node)).collect();
        let mut is_member = vec![false; self.slots.len()];
        for node in &nodes {
            is_member[node.id] = true;
        }
        let members: Vec<NodeId> = match nodes.len() > SAMPLE_SIZE {
            true => interleave_zones(&nodes),
            false => nodes.iter().map(|node| node.id).collect(),
        };
        let set = Arc::new(NodeSet { id: cache.reserve(), members, is_member });
        cache.key_bytes += description.len();
        cache.sets.insert(description, set.clone());
        set
    }

    /// The domains of a label key, or `None` if no node has that label. Without a key, each node is its own domain.
    pub(crate) fn domains(&self, key: Option<&str>, eligible: Option<&Arc<NodeSet>>) -> Option<Arc<Domains>> {
        if key.is_some_and(|key| !self.label_keys.contains_key(key)) {
            return None;
        }
        let cache_key = (key.map(str::to_owned), eligible.map(|set| set.id));
        let mut cache = self.cache.lock();
        if let Some(domains) = cache.domains.get(&cache_key) {
            return Some(domains.clone());
        }
        let mut by_value: HashMap<&str, DomainId> = HashMap::new();
        let (mut of_node, mut counted) = (vec![None; self.slots.len()], HashSet::new());
        for node in self.iter() {
            let domain = match key {
                Some(key) => node.label(key).map(|value| *by_value.entry(value).or_insert(node.id)),
                None => Some(node.id),
            };
            of_node[node.id] = domain;
            if let Some(domain) = domain.filter(|_| eligible.is_none_or(|set| set.contains(node.id))) {
                counted.insert(domain);
            }
        }
        let id = cache.reserve();
        let (generation, eligible) = (cache.generation, eligible.cloned());
        let domains = Arc::new(Domains { id, generation, count: counted.len(), of_node, eligible });
        cache.domains.insert(cache_key, domains.clone());
        Some(domains)
    }
}

/// Distributes each zone's nodes evenly over the whole list, so that any sample has the zones in proportion.
fn interleave_zones(nodes: &[&NodeInfo]) -> Vec<NodeId> {
    let mut zones: BTreeMap<Option<&str>, Vec<NodeId>> = BTreeMap::new();
    for node in nodes {
        zones.entry(node.label(ZONE)).or_default().push(node.id);
    }
    let mut positions: Vec<(usize, NodeId)> = Vec::with_capacity(nodes.len());
    for zone in zones.values() {
        positions.extend(zone.iter().enumerate().map(|(at, id)| ((2 * at + 1) * nodes.len() / zone.len(), *id)));
    }
    positions.sort_by_key(|(position, _)| *position);
    positions.into_iter().map(|(_, id)| id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node(number: usize, zone: &str, pods: &str) -> Arc<Node> {
        let metadata = json!({"name": format!("n{number:03}"), "labels": {ZONE: zone}});
        let node = json!({"metadata": metadata, "status": {"allocatable": {"pods": pods}}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    #[test]
    fn every_sample_has_the_zones_in_proportion() {
        let mut table = NodeTable::default();
        (0..300).for_each(|number| table.set(node(number, if number < 30 { "small" } else { "large" }, "1")));
        let all = table.subset(String::new(), |_| true);
        assert_eq!(all.members.len(), 300);
        for sample in all.members.windows(SAMPLE_SIZE) {
            let small = sample.iter().filter(|id| table.at(**id).unwrap().label(ZONE) == Some("small")).count();
            assert!((9..=11).contains(&small), "{small}");
        }
    }

    #[test]
    fn the_cache_survives_a_status_update_but_not_a_label_change() {
        let mut table = NodeTable::default();
        (0..2).for_each(|number| table.set(node(number, "a", "1")));
        let before = table.domains(Some(ZONE), None).unwrap();
        table.set(node(0, "a", "2"));
        assert!(Arc::ptr_eq(&before, &table.domains(Some(ZONE), None).unwrap()));
        table.set(node(0, "b", "2"));
        assert_eq!((before.count, table.domains(Some(ZONE), None).unwrap().count), (1, 2));
        assert!(table.remove("n000").is_some() && table.remove("n001").is_some());
        assert!(table.domains(Some(ZONE), None).is_none());
    }

    #[test]
    fn the_cache_is_bounded() {
        let table = NodeTable::default();
        for number in 0..=MAX_CACHED {
            table.subset(number.to_string(), |_| true);
        }
        assert_eq!(table.cache.lock().sets.len(), 1);
    }

    #[test]
    fn large_keys_empty_the_cache() {
        let table = NodeTable::default();
        table.subset("x".repeat(MAX_CACHED_KEY_BYTES), |_| true);
        table.subset(String::new(), |_| true);
        assert_eq!(table.cache.lock().sets.len(), 1);
    }
}
