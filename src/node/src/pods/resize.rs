//! The worker's steps for in-place pod resize: applies changed requests and limits, without a restart if the resize
//! policy allows it. [`crate::plan::resize`] tracks the allocated and actual resources.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use client::{EventType, format_error};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};
use runtime::spec::Resources;
use runtime::{ContainerId, ContainerState, ContainerStatus, PodStatus};

use super::worker::PodWorker;
use crate::plan::actions::{ContainerToKill, KillCause};
use crate::plan::resize::{POD_LEVEL, ResizeCondition, ResizeState, message};
use crate::spec::{self, ContainerRole, resources};

/// The delay before a change that the kernel rejected is retried.
const RETRY_DELAY: SignedDuration = SignedDuration::from_secs(10);

/// The applied cgroup settings, by container ID.
#[derive(Default)]
pub(super) struct AppliedResources {
    applied: HashMap<String, Resources>,
    /// Containers that were started before rk restarted. The previous process may have changed their limits without
    /// reporting it, so they are applied again.
    unverified: BTreeSet<String>,
    /// When to retry a failed change.
    pub(super) retry_at: Option<Timestamp>,
}

impl AppliedResources {
    /// Forgets containers that do not run any more.
    fn retain(&mut self, containers: &[ContainerStatus]) {
        let runs = |id: &String| running(containers).any(|one| one.id.as_str() == id);
        self.applied.retain(|id, _| runs(id));
        self.unverified.retain(runs);
    }

    /// The container's current settings, as far as they are known.
    fn current<'a>(&'a self, status: &'a ContainerStatus) -> &'a Resources {
        self.applied.get(status.id.as_str()).unwrap_or(&status.spec.resources)
    }

    fn differs(&self, status: &ContainerStatus, desired: &Resources) -> bool {
        self.unverified.contains(status.id.as_str())
            || without_oom_score(self.current(status)) != without_oom_score(desired)
    }

    fn record(&mut self, id: &ContainerId, applied: Resources) {
        self.unverified.remove(id.as_str());
        self.applied.insert(id.to_string(), applied);
    }
}

fn running(containers: &[ContainerStatus]) -> impl Iterator<Item = &ContainerStatus> {
    containers.iter().filter(|one| one.state == ContainerState::Running)
}

/// A container whose settings must change.
struct ContainerResize {
    id: ContainerId,
    name: String,
    desired: Resources,
    restart: bool,
}

impl PodWorker {
    /// Initializes the resize state. For a pod that was running before rk started, it comes from the last status in the
    /// API.
    pub(super) fn init_resize_state(&mut self, pod: &Pod, status: &PodStatus) {
        self.sync_state.resize = ResizeState::from_status(pod, &self.sync_state.last_status);
        let found = running(&status.containers).filter(|one| self.sync_state.resize.held.contains_key(&one.spec.name));
        self.applied_resources.unverified = found.map(|one| one.id.to_string()).collect();
        // An older rk may have computed different CPU shares for the pod.
        let cpu_shares = resources::pod(pod).cpu_shares;
        drop(self.limit_pod(&status.cgroup_path, &Resources { cpu_shares, ..Resources::default() }));
    }

    /// Requests admission for the pod's desired resources. This must precede the status update: a client that sees the
    /// new observed generation without a resize condition assumes that the resize is complete.
    pub(super) fn admit_pending_resize(&mut self, pod: &Arc<Pod>) {
        let Ok(status) = self.context.runtime.pod_status(&self.pod_id()) else { return };
        if self.sync_state.resize.held.is_empty() {
            self.init_resize_state(pod, &status);
        }
        if self.sync_state.resize.is_resize_requested(pod) {
            self.request_resize(pod);
        } else if self.sync_state.resize.pending.take().is_some() {
            self.wake_pods(&self.context.admission.cancel_resize(&self.uid));
        }
    }

    /// Updates the cgroups to the pod's allocated resources.
    pub(super) async fn resize(&mut self, pod: &Arc<Pod>) {
        let Ok(status) = self.context.runtime.pod_status(&self.pod_id()) else {
            // A retry time in the past would wake the worker continuously.
            self.applied_resources.retry_at = None;
            return;
        };
        if !self.is_resize_applied() && self.applied_resources.retry_at.is_none_or(|at| at <= Timestamp::now()) {
            self.applied_resources.retry_at = None;
            let granted = self.sync_state.resize.granted(pod);
            self.apply_resize(&granted, status).await;
        }
        if self.is_resize_applied() {
            self.applied_resources.retry_at = None;
            if self.sync_state.resize.progress.take().is_some() {
                let text = message("Pod resize completed", &self.sync_state.resize.granted(pod), "");
                self.context.pod_event(pod, EventType::Normal, "ResizeCompleted", text);
            }
        }
    }

