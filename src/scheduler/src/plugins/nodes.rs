//! Filters and scores that need only one node: unschedulable, taints, node affinity, host ports, resources and image
//! locality.

use super::{Reasons, Rejection};
use crate::affinity::{preferred_node_terms, tolerates, untolerated};
use crate::label_index::Property;
use crate::pod_requests::{COMPUTE, Compute};
use crate::state::{NodeInfo, PodInfo};
use k8s_openapi::api::core::v1::Taint;
use objects::quantity::{Format, Quantity};
use objects::selector::{node_term_matches, pod_selects_node};
use std::collections::HashMap;

const UNSCHEDULABLE_TAINT: &str = "node.kubernetes.io/unschedulable";
/// The range of image sizes that affects the ImageLocality score. The upper bound is per image.
const SMALL_IMAGE: i64 = 23 << 20;
const LARGE_IMAGE: i64 = 1000 << 20;

/// The filters that read only the node's name, labels and spec, and only the pod's `nodeSelector`, node affinity and
/// tolerations. The node search caches their result by these inputs. Queued pods have no `nodeName` to filter by.
pub(crate) fn static_filters(pod: &PodInfo, node: &NodeInfo) -> Result<(), Rejection> {
    unschedulable(pod, node)?;
    taints(pod, node)?;
    affinity(pod, node)
}

fn unschedulable(pod: &PodInfo, node: &NodeInfo) -> Result<(), Rejection> {
    let cordoned = node.node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false);
    let taint = || Taint { key: UNSCHEDULABLE_TAINT.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() };
    match cordoned && !pod.spec().is_some_and(|spec| tolerates(spec, &taint())) {
        true => Err(Rejection::unresolvable("node(s) were unschedulable")),
        false => Ok(()),
    }
}

fn taints(pod: &PodInfo, node: &NodeInfo) -> Result<(), Rejection> {
    let Some(spec) = pod.spec() else { return Ok(()) };
    match untolerated(spec, node, &["NoSchedule", "NoExecute"]).next() {
        Some(_) => Err(Rejection::unresolvable("node(s) had untolerated taint(s)")),
        None => Ok(()),
    }
}

fn affinity(pod: &PodInfo, node: &NodeInfo) -> Result<(), Rejection> {
    match pod.spec().is_none_or(|spec| pod_selects_node(spec, &node.node)) {
        true => Ok(()),
        false => Err(Rejection::unresolvable("node(s) didn't match Pod's node affinity/selector")),
    }
}

/// The addresses of a pod's host ports, by port and protocol. It is a map, because pods may have thousands.
pub(super) struct HostPorts<'a>(HashMap<(i32, &'a str), Vec<&'a str>>);

impl<'a> HostPorts<'a> {
    pub(super) fn new(pod: &'a PodInfo) -> Self {
        let mut wanted: HashMap<(i32, &str), Vec<&str>> = HashMap::new();
        for (address, protocol, port) in pod.host_ports() {
            wanted.entry((port, protocol)).or_default().push(address);
        }
        Self(wanted)
    }

    pub(super) fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        if self.0.is_empty() {
            return Ok(());
        }
        for (taken, protocol, port) in node.pods.iter().flat_map(|other| other.host_ports()) {
            let Some(addresses) = self.0.get(&(port, protocol)) else { continue };
            if addresses.iter().any(|address| *address == taken || *address == "0.0.0.0" || taken == "0.0.0.0") {
                return Err(Rejection::resolvable("node(s) didn't have free ports for the requested pod ports"));
            }
        }
        Ok(())
    }
}

fn is_full(node: &NodeInfo) -> bool {
    Quantity::new(i64::try_from(node.pods.len() + 1).unwrap_or(i64::MAX), Format::DecimalSi) > node.capacity.pods
}

/// Reports each resource that the node has too little of, and whether the node would have enough without its pods.
fn shortages(pod: &PodInfo, node: &NodeInfo, mut report: impl FnMut(&str, bool)) {
    let mut check = |resource: &str, wanted: Quantity, used: Quantity, allocatable: Quantity| {
        if used + wanted > allocatable && !wanted.is_zero() {
            report(resource, wanted <= allocatable);
        }
    };
    let (wanted, used, allocatable) = (&pod.requests, &node.requested, &node.capacity.allocatable);
    for (at, resource) in COMPUTE.into_iter().enumerate() {
        check(resource, wanted.compute[at], used.compute[at], allocatable.compute[at]);
    }
    for (resource, amount) in &wanted.other {
        check(resource.as_str(), *amount, used.other(resource), allocatable.other(resource));
    }
}

/// Whether [`fit`] passes.
pub(crate) fn fits(pod: &PodInfo, node: &NodeInfo, elsewhere: impl Fn(&str) -> bool) -> bool {
    let mut fits = !is_full(node);
    shortages(pod, node, |resource, _| fits &= elsewhere(resource));
    fits
}

/// Checks resource fit, skipping the resources for which `elsewhere` is true.
pub(super) fn fit(pod: &PodInfo, node: &NodeInfo, elsewhere: impl Fn(&str) -> bool) -> Result<(), Rejection> {
    let (mut reasons, mut preemptable) = (Vec::new(), true);
    if is_full(node) {
        reasons.push("Too many pods".to_owned());
    }
    shortages(pod, node, |resource, fits_alone| {
        if !elsewhere(resource) {
            reasons.push(format!("Insufficient {resource}"));
            preemptable &= fits_alone;
        }
    });
    match reasons.is_empty() {
        true => Ok(()),
        false => Err(Rejection { reasons: Reasons::Formatted(reasons), preemptable, is_final: false }),
    }
}

