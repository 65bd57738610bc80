//! Preemption: selects a node and the lower-priority victims to remove so that a pod fits. No I/O.
//!
//! A PodGroup with `disruptionMode: all` loses all its pods, on any node, or none.

use crate::cycle::{FitError, histogram};
use crate::node_table::SAMPLE_SIZE;
use crate::plugins::CycleState;
use crate::pod_groups::GroupKey;
use crate::state::{Cluster, NodeInfo, PodInfo};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use objects::pods::AnyPod;
use objects::selector::Selector;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

/// The nominated node and the victims.
#[derive(Debug)]
pub(crate) struct PreemptionPlan {
    pub(crate) node: String,
    pub(crate) victims: Vec<Arc<PodInfo>>,
}

/// Limits of the search for victims.
pub(crate) struct SearchLimits<'a> {
    /// The node offset to start at in a large cluster.
    pub(crate) from: usize,
    /// Whether time is up. The best result so far is then used.
    pub(crate) timed_out: &'a dyn Fn() -> bool,
}

/// The PodDisruptionBudgets. Every unschedulable pod needs them and selectors can be long, so each is parsed lazily,
/// only if its namespace has candidate victims.
#[derive(Debug, Default)]
pub(crate) struct Budgets(Vec<LazyBudget>);

#[derive(Debug)]
struct LazyBudget {
    budget: Arc<PodDisruptionBudget>,
    read: OnceLock<Option<Budget>>,
}

#[derive(Debug)]
struct Budget {
    namespace: String,
    selector: Selector,
    allowed: i32,
    /// Pods whose removal is counted already.
    disrupted: BTreeSet<String>,
}

impl Budgets {
    pub(crate) fn new(budgets: Vec<Arc<PodDisruptionBudget>>) -> Self {
        Self(budgets.into_iter().map(|budget| LazyBudget { budget, read: OnceLock::new() }).collect())
    }

    /// The budgets in the pods' namespaces.
    fn in_namespaces_of(&self, pods: &[Arc<PodInfo>]) -> Vec<&Budget> {
        let homes: HashSet<&str> = pods.iter().map(|pod| pod.namespace()).collect();
        let is_near =
            |known: &&LazyBudget| homes.contains(known.budget.metadata.namespace.as_deref().unwrap_or_default());
        let near = self.0.iter().filter(is_near);
        near.filter_map(|known| known.read.get_or_init(|| Budget::new(&known.budget)).as_ref()).collect()
    }

    /// The UIDs of the pods whose eviction, in the given order, would violate a PodDisruptionBudget.
    fn violated_by(&self, pods: &[Arc<PodInfo>]) -> HashSet<String> {
        let budgets = self.in_namespaces_of(pods);
        let mut left: Vec<i32> = budgets.iter().map(|budget| budget.allowed).collect();
        let mut beyond = HashSet::new();
        for pod in pods {
            for (_, left) in budgets.iter().zip(&mut left).filter(|(budget, _)| budget.counts(pod)) {
                *left = left.saturating_sub(1);
                if *left < 0 {
                    beyond.insert(pod.uid().to_owned());
                }
            }
        }
        beyond
    }
}

impl Budget {
    /// A budget without a selector guards nothing.
    fn new(budget: &PodDisruptionBudget) -> Option<Self> {
        let selector = budget.spec.as_ref()?.selector.as_ref()?;
        let selector = Selector::from_label_selector(Some(selector)).ok()?;
        let status = budget.status.as_ref();
        let disrupted = status.and_then(|status| status.disrupted_pods.as_ref());
        Some(Self {
            namespace: budget.metadata.namespace.clone().unwrap_or_default(),
            selector,
            allowed: status.and_then(|status| status.disruptions_allowed).unwrap_or(0),
            disrupted: disrupted.into_iter().flat_map(|pods| pods.keys().cloned()).collect(),
        })
    }

