//! Changes of a running pod's requests and limits, put into force without a restart where the container allows it. What is
//! granted and what holds is [`crate::plan::resize`]'s. Part of the worker.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use client::{EventType, chain};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};
use runtime::spec::Resources;
use runtime::{ContainerId, ContainerState, ContainerStatus, PodStatus};

use super::worker::Worker;
use crate::plan::actions::{Kill, KillCause};
use crate::plan::resize::{Note, Resize, WHOLE, message};
use crate::spec::{self, Role, resources};

/// When the kernel is asked again.
const RETRY: SignedDuration = SignedDuration::from_secs(10);

/// What is in force, by container id.
#[derive(Default)]
pub(super) struct InForce {
    applied: HashMap<String, Resources>,
    /// Containers that an earlier life of this process has started. It may have changed their limits since, and been killed before it
    /// told anybody: they are set once more.
    unsure: BTreeSet<String>,
    /// A change was refused, and is tried again then.
    pub(super) retry_at: Option<Timestamp>,
}

impl InForce {
    /// Forgets containers that do not run any more.
    fn retain(&mut self, containers: &[ContainerStatus]) {
        let runs = |id: &String| running(containers).any(|one| one.id.as_str() == id);
        self.applied.retain(|id, _| runs(id));
        self.unsure.retain(runs);
    }

    /// What the container has, as far as it is known.
    fn of<'a>(&'a self, status: &'a ContainerStatus) -> &'a Resources {
        self.applied.get(status.id.as_str()).unwrap_or(&status.spec.resources)
    }

    fn differs(&self, status: &ContainerStatus, wanted: &Resources) -> bool {
        self.unsure.contains(status.id.as_str()) || strip(self.of(status)) != strip(wanted)
    }

    fn note(&mut self, id: &ContainerId, applied: Resources) {
        self.unsure.remove(id.as_str());
        self.applied.insert(id.to_string(), applied);
    }
}

fn running(containers: &[ContainerStatus]) -> impl Iterator<Item = &ContainerStatus> {
    containers.iter().filter(|one| one.state == ContainerState::Running)
}

/// A container whose values differ.
struct Change {
    id: ContainerId,
    name: String,
    wanted: Resources,
    restart: bool,
}

impl Worker {
    /// Takes note of what the pod's containers have. Of a pod that ran before rk did, the API's last status says it, until the next one
    /// is told.
    pub(super) fn begin_resizes(&mut self, pod: &Pod, status: &PodStatus) {
        self.memory.resize = Resize::begin(pod, &self.memory.last_status);
        let found = running(&status.containers).filter(|one| self.memory.resize.held.contains_key(&one.spec.name));
        self.in_force.unsure = found.map(|one| one.id.to_string()).collect();
        // An older rk may have weighed the pod otherwise.
        let cpu_shares = resources::pod(pod).cpu_shares;
        drop(self.limit_pod(&status.cgroup_path, &Resources { cpu_shares, ..Resources::default() }));
    }

    /// Asks the node for what the pod wants by now. Before its status is told: who reads there that the node has seen a change, and of no
    /// resize, takes it for done.
    pub(super) fn weigh(&mut self, pod: &Arc<Pod>) {
        let Ok(status) = self.context.runtime.pod_status(&self.pod_id()) else { return };
        if self.memory.resize.held.is_empty() {
            self.begin_resizes(pod, &status);
        }
        if self.memory.resize.is_asked(pod) {
            self.ask(pod);
        } else if self.memory.resize.pending.take().is_some() {
            self.prompt(&self.context.admission.withdraw(&self.uid));
        }
    }

    /// Brings the cgroups in line with what the pod was granted.
    pub(super) async fn resize(&mut self, pod: &Arc<Pod>) {
        let Ok(status) = self.context.runtime.pod_status(&self.pod_id()) else {
            // A moment that has passed would wake the worker without end.
            self.in_force.retry_at = None;
            return;
        };
        if !self.holds() && self.in_force.retry_at.is_none_or(|at| at <= Timestamp::now()) {
            self.in_force.retry_at = None;
            let granted = self.memory.resize.granted(pod);
            self.put_into_force(&granted, status).await;
        }
        if self.holds() {
            self.in_force.retry_at = None;
            if self.memory.resize.progress.take().is_some() {
                let text = message("Pod resize completed", &self.memory.resize.granted(pod), "");
                self.context.pod_event(pod, EventType::Normal, "ResizeCompleted", text);
            }
        }
    }

