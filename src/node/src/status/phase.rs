//! The pod's phase from its containers' statuses. Pure.

pub use crate::compat::in_status_phase::*;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};

use crate::plan::PodSyncState;
use crate::plan::restart::{has_succeeded, should_restart, should_restart_after};
use crate::spec::ContainerRole;
use crate::status::conditions::PREEMPTING;

/// Whether the phase is terminal.
pub fn is_final(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

/// Whether a regular init container is running, including when the pod starts again after a reboot.
pub fn initializes(pod: &Pod, status: &PodStatus) -> bool {
    let runs = |name: &str| {
        let mut statuses = status.init_container_statuses.iter().flatten();
        statuses.any(|one| one.name == name && one.state.as_ref().is_some_and(|state| state.running.is_some()))
    };
    crate::spec::containers(pod).iter().any(|(role, container)| *role == ContainerRole::Init && runs(&container.name))
}

/// The phase for these container statuses. `finished` means that nothing will run again, whatever the restart policy.
pub fn compute(pod: &Pod, status: &PodStatus, sync_state: &PodSyncState, finished: bool) -> &'static str {
    // As upstream does, derive the phase of a preempted pod from how its containers exited.
    let is_preempted = sync_state.verdict.as_ref().is_some_and(|failure| failure.reason == PREEMPTING);
    if sync_state.verdict.is_some() && !is_preempted {
        return "Failed";
    }
    let main = ContainerCounts::count(pod, ContainerRole::Main, status.container_statuses.as_deref());
    let init = ContainerCounts::count(pod, ContainerRole::Init, status.init_container_statuses.as_deref());
    let main_began = main.running + main.terminated > 0;
    if finished || is_preempted {
        let clean = main.terminated > 0 && main.failed == 0 && main.waiting == 0 && main.running == 0;
        return if clean { "Succeeded" } else { "Failed" };
    }
    if init.failed_permanently > 0 && !main_began {
        return "Failed";
    }
    if initializes(pod, status) || (init.waiting > 0 && !main_began) || main.waiting > 0 {
        return "Pending";
    }
    if main.running > 0 || main.restarting > 0 || !sync_state.replaced.is_empty() {
        return "Running";
    }
    if main.terminated == 0 {
        return "Pending";
    }
    if main.failed_permanently > 0 { "Failed" } else { "Succeeded" }
}

/// The number of containers of one role in each state.
#[derive(Default)]
struct ContainerCounts {
    /// Not running and never terminated. For init containers: anything but success.
    waiting: usize,
    running: usize,
    /// Not running, and terminated at least once.
    terminated: usize,
    /// Terminated containers that will restart.
    restarting: usize,
    /// Terminated containers that have failed permanently.
    failed_permanently: usize,
    /// Terminated containers that have failed, permanently or not.
    failed: usize,
}

impl ContainerCounts {
    fn count(pod: &Pod, wanted: ContainerRole, statuses: Option<&[ContainerStatus]>) -> ContainerCounts {
        let mut counts = ContainerCounts::default();
        for (role, container) in crate::spec::containers(pod) {
            let matches = role == wanted || (wanted == ContainerRole::Init && role == ContainerRole::Sidecar);
            if !matches {
                continue;
            }
            let status = statuses.into_iter().flatten().find(|s| s.name == container.name);
            counts.record(pod, role, &container, status);
        }
        counts
    }

    fn record(
        &mut self,
        pod: &Pod,
        role: ContainerRole,
        container: &k8s_openapi::api::core::v1::Container,
        status: Option<&ContainerStatus>,
    ) {
        let Some(status) = status else {
            self.waiting += 1;
            return;
        };
        let state = status.state.as_ref();
        let last = status.last_state.as_ref().and_then(|s| s.terminated.as_ref());
        let terminated = state.and_then(|s| s.terminated.as_ref());
        let code = terminated.or(last).map(|t| t.exit_code);
        if role == ContainerRole::Sidecar {
            self.waiting += usize::from(status.started != Some(true));
            return;
        }
        if role == ContainerRole::Init {
            match terminated.map(|t| (t.exit_code, t.reason.as_deref())) {
                Some((code, reason)) if has_succeeded(code, reason) => {}
                Some((code, reason)) if !should_restart_after(pod, role, container, code, reason) => {
                    self.failed_permanently += 1;
                }
                _ => self.waiting += 1,
            }
            return;
        }
        if state.is_some_and(|s| s.running.is_some()) {
            self.running += 1;
            return;
        }
        let Some(code) = code else {
            self.waiting += 1;
            return;
        };
        self.terminated += 1;
        self.failed += usize::from(code != 0);
        if should_restart(pod, role, container, code) {
            self.restarting += 1;
        } else if code != 0 {
            self.failed_permanently += 1;
        }
    }
}
