//! Computes the pods to create, delete or repair for a StatefulSet. `OrderedReady` takes one step at a time, and only
//! if all lower ordinals are healthy; `Parallel` takes all steps at once. Updates start at the highest ordinal. No I/O:
//! the time is a parameter.
//!
//! The cost of a plan depends on the existing pods and the next batch, never on `replicas`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ContainerState, PodTemplateSpec};
use objects::pods::CachedPod;

use super::identity::{self, first_ordinal, replicas};
use crate::intstr::{Round, resolve};
use crate::{pods, revisions};

/// One revision: the name of its object and its template.
#[derive(Clone, Debug)]
pub(super) struct TemplateRevision {
    pub(super) name: String,
    pub(super) template: PodTemplateSpec,
}

#[derive(Clone, Debug)]
pub(super) enum Step<'a> {
    /// The claims first, then the pod.
    Create {
        ordinal: i32,
        version: &'a TemplateRevision,
    },
    /// Delete a terminated pod so that it is recreated.
    Replace(Arc<CachedPod>),
    ScaleDown {
        ordinal: i32,
        pod: Arc<CachedPod>,
    },
    /// The pod has an outdated revision.
    Update(Arc<CachedPod>),
    /// Its labels were changed.
    Repair {
        ordinal: i32,
        pod: Arc<CachedPod>,
    },
    /// Recreate the PVCs of a pending pod, which may have been deleted.
    Claims {
        ordinal: i32,
        pod: Arc<CachedPod>,
    },
}

pub(super) struct StatefulSetState<'a> {
    pub(super) set: &'a StatefulSet,
    pub(super) current: &'a TemplateRevision,
    pub(super) update: &'a TemplateRevision,
    /// The wanted ordinals.
    range: Range<i32>,
    /// The existing pods within that range, by ordinal.
    pub(super) in_range: BTreeMap<i32, Arc<CachedPod>>,
    /// Pods beyond it, the highest ordinal first.
    pub(super) condemned: Vec<(i32, Arc<CachedPod>)>,
    pub(super) now: Timestamp,
}

pub(super) fn revision_of(pod: &CachedPod) -> &str {
    pods::label(pod, revisions::HASH).unwrap_or_default()
}

pub(super) fn min_ready(set: &StatefulSet) -> i32 {
    set.spec.min_ready_seconds.unwrap_or(0)
}

pub(super) fn is_running_and_ready(pod: &CachedPod) -> bool {
    pods::phase(pod) == "Running" && pods::is_ready(pod)
}

/// Whether no container runs, because one failed or none has started. Deleting such a pod disrupts nothing.
fn is_stuck(pod: &CachedPod) -> bool {
    const BEGINNING: [&str; 2] = ["ContainerCreating", "PodInitializing"];
    let has_failed = |state: &ContainerState| {
        let reason = state.waiting.as_ref().and_then(|waiting| waiting.reason.as_deref());
        reason.is_some_and(|reason| !BEGINNING.contains(&reason))
    };
    let Some(status) = &pod.status else { return true };
    let containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let states: Vec<&ContainerState> = containers.filter_map(|container| container.state.as_ref()).collect();
    let has_begun = pods::phase(pod) != "Pending" || states.iter().any(|state| state.terminated.is_some());
    !states.iter().any(|state| state.running.is_some()) && (!has_begun || states.iter().any(|state| has_failed(state)))
}

pub(super) fn strategy(set: &StatefulSet) -> &str {
    let strategy = set.spec.update_strategy.as_ref().and_then(|s| s.type_.as_deref());
    strategy.filter(|type_| !type_.is_empty()).unwrap_or("RollingUpdate")
}

/// Pods below this position are not updated.
fn partition(set: &StatefulSet) -> i32 {
    let rolling = set.spec.update_strategy.as_ref().and_then(|s| s.rolling_update.as_ref());
    rolling.and_then(|rolling| rolling.partition).unwrap_or(0)
}

fn max_unavailable(set: &StatefulSet) -> i32 {
    let rolling = set.spec.update_strategy.as_ref().and_then(|s| s.rolling_update.as_ref());
    let most = rolling.and_then(|rolling| rolling.max_unavailable.as_ref());
    most.map_or(1, |most| resolve(most, replicas(set), Round::Down)).max(1)
}