    fn counts(&self, pod: &PodInfo) -> bool {
        self.namespace == pod.namespace()
            && !self.disrupted.contains(pod.name())
            && pod.pod.is_selectable()
            && self.selector.matches_labels(pod.labels())
    }
}

/// The cheapest plan, or why there is none, in upstream's words. As upstream does, the search stops once it has
/// [`SAMPLE_SIZE`] candidate nodes and one of them violates no PodDisruptionBudget.
pub(crate) fn plan(
    pod: &PodInfo,
    cluster: &Cluster,
    fit_error: &FitError,
    budgets: &Budgets,
    limits: &SearchLimits<'_>,
) -> Result<PreemptionPlan, String> {
    let never = pod.spec().and_then(|spec| spec.preemption_policy.as_deref()) == Some("Never");
    if never {
        return Err("not eligible due to preemptionPolicy=Never.".to_owned());
    }
    let refuse =
        |reasons: Vec<&str>| format!("0/{} nodes are available: {}.", fit_error.nodes, histogram(reasons.into_iter()));
    const HOPELESS: &str = "Preemption is not helpful for scheduling";
    const NO_VICTIMS: &str = "No preemption victims found for incoming pod";
    let Ok(prepared) = CycleState::new(pod, cluster) else {
        return Err(refuse(vec![HOPELESS; fit_error.nodes]));
    };
    let (mut reasons, mut best): (Vec<&str>, Option<(Cost, &String, Victims)>) = (Vec::new(), None);
    let (mut atomic_groups, mut candidates) = (AtomicGroups::new(), 0);
    let count = fit_error.rejections.len();
    let from = if count > SAMPLE_SIZE { limits.from % count } else { 0 };
    for (name, rejection) in fit_error.rejections.iter().cycle().skip(from).take(count) {
        if (limits.timed_out)() {
            break;
        }
        if !rejection.preemptable {
            reasons.push(HOPELESS);
            continue;
        }
        let Some(found) =
            cluster.node(name).and_then(|node| victims(&prepared, node, budgets, &mut atomic_groups, limits))
        else {
            reasons.push(NO_VICTIMS);
            continue;
        };
        let cost = Cost::from_victims(&found);
        if best.as_ref().is_none_or(|(least, ..)| cost < *least) {
            best = Some((cost, name, found));
        }
        candidates += 1;
        if candidates >= SAMPLE_SIZE && best.as_ref().is_some_and(|(.., found)| found.beyond_budget == 0) {
            break;
        }
    }
    let (_, node, found) = best.ok_or_else(|| refuse(reasons))?;
    let victims = found.leaving.iter().flat_map(VictimUnit::all).cloned().collect();
    Ok(PreemptionPlan { node: node.clone(), victims })
}

/// A PodGroup with `disruptionMode: all`.
struct AtomicGroup {
    pods: Vec<Arc<PodInfo>>,
    priority: i32,
    /// The earliest start time of these pods.
    started: Option<jiff::Timestamp>,
}

/// Cached across nodes.
type AtomicGroups = HashMap<GroupKey, Rc<AtomicGroup>>;

impl AtomicGroup {
    fn new<'p>(pods: impl Iterator<Item = &'p Arc<PodInfo>>) -> Self {
        let pods: Vec<_> = pods.cloned().collect();
        let priority = pods.iter().map(|pod| pod.priority()).max().unwrap_or(i32::MIN);
        let started = pods.iter().filter_map(|pod| pod.started()).min();
        Self { pods, priority, started }
    }
}

/// A candidate victim, with the pods that must be removed with it.
struct VictimUnit {
    pod: Arc<PodInfo>,
    /// The other pods of its group on the same node.
    more: Vec<Arc<PodInfo>>,
    atomic_group: Option<Rc<AtomicGroup>>,
}

impl VictimUnit {
    fn on_node(&self) -> impl Iterator<Item = &Arc<PodInfo>> {
        std::iter::once(&self.pod).chain(&self.more)
    }

