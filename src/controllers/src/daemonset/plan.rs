//! Computes which nodes need a daemon pod, which pods to delete, and the next step of a rolling update. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, PodSpec, Taint, Toleration};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::nodes::tolerates;
use objects::pods::CachedPod;

use super::daemon_pod;
use crate::intstr::{Round, resolve};
use crate::pods;
use crate::revisions;

/// Pods created or deleted at a time.
const BURST: usize = 250;

pub(super) struct DaemonSetState<'a> {
    pub(super) set: &'a DaemonSet,
    pub(super) nodes: &'a [Arc<Node>],
    /// The pods it owns, except on the omitted nodes.
    pub(super) pods: &'a [Arc<CachedPod>],
    pub(super) omitted: OmittedNodes,
    /// The hash of the present template.
    pub(super) hash: &'a str,
    /// The remaining back-off before a terminated pod is replaced.
    pub(super) backoff: &'a dyn Fn(&CachedPod) -> Option<Duration>,
    pub(super) now: Timestamp,
}

/// Counts the nodes that need a pod but are left out of the plan, because they have exactly one, which is available.
#[derive(Clone, Copy, Default)]
pub(super) struct OmittedNodes {
    pub(super) available: i32,
    /// Those whose pod has the current template.
    pub(super) updated: i32,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Nodes to create a pod for.
    pub(super) create: Vec<String>,
    pub(super) delete: Vec<Arc<CachedPod>>,
    /// Pods among `delete` that failed, for events.
    pub(super) failed: Vec<Arc<CachedPod>>,
    pub(super) status: DaemonSetStatus,
    pub(super) requeue_after: Option<Duration>,
}

/// The scheduling constraints of a DaemonSet's pods, computed once for all nodes.
pub(super) struct PodPlacement<'a> {
    spec: Option<&'a PodSpec>,
    tolerations: Vec<Toleration>,
}

impl<'a> PodPlacement<'a> {
    pub(super) fn from_set(set: &'a DaemonSet) -> Self {
        let spec = set.spec.template.spec.as_ref();
        Self { spec, tolerations: spec.map(daemon_pod::tolerations).unwrap_or_default() }
    }
}

/// Returns whether a daemon pod should run on the node, and whether a running one may stay.
pub(super) fn fits(placement: &PodPlacement<'_>, node: &Node) -> (bool, bool) {
    let Some(spec) = placement.spec else { return (false, false) };
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let pinned = spec.node_name.as_deref().is_some_and(|wanted| !wanted.is_empty() && wanted != name);
    if pinned || !objects::selector::pod_selects_node(spec, node) {
        return (false, false);
    }
    let refused = |effects: &[&str]| {
        let mut taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
        let bad = |taint: &Taint| {
            effects.contains(&taint.effect.as_str()) && !placement.tolerations.iter().any(|t| tolerates(t, taint))
        };
        taints.any(bad)
    };
    (!refused(&["NoSchedule", "NoExecute"]), !refused(&["NoExecute"]))
}

struct UpdateLimits {
    rolling: bool,
    surge: i32,
    unavailable: i32,
}

fn update(set: &DaemonSet, desired: i32) -> UpdateLimits {
    let strategy = set.spec.update_strategy.as_ref();
    let rolling = strategy.and_then(|s| s.type_.as_deref()) != Some("OnDelete");
    let parameters = strategy.and_then(|s| s.rolling_update.as_ref());
    let surge = parameters.and_then(|p| p.max_surge.as_ref()).map_or(0, |v| resolve(v, desired, Round::Up));
    let unavailable = parameters.and_then(|p| p.max_unavailable.as_ref()).unwrap_or(&IntOrString::Int(1));
    let unavailable = resolve(unavailable, desired, Round::Up);
    let unavailable = if surge == 0 { unavailable.max(1) } else { unavailable };
    UpdateLimits { rolling, surge, unavailable }
}

/// The most available pods that one sync replaces, if at most `nodes` nodes need a pod.
pub(super) fn max_updates(set: &DaemonSet, nodes: usize) -> usize {
    let limits = update(set, i32::try_from(nodes).unwrap_or(i32::MAX));
    if limits.rolling { usize::try_from(limits.surge.max(limits.unavailable)).unwrap_or(0).min(BURST) } else { 0 }
}

/// The pods of one node.
struct NodePods<'a> {
    node: &'a str,
    should_run: bool,
    /// Whether a pod that already runs on the node may keep running.
    may_stay: bool,
    pods: Vec<Arc<CachedPod>>,
}