fn is_ordered(set: &StatefulSet) -> bool {
    set.spec.pod_management_policy.as_deref() != Some("Parallel")
}

impl<'a> StatefulSetState<'a> {
    pub(super) fn new(
        set: &'a StatefulSet,
        (current, update): (&'a TemplateRevision, &'a TemplateRevision),
        all: &[Arc<CachedPod>],
        now: Timestamp,
    ) -> Self {
        let range = first_ordinal(set)..first_ordinal(set).saturating_add(replicas(set));
        let ours = all.iter().filter_map(|pod| Some((identity::ordinal(set, pods::name(pod))?, pod.clone())));
        let (wanted, mut condemned): (Vec<_>, Vec<_>) = ours.partition(|(ordinal, _)| range.contains(ordinal));
        condemned.sort_by_key(|(ordinal, _)| std::cmp::Reverse(*ordinal));
        Self { set, current, update, range, in_range: wanted.into_iter().collect(), condemned, now }
    }

    fn is_available(&self, pod: &CachedPod) -> bool {
        is_running_and_ready(pod) && pods::is_available(pod, min_ready(self.set), self.now)
    }

    fn is_healthy(&self, pod: &CachedPod) -> bool {
        self.is_available(pod) && !pods::is_terminating(pod)
    }

    /// The number of missing pods.
    fn missing(&self) -> usize {
        self.range.len().saturating_sub(self.in_range.len())
    }

    /// How many of the missing pods may be made in this step.
    fn creation_budget(&self) -> usize {
        if is_ordered(self.set) { 1 } else { pods::creation_budget(self.in_range.values()) }
    }

    /// Whether more pods are needed but must wait until pending ones are scheduled.
    pub(super) fn is_throttled(&self) -> bool {
        self.missing() > 0 && self.creation_budget() == 0
    }

