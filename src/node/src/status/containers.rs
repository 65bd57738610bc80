//! The status of one container. Pure.

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus,
    Pod, ResourceRequirements, VolumeMount, VolumeMountStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::plan::actions::{is_started, old_status};
use crate::plan::restart::{has_succeeded, should_restart_after};
use crate::plan::view::{ContainerExit, ContainerView, InstanceState, PodView};
use crate::plan::{PodSyncState, WaitingState};
use crate::spec::ContainerRole;

/// The message for a container that ran but is no longer known to the runtime.
pub const LOST: &str = "The container could not be located when the pod was terminated";

/// Computes a container's status. `finished` means that the pod will not run anything again.
pub fn status(
    pod: &Pod,
    role: ContainerRole,
    container: &Container,
    view: &PodView,
    sync_state: &PodSyncState,
    finished: bool,
) -> ContainerStatus {
    let old = old_status(sync_state, &container.name);
    let mut status = ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        restart_count: old.map_or(0, |o| o.restart_count),
        started: Some(false),
        ..ContainerStatus::default()
    };
    let latest = view.latest(&container.name);
    if let Some(latest) = latest {
        status.container_id = Some(container_id(&latest.id));
        status.image_id.clone_from(&latest.image_id);
        if !latest.image.is_empty() {
            status.image.clone_from(&latest.image);
        }
        status.restart_count = i32::try_from(latest.attempt).unwrap_or(i32::MAX);
        status.last_state = last_state(latest, view, old);
    } else if let Some(old) = old {
        status.container_id.clone_from(&old.container_id);
        status.image_id.clone_from(&old.image_id);
        status.last_state.clone_from(&old.last_state);
    }
    let waiting = || {
        let waiting = sync_state.waiting.get(&container.name).cloned().unwrap_or_else(|| default_waiting(pod, role));
        ContainerState { waiting: Some(waiting_state(waiting)), ..ContainerState::default() }
    };
    let mut state = match latest.map(|l| &l.state) {
        Some(InstanceState::Running { started_at }) => {
            let running = ContainerStateRunning { started_at: Some(Time(*started_at)) };
            ContainerState { running: Some(running), ..ContainerState::default() }
        }
        Some(InstanceState::Exited(exit)) => terminated_state(exit, status.container_id.clone()),
        Some(InstanceState::Created) => waiting(),
        None => state_from_old_status(old, &mut status.last_state).unwrap_or_else(waiting),
    };
    // A container that is waiting for a restart reports why, and its termination moves to `lastState`.
    if let Some(ended) = &state.terminated
        && !finished
        && sync_state.waiting.contains_key(&container.name)
        && should_restart_after(pod, role, container, ended.exit_code, ended.reason.as_deref())
    {
        let waiting = waiting();
        status.last_state = Some(std::mem::replace(&mut state, waiting));
    }
    if finished && state.waiting.is_some() && status.container_id.is_some() {
        // It ran once and will not run again, so its last termination becomes its state.
        state = status.last_state.take().filter(|s| s.terminated.is_some()).unwrap_or(state);
    }
    readiness(&mut status, role, container, latest, sync_state, &state);
    status.state = Some(state);
    describe_mounts(&mut status, container);
    if status.container_id.is_some() {
        describe_resources(&mut status, container, sync_state);
    }
    status
}

/// The terminated state of a container that should have run but left no record.
pub(super) fn lost() -> ContainerState {
    terminated_state(&ContainerExit::unknown(LOST), None)
}

pub fn container_id(id: &str) -> String {
    format!("rk://{id}")
}

fn default_waiting(pod: &Pod, role: ContainerRole) -> WaitingState {
    let has_init = pod.spec.as_ref().and_then(|s| s.init_containers.as_ref()).is_some_and(|i| !i.is_empty());
    let reason = if has_init && role != ContainerRole::Ephemeral { "PodInitializing" } else { "ContainerCreating" };
    WaitingState { reason: reason.to_owned(), message: None }
}

fn waiting_state(waiting: WaitingState) -> ContainerStateWaiting {
    ContainerStateWaiting { reason: Some(waiting.reason), message: waiting.message }
}