    /// Whether the allocated resources of all containers have been applied.
    fn is_resize_applied(&self) -> bool {
        self.sync_state.resize.is_fully_applied() && self.applied_resources.unverified.is_empty()
    }

    /// Wakes other pods so that they retry their resizes.
    fn wake_pods(&self, pods: &[String]) {
        pods.iter().for_each(|uid| self.context.workers.wake(uid));
    }

    /// Requests admission for the resize.
    fn request_resize(&mut self, pod: &Arc<Pod>) {
        let node = self.context.node_for_admission();
        let generation = pod.metadata.generation;
        let refused = match self.context.admission.admit_resize(node.as_deref(), pod) {
            Ok(others) => {
                self.wake_pods(&others);
                self.sync_state.resize.grant(pod);
                self.applied_resources.retry_at = None;
                let text = message("Pod resize started", pod, "");
                return self.context.pod_event(pod, EventType::Normal, "ResizeStarted", text);
            }
            Err(refused) => refused,
        };
        self.wake_pods(&refused.retry_pods);
        let (reason, event) =
            if refused.infeasible { ("Infeasible", "ResizeInfeasible") } else { ("Deferred", "ResizeDeferred") };
        let note = ResizeCondition { reason: Some(reason), message: Some(refused.message.clone()), generation };
        // Other pods' usage changes constantly, which is no reason for a new event.
        let known = self.sync_state.resize.pending.as_ref();
        if known.is_none_or(|known| (known.reason, known.generation) != (note.reason, note.generation)) {
            let text = message(&format!("Pod resize {reason}"), pod, &refused.message);
            self.context.pod_event(pod, EventType::Warning, event, text);
            self.sync_state.resize.pending = Some(note);
        }
    }

    async fn apply_resize(&mut self, granted: &Arc<Pod>, status: PodStatus) {
        self.applied_resources.retain(&status.containers);
        // Growing needs the pod's limit raised first, and shrinking needs it lowered afterwards, so it is set twice.
        // The PID limit is unchanged: a pod from an older rk has none and may already exceed it.
        let whole = resources::pod(granted);
        drop(self.limit_pod(&status.cgroup_path, &whole));
        let names: Vec<String> =
            self.sync_state.resize.held.keys().filter(|name| *name != POD_LEVEL).cloned().collect();
        for name in names {
            let running = running(&status.containers).find(|one| one.spec.name == name);
            match running.and_then(|running| self.change(granted, running)) {
                Some(change) => self.apply(granted, change).await,
                // The container already has these settings, or gets them when it starts.
                None => self.sync_state.resize.mark_applied(&name),
            }
        }
        match self.limit_pod(&status.cgroup_path, &whole) {
            Err(why) if !self.sync_state.resize.is_applied(POD_LEVEL) => self.record_resize_error(granted, why),
            _ => self.sync_state.resize.mark_applied(POD_LEVEL),
        }
    }

    fn change(&self, pod: &Pod, status: &ContainerStatus) -> Option<ContainerResize> {
        let (role, container) = spec::find(pod, &status.spec.name)?;
        let desired = resources::container(pod, &container, self.context.machine.memory);
        // An init container is not restarted for a resize. Neither is a container that was not resized: an older rk
        // computed other limits for the same resources, and those are corrected in place.
        let resize = &self.sync_state.resize;
        let limits_need_restart = resize.changes(&container.name)
            && needs_restart(&container, self.applied_resources.current(status), &desired);
        let restart = role != ContainerRole::Init && (limits_need_restart || resize.restarts(&container));
        (restart || self.applied_resources.differs(status, &desired)).then(|| ContainerResize {
            id: status.id.clone(),
            name: container.name.clone(),
            desired,
            restart,
        })
    }

    /// Sets the pod-level limits, except a memory limit below the current usage. The error says what was not applied.
    fn limit_pod(&self, path: &str, resources: &Resources) -> Result<(), String> {
        let limit = resources.memory_limit.and_then(|limit| u64::try_from(limit).ok());
        let usage = limit.and_then(|_| self.context.runtime.pod_usage(&self.pod_id()).ok());
        let used = usage.map_or(0, |usage| usage.memory.working_set);
        let beyond = limit.filter(|limit| used > *limit);
        let mut resources = resources.clone();
        if beyond.is_some() {
            (resources.memory_limit, resources.memory_swap_limit) = (None, None);
        }
        if let Err(error) = self.context.runtime.ensure_cgroup(path, &resources) {
            tracing::debug!(uid = %self.uid, error = %format_error(&error), "cannot update the pod's cgroup limits; retrying");
            return Err(format_error(&error));
        }
        let why = |limit: u64| format!("attempting to set pod memory limit ({limit}) below current usage ({used})");
        beyond.map_or(Ok(()), |limit| Err(why(limit)))
    }