/// The parts of the node's CPU and memory that are in use once `more` is added.
fn shares(node: &NodeInfo, used: &Compute, more: &Compute) -> [f64; 2] {
    let share = |at: usize| {
        let allocatable = node.capacity.compute[at];
        if allocatable > 0.0 { ((used[at] + more[at]).as_f64() / allocatable).min(1.0) } else { 1.0 }
    };
    [share(0), share(1)]
}

#[expect(clippy::cast_possible_truncation, reason = "a fraction of a hundred")]
fn percent(fraction: f64) -> i64 {
    (fraction.clamp(0.0, 1.0) * 100.0) as i64
}

/// More free CPU and memory is better.
pub(super) fn least_allocated(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let [cpu, memory] = shares(node, &node.scored, &pod.scored);
    percent(1.0 - (cpu + memory) / 2.0)
}

/// Scores how much the pod improves the balance of CPU and memory usage. A pod without requests scores zero, or all
/// such pods would go to one node.
pub(super) fn balanced(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let requested = &pod.requests.compute;
    if requested.iter().all(|requested| requested.is_zero()) {
        return 0;
    }
    let balance = |more: &Compute| {
        let [cpu, memory] = shares(node, &node.requested.compute, more);
        percent(1.0 - (cpu - memory).abs() / 2.0)
    };
    50 + (50 + balance(requested) - balance(&[Quantity::ZERO; 2])) / 2
}

/// Prefers nodes that have the pod's images, weighted by size. An image on few nodes counts less, or all replicas would
/// follow the first.
pub(super) fn image_locality(pod: &PodInfo, nodes: &[&NodeInfo]) -> Vec<i64> {
    let wanted = images(pod);
    let count = |number: usize| i64::try_from(number.max(1)).unwrap_or(i64::MAX);
    let (all, most) = (count(nodes.len()), LARGE_IMAGE.saturating_mul(count(wanted.len())));
    let mut sums = vec![0_i64; nodes.len()];
    for image in &wanted {
        let image = Property::Image(image).token();
        let sizes: Vec<i64> = nodes.iter().map(|node| node.capacity.image_size(image)).collect();
        let having = count(sizes.iter().filter(|size| **size > 0).count());
        for (sum, size) in sums.iter_mut().zip(sizes) {
            *sum = sum.saturating_add(size.saturating_mul(having) / all);
        }
    }
    let scale = |sum: i64| (sum.clamp(SMALL_IMAGE, most) - SMALL_IMAGE) * 100 / (most - SMALL_IMAGE);
    sums.into_iter().map(scale).collect()
}

/// The images of all containers and volumes.
fn images(pod: &PodInfo) -> Vec<&str> {
    let Some(spec) = pod.spec() else { return Vec::new() };
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let volumes = spec.volumes.iter().flatten().filter_map(|volume| volume.image.as_ref()?.reference.as_deref());
    containers.filter_map(|container| container.image.as_deref()).chain(volumes).collect()
}

/// The weights of the preferred node affinity terms that match.
pub(super) fn preferred_affinity(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let terms = pod.spec().map(preferred_node_terms).unwrap_or_default();
    let matching = terms.iter().filter(|term| node_term_matches(&term.preference, &node.node));
    matching.map(|term| i64::from(term.weight)).sum()
}

/// How many PreferNoSchedule taints are not tolerated.
pub(super) fn intolerable_preferences(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let count = pod.spec().map_or(0, |spec| untolerated(spec, node, &["PreferNoSchedule"]).count());
    i64::try_from(count).unwrap_or(i64::MAX / 100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::sync::Arc;

    #[test]
    fn balanced_allocation_evens_out_usage() {
        let pod = |cpu: &str, memory: &str| {
            let resources = json!({"requests": {"cpu": cpu, "memory": memory}});
            let pod = json!({"metadata": {}, "spec": {"containers": [{"name": "c", "resources": resources}]}});
            PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap()))
        };
        let with = |other: PodInfo| {
            let status = json!({"allocatable": {"cpu": "10", "memory": "10Gi"}});
            let mut node =
                NodeInfo::new(Arc::new(serde_json::from_value(json!({"metadata": {}, "status": status})).unwrap()));
            node.add(Arc::new(other));
            node
        };
        let nodes = [with(pod("0", "0")), with(pod("4", "0")), with(pod("0", "4Gi"))];
        let scores = |pod: &PodInfo| nodes.each_ref().map(|node| balanced(pod, node));
        assert_eq!(scores(&pod("4", "0")), [65, 65, 85]);
        assert_eq!(scores(&pod("0", "0")), [0, 0, 0]);
    }

    #[test]
    fn an_image_counts_by_the_share_of_nodes_that_have_it() {
        let pod = json!({"metadata": {}, "spec": {"containers": [{"name": "c", "image": "big"}]}});
        let pod = PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap()));
        let with = |images: &[&str]| {
            let images: Vec<_> = images.iter().map(|name| json!({"names": [name], "sizeBytes": LARGE_IMAGE})).collect();
            NodeInfo::new(Arc::new(
                serde_json::from_value(json!({"metadata": {}, "status": {"images": images}})).unwrap(),
            ))
        };
        let (has, lacks) = (with(&["small:1", "big:latest"]), with(&["small:1"]));
        assert_eq!(image_locality(&pod, &[&has, &has]), [100, 100]);
        assert_eq!(image_locality(&pod, &[&has, &lacks, &lacks, &lacks]), [23, 0, 0, 0]);
    }
}