    fn all(&self) -> &[Arc<PodInfo>] {
        self.atomic_group.as_ref().map_or(std::slice::from_ref(&self.pod), |whole| whole.pods.as_slice())
    }

    fn priority(&self) -> i32 {
        self.atomic_group.as_ref().map_or_else(|| self.pod.priority(), |whole| whole.priority)
    }

    fn started(&self) -> Option<jiff::Timestamp> {
        self.atomic_group.as_ref().map_or_else(|| self.pod.started(), |whole| whole.started)
    }
}

/// The node's candidate victims below that priority.
fn lower_priority_units(
    node: &NodeInfo,
    cluster: &Cluster,
    priority: i32,
    atomic_groups: &mut AtomicGroups,
) -> Vec<VictimUnit> {
    let mut found: Vec<VictimUnit> = Vec::new();
    if !cluster.has_pod_below(priority) {
        return found;
    }
    for pod in &node.pods {
        let Some(group) = cluster.atomic_group_of(pod) else {
            if pod.priority() < priority {
                found.push(VictimUnit { pod: pod.clone(), more: Vec::new(), atomic_group: None });
            }
            continue;
        };
        let whole =
            atomic_groups.entry(group).or_insert_with_key(|group| Rc::new(AtomicGroup::new(cluster.placed_of(group))));
        let whole = Rc::clone(whole);
        let is_it =
            |known: &&mut VictimUnit| known.atomic_group.as_ref().is_some_and(|known| Rc::ptr_eq(known, &whole));
        match found.iter_mut().find(is_it) {
            Some(known) => known.more.push(pod.clone()),
            None if whole.priority < priority => {
                found.push(VictimUnit { pod: pod.clone(), more: Vec::new(), atomic_group: Some(whole) });
            }
            None => {}
        }
    }
    found
}

/// Upstream's order: fewest PDB violations, lowest highest priority, lowest priority sum, fewest victims, latest start
/// time. Priorities are offset from the minimum for the sum, so that zero and negative priorities also add cost.
type CostKey = (usize, i32, i64, usize, Reverse<Option<jiff::Timestamp>>);

#[derive(PartialEq, PartialOrd)]
struct Cost(CostKey);

impl Cost {
    fn from_victims(victims: &Victims) -> Self {
        let leaving = &victims.leaving;
        let highest = leaving.iter().map(VictimUnit::priority).max().unwrap_or(i32::MIN);
        let count = |one: &VictimUnit| i64::try_from(one.all().len()).unwrap_or(i64::MAX);
        let worth = |one: &VictimUnit| i64::from(one.priority()) - i64::from(i32::MIN);
        let sum = leaving.iter().map(|one| worth(one).saturating_mul(count(one))).sum();
        let pods = leaving.iter().map(|one| one.all().len()).sum();
        let earliest = leaving.iter().filter(|one| one.priority() == highest).filter_map(VictimUnit::started).min();
        Self((victims.beyond_budget, highest, sum, pods, Reverse(earliest)))
    }
}

/// The victims on one node, and how many of them violate a PDB.
struct Victims {
    leaving: Vec<VictimUnit>,
    beyond_budget: usize,
}