    /// Whether all containers have what they were granted.
    fn holds(&self) -> bool {
        self.memory.resize.is_settled() && self.in_force.unsure.is_empty()
    }

    /// Has other pods ask again for what they want.
    fn prompt(&self, pods: &[String]) {
        pods.iter().for_each(|uid| self.context.workers.wake(uid));
    }

    /// Asks the node for what the pod wants.
    fn ask(&mut self, pod: &Arc<Pod>) {
        let node = self.context.node_to_fit();
        let generation = pod.metadata.generation;
        let refused = match self.context.admission.refit(node.as_deref(), pod) {
            Ok(others) => {
                self.prompt(&others);
                self.memory.resize.grant(pod);
                self.in_force.retry_at = None;
                let text = message("Pod resize started", pod, "");
                return self.context.pod_event(pod, EventType::Normal, "ResizeStarted", text);
            }
            Err(refused) => refused,
        };
        self.prompt(&refused.after);
        let (reason, event) =
            if refused.never { ("Infeasible", "ResizeInfeasible") } else { ("Deferred", "ResizeDeferred") };
        let note = Note { reason: Some(reason), message: Some(refused.message.clone()), generation };
        // How much others use changes all the time, and is no news.
        let known = self.memory.resize.pending.as_ref();
        if known.is_none_or(|known| (known.reason, known.generation) != (note.reason, note.generation)) {
            let text = message(&format!("Pod resize {reason}"), pod, &refused.message);
            self.context.pod_event(pod, EventType::Warning, event, text);
            self.memory.resize.pending = Some(note);
        }
    }

    async fn put_into_force(&mut self, granted: &Arc<Pod>, status: PodStatus) {
        self.in_force.retain(&status.containers);
        // Growing needs room in the pod first, shrinking afterwards: the second time settles either.
        // The limit on processes stays as it is: a pod that an older rk has made has none, and may be beyond it by now.
        let whole = resources::pod(granted);
        drop(self.limit_pod(&status.cgroup_path, &whole));
        let names: Vec<String> = self.memory.resize.held.keys().filter(|name| *name != WHOLE).cloned().collect();
        for name in names {
            let running = running(&status.containers).find(|one| one.spec.name == name);
            match running.and_then(|running| self.change(granted, running)) {
                Some(change) => self.apply(granted, change).await,
                // It has it already, or gets it when it starts.
                None => self.memory.resize.settle(&name),
            }
        }
        match self.limit_pod(&status.cgroup_path, &whole) {
            Err(why) if !self.memory.resize.holds(WHOLE) => self.note_refusal(granted, why),
            _ => self.memory.resize.settle(WHOLE),
        }
    }

    fn change(&self, pod: &Pod, status: &ContainerStatus) -> Option<Change> {
        let (role, container) = spec::find(pod, &status.spec.name)?;
        let wanted = resources::container(pod, &container, self.context.machine.memory);
        // What a container does that runs once is not begun anew for this. Nor is one that nobody has resized: an older rk gave it
        // other limits for the same resources, and they are put right while it runs.
        let resize = &self.memory.resize;
        let is_limited_anew =
            resize.changes(&container.name) && needs_restart(&container, self.in_force.of(status), &wanted);
        let restart = role != Role::Init && (is_limited_anew || resize.restarts(&container));
        (restart || self.in_force.differs(status, &wanted)).then(|| Change {
            id: status.id.clone(),
            name: container.name.clone(),
            wanted,
            restart,
        })
    }

