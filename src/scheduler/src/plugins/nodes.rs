//! Filters and scores that need only one node: unschedulable, node name, taints, node affinity, host ports, resources
//! and image locality.

use super::Rejection;
use crate::affinity::{node_matches, term_matches, tolerates, untolerated};
use crate::state::{NodeInfo, PodInfo};
use k8s_openapi::api::core::v1::Taint;
use objects::quantity::Quantity;
use objects::resources::Amounts;
use std::collections::HashMap;

const UNSCHEDULABLE_TAINT: &str = "node.kubernetes.io/unschedulable";
/// The range of image sizes that affects the ImageLocality score. The upper bound is per image.
const SMALL_IMAGE: i64 = 23 << 20;
const LARGE_IMAGE: i64 = 1000 << 20;

pub(super) fn unschedulable(pod: &PodInfo, node: &NodeInfo) -> Result<(), Rejection> {
    let cordoned = node.node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false);
    let taint = Taint { key: UNSCHEDULABLE_TAINT.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() };
    match cordoned && !pod.spec().is_some_and(|spec| tolerates(spec, &taint)) {
        true => Err(Rejection::unresolvable("node(s) were unschedulable")),
        false => Ok(()),
    }
}

pub(super) fn name(pod: &PodInfo, node: &NodeInfo) -> Result<(), Rejection> {
    match pod.spec().and_then(|spec| spec.node_name.as_deref()) {
        Some(name) if !name.is_empty() && name != node.name() => {
            Err(Rejection::unresolvable("node(s) didn't match the requested node name"))
        }
        _ => Ok(()),
    }
}

pub(super) fn taints(pod: &PodInfo, node: &NodeInfo) -> Result<(), Rejection> {
    let Some(spec) = pod.spec() else { return Ok(()) };
    match untolerated(spec, node, &["NoSchedule", "NoExecute"]).next() {
        Some(_) => Err(Rejection::unresolvable("node(s) had untolerated taint(s)")),
        None => Ok(()),
    }
}

pub(super) fn affinity(pod: &PodInfo, node: &NodeInfo) -> Result<(), Rejection> {
    match pod.spec().is_none_or(|spec| node_matches(spec, node)) {
        true => Ok(()),
        false => Err(Rejection::unresolvable("node(s) didn't match Pod's node affinity/selector")),
    }
}

pub(super) fn ports(pod: &PodInfo, node: &NodeInfo) -> Result<(), Rejection> {
    // Use a map, because pods may have thousands of host ports.
    let mut wanted: HashMap<(i32, &str), Vec<&str>> = HashMap::new();
    for (address, protocol, port) in pod.host_ports() {
        wanted.entry((port, protocol)).or_default().push(address);
    }
    let any = "0.0.0.0";
    let clash = |(taken, protocol, port): (&str, &str, i32)| {
        let addresses = wanted.get(&(port, protocol)).into_iter().flatten();
        addresses.copied().any(|address| address == taken || address == any || taken == any)
    };
    match !wanted.is_empty() && node.pods.iter().flat_map(|other| other.host_ports()).any(clash) {
        true => {
            Err(Rejection::resolvable(vec!["node(s) didn't have free ports for the requested pod ports".to_owned()]))
        }
        false => Ok(()),
    }
}

/// Checks resource fit, skipping the resources for which `elsewhere` is true.
pub(super) fn fit(pod: &PodInfo, node: &NodeInfo, elsewhere: impl Fn(&str) -> bool) -> Result<(), Rejection> {
    let (mut reasons, mut preemptable) = (Vec::new(), true);
    let pods =
        Quantity::new(i64::try_from(node.pods.len() + 1).unwrap_or(i64::MAX), objects::quantity::Format::DecimalSi);
    if pods > node.allocatable("pods") {
        reasons.push("Too many pods".to_owned());
    }
    for (resource, wanted) in &pod.requests {
        let allocatable = node.allocatable(resource);
        let used = node.requested.get(resource).copied().unwrap_or_default();
        if !wanted.is_zero() && used + *wanted > allocatable && !elsewhere(resource) {
            reasons.push(format!("Insufficient {resource}"));
            preemptable &= *wanted <= allocatable;
        }
    }
    if reasons.is_empty() { Ok(()) } else { Err(Rejection { reasons, preemptable, is_final: false }) }
}

/// The resources whose free amount counts toward a node's score.
const SCORED: [&str; 2] = ["cpu", "memory"];

fn amount(amounts: &Amounts, resource: &str) -> Quantity {
    amounts.get(resource).copied().unwrap_or_default()
}

/// The part of the node's resource that is in use.
fn share(node: &NodeInfo, resource: &str, used: Quantity) -> f64 {
    let allocatable = node.allocatable(resource).as_f64();
    if allocatable > 0.0 { (used.as_f64() / allocatable).min(1.0) } else { 1.0 }
}

#[expect(clippy::cast_possible_truncation, reason = "a fraction of a hundred")]
fn percent(fraction: f64) -> i64 {
    (fraction.clamp(0.0, 1.0) * 100.0) as i64
}

/// More free CPU and memory is better.
pub(super) fn least_allocated(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let used = |resource| amount(&node.scored, resource) + amount(&pod.scored, resource);
    let [cpu, memory] = SCORED.map(|resource| share(node, resource, used(resource)));
    percent(1.0 - (cpu + memory) / 2.0)
}

/// Scores how much the pod improves the balance of CPU and memory usage. A pod without requests scores zero, or all
/// such pods would go to one node.
pub(super) fn balanced(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let requested = SCORED.map(|resource| amount(&pod.requests, resource));
    if requested.iter().all(|requested| requested.is_zero()) {
        return 0;
    }
    let balance = |more: [Quantity; 2]| {
        let used = |at: usize| amount(&node.requested, SCORED[at]) + more[at];
        let [cpu, memory] = [0, 1].map(|at| share(node, SCORED[at], used(at)));
        percent(1.0 - (cpu - memory).abs() / 2.0)
    };
    50 + (50 + balance(requested) - balance([Quantity::default(); 2])) / 2
}

/// Prefers nodes that have the pod's images, weighted by size. An image on few nodes counts less, or all replicas would
/// follow the first.
pub(super) fn image_locality(pod: &PodInfo, nodes: &[&NodeInfo]) -> Vec<i64> {
    let wanted = images(pod);
    let size = |node: &NodeInfo, wanted: &str| {
        let images = node.node.status.as_ref().and_then(|status| status.images.as_deref()).unwrap_or_default();
        let named = |name: &String| name == wanted || name.strip_suffix(":latest") == Some(wanted);
        let found = images.iter().find(|image| image.names.iter().flatten().any(named));
        found.and_then(|image| image.size_bytes).unwrap_or(0)
    };
    let count = |number: usize| i64::try_from(number.max(1)).unwrap_or(i64::MAX);
    let (all, most) = (count(nodes.len()), LARGE_IMAGE.saturating_mul(count(wanted.len())));
    let mut sums = vec![0_i64; nodes.len()];
    for image in &wanted {
        let sizes: Vec<i64> = nodes.iter().map(|node| size(node, image)).collect();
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
    let affinity = pod.spec().and_then(|spec| spec.affinity.as_ref()?.node_affinity.as_ref());
    let terms = affinity.and_then(|affinity| affinity.preferred_during_scheduling_ignored_during_execution.as_deref());
    let matching = terms.unwrap_or_default().iter().filter(|term| term_matches(&term.preference, node));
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