    /// The next steps. Empty for a StatefulSet that is being deleted.
    pub(super) fn steps(&self) -> Vec<Step<'_>> {
        if self.set.metadata.deletion_timestamp.is_some() {
            return Vec::new();
        }
        let ordered = is_ordered(self.set);
        let mut steps = Vec::new();
        let missing =
            self.range.clone().filter(|ordinal| !self.in_range.contains_key(ordinal)).take(self.creation_budget());
        let ordinals: BTreeSet<i32> = missing.chain(self.in_range.keys().copied()).collect();
        for ordinal in ordinals {
            if self.sync_ordinal(ordinal, self.in_range.get(&ordinal), ordered, &mut steps) {
                return steps;
            }
        }
        if self.scale_down(ordered, &mut steps) || strategy(self.set) == "OnDelete" {
            return steps;
        }
        self.update(&mut steps);
        steps
    }

    /// Adds the steps for one ordinal. Returns true if later ordinals must wait.
    fn sync_ordinal<'s>(
        &'s self,
        ordinal: i32,
        pod: Option<&Arc<CachedPod>>,
        ordered: bool,
        steps: &mut Vec<Step<'s>>,
    ) -> bool {
        let Some(pod) = pod else {
            steps.push(Step::Create { ordinal, version: self.version_for(ordinal) });
            return ordered;
        };
        let terminating = pods::is_terminating(pod);
        if pods::is_terminal(pod) {
            if !terminating {
                steps.push(Step::Replace(pod.clone()));
            }
            return ordered;
        }
        if ordered && !terminating && self.may_replace_stuck(pod) {
            steps.push(Step::Update(pod.clone()));
            return true;
        }
        if pods::phase(pod) == "Pending" && !terminating {
            steps.push(Step::Claims { ordinal, pod: pod.clone() });
        }
        if ordered && (terminating || !self.is_available(pod)) {
            return true;
        }
        if !terminating && !identity::has_identity(self.set, ordinal, pod) {
            steps.push(Step::Repair { ordinal, pod: pod.clone() });
        }
        false
    }

    /// The first ordinal that is updated.
    fn first_updated(&self) -> i32 {
        self.range.start.saturating_add(partition(self.set))
    }

    /// New pods below the partition are of the current revision, all others of the new one.
    fn version_for(&self, ordinal: i32) -> &TemplateRevision {
        let old = strategy(self.set) == "RollingUpdate" && ordinal < self.first_updated();
        if old { self.current } else { self.update }
    }

    /// Whether the pod's successor would be of another revision.
    pub(super) fn is_outdated(&self, pod: &CachedPod) -> bool {
        identity::ordinal(self.set, pods::name(pod)).is_some_and(|at| self.version_for(at).name != revision_of(pod))
    }

    /// Whether a stuck pod should be replaced with the newer template, which it would otherwise never get. Not if that
    /// template already fails on another pod, so that a stalled rollout does not spread.
    fn may_replace_stuck(&self, pod: &CachedPod) -> bool {
        let fails = |other: &Arc<CachedPod>| revision_of(other) == self.update.name && !self.is_healthy(other);
        strategy(self.set) == "RollingUpdate"
            && self.is_outdated(pod)
            && is_stuck(pod)
            && !self.in_range.values().any(fails)
    }

    /// Deletes condemned pods. Returns true if further steps must wait.
    fn scale_down(&self, ordered: bool, steps: &mut Vec<Step<'_>>) -> bool {
        let lowest_unhealthy = self.condemned.iter().rev().find(|(_, pod)| !self.is_healthy(pod)).map(|(o, _)| *o);
        for (ordinal, pod) in &self.condemned {
            if pods::is_terminating(pod) {
                if ordered {
                    return true;
                }
                continue;
            }
            if ordered && !self.is_available(pod) && lowest_unhealthy != Some(*ordinal) {
                return true;
            }
            steps.push(Step::ScaleDown { ordinal: *ordinal, pod: pod.clone() });
            if ordered || steps.len() >= pods::BURST {
                return true;
            }
        }
        false
    }

    fn update(&self, steps: &mut Vec<Step<'_>>) {
        let is_old = |pod: &CachedPod| revision_of(pod) != self.update.name;
        let unhealthy = self.in_range.values().filter(|pod| !self.is_healthy(pod)).count();
        let most = usize::try_from(max_unavailable(self.set)).unwrap_or(1);
        let mut left = most.saturating_sub(unhealthy).saturating_sub(self.missing());
        let mut above = self.range.end;
        for (ordinal, pod) in self.in_range.range(self.first_updated()..).rev() {
            if most == 1 && ordinal.saturating_add(1) != above {
                // A pod with an ordinal in between is missing.
                return;
            }
            above = *ordinal;
            let old = is_old(pod) && !pods::is_terminating(pod);
            if most == 1 {
                // Update from the highest ordinal; each pod must be healthy before the next is deleted.
                if old {
                    steps.push(Step::Update(pod.clone()));
                    return;
                }
                if !self.is_healthy(pod) {
                    return;
                }
            } else if old && !self.is_healthy(pod) {
                // It is down already: replacing it costs nothing.
                steps.push(Step::Update(pod.clone()));
            } else if old && left > 0 {
                left -= 1;
                steps.push(Step::Update(pod.clone()));
            }
        }
    }
}

