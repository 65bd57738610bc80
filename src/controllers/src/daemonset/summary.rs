//! What a DaemonSet's earlier syncs found on each node, so that a sync plans only the nodes that changed, that are in
//! progress, or that are next in a rolling update. No I/O.

use std::collections::{BTreeSet, HashMap, HashSet};

use k8s_openapi::api::apps::v1::DaemonSet;
use objects::pods::CachedPod;

use super::daemon_pod::node_of;
use super::plan::{self, DaemonSetState, OmittedNodes, Plan, PodPlacement};
use crate::pods;

/// A node that needs no pod and has none is in none of the sets.
pub(super) struct NodeSummary {
    /// The DaemonSet's UID, generation and template hash.
    version: (Option<String>, Option<i64>, String),
    /// Nodes that need a pod and have exactly one, which is available and has the current template.
    updated: HashSet<String>,
    /// Like `updated`, but the pod has an old template. In the order of the rolling update.
    outdated: BTreeSet<String>,
    /// All other nodes. Every sync plans them.
    in_progress: BTreeSet<String>,
}

fn version(set: &DaemonSet, hash: &str) -> (Option<String>, Option<i64>, String) {
    (set.metadata.uid.clone(), set.metadata.generation, hash.to_owned())
}

impl NodeSummary {
    pub(super) fn new(set: &DaemonSet, hash: &str) -> Self {
        let (outdated, in_progress) = (BTreeSet::new(), BTreeSet::new());
        Self { version: version(set, hash), updated: HashSet::new(), outdated, in_progress }
    }

    pub(super) fn is_for(&self, set: &DaemonSet, hash: &str) -> bool {
        self.version == version(set, hash)
    }

    /// Removes and returns the nodes to plan. They include the `changed` ones.
    pub(super) fn take_nodes(&mut self, set: &DaemonSet, mut changed: BTreeSet<String>) -> BTreeSet<String> {
        for name in &changed {
            self.updated.remove(name);
            self.outdated.remove(name);
        }
        changed.append(&mut self.in_progress);
        let most = plan::max_updates(set, self.updated.len() + self.outdated.len() + changed.len());
        changed.extend(std::iter::from_fn(|| self.outdated.pop_first()).take(most));
        changed
    }

    pub(super) fn omitted(&self) -> OmittedNodes {
        let count = |nodes: usize| i32::try_from(nodes).unwrap_or(i32::MAX);
        OmittedNodes { available: count(self.updated.len() + self.outdated.len()), updated: count(self.updated.len()) }
    }