    async fn apply(&mut self, pod: &Arc<Pod>, change: ContainerResize) {
        if change.restart {
            let message = format!("Container {} resize requires restart", change.name);
            let kill =
                ContainerToKill { id: change.id.to_string(), name: change.name, cause: KillCause::Changed, message };
            self.kill(pod, &[kill]).await;
            return;
        }
        let applied = match self.memory_below_usage(&change) {
            Some(why) => Err(why),
            None => {
                let update = self.context.runtime.update_resources(&change.id, &change.desired);
                let updated = self.context.metrics.runtime_operation("update_container", update).await;
                updated.map_err(|error| format_error(&error))
            }
        };
        match applied {
            Ok(()) => {
                self.applied_resources.record(&change.id, change.desired);
                self.sync_state.resize.mark_applied(&change.name);
            }
            Err(why) => self.record_resize_error(pod, why),
        }
    }

    /// Why the memory limit cannot be lowered: below the current usage, the kernel would kill processes.
    fn memory_below_usage(&self, change: &ContainerResize) -> Option<String> {
        let limit = u64::try_from(change.desired.memory_limit?).ok()?;
        let usage = self.context.runtime.pod_usage(&self.pod_id()).ok()?;
        let used = usage.containers.iter().find(|(id, _)| *id == change.id)?.1.memory.working_set;
        (used > limit).then(|| {
            format!("attempting to set container {:?} memory limit ({limit}) below current usage ({used})", change.name)
        })
    }

    fn record_resize_error(&mut self, pod: &Arc<Pod>, why: String) {
        self.applied_resources.retry_at = Timestamp::now().checked_add(RETRY_DELAY).ok();
        let known = self.sync_state.resize.progress.as_ref().is_some_and(|note| note.reason == Some("Error"));
        if !known {
            self.context.pod_event(pod, EventType::Warning, "ResizeError", message("Pod resize error", pod, &why));
        }
        let generation = pod.metadata.generation;
        self.sync_state.resize.progress =
            Some(ResizeCondition { reason: Some("Error"), message: Some(why), generation });
    }
}

/// The OOM score of a running process is not changed.
fn without_oom_score(resources: &Resources) -> Resources {
    Resources { oom_score_adj: None, ..resources.clone() }
}

fn needs_restart(container: &Container, current: &Resources, desired: &Resources) -> bool {
    let policy = |resource: &str| {
        let rules = container.resize_policy.iter().flatten();
        rules.clone().any(|r| r.resource_name == resource && r.restart_policy == "RestartContainer")
    };
    let cpu = (current.cpu_shares, current.cpu_quota) != (desired.cpu_shares, desired.cpu_quota);
    let memory = current.memory_limit != desired.memory_limit;
    (cpu && policy("cpu")) || (memory && policy("memory"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_from_before_a_restart_are_applied_again() {
        let limit = |bytes| Resources { memory_limit: Some(bytes), ..Resources::default() };
        let status = ContainerStatus {
            id: ContainerId::new("a"),
            pod_id: runtime::PodId::new("pod"),
            spec: Arc::new(runtime::ContainerSpec { resources: limit(1), ..Default::default() }),
            image_id: String::new(),
            state: ContainerState::Running,
            pid: 7,
            created_at: Timestamp::UNIX_EPOCH,
            started_at: None,
            exit: None,
        };
        let mut applied_resources = AppliedResources {
            unverified: BTreeSet::from(["a".to_owned(), "gone".to_owned()]),
            ..AppliedResources::default()
        };
        // It started with a limit of one, and has had two since.
        assert!(applied_resources.differs(&status, &limit(1)));
        applied_resources.record(&status.id, limit(1));
        assert!(!applied_resources.differs(&status, &limit(1)) && applied_resources.differs(&status, &limit(2)));
        applied_resources.retain(&[status]);
        assert!(applied_resources.unverified.is_empty() && applied_resources.applied.len() == 1);
    }

    #[test]
    fn restarts_only_for_resource_named_in_resize_policy() {
        let container: Container = serde_json::from_value(serde_json::json!({"name": "c", "resizePolicy": [
            {"resourceName": "memory", "restartPolicy": "RestartContainer"},
            {"resourceName": "cpu", "restartPolicy": "NotRequired"}]}))
        .unwrap();
        let base = Resources::default();
        assert!(needs_restart(&container, &base, &Resources { memory_limit: Some(1), ..base.clone() }));
        assert!(!needs_restart(&container, &base, &Resources { cpu_quota: Some(1), ..base.clone() }));
    }
}
