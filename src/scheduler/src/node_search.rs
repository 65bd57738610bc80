//! Finds a sample of the nodes that can run a pod, like upstream's `findNodesThatFitPod`.
//!
//! The search stops at [`SAMPLE_SIZE`] feasible nodes, and each pod starts at another node. It fails only if no node at
//! all is feasible, and then reports the reason for every node.

use crate::affinity::{node_requirements, pinned_nodes, preferred_node_terms};
use crate::node_table::{NodeId, NodeSet, SAMPLE_SIZE};
use crate::plugins::{CycleState, Rejection, static_filters};
use crate::state::{Cluster, NodeInfo, PodInfo};
use crate::work_count;
use objects::selector::node_term_matches;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// By node name.
pub(crate) type Rejections = BTreeMap<String, Rejection>;

struct Search<'s, 'a> {
    state: &'s CycleState<'a>,
    round: usize,
    feasible: Vec<&'a NodeInfo>,
    /// Rejections that cannot be computed again, because device allocation has a budget for the whole cycle.
    rejected: Vec<(NodeId, Rejection)>,
}

/// At least one feasible node, or why each node was rejected. `round` selects the sample.
pub(crate) fn feasible_nodes<'a>(state: &CycleState<'a>, round: usize) -> Result<Vec<&'a NodeInfo>, Rejections> {
    let (pod, cluster) = (state.pod, state.cluster);
    let mut search = Search { state, round, feasible: Vec::with_capacity(SAMPLE_SIZE), rejected: Vec::new() };
    let trial_nodes = cluster.trial_nodes(pod);
    if let Some(nodes) = &trial_nodes {
        search.sample(nodes, |node| static_filters(pod, node).is_ok())?;
    } else if let Some(names) = pod.spec().and_then(pinned_nodes) {
        let nodes: Vec<NodeId> = names.into_iter().filter_map(|name| Some(cluster.node(name)?.id)).collect();
        search.sample(&nodes, |node| static_filters(pod, node).is_ok())?;
    } else {
        let allowed = allowed_nodes(pod, cluster, false);
        // A sample of a large cluster could miss the few nodes that the pod prefers, so those get their own sample.
        let has_preference = pod.spec().is_some_and(|spec| !preferred_node_terms(spec).is_empty());
        let preferred =
            (has_preference && allowed.members.len() > SAMPLE_SIZE).then(|| allowed_nodes(pod, cluster, true));
        if let Some(preferred) = &preferred {
            search.sample(&preferred.members, |_| true)?;
        }
        search.sample(&allowed.members, |node| preferred.as_ref().is_none_or(|set| !set.contains(node.id)))?;
    }
    match trial_nodes {
        _ if !search.feasible.is_empty() => Ok(search.feasible),
        Some(nodes) => Err(search.explain(nodes.into_iter().filter_map(|id| cluster.node_at(id)))),
        None => Err(search.explain(cluster.nodes())),
    }
}

/// The nodes that pass the static filters and, with `only_preferred`, match a preferred node affinity term.
fn allowed_nodes(pod: &PodInfo, cluster: &Cluster, only_preferred: bool) -> Arc<NodeSet> {
    let preferred = pod.spec().filter(|_| only_preferred).map(preferred_node_terms);
    let inputs = pod.spec().map(|spec| (node_requirements(spec), &spec.tolerations, preferred));
    cluster.node_subset(format!("allowed {inputs:?}"), |node| {
        static_filters(pod, node).is_ok()
            && preferred.is_none_or(|terms| terms.iter().any(|term| node_term_matches(&term.preference, &node.node)))
    })
}

