//! The `RestartAllContainers` rule: a container exit that restarts the whole pod, init containers first. Pure.
//!
//! Containers that started before such an exit belong to the pod's previous run. They are killed, and afterwards only
//! count towards restart counts.

pub use crate::compat::in_plan_restart_all::*;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::PodSyncState;
use super::actions::{ContainerToKill, KillCause};
use super::restart::{RESTART_ALL, matching_action};
use super::view::{ContainerView, InstanceState, PodView};
use crate::spec::{self, ContainerRole};

/// Either the containers to kill first, or the state to continue with.
pub(super) enum RestartAllStep {
    KillPrevious(Vec<ContainerToKill>),
    Continue(Box<(PodView, PodSyncState)>),
}

/// `None` if the pod has not been restarted by this rule.
pub(super) fn next_step(pod: &Pod, view: &PodView, memory: &PodSyncState) -> Option<RestartAllStep> {
    let since = last_trigger_time(pod, view)?;
    let is_former = |c: &&ContainerView| is_from_previous_run(pod, c, since);
    let running = view.containers.iter().filter(is_former).filter(|c| c.is_running());
    let kills: Vec<_> = running.map(kill).collect();
    if !kills.is_empty() {
        return Some(RestartAllStep::KillPrevious(kills));
    }
    let containers: Vec<_> = view.containers.iter().filter(|c| !is_former(c)).cloned().collect();
    let mut memory = memory.clone();
    // Containers that were killed for the restart start again regardless of their policy. The container that triggered
    // it follows its own rule and back-off.
    let is_trigger = |c: &&ContainerView| matches!(&c.state, InstanceState::Exited(exit) if triggers_restart(pod, &c.name, exit.code));
    let former = view.containers.iter().filter(is_former).filter(|c| !is_trigger(c));
    memory.replaced.extend(former.map(|c| c.name.clone()).filter(|name| containers.iter().all(|c| c.name != *name)));
    Some(RestartAllStep::Continue(Box::new((PodView { sandbox: view.sandbox, containers }, memory))))
}

/// Whether containers of the previous run are still being killed. `None` if no container has such a rule.
pub fn is_restarting_all(pod: &Pod, view: &PodView) -> Option<bool> {
    let mut all = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    let has_rule = all.any(|one| one.restart_policy_rules.iter().flatten().any(|rule| rule.action == RESTART_ALL));
    let runs = |since| view.containers.iter().any(|c| c.is_running() && is_from_previous_run(pod, c, since));
    has_rule.then(|| last_trigger_time(pod, view).is_some_and(runs))
}

fn is_from_previous_run(pod: &Pod, container: &ContainerView, since: Timestamp) -> bool {
    let role = spec::find(pod, &container.name).map(|(role, _)| role);
    role != Some(ContainerRole::Ephemeral) && start_time(container).is_some_and(|at| at <= since)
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