pub(super) fn plan(state: &DaemonSetState<'_>) -> Plan {
    let mut by_node: BTreeMap<&str, Vec<Arc<CachedPod>>> = BTreeMap::new();
    // Ignore deleted terminal pods, which a finalizer may keep for a long time.
    for pod in state.pods.iter().filter(|pod| !(pods::is_terminating(pod) && pods::is_terminal(pod))) {
        if let Some(node) = daemon_pod::node_of(pod) {
            by_node.entry(node).or_default().push(pod.clone());
        }
    }
    let mut plan = Plan::default();
    let (placement, mut locals) = (PodPlacement::from_set(state.set), Vec::new());
    for node in state.nodes {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let pods = by_node.remove(name).unwrap_or_default();
        let (should_run, may_stay) = fits(&placement, node);
        locals.push(NodePods { node: name, should_run, may_stay, pods });
    }
    let desired = i32::try_from(locals.iter().filter(|local| local.should_run).count()).unwrap_or(i32::MAX);
    let desired = desired.saturating_add(state.omitted.available);
    let update = update(state.set, desired);
    for local in &locals {
        manage(&mut plan, state, &update, local);
    }
    // Delete unbound pods whose node no longer exists.
    plan.delete.extend(by_node.into_values().flatten().filter(|p| pods::node_name(p).is_none() && pods::is_active(p)));
    if update.rolling {
        roll(&mut plan, state, &update, &locals);
    }
    plan.create.truncate(BURST);
    plan.delete.truncate(BURST);
    plan.status = status(state, &locals, desired, &mut plan.requeue_after);
    plan
}

fn manage(plan: &mut Plan, state: &DaemonSetState<'_>, update: &UpdateLimits, local: &NodePods<'_>) {
    let terminating = |pod: &Arc<CachedPod>| pods::is_terminating(pod);
    if !local.may_stay {
        plan.delete.extend(local.pods.iter().filter(|p| !terminating(p)).cloned());
        return;
    }
    let (ended, mut running): (Vec<_>, Vec<_>) =
        local.pods.iter().filter(|p| !terminating(p)).cloned().partition(|pod| pods::is_terminal(pod));
    for pod in ended {
        if let Some(left) = (state.backoff)(&pod) {
            plan.requeue_after = Some(plan.requeue_after.map_or(left, |again| again.min(left)));
            continue;
        }
        plan.failed.push(pod.clone());
        plan.delete.push(pod);
    }
    let keep_both = update.rolling && update.surge > 0;
    // With surge, the replacement does not wait for the old pod to terminate.
    if local.should_run && (local.pods.is_empty() || (keep_both && local.pods.iter().all(terminating))) {
        plan.create.push(local.node.to_owned());
    }
    // Delete duplicates. Keep the oldest pod or, during a surge, the oldest of each template.
    running.sort_by_key(|pod| pod.metadata.creation_timestamp.as_ref().map(|t| t.0));
    let mut kept: Vec<bool> = Vec::new();
    for pod in running {
        let new = is_new(&pod, state.hash);
        let surplus = if keep_both { kept.contains(&new) } else { !kept.is_empty() };
        if surplus {
            plan.delete.push(pod);
        } else {
            kept.push(new);
        }
    }
}

pub(super) fn is_new(pod: &CachedPod, hash: &str) -> bool {
    pods::label(pod, revisions::HASH) == Some(hash)
}

pub(super) fn min_ready(set: &DaemonSet) -> i32 {
    set.spec.min_ready_seconds.unwrap_or(0)
}

/// Replaces outdated pods within the limits of the update strategy. An old pod is deleted even on a node that would not
/// get a replacement, for example because of a new taint.
fn roll(plan: &mut Plan, state: &DaemonSetState<'_>, update: &UpdateLimits, locals: &[NodePods<'_>]) {
    let available =
        |pod: &Arc<CachedPod>| !pods::is_terminating(pod) && pods::is_available(pod, min_ready(state.set), state.now);
    let (mut unavailable, mut surging) = (0, 0);
    let (mut at_once, mut candidates, mut leaving) = (Vec::new(), Vec::new(), Vec::new());
    for local in locals.iter().filter(|local| local.should_run || (local.may_stay && !local.pods.is_empty())) {
        let staying = local.pods.iter().filter(|pod| !pods::is_terminating(pod)).cloned();
        let (new, old): (Vec<_>, Vec<_>) = staying.partition(|pod| is_new(pod, state.hash));
        let new_available = new.iter().any(available);
        let old_available = old.iter().any(available);
        let leaves = update.surge > 0 && !local.should_run;
        if !new_available && !old_available && !leaves {
            unavailable += 1;
        }
        match (new.is_empty(), old.first()) {
            (_, None) => {}
            // An unready pod serves no traffic, so it can be deleted at once.
            (false, Some(old)) if new_available || (update.surge > 0 && !pods::is_ready(old)) => {
                plan.delete.push(old.clone());
            }
            (false, Some(_)) => surging += 1,
            (true, Some(old)) if leaves => leaving.push(old.clone()),
            (true, Some(old)) if old_available => candidates.push((local.node, old.clone())),
            (true, Some(old)) => at_once.push((local.node, old.clone())),
        }
    }
    let remaining = |bound: i32, used: i32| usize::try_from(bound - used).unwrap_or(0);
    if update.surge > 0 {
        let nodes = at_once.into_iter().chain(candidates.into_iter().take(remaining(update.surge, surging)));
        plan.create.extend(nodes.map(|(node, _)| node.to_owned()));
        // With surge, delete pods that get no replacement only when all other nodes are available.
        plan.delete.extend(leaving.into_iter().filter(|_| unavailable == 0));
    } else {
        let replaced =
            at_once.into_iter().chain(candidates.into_iter().take(remaining(update.unavailable, unavailable)));
        plan.delete.extend(replaced.map(|(_, pod)| pod));
    }
    plan.delete.sort_by(|a, b| a.metadata.uid.cmp(&b.metadata.uid));
    plan.delete.dedup_by(|a, b| a.metadata.uid == b.metadata.uid);
}