    /// Limits the pod as a whole, but for memory that is in use. The error says why not all of it holds.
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
            tracing::debug!(uid = %self.uid, error = %chain(&error), "cannot change the pod's limits yet");
            return Err(chain(&error));
        }
        let why = |limit: u64| format!("attempting to set pod memory limit ({limit}) below current usage ({used})");
        beyond.map_or(Ok(()), |limit| Err(why(limit)))
    }

    async fn apply(&mut self, pod: &Arc<Pod>, change: Change) {
        if change.restart {
            let message = format!("Container {} resize requires restart", change.name);
            let kill = Kill { id: change.id.to_string(), name: change.name, cause: KillCause::Changed, message };
            self.kill(pod, &[kill]).await;
            return;
        }
        let applied = match self.is_in_use(&change) {
            Some(why) => Err(why),
            None => {
                let update = self.context.runtime.update_resources(&change.id, &change.wanted);
                let updated = self.context.deeds.asked("update_container", update).await;
                updated.map_err(|error| chain(&error))
            }
        };
        match applied {
            Ok(()) => {
                self.in_force.note(&change.id, change.wanted);
                self.memory.resize.settle(&change.name);
            }
            Err(why) => self.note_refusal(pod, why),
        }
    }

    /// Why memory cannot be taken away: what is in use, the kernel would get by ending processes.
    fn is_in_use(&self, change: &Change) -> Option<String> {
        let limit = u64::try_from(change.wanted.memory_limit?).ok()?;
        let usage = self.context.runtime.pod_usage(&self.pod_id()).ok()?;
        let used = usage.containers.iter().find(|(id, _)| *id == change.id)?.1.memory.working_set;
        (used > limit).then(|| {
            format!("attempting to set container {:?} memory limit ({limit}) below current usage ({used})", change.name)
        })
    }

    fn note_refusal(&mut self, pod: &Arc<Pod>, why: String) {
        self.in_force.retry_at = Timestamp::now().checked_add(RETRY).ok();
        let known = self.memory.resize.progress.as_ref().is_some_and(|note| note.reason == Some("Error"));
        if !known {
            self.context.pod_event(pod, EventType::Warning, "ResizeError", message("Pod resize error", pod, &why));
        }
        let generation = pod.metadata.generation;
        self.memory.resize.progress = Some(Note { reason: Some("Error"), message: Some(why), generation });
    }
}

/// The score of a living process is not changed.
fn strip(resources: &Resources) -> Resources {
    Resources { oom_score_adj: None, ..resources.clone() }
}

fn needs_restart(container: &Container, current: &Resources, wanted: &Resources) -> bool {
    let policy = |resource: &str| {
        let rules = container.resize_policy.iter().flatten();
        rules.clone().any(|r| r.resource_name == resource && r.restart_policy == "RestartContainer")
    };
    let cpu = (current.cpu_shares, current.cpu_quota) != (wanted.cpu_shares, wanted.cpu_quota);
    let memory = current.memory_limit != wanted.memory_limit;
    (cpu && policy("cpu")) || (memory && policy("memory"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_earlier_life_has_set_is_set_once_more() {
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
        let mut in_force =
            InForce { unsure: BTreeSet::from(["a".to_owned(), "gone".to_owned()]), ..InForce::default() };
        // It was started with one, and has had two since.
        assert!(in_force.differs(&status, &limit(1)));
        in_force.note(&status.id, limit(1));
        assert!(!in_force.differs(&status, &limit(1)) && in_force.differs(&status, &limit(2)));
        in_force.retain(&[status]);
        assert!(in_force.unsure.is_empty() && in_force.applied.len() == 1);
    }

    #[test]
    fn only_the_named_resource_restarts() {
        let container: Container = serde_json::from_value(serde_json::json!({"name": "c", "resizePolicy": [
            {"resourceName": "memory", "restartPolicy": "RestartContainer"},
            {"resourceName": "cpu", "restartPolicy": "NotRequired"}]}))
        .unwrap();
        let base = Resources::default();
        assert!(needs_restart(&container, &base, &Resources { memory_limit: Some(1), ..base.clone() }));
        assert!(!needs_restart(&container, &base, &Resources { cpu_quota: Some(1), ..base.clone() }));
    }
}