/// Where the search starts in a list of nodes. Each round advances by the golden ratio of the list. Unlike a fixed
/// step, that also covers the list evenly for a workload that gets only every second or third round.
fn start_index(round: usize, nodes: usize) -> usize {
    if nodes <= SAMPLE_SIZE {
        return 0;
    }
    let fraction = (round as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    usize::try_from(fraction.saturating_mul(nodes as u64) >> 32).unwrap_or(0)
}

impl<'a> Search<'_, 'a> {
    /// Adds up to [`SAMPLE_SIZE`] feasible nodes. Nodes for which `include` is true must pass the static filters.
    fn sample(&mut self, nodes: &[NodeId], include: impl Fn(&NodeInfo) -> bool) -> Result<(), Rejections> {
        let (cluster, limit) = (self.state.cluster, self.feasible.len() + SAMPLE_SIZE);
        let (last, first) = nodes.split_at(start_index(self.round, nodes.len()));
        for node in first.iter().chain(last).filter_map(|id| cluster.node_at(*id)) {
            work_count::add(1);
            if !include(node) || !self.state.has_capacity(node) {
                continue;
            }
            match self.state.filter_allowed(node) {
                Ok(()) => self.feasible.push(node),
                Err(rejection) if rejection.is_final => {
                    return Err(BTreeMap::from([(node.name().to_owned(), rejection)]));
                }
                Err(rejection) => self.rejected.push((node.id, rejection)),
            }
            if self.feasible.len() == limit {
                break;
            }
        }
        Ok(())
    }

    /// The rejection of each node, after a search that found none.
    fn explain(self, nodes: impl Iterator<Item = &'a NodeInfo>) -> Rejections {
        let mut known: HashMap<NodeId, Rejection> = self.rejected.into_iter().collect();
        let mut rejections = Rejections::new();
        for node in nodes {
            if let Some(rejection) = known.remove(&node.id).or_else(|| self.state.filter(node).err()) {
                rejections.insert(node.name().to_owned(), rejection);
            }
        }
        rejections
    }
}

