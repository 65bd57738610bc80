//! Which pods of a stateful set to create, delete or repair next. Ordered sets take one step at a time and only from
//! a state in which every pod before is healthy; parallel sets take all steps at once; updates go from the highest
//! ordinal down. Pure: the time is a parameter.
//!
//! Any number of pods may be asked for: a plan costs what there is and what is made next, never what is wanted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ContainerState, Pod, PodTemplateSpec};

use super::identity::{self, first_ordinal, replicas};
use crate::intstr::{Round, resolve};
use crate::{pods, revisions};

/// One revision: the name of its object and its template.
#[derive(Clone, Debug)]
pub(super) struct Version {
    pub(super) name: String,
    pub(super) template: PodTemplateSpec,
}

#[derive(Clone, Debug)]
pub(super) enum Step<'a> {
    /// The claims first, then the pod.
    Create {
        ordinal: i32,
        version: &'a Version,
    },
    /// The pod has ended; a new one follows when it is gone.
    Replace(Arc<Pod>),
    ScaleDown {
        ordinal: i32,
        pod: Arc<Pod>,
    },
    /// It is of another revision.
    Update(Arc<Pod>),
    /// Its labels were changed.
    Repair {
        ordinal: i32,
        pod: Arc<Pod>,
    },
    /// The pod waits to be scheduled; it may be for want of claims that were deleted.
    Claims {
        ordinal: i32,
        pod: Arc<Pod>,
    },
}

pub(super) struct View<'a> {
    pub(super) set: &'a StatefulSet,
    pub(super) current: &'a Version,
    pub(super) update: &'a Version,
    /// The wanted ordinals.
    range: Range<i32>,
    /// The pods there are within that range, by ordinal.
    pub(super) wanted: BTreeMap<i32, Arc<Pod>>,
    /// Pods beyond it, the highest ordinal first.
    pub(super) condemned: Vec<(i32, Arc<Pod>)>,
    pub(super) now: Timestamp,
}

pub(super) fn revision_of(pod: &Pod) -> &str {
    pods::label(pod, revisions::HASH).unwrap_or_default()
}

pub(super) fn min_ready(set: &StatefulSet) -> i32 {
    set.spec.min_ready_seconds.unwrap_or(0)
}

pub(super) fn is_running_and_ready(pod: &Pod) -> bool {
    pods::phase(pod) == "Running" && pods::is_ready(pod)
}

/// Whether nothing of the pod runs, for something has failed or nothing has begun: whoever deletes it interrupts nothing.
fn is_stuck(pod: &Pod) -> bool {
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

impl<'a> View<'a> {
    pub(super) fn new(
        set: &'a StatefulSet,
        (current, update): (&'a Version, &'a Version),
        all: &[Arc<Pod>],
        now: Timestamp,
    ) -> Self {
        let range = first_ordinal(set)..first_ordinal(set).saturating_add(replicas(set));
        let ours = all.iter().filter_map(|pod| Some((identity::ordinal(set, pods::name(pod))?, pod.clone())));
        let (wanted, mut condemned): (Vec<_>, Vec<_>) = ours.partition(|(ordinal, _)| range.contains(ordinal));
        condemned.sort_by_key(|(ordinal, _)| std::cmp::Reverse(*ordinal));
        Self { set, current, update, range, wanted: wanted.into_iter().collect(), condemned, now }
    }

    fn is_available(&self, pod: &Pod) -> bool {
        is_running_and_ready(pod) && pods::is_available(pod, min_ready(self.set), self.now)
    }

    fn is_healthy(&self, pod: &Pod) -> bool {
        self.is_available(pod) && !pods::is_terminating(pod)
    }

    /// How many wanted pods there are not.
    fn missing(&self) -> usize {
        self.range.len().saturating_sub(self.wanted.len())
    }

    /// How many of the missing pods may be made in this step.
    fn room(&self) -> usize {
        if is_ordered(self.set) { 1 } else { pods::room(self.wanted.values()) }
    }

    /// Whether more pods are wanted and have to wait until others have a node.
    pub(super) fn is_held(&self) -> bool {
        self.missing() > 0 && self.room() == 0
    }

    /// What comes next. Nothing for a set that is being deleted.
    pub(super) fn steps(&self) -> Vec<Step<'_>> {
        if self.set.metadata.deletion_timestamp.is_some() {
            return Vec::new();
        }
        let ordered = is_ordered(self.set);
        let mut steps = Vec::new();
        let missing = self.range.clone().filter(|ordinal| !self.wanted.contains_key(ordinal)).take(self.room());
        let ordinals: BTreeSet<i32> = missing.chain(self.wanted.keys().copied()).collect();
        for ordinal in ordinals {
            if self.fill(ordinal, self.wanted.get(&ordinal), ordered, &mut steps) {
                return steps;
            }
        }
        if self.shrink(ordered, &mut steps) || strategy(self.set) == "OnDelete" {
            return steps;
        }
        self.update(&mut steps);
        steps
    }

    /// Brings one wanted pod about. True if nothing may follow yet.
    fn fill<'s>(&'s self, ordinal: i32, pod: Option<&Arc<Pod>>, ordered: bool, steps: &mut Vec<Step<'s>>) -> bool {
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
        if ordered && !terminating && self.is_mended(pod) {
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
    fn version_for(&self, ordinal: i32) -> &Version {
        let old = strategy(self.set) == "RollingUpdate" && ordinal < self.first_updated();
        if old { self.current } else { self.update }
    }

    /// Whether the pod's successor would be of another revision.
    pub(super) fn is_outdated(&self, pod: &Pod) -> bool {
        identity::ordinal(self.set, pods::name(pod)).is_some_and(|at| self.version_for(at).name != revision_of(pod))
    }

    /// Whether the pod comes to nothing and has a newer template, which may mend that. It would be waited for, and never get it.
    /// A template with which another pod is unwell mends nothing: a rollout that has come to a halt does not spread.
    fn is_mended(&self, pod: &Pod) -> bool {
        let fails = |other: &Arc<Pod>| revision_of(other) == self.update.name && !self.is_healthy(other);
        strategy(self.set) == "RollingUpdate"
            && self.is_outdated(pod)
            && is_stuck(pod)
            && !self.wanted.values().any(fails)
    }

    /// Deletes what is beyond the wanted number. True if nothing may follow yet.
    fn shrink(&self, ordered: bool, steps: &mut Vec<Step<'_>>) -> bool {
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
        let is_old = |pod: &Pod| revision_of(pod) != self.update.name;
        let unhealthy = self.wanted.values().filter(|pod| !self.is_healthy(pod)).count();
        let most = usize::try_from(max_unavailable(self.set)).unwrap_or(1);
        let mut left = most.saturating_sub(unhealthy).saturating_sub(self.missing());
        let mut above = self.range.end;
        for (ordinal, pod) in self.wanted.range(self.first_updated()..).rev() {
            if most == 1 && ordinal.saturating_add(1) != above {
                // One is missing in between.
                return;
            }
            above = *ordinal;
            let old = is_old(pod) && !pods::is_terminating(pod);
            if most == 1 {
                // One by one from the highest: each has to be healthy before the next goes.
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

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