    /// Adds the planned nodes. A node that the plan changes is in progress, because the next sync may run before the
    /// event handlers have seen the change.
    pub(super) fn record(&mut self, state: &DaemonSetState<'_>, plan: &Plan) {
        let mut by_node: HashMap<&str, Vec<&CachedPod>> = HashMap::new();
        for pod in state.pods {
            if let Some(node) = node_of(pod) {
                by_node.entry(node).or_default().push(&**pod);
            }
        }
        self.in_progress.extend(plan.create.iter().cloned());
        self.in_progress.extend(plan.delete.iter().filter_map(|pod| node_of(pod)).map(str::to_owned));
        let placement = PodPlacement::from_set(state.set);
        let is_available =
            |pod: &CachedPod| pods::is_active(pod) && pods::is_available(pod, plan::min_ready(state.set), state.now);
        for node in state.nodes.iter().filter(|node| plan::fits(&placement, node).0) {
            let name = node.metadata.name.clone().unwrap_or_default();
            let on_node = by_node.remove(name.as_str()).unwrap_or_default();
            match on_node.as_slice() {
                [pod] if is_available(pod) && !self.in_progress.contains(&name) => {
                    if plan::is_new(pod, state.hash) {
                        self.updated.insert(name)
                    } else {
                        self.outdated.insert(name)
                    }
                }
                _ => self.in_progress.insert(name),
            };
        }
        self.in_progress.extend(by_node.into_keys().map(str::to_owned));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::Node;
    use serde_json::{Value, json};

    use super::*;
    use crate::pods::fixture::{at, labelled, ready};
    use crate::revisions;

    fn set(limits: &Value) -> DaemonSet {
        let strategy = json!({"type": "RollingUpdate", "rollingUpdate": limits});
        let spec = json!({"selector": {}, "updateStrategy": strategy, "template": {"spec": {"containers": []}}});
        serde_json::from_value(json!({"metadata": {"name": "d"}, "spec": spec})).unwrap()
    }

    /// Nodes and their pods, by node name.
    #[derive(Default)]
    struct Cluster {
        nodes: BTreeMap<String, Arc<Node>>,
        pods: BTreeMap<String, Vec<Arc<CachedPod>>>,
    }

    impl Cluster {
        fn with_old_pods(size: usize) -> Self {
            let mut cluster = Self::default();
            for name in (0..size).map(|number| format!("n{number}")) {
                cluster.put_node(&name, "PreferNoSchedule");
                cluster.put_pods(&name, &[("old", true)]);
            }
            cluster
        }

        fn put_node(&mut self, name: &str, effect: &str) {
            let node = json!({"metadata": {"name": name}, "spec": {"taints": [{"key": "k", "effect": effect}]}});
            self.nodes.insert(name.to_owned(), Arc::new(serde_json::from_value(node).unwrap()));
        }

        fn put_pods(&mut self, node: &str, states: &[(&str, bool)]) {
            let pod = |(hash, is_ready): &(&str, bool)| {
                let mut pod = labelled(ready(&format!("{node}-{hash}"), node, 0), &[(revisions::HASH, *hash)]);
                if !*is_ready {
                    pod.status = None;
                }
                Arc::new(pod)
            };
            self.pods.insert(node.to_owned(), states.iter().map(pod).collect());
        }

        fn names(&self) -> BTreeSet<String> {
            self.nodes.keys().chain(self.pods.keys()).cloned().collect()
        }

        /// The plan, and the number of nodes that it has read.
        fn sync(&self, set: &DaemonSet, summary: &mut NodeSummary, changed: BTreeSet<String>) -> (Plan, usize) {
            let names = summary.take_nodes(set, changed);
            let nodes: Vec<_> = names.iter().filter_map(|name| self.nodes.get(name)).cloned().collect();
            let pods: Vec<_> = names.iter().filter_map(|name| self.pods.get(name)).flatten().cloned().collect();
            let state = DaemonSetState {
                set,
                nodes: &nodes,
                pods: &pods,
                omitted: summary.omitted(),
                hash: "new",
                backoff: &|_| None,
                now: at(100),
            };
            let plan = plan::plan(&state);
            summary.record(&state, &plan);
            (plan, names.len())
        }
    }

    #[test]
    fn step_of_a_rolling_update_does_not_grow_with_the_nodes() {
        for size in [5, 300] {
            let (mut cluster, set) = (Cluster::with_old_pods(size), set(&json!({"maxUnavailable": 1})));
            let mut summary = NodeSummary::new(&set, "new");
            cluster.sync(&set, &mut summary, cluster.names());
            cluster.put_pods("n0", &[("new", true)]);
            let (plan, read) = cluster.sync(&set, &mut summary, BTreeSet::new());
            assert_eq!((read, plan.delete.len()), (2, 1));
            assert_eq!(usize::try_from(plan.status.number_ready), Ok(size));
        }
    }

    #[test]
    fn incremental_plan_equals_the_full_plan() {
        let mut random = crate::incremental::random(7);
        let states: [&[(&str, bool)]; 7] = [
            &[],
            &[("old", true)],
            &[("old", true)],
            &[("new", true)],
            &[("new", true)],
            &[("new", false)],
            &[("old", true), ("new", false)],
        ];
        for limits in [json!({"maxUnavailable": "40%"}), json!({"maxSurge": 3, "maxUnavailable": 0})] {
            let (mut cluster, set) = (Cluster::with_old_pods(16), set(&limits));
            let (mut summary, mut changed) = (NodeSummary::new(&set, "new"), cluster.names());
            for _ in 0..300 {
                let (plan, _) = cluster.sync(&set, &mut summary, changed);
                let (full, _) = cluster.sync(&set, &mut NodeSummary::new(&set, "new"), cluster.names());
                assert_eq!((plan.create, plan.delete, plan.status), (full.create, full.delete, full.status));
                let name = format!("n{}", random(18));
                match random(12) {
                    0 => drop(cluster.nodes.remove(&name)),
                    1 => cluster.put_node(&name, ["NoSchedule", "NoExecute"][random(2)]),
                    2..=5 => cluster.put_node(&name, "PreferNoSchedule"),
                    _ => cluster.put_pods(&name, states[random(states.len())]),
                }
                changed = BTreeSet::from([name]);
            }
        }
    }
}