/// Scheduling in clusters that are larger than a sample.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::cycle::schedule;
    use crate::cycle::tests::{node, pod, requesting};
    use crate::node_table::ZONE;
    use crate::preempt;
    use serde_json::{Value, json};
    use std::collections::HashSet;

    const HOST: &str = "kubernetes.io/hostname";

    fn name(number: usize) -> String {
        format!("n{number:04}")
    }

    fn cluster(nodes: usize) -> Cluster {
        let mut cluster = Cluster::default();
        for number in 0..nodes {
            let labels = json!({ZONE: format!("z{}", number % 3)});
            cluster.set_node(node(&name(number), &json!({"metadata": {"labels": labels}})));
        }
        cluster
    }

    fn node_affinity(kind: &str, value: Value) -> Value {
        json!({"spec": {"affinity": {"nodeAffinity": {kind: value}}}})
    }

    fn pinned_to(node: &str) -> Value {
        let terms = json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}]);
        node_affinity("requiredDuringSchedulingIgnoredDuringExecution", json!({"nodeSelectorTerms": terms}))
    }

    /// Pods that use each kind of index.
    fn workloads() -> Vec<Value> {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true});
        let term = |key: &str| json!({"topologyKey": key, "labelSelector": {"matchLabels": {"app": "web"}}});
        let mut spread = term(HOST);
        spread["maxSkew"] = json!(20);
        spread["whenUnsatisfiable"] = json!("DoNotSchedule");
        let preferred = json!([{"weight": 9, "podAffinityTerm": term(HOST)}]);
        let affinity = json!({
            "podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term(ZONE)]},
            "podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred},
        });
        vec![
            json!({}),
            json!({"metadata": {"ownerReferences": [owner]}}),
            json!({"spec": {"topologySpreadConstraints": [spread]}}),
            json!({"spec": {"affinity": affinity}}),
            json!({"spec": {"nodeSelector": {HOST: name(7)}}}),
            pinned_to(&name(8)),
        ]
    }

    /// The objects visited to schedule, update and delete one more replica of each workload.
    fn work_per_replica(nodes: usize) -> Vec<usize> {
        let (mut cluster, workloads) = (cluster(nodes), workloads());
        for number in 0..nodes {
            let app = if number == 0 { "web".to_owned() } else { name(number) };
            let service =
                json!({"metadata": {"name": app, "namespace": "default"}, "spec": {"selector": {"app": app}}});
            cluster.set_service(Arc::new(serde_json::from_value(service).unwrap()));
            // Every node has a replica, and a pod whose anti-affinity selects another application.
            let replica = pod(&format!("web-{number}"), &workloads[1 + number / 3 % 3]);
            cluster.place(Arc::new(replica), &name(number));
            let term = json!({"topologyKey": HOST, "labelSelector": {"matchLabels": {"app": name(number)}}});
            let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
            let other = json!({"metadata": {"labels": {"app": "other"}}, "spec": {"affinity": affinity}});
            cluster.place(Arc::new(pod(&format!("other-{number}"), &other)), &name(number));
        }
        let replica = |workload: &Value| {
            let mut run = || {
                let new = Arc::new(pod("new", workload));
                let chosen = schedule(&new, &cluster, 1).unwrap();
                cluster.place(new.clone(), &chosen);
                cluster.place(new, &chosen);
                cluster.set_node(cluster.node(&chosen).unwrap().node.clone());
                cluster.forget("new");
            };
            // The first replica fills the caches.
            run();
            work_count::measure(run)
        };
        workloads.iter().map(replica).collect()
    }

    #[test]
    fn work_per_pod_does_not_grow_with_the_cluster() {
        let (small, large) = (work_per_replica(120), work_per_replica(480));
        assert_eq!(small, large);
        assert!(small[..4].iter().all(|work| (SAMPLE_SIZE..2 * SAMPLE_SIZE).contains(work)), "{small:?}");
        assert!(small[4..].iter().all(|work| *work < 20), "{small:?}");
    }

    #[test]
    fn samples_cover_all_nodes_even_for_every_second_round() {
        let (cluster, pod) = (cluster(200), pod("p", &json!({})));
        let state = CycleState::new(&pod, &cluster).unwrap();
        let mut seen = HashSet::new();
        for round in (0..12).step_by(2) {
            let sample = feasible_nodes(&state, round).unwrap();
            assert_eq!(sample.len(), SAMPLE_SIZE);
            seen.extend(sample.iter().map(|node| node.id));
        }
        assert_eq!(seen.len(), 200);
    }

    #[test]
    fn finds_the_only_free_node_and_explains_every_node() {
        let mut cluster = cluster(250);
        for number in (0..250).filter(|number| *number != 123) {
            cluster.place(Arc::new(requesting(&name(number), "2")), &name(number));
        }
        let incoming = requesting("p", "1");
        assert!((0..5).all(|round| schedule(&incoming, &cluster, round).unwrap() == name(123)));
        cluster.set_node(node(&name(123), &json!({"spec": {"unschedulable": true}})));
        let unfit = schedule(&incoming, &cluster, 1).unwrap_err();
        let expected = "0/250 nodes are available: 1 node(s) were unschedulable, 249 Insufficient cpu.";
        assert_eq!(unfit.message(None), expected);
        let pinned = schedule(&pod("p", &pinned_to(&name(123))), &cluster, 1).unwrap_err().message(None);
        assert!(pinned.contains("1 node(s) were unschedulable, 249 node(s) didn't match Pod's node"), "{pinned}");

        let containers = json!([{"name": "c", "resources": {"requests": {"cpu": "1"}}}]);
        let urgent = pod("urgent", &json!({"spec": {"priority": 9, "containers": containers}}));
        let (budgets, limits) = (preempt::Budgets::default(), preempt::SearchLimits { from: 0, timed_out: &|| false });
        let work = work_count::measure(|| {
            assert_eq!(preempt::plan(&urgent, &cluster, &unfit, &budgets, &limits).unwrap().victims.len(), 1);
        });
        assert_eq!(work, 2 * SAMPLE_SIZE, "each candidate node is filtered with and without its victim");
    }

    #[test]
    fn a_preferred_node_is_in_every_sample() {
        let cluster = cluster(400);
        let preference = json!({"matchExpressions": [{"key": HOST, "operator": "In", "values": [name(321)]}]});
        let terms = json!([{"weight": 1, "preference": preference}]);
        let pod = pod("p", &node_affinity("preferredDuringSchedulingIgnoredDuringExecution", terms));
        assert!((0..8).all(|round| schedule(&pod, &cluster, round).unwrap() == name(321)));
    }
}