fn status(
    state: &DaemonSetState<'_>,
    locals: &[NodePods<'_>],
    desired: i32,
    again: &mut Option<Duration>,
) -> DaemonSetStatus {
    let mut status = DaemonSetStatus {
        desired_number_scheduled: desired,
        observed_generation: state.set.metadata.generation,
        ..state.set.status.clone().unwrap_or_default()
    };
    let OmittedNodes { mut available, mut updated } = state.omitted;
    (status.current_number_scheduled, status.number_misscheduled, status.number_ready) = (available, 0, available);
    for local in locals {
        let oldest = local.pods.iter().min_by_key(|p| (!pods::is_ready(p), p.metadata.creation_timestamp.clone()));
        match oldest {
            Some(pod) if local.should_run => {
                status.current_number_scheduled += 1;
                status.number_ready += i32::from(pods::is_ready(pod));
                available += i32::from(pods::is_available(pod, min_ready(state.set), state.now));
                // The node is not up to date while the old pod runs beside the new one.
                updated += i32::from(is_new(pod, state.hash));
                if let Some(left) = pods::available_in(pod, min_ready(state.set), state.now) {
                    *again = Some(again.map_or(left, |again| again.min(left)));
                }
            }
            Some(_) => status.number_misscheduled += 1,
            None => {}
        }
    }
    let some = |count: i32| Some(count).filter(|count| *count > 0);
    status.number_available = some(available);
    status.number_unavailable = some(desired - available);
    status.updated_number_scheduled = some(updated);
    status
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pods::fixture::{at, labelled, ready};

    fn set() -> DaemonSet {
        serde_json::from_value(json!({"metadata": {"name": "d"}, "spec": {"selector": {},
            "template": {"spec": {"containers": [], "nodeSelector": {"os": "linux"}}}}}))
        .unwrap()
    }

    fn node(name: &str, taint: Option<(&str, &str)>) -> Arc<Node> {
        let taints: Vec<_> = taint.iter().map(|(key, effect)| json!({"key": key, "effect": effect})).collect();
        let node = json!({"metadata": {"name": name, "labels": {"os": "linux"}}, "spec": {"taints": taints}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    fn pod(name: &str, node: &str, hash: &str) -> Arc<CachedPod> {
        Arc::new(labelled(ready(name, node, 0), &[(revisions::HASH, hash)]))
    }

    fn run(set: &DaemonSet, nodes: &[Arc<Node>], pods: &[Arc<CachedPod>]) -> Plan {
        plan(&DaemonSetState {
            set,
            nodes,
            pods,
            omitted: OmittedNodes::default(),
            hash: "new",
            backoff: &|_| None,
            now: at(100),
        })
    }

    fn names(pods: &[Arc<CachedPod>]) -> Vec<&str> {
        pods.iter().map(|p| pods::name(p)).collect()
    }

    #[test]
    fn every_fitting_node_gets_one_pod() {
        let mut other = (*node("c", None)).clone();
        other.metadata.labels = None;
        let nodes = [
            node("a", None),
            node("b", Some(("node.kubernetes.io/not-ready", "NoSchedule"))),
            Arc::new(other),
            node("d", Some(("node.kubernetes.io/memory-pressure", "NoSchedule"))),
        ];
        let plan = run(&set(), &nodes, &[pod("p", "a", "new"), pod("q", "c", "new")]);
        assert_eq!(plan.create, ["d"]);
        assert_eq!(names(&plan.delete), ["q"]);
        assert_eq!((plan.status.desired_number_scheduled, plan.status.number_misscheduled), (2, 1));
    }

    #[test]
    fn a_rolling_update_takes_one_node_at_a_time() {
        let nodes = [node("a", None), node("b", None)];
        let plan = run(&set(), &nodes, &[pod("p", "a", "old"), pod("q", "b", "old")]);
        assert_eq!(plan.delete.len(), 1);
        let plan = run(&set(), &nodes, &[pod("q", "b", "old")]);
        assert_eq!((plan.create, plan.delete.len()), (vec!["a".to_owned()], 0));
    }

    #[test]
    fn surge_creates_new_pod_before_deleting_old() {
        let mut set = set();
        set.spec.update_strategy = serde_json::from_value(
            json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}),
        )
        .unwrap();
        let nodes = [node("a", None)];
        let plan = run(&set, &nodes, &[pod("p", "a", "old")]);
        assert_eq!((plan.create.len(), plan.delete.len()), (1, 0));
        let plan = run(&set, &nodes, &[pod("p", "a", "old"), pod("q", "a", "new")]);
        assert_eq!((plan.create.len(), names(&plan.delete)), (0, vec!["p"]));
        let unready = |name: &str, hash: &str| {
            let mut pod = (*pod(name, "a", hash)).clone();
            pod.status.as_mut().unwrap().conditions = None;
            Arc::new(pod)
        };
        let plan = run(&set, &nodes, &[pod("p", "a", "old"), unready("q", "new")]);
        assert!(plan.delete.is_empty(), "the old one serves until the new one does");
        assert_eq!(plan.status.updated_number_scheduled, None);
        let plan = run(&set, &nodes, &[unready("p", "old"), unready("q", "new")]);
        assert_eq!(names(&plan.delete), ["p"]);
    }

    #[test]
    fn update_deletes_old_pod_on_newly_tainted_node() {
        let nodes = [node("a", None), node("b", Some(("own", "NoSchedule")))];
        let pods = |hash| [pod("p", "a", "new"), pod("q", "b", hash)];
        let plan = run(&set(), &nodes, &pods("old"));
        assert_eq!((names(&plan.delete), plan.create.len()), (vec!["q"], 0));
        assert!(run(&set(), &nodes, &pods("new")).delete.is_empty());
        let mut set = set();
        let surge = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}});
        set.spec.update_strategy = serde_json::from_value(surge).unwrap();
        let plan = run(&set, &nodes, &pods("old"));
        assert_eq!((names(&plan.delete), plan.create.len()), (vec!["q"], 0));
        assert!(run(&set, &nodes, &pods("old")[1..]).delete.is_empty(), "one node is not served yet");
    }

    #[test]
    fn replaces_terminal_pod_held_by_finalizer() {
        let mut held = (*pod("p", "a", "new")).clone();
        held.metadata.deletion_timestamp = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(1)));
        assert!(run(&set(), &[node("a", None)], &[Arc::new(held.clone())]).create.is_empty(), "it still runs");
        held.status.as_mut().unwrap().phase = Some("Failed".into());
        assert_eq!(run(&set(), &[node("a", None)], &[Arc::new(held)]).create, ["a"]);
    }

    #[test]
    fn surge_replaces_terminating_pod() {
        let mut terminating = (*pod("p", "a", "new")).clone();
        terminating.metadata.deletion_timestamp = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(1)));
        let (nodes, terminating, mut set) = ([node("a", None)], [Arc::new(terminating)], set());
        assert!(run(&set, &nodes, &terminating).create.is_empty());
        let surge = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}});
        set.spec.update_strategy = serde_json::from_value(surge).unwrap();
        assert_eq!(run(&set, &nodes, &terminating).create, ["a"]);
        let [terminating] = terminating;
        assert_eq!(run(&set, &nodes, &[terminating, pod("old", "a", "old")]).create, ["a"], "the update goes on");
    }

    #[test]
    fn on_delete_leaves_old_pods_alone_and_failed_pods_are_replaced() {
        let mut set = set();
        set.spec.update_strategy = serde_json::from_value(json!({"type": "OnDelete"})).unwrap();
        let mut failed = (*pod("p", "a", "old")).clone();
        let plan = run(&set, &[node("a", None)], &[Arc::new(failed.clone())]);
        assert!(plan.delete.is_empty());
        failed.status.as_mut().unwrap().phase = Some("Failed".into());
        let failed = Arc::new(failed);
        let plan = run(&set, &[node("a", None)], std::slice::from_ref(&failed));
        assert_eq!((names(&plan.delete), plan.failed.len()), (vec!["p"], 1));
        let pause = Some(Duration::from_secs(2));
        let (nodes, pods) = ([node("a", None)], [failed]);
        let state = DaemonSetState {
            set: &set,
            nodes: &nodes,
            pods: &pods,
            omitted: OmittedNodes::default(),
            hash: "old",
            backoff: &|_| pause,
            now: at(100),
        };
        let waits = super::plan(&state);
        assert_eq!((waits.delete.len(), waits.create.len(), waits.requeue_after), (0, 0, pause), "it failed at once");
    }
}
