//! The `RestartAllContainers` rule: a container exit that restarts the whole pod, init containers first. Pure.
//!
//! Each container records the number of the pod's run for which it was planned, and such an exit begins the next run.
//! Containers of earlier runs are killed, and afterwards only count towards restart counts.

pub use crate::compat::in_plan_restart_all::*;
use std::collections::{BTreeSet, HashMap};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::PodSyncState;
use super::actions::{ContainerToKill, KillCause};
use super::restart::{RESTART_ALL, matching_action};
use super::view::{ContainerView, InstanceState, PodView};
use crate::spec::{self, ContainerRole};

/// The run that the pod is in.
#[derive(Debug, Default)]
pub(crate) struct Runs {
    pub(crate) current: u32,
    /// The IDs of the containers of earlier runs.
    previous: BTreeSet<String>,
}

impl Runs {
    /// `recorded` has the runs by container ID. If a container of an earlier release has triggered the rule,
    /// start times decide.
    pub(crate) fn new(pod: &Pod, view: &PodView, recorded: &HashMap<String, u32>) -> Runs {
        if !has_rule(pod) {
            return Runs::default();
        }
        let restartable =
            |c: &&ContainerView| spec::find(pod, &c.name).is_none_or(|(role, _)| role != ContainerRole::Ephemeral);
        let all: Vec<_> = view.containers.iter().filter(restartable).collect();
        let unrecorded = all.iter().filter(|c| !recorded.contains_key(&c.id)).map(|c| (*c).clone());
        let since = last_trigger_time(pod, &PodView { sandbox: view.sandbox, containers: unrecorded.collect() });
        let is_before_trigger = |c: &ContainerView| since.zip(start_time(c)).is_some_and(|(since, at)| at <= since);
        let run = |c: &ContainerView| recorded.get(&c.id).copied();
        let current = all.iter().filter_map(|c| Some(run(c)? + u32::from(is_trigger(pod, c)))).max().unwrap_or(0);
        // A container that was never started is replaced in any case.
        let started = all.iter().filter(|c| c.state != InstanceState::Created);
        let previous = started.filter(|c| run(c).unwrap_or(0) < current || is_before_trigger(c));
        Runs { current, previous: previous.map(|c| c.id.clone()).collect() }
    }

    pub(crate) fn is_previous(&self, id: &str) -> bool {
        self.previous.contains(id)
    }
}

/// Either the containers to kill first, or the state to continue with.
pub(super) enum RestartAllStep {
    KillPrevious(Vec<ContainerToKill>),
    Continue(Box<(PodView, PodSyncState)>),
}

/// `None` if the pod has not been restarted by this rule.
pub(super) fn next_step(pod: &Pod, view: &PodView, memory: &PodSyncState, runs: &Runs) -> Option<RestartAllStep> {
    if runs.previous.is_empty() {
        return None;
    }
    let is_former = |c: &&ContainerView| runs.is_previous(&c.id);
    let running = view.containers.iter().filter(is_former).filter(|c| c.is_running());
    let kills: Vec<_> = running.map(kill).collect();
    if !kills.is_empty() {
        return Some(RestartAllStep::KillPrevious(kills));
    }
    let containers: Vec<_> = view.containers.iter().filter(|c| !is_former(c)).cloned().collect();
    let mut memory = memory.clone();
    // Containers that were killed for the restart start again regardless of their policy. The container that triggered
    // it follows its own rule and back-off.
    let former = view.containers.iter().filter(is_former).filter(|c| !is_trigger(pod, c));
    memory.replaced.extend(former.map(|c| c.name.clone()).filter(|name| containers.iter().all(|c| c.name != *name)));
    Some(RestartAllStep::Continue(Box::new((PodView { sandbox: view.sandbox, containers }, memory))))
}

/// Whether containers of the previous run are still being killed. `None` if no container has such a rule.
pub fn is_restarting_all(pod: &Pod, view: &PodView) -> Option<bool> {
    let runs = Runs::new(pod, view, &HashMap::new());
    has_rule(pod).then(|| view.containers.iter().any(|c| c.is_running() && runs.is_previous(&c.id)))
}

pub(crate) fn has_rule(pod: &Pod) -> bool {
    let mut all = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    all.any(|one| one.restart_policy_rules.iter().flatten().any(|rule| rule.action == RESTART_ALL))
}

fn is_trigger(pod: &Pod, container: &ContainerView) -> bool {
    matches!(&container.state, InstanceState::Exited(exit) if triggers_restart(pod, &container.name, exit.code))
}

fn triggers_restart(pod: &Pod, name: &str, code: i32) -> bool {
    spec::find(pod, name).is_some_and(|(_, container)| matching_action(&container, code) == Some(RESTART_ALL))
}

/// When the last triggering container exited. A container that was itself killed for the restart does not count.
fn last_trigger_time(pod: &Pod, view: &PodView) -> Option<Timestamp> {
    let mut ends = Vec::new();
    for (_, container) in spec::containers(pod) {
        for instance in view.containers.iter().filter(|c| c.name == container.name) {
            if let InstanceState::Exited(exit) = &instance.state
                && matching_action(&container, exit.code) == Some(RESTART_ALL)
            {
                ends.extend(exit.finished_at.map(|end| (end, exit.started_at)));
            }
        }
    }
    ends.sort_unstable();
    ends.into_iter().fold(None, |since, (end, began)| match since {
        Some(since) if began.is_none_or(|began| began <= since) => Some(since),
        _ => Some(end),
    })
}

fn start_time(container: &ContainerView) -> Option<Timestamp> {
    match &container.state {
        InstanceState::Created => None,
        InstanceState::Running { started_at } => Some(*started_at),
        InstanceState::Exited(exit) => exit.started_at.or(exit.finished_at),
    }
}

fn kill(container: &ContainerView) -> ContainerToKill {
    let message =
        format!("Container {} is stopped because all containers of its pod are being restarted", container.name);
    ContainerToKill { id: container.id.clone(), name: container.name.clone(), cause: KillCause::Changed, message }
}