fn terminated_state(exit: &ContainerExit, container_id: Option<String>) -> ContainerState {
    let terminated = ContainerStateTerminated {
        container_id,
        exit_code: exit.code,
        signal: None,
        reason: Some(exit.reason.clone()),
        message: exit.message.clone(),
        started_at: exit.started_at.map(Time),
        finished_at: exit.finished_at.map(Time),
    };
    ContainerState { terminated: Some(terminated), ..ContainerState::default() }
}

/// The state before the latest instance: an older instance's termination, or the one in the previous status.
fn last_state(latest: &ContainerView, view: &PodView, old: Option<&ContainerStatus>) -> Option<ContainerState> {
    if let Some(before) = view.before(&latest.name, latest.attempt)
        && let InstanceState::Exited(exit) = &before.state
    {
        return Some(terminated_state(exit, Some(container_id(&before.id))));
    }
    let old = old?;
    let state = old.state.as_ref();
    let own_id = old.container_id.as_deref() == Some(container_id(&latest.id).as_str());
    if own_id && state.is_none_or(|s| s.waiting.is_none()) {
        return old.last_state.clone();
    }
    let ended = |s: &&ContainerState| s.terminated.is_some();
    if own_id {
        // While the container was waiting, this same instance's termination was the last state.
        let own = |s: &&ContainerState| {
            s.terminated.as_ref().is_some_and(|t| t.container_id.as_deref() != old.container_id.as_deref())
        };
        return old.last_state.as_ref().filter(ended).filter(own).cloned();
    }
    state.filter(ended).or(old.last_state.as_ref()).cloned()
}

/// The state, from the previous status, of a container that the runtime does not know.
fn state_from_old_status(old: Option<&ContainerStatus>, last: &mut Option<ContainerState>) -> Option<ContainerState> {
    let state = old?.state.as_ref()?;
    if state.terminated.is_some() {
        return Some(state.clone());
    }
    if state.running.is_some() {
        let id = old.and_then(|o| o.container_id.clone());
        *last = Some(terminated_state(&ContainerExit::unknown(LOST), id));
    }
    None
}

fn readiness(
    status: &mut ContainerStatus,
    role: ContainerRole,
    container: &Container,
    latest: Option<&ContainerView>,
    sync_state: &PodSyncState,
    state: &ContainerState,
) {
    if role == ContainerRole::Init {
        status.ready = state.terminated.as_ref().is_some_and(|t| has_succeeded(t.exit_code, t.reason.as_deref()));
        status.started = Some(state.running.is_some());
        return;
    }
    let Some(running) = latest.filter(|l| l.is_running()) else { return };
    let started = is_started(container, running, sync_state);
    status.started = Some(started);
    let probes = sync_state.probes.get(&container.name).filter(|p| p.container_id == running.id);
    let is_ready = probes.and_then(|p| p.readiness).unwrap_or(false);
    status.ready = started && (container.readiness_probe.is_none() || is_ready);
}

fn describe_mounts(status: &mut ContainerStatus, container: &Container) {
    let mounts: Vec<_> = container
        .volume_mounts
        .iter()
        .flatten()
        .map(|m| {
            let read_only = m.read_only == Some(true);
            VolumeMountStatus {
                name: m.name.clone(),
                mount_path: m.mount_path.clone(),
                read_only: read_only.then_some(true),
                recursive_read_only: read_only.then(|| recursive_read_only(m).to_owned()),
                volume_status: None,
            }
        })
        .collect();
    status.volume_mounts = (!mounts.is_empty()).then_some(mounts);
}

fn recursive_read_only(mount: &VolumeMount) -> &'static str {
    if crate::volumes::mounts::is_recursive_read_only(mount) { "Enabled" } else { "Disabled" }
}

/// Sets the allocated and actual resources, which may differ from those in the spec.
fn describe_resources(status: &mut ContainerStatus, container: &Container, sync_state: &PodSyncState) {
    let none = ResourceRequirements::default();
    let desired = container.resources.as_ref().unwrap_or(&none);
    let held = sync_state.resize.held.get(&container.name);
    let (granted, actual) = held.map_or((desired, desired), |held| (&held.granted, &held.actual));
    status.allocated_resources.clone_from(&granted.requests);
    status.resources = Some(ResourceRequirements { claims: None, ..actual.clone() });
}