/// Removes all lower-priority pods, then reprieves as many as fit: PDB-protected pods first, then by priority. Group
/// members on other nodes are not counted. Also returns `None` on timeout, because untested pods would be evicted
/// needlessly.
fn victims(
    prepared: &CycleState<'_>,
    node: &NodeInfo,
    budgets: &Budgets,
    atomic_groups: &mut AtomicGroups,
    limits: &SearchLimits<'_>,
) -> Option<Victims> {
    let mut candidates = lower_priority_units(node, prepared.cluster, prepared.pod.priority(), atomic_groups);
    if candidates.is_empty() {
        return None;
    }
    let uids = |some: &[VictimUnit]| -> Vec<String> {
        some.iter().flat_map(VictimUnit::on_node).map(|victim| victim.uid().to_owned()).collect()
    };
    let mut gone: HashSet<String> = uids(&candidates).into_iter().collect();
    let mut emptied = node.emptied();
    node.pods.iter().filter(|pod| !gone.contains(pod.uid())).for_each(|pod| emptied.add(pod.clone()));
    prepared.without(&gone).filter(&emptied).ok()?;
    candidates.sort_by_key(|one| (Reverse(one.priority()), one.atomic_group.is_none(), one.started()));
    let in_turn: Vec<_> = candidates.iter().flat_map(VictimUnit::on_node).cloned().collect();
    let guarded = budgets.violated_by(&in_turn);
    let is_guarded = |pod: &&Arc<PodInfo>| guarded.contains(pod.uid());
    candidates.sort_by_key(|one| !one.on_node().any(|pod| is_guarded(&pod)));
    // There may be thousands of candidates and few victims: reprieve a whole batch if it fits, else bisect it.
    let (mut leaving, mut untried) = (Vec::new(), vec![candidates]);
    while let Some(mut some) = untried.pop() {
        if (limits.timed_out)() {
            return None;
        }
        let (mut fuller, returning) = (emptied.clone(), uids(&some));
        some.iter().flat_map(VictimUnit::on_node).for_each(|pod| fuller.add(pod.clone()));
        for uid in &returning {
            gone.remove(uid);
        }
        if prepared.without(&gone).filter(&fuller).is_ok() {
            emptied = fuller;
            continue;
        }
        gone.extend(returning);
        if some.len() == 1 {
            leaving.append(&mut some);
        } else {
            let rest = some.split_off(some.len() / 2);
            untried.extend([rest, some]);
        }
    }
    let beyond_budget = leaving.iter().flat_map(VictimUnit::on_node).filter(is_guarded).count();
    (!leaving.is_empty()).then_some(Victims { leaving, beyond_budget })
}

