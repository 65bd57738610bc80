//! Groups the pods that no node has capacity for, so that one scheduling attempt decides for all pods of a shape.
//!
//! [`may_fit`] must read nothing of a pod that is not part of its [`Shape`].

use crate::affinity::node_requirements;
use crate::cycle::FitError;
use crate::fair_order::Rank;
use crate::plugins::{Rejection, fits, static_filters};
use crate::pod_groups::group_of;
use crate::state::{Cluster, NodeInfo, PodInfo};
use crate::work_count;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// [`may_fit`] runs for each shape on each pod deletion, and no namespace is charged for it. Pods beyond these limits
/// have no shape.
const MAX_SHAPE_BYTES: usize = 4 << 10;
pub(crate) const MAX_SHAPES_PER_NAMESPACE: usize = 32;

/// Equal for pods that pass [`may_fit`] on the same nodes.
pub(crate) type Shape = Arc<str>;

/// The pod can preempt pods below this priority.
fn preempts_below(pod: &PodInfo) -> i32 {
    let never = pod.spec().and_then(|spec| spec.preemption_policy.as_deref()) == Some("Never");
    if never { i32::MIN } else { pod.priority() }
}

/// False if the pod cannot run on the node even after preemption, whatever its volumes, devices and inter-pod
/// constraints are. Only a changed node, a changed DeviceClass or freed capacity on the node can make it true.
pub(crate) fn may_fit(pod: &PodInfo, node: &NodeInfo, cluster: &Cluster) -> bool {
    work_count::add(1);
    if static_filters(pod, node).is_err() {
        return false;
    }
    let may_use_dra = |resource: &str| cluster.devices.class_of(resource).is_some();
    let priority = preempts_below(pod);
    if !cluster.has_pod_below(priority) {
        return fits(pod, node, may_use_dra);
    }
    let mut emptied = node.emptied();
    node.pods.iter().filter(|other| other.priority() >= priority).for_each(|other| emptied.add(other.clone()));
    fits(pod, &emptied, may_use_dra)
}

/// The shape of an unschedulable pod, if it fails [`may_fit`] on every node. Group members and nominated pods have no
/// shape, because their next attempt also affects other pods.
pub(crate) fn shape_without_capacity(pod: &PodInfo, cluster: &Cluster, fit_error: &FitError) -> Option<Shape> {
    if group_of(pod).is_some() || cluster.nomination(pod.uid()).is_some() {
        return None;
    }
    let placement = pod.spec().map(|spec| (node_requirements(spec), &spec.tolerations));
    // With the reasons, all pods get a new FailedScheduling message if the reasons of the first pod change.
    let reasons: BTreeSet<&str> = fit_error.rejections.values().flat_map(Rejection::reasons).collect();
    // With the namespace and the priority, the active queue still decides which pod gets freed capacity.
    let shape = (pod.namespace(), pod.priority(), preempts_below(pod), &pod.requests, placement, reasons);
    let shape = format!("{shape:?}");
    (shape.len() <= MAX_SHAPE_BYTES && !cluster.nodes().any(|node| may_fit(pod, node, cluster))).then(|| shape.into())
}

/// Pod UIDs by shape, in queue order.
#[derive(Debug, Default)]
pub(crate) struct PodsByShape {
    shapes: HashMap<Shape, BTreeMap<Rank, String>>,
    shapes_per_namespace: HashMap<String, usize>,
    count: usize,
}

impl PodsByShape {
    /// The stored copy of the shape, if there is one, so that its pods share it. `None` if the shape is new and the
    /// namespace is at its limit.
    pub(crate) fn intern(&self, namespace: &str, shape: Shape) -> Option<Shape> {
        let is_full = self.shapes_per_namespace.get(namespace).is_some_and(|count| *count >= MAX_SHAPES_PER_NAMESPACE);
        self.shapes.get_key_value(&shape).map(|(stored, _)| stored.clone()).or((!is_full).then_some(shape))
    }

    pub(crate) fn insert(&mut self, shape: Shape, rank: Rank, pod: &PodInfo) {
        let pods = self.shapes.entry(shape).or_default();
        if pods.is_empty() {
            *self.shapes_per_namespace.entry(pod.namespace().to_owned()).or_default() += 1;
        }
        self.count += usize::from(pods.insert(rank, pod.uid().to_owned()).is_none());
    }

    pub(crate) fn remove(&mut self, shape: &str, rank: Rank, pod: &PodInfo) {
        let Some(pods) = self.shapes.get_mut(shape) else { return };
        self.count -= usize::from(pods.remove(&rank).is_some());
        if pods.is_empty() {
            self.shapes.remove(shape);
            match self.shapes_per_namespace.get_mut(pod.namespace()) {
                Some(count @ 2..) => *count -= 1,
                _ => drop(self.shapes_per_namespace.remove(pod.namespace())),
            }
        }
    }

    pub(crate) fn first(&self, shape: &str) -> Option<&String> {
        self.shapes.get(shape)?.values().next()
    }

    pub(crate) fn first_of_each(&self) -> impl Iterator<Item = &String> {
        self.shapes.values().filter_map(|pods| pods.values().next())
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }
}