/// Tests of the order in which pods are created, deleted and updated.
#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::RollingUpdateStatefulSetStrategy;
    use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
    use serde_json::{Value, json};

    use super::super::fixture::{of_revision, parallel, set};
    use super::*;
    use crate::pods::fixture::{at, pod};

    fn version(name: &str) -> TemplateRevision {
        TemplateRevision { name: name.into(), template: PodTemplateSpec::default() }
    }

    fn steps(set: &StatefulSet, pods: Vec<CachedPod>) -> Vec<String> {
        let pods: Vec<_> = pods.into_iter().map(Arc::new).collect();
        let (current, update) = (version("old"), version("new"));
        let view = StatefulSetState::new(set, (&current, &update), &pods, at(100));
        let told = |step: Step<'_>| match step {
            Step::Create { ordinal, version } => {
                format!("create {} {}", identity::pod_name(set, ordinal), version.name)
            }
            Step::Replace(pod) => format!("replace {}", pods::name(&pod)),
            Step::ScaleDown { pod, .. } => format!("delete {}", pods::name(&pod)),
            Step::Update(pod) => format!("update {}", pods::name(&pod)),
            Step::Repair { pod, .. } => format!("repair {}", pods::name(&pod)),
            Step::Claims { ordinal, .. } => format!("claims {ordinal}"),
        };
        view.steps().into_iter().map(told).collect()
    }

    fn healthy(names: &[(&str, &str)]) -> Vec<CachedPod> {
        names.iter().map(|(name, revision)| of_revision(name, revision, true)).collect()
    }

    fn rolling(mut set: StatefulSet, partition: i32, most: Option<i32>) -> StatefulSet {
        let strategy = set.spec.update_strategy.get_or_insert_default();
        strategy.rolling_update = Some(RollingUpdateStatefulSetStrategy {
            partition: Some(partition),
            max_unavailable: most.map(IntOrString::Int),
        });
        set
    }

    #[test]
    fn creates_pods_in_order_after_each_is_ready() {
        assert_eq!(steps(&set(3), vec![]), ["create db-0 new"]);
        assert_eq!(steps(&set(3), vec![of_revision("db-0", "new", false)]), Vec::<String>::new());
        assert_eq!(steps(&set(3), healthy(&[("db-0", "new")])), ["create db-1 new"]);
        assert_eq!(steps(&parallel(set(3)), vec![]), ["create db-0 new", "create db-1 new", "create db-2 new"]);
    }

    #[test]
    fn huge_replica_count_is_cheap() {
        assert_eq!(steps(&set(i32::MAX), vec![]), ["create db-0 new"]);
        assert_eq!(steps(&set(i32::MAX), healthy(&[("db-0", "new")])), ["create db-1 new"]);
        let burst = steps(&parallel(set(i32::MAX)), healthy(&[("db-1", "new")]));
        assert_eq!((burst.len(), burst[1].as_str()), (pods::BURST, "create db-2 new"));
        let mut late = rolling(set(9), i32::MAX, None);
        late.spec.ordinals.get_or_insert_default().start = Some(i32::MAX - 2);
        assert_eq!(steps(&late, vec![]), ["create db-2147483645 old"]);
    }

    #[test]
    fn waits_for_min_ready_seconds() {
        let mut set = set(2);
        set.spec.min_ready_seconds = Some(1_000);
        assert!(steps(&set, healthy(&[("db-0", "new")])).is_empty());
    }

    #[test]
    fn replaces_terminated_pod_and_creates_pvcs_for_pending() {
        let mut ended = pod("db-0", "Failed");
        assert_eq!(steps(&set(1), vec![ended.clone()]), ["replace db-0"]);
        ended.metadata.deletion_timestamp = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(1)));
        assert!(steps(&set(1), vec![ended]).is_empty());
        let mut pending = of_revision("db-0", "new", false);
        pending.status.as_mut().unwrap().phase = Some("Pending".into());
        assert_eq!(steps(&set(1), vec![pending]), ["claims 0"]);
    }

    /// The statuses of one container.
    fn container(state: &Value) -> Value {
        json!([{"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state}])
    }

    #[test]
    fn stuck_pod_is_replaced_with_new_template() {
        let waiting = |reason: &str| json!({"waiting": {"reason": reason}});
        let (running, ended) = (json!({"running": {}}), json!({"terminated": {"exitCode": 0}}));
        let next = |set: &StatefulSet, revision: &str, phase: &str, init: &Value, main: &Value| {
            let mut pod = of_revision("db-0", revision, false);
            let (init, main) = (container(init), container(main));
            let status = json!({"phase": phase, "initContainerStatuses": init, "containerStatuses": main});
            pod.status = serde_json::from_value(status).unwrap();
            steps(set, vec![pod])
        };
        let (pull, crash, init) =
            (waiting("ImagePullBackOff"), waiting("CrashLoopBackOff"), waiting("PodInitializing"));
        assert_eq!(next(&set(1), "old", "Pending", &ended, &pull), ["update db-0"]);
        assert_eq!(next(&set(1), "old", "Pending", &init, &init), ["update db-0"], "it waits for a volume, or a node");
        assert_eq!(next(&set(1), "old", "Running", &ended, &crash), ["update db-0"]);
        assert_eq!(next(&set(1), "new", "Pending", &ended, &pull), ["claims 0"], "there is nothing newer");
        assert_eq!(next(&set(1), "old", "Pending", &running, &init), ["claims 0"], "it may be filling the volume");
        assert_eq!(next(&set(1), "old", "Pending", &ended, &init), ["claims 0"], "it goes on in a moment");
        assert!(next(&set(1), "old", "Running", &ended, &running).is_empty(), "it may yet be ready");
        let mut manual = set(1);
        manual.spec.update_strategy.get_or_insert_default().type_ = Some("OnDelete".into());
        assert_eq!(next(&manual, "old", "Pending", &ended, &pull), ["claims 0"]);
    }

    #[test]
    fn failing_template_does_not_spread_to_crashing_pod() {
        let next = |is_well: bool| {
            let mut pod = of_revision("db-0", "old", false);
            let crashed = container(&json!({"waiting": {"reason": "CrashLoopBackOff"}}));
            pod.status = serde_json::from_value(json!({"phase": "Running", "containerStatuses": crashed})).unwrap();
            steps(&set(2), vec![pod, of_revision("db-1", "new", is_well)])
        };
        assert!(next(false).is_empty());
        assert_eq!(next(true), ["update db-0"]);
    }

    #[test]
    fn scale_down_starts_at_highest_ordinal() {
        let all = || healthy(&[("db-0", "new"), ("db-1", "new"), ("db-2", "new")]);
        assert_eq!(steps(&set(1), all()), ["delete db-2"]);
        assert_eq!(steps(&parallel(set(1)), all()), ["delete db-2", "delete db-1"]);
        let mut unhealthy = all();
        unhealthy[1] = of_revision("db-1", "new", false);
        unhealthy[2] = of_revision("db-2", "new", false);
        assert!(steps(&set(1), unhealthy.clone()).is_empty(), "the lowest unhealthy pod blocks those above");
        unhealthy.pop();
        assert_eq!(steps(&set(1), unhealthy), ["delete db-1"]);
    }

    #[test]
    fn updates_go_down_one_by_one_and_stop_at_the_partition() {
        let all = || healthy(&[("db-0", "old"), ("db-1", "old"), ("db-2", "old")]);
        assert_eq!(steps(&set(3), all()), ["update db-2"]);
        assert_eq!(steps(&set(3), healthy(&[("db-0", "old"), ("db-1", "old"), ("db-2", "new")])), ["update db-1"]);
        assert!(steps(&rolling(set(3), 3, None), all()).is_empty());
        let partial = healthy(&[("db-0", "old"), ("db-2", "new")]);
        assert_eq!(steps(&rolling(set(3), 2, None), partial), ["create db-1 old"]);
        let mut manual = set(3);
        manual.spec.update_strategy.get_or_insert_default().type_ = Some("OnDelete".into());
        assert!(steps(&manual, all()).is_empty());
    }

    #[test]
    fn update_honors_max_unavailable() {
        let set = parallel(rolling(set(4), 0, Some(2)));
        let mut all = healthy(&[("db-0", "old"), ("db-1", "old"), ("db-2", "old"), ("db-3", "old")]);
        assert_eq!(steps(&set, all.clone()), ["update db-3", "update db-2"]);
        all[3] = of_revision("db-3", "new", false);
        assert_eq!(steps(&set, all.clone()), ["update db-2"]);
        all[0] = of_revision("db-0", "old", false);
        assert_eq!(steps(&set, all), ["update db-0"], "a pod that is down already may be replaced");
    }

    #[test]
    fn honors_start_ordinal() {
        let mut set = set(2);
        set.spec.ordinals.get_or_insert_default().start = Some(5);
        assert_eq!(steps(&set, vec![]), ["create db-5 new"]);
        assert_eq!(steps(&set, healthy(&[("db-0", "new"), ("db-5", "new"), ("db-6", "new")])), ["delete db-0"]);
    }
}