/// Tests of victim and node selection.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::cycle::schedule;
    use serde_json::json;

    fn pod(name: &str, cpu: &str, priority: i32) -> PodInfo {
        let pod = json!({
            "metadata": {"name": name, "namespace": "d", "uid": name},
            "spec": {"priority": priority, "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]},
        });
        PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap()))
    }

    fn cluster() -> Cluster {
        let mut cluster = Cluster::default();
        for name in ["a", "b"] {
            let node = json!({"metadata": {"name": name}, "status": {"allocatable": {"cpu": "2", "memory": "1Gi", "pods": "9"}}});
            cluster.set_node(Arc::new(serde_json::from_value(node).unwrap()));
        }
        cluster
    }

    fn planned(pod: &PodInfo, cluster: &Cluster) -> Result<PreemptionPlan, String> {
        let unfit = schedule(pod, cluster, 0).unwrap_err();
        plan(pod, cluster, &unfit, &Budgets::default(), &ALL)
    }

    const ALL: SearchLimits<'static> = SearchLimits { from: 0, timed_out: &|| false };

    #[test]
    fn timed_out_search_returns_best_so_far() {
        let mut cluster = cluster();
        cluster.place(Arc::new(pod("a1", "2", 5)), "a");
        cluster.place(Arc::new(pod("b1", "2", 1)), "b");
        let preemptor = pod("p", "1", 10);
        let unfit = schedule(&preemptor, &cluster, 0).unwrap_err();
        // The timeout is checked for each node and each pod.
        let within = |looks: u32| {
            let asked = std::cell::Cell::new(0);
            let is_late = || asked.replace(asked.get() + 1) >= looks;
            let extent = SearchLimits { from: 0, timed_out: &is_late };
            plan(&preemptor, &cluster, &unfit, &Budgets::default(), &extent).map(|plan| plan.node)
        };
        assert!(within(0).is_err());
        assert_eq!((within(2).unwrap(), within(4).unwrap()), ("a".to_owned(), "b".to_owned()));
    }

    #[test]
    fn bisects_large_node_and_stops_on_timeout() {
        let mut cluster = Cluster::default();
        let node = json!({"metadata": {"name": "a"}, "status": {"allocatable": {"cpu": "1000", "pods": "2000"}}});
        cluster.set_node(Arc::new(serde_json::from_value(node).unwrap()));
        for at in 0..1000 {
            cluster.place(Arc::new(pod(&format!("p{at}"), "1", 1)), "a");
        }
        let preemptor = pod("p", "2", 10);
        let unfit = schedule(&preemptor, &cluster, 0).unwrap_err();
        let asked = std::cell::Cell::new(0);
        let within = |looks: u32| {
            asked.set(0);
            let is_late = || asked.replace(asked.get() + 1) >= looks;
            let extent = SearchLimits { from: 0, timed_out: &is_late };
            plan(&preemptor, &cluster, &unfit, &Budgets::default(), &extent).map(|plan| plan.victims.len())
        };
        assert!(within(3).is_err(), "nobody leaves who was not tried");
        assert_eq!(within(u32::MAX), Ok(2));
        assert!(asked.get() < 50, "{} looks", asked.get());
    }

    #[test]
    fn preempts_as_few_pods_as_possible() {
        let mut cluster = cluster();
        for (name, cpu, priority, node) in [("a1", "1", 1, "a"), ("a2", "1", 2, "a"), ("b1", "2", 5, "b")] {
            cluster.place(Arc::new(pod(name, cpu, priority)), node);
        }
        let plan = planned(&pod("p", "1", 10), &cluster).unwrap();
        assert_eq!(plan.node, "a");
        assert_eq!(plan.victims.iter().map(|victim| victim.name()).collect::<Vec<_>>(), ["a1"]);
    }

    #[test]
    fn preempts_atomic_group_as_a_whole() {
        let member = |name: &str| {
            let mut member = (*pod(name, "1", 1).pod).clone();
            let group = json!({"podGroupName": "g"});
            member.spec.as_mut().unwrap().scheduling_group = Some(serde_json::from_value(group).unwrap());
            Arc::new(PodInfo::new(Arc::new(member)))
        };
        let gone = |mode: &str, other: i32| {
            let mut cluster = cluster();
            let spec = json!({"schedulingPolicy": {"basic": {}}, "disruptionMode": {mode: {}}});
            let group = serde_json::from_value(json!({"metadata": {"name": "g"}, "spec": spec})).unwrap();
            cluster.groups.insert(("d".to_owned(), "g".to_owned()), Arc::new(group));
            for (name, node) in [("g1", "a"), ("g2", "a"), ("g3", "b")] {
                cluster.place(member(name), node);
            }
            cluster.place(Arc::new(pod("other", "1", other)), "b");
            let victims = planned(&pod("p", "1", 10), &cluster).unwrap().victims;
            let mut gone: Vec<String> = victims.iter().map(|victim| victim.name().to_owned()).collect();
            gone.sort();
            gone
        };
        assert_eq!(gone("all", 2), ["g1", "g2", "g3"], "those on the other node as well");
        assert_eq!(gone("all", 0), ["other"], "nobody goes for whom another can");
        assert_eq!(gone("single", 2).len(), 1);
    }

    #[test]
    fn prefers_fewer_victims_at_equal_priority() {
        let mut cluster = cluster();
        for (name, cpu, priority, node) in [
            ("a1", "1", 5, "a"),
            ("a2", "500m", 0, "a"),
            ("a3", "500m", 0, "a"),
            ("b1", "1", 5, "b"),
            ("b2", "1", 1, "b"),
        ] {
            cluster.place(Arc::new(pod(name, cpu, priority)), node);
        }
        assert_eq!(planned(&pod("p", "2", 10), &cluster).unwrap().node, "b");
    }

    #[test]
    fn pods_of_equal_priority_stay() {
        let mut cluster = cluster();
        cluster.place(Arc::new(pod("a1", "2", 10)), "a");
        cluster.place(Arc::new(pod("b1", "2", 10)), "b");
        let refused = planned(&pod("p", "1", 10), &cluster).unwrap_err();
        assert_eq!(refused, "0/2 nodes are available: 2 No preemption victims found for incoming pod.");
        let refused = planned(&pod("p", "3", 100), &cluster).unwrap_err();
        assert_eq!(refused, "0/2 nodes are available: 2 Preemption is not helpful for scheduling.");
    }

    fn budget(allowed: i32) -> Budgets {
        let budget = json!({
            "metadata": {"name": "b", "namespace": "d"},
            "spec": {"selector": {"matchLabels": {"guarded": "yes"}}},
            "status": {"disruptionsAllowed": allowed, "currentHealthy": 2, "desiredHealthy": 1, "expectedPods": 2},
        });
        Budgets::new(vec![Arc::new(serde_json::from_value(budget).unwrap())])
    }

    fn guarded(name: &str, cpu: &str, priority: i32) -> Arc<PodInfo> {
        let mut one = (*pod(name, cpu, priority).pod).clone();
        one.metadata.labels = Some([("guarded".to_owned(), "yes".to_owned())].into());
        Arc::new(PodInfo::new(Arc::new(one)))
    }

    #[test]
    fn a_budget_covers_only_as_many_pods_as_it_allows() {
        let mut cluster = cluster();
        // Both nodes are full; what a costs beyond the budget is seen only when removals are counted together.
        for name in ["a1", "a2"] {
            cluster.place(guarded(name, "1", 1), "a");
        }
        cluster.place(guarded("b1", "1", 5), "b");
        cluster.place(Arc::new(pod("b2", "1", 5)), "b");
        let preemptor = pod("p", "2", 10);
        let unfit = schedule(&preemptor, &cluster, 0).unwrap_err();
        let on = |allowed| plan(&preemptor, &cluster, &unfit, &budget(allowed), &ALL).unwrap().node;
        assert_eq!(on(2), "a", "nothing is beyond the budget: the lower priority goes");
        assert_eq!(on(1), "b", "two removals from a would be one too many");
    }

    #[test]
    fn parses_budgets_only_for_victim_namespaces() {
        let budgets = budget(1);
        let mut stranger = (*guarded("s", "1", 1).pod).clone();
        stranger.metadata.namespace = Some("other".to_owned());
        assert!(budgets.violated_by(&[Arc::new(PodInfo::new(Arc::new(stranger)))]).is_empty());
        assert!(budgets.0[0].read.get().is_none());
        assert_eq!(budgets.violated_by(&[guarded("a", "1", 1), guarded("b", "1", 1)]), HashSet::from(["b".to_owned()]));
    }

    #[test]
    fn prefers_victims_without_budget() {
        let mut cluster = cluster();
        cluster.remove_node("b");
        cluster.place(guarded("a1", "1", 1), "a");
        cluster.place(Arc::new(pod("a2", "1", 2)), "a");
        let preemptor = pod("p", "1", 10);
        let unfit = schedule(&preemptor, &cluster, 0).unwrap_err();
        let victims = plan(&preemptor, &cluster, &unfit, &budget(0), &ALL).unwrap().victims;
        assert_eq!(victims.iter().map(|victim| victim.name()).collect::<Vec<_>>(), ["a2"]);
    }

    #[test]
    fn nominated_capacity_is_reserved() {
        let mut cluster = cluster();
        cluster.remove_node("b");
        cluster.nominate(Arc::new(pod("p", "2", 10)), "a");
        let lower = pod("low", "1", 5);
        assert_eq!(
            schedule(&lower, &cluster, 0).unwrap_err().message(None),
            "0/1 nodes are available: 1 Insufficient cpu."
        );
        assert_eq!(schedule(&pod("high", "1", 11), &cluster, 0).unwrap(), "a", "the more important one may");
        assert_eq!(schedule(&pod("p", "2", 10), &cluster, 0).unwrap(), "a", "it is its own room");
        cluster.clear_nomination("p");
        assert_eq!(schedule(&lower, &cluster, 0).unwrap(), "a");
    }
}
