//! A node with its parsed capacity and the sums of its pods' requests, so that filters and scores parse nothing.

use super::PodInfo;
use crate::label_index::{Property, Token};
use crate::node_table::NodeId;
use crate::pod_requests::{Compute, Resources};
use k8s_openapi::api::core::v1::{ContainerImage, Node};
use objects::quantity::Quantity;
use objects::resources::{self, Amounts};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A node's parsed status.
#[derive(Debug)]
pub(crate) struct NodeCapacity {
    pub(crate) allocatable: Resources,
    /// Allocatable CPU and memory, for scoring.
    pub(crate) compute: [f64; 2],
    pub(crate) pods: Quantity,
    /// Image sizes, sorted by the token of the image's name.
    images: Vec<(Token, i64)>,
}

type WireAmounts = BTreeMap<String, k8s_openapi::apimachinery::pkg::api::resource::Quantity>;

/// The parts of a node's status that [`NodeCapacity`] is computed from.
fn capacity_inputs(node: &Node) -> (Option<&WireAmounts>, &[ContainerImage]) {
    let status = node.status.as_ref();
    let amounts = status.and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));
    (amounts, status.and_then(|status| status.images.as_deref()).unwrap_or_default())
}

impl NodeCapacity {
    fn new(node: &Node) -> Self {
        let (amounts, listed) = capacity_inputs(node);
        let amounts: Amounts =
            amounts.into_iter().flatten().map(|(name, amount)| (name.clone(), Quantity::of(amount))).collect();
        let allocatable = Resources::from(amounts);
        let mut images: Vec<(Token, i64)> = Vec::new();
        for image in listed {
            let names =
                image.names.iter().flatten().flat_map(|name| [Some(name.as_str()), name.strip_suffix(":latest")]);
            images.extend(names.flatten().map(|name| (Property::Image(name).token(), image.size_bytes.unwrap_or(0))));
        }
        images.sort_by_key(|(token, _)| *token);
        images.dedup_by_key(|(token, _)| *token);
        let (compute, pods) = (allocatable.compute.map(Quantity::as_f64), allocatable.other("pods"));
        Self { allocatable, compute, pods, images }
    }

    /// Zero if the node does not have the image.
    pub(crate) fn image_size(&self, image: Token) -> i64 {
        self.images.binary_search_by_key(&image, |(token, _)| *token).map_or(0, |at| self.images[at].1)
    }
}

/// A node with its bound and assumed pods.
#[derive(Debug, Clone)]
pub(crate) struct NodeInfo {
    /// Set by the node table.
    pub(crate) id: NodeId,
    pub(crate) node: Arc<Node>,
    pub(crate) capacity: Arc<NodeCapacity>,
    pub(crate) pods: Vec<Arc<PodInfo>>,
    pub(crate) requested: Resources,
    pub(crate) scored: Compute,
}

impl NodeInfo {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        let capacity = Arc::new(NodeCapacity::new(&node));
        Self { id: 0, node, capacity, pods: Vec::new(), requested: Resources::default(), scored: Compute::default() }
    }

    /// The same node without pods.
    pub(crate) fn emptied(&self) -> Self {
        let (node, capacity) = (self.node.clone(), self.capacity.clone());
        Self {
            id: self.id,
            node,
            capacity,
            pods: Vec::new(),
            requested: Resources::default(),
            scored: Compute::default(),
        }
    }

    /// Replaces the Node and returns its previous version.
    pub(crate) fn update(&mut self, node: Arc<Node>) -> Arc<Node> {
        if capacity_inputs(&self.node) != capacity_inputs(&node) {
            self.capacity = Arc::new(NodeCapacity::new(&node));
        }
        std::mem::replace(&mut self.node, node)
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

    pub(crate) fn add(&mut self, pod: Arc<PodInfo>) {
        for at in [0, 1] {
            self.requested.compute[at] += pod.requests.compute[at];
            self.scored[at] += pod.scored[at];
        }
        resources::add(&mut self.requested.other, &pod.requests.other);
        self.pods.push(pod);
    }

    pub(super) fn remove(&mut self, pod: &Arc<PodInfo>) {
        let Some(index) = self.pods.iter().position(|other| Arc::ptr_eq(other, pod)) else { return };
        self.pods.swap_remove(index);
        for at in [0, 1] {
            self.requested.compute[at] -= pod.requests.compute[at];
            self.scored[at] -= pod.scored[at];
        }
        for (name, amount) in &pod.requests.other {
            if let Some(sum) = self.requested.other.get_mut(name) {
                *sum -= *amount;
            }
        }
    }
}
